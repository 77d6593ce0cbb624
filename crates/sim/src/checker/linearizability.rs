//! Checks the linearizability of a lock's history in linear time.
//!
//! Each grant, release and read must take effect at one instant between its request and its
//! response. Finding such an order is hard in general. Here, fencing tokens give the order of
//! grants and each read lists the tokens it saw, so each token can be checked separately.
//!
//! This module checks which holds a read must *not* show.
//! [`durability`](crate::checker::durability) checks which holds it must show,
//! [`tokens`](crate::checker::tokens) checks the order of grants, and
//! [`exclusion`](crate::checker::exclusion) checks for conflicts.
//!
//! A test compares these four checkers with an exhaustive search on short histories. They never
//! reject a valid history. They miss about 1 in 400 invalid histories, in which the contradiction
//! involves three overlapping reads.

use std::collections::BTreeMap;

use lockkeeper_core::{Event, Mode, Token};

use crate::checker::Violation;
use crate::checker::durability::{GrantTimes, View};
use crate::checker::timeline::{Acquire, Timeline, excludes};
use crate::checker::violations::{At, Violations};
use crate::{History, Nanos};

/// Checks that every read shows the lock's state at one instant during the read, and that a later
/// read never shows an older state.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Violations::of("linearizability");
    let timeline = Timeline::of(history);
    let hidden = timeline.unobserved_since();
    let acquires = Timeline::by_lock(&timeline.acquires, |acquire| acquire.lock);
    let views = history.observed.iter().filter_map(View::of);
    for (lock, mut views) in Timeline::by_lock(views, |view| view.lock) {
        views.sort_by_key(|view| view.completed_at);
        let acquires = acquires.get(lock).map_or(&[][..], |acquires| acquires);
        let grants = grants_of(acquires);
        let hidden = hidden.get(lock).copied();
        for view in &views {
            let may_be_unobserved = |token| {
                hidden.is_some_and(|since| since <= view.completed_at)
                    || (timeline.overlaps_opening(lock, view.requested_at, view.completed_at)
                        && is_logged(history, token))
            };
            check_moment(view, &grants, may_be_unobserved, &mut violations);
        }
        check_stale(acquires, &views, &grants, &mut violations);
        check_order(acquires, &views, &mut violations);
    }
    violations.into_vec()
}

fn is_logged(history: &History, wanted: Token) -> bool {
    history.log.iter().any(|it| matches!(it.event, Event::Granted { token, .. } if token == wanted))
}

/// What the clients observed about the grant of one fencing token.
struct Grant {
    mode: Mode,
    requested_at: Nanos,
    /// When the last guard for this grant was released. `None` unless all of its guards were
    /// released.
    released: Option<Nanos>,
}

