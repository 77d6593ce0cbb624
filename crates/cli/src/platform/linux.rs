//! The implementation for Linux.

use std::ffi::OsStr;
use std::fs::File;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use std::{env, io};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, getpid, pidfd_open, pidfd_send_signal};

use super::proc;

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Returns a command that runs this program, even if its file has been replaced.
pub(crate) fn own_program() -> io::Result<Command> {
    Ok(Command::new("/proc/self/exe"))
}

/// Returns the ID of this process's group, which is 0 if it is outside this PID namespace.
pub(crate) fn own_process_group() -> Option<i32> {
    proc::process_group(getpid()).ok()
}

/// Returns whether this process ignores `signal`.
pub(crate) fn ignores(signal: i32) -> bool {
    proc::dispositions(getpid()).is_ok_and(|own| own.ignored.contains(signal))
}

/// Returns a process's CPU time, and its resident memory in bytes.
pub(crate) fn usage(process: u32) -> io::Result<(Duration, u64)> {
    proc::usage(process.cast_signed()).map_err(io::Error::other)
}

/// Terminates a process that locks `lock` for its whole lifetime, and waits until it has exited.
/// Does nothing if the lock is free, because the process ID is then stale.
pub(crate) fn terminate_lock_holder(process: Pid, lock: &File) -> io::Result<()> {
    let process = match pidfd_open(process, PidfdFlags::empty()) {
        Err(Errno::SRCH) => return Ok(()),
        process => process?,
    };
    if flock(lock, FlockOperation::NonBlockingLockShared).is_ok() {
        return Ok(());
    }
    pidfd_send_signal(&process, Signal::TERM)?;
    // Wait for the process rather than the lock, which its successor may hold by then.
    poll(&mut [PollFd::new(&process, PollFlags::IN)], None)?;
    Ok(())
}

/// Parses the name of a Unix socket. A name that starts with `@` is in the abstract namespace.
pub(crate) fn socket_address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(name),
    }
}

/// Returns the program that opens a file in the user's browser, if there is a desktop.
pub(crate) fn browser() -> Option<&'static str> {
    env::var_os("DISPLAY").or_else(|| env::var_os("WAYLAND_DISPLAY")).map(|_| "xdg-open")
}
