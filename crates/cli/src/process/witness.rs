//! The witness: an idle process that shows which signals were sent to the job's process group.
//!
//! The kernel does not tell a process whether a signal was addressed to it or to its group. The
//! witness is a member of the same group and inherits the supervisor's signal mask, so a group
//! signal stays pending in it. Pending signals can be read from `/proc` even if the witness is
//! suspended or gets no CPU time.
//!
//! A sender must reach the witness only if it also reaches the command. Like the command, the
//! witness is therefore another program (`cat`) and a grandchild of the supervisor. Otherwise,
//! `kill $(pidof lockkeeper)` or `pkill -P PID; kill PID` would look like a group signal. It and
//! its parent read a pipe that closes when the supervisor exits.

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::platform::proc::{self, SignalMask};
use crate::process::relay::RELAY;

/// The `argv[0]` with which this program runs as the parent of a witness.
pub(crate) const PARENT: &str = "lockkeeper-witness";

/// Starts a witness, and prints its process ID. The supervisor reaps it, so the ID stays valid.
pub(crate) fn run_parent() -> io::Result<()> {
    let start = |command: &mut Command| command.stdout(Stdio::null()).spawn();
    // Minimal container images have no `cat`. The relay also reads its input until EOF.
    let witness = start(&mut Command::new("/bin/cat"))
        .or_else(|_| start(Command::new("/proc/self/exe").arg0(RELAY)))?;
    io::stdout().write_all(&witness.id().to_ne_bytes())?;
    io::stdout().flush()?;
    io::copy(&mut io::stdin(), &mut io::sink()).map(drop)
}

/// A running witness, which is killed on drop.
pub(super) struct Witness {
    parent: Child,
    /// The process ID, until the witness is killed.
    id: Option<Pid>,
}

impl Witness {
    /// Starts a witness for the signals that the calling thread blocks.
    pub(super) fn start() -> io::Result<Self> {
        let mut command = Command::new("/proc/self/exe");
        command.arg0(PARENT).current_dir("/");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let (mut witness, mut id) = (Self { parent: command.spawn()?, id: None }, [0; 4]);
        witness.parent.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.read_exact(&mut id)?;
        witness.id = Pid::from_raw(i32::from_ne_bytes(id));
        Ok(witness)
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

    fn pending(&self) -> Option<SignalMask> {
        // Without this information, signals are forwarded.
        self.id.map(|id| proc::pending(id).unwrap_or_default())
    }

    fn kill(&mut self) {
        let _ = self.parent.kill();
        let _ = self.parent.wait();
        // The supervisor is a subreaper, so the witness is now its child.
        if let Some(id) = self.id.take() {
            let _ = kill_process(id, Signal::KILL);
            let _ = waitpid(Some(id), WaitOptions::empty());
        }
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        self.kill();
    }
}
