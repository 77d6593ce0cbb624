//! Waits for a lock and reports the queue position in the meantime.

use std::time::Duration;

use lockkeeper::views::Once;
use lockkeeper::{Begun, Client, ClientBuilder, Error, Guard, Mode, Notice, QueueView};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::diagnostics::explain_failure;
use super::owner::truncate;
use super::request::LockRequest;
use super::ttl::{TTL, heartbeat_interval, latency, min_ttl, rejected_ttl_max, ttl_for_latency};
use crate::args::Ttl;
use crate::output::exit::Failure;
use crate::output::progress::{Progress, QueueStatus};
use crate::output::{restore_grace, text};

/// The minimum interval between two queries for the queue position is this value multiplied by the
/// position. Clients further back therefore poll less often, which limits the load on the servers.
const POLL_INTERVAL_PER_POSITION: Duration = Duration::from_secs(1);

const POLL_POSITIONS_MAX: u32 = 60;

/// Up to this position, a client finds itself in the lock's list of waiters. Further back, it is
/// cheaper to query its session, but that needs the permission to read all names.
const LISTED_POSITIONS: u32 = 100;

/// The servers list at most this many waiters.
const LIST_MAX: u32 = 1_000;

/// The result of a successful wait.
pub(super) enum WaitOutcome {
    /// The locks were granted. There is one, except with `--all`.
    Held(Vec<Guard>),
    /// The cluster's response to a run-once request.
    Once(Box<Begun<Once>>),
    /// The job is paused.
    Skipped,
}

/// Waits for the lock. If the user specified no TTL and the default TTL exceeds the servers'
/// `ttl_max`, the request is retried with `ttl_max` as the TTL.
pub(super) async fn acquire(
    builder: &ClientBuilder,
    request: &LockRequest,
    client: &mut Option<Client>,
    progress: &mut Progress,
) -> Result<WaitOutcome, Failure> {
    let mut ttl = match request.holding.ttl {
        Some(Ttl::Auto) => ttl_for_latency(latency(builder, &request.name).await),
        Some(Ttl::Fixed(_)) | None => min_ttl(&request.holding),
    };
    loop {
        let builder = builder.clone().ttl(ttl).heartbeat_interval(heartbeat_interval(ttl));
        let client = client.insert(builder.connect_lazy()?);
        match wait(client, request, progress).await {
            Ok(outcome) => return Ok(outcome),
            Err(error) => match rejected_ttl_max(&error) {
                Some(longest) if request.holding.ttl.is_none() && ttl == TTL => ttl = longest,
                _ => return Err(explain_failure(client, error, request).await),
            },
        }
    }
}

async fn wait(
    client: &Client,
    request: &LockRequest,
    progress: &mut Progress,
) -> Result<WaitOutcome, Error> {
    let (status_channel, mut statuses) = watch::channel(None);
    let (notices, mut notice_receiver) = mpsc::unbounded_channel();
    let tracks_queue = progress.is_shown() || text::enclosing_session().is_some();
    let status_sender = status_channel.clone();
    let on_wait = move |view: &QueueView| {
        if tracks_queue {
            status_sender.send_replace(Some(QueueStatus::from(view.clone())));
        }
    };
    // Notices that arrive after the request has completed are discarded.
    let on_notice = move |notice: &Notice| drop(notices.send(notice.clone()));
    let purpose = truncate(&request.holding.purpose);
    let requesting = async {
        if let Some(plan) = &request.once {
            let once = plan.request(client, &request.name, request.wait).purpose(purpose);
            return match once.on_wait(on_wait).on_notice(on_notice).begin_record().await {
                Err(error) if plan.is_skipped(&error) => Ok(WaitOutcome::Skipped),
                begun => Ok(WaitOutcome::Once(Box::new(begun?))),
            };
        }
        if let Some(set) = &request.set {
            let guards = set.acquire(client, (purpose, request.wait), on_wait, on_notice).await;
            return guards.map(WaitOutcome::Held);
        }
        let mut lock = client.lock(&request.name).purpose(purpose);
        lock = match request.mode {
            Mode::Exclusive => lock,
            Mode::Shared => lock.shared(),
            Mode::Permits { take, of } => lock.permits(take, of),
        };
        if let Some(limit) = request.wait {
            lock = lock.wait_at_most(limit);
        }
        Ok(WaitOutcome::Held(vec![lock.on_wait(on_wait).on_notice(on_notice).acquire().await?]))
    };
    let mut acquiring = std::pin::pin!(requesting);
    let mut tracking = std::pin::pin!(track_queue(client, &request.name, &status_channel));
    let mut is_tracking = progress.is_shown() && request.set.is_none();
    loop {
        tokio::select! {
            biased;
            acquired = &mut acquiring => return acquired,
            _ = statuses.changed() => {
                if let Some(status) = statuses.borrow_and_update().clone() {
                    progress.update_queue(status);
                }
            }
            Some(notice) = notice_receiver.recv() => report_notice(&notice, progress),
            // Queue tracking is only for display. If it fails, the last known position is shown.
            _ = &mut tracking, if is_tracking => is_tracking = false,
            () = progress.due() => progress.show(),
        }
    }
}

