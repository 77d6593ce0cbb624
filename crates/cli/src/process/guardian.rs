//! The guardian: the process that holds the lock and is the command's parent.
//!
//! `lockkeeper lock` consists of two processes. The user starts the
//! [supervisor](crate::process::supervisor), and the guardian is its child. The guardian waits for
//! the lock and starts the command in the job's process group, so that the terminal, pipes and job
//! control behave as they do with `flock`. It then calls `setsid`, so that terminal signals no
//! longer reach it and Ctrl-Z does not stop lease renewal.
//!
//! # Guarantees
//!
//! - **The command stops before the lock expires.** If the lease is not renewed, the command
//!   receives the stop signal one grace period before the lease deadline, and its remaining
//!   processes receive SIGKILL at the deadline. If the guardian is suspended, the supervisor sends
//!   SIGKILL.
//! - **The command is never orphaned.** If the supervisor dies, the guardian stops the command
//!   immediately. If the guardian dies, the supervisor kills the command.
//! - **Workers stay under the lock.** By default, the guardian waits for them if the command
//!   succeeds, and stops them if it fails. Its [daemons](super::daemons) survive in both cases.
//! - **The lock is released promptly.** The guardian releases the lock when the last process that
//!   it waits for has exited, so the next holder does not wait for the lease to expire.
//!
//! These guarantees do not hold if both processes are killed or suspended together, or for
//! processes that cannot be signalled (see [`process_tree`](super::process_tree)). In those cases,
//! only resources that check fencing tokens are protected.

use std::ffi::OsString;
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use futures_util::future::select_all;
use lockkeeper::clock::{Alarm, Boottime, Clock, SystemClock};
use lockkeeper::{Guard, Lease, LossReason, State};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, getpid, set_child_subreaper, setsid};
use rustix::time::{Itimerspec, TimerfdTimerFlags, timerfd_settime};
use tokio::signal::unix::{SignalKind, signal};

use crate::args::{OnLost, WaitFor};
use crate::output::exit::{Failure, Reason};
use crate::output::hints::sudo_hint;
use crate::output::progress::Progress;
use crate::output::text;
use crate::platform::proc;
use crate::process::channel::{self, Control, Reach, Receiver, Report, Reporter};
use crate::process::process_tree::{ProcessTree, exit_code_of, set_variables};
use crate::process::recorder::Recorder;
use crate::process::signals::{Signals, is_termination};
use crate::process::workers::FailedWorker;

/// The `errno` values that indicate that the command was not found.
const NO_COMMAND: [i32; 2] =
    [rustix::io::Errno::NOENT.raw_os_error(), rustix::io::Errno::NOTDIR.raw_os_error()];

/// The times after startup at which the guardian checks whether the command has switched to another
/// user. After the last of these times, the check runs at each lease renewal.
const USER_CHECKS: [Duration; 4] = [
    Duration::from_millis(50),
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(3),
];

/// The interval between rounds of SIGKILL. Processes can fork while a round is in progress.
const KILL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of grace periods for which descendants can handle a signal after the command's exit.
const SHUTDOWN_GRACE_PERIODS: u32 = 12;

/// How long the workers of a command can exit or become daemons, before they are reported or
/// stopped. A `tee` must be able to write the last output, and `nohup` must be able to start.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The range of the interval at which workers are examined, because no event reports that one has
/// become a daemon.
const WORKER_CHECK_MIN: Duration = Duration::from_millis(2);
const WORKER_CHECK_MAX: Duration = Duration::from_secs(1);

/// How long a suspended supervisor can delay the command's start or the lock's release.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How to keep a process running after the command, without the lock.
const START_DAEMON: &str = "Start a daemon with `setsid CMD > log 2>&1 &`, because nohup is not \
                            enough for every program";

