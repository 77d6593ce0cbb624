//! Runs a command once per key or scheduled time, and records its outcome.

use std::future::pending;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use lockkeeper::views::{Once, Output};
use lockkeeper::{Attempt, Begun, Client, Error, Lease};
use lockkeeper_api::jobs::{RunId, latest_run, next_due_ms};
use lockkeeper_types::once::{millis, spacing_ms};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::listing::{self, restore_period};
use super::options::{OnceOptions, mark_run_command};
use super::repair;
use super::replay::{self, by, replay};
use super::timing::Start;
use crate::args::Global;
use crate::connect::secrets;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::line;
use crate::output::json::RestorePeriod;
use crate::output::progress::Progress;
use crate::output::text::{self, Printable, local_time};
use crate::process::channel::{Control, Receiver};
use crate::process::guardian::{self, Ended, Job};
use crate::process::recorder::Recorder;
use crate::process::workers::FailedWorker;

/// The timeout for closing the session, which releases the lock.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a slow reader of a log can delay the recording of the outcome.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The value recorded instead of an exit code when the command was stopped or interrupted.
const STOPPED: i32 = -1;

/// The exit code of a run whose output could not be written.
const NOT_WRITTEN: u8 = 74;

/// Decides whether the command should run, and returns the attempt if so. Otherwise, `Err` contains
/// the program's final result. This happens if the key has already completed, in which case its
/// output is replayed, or if an earlier run was interrupted.
pub(crate) async fn resolve(
    global: &Global,
    plan: &OnceOptions,
    begun: Begun<Once>,
    client: Option<&Client>,
    progress: &mut Progress,
) -> Result<Attempt, Result<u8, Failure>> {
    let ended = match (begun, &plan.repair) {
        (begun, Some(selected)) => {
            let name = match &begun {
                Begun::Now(attempt) => attempt.name().to_owned(),
                Begun::Done(record) => record.name.clone(),
                Begun::Interrupted { attempt, .. } => attempt.name().to_owned(),
            };
            progress.erase();
            match selected.admit(begun).await {
                Ok(Some(attempt)) => {
                    announce(plan, &attempt, progress);
                    return Ok(attempt);
                }
                Ok(None) => Err(repair::changed(&name)),
                Err(error) => Err(error.into()),
            }
        }
        (Begun::Now(attempt), None) => {
            announce(plan, &attempt, progress);
            return Ok(attempt);
        }
        (Begun::Done(record), None) => {
            progress.erase();
            replay(global, plan, &record, progress)
        }
        (Begun::Interrupted { attempt, since, .. }, None) => {
            progress.erase();
            let name = attempt.name();
            let (record, restore) = match client {
                Some(client) => (
                    client.admin().get_once(name).await.ok().flatten(),
                    restore_period(global, client, name).await.ok().flatten(),
                ),
                None => (None, None),
            };
            // A missing fencing token means that a restore is the cause, regardless of older
            // records.
            Err(match attempt.attempts().last() {
                Some(token) => interrupted(name, plan, (record.as_ref(), restore), (*token, since)),
                None => possibly_run_before_restore(name, plan, record.as_ref(), since),
            })
        }
    };
    if let Some(client) = client {
        // If the close times out, the lock is released when the session expires.
        let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
    }
    Err(ended)
}

/// Ends a call that a pause has skipped.
pub(crate) async fn skip(
    global: &Global,
    plan: &OnceOptions,
    name: &str,
    client: Option<&Client>,
    progress: &mut Progress,
) -> Result<u8, Failure> {
    let mut record = None;
    if let Some(client) = client {
        // The record only adds the period and the reason to the message.
        record = client.admin().get_once(name).await.ok().flatten();
        let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
    }

    progress.erase();
    replay::skip(global, plan, name, record.as_ref(), progress)
}

