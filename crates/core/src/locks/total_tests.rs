//! Tests of semaphores whose requests disagree on the total number of permits.

use crate::test_support::{A, acquire, apply, open, request_command};
use crate::{Command, FeatureLevel, Mode, Number, Reply, Request, Revision, StateMachine};

fn started_at(to: FeatureLevel) -> StateMachine {
    let mut state = StateMachine::default();
    apply(&mut state, &Command::RaiseRevision { to: Revision(1_700_000_000_000_000) });
    apply(&mut state, &Command::RaiseFeatureLevel { to });
    apply(&mut state, &open(A));
    state
}

fn is_granted(state: &mut StateMachine, number: u64, take: u32, of: u32) -> bool {
    let request = request_command(A, number, acquire("pool", Mode::Permits { take, of }));
    matches!(apply(state, &request).0, Reply::Granted { .. })
}

fn release(state: &mut StateMachine, number: u64, acquire: u64) {
    apply(state, &request_command(A, number, Request::Release { acquire: Number(acquire) }));
}

fn holds(state: &StateMachine) -> usize {
    state.check().unwrap();
    state.locks.get("pool").unwrap().hold_count()
}

#[test]
fn larger_total_waits_for_every_holder_of_the_smaller_one() {
    let mut state = started_at(FeatureLevel::SMALLEST_TOTAL);
    let totals = [20, 3, 3, 20, 20, 20];
    let granted: Vec<_> =
        (1..).zip(totals).map(|(n, of)| is_granted(&mut state, n, 1, of)).collect();
    assert_eq!(granted, [true, true, true, false, false, false]);

    release(&mut state, 7, 2);
    assert_eq!(holds(&state), 3);
    release(&mut state, 8, 3);
    assert_eq!(holds(&state), 4);
}

#[test]
fn waiter_that_only_the_former_rule_blocked_is_granted_after_the_level_rises() {
    let mut state = started_at(FeatureLevel::MINIMUM);
    assert!(is_granted(&mut state, 1, 2, 4) && is_granted(&mut state, 2, 2, 4));
    assert!(!is_granted(&mut state, 3, 1, 4) && !is_granted(&mut state, 4, 1, 2));
    release(&mut state, 5, 1);
    assert_eq!(holds(&state), 1);

    apply(&mut state, &Command::RaiseFeatureLevel { to: FeatureLevel::SMALLEST_TOTAL });
    assert!(state.has_pending_grants());
    apply(&mut state, &Command::GrantPending);
    assert_eq!(holds(&state), 2);
}
