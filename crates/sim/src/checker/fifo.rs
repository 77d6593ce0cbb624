//! Checks FIFO order. Each lock has one queue for all modes, and no request overtakes another.
//!
//! The log defines the order of requests. Without a log, request A precedes request B if A was
//! confirmed as queued before B was sent.

use std::collections::BTreeMap;

use lockkeeper_core::{Event, Token};

use crate::checker::lock_table::LockTable;
use crate::checker::timeline::{Acquire, Timeline, excludes};
use crate::checker::violations::{At, Violations};
use crate::checker::{Violation, liveness};
use crate::{History, Nanos, Transition};

/// Checks that no client is granted a lock while an earlier request is still queued.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Violations::of("fifo");
    check_log(history, &mut violations);
    let timeline = Timeline::of(history);
    let bound = history.bound.unwrap_or(liveness::BOUND);
    for acquires in Timeline::by_lock(&timeline.acquires, |acquire| acquire.lock).into_values() {
        check_client_order(&timeline, &acquires, bound, &mut violations);
    }
    violations.into_vec()
}

fn check_log(history: &History, violations: &mut Violations) {
    let mut table = LockTable::default();
    for Transition { index, event } in &history.log {
        if let Some(error) = order_violation(&table, event) {
            violations.add(|| format!("entry {index}: {error}"));
        }
        table.apply(event, None);
    }
}

/// Returns a description of the violation if `event` breaks the queue order.
fn order_violation(table: &LockTable<'_>, event: &Event) -> Option<String> {
    match *event {
        Event::Granted { ref lock, session, number, token, waited_ms, .. } => {
            let state = table.state(lock);
            let head = state.and_then(|state| state.queue.front());
            let own = state.and_then(|state| state.position(session, number));
            let granted = format!(
                "{lock:?} is granted to session {session} (request {}) with token {token}",
                number.0
            );
            match (waited_ms, own, head) {
                (Some(_), Some(0), _) | (None, None, None) => None,
                (Some(_), None, _) => Some(format!("{granted} as a waiter, but it is not queued")),
                (_, _, Some(head)) => Some(format!(
                    "{granted}, bypassing session {} (request {}) at the head of the queue",
                    head.session, head.number.0
                )),
                (_, Some(_), None) => None,
            }
        }
        Event::Queued { ref lock, session, number, place } => {
            let state = table.state(lock);
            let ahead = state.map_or(0, |state| state.queue.len());
            if state.is_some_and(|state| state.position(session, number).is_some()) {
                let number = number.0;
                return Some(format!(
                    "request {number} of session {session} is queued twice for {lock:?}"
                ));
            }
            // The state machine reports only approximate positions in long queues.
            let is_exact = ahead < EXACT_POSITION_MAX;
            (is_exact && ahead + 1 != place as usize).then(|| {
                let number = number.0;
                format!(
                    "request {number} of session {session} got queue position {place} for \
                     {lock:?}, but is behind {ahead} waiters"
                )
            })
        }
        _ => None,
    }
}

