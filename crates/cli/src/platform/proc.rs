//! Reads process attributes from `/proc`. A call fails if the process has exited or is hidden.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use procfs::ProcResult;
use procfs::process::Process;
use rustix::process::{Pid, Signal};

/// A set of signal numbers.
#[derive(Clone, Copy, Debug, Default)]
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

/// How a process reacts to signals.
pub(crate) struct Dispositions {
    pub(crate) ignored: SignalMask,
    /// The signals that have a handler.
    pub(crate) caught: SignalMask,
}

fn open(process: Pid) -> ProcResult<Process> {
    Process::new(process.as_raw_pid())
}

/// Returns the ID of a process's group, which is 0 if it was created outside this PID namespace.
pub(crate) fn process_group(process: Pid) -> ProcResult<i32> {
    Ok(open(process)?.stat()?.pgrp)
}

/// How a process is tied to the Unix session in which it runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attachment {
    /// The session's ID, which is 0 if it was created outside this PID namespace.
    pub(crate) session: i32,
    pub(crate) ignores_hangup: bool,
}

/// Also works for a process that has exited, until it is reaped.
pub(crate) fn attachment(process: Pid) -> ProcResult<Attachment> {
    let stat = open(process)?.stat()?;
    let ignores_hangup = SignalMask(stat.sigignore).contains(Signal::HUP.as_raw());
    Ok(Attachment { session: stat.session, ignores_hangup })
}

/// Returns the name of a process's program, without its arguments.
pub(crate) fn name(process: Pid) -> ProcResult<String> {
    Ok(open(process)?.stat()?.comm)
}

pub(crate) fn dispositions(process: Pid) -> ProcResult<Dispositions> {
    let stat = open(process)?.stat()?;
    Ok(Dispositions { ignored: SignalMask(stat.sigignore), caught: SignalMask(stat.sigcatch) })
}

/// Returns the signals that were sent to `process` and have not been delivered yet.
pub(crate) fn pending(process: Pid) -> ProcResult<SignalMask> {
    Ok(SignalMask(open(process)?.status()?.shdpnd))
}

pub(crate) fn effective_user(process: Pid) -> ProcResult<u32> {
    Ok(open(process)?.status()?.euid)
}

/// Returns `None` if the parent is outside this PID namespace.
pub(crate) fn parent(process: Pid) -> ProcResult<Option<Pid>> {
    Ok(Pid::from_raw(open(process)?.stat()?.ppid))
}

/// Returns how many bytes a process and its reaped descendants have written.
pub(crate) fn bytes_written(process: Pid) -> ProcResult<u64> {
    Ok(open(process)?.io()?.wchar)
}

/// Reads a link of a process. Following it could block on an unresponsive file system.
pub(crate) fn link(process: Pid, name: &str) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{process}/{name}")).ok()
}

/// Iterates over all visible processes.
pub(crate) fn all() -> impl Iterator<Item = Pid> {
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    processes.filter_map(|process| Pid::from_raw(process.pid))
}

/// Returns the children of each thread of a process.
pub(crate) fn children(process: Pid) -> ProcResult<impl Iterator<Item = ProcResult<Vec<u32>>>> {
    Ok(open(process)?.tasks()?.map(|task| task?.children()))
}

/// Returns a process's user and system CPU time, and its resident memory in bytes.
pub(super) fn usage(process: i32) -> ProcResult<(Duration, u64)> {
    let process = Process::new(process)?;
    let stat = process.stat()?;
    let micros = (stat.utime + stat.stime) * 1_000_000 / procfs::ticks_per_second();
    Ok((Duration::from_micros(micros), process.statm()?.resident * procfs::page_size()))
}