fn report_notice(notice: &Notice, progress: &mut Progress) {
    match notice {
        Notice::Unserved(why) => {
            progress.server_unavailable(why.to_string().trim_end_matches('.').to_owned());
        }
        Notice::Served => progress.server_available(),
        Notice::PlaceLost(reason) => {
            progress.note(&format!("the queue position was lost ({reason}); rejoining the queue"))
        }
        _ => progress.note(&format!("{notice:?}")),
    }
}

/// Waits until the request is queued, and then publishes each change in its queue position.
async fn track_queue(
    client: &Client,
    name: &str,
    statuses: &watch::Sender<Option<QueueStatus>>,
) -> Result<(), Error> {
    let first = statuses.subscribe().wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
    let mut queue = Queue { position: first.map_or(1, |it| it.position), may_read_sessions: true };
    let mut changes = client.admin().watch(name).await?;
    let mut last_query = None;
    loop {
        if let Some(status) = queue.query(client, name).await? {
            last_query = Some((status.position, Instant::now()));
            statuses.send_replace(Some(status));
        }
        loop {
            let change = changes.next().await?;
            if change.lock == name && change.event != "queued" {
                break;
            }
        }
        if let Some((position, at)) = last_query {
            let pause = POLL_INTERVAL_PER_POSITION * position.clamp(1, POLL_POSITIONS_MAX);
            sleep_until(at + pause).await;
        }
    }
}

/// What a waiter knows about its queue.
struct Queue {
    position: u32,
    may_read_sessions: bool,
}

impl Queue {
    /// Queries this client's queue position. Returns `None` if the client is no longer waiting.
    async fn query(&mut self, client: &Client, name: &str) -> Result<Option<QueueStatus>, Error> {
        let Some(session) = client.session() else { return Ok(None) };
        let mut waits = None;
        if self.position > LISTED_POSITIONS && self.may_read_sessions {
            match client.admin().get_session(session.id).await {
                Err(Error::Refused(_)) => self.may_read_sessions = false,
                found => waits = Some(found?.map_or_else(Vec::new, |session| session.waits)),
            }
        }
        let list_max = if waits.is_some() { 1 } else { self.position.clamp(1, LIST_MAX) };
        let Some(lock) = client.admin().get_lock(name, list_max).await? else { return Ok(None) };
        let mut known = waits.iter().flatten().chain(&lock.waiters);
        let own = known.find(|wait| wait.session == session.id && wait.lock == name);
        self.position = match own {
            Some(own) => own.place,
            // The client has rejoined the queue, or is too far back to be listed.
            None if waits.is_none() && lock.waiter_count > list_max => lock.waiter_count,
            None => return Ok(None),
        };
        let (position, waiters) = (self.position, Some(lock.waiter_count));
        let (holder, hold_count) = (lock.holds.into_iter().next(), lock.hold_count);
        let grace_notice = if hold_count == 0 { restore_grace::query(client).await } else { None };
        Ok(Some(QueueStatus { position, waiters, holder, hold_count, grace_notice }))
    }
}
