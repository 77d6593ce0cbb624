//! The guardian's steps from the request for a lock to its release.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use futures_util::FutureExt;
use lockkeeper::views::Owner;
use lockkeeper::{Client, Guard, Lease, SessionId};
use tokio::time::{Instant, timeout};

use super::cancel::{cancelled, interrupted};
use super::owner::owner;
use super::request::{LockRequest, check};
use super::ttl::grace;
use super::wait::{WaitOutcome, acquire};
use super::{hold, set};
use crate::args::{Global, HoldOptions};
use crate::commands::once::options::OnceOptions;
use crate::commands::once::run as once;
use crate::connect::target::Target;
use crate::output::exit::Failure;
use crate::output::progress::Progress;
use crate::output::text;
use crate::process::channel::{Receiver, Report};
use crate::process::command_url::CommandUrl;
use crate::process::guardian::{self, Ended, Job, SupervisorFds};
use crate::process::process_tree::LOCK_VARIABLES;
use crate::process::signals::Signals;

/// The timeout for closing the session after the lock could not be acquired. Closing the session
/// removes the request from the lock's queue.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The same timeout if the wait ended because the cluster is unavailable. No response is expected
/// then, and `--wait` must not be exceeded for it.
const OUTAGE_CLOSE_TIMEOUT: Duration = Duration::from_millis(50);

/// Acquires the lock, runs the command and releases the lock. Returns the command's exit code.
///
/// This function runs in the guardian process.
pub(crate) async fn run(
    global: &Global,
    mut request: LockRequest,
    fds: SupervisorFds,
) -> Result<u8, Failure> {
    let mut signals = Signals::for_guardian()?;
    let mut rx = Receiver::new(fds.pipe)?;
    check(&request)?;
    if let Some(plan) = &mut request.once {
        plan.select_repair(global, &request.name).await?;
    }
    let target = Target::of(global)?;
    let (options, owner) = (&request.holding, owner(&request));
    let mut progress = Progress::new(options.progress, global, &request.name);
    let (start, mut client, reporter) = (Instant::now(), None, rx.reporter());
    let builder = target.client()?.owner(owner.clone());
    let url = CommandUrl::new(target.url_for_command(global))?;
    if let Some(warning) = request.once.as_ref().and_then(OnceOptions::zone_warning) {
        progress.warn(&warning);
    }
    reporter.send(&Report::Asks);
    let waited = {
        let acquiring = acquire(&builder, &request, &mut client, &mut progress);
        tokio::select! {
            waited = acquiring => waited,
            end = cancelled(&mut rx, &mut signals) => Err(interrupted(end, &request, &reporter)),
        }
    };
    let outcome = match waited {
        Ok(outcome) => outcome,
        Err(failure) => {
            progress.erase();
            leave_queue(client, &failure).await;
            let is_expected = global.quiet && failure.is_conflict();
            return Err(if is_expected { failure.without_message() } else { failure });
        }
    };
    let holds = |lease: &Lease| {
        let session = lease.session();
        let (url, secret) = (session.url, session.secret);
        reporter.send(&Report::Holds { url, session: session.id.0, secret });
        grace(options, session.ttl)
    };
    let acquired = Acquired { waited: start.elapsed(), at: text::now_rfc3339(), url };
    let guards = match outcome {
        WaitOutcome::Held(guards) => guards,
        WaitOutcome::Skipped => {
            let plan = request.once.ok_or_else(|| io::Error::other("`once` has no options"))?;
            return once::skip(global, &plan, &request.name, client.as_ref(), &mut progress).await;
        }
        WaitOutcome::Once(begun) => {
            let plan = request.once.ok_or_else(|| io::Error::other("`once` has no options"))?;
            let outcome = once::resolve(global, &plan, *begun, client.as_ref(), &mut progress);
            let attempt = match outcome.await {
                Ok(attempt) => attempt,
                Err(ended) => return ended,
            };
            let job = job(options, holds(&attempt)?, variables(&attempt, &owner, &acquired));
            let fds = (&mut rx, &fds.alarm);
            return once::attempt(job, &plan, attempt, client, fds, &mut progress).await;
        }
    };
    let guard = guards.first().ok_or_else(|| io::Error::other("no lock is held"))?;
    let job = job(options, holds(guard)?, variables(guard, &owner, &acquired));
    let (events, locks) = ((&mut rx, &mut signals, &fds.alarm), (guard, &guards[1..]));
    let ended = work(global, &request, job, locks, events, &mut progress).await;
    let held = start.elapsed() - acquired.waited;
    hold::release(client, guards, held, ended, &reporter, &mut progress).await
}

