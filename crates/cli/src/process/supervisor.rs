//! The supervisor: the `lockkeeper lock` process that the user starts and the shell sees.
//!
//! The supervisor holds no lock. Its child, the [guardian](crate::process::guardian), holds the
//! lock and runs the command in the supervisor's process group. The terminal and the shell
//! therefore see one job, as with `flock`. Ctrl-C reaches the command directly. Ctrl-Z suspends the
//! command and the supervisor, while the guardian keeps renewing the lease.
//!
//! The supervisor has three tasks:
//!
//! - It reports the signals in its [`Inbox`] to the guardian, and exits with the guardian's status.
//! - It kills the command if the guardian is killed, or is suspended when the lease expires.
//! - If there is no command, it requests a release when its parent exits or its stdout pipe is
//!   closed.
//!
//! The supervisor is single-threaded and installs no signal handlers. It blocks signals and reads
//! them from a signalfd, which identifies each sender.

use std::env;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitCode, ExitStatus};

use lockkeeper::SessionId;
use nix::sys::signal::{SigSet, Signal as NixSignal, raise};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use rustix::process::{
    Pid, PidfdFlags, Signal, getpid, getppid, kill_process, pidfd_open, set_child_subreaper,
};
use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};

use crate::args::HoldOptions;
use crate::output::exit::{Failure, Reason};
use crate::process::channel::{self, Control, Report, Ties};
use crate::process::inbox::Inbox;
use crate::process::process_tree;
use crate::process::signals::is_ignored;
use crate::process::witness::Witness;

/// The guardian's `argv[0]`. The program runs as the guardian when it is started with this name,
/// which also appears in the process list.
pub(crate) const GUARDIAN: &str = "lockkeeper-guardian";

/// Starts the guardian and supervises it. Returns the exit code that the guardian chooses.
pub(crate) fn run(holding: &HoldOptions) -> ExitCode {
    supervise(holding).unwrap_or_else(|failure| {
        failure.print();
        ExitCode::from(failure.exit_code())
    })
}

fn supervise(holding: &HoldOptions) -> Result<ExitCode, Failure> {
    if !holding.command.is_empty() {
        process_tree::check_proc().map_err(|error| {
            let what = format!(
                "the command was not started, because it could not be stopped if the lock is lost: \
                 /proc does not list child processes ({error})"
            );
            Failure::new(Reason::Config, what).advise(
                "Mount /proc in this PID namespace, as `unshare --mount-proc` does. The kernel \
                 needs CONFIG_PROC_CHILDREN.",
            )
        })?;
    }
    let ended = Supervisor::start(holding).and_then(|mut supervisor| {
        let status = supervisor.watch()?;
        // The cleanup after a killed guardian reaps all children, so end the witness first.
        supervisor.signals.set_witness(None);
        supervisor.exit_code_for(status)
    });
    ended.map_err(|error| {
        let what = format!("cannot start or supervise the guardian process: {error}");
        Failure::new(Reason::Internal, what)
    })
}

struct Supervisor {
    guardian: Child,
    pipe: OwnedFd,
    signals: Inbox,
    /// A timer that expires at the deadline by which all of the command's processes must have
    /// exited. The guardian sets this timer.
    alarm: OwnedFd,
    /// A pidfd for the supervisor's parent process.
    parent: Option<OwnedFd>,
    /// Whether to release the lock when the stdout pipe is closed.
    has_reader: bool,
    /// The server URL, session ID and secret that are needed to end the session. Set once the lock
    /// is held.
    session: Option<(String, SessionId, [u8; 16])>,
    /// Whether the terminal has sent SIGINT.
    is_interrupted: bool,
    /// Whether the guardian is exiting because of SIGINT.
    guardian_is_interrupted: bool,
}

impl Supervisor {
    /// Starts the guardian, and the witness if there is a command.
    fn start(holding: &HoldOptions) -> io::Result<Self> {
        // Whether the lock is released when the parent process exits or the stdout pipe is closed.
        let is_tied = holding.command.is_empty() && !holding.until_signal;
        // If the guardian is killed, its descendants are reparented to this process.
        set_child_subreaper(Some(getpid()))?;
        let mut signals = Inbox::new()?;
        // Under `nohup`, the lock must outlive the parent. A parent that exits before the lock is
        // requested, as in `( lockkeeper lock x & )`, is ignored too: see `Report::Asks`.
        let has_parent = is_tied && !is_ignored(NixSignal::SIGHUP as i32);
        let parent = getppid().filter(|parent| has_parent && *parent != Pid::INIT);
        let parent = parent.and_then(|parent| pidfd_open(parent, PidfdFlags::empty()).ok());
        let (pipe, guardian_end) = channel::pair()?;
        let guardian = Command::new("/proc/self/exe")
            .arg0(GUARDIAN)
            .args(env::args_os().skip(1))
            .stdin(guardian_end)
            .spawn()?;
        signals.set_witness((!holding.command.is_empty()).then(Witness::start).transpose()?);
        let alarm = timerfd_create(
            TimerfdClockId::Boottime,
            TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK,
        )?;
        channel::send(&pipe, &Control::Begin, Some(&io::stdin().as_fd().try_clone_to_owned()?))?;
        channel::send(&pipe, &Control::Alarm, Some(&alarm))?;
        Ok(Self {
            guardian,
            pipe,
            signals,
            alarm,
            parent,
            has_reader: is_tied && is_pipe(io::stdout()),
            session: None,
            is_interrupted: false,
            guardian_is_interrupted: false,
        })
    }