/// A command to run under a lock, and the options for stopping it.
pub(crate) struct Job<'a> {
    pub(crate) command: &'a [OsString],
    /// Environment variables for the command. They override inherited values.
    pub(crate) variables: Vec<(&'static str, String)>,
    pub(crate) grace: Duration,
    pub(crate) signal: Signal,
    pub(crate) on_lost: OnLost,
    pub(crate) max_hold: Option<Duration>,
    /// The processes whose exit releases the lock, or `None` for the command and its workers.
    pub(crate) wait_for: Option<WaitFor>,
    /// The recorder that captures the command's output. Only `once` uses it.
    pub(crate) recorder: Option<&'a Recorder>,
    /// The further locks of `--all`. They have the same session, and therefore the same deadline.
    pub(crate) other_locks: &'a [Guard],
}

/// The outcome of running a command under a lock.
pub(crate) enum Ended {
    /// The command was not started.
    NotStarted(Failure),
    /// The command ran and exited.
    Over {
        result: Result<u8, Failure>,
        /// Whether the command, or a process that the lock waited for, was requested to stop.
        was_cancelled: bool,
        /// The first worker that has failed while the lock waited for it.
        failed_worker: Option<FailedWorker>,
    },
}

/// The file descriptors that the guardian receives from the supervisor.
pub(crate) struct SupervisorFds {
    pub(crate) pipe: OwnedFd,
    /// A timer that wakes the supervisor at the deadline by which all of the command's processes
    /// must have exited.
    pub(crate) alarm: OwnedFd,
}

impl SupervisorFds {
    /// Receives the file descriptors from the supervisor. The guardian starts with the channel as
    /// its stdin, and this function replaces it with the real stdin.
    pub(crate) fn receive() -> io::Result<Self> {
        let pipe = io::stdin().as_fd().try_clone_to_owned()?;
        let next = || {
            poll(&mut [PollFd::new(&pipe, PollFlags::IN)], None)?;
            channel::receive(&pipe)
        };
        let (Some((Control::Begin, Some(stdin))), Some((Control::Alarm, Some(alarm)))) =
            (next()?, next()?)
        else {
            return Err(io::Error::other(
                "the supervisor process exited before the guardian started",
            ));
        };
        rustix::stdio::dup2_stdin(&stdin)?;
        Ok(Self { pipe, alarm })
    }
}

/// Runs the command until it exits. The caller must release the lock.
pub(crate) async fn run(
    job: &Job<'_>,
    guard: &Lease,
    (receiver, kill_timer): (&mut Receiver, &OwnedFd),
    progress: &mut Progress,
) -> Ended {
    match start(job, guard, (receiver, kill_timer), progress).await {
        Ok((mut guardian, mut exits, mut signals)) => {
            guardian.watch(&mut exits, &mut signals).await;

            let has_waited = job.wait_for != Some(WaitFor::Command);
            Ended::Over {
                result: guardian.result(),
                was_cancelled: guardian.was_cancelled,
                failed_worker: guardian.processes.failed_worker().filter(|_| has_waited).cloned(),
            }
        }
        Err(failure) => Ended::NotStarted(failure),
    }
}

type ChildExits = tokio::signal::unix::Signal;

/// Starts the command and returns the guardian state, the SIGCHLD stream and the signal listener.
async fn start<'a>(
    job: &'a Job<'a>,
    guard: &'a Lease,
    (receiver, kill_timer): (&'a mut Receiver, &'a OwnedFd),
    progress: &'a mut Progress,
) -> Result<(Guardian<'a>, ChildExits, Signals), Failure> {
    let internal = |error: io::Error| Failure::new(Reason::Internal, error.to_string());
    let mut signals = Signals::for_guardian().map_err(internal)?;
    if let Some(failure) = interrupted(receiver).await {
        return Err(failure);
    }
    let deadline = Boottime::from_nanos(guard.deadline_boottime_ns());
    if job.on_lost != OnLost::Warn && now() >= minus(deadline, job.grace) {
        let what = "the command was not started because the session was about to expire";
        return Err(Failure::new(Reason::Lost, what).advise("Use a longer --ttl."));
    }
    if job.on_lost != OnLost::Warn {
        // If setting the timer fails, only the guardian enforces the deadline.
        let _ = set(kill_timer, deadline);
    }
    // Do this before the command starts, so that no exit is missed and no descendant escapes.
    let exits = signal(SignalKind::child()).map_err(internal)?;
    set_child_subreaper(Some(getpid())).map_err(|error| internal(error.into()))?;
    let processes = ProcessTree::start(job.command, &job.variables, job.recorder)
        .map_err(|error| not_started(job, &error))?;
    detach_from_terminal();
    // A group signal since the check above may have preceded the command. This process was still in
    // the group, so it has a copy.
    for signal in signals.take().await {
        processes.forward(signal, Reach::Lockkeeper);
    }
    let started = now();
    let guardian = Guardian {
        job,
        guard,
        reporter: receiver.reporter(),
        receiver,
        kill_timer,
        progress,
        processes,
        alarm: SystemClock.alarm().map_err(internal)?,
        started,
        user_checks: 0,
        max_hold_at: job.max_hold.map(|limit| started + limit),
        cause: None,
        stop: None,
        shutdown_ends: None,
        exited: None,
        has_reported_wait: false,
        is_cancelled: false,
        was_cancelled: false,
        has_escaped: false,
    };
    Ok((guardian, exits, signals))
}

