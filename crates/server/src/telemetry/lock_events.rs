//! Logs and counts lock events.
//!
//! Only the leader logs them, under the target `lockkeeper::lock`, so each event is logged once per
//! cluster. Around a leader change, an event may be logged twice or not at all. Losses and
//! revocations are logged at `warn`, and grants after a long wait at `info`. Other events are
//! logged at `debug`, because a busy service produces 1 GB of them per hour. If one command affects
//! many locks, such as ending a session with thousands of holds, only the first few events are
//! logged, followed by a summary.
//!
//! Every node updates its metrics for the entries that it applies.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use lockkeeper_core::{Event, LossReason, Reply, SessionId, Stamp, StateMachine};
use lockkeeper_node::{Clock, NodeHandle, Sink, Unavailable, WatchId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::lock_metrics::LockMetrics;
use crate::lock_view::convert::{end_reason, loss_reason};

/// Watches all locks, logs their events and updates the lock metrics.
pub(crate) struct LockEvents {
    node: NodeHandle,
    metrics: Arc<LockMetrics>,
    clock: Arc<dyn Clock>,
    /// Notified when the node has ended the watch.
    closed: Arc<Notify>,
    run: Mutex<EventRun>,
}

/// Maximum lock events logged per command. Logging thousands would take longer than the command
/// itself and delay all clients.
const LINES_MAX: u64 = 10;

/// A grant is logged at the default log level if the client waited this many milliseconds for it.
const SLOW_MS: u64 = 10_000;

/// A series of consecutive events of the same kind. These are either the locks lost when a session
/// ends, or grants to several waiters at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct EventRun {
    lines: u64,
    /// Number of lost holds that were not logged individually.
    lost: u64,
    cancelled: u64,
    granted: u64,
}

impl EventRun {
    /// Counts an event and returns whether to log it. If the event ends a series in which some
    /// events were not logged, that series is returned too.
    fn add(&mut self, event: &Event) -> (bool, Option<Self>) {
        let unlogged = match event {
            Event::Lost { reason: LossReason::SessionEnded(_), .. } => &mut self.lost,
            Event::Cancelled { ended: Some(_), .. } => &mut self.cancelled,
            Event::Granted { waited_ms: Some(_), .. } => &mut self.granted,
            _ => return (true, self.end()),
        };
        let has_line = self.lines < LINES_MAX;
        *(if has_line { &mut self.lines } else { unlogged }) += 1;
        (has_line, None)
    }

    fn end(&mut self) -> Option<Self> {
        let run = std::mem::take(self);
        (run.lost + run.cancelled + run.granted > 0).then_some(run)
    }

    /// Logs a summary of the events that were not logged individually. `of` is the session that
    /// caused the events by ending.
    fn log(self, of: Option<SessionId>) {
        let Self { lost, cancelled, granted, .. } = self;
        let session = of.map(tracing::field::display);
        if lost > 0 {
            tracing::warn!(target: "lockkeeper::lock", session, event = "more", lost, cancelled);
        } else {
            tracing::debug!(
                target: "lockkeeper::lock", session, event = "more", cancelled, granted
            );
        }
    }
}

/// Logs and counts the lock events that the node applies, until `stopping` becomes true.
///
/// A node cancels all watches when it installs a snapshot, and this task then restarts from the new
/// state. Must be called on the node's runtime.
pub(crate) fn start(
    node: &NodeHandle,
    metrics: &Arc<LockMetrics>,
    clock: &Arc<dyn Clock>,
    mut stopping: watch::Receiver<bool>,
) {
    let closed = Arc::new(Notify::new());
    let (node, metrics) = (node.clone(), Arc::clone(metrics));
    let sink: Arc<dyn Sink> = Arc::new(LockEvents {
        node: node.clone(),
        metrics: Arc::clone(&metrics),
        clock: Arc::clone(clock),
        closed: Arc::clone(&closed),
        run: Mutex::default(),
    });
    watch_from_now(&node, &metrics, &sink);
    tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = stopping.wait_for(|is_stopping| *is_stopping) => return,
                () = closed.notified() => watch_from_now(&node, &metrics, &sink),
            }
        }
    });
}

/// Counts the current waiters and subscribes to events. Both steps run on the node's thread, so no
/// entry is applied between them.
fn watch_from_now(node: &NodeHandle, metrics: &Arc<LockMetrics>, sink: &Arc<dyn Sink>) {
    let epoch = metrics.reset_queues();
    let frozen = node.query(|state, _| (state.counts().waiters > 0).then(|| state.clone()));
    node.watch("", 0, sink);
    let Some(frozen) = frozen else { return };
    let counting = Arc::clone(metrics);
    let count = move || counting.add_queues(epoch, &frozen);
    if let Err(error) = thread::Builder::new().name("queues".to_owned()).spawn(count) {
        tracing::warn!(%error, "existing waiters could not be counted in the metrics");
    }
}

/// Logs one lock event. The lock name is client input, so it is escaped.
macro_rules! line {
    ($level:ident, $event:literal, $client:expr, $lock:expr, $session:expr, $($field:tt)*) => {
        tracing::$level!(
            target: "lockkeeper::lock",
            lock = %$lock.escape_debug(), session = %$session, client = $client, event = $event,
            $($field)*
        )
    };
}