    /// Handles events until the guardian exits or allows the supervisor to exit.
    fn watch(&mut self) -> io::Result<ExitStatus> {
        let (mut is_requested, mut flush) = (false, None);
        loop {
            let stdout = io::stdout();
            let mut polled = vec![
                PollFd::new(&self.pipe, PollFlags::IN),
                PollFd::new(&self.signals, PollFlags::IN),
                PollFd::new(&self.alarm, PollFlags::IN),
            ];
            // `poll` reports errors and hang-ups even for an empty event mask.
            polled.extend(self.has_reader.then(|| PollFd::new(&stdout, PollFlags::empty())));
            let parent = self.parent.as_ref().filter(|_| is_requested);
            polled.extend(parent.map(|parent| PollFd::new(parent, PollFlags::IN)));
            let timeout = self.signals.timeout().and_then(|left| Timespec::try_from(left).ok());
            match poll(&mut polled, timeout.as_ref()) {
                Err(rustix::io::Errno::INTR) => continue,
                polled => polled?,
            };
            let is_ready: Vec<bool> = polled.iter().map(|fd| !fd.revents().is_empty()).collect();
            if is_ready[0] {
                match channel::receive(&self.pipe) {
                    Ok(Some((Report::Asks, _))) => {
                        is_requested = true;
                        self.parent.take_if(|parent| has_ended(parent));
                    }
                    Ok(Some((Report::Signal(number), _))) => {
                        self.signals.add_guardian_copy(number)?
                    }
                    Ok(Some((Report::Flush, response))) => flush = response,
                    Ok(Some((Report::Leave(code), _))) => {
                        return Ok(ExitStatus::from_raw(i32::from(code) << 8));
                    }
                    Ok(Some((report, _))) => self.handle_report(report),
                    Ok(None) | Err(_) => {
                        self.report_signals(true)?;
                        return self.guardian.wait();
                    }
                }
            }
            self.report_signals(false)?;
            // A flush must not shorten the merge window, because the sender may still be at work.
            drop(flush.take_if(|_| self.signals.is_empty()));
            // The read fails if the guardian has reset the timer since it expired.
            if is_ready[2] && rustix::io::read(&self.alarm, &mut [0; 8]).is_ok() {
                // The guardian must be suspended, or it would have killed the command by now.
                process_tree::kill_descendants(self.guardian_id());
            }
            if is_ready[3..].contains(&true) {
                let parent = self.parent.take().is_some_and(|parent| has_ended(&parent));
                let reader = std::mem::take(&mut self.has_reader) && is_ready[3];
                self.send(Control::LetGo(Ties { parent, reader }));
            }
        }
    }

    fn handle_report(&mut self, report: Report) {
        match report {
            Report::Asks | Report::Flush | Report::Leave(_) | Report::Signal(_) => {}
            Report::Holds { url, session, secret } => {
                self.session = Some((url, SessionId(session), secret));
                self.send(Control::Ties(Ties {
                    parent: self.parent.is_some(),
                    reader: self.has_reader,
                }));
            }
            Report::Interrupted => self.guardian_is_interrupted = true,
        }
    }

    fn report_signals(&mut self, is_final: bool) -> io::Result<()> {
        for message in self.signals.take(is_final)? {
            let Control::Signal { number, is_terminals, .. } = message else { continue };
            if number == Signal::CONT.as_raw() {
                // While it waits for the lock, the guardian is suspended together with this
                // process.
                let _ = kill_process(self.guardian_id(), Signal::CONT);
                continue;
            }
            self.is_interrupted |= is_terminals && number == Signal::INT.as_raw();
            self.send(message);
        }
        Ok(())
    }

    /// Sends a message to the guardian. Errors are ignored, because they only mean that the
    /// guardian is suspended or has exited. The event loop detects an exit.
    fn send(&self, control: Control) {
        let _ = channel::send(&self.pipe, &control, None);
    }

    fn guardian_id(&self) -> Pid {
        Pid::from_child(&self.guardian)
    }

    fn exit_code_for(&self, status: ExitStatus) -> io::Result<ExitCode> {
        if self.guardian_is_interrupted && self.is_interrupted {
            // A shell aborts a loop on Ctrl-C only if the foreground process dies of SIGINT.
            let interrupt: SigSet = [NixSignal::SIGINT].into_iter().collect();
            interrupt.thread_unblock()?;
            raise(NixSignal::SIGINT)?;
        }
        match status.code() {
            Some(code) => Ok(ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX))),
            None => self.clean_up_after_guardian(status),
        }
    }

    /// Cleans up after the guardian was killed: kills its orphaned descendants and ends the
    /// session.
    fn clean_up_after_guardian(&self, status: ExitStatus) -> io::Result<ExitCode> {
        process_tree::kill_orphans();
        let signal = status.signal().unwrap_or(0);
        let mut what = format!("the guardian process was killed by signal {signal}");
        if let Some((url, session, secret)) = &self.session {
            what.push_str(". Killed the command");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            if let Err(error) = runtime.block_on(lockkeeper::end_session(url, *session, *secret)) {
                what.push_str(&format!(
                    ". Cannot end the session ({error}), so the lock is released when the TTL \
                     expires"
                ));
            }
        }
        let failure = Failure::new(Reason::Internal, what).advise(
            "To stop a job, signal `lockkeeper lock` rather than its guardian, so that the command \
             is stopped first.",
        );
        failure.print();
        Ok(ExitCode::from(failure.exit_code()))
    }
}

/// Returns whether a file is a pipe. The lock is released when stdout closes only if stdout is a
/// pipe, because a service manager can close its log socket while the job is still running.
fn is_pipe(file: impl AsFd) -> bool {
    let kind = fstat(file).map(|status| FileType::from_raw_mode(status.st_mode));
    kind.is_ok_and(|kind| kind.is_fifo())
}

fn has_ended(process: &OwnedFd) -> bool {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&now)).is_ok_and(|ended| ended > 0)
}
