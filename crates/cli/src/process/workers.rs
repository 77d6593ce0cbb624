//! Notes whether a command's workers have succeeded.
//!
//! A worker that outlives the command has no other parent that could report its failure.

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::process::{Pid, Signal, getpid};

use crate::platform::proc;

/// The signals with which a script stops its helpers when it exits.
const STOP_SIGNALS: [Signal; 5] =
    [Signal::TERM, Signal::KILL, Signal::INT, Signal::HUP, Signal::PIPE];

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
    /// Whether processes may still be ending together with the command.
    is_draining: bool,
    /// The processes that had exited before the command, or that filter a pipe. A `grep -v` on the
    /// command's log exits with 1 if the log is empty.
    ending_with_command: HashSet<Pid>,
    first_failure: Option<FailedWorker>,
}

impl Workers {
    /// Call this when the command has exited, with its descendants.
    pub(super) fn new(descendants: impl Iterator<Item = Pid>) -> Self {
        let inherited = proc::link(getpid(), "fd/0");
        let is_own_pipe = |link: &Path| {
            link.as_os_str().as_bytes().starts_with(b"pipe:") && Some(link) != inherited.as_deref()
        };
        // A shell that has only just forked a filter has not yet made the pipe its stdin.
        let ends_with_command = |process: &Pid| {
            proc::inputs_before_exec(*process).is_ok_and(|it| it.iter().any(|it| is_own_pipe(it)))
                || proc::link(*process, "fd/0").is_none_or(|stdin| is_own_pipe(&stdin))
        };

        Self {
            is_draining: true,
            ending_with_command: descendants.filter(ends_with_command).collect(),
            first_failure: None,
        }
    }

    /// From now on, every failure counts.
    pub(super) const fn end_drain(&mut self) {
        self.is_draining = false;
    }

    /// Notes that a worker has exited.
    pub(super) fn note_exit(&mut self, process: Pid, name: String, exit_code: u8) {
        let is_stop_signal = |signal: &Signal| i32::from(exit_code) == 128 + signal.as_raw();
        let is_part_of_exit = self.is_draining
            && (self.ending_with_command.contains(&process)
                || STOP_SIGNALS.iter().any(is_stop_signal));

        if exit_code != 0 && !is_part_of_exit {
            self.first_failure.get_or_insert(FailedWorker { process, name, exit_code });
        }
    }

    pub(super) const fn first_failure(&self) -> Option<&FailedWorker> {
        self.first_failure.as_ref()
    }
}
