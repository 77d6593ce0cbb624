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
    is_in_mask(process, "SigIgn:", signal)
}

/// Returns whether `process` has a handler for `signal`.
pub(crate) fn catches(process: Pid, signal: i32) -> bool {
    is_in_mask(process, "SigCgt:", signal)
}

fn is_in_mask(process: impl Display, field: &str, signal: i32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix(field));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    // Bit 0 is signal 1.
    mask & (1 << (signal - 1)) != 0
}
