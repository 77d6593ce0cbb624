//! The witness: an idle process that shows which signals were sent to the job's process group.
//!
//! The kernel does not tell a process whether a signal was addressed to it or to its group. The
//! witness is a member of the same group and inherits the supervisor's signal mask, so a group
//! signal stays pending in it. Pending signals can be read from `/proc` even if the witness is
//! suspended or gets no CPU time.
//!
//! The witness is `cat`, reading a pipe that closes when the supervisor exits. If it were this
//! program, `kill $(pidof lockkeeper)` would look like a group signal.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::Pid;

use crate::process::relay::RELAY;
use crate::procfs::{self, SignalMask};

/// A running witness, which is killed on drop.
pub(super) struct Witness(Child);

impl Witness {
    /// Starts a witness for the signals that the calling thread blocks.
    pub(super) fn start() -> io::Result<Self> {
        let start = |command: &mut Command| {
            command.env_clear().current_dir("/");
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
        };
        // Minimal container images have no `cat`. The relay also reads its input until EOF.
        start(&mut Command::new("/bin/cat"))
            .or_else(|_| start(Command::new("/proc/self/exe").arg0(RELAY)))
            .map(Self)
    }

    /// Returns the signals that have arrived since the last call.
    pub(super) fn take(&mut self) -> SignalMask {
        if self.pending().is_some_and(SignalMask::is_empty) {
            return SignalMask::default();
        }
        // Another process's pending signals cannot be cleared, so replace the process. The new one
        // starts before the old one is read, so that no signal is missed.
        let next = Self::start();
        let pending = self.pending().unwrap_or_default();
        match next {
            Ok(next) => *self = next,
            // Without a witness, signals are forwarded. A stale one would suppress them.
            Err(_) => self.kill(),
        }
        pending
    }

    /// Returns the pending signals, or `None` if the process has exited.
    fn pending(&mut self) -> Option<SignalMask> {
        matches!(self.0.try_wait(), Ok(None)).then(|| procfs::pending(Pid::from_child(&self.0)))
    }

    fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        self.kill();
    }
}
