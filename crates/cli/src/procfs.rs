//! Reads process attributes from `/proc`.

use std::fmt::Display;
use std::fs;

use rustix::process::Pid;

/// Returns the ID of the process group that `process` belongs to. The ID is 0 if the group was
/// created outside this PID namespace.
pub(crate) fn process_group(process: Pid) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The fields after the parenthesized name are the state, the parent and the group.
    stat.rsplit_once(") ")?.1.split(' ').nth(2)?.parse().ok()
}

/// Returns whether `process`, which is an ID or `self`, ignores `signal`.
pub(crate) fn ignores(process: impl Display, signal: i32) -> bool {
    mask(process, "SigIgn:").contains(signal)
}

/// Returns whether `process` has a handler for `signal`.
pub(crate) fn catches(process: Pid, signal: i32) -> bool {
    mask(process, "SigCgt:").contains(signal)
}

/// Returns the signals that were sent to `process` and have not been delivered yet.
pub(crate) fn pending(process: Pid) -> SignalMask {
    mask(process, "ShdPnd:")
}

/// A set of signal numbers.
#[derive(Clone, Copy, Default)]
pub(crate) struct SignalMask(u64);

impl SignalMask {
    pub(crate) const fn contains(self, signal: i32) -> bool {
        // Bit 0 is signal 1.
        self.0 & (1 << (signal - 1)) != 0
    }

    pub(crate) const fn is_empty(self) -> bool {
        self.0 == 0
    }
}

fn mask(process: impl Display, field: &str) -> SignalMask {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix(field));
    SignalMask(mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0))
}