fn grants_of(acquires: &[&Acquire<'_>]) -> BTreeMap<Token, Grant> {
    let mut grants: BTreeMap<Token, Grant> = BTreeMap::new();
    for acquire in acquires {
        let Some((_, token)) = acquire.held else { continue };
        let Acquire { mode, requested_at, released, .. } = **acquire;
        let grant = grants.entry(token).or_insert(Grant { mode, requested_at, released });
        grant.released = grant.released.zip(released).map(|(one, other)| one.max(other));
    }
    grants
}

/// Checks that all holders reported by a read could have held the lock together at some instant
/// during that read.
fn check_moment(
    view: &View<'_>,
    grants: &BTreeMap<Token, Grant>,
    may_be_unobserved: impl Fn(Token) -> bool,
    violations: &mut Violations,
) {
    if !view.holders.is_sorted_by(|a, b| a < b) {
        violations.add(|| format!("{}; the tokens are not sorted", describe(view)));
    }
    let mut before: Option<(Token, Mode)> = None;
    for &token in view.holders {
        let Some(grant) = grants.get(&token) else {
            // A client may have been granted this token without receiving the response.
            if !may_be_unobserved(token) {
                violations.add(|| {
                    format!("{}; token {token} was not granted to any client", describe(view))
                });
            }
            continue;
        };
        if grant.requested_at > view.completed_at {
            violations.add(|| {
                let requested_at = At(grant.requested_at);
                format!("{}; token {token} was requested only at {requested_at}", describe(view))
            });
        }
        if let Some(released) = grant.released.filter(|released| *released < view.requested_at) {
            violations.add(|| {
                format!(
                    "{}; the release of token {token} was already acknowledged at {}",
                    describe(view),
                    At(released)
                )
            });
        }
        if let Some((other, mode)) = before.filter(|(_, mode)| excludes(*mode, grant.mode)) {
            violations.add(|| {
                format!(
                    "{}; token {other} ({mode:?}) excludes token {token} ({:?})",
                    describe(view),
                    grant.mode
                )
            });
        }
        before = Some((token, grant.mode));
    }
}

/// Checks for stale reads. Once a client has observed a grant, a read that starts later must not
/// report an older holder that conflicts with that grant.
fn check_stale(
    acquires: &[&Acquire<'_>],
    views: &[View<'_>],
    grants: &BTreeMap<Token, Grant>,
    violations: &mut Violations,
) {
    let held = acquires.iter().filter_map(|acquire| Some((acquire.held?, acquire.mode)));
    let mut held: Vec<_> = held.map(|((at, token), mode)| (at, token, mode)).collect();
    held.sort_by_key(|(at, token, _)| (*at, *token));
    let mut held = held.into_iter().peekable();
    let mut by_request_time: Vec<&View<'_>> = views.iter().collect();
    by_request_time.sort_by_key(|view| view.requested_at);
    let mut newest: Option<Token> = None;
    let mut newest_exclusive: Option<Token> = None;
    for view in by_request_time {
        while let Some((_, token, mode)) = held.next_if(|(at, _, _)| *at < view.requested_at) {
            newest = newest.max(Some(token));
            if mode == Mode::Exclusive {
                newest_exclusive = newest_exclusive.max(Some(token));
            }
        }
        for &token in view.holders {
            let is_exclusive =
                grants.get(&token).is_some_and(|grant| grant.mode == Mode::Exclusive);
            let newer = if is_exclusive { newest } else { newest_exclusive };
            if let Some(newer) = newer.filter(|newer| *newer > token) {
                violations.add(|| {
                    format!(
                        "{}; token {token} is stale: the conflicting token {newer} was granted \
                         before the read began",
                        describe(view)
                    )
                });
            }
        }
    }
}

/// Checks that once a read has shown that a hold has ended, no later read reports that hold again.
/// `views` must be sorted by completion time.
///
/// In a valid history, a token appears in every read between its grant and the last read that shows
/// it. The work is therefore roughly proportional to the total size of the reads.
fn check_order(acquires: &[&Acquire<'_>], views: &[View<'_>], violations: &mut Violations) {
    let known = GrantTimes::of(
        acquires.iter().filter_map(|acquire| acquire.held).map(|(at, t)| (t, at)),
        views,
    );
    let mut last_shown: BTreeMap<Token, &View<'_>> = BTreeMap::new();
    for view in views {
        for &token in view.holders {
            let last = last_shown.entry(token).or_insert(view);
            if last.requested_at < view.requested_at {
                *last = view;
            }
        }
    }
    for (token, last) in last_shown {
        let Some(since) = known.since(token) else { continue };
        let start = views.partition_point(|view| view.completed_at < since);
        let between =
            views[start..].iter().take_while(|view| view.completed_at < last.requested_at);
        let mut lacking = between.filter(|view| !view.holders.contains(&token));
        let is_later = |view: &&View<'_>| {
            view.requested_at > since || view.holders.iter().any(|&shown| shown > token)
        };
        if let Some(earlier) = lacking.find(is_later) {
            violations.add(|| {
                format!(
                    "{}. However, token {token} (granted no later than {}) had already ended \
                     according to an earlier read: {}",
                    describe(last),
                    At(since),
                    describe(earlier)
                )
            });
        }
    }
}

fn describe(view: &View<'_>) -> String {
    let tokens: Vec<String> = view.holders.iter().map(Token::to_string).collect();
    let (requested_at, completed_at) = (At(view.requested_at), At(view.completed_at));
    format!(
        "a read of {:?} from {requested_at} to {completed_at} shows tokens {tokens:?}",
        view.lock
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GiveUp;
    use crate::checker::testing::{HistoryBuilder, S, assert_violation};
    use lockkeeper_core::Mode::{Exclusive, Shared};

    /// Builds a history with token 10 held from 1 s to 4 s, and token 11 from 6 s to 8 s.
    fn consecutive_holds() -> HistoryBuilder {
        let mut builder = HistoryBuilder::new(2);
        builder.hold((0, 1), "a", Exclusive, 10, S..4 * S);
        builder.hold((1, 2), "a", Exclusive, 11, 6 * S..8 * S);
        builder
    }

    #[test]
    fn accepts_reads_that_show_the_actual_lock_holders() {
        let mut builder = consecutive_holds();
        builder.view("a", S / 4, &[]).view("a", 2 * S, &[10]).view("a", 5 * S, &[]);
        builder.view("a", 7 * S, &[11]).view("a", 9 * S, &[]);
        // A read that overlaps the release may or may not show the hold.
        builder.view_of("a", 3 * S, 4 * S + S / 2, &[], 0);
        builder.view_of("a", 3 * S, 4 * S + S / 2, &[10], 0);
        assert_eq!(check(&builder.done()), []);
    }

    #[test]
    fn detects_stale_read_that_shows_a_released_lock_as_held() {
        let mut builder = consecutive_holds();
        builder.view("a", 5 * S, &[10]);
        assert_violation(
            &check(&builder.done()),
            &["\"a\"", "5.000000 s", "token 10", "4.100000 s"],
        );
    }

    #[test]
    fn detects_read_that_shows_a_holder_who_has_not_requested_the_lock() {
        let mut builder = consecutive_holds();
        builder.view("a", 5 * S, &[11]);
        assert_violation(&check(&builder.done()), &["token 11", "requested only at 5.500000 s"]);
        let mut builder = consecutive_holds();
        builder.view("a", 5 * S, &[99]);
        assert_violation(&check(&builder.done()), &["token 99 was not granted to any client"]);
        // Valid if a client may have been granted the token without receiving the response.
        builder.request((0, 3), "a", Exclusive, 4 * S).give_up(3, 5 * S, GiveUp::Unknown);
        assert_eq!(check(&builder.done()), []);
    }

    #[test]
    fn abandoned_grant_may_be_read_only_during_the_first_attempt_of_a_client() {
        let violations_of_read_at = |at| {
            let mut builder = HistoryBuilder::new(1);
            builder.hold((0, 1), "a", Exclusive, 10, S..4 * S);
            builder.hold((0, 2), "a", Exclusive, 12, 6 * S..8 * S);
            builder.granted(1, "a", 7, 1, 9, Exclusive);
            check(&builder.view("a", at, &[9]).done()).len()
        };

        assert_eq!(violations_of_read_at(S * 3 / 4), 0);
        for at in [S / 4, 2 * S, 5 * S + S * 3 / 4] {
            assert_ne!(violations_of_read_at(at), 0, "{at}");
        }
    }

    #[test]
    fn detects_read_with_conflicting_or_unsorted_holders() {
        let mut builder = HistoryBuilder::new(2);
        builder.acquire((0, 1), "a", Exclusive, 10, S).acquire((1, 2), "a", Shared, 11, S);
        builder.view("a", S / 2, &[10, 11]);
        assert_violation(&check(&builder.done()), &["token 10", "excludes token 11"]);
        let mut builder = HistoryBuilder::new(2);
        builder.acquire((0, 1), "a", Shared, 10, S).acquire((1, 2), "a", Shared, 11, S);
        builder.view("a", 2 * S, &[11, 10]);
        assert_violation(&check(&builder.done()), &["not sorted"]);
    }

    #[test]
    fn detects_stale_read_that_shows_the_previous_holder_after_a_later_grant() {
        let mut builder = HistoryBuilder::new(2);
        builder.acquire((0, 1), "a", Shared, 10, S).lose(1, 2 * S, 2 * S);
        builder.acquire((1, 2), "a", Exclusive, 11, 3 * S);
        builder.view("a", 4 * S, &[10]);
        assert_violation(&check(&builder.done()), &["token 10 is stale", "token 11"]);
    }

    #[test]
    fn detects_reads_that_go_back_in_time() {
        let mut builder = HistoryBuilder::new(2);
        builder.acquire((0, 1), "a", Shared, 10, S).acquire((1, 2), "a", Shared, 11, S);
        // No client observed the end of the hold, but one read shows that it ended.
        builder.end(0, 3 * S).view("a", 5 * S, &[11]).view("a", 6 * S, &[10, 11]);
        let fragments = ["6.000000 s", "token 10", "had already ended", "5.000000 s"];
        assert_violation(&check(&builder.done()), &fragments);
        // Overlapping reads may differ.
        let mut builder = HistoryBuilder::new(2);
        builder.acquire((0, 1), "a", Shared, 10, S).end(0, 3 * S);
        builder.view_of("a", 5 * S, 7 * S, &[], 0).view_of("a", 6 * S, 8 * S, &[10], 0);
        assert_eq!(check(&builder.done()), []);
    }
}
