//! Forwards the output of processes that a `once` command leaves in the background.
//!
//! Those processes inherited the recorder's pipes. Without a reader, their next write would kill
//! them with SIGPIPE. A relay process therefore reads each pipe until its last writer has exited.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};

use rustix::fs::{FileType, fstat};

/// The relay's `argv[0]`. The program runs as a relay when it is started with this name.
pub(crate) const RELAY: &str = "lockkeeper-output";

/// Starts a relay that copies `from` to `to`, and outlives this process.
///
/// If `to` is a pipe or a socket, the relay discards the output instead. The reader, such as a
/// shell's `$(…)` or cron, would otherwise wait until the background processes have exited.
pub(super) fn start(from: OwnedFd, to: OwnedFd) -> io::Result<()> {
    let to = match FileType::from_raw_mode(fstat(&to)?.st_mode) {
        FileType::Fifo | FileType::Socket => Stdio::null(),
        _ => to.into(),
    };
    let mut relay = Command::new("/proc/self/exe");
    relay.arg0(RELAY).env_clear().current_dir("/").stdin(from).stdout(to).stderr(Stdio::null());
    relay.spawn().map(drop)
}

/// Runs the relay. It ends with its last writer, or when its own reader is gone.
pub(crate) fn run() -> ExitCode {
    let (mut from, mut to, mut chunk) = (io::stdin().lock(), io::stdout().lock(), [0; 8 << 10]);
    while let Ok(len @ 1..) = from.read(&mut chunk) {
        // A full disk or a closed terminal must not end the writer.
        let written = to.write_all(&chunk[..len]).and_then(|()| to.flush());
        if written.is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
            break;
        }
    }
    ExitCode::SUCCESS
}
