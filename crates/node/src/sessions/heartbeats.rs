//! Session heartbeats, which the client's node reports and the leader confirms.
//!
//! A node reports all active sessions in one message. It sends the report immediately if it was
//! idle, and otherwise at most once per [`REPORT_INTERVAL`]. The leader renews the leases and waits
//! for a quorum to acknowledge a message sent after the report arrived. Only then does it confirm
//! the heartbeats, so a deposed leader cannot confirm them. This needs no synchronized clocks and
//! no log entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::SessionId;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::Sink;
use crate::commands::link::Route;
use crate::raft::peer::message::ToLeader;
use crate::raft::quorum::Round;
use crate::sessions::SessionTracker;
use crate::watch::PendingFlushes;

/// The minimum interval between heartbeat reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of sessions per report, bounded by the peer frame size.
pub(crate) const REPORT_SESSIONS_MAX: usize = 10_000;

/// The maximum number of unconfirmed reports. Older reports are dropped and never confirmed.
const UNCONFIRMED_REPORTS_MAX: usize = 256;

/// The maximum number of heartbeats queued for the next report. Further ones are never confirmed.
const HEARTBEATS_MAX: usize = 1_000_000;

/// The heartbeats of this node's clients that are not confirmed yet.
#[derive(Default)]
pub(crate) struct Heartbeats {
    state: Mutex<State>,
    wakeup: Notify,
}

#[derive(Default)]
struct State {
    /// The sessions that were active since the last report.
    sessions: BTreeSet<SessionId>,
    /// Heartbeats queued for the next report.
    queued: Vec<Heartbeat>,
    /// Heartbeats that were reported but are not yet confirmed, keyed by the report's sequence
    /// number.
    unconfirmed: BTreeMap<u64, Vec<Heartbeat>>,
    number: u64,
}

struct Heartbeat {
    session: SessionId,
    id: u64,
    sink: Arc<dyn Sink>,
}

/// A heartbeat report to the leader.
pub(crate) struct Report {
    pub(crate) number: u64,
    pub(crate) sessions: Vec<SessionId>,
}

impl Heartbeats {
    pub(crate) fn record_activity(&self, session: SessionId) {
        let is_first = {
            let mut state = self.state.lock();
            let is_first = state.sessions.is_empty();
            state.sessions.insert(session);
            is_first
        };
        if is_first {
            self.wakeup.notify_one();
        }
    }

    pub(crate) fn add(&self, session: SessionId, id: u64, sink: &Arc<dyn Sink>) {
        {
            let mut state = self.state.lock();
            state.sessions.insert(session);
            if state.queued.len() < HEARTBEATS_MAX {
                state.queued.push(Heartbeat { session, id, sink: Arc::clone(sink) });
            }
        }
        self.wakeup.notify_one();
    }

    /// Takes the next report, limited to one frame.
    fn next_report(&self) -> Option<Report> {
        let mut state = self.state.lock();
        let mut sessions = std::mem::take(&mut state.sessions);
        if let Some(&first_left) = sessions.iter().nth(REPORT_SESSIONS_MAX) {
            state.sessions = sessions.split_off(&first_left);
        }
        if sessions.is_empty() {
            return None;
        }
        let queued = std::mem::take(&mut state.queued);
        let (reported, left): (Vec<_>, _) =
            queued.into_iter().partition(|heartbeat| sessions.contains(&heartbeat.session));
        state.queued = left;
        state.number += 1;
        let number = state.number;
        if !reported.is_empty() {
            state.unconfirmed.insert(number, reported);
            if state.unconfirmed.len() > UNCONFIRMED_REPORTS_MAX {
                state.unconfirmed.pop_first();
            }
        }
        Some(Report { number, sessions: sessions.into_iter().collect() })
    }

    /// Returns whether the report with sequence number `number` has heartbeats that are waiting for
    /// confirmation.
    fn has_heartbeats(&self, number: u64) -> bool {
        self.state.lock().unconfirmed.contains_key(&number)
    }

    /// Handles the leader's response to a report. Confirms all sessions in the report other than
    /// those in the sorted list `except`. If `except` is `None`, the leader was deposed or has no
    /// quorum, and the heartbeats are reported again.
    pub(crate) fn settle(&self, number: u64, except: Option<&[SessionId]>) {
        let queued = self.state.lock().unconfirmed.remove(&number);
        let Some(queued) = queued else { return };
        let Some(except) = except else {
            self.state.lock().requeue(queued);
            return self.wakeup.notify_one();
        };
        let mut flushes = PendingFlushes::default();
        for heartbeat in
            queued.iter().filter(|heartbeat| except.binary_search(&heartbeat.session).is_err())
        {
            heartbeat.sink.confirmed(heartbeat.id);
            flushes.add(&heartbeat.sink);
        }
        flushes.flush();
    }