/// Returns a failure if a termination signal arrived after the lock was granted but before the
/// command started. The command did not exist yet, so it cannot have received that signal.
async fn interrupted(receiver: &Receiver) -> Option<Failure> {
    for control in receiver.flush(FLUSH_TIMEOUT).await {
        let Control::Signal { number, is_terminals, .. } = control else { continue };
        let signal = Signal::from_named_raw(number);
        let Some(signal) = signal.filter(|signal| is_termination(*signal)) else { continue };
        if is_terminals && signal == Signal::INT {
            receiver.reporter().send(&Report::Interrupted);
        }
        let reason = Reason::Interrupted(u8::try_from(number).unwrap_or(0));
        return Some(Failure::new(reason, "interrupted before the command was started"));
    }
    None
}

/// Starts a new Unix session, so that terminal signals no longer reach this process. The process
/// can still write to the terminal.
pub(crate) fn detach_from_terminal() {
    // `setsid` fails only for a process group leader, and the guardian is never one.
    let _ = setsid();
}

struct Guardian<'a> {
    job: &'a Job<'a>,
    guard: &'a Lease,
    receiver: &'a mut Receiver,
    reporter: Reporter,
    /// The timer that makes the supervisor kill the command at the lease deadline.
    kill_timer: &'a OwnedFd,
    progress: &'a mut Progress,
    processes: ProcessTree,
    alarm: Box<dyn Alarm>,
    started: Boottime,
    /// How many of the [`USER_CHECKS`] have been performed. Once the warning has been printed, the
    /// value is greater than the length of that array.
    user_checks: usize,
    max_hold_at: Option<Boottime>,
    /// The reason why the hold is ending while the command is still running.
    cause: Option<Cause>,
    stop: Option<Stop>,
    /// When the wait for the descendants of a cancelled command ends.
    shutdown_ends: Option<Boottime>,
    /// When the command exited by itself.
    exited: Option<Boottime>,
    has_reported_wait: bool,
    /// Whether a termination signal has cancelled the job, regardless of how the command exits.
    is_cancelled: bool,
    /// Whether the job received a request to stop, from any source.
    was_cancelled: bool,
    /// Whether one of the command's processes could not be killed.
    has_escaped: bool,
}

/// The reason why a hold ends while the command is still running.
#[derive(Clone, Copy, Debug)]
enum Cause {
    Lost(LossReason),
    /// The lease is about to expire, so the command must stop now. The value is the time since the
    /// last confirmed renewal.
    Expiring(Duration),
    Revoked,
    MaxHold,
}

/// The state of an attempt to stop the command.
#[derive(Clone, Copy, Debug)]
struct Stop {
    since: Boottime,
    kill_at: Boottime,
    is_killing: bool,
}