/// Reports the start of a run. After an interruption, it names the run's scheduled time.
fn announce(plan: &OnceOptions, attempt: &Attempt, progress: &mut Progress) {
    progress.acquired(attempt.token());
    let zone = plan.zone();
    if let Some(at) = plan.repair.as_ref().and_then(|_| attempt.scheduled_at()) {
        progress.note(&format!("running the command for {}", text::scheduled_time(at, zone)));
    } else if !attempt.interrupted().is_empty() && !plan.force {
        let which = match attempt.scheduled_at() {
            Some(at) => format!("for the scheduled time {}", text::scheduled_time(at, zone)),
            None if plan.every.is_some() && !plan.again => "for the next interval".to_owned(),
            None => "again".to_owned(),
        };
        progress.note(&format!(
            "the previous run failed or was interrupted; running the command {which}"
        ));
    } else if let Some(warning) = plan.start().filter(|_| !plan.force).and_then(Start::warning) {
        progress.warn(&warning);
    }
}

/// Returns the error to report if the job may have run after the backup was taken and before the
/// cluster was restored.
fn possibly_run_before_restore(
    name: &str,
    plan: &OnceOptions,
    record: Option<&Once>,
    since: SystemTime,
) -> Failure {
    let what = format!(
        "{}: not run: the cluster was restored from a backup whose last change was at {}, and the \
         job may have run since then",
        Printable(name),
        text::time(since)
    );
    let repair = match (record, plan.scheduled_time()) {
        (Some(record), Some(at)) if record.schedule.is_some() => {
            plan.repair_advice(name, run_id(Some(at), 0))
        }
        (Some(record), _) => plan.repair_advice(name, RunId::At(next_due_ms(record))),
        (None, _) => format!(
            "If its work was completed, record that with `{}`. Otherwise, call it with --again.",
            mark_run_command(name, RunId::Token(0))
        ),
    };
    let trust = line(&["once", "trust"]);
    let advice = format!("{repair} If no job has run since the backup, use `{trust}`.");
    Failure::new(Reason::OnceInterrupted, what).advise(advice)
}

fn interrupted(
    name: &str,
    plan: &OnceOptions,
    (record, restore): (Option<&Once>, Option<RestorePeriod>),
    (token, since): (u64, SystemTime),
) -> Failure {
    let (shown, since) = (Printable(name), text::time(since));
    let how = match record.and_then(|record| record.failed) {
        Some(STOPPED) => "and was stopped before it finished".to_owned(),
        Some(code) => format!("and failed with exit code {code}"),
        None => "and its outcome is unknown".to_owned(),
    };
    let by = record.map_or_else(String::new, |record| by(&record.host));
    let what = format!("{shown}: not run: the previous run was started at {since}{by}, {how}");
    let due = record.and_then(|record| {
        let next_ms = listing::health(record.clone(), None).next_run_ms;
        match record.every.filter(|_| next_ms == next_due_ms(record)) {
            Some(every) => Some(record.asked_stamp_ms.saturating_add(spacing_ms(millis(every)))),
            None => record.is_recurring().then_some(next_ms),
        }
    });
    let next = due
        .map_or_else(String::new, |at| format!("\n  The next run is due at {}.", local_time(at)));
    let check = match restore.filter(|restore| record.is_some_and(|it| restore.may_hide_run_of(it)))
    {
        Some(restore) => format!(
            "{} The job may have completed in that period, so check its own logs.",
            restore.describe(local_time)
        ),
        None => format!("Inspect the run with `{}`.", line(&["once", "show", name])),
    };
    let run = record.map_or(RunId::Token(token), latest_run);
    let advice = format!("{check}\n  {}{next}", plan.repair_advice(name, run));
    Failure::new(Reason::OnceInterrupted, what).advise(advice)
}

