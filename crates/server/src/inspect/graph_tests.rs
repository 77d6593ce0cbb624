//! Diagnoses the wait chains of a state machine at chosen times.

use lockkeeper_core::{Command, Mode, Number, OwnerRef, Request, Secret, Stamp, StateMachine};

use super::*;
use crate::inspect::problems::of_finding;
use crate::lock_view::Locks;

const MINUTE: u64 = 60_000;

/// Applies requests such as `1:a 2:a`, one per second, and examines the state `later_ms` after the
/// last. `2<1` names the enclosing command, `a/r` is a shared lock and `a/2` has two permits.
fn facts(requests: &str, later_ms: u64) -> Facts {
    let (mut state, mut at) = (StateMachine::default(), 0);
    for (number, request) in (1..).map(Number).zip(requests.split(' ')) {
        let (who, lock) = request.split_once(':').unwrap();
        let (host, parent) = who.split_once('<').unwrap_or((who, ""));
        let (session, labels) = (SessionId(host.parse().unwrap()), vec![("parent", parent)]);
        let (owner, secret) = (OwnerRef { host, labels, ..OwnerRef::default() }, Secret([1; 16]));
        let (lock, mode) = match lock.split_once('/') {
            Some((lock, "r")) => (lock, Mode::Shared),
            Some((lock, of)) => (lock, Mode::Permits { take: 1, of: of.parse().unwrap() }),
            None => (lock, Mode::Exclusive),
        };
        let request = Request::Acquire { lock, mode, wait: true, purpose: "" };
        at += 1_000;
        for command in [
            Command::OpenSession { session, secret, ttl_ms: 10_000, owner },
            Command::Request { session, number, floor: number, request },
        ] {
            state.apply(Stamp(at), &command, &mut Vec::new());
        }
    }
    Facts::of(Locks { state: &state, now: Stamp(at + later_ms) }, &Default::default(), &[])
}

/// Returns each problem's cause, root and number of blocked waiters.
fn problems(facts: &Facts, hidden: &str) -> Vec<String> {
    let expected = ["leader".to_owned()];
    let graph = Graph::new(facts, &[], |name| name != hidden, &expected);
    let describe = |finding: &Finding<'_>| {
        let problem = of_finding(finding);
        assert!(hidden.is_empty() || !format!("{problem:?}").contains(hidden), "{problem:?}");
        format!("{} {} {}", problem.cause, problem.lock.unwrap(), problem.blocked_count)
    };
    graph.findings().iter().map(describe).collect()
}

#[test]
fn each_chain_is_one_problem_under_its_root() {
    for (requests, later_ms, expected) in [
        ("1:a 2:a", 9 * MINUTE, ""),
        ("1:a 2:a", 10 * MINUTE, "long_hold a 1"),
        ("1:a", 99 * MINUTE, ""),
        ("1:leader 2:leader", 99 * MINUTE, ""),
        ("1:a 2:b 2:a 3:b 4:b", 10 * MINUTE, "long_hold a 3"),
        ("1:a 2:b 1:b 2:a", 1_000, ""),
        ("1:a 2:b 1:b 2:a", 3_000, "deadlock b 2"),
        ("1:a 2:b 3:c 1:b 2:c 3:a 4:d 4:a 5:d", 3_000, "deadlock c 5"),
        // Two paths that meet are not a cycle.
        ("1:a 2:b 3:c 2:a 3:a 4:d/r 5:d/r 4:b 5:c 6:d", MINUTE, ""),
        // Nested commands count as one, but the tasks of one session do not wait for themselves.
        ("1:a 2:b 3<1:b 4<2:a", 3_000, "deadlock b 2"),
        ("1:a 2<1:b 3<2:a", 3_000, "deadlock a 1"),
        ("1:a 1:a", MINUTE, ""),
        // A reader waits behind a writer, which waits for the enclosing reader.
        ("1:a/r 2:a 3<1:a/r", 3_000, "deadlock a 2"),
        // Any holder of a semaphore can free a permit.
        ("1:a/2 3:a/2 2:b 1:b 2:a/2", MINUTE, ""),
        ("1:a/1 2:b 1:b 2:a/1", MINUTE, "deadlock b 2"),
        // A standby is not blocked.
        ("1:leader1 2:leader2 1:leader2 2:leader1", 99 * MINUTE, ""),
        ("1:leader 2:a 2:leader 3:a", 10 * MINUTE, "long_hold a 1"),
        // A young cycle does not hide an old one.
        ("1:a 2:c 3:b 1:c 2:a 9:x 9:y 9:z 1:b 3:a", 0, "deadlock c 4"),
    ] {
        assert_eq!(problems(&facts(requests, later_ms), "").join(", "), expected, "{requests}");
    }
}

#[test]
fn long_hold_is_relative_to_the_usual_duration() {
    for (usual_ms, held_ms, is_long) in [
        (10, 59_000, false),
        (10, MINUTE, true),
        (20 * MINUTE, 59 * MINUTE, false),
        (MINUTE, 3 * MINUTE, true),
    ] {
        let mut facts = facts("1:a 2:a", held_ms - 1_000);
        facts.locks[0].usual_ms = Some(Some(usual_ms));
        assert_eq!(problems(&facts, "").len(), usize::from(is_long), "{usual_ms} {held_ms}");
    }
}