impl LockEvents {
    /// Returns the time that has elapsed since a command's timestamp. This is known only on the
    /// leader, because the timestamp comes from the leader's clock.
    fn took(&self, timestamp: Stamp) -> Option<Duration> {
        let took_ms = self.clock.wall_ms().saturating_sub(timestamp.0);
        self.node.leads().then_some(Duration::from_millis(took_ms))
    }
}

/// Whether the event is enabled at the current log level.
fn is_logged(event: &Event) -> bool {
    match event {
        Event::Revoked { .. } | Event::Lost { .. } | Event::SessionRevoked { .. } => true,
        Event::SessionOpened { .. } | Event::SessionEnded { .. } | Event::SessionMoved { .. } => {
            tracing::enabled!(target: "lockkeeper::session", tracing::Level::DEBUG)
        }
        Event::Granted { waited_ms: Some(SLOW_MS..), .. } => {
            tracing::enabled!(target: "lockkeeper::lock", tracing::Level::INFO)
        }
        Event::Queued { .. }
        | Event::Granted { .. }
        | Event::Released { .. }
        | Event::Cancelled { .. } => {
            tracing::enabled!(target: "lockkeeper::lock", tracing::Level::DEBUG)
        }
        // Changes of znodes aren't logged here.
        Event::Node { .. } => false,
    }
}

/// Logs an event. `client` is the authenticated identity of the session's owner.
fn log(event: &Event, client: Option<&str>) {
    match event {
        Event::Queued { lock, session, place, .. } => {
            line!(debug, "queued", client, lock, session, place);
        }
        Event::Granted { lock, session, token, waited_ms, .. } => {
            let waited_ms = waited_ms.unwrap_or(0);
            if waited_ms < SLOW_MS {
                line!(debug, "granted", client, lock, session, token = token.0, waited_ms);
            } else {
                line!(info, "granted", client, lock, session, token = token.0, waited_ms);
            }
        }
        Event::Released { lock, session, token, held_ms, .. } => {
            line!(debug, "released", client, lock, session, token = token.0, held_ms);
        }
        Event::Cancelled { lock, session, waited_ms, ended, .. } => {
            let reason = ended.map_or("", end_reason);
            line!(debug, "cancelled", client, lock, session, waited_ms, reason);
        }
        Event::Revoked { lock, session, token, .. } => {
            line!(warn, "revoked", client, lock, session, token = token.0);
        }
        Event::Lost { lock, session, token, held_ms, reason, .. } => {
            let reason = loss_reason(*reason);
            line!(warn, "lost", client, lock, session, token = token.0, held_ms, reason);
        }
        Event::SessionOpened { session } => {
            tracing::debug!(target: "lockkeeper::session", %session, event = "opened");
        }
        Event::SessionEnded { session, reason } => {
            let reason = end_reason(*reason);
            tracing::debug!(target: "lockkeeper::session", %session, event = "ended", reason);
        }
        Event::SessionRevoked { session } => {
            tracing::warn!(target: "lockkeeper::session", %session, event = "revoked");
        }
        Event::SessionMoved { session, .. } => {
            tracing::debug!(target: "lockkeeper::session", %session, event = "moved");
        }
        Event::Node { .. } => {}
    }
}

impl Sink for LockEvents {
    fn batch(&self, took: Option<Duration>) {
        self.metrics.batch(took);
    }

    fn event(&self, _: Option<WatchId>, event: &Event, state: &StateMachine, now: Stamp) {
        self.metrics.count(event, state, now, || self.took(now));
        self.metrics.job_runs.count(event, state);
        let (has_line, ended) = self.run.lock().add(event);
        if let Some(run) = ended.filter(|_| self.node.leads()) {
            let session = match event {
                Event::SessionEnded { session, .. } => Some(*session),
                _ => None,
            };
            run.log(session);
        }
        // Checking leadership costs more than checking the log level.
        if has_line && is_logged(event) && self.node.leads() {
            let client = event.session().and_then(|session| state.proved_id(session));
            log(event, client.as_deref());
        }
    }

    fn shed(&self, _: WatchId) {
        self.closed.notify_one();
    }

    fn reply(&self, _: u64, _: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {}

    fn confirmed(&self, _: u64) {}

    fn flush(&self) {
        let ended = self.run.lock().end();
        if let Some(run) = ended.filter(|_| self.node.leads()) {
            run.log(None);
        }
    }

    fn close(&self, _: &'static str) {
        self.closed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{EndReason, Number, Token};

    use super::*;

    #[test]
    fn ending_a_session_with_many_locks_logs_a_bounded_summary() {
        let (session, number, token) = (SessionId(1), Number(1), Token(1));
        let reason = LossReason::SessionEnded(EndReason::Expired);
        let lost = Event::Lost { lock: "a".into(), session, number, token, held_ms: 1, reason };
        let ended = Event::SessionEnded { session, reason: EndReason::Expired };
        let mut run = EventRun::default();
        let mut end = |count| {
            let lines = (0..count).filter(|_| run.add(&lost).0).count();
            (lines, run.add(&ended))
        };
        assert_eq!(end(10), (10, (true, None)));
        let rest = EventRun { lines: 10, lost: 9_990, cancelled: 0, granted: 0 };
        assert_eq!(end(10_000), (10, (true, Some(rest))));
        assert_eq!(end(1), (1, (true, None)), "the next command starts a new count");
    }
}