/// Runs the command and records its outcome.
pub(crate) async fn attempt(
    mut job: Job<'_>,
    plan: &OnceOptions,
    attempt: Attempt,
    client: Option<Client>,
    (receiver, kill_timer): (&mut Receiver, &OwnedFd),
    progress: &mut Progress,
) -> Result<u8, Failure> {
    let name = attempt.name().to_owned();
    let tokens: Vec<_> = attempt.interrupted().iter().map(ToString::to_string).collect();
    job.variables.push(("LOCKKEEPER_INTERRUPTED", tokens.join(" ")));
    let scheduled = attempt.scheduled_at().map(text::utc_seconds);
    // An empty value hides the scheduled time of an enclosing `once` command.
    job.variables.push(("LOCKKEEPER_SCHEDULED_AT", scheduled.unwrap_or_default()));
    let url = job.variables.iter().find(|(name, _)| *name == "LOCKKEEPER_URL");
    let start = || Recorder::start(secrets::of_url(url.map_or("", |(_, url)| url)));
    let mut recorder = match (plan.stores_output && !plan.force).then(start).transpose() {
        Ok(recorder) => recorder,
        Err(error) => {
            let _ = attempt.undone().await;
            return Err(error.into());
        }
    };
    let job = Job { recorder: recorder.as_ref(), ..job };
    let lease = attempt.lease();
    let held_until = job.max_hold.map(|limit| Instant::now() + limit);
    let ended = guardian::run(&job, &lease, (receiver, kill_timer), progress).await;
    let recorded = match ended {
        Ended::NotStarted(failure) => {
            // The command had no effect. If this request fails, the next caller sees an interrupted
            // key.
            let _ = attempt.undone().await;
            if let Some(client) = &client
                && let Err(error) = plan.register(client, &name).await
            {
                progress
                    .warn(&format!("the job's schedule could not be stored: {}", error.message()));
            }
            Err(failure.about(&name))
        }
        Ended::Over { result, was_cancelled, failed_worker } => {
            let result = match result {
                // A command that handles the stop signal may exit with 0 before its work is done.
                Ok(0) if was_cancelled => {
                    Err(cancelled(&name, plan, run_id(attempt.scheduled_at(), lease.token())))
                }
                Ok(0) if let Some(worker) = failed_worker => {
                    progress.warn(&worker_failure(&worker));
                    Ok(worker.exit_code)
                }
                result => result,
            };
            let unwritten = match &mut recorder {
                Some(recorder) => deliver(recorder, &lease, held_until, receiver).await.err(),
                None => None,
            };
            client.iter().for_each(Client::close_with_last_release);
            conclude(plan, attempt, Ran { result, recorder, unwritten }, receiver, progress).await
        }
    };
    if let Some(client) = client {
        let _ = timeout(CLOSE_TIMEOUT, client.close()).await;
    }
    recorded
}

/// What a command has left behind.
struct Ran {
    result: Result<u8, Failure>,
    recorder: Option<Recorder>,
    /// Why the job's product could not be written.
    unwritten: Option<io::Error>,
}

/// Forwards the rest of the logs, and records and reports the outcome of a run.
async fn conclude(
    plan: &OnceOptions,
    attempt: Attempt,
    Ran { result, recorder, unwritten }: Ran,
    receiver: &mut Receiver,
    progress: &mut Progress,
) -> Result<u8, Failure> {
    let name = attempt.name().to_owned();
    let run = run_id(attempt.scheduled_at(), attempt.token());
    let scheduled = attempt.scheduled_at().map(text::utc_seconds);
    let notice = unwritten.as_ref().map(|why| format!("lockkeeper: {}\n", cannot_write(why)));
    let output = recorder.as_ref().map(|it| it.output(&notice.unwrap_or_default()));

    let mut forwarding = pin!(async {
        let Some(recorder) = recorder else { return };
        tokio::select! {
            () = recorder.finish() => {}
            () = is_cancelled(receiver) => {}
        }
    });
    // A log is normally written under the lock, but its reader must not delay the record.
    let is_forwarded = timeout(FORWARD_TIMEOUT, &mut forwarding).await.is_ok();

    // A command that has failed because its reader is gone keeps its own exit code.
    let is_success = matches!(result, Ok(0));
    let unwritten = unwritten.filter(|why| is_success || why.kind() != io::ErrorKind::BrokenPipe);
    let result = if is_success && unwritten.is_some() { Ok(NOT_WRITTEN) } else { result };
    let details = json!({ "exit_code": result.as_ref().ok(), "scheduled_at": scheduled });
    let recorded = record(plan, attempt, result, output.unwrap_or_else(Output::not_stored)).await;

    if !is_forwarded {
        forwarding.await;
    }
    progress.report("ran", details);

    let code = recorded?;
    let Some(why) = unwritten else { return Ok(code) };
    let failure = Failure::new(Reason::Io, cannot_write(&why)).about(&name);
    Err(failure.advise(plan.repair_advice(&name, run)))
}