#[test]
fn holds_of_other_protocols_are_long_only_if_they_are_stuck_locks() {
    let is_long = |kind: Kind, later_ms, change: fn(&mut wire::Hold)| {
        let mut facts = facts("1:a 2:a", later_ms);
        facts.locks[0].lock.set_kind(kind);
        change(&mut facts.locks[0].lock.holds[0]);
        problems(&facts, "") == ["long_hold a 1"]
    };
    assert!(is_long(Kind::Zookeeper, 10 * MINUTE, |it| it.znode = "ab__lock__0000000001".into()));
    assert!(!is_long(Kind::Zookeeper, 10 * MINUTE, |it| it.znode = "member_0000000001".into()));
    let forget_start = |hold: &mut wire::Hold| (hold.since_stamp_ms, hold.held_ms) = (0, 0);
    assert!(!is_long(Kind::Etcd, MINUTE, forget_start));
    assert!(is_long(Kind::Etcd, 10 * MINUTE, forget_start));
    assert!(is_long(Kind::Etcd, 0, |hold| hold.session = 0));
}

#[test]
fn chain_ends_at_a_holder_that_is_unresponsive_or_revoked() {
    let mut facts = facts("1:a 2:b 1:b 2:a", MINUTE);
    facts.locks[0].lock.holds[0].lease_left_ms = Some(4_000);
    assert_eq!(problems(&facts, ""), ["unresponsive a 2"]);
    facts.locks[0].lock.holds[0].is_revoked = true;
    assert_eq!(problems(&facts, ""), ["revoked a 2"]);
}

#[test]
fn chain_ends_before_a_lock_that_the_client_may_not_read() {
    let facts = facts("1:secret 2:b 2:secret 3:b", 10 * MINUTE);
    assert_eq!(problems(&facts, ""), ["long_hold secret 2"]);
    assert_eq!(problems(&facts, "secret"), ["blocked b 1"]);
}

#[test]
fn long_cycle_is_found_and_shown_in_part() {
    let holds = (1..=2_000).map(|at| format!("{at}:l{at}"));
    let waits = (1..=2_000).map(|at| format!("{at}:l{}", at % 2_000 + 1));
    let facts = facts(&holds.chain(waits).collect::<Vec<_>>().join(" "), MINUTE);
    assert_eq!(problems(&facts, ""), ["deadlock l2000 2000"]);
    let graph = Graph::new(&facts, &[], |_| true, &[]);
    assert!(of_finding(&graph.follow(7).unwrap()).chain.len() <= 10);
}

#[test]
fn long_wait_is_reported_only_if_no_chain_explains_it() {
    let expected = ["leader".to_owned()];
    for (requests, usual_ms, is_young, count) in [
        ("1:a 2:a", None, true, 1),
        ("1:a 2:a", None, false, 0),
        ("1:a 2:a", Some(20 * MINUTE), true, 0),
        ("1:leader 2:leader", None, true, 0),
    ] {
        let mut facts = facts(requests, 31 * MINUTE);
        facts.locks[0].usual_ms = Some(usual_ms);
        facts.locks[0].lock.holds[0].held_ms *= u64::from(!is_young);
        let graph = Graph::new(&facts, &[], |_| true, &expected);
        assert_eq!(graph.long_waits(&graph.findings()).len(), count, "{requests} {usual_ms:?}");
    }
}

#[test]
fn failed_recurring_job_is_found_among_more_failed_keys_than_the_analysis_lists() {
    use lockkeeper_core::{Again, Begin, Schedule};

    let (mut state, session, now) = (StateMachine::default(), SessionId(1), Stamp(MINUTE));
    let mut apply = |command| drop(state.apply(now, &command, &mut Vec::new()));
    let (owner, secret) = (OwnerRef::default(), Secret([1; 16]));
    apply(Command::OpenSession { session, secret, ttl_ms: 10_000, owner });
    let keys: Vec<_> = (0..10_001).map(|key| key.to_string()).chain(["nightly".into()]).collect();
    for (first, lock) in (1..).step_by(3).zip(&keys) {
        let every_ms = if lock == "nightly" { MINUTE } else { 0 };
        let schedule = Schedule { asked: now, now, every_ms };
        let begin = Begin { input: b"", schedule, keep_ms: 0, again: Again::Ask };
        let requests = [
            Request::Acquire { lock, mode: Mode::Exclusive, wait: false, purpose: "" },
            Request::BeginOnce { acquire: Number(first), begin },
            Request::Release { acquire: Number(first) },
        ];
        for (number, request) in (first..).map(Number).zip(requests) {
            apply(Command::Request { session, number, floor: number, request });
        }
    }
    let facts = Facts::of(Locks { state: &state, now }, &Default::default(), &[]);
    assert_eq!((facts.jobs[0].key().as_str(), facts.is_truncated), ("nightly", true));
}

#[test]
fn every_cause_that_needs_action_has_an_alert() {
    let reference = include_str!("../../../../docs/reference/metrics.md");
    let rules = include_str!("../../../../monitoring/alerts.yml");
    let causes =
        Cause::ALL.iter().filter(|cause| cause.needs_action() && cause.occurs_on_servers());
    for name in causes.map(|cause| cause.name()) {
        let mut rows = reference.lines().filter(|row| row.contains(&format!("` | `{name}` | ")));
        let alert = rows.next().and_then(|row| row.split('`').nth(1)).expect(name);
        assert!(rules.contains(&format!("- alert: Lockkeeper{alert}\n")), "{name}");
    }
}
