//! Notes whether a command's workers have succeeded.
//!
//! A worker that outlives the command has no other parent that could report its failure. What
//! happened to a worker before the command exited is for the command to check.

use std::collections::HashMap;

use rustix::process::{Pid, WaitStatus};

use super::process_tree::exit_code_of;
use crate::platform::proc::{self, SignalMask};

/// A worker that failed or was killed after the command had exited.
#[derive(Clone, Debug)]
pub(crate) struct FailedWorker {
    pub(crate) process: Pid,
    pub(crate) name: String,
    /// 128+N if signal N killed it.
    pub(crate) exit_code: u8,
}

/// The workers of a command that has exited.
#[derive(Debug)]
pub(super) struct Workers {
    /// The signals that each process had been sent when the command exited. A fatal signal stays
    /// pending until its process is reaped.
    signalled: HashMap<Pid, SignalMask>,
    first_failure: Option<FailedWorker>,
}

impl Workers {
    /// Call this when the command has exited, with its descendants.
    pub(super) fn new(descendants: impl Iterator<Item = Pid>) -> Self {
        let pending = |process| Some((process, proc::pending(process).ok()?));
        Self { signalled: descendants.filter_map(pending).collect(), first_failure: None }
    }

    /// Notes that a worker has exited.
    pub(super) fn note_exit(&mut self, process: Pid, name: String, status: WaitStatus) {
        let earlier = self.signalled.remove(&process).unwrap_or_default();
        let was_killed_earlier = status.terminating_signal().is_some_and(|it| earlier.contains(it));

        let exit_code = exit_code_of(status);
        if exit_code != 0 && !was_killed_earlier {
            self.first_failure.get_or_insert(FailedWorker { process, name, exit_code });
        }
    }

    pub(super) const fn first_failure(&self) -> Option<&FailedWorker> {
        self.first_failure.as_ref()
    }
}