async fn record(
    plan: &OnceOptions,
    attempt: Attempt,
    ended: Result<u8, Failure>,
    output: Output,
) -> Result<u8, Failure> {
    let (name, run) = (&attempt.name().to_owned(), run_id(attempt.scheduled_at(), attempt.token()));
    match ended {
        Ok(0) => match attempt.done_with_command_output(output).await {
            Ok(()) => Ok(0),
            // Marking the key as done would consume a run that is still due.
            Err(error) if plan.force => Err(Failure::from(error).about(name).advise(
                "The command succeeded, but the key's history may list it as interrupted.",
            )),
            Err(error) => Err(unrecorded(name, run, &error)),
        },
        ended => {
            let code = ended.as_ref().map_or(STOPPED, |code| i32::from(*code));
            // If this request fails, the key still counts as interrupted.
            let _ = attempt.failed(code, output).await;
            ended.map_err(|failure| failure.about(name))
        }
    }
}

/// Names a run by its scheduled time. A run that began with an interval has the millisecond of its
/// call instead, so its token names it.
fn run_id(scheduled_at: Option<SystemTime>, token: u64) -> RunId {
    let at = scheduled_at.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
    let at_ms = at.map(lockkeeper_api::ms).filter(|ms| ms.is_multiple_of(60_000));
    at_ms.map_or(RunId::Token(token), RunId::At)
}

/// Returns the error to report if the command exited with code 0 after it was asked to stop.
fn cancelled(name: &str, plan: &OnceOptions, run: RunId) -> Failure {
    let what = "the command received a stop signal, so its work may be incomplete";
    if plan.force {
        return Failure::new(Reason::OnceInterrupted, what);
    }
    let advice = plan.repair_advice(name, run);
    Failure::new(Reason::OnceInterrupted, what).advise(advice)
}

fn worker_failure(FailedWorker { process, name, exit_code }: &FailedWorker) -> String {
    format!(
        "the run has failed, because process {process} ({}), which the command left running, \
         ended with code {exit_code}. If it is not part of the job, let the command wait for it, \
         or pass --wait-for command",
        Printable(name)
    )
}

/// Waits until the job's product has been written. As for a command that writes it directly, a slow
/// reader keeps the lock held, until the hold must end.
async fn deliver(
    recorder: &mut Recorder,
    lease: &Lease,
    held_until: Option<Instant>,
    receiver: &mut Receiver,
) -> io::Result<()> {
    let max_hold = async {
        match held_until {
            Some(until) => sleep_until(until).await,
            None => pending().await,
        }
    };
    let must_end = async {
        tokio::select! {
            () = max_hold => {}
            () = is_cancelled(receiver) => {}
            // This also completes when the lock is lost.
            () = lease.revoked() => {}
        }
        // A job that is being stopped can still write its last output.
        sleep(FORWARD_TIMEOUT).await;
    };

    tokio::select! {
        delivered = recorder.deliver_product() => delivered,
        () = must_end => Err(io::Error::other("it was still unread when the job was stopped")),
    }
}

fn cannot_write(why: &io::Error) -> String {
    format!("the run has failed, because its output could not be written: {why}")
}

/// Returns the error to report if the command succeeded, but the cluster did not confirm that it
/// recorded the completion.
fn unrecorded(name: &str, run: RunId, error: &Error) -> Failure {
    let reason = match error {
        Error::Unknown { .. } => Reason::UnknownOutcome,
        _ => Reason::Lost,
    };
    let what = format!(
        "{}: the command succeeded, but recording its completion failed: {error}",
        Printable(name)
    );
    let advice = match reason {
        Reason::UnknownOutcome => {
            format!("Check the key's state with `{}`.", line(&["once", "show", name]))
        }
        _ => format!("Record the completion with `{}`.", mark_run_command(name, run)),
    };
    Failure::new(reason, what).advise(advice)
}

/// Completes when the supervisor forwards a termination signal or exits.
async fn is_cancelled(receiver: &mut Receiver) {
    loop {
        match receiver.next().await {
            Some(Control::Signal { number, .. })
                if [Signal::USR1, Signal::USR2].iter().any(|usr| usr.as_raw() == number) => {}
            Some(Control::Begin | Control::Alarm | Control::Ties(_) | Control::LetGo(_)) => {}
            Some(Control::Signal { .. }) | None => return,
        }
    }
}
