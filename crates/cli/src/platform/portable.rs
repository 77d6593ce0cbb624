//! The implementation for macOS, which uses only calls that Linux has too.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use std::{env, io};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpgrp, kill_process};

/// Returns a command that runs this program.
pub(crate) fn own_program() -> io::Result<Command> {
    // The path may be relative, and the command may get another working directory.
    Ok(Command::new(env::current_exe()?.canonicalize()?))
}

/// Returns the ID of this process's group.
pub(crate) fn own_process_group() -> Option<i32> {
    Some(getpgrp().as_raw_pid())
}

/// Returns `false`, because reading a signal's disposition would need unsafe code. `watch`, `ui`
/// and `acquire` therefore stop on SIGHUP even under `nohup`.
pub(crate) const fn ignores(_signal: i32) -> bool {
    false
}

/// Fails, because only Linux has `/proc`.
pub(crate) fn usage(_process: u32) -> io::Result<(Duration, u64)> {
    Err(io::Error::other("this requires Linux"))
}

/// Terminates a process that locks `lock` for its whole lifetime, and waits until it has released
/// the lock. Does nothing if the lock is free, because the process ID is then stale. The caller
/// must prevent a successor from starting.
pub(crate) fn terminate_lock_holder(process: Pid, lock: &File) -> io::Result<()> {
    if flock(lock, FlockOperation::NonBlockingLockShared).is_ok() {
        return Ok(());
    }
    match kill_process(process, Signal::TERM) {
        Ok(()) | Err(Errno::SRCH) => Ok(flock(lock, FlockOperation::LockShared)?),
        Err(error) => Err(error.into()),
    }
}

/// Parses the path of a Unix socket.
pub(crate) fn socket_address(name: &OsStr) -> io::Result<SocketAddr> {
    SocketAddr::from_pathname(name)
}

/// Returns the program that opens a file in the user's browser, unless the user is remote.
pub(crate) fn browser() -> Option<&'static str> {
    env::var_os("SSH_CONNECTION").is_none().then_some("open")
}