impl Guardian<'_> {
    /// Monitors the command and the lease until all processes that the guardian waits for have
    /// exited.
    async fn watch(&mut self, exits: &mut ChildExits, signals: &mut Signals) {
        let mut deadline = self.guard.watch_deadline();
        deadline.mark_changed();
        loop {
            // Check the deadlines after every wakeup, because this process may have been suspended.
            self.check_deadlines();
            let was_running = self.is_running();
            self.processes.reap();
            if was_running && !self.is_running() && self.stop.is_none() {
                self.collect_last_signals(signals, true).await;
            }
            let mut is_over = self.is_over();
            if is_over && !was_running && !self.was_cancelled {
                // A signal may have ended the last worker.
                self.collect_last_signals(signals, false).await;
                is_over = self.is_over();
            }
            if is_over {
                return;
            }
            match self.stop {
                Some(stop) if stop.is_killing => self.kill(),
                // With `--on-lost exec:CMD`, the user's command does the stopping, so send no
                // signals.
                Some(_) if matches!(self.job.on_lost, OnLost::Exec(_)) => {}
                Some(_) => self.processes.request_orphans_stop(self.job.signal),
                None => self.check_for_other_users(),
            }
            let revocations = leases(self.guard, self.job).map(|lease| Box::pin(lease.revoked()));
            let (next, alarm) = (self.next_wakeup(), &mut self.alarm);
            tokio::select! {
                biased;
                () = poll_fn(|cx| alarm.poll_at(next, cx)) => {}
                _ = exits.recv() => {}
                reason = self.guard.lost(), if self.cause.is_none() => self.lose(reason),
                _ = select_all(revocations), if self.cause.is_none() => self.revoke(),
                Ok(()) = deadline.changed() => {
                    let deadline = *deadline.borrow_and_update();
                    if self.job.on_lost != OnLost::Warn {
                        let _ = set(self.kill_timer, deadline);
                    }
                }
                control = self.receiver.next() => match control {
                    Some(control) => self.handle_signal(control, self.is_running()),
                    None => self.begin_stop(),
                },
                signal = signals.next() => {
                    if signal != Signal::TSTP {
                        self.reporter.send(&Report::Signal(signal.as_raw()));
                    }
                }
            }
        }
    }

    fn is_running(&self) -> bool {
        self.processes.leader_status().is_none()
    }

    /// Handles the signals that preceded the exit of the command or of its last worker. A signal
    /// that reaches a process directly can end it before the supervisor has reported that signal.
    async fn collect_last_signals(&mut self, signals: &mut Signals, was_running: bool) {
        for signal in signals.take().await {
            self.reporter.send(&Report::Signal(signal.as_raw()));
        }
        let limit = FLUSH_TIMEOUT.min(self.guard.remaining().saturating_sub(self.job.grace));
        for control in self.receiver.flush(limit).await {
            self.handle_signal(control, was_running);
        }
    }

    /// Handles a signal that the supervisor reports. `was_running` tells whether the command was
    /// running when the signal arrived.
    fn handle_signal(&mut self, control: Control, was_running: bool) {
        let Control::Signal { number, is_terminals, reach } = control else { return };
        let Some(signal) = Signal::from_named_raw(number) else { return };
        if self.stop.is_some() {
            return;
        }
        if is_termination(signal) {
            if !was_running && self.must_all_end() {
                // A repeated request ends the wait for the remaining processes.
                return self.begin_stop();
            }
            self.was_cancelled = true;
            // An interactive command can survive Ctrl-C and finish normally much later.
            self.is_cancelled |= !(was_running && is_terminals && reach == Reach::Group);
            self.processes.record_recipients(signal, reach);
        }
        self.processes.forward(signal, reach);
    }

    fn check_deadlines(&mut self) {
        let now = now();
        if let Some(stop) = &mut self.stop {
            stop.is_killing |= now >= stop.kill_at;
            return;
        }
        if self.cause.is_none()
            && let State::Lost(reason) = self.state()
        {
            self.lose(reason);
        } else if self.job.on_lost != OnLost::Warn && now >= self.stop_at() {
            let since = self.guard.session().ttl.saturating_sub(self.guard.remaining());
            self.cause.get_or_insert(Cause::Expiring(since));
            self.begin_stop();
        } else if self.cause.is_none() && self.max_hold_at.is_some_and(|end| now >= end) {
            self.cause = Some(Cause::MaxHold);
            self.begin_stop();
        }
    }

    /// Returns the state of a lost lock, if there is one.
    fn state(&self) -> State {
        let mut states = leases(self.guard, self.job).map(Lease::state);
        states.find(|state| !state.is_held()).unwrap_or_else(|| self.guard.state())
    }

    fn stop_at(&self) -> Boottime {
        minus(self.deadline(), self.job.grace)
    }

    fn deadline(&self) -> Boottime {
        Boottime::from_nanos(self.guard.deadline_boottime_ns())
    }

    /// Returns the next time at which the guardian has to act on a timer.
    fn next_wakeup(&self) -> Boottime {
        let never = Boottime::from_nanos(u64::MAX);
        match self.stop {
            Some(stop) if stop.is_killing => now() + KILL_INTERVAL,
            Some(stop) => stop.kill_at,
            None => {
                let max_hold = self.max_hold_at.filter(|_| self.cause.is_none()).unwrap_or(never);
                let limit = max_hold.min(self.shutdown_ends.unwrap_or(never));
                let limit = limit.min(self.next_worker_check().unwrap_or(never));
                if self.job.on_lost == OnLost::Warn {
                    return limit;
                }
                let check =
                    USER_CHECKS.get(self.user_checks).map_or(never, |check| self.started + *check);
                check.min(self.stop_at()).min(limit)
            }
        }
    }

    fn next_worker_check(&self) -> Option<Boottime> {
        let now = now();
        let waited = now.since(self.exited?);
        Some(now + (waited / 4).clamp(WORKER_CHECK_MIN, WORKER_CHECK_MAX))
    }

    fn lose(&mut self, reason: LossReason) {
        self.cause = Some(Cause::Lost(reason));
        if self.job.on_lost == OnLost::Warn {
            let message = format!("LOST: {reason}. The command continues without the lock");
            self.progress.warn(&message);
        } else {
            self.begin_stop();
        }
    }

    fn revoke(&mut self) {
        // `Lease::revoked` also completes when the lock is lost.
        if let State::Lost(reason) = self.state() {
            return self.lose(reason);
        }
        self.cause = Some(Cause::Revoked);
        if self.job.on_lost == OnLost::Warn {
            let left = text::span(self.guard.remaining());
            let message = format!(
                "an operator revoked the lock; it will be released in {left} at the latest"
            );
            self.progress.warn(&message);
        } else {
            self.begin_stop();
        }
    }

    fn begin_stop(&mut self) {
        if self.stop.is_some() {
            return;
        }
        self.was_cancelled = true;
        let now = now();
        let kill_at = match self.job.on_lost {
            // Allow the full grace period, even if the lease has already expired.
            OnLost::Warn => now + self.job.grace,
            OnLost::Kill | OnLost::Exec(_) => (now + self.job.grace).min(self.deadline()),
        };
        self.stop = Some(Stop { since: now, kill_at, is_killing: now >= kill_at });
        match &self.job.on_lost {
            OnLost::Exec(command) if self.run_stop_command(command).is_ok() => {}
            OnLost::Exec(_) | OnLost::Kill | OnLost::Warn => {
                self.processes.request_stop(self.job.signal);
            }
        }
    }

    /// Runs the `CMD` of `--on-lost exec:CMD`. Its process is killed together with the processes of
    /// the main command.
    fn run_stop_command(&self, command: &str) -> io::Result<()> {
        set_variables(&mut std::process::Command::new("/bin/sh"), &self.job.variables)
            .args(["-c", command])
            .env("LOCKKEEPER_PID", self.processes.leader().as_raw_pid().to_string())
            .stdin(std::process::Stdio::null())
            .spawn()
            .map(drop)
    }

    fn kill(&mut self) {
        self.processes.kill();
        if !self.has_escaped
            && let Some(process) = self.processes.find_unsignalable()
        {
            self.has_escaped = true;
            let (what, lock) = match self.cause() {
                Some((Reason::MaxHold, what)) => (what, "The lock is held until the command exits"),
                Some((_, what)) => (what, "The command will continue without the lock"),
                None => {
                    ("a stop was requested".to_owned(), "The lock is held until the command exits")
                }
            };
            self.progress.warn(&format!(
                "{what}. The command cannot be stopped: process {process} runs as {}. {lock}",
                text::user_of(process)
            ));
        }
    }

    /// Warns once if one of the command's processes runs as another user and so cannot be stopped.
    fn check_for_other_users(&mut self) {
        let is_due =
            USER_CHECKS.get(self.user_checks).is_none_or(|check| now() >= self.started + *check);
        if !is_due || self.user_checks > USER_CHECKS.len() || self.job.on_lost == OnLost::Warn {
            return;
        }
        self.user_checks = (self.user_checks + 1).min(USER_CHECKS.len());
        if let Some(process) = self.processes.find_unsignalable() {
            self.user_checks = USER_CHECKS.len() + 1;
            let user = text::user_of(process);
            self.progress.advise(
                &format!("the command runs as {user} and cannot be stopped if the lock is lost"),
                &sudo_hint(self.job.command, &self.guard.session().url),
            );
        }
    }

    /// Returns whether the job was cancelled, so that none of its processes may outlive the lock.
    fn must_all_end(&self) -> bool {
        // A command that handles Ctrl-C and then fails has not survived it.
        self.is_cancelled
            || self.processes.was_interrupted()
            || (self.was_cancelled && self.has_failed() && self.job.wait_for != Some(WaitFor::All))
    }

    /// Returns whether the command has failed or was killed.
    fn has_failed(&self) -> bool {
        self.processes.leader_status().is_some_and(|it| exit_code_of(it) != 0)
    }

    fn is_over(&mut self) -> bool {
        if self.is_running() {
            return false;
        }
        if self.stop.is_none() && !self.must_all_end() {
            self.exited.get_or_insert_with(now);
            match self.job.wait_for {
                Some(WaitFor::Command) => return true,
                Some(WaitFor::All) => {}
                None => self.processes.spare_daemons(),
            }
        }

        let Some(remaining) = self.processes.remaining() else { return true };
        if self.stop.is_some() {
            return false;
        }
        if self.must_all_end() {
            // A shell or `xargs` dies from a group signal while its child is still cleaning up.
            // Many programs abort their cleanup if they receive a second signal.
            // Only after Ctrl-C is a user there to end the wait for a daemon that survives.
            if self.is_cancelled {
                let limit = self.job.grace * SHUTDOWN_GRACE_PERIODS;
                self.shutdown_ends.get_or_insert_with(|| now() + limit);
            }
            if self.shutdown_ends.is_none_or(|end| now() < end) && self.processes.is_shutting_down()
            {
                self.progress.note_once(
                    "the command has exited; waiting for the processes that it left running \
                     (Ctrl-C or SIGTERM stops them)",
                );
            } else {
                self.begin_stop();
            }
            return false;
        }

        if self.exited.is_some_and(|exited| now().since(exited) >= DRAIN_TIMEOUT) {
            self.handle_remaining(remaining);
        }
        false
    }

    /// Stops the workers of a failed command. Otherwise, says once why the lock is still held.
    fn handle_remaining(&mut self, process: Pid) {
        let name = proc::name(process).unwrap_or_default();
        let process = format!("process {process} ({})", text::Printable(&name));
        let waiting =
            format!("the command has exited; waiting for {process}, which it left running");

        match self.job.wait_for {
            None if self.has_failed() => {
                self.progress.note(&format!(
                    "the command failed; stopping the processes that it left running, such as \
                     {process}. {START_DAEMON}"
                ));
                self.begin_stop();
            }
            _ if std::mem::replace(&mut self.has_reported_wait, true) => {}
            // The user has not asked for this wait, which may never end.
            None => self.progress.warn(&format!(
                "{waiting}. To wait for nothing, pass --wait-for command. {START_DAEMON}"
            )),
            Some(_) => self.progress.note(&waiting),
        }
    }

    /// If the hold ended while the command was still running, returns the reason and the error
    /// message.
    fn cause(&self) -> Option<(Reason, String)> {
        let ttl = text::duration(self.guard.session().ttl);
        // The command may have exited before the loss was detected, for example after a suspend.
        let cause = match (self.cause, self.state()) {
            (Some(Cause::Expiring(_)) | None, State::Lost(reason)) => Some(Cause::Lost(reason)),
            (cause, _) => cause,
        };
        Some(match cause? {
            Cause::Lost(reason) => (Reason::Lost, format!("LOST: {reason} (TTL {ttl})")),
            Cause::Expiring(since) => {
                let since = text::span(since);
                (Reason::Lost, format!("LOST: no renewal was confirmed for {since} (TTL {ttl})"))
            }
            Cause::Revoked => (Reason::Revoked, "REVOKED: an operator revoked the lock".into()),
            Cause::MaxHold => {
                let limit = text::duration(self.job.max_hold.unwrap_or_default());
                (Reason::MaxHold, format!("reached the --max-hold limit of {limit}"))
            }
        })
    }

    fn result(&self) -> Result<u8, Failure> {
        let status = self.processes.leader_status();
        let code = status.map_or(u8::MAX, exit_code_of);
        if status.and_then(|status| status.terminating_signal()) == Some(Signal::INT.as_raw()) {
            self.reporter.send(&Report::Interrupted);
        }
        let Some(stop) = self.stop else { return Ok(code) };
        // The stop was unrelated to the lock, so return the command's own exit code.
        let Some((reason, what)) = self.cause() else { return Ok(code) };
        let took = text::span(now().since(stop.since));
        let how = if self.has_escaped {
            format!("The command could not be stopped, and exited by itself {took} later")
        } else {
            let signal = if stop.is_killing { "KILL" } else { self.stop_signal_name() };
            format!("Stopped the command ({signal}, {took})")
        };
        Err(Failure::new(reason, format!("{what}. {how}")))
    }

    fn stop_signal_name(&self) -> &'static str {
        match self.job.signal {
            Signal::TERM => "TERM",
            Signal::INT => "INT",
            Signal::HUP => "HUP",
            Signal::QUIT => "QUIT",
            Signal::KILL => "KILL",
            Signal::USR1 => "USR1",
            Signal::USR2 => "USR2",
            _ => "stop signal",
        }
    }
}