/// Checks FIFO order using only the clients' timestamps. All attempts in `acquires` must be for the
/// same lock and sorted by request time.
fn check_client_order(
    timeline: &Timeline<'_>,
    acquires: &[&Acquire<'_>],
    bound: Nanos,
    violations: &mut Violations,
) {
    let mut waiting: Vec<_> =
        acquires.iter().filter_map(|&acquire| Some((acquire.queued?, acquire))).collect();
    waiting.sort_by_key(|(queued, acquire)| (*queued, acquire.attempt));
    let mut waiting = waiting.into_iter().peekable();
    // Among the earlier waiters, track the one granted last and those never granted.
    let mut last_in: Option<(Token, &Acquire<'_>)> = None;
    let mut never_in: BTreeMap<u64, &Acquire<'_>> = BTreeMap::new();
    for acquire in acquires {
        while let Some((_, other)) = waiting.next_if(|(queued, _)| *queued < acquire.requested_at) {
            match other.held {
                Some((_, token)) if last_in.is_none_or(|(last, _)| last < token) => {
                    last_in = Some((token, other));
                }
                None if other.gave_up.is_none() => _ = never_in.insert(other.attempt.0, other),
                _ => {}
            }
        }
        let Some((at, token)) = acquire.held.filter(|_| !acquire.is_reentry) else { continue };
        if let Some((last, other)) = last_in
            && last > token
        {
            violations.add(|| overtaken(acquire, at, token, other, &format!("got token {last}")));
        }
        let lived = |other: &&&Acquire<'_>| {
            // If the modes are compatible, the other waiter's grant may still be in flight.
            let is_late = timeline.finished_at.saturating_sub(at) > bound;
            // An unreachable client may have been granted the lock and lost it unnoticed.
            (is_late || excludes(acquire.mode, other.mode))
                && timeline.was_alive_at(other.client, at, bound)
                && !timeline.forced_unseen(other, at)
        };
        if let Some(other) = never_in.values().find(lived) {
            violations.add(|| overtaken(acquire, at, token, other, "still waits"));
        }
    }
}

fn overtaken(
    acquire: &Acquire<'_>,
    at: Nanos,
    token: Token,
    other: &Acquire<'_>,
    became: &str,
) -> String {
    format!(
        "a waiter was overtaken. {} requested {:?} at {} and acquired it at {} with token {token} \
         ({}). However, {} had been queued since {} and {became} ({})",
        acquire.client,
        acquire.lock,
        At(acquire.requested_at),
        At(at),
        acquire.attempt,
        other.client,
        At(other.queued.unwrap_or_default()),
        other.attempt
    )
}

/// The maximum queue length for which the state machine reports exact queue positions.
const EXACT_POSITION_MAX: usize = 1_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::testing::{HistoryBuilder, S, assert_violation};
    use crate::{GiveUp, Observation};
    use lockkeeper_core::Mode::{Exclusive, Shared};

    /// Builds a log in which session 1 holds the lock, and sessions 2 and 3 wait in that order.
    fn contended_lock() -> HistoryBuilder {
        let mut builder = HistoryBuilder::new(0);
        builder.opened(1, 1).opened(2, 2).opened(3, 3).granted(4, "a", 1, 1, 4, Exclusive);
        builder.enqueued(5, "a", 2, 1, 1).enqueued(6, "a", 3, 1, 2);
        builder
    }

    #[test]
    fn accepts_log_that_grants_in_queue_order() {
        let mut builder = contended_lock();
        builder.released(7, "a", 1, 1, 4).granted_from_queue(7, "a", 2, 1, 7, Exclusive);
        builder.cancelled(8, "a", 3, 1).released(9, "a", 2, 1, 7);
        builder.granted(10, "a", 3, 4, 10, Shared);
        assert_eq!(check(&builder.history()), []);
    }

    #[test]
    fn detects_second_waiter_granted_before_first() {
        let mut builder = contended_lock();
        builder.released(7, "a", 1, 1, 4).granted_from_queue(7, "a", 3, 1, 7, Exclusive);
        let fragments = ["entry 7", "0000000000000003", "0000000000000002", "head"];
        assert_violation(&check(&builder.history()), &fragments);
    }

    #[test]
    fn detects_grant_that_bypasses_the_queue() {
        let mut builder = contended_lock();
        builder.released(7, "a", 1, 1, 4).granted(8, "a", 1, 3, 8, Exclusive);
        assert_violation(&check(&builder.history()), &["entry 8", "0000000000000001", "head"]);
    }

    #[test]
    fn detects_grant_to_a_non_waiter_wrong_queue_position_and_duplicate_waiter() {
        let mut builder = contended_lock();
        builder.released(7, "a", 1, 1, 4).granted_from_queue(7, "a", 2, 9, 7, Exclusive);
        assert_violation(&check(&builder.history()), &["it is not queued"]);
        let mut builder = contended_lock();
        builder.enqueued(7, "a", 1, 3, 2);
        assert_violation(&check(&builder.history()), &["position 2", "behind 2"]);
        let mut builder = contended_lock();
        builder.enqueued(7, "a", 2, 1, 3);
        assert_violation(&check(&builder.history()), &["queued twice"]);
    }

    /// Builds a history in which client 0 is queued at 1 s and client 1 sends its request at 2 s.
    fn two_requests() -> HistoryBuilder {
        let mut builder = HistoryBuilder::new(2);
        builder.request((0, 1), "a", Exclusive, S / 2).queued(1, S);
        builder.request((1, 2), "a", Exclusive, 2 * S);
        builder
    }

    #[test]
    fn accepts_grants_made_in_request_order() {
        let mut builder = two_requests();
        builder.held(1, 10, 3 * S).release(1, 4 * S, 5 * S).held(2, 11, 5 * S);
        assert_eq!(check(&builder.done()), []);
        // The second request was sent before the first was confirmed, so their order is unknown.
        let mut builder = HistoryBuilder::new(2);
        builder
            .request((0, 1), "a", Exclusive, S / 2)
            .request((1, 2), "a", Exclusive, S)
            .queued(1, 2 * S);
        builder.held(2, 10, 3 * S).release(2, 4 * S, 5 * S).held(1, 11, 6 * S);
        assert_eq!(check(&builder.done()), []);
    }

    #[test]
    fn cancelled_or_possibly_expired_waiter_may_be_skipped() {
        let mut builder = two_requests();
        builder.give_up(1, 4 * S, GiveUp::Cancelled).held(2, 10, 3 * S);
        assert_eq!(check(&builder.done()), []);
        let mut builder = two_requests();
        builder.held(2, 10, 3 * S).end(0, 6 * S);
        assert_eq!(check(&builder.done()), []);
    }

    #[test]
    fn checker_allows_skipping_a_waiter_whose_cancellation_may_be_in_flight() {
        let over_at = |finished_at| {
            let mut builder = two_requests();
            builder.record(2 * S, Observation::Healed).request((0, 3), "b", Exclusive, 3 * S).held(
                2,
                10,
                60 * S,
            );
            // A response to an earlier request does not prove that the client is still queued.
            builder.held(3, 11, 60 * S + 1);
            check(&builder.done_at(finished_at))
        };
        // The acknowledgement of a cancellation may have been in flight when the run ended.
        assert_eq!(over_at(61 * S), []);
        assert_violation(&over_at(60 * S + liveness::BOUND + 1), &["client 0", "still waits"]);
    }

    #[test]
    fn compatible_waiter_may_have_a_grant_in_flight_when_the_run_ends() {
        let over_at = |finished_at| {
            let mut builder = HistoryBuilder::new(2);
            builder.request((0, 1), "a", Shared, S / 2).queued(1, S);
            builder.request((1, 2), "a", Shared, 2 * S).held(2, 10, 3 * S);
            // A later grant of another lock proves that the waiter's session is alive.
            builder.acquire((0, 3), "b", Exclusive, 12, 4 * S);
            check(&builder.done_at(finished_at))
        };
        assert_eq!(over_at(5 * S), []);
        assert_violation(&over_at(3 * S + liveness::BOUND + 1), &["client 0", "still waits"]);
    }

    #[test]
    fn detects_later_request_granted_a_lower_fencing_token() {
        let mut builder = two_requests();
        builder.held(2, 10, 3 * S).release(2, 4 * S, 5 * S).held(1, 11, 6 * S);
        let fragments = ["client 1", "token 10", "client 0", "1.000000 s", "token 11"];
        assert_violation(&check(&builder.done()), &fragments);
    }

    #[test]
    fn detects_live_waiter_overtaken_by_later_request() {
        let mut builder = two_requests();
        builder.held(2, 10, 3 * S);
        // A later grant of another lock proves that the waiter's session is alive.
        builder.acquire((0, 3), "b", Exclusive, 12, 6 * S);
        assert_violation(&check(&builder.done()), &["client 0", "still waits"]);
    }
}