    /// Requeues all unconfirmed heartbeats after a leader change or reconnect.
    pub(crate) fn resend(&self) {
        let state = &mut *self.state.lock();
        let unconfirmed = std::mem::take(&mut state.unconfirmed);
        state.requeue(unconfirmed.into_values().flatten());
        if !state.sessions.is_empty() {
            self.wakeup.notify_one();
        }
    }
}

impl State {
    /// Requeues unconfirmed heartbeats for the next report. Only the latest heartbeat of each
    /// session is kept, because it supersedes the earlier ones. This bounds memory use during a
    /// long period without a leader.
    fn requeue(&mut self, queued: impl IntoIterator<Item = Heartbeat>) {
        let waiting = std::mem::take(&mut self.queued);
        let queued =
            queued.into_iter().chain(waiting).map(|heartbeat| (heartbeat.session, heartbeat));
        let newest: BTreeMap<SessionId, Heartbeat> = queued.collect();
        self.sessions.extend(newest.keys());
        self.queued = newest.into_values().collect();
    }
}

/// Sends reports to the leader until the node stops.
pub(crate) async fn run(tracker: Arc<SessionTracker>) {
    loop {
        tracker.heartbeats.wakeup.notified().await;
        // Let heartbeats from the same event loop iteration share the report.
        tokio::task::yield_now().await;
        let mut route = tracker.proposer.route.subscribe();
        // The sender lives as long as the node.
        let _ = route.wait_for(|route| *route != Route::Unknown).await;
        let route = *route.borrow();
        while let Some(report) = tracker.heartbeats.next_report() {
            match route {
                Route::Local(_) => report_here(&tracker, report),
                Route::Remote(term) => {
                    let Report { number, sessions } = report;
                    tracker.proposer.link.send(&ToLeader::Heartbeats { term, number, sessions });
                }
                Route::Unknown => unreachable!("the route is known after the wait"),
            }
        }
        sleep(REPORT_INTERVAL).await;
    }
}

fn report_here(tracker: &Arc<SessionTracker>, report: Report) {
    let now = tracker.context.now();
    tracker.expiry.renew(&report.sessions, now);
    if tracker.heartbeats.has_heartbeats(report.number) {
        let confirming = Arc::clone(tracker);
        tracker.context.spawn(async move {
            let except = confirm(&confirming, &report.sessions, Round::Next).await;
            confirming.heartbeats.settle(report.number, except.as_deref());
        });
    }
}

/// Waits until a quorum has acknowledged a message sent after this call. Returns the sessions that
/// must not be confirmed, or `None` if there is no quorum.
pub(crate) async fn confirm(
    tracker: &SessionTracker,
    sessions: &[SessionId],
    round: Round,
) -> Option<Vec<SessionId>> {
    #[cfg(feature = "mutations")]
    if mutated(Mutation::ConfirmWithoutQuorum) {
        return Some(tracker.expiry.unconfirmable(sessions));
    }
    let limit = tracker.context.config.timers.election_max * 2;
    let index = tracker.consensus.confirm_leadership(round, limit).await?;
    // The index is at least that of the term's first entry. Once that entry is applied, the term's
    // lease table exists.
    tracker.consensus.applied(index).await;
    Some(tracker.expiry.unconfirmable(sessions))
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{Event, Reply, Stamp, StateMachine};

    use super::*;
    use crate::{Unavailable, WatchId};

    #[derive(Default)]
    struct Client(Mutex<Vec<u64>>);

    impl Sink for Client {
        fn reply(&self, _: u64, _: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {}
        fn event(&self, _: Option<WatchId>, _: &Event, _: &StateMachine, _: Stamp) {}
        fn confirmed(&self, id: u64) {
            self.0.lock().push(id);
        }
        fn flush(&self) {}
        fn close(&self, _: &'static str) {}
    }

    #[test]
    fn unconfirmed_heartbeats_are_resent_after_a_leader_change() {
        let heartbeats = Heartbeats::default();
        let client = Arc::new(Client::default());
        let sink: Arc<dyn Sink> = client.clone();
        let report = || heartbeats.next_report().map(|report| (report.number, report.sessions));
        let (one, other) = (SessionId(1), SessionId(2));

        heartbeats.add(one, 1, &sink);
        assert_eq!(report(), Some((1, vec![one])));
        heartbeats.add(other, 7, &sink);
        heartbeats.add(one, 2, &sink);
        heartbeats.settle(1, None);
        assert_eq!(report(), Some((2, vec![one, other])), "not confirmed by the old leader");
        heartbeats.resend();
        assert_eq!(report(), Some((3, vec![one, other])), "no response from the new leader");
        heartbeats.settle(2, Some(&[]));
        assert!(client.0.lock().is_empty(), "report 2 was superseded");
        heartbeats.settle(3, Some(&[other]));
        assert_eq!(*client.0.lock(), [2], "only the latest heartbeat is confirmed");
        assert_eq!(report(), None);
    }
}