fn leases<'a>(guard: &'a Lease, job: &'a Job<'a>) -> impl Iterator<Item = &'a Lease> {
    std::iter::once(guard).chain(job.other_locks.iter().map(|guard| &**guard))
}

fn not_started(job: &Job<'_>, error: &io::Error) -> Failure {
    let program = job.command.first().map(|name| name.to_string_lossy().into_owned());
    let program = program.unwrap_or_default();
    let is_absent = error.raw_os_error().is_some_and(|number| NO_COMMAND.contains(&number));
    let reason = if is_absent { Reason::NoCommand } else { Reason::NotExecutable };
    Failure::new(reason, format!("cannot run {}: {error}", text::Printable(&program)))
}

fn set(alarm: &OwnedFd, moment: Boottime) -> rustix::io::Result<()> {
    let nanos = moment.as_nanos();
    let it_value = Timespec {
        tv_sec: i64::try_from(nanos / 1_000_000_000).unwrap_or(i64::MAX),
        tv_nsec: i64::try_from(nanos % 1_000_000_000).unwrap_or(0),
    };
    let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
    timerfd_settime(alarm, TimerfdTimerFlags::ABSTIME, &Itimerspec { it_interval, it_value })?;
    Ok(())
}

/// Returns the current time on the lease clock, `CLOCK_BOOTTIME`.
pub(crate) fn now() -> Boottime {
    SystemClock.now().boottime
}

/// Subtracts `duration` from `moment`, saturating at zero.
fn minus(moment: Boottime, duration: Duration) -> Boottime {
    let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    Boottime::from_nanos(moment.as_nanos().saturating_sub(nanos))
}
