//! The `lock`, `try`, `sem` and `rw` commands: acquire a lock, run a command, and release the lock.
//! `once KEY` also acquires its lock here, and then continues in [`crate::commands::once`].

mod cancel;
mod diagnostics;
mod hold;
mod owner;
mod request;
mod ttl;
mod wait;

use std::io;
use std::time::Duration;

use lockkeeper::views::Owner;
use lockkeeper::{Client, Lease, SessionId};
use tokio::time::{Instant, timeout};

use self::cancel::{cancelled, interrupted};
use self::owner::owner;
use self::request::{LockRequest, check};
use self::ttl::grace;
use self::wait::{WaitOutcome, acquire};
use crate::args::{Global, HoldOptions, WaitFor};
use crate::commands::once::options::OnceOptions;
use crate::commands::once::run as once;
use crate::connect::target::Target;
use crate::output::exit::Failure;
use crate::output::progress::Progress;
use crate::output::text;
use crate::process::channel::{Receiver, Report};
use crate::process::guardian::{self, Ended, Job, SupervisorFds};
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
    request: LockRequest,
    fds: SupervisorFds,
) -> Result<u8, Failure> {
    let mut signals = Signals::for_guardian()?;
    let mut rx = Receiver::new(fds.pipe)?;
    check(&request)?;
    let target = Target::of(global)?;
    let (options, owner) = (&request.holding, owner(&request.holding));
    let mut progress = Progress::new(options.progress, global, &request.name);
    let (start, mut client, reporter) = (Instant::now(), None, rx.reporter());
    let builder = target.client()?.owner(owner.clone());
    target.warn_if_implicit();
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
    let acquired = Acquired { waited: start.elapsed(), at: text::now_rfc3339(), url: target.url() };
    let guard = match outcome {
        WaitOutcome::Held(guard) => guard,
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
    let grace = holds(&guard)?;
    progress.acquired(guard.token());
    let ended = if options.command.is_empty() {
        hold::until_signal(global, options, &guard, &mut rx, &mut signals).await
    } else {
        let job = job(options, grace, variables(&guard, &owner, &acquired));
        match guardian::run(&job, &guard, (&mut rx, &fds.alarm), &mut progress).await {
            Ended::NotStarted(failure) => Err(failure),
            Ended::Over { result, .. } => result,
        }
    };
    let ended = ended.map_err(|failure| failure.about(&request.name));
    let held = start.elapsed() - acquired.waited;
    hold::release(client, guard, held, ended, &reporter, &mut progress).await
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
        waits_for_all: holding.wait_for == WaitFor::All,
        recorder: None,
    }
}

/// Details of the acquisition that are passed to the command in environment variables.
struct Acquired {
    waited: Duration,
    at: String,
    url: String,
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
        ("LOCKKEEPER_URL", acquired.url.clone()),
    ]
}