/// Runs the command under the granted locks. Without a command, holds the lock until it should end.
async fn work<'a>(
    global: &Global,
    request: &LockRequest,
    mut job: Job<'a>,
    (guard, others): (&Guard, &'a [Guard]),
    (rx, signals, alarm): (&mut Receiver, &mut Signals, &OwnedFd),
    progress: &mut Progress,
) -> Result<u8, Failure> {
    let needs_all = request.set.as_ref().is_some_and(|set| set.needs_all);
    let mut guards = std::iter::once(guard).chain(others);
    if needs_all {
        job.variables.retain(|(name, _)| !LOCK_VARIABLES.contains(name));
        job.variables.push(("LOCKKEEPER_TOKENS", set::tokens(guards.clone())));
        job.other_locks = others;
    } else {
        progress.rename(guard.name());
    }
    progress.acquired(guard.token());
    let ended = if job.command.is_empty() {
        hold::until_signal(global, &request.holding, guard, (rx, signals), progress).await
    } else {
        match guardian::run(&job, guard, (rx, alarm), progress).await {
            Ended::NotStarted(failure) => Err(failure),
            Ended::Over { result, .. } => result,
        }
    };
    // `revoked` also completes for a lost lock.
    let named = guards.find(|guard| !needs_all || guard.revoked().now_or_never().is_some());
    ended.map_err(|failure| failure.about(named.map_or(&request.name, |guard| guard.name())))
}

/// Closes the client after a failed wait. If that times out, the queue entry is removed when the
/// session expires.
async fn leave_queue(client: Option<Client>, failure: &Failure) {
    if let Some(client) = client {
        let limit = if failure.is_outage() { OUTAGE_CLOSE_TIMEOUT } else { CLOSE_TIMEOUT };
        let _ = timeout(limit, client.close()).await;
    }
}

/// Builds the guardian's job from the command-line options.
fn job<'a>(
    holding: &'a HoldOptions,
    grace: Duration,
    variables: Vec<(&'static str, String)>,
) -> Job<'a> {
    Job {
        command: &holding.command,
        variables,
        grace,
        signal: holding.signal,
        on_lost: holding.on_lost.clone(),
        max_hold: holding.max_hold,
        wait_for: holding.wait_for,
        recorder: None,
        other_locks: &[],
    }
}

/// Details of the acquisition that are passed to the command in environment variables.
struct Acquired {
    waited: Duration,
    at: String,
    url: CommandUrl,
}

/// Returns the `LOCKKEEPER_*` environment variables for the command.
fn variables(guard: &Lease, owner: &Owner, acquired: &Acquired) -> Vec<(&'static str, String)> {
    let session = guard.session();
    vec![
        ("LOCKKEEPER_LOCK", guard.name().to_owned()),
        ("LOCKKEEPER_TOKEN", guard.token().to_string()),
        ("LOCKKEEPER_SESSION", SessionId::to_string(&session.id)),
        ("LOCKKEEPER_OWNER", owner.to_string()),
        ("LOCKKEEPER_ACQUIRED_AT", acquired.at.clone()),
        ("LOCKKEEPER_WAITED_MS", acquired.waited.as_millis().to_string()),
        ("LOCKKEEPER_TTL_MS", session.ttl.as_millis().to_string()),
        ("LOCKKEEPER_URL", acquired.url.variable()),
    ]
}
