//! Fills the state machine to the limits that are too large for a golden script.

use crate::test_support::{A, B, acquire, apply, open, request_command};
use crate::{
    AclRef, Again, Begin, Begun, Command, ConsulCommand, ConsulSession, EPHEMERALS_PER_SESSION_MAX,
    End, EndReason, FeatureLevel, IdRef, Limit, Mode, NodeKind, Number, ONCE_ATTEMPTS_MAX,
    ONCE_BYTES_MAX, ONCE_RESULT_BYTES_MAX, Output, OwnerRef, Refusal, Reply, Request, Revision,
    SESSIONS_MAX, Schedule, SessionId, Stamp, StateMachine, TreeError, TreeOp,
};

fn started() -> StateMachine {
    let mut state = StateMachine::default();
    apply(&mut state, &Command::RaiseFeatureLevel { to: FeatureLevel::CONSUL });
    state
}

/// Builds a command that opens session `id` in the native, etcd or Consul protocol.
fn open_in_any_protocol(id: u64) -> Command<'static> {
    match id % 3 {
        0 => open(SessionId(id)),
        1 => Command::GrantLease { lease: SessionId(id), seconds: 10, owner: OwnerRef::default() },
        _ => {
            let session = ConsulSession { uuid: u128::from(id) << 64, ..Default::default() };
            Command::Consul(ConsulCommand::CreateSession(Box::new(session)))
        }
    }
}

#[test]
fn all_protocols_share_the_session_limit() {
    let mut state = started();
    let last = SESSIONS_MAX as u64;
    for id in 1..=last {
        apply(&mut state, &open_in_any_protocol(id));
    }
    assert_eq!(state.counts().sessions, SESSIONS_MAX);
    for id in last + 1..=last + 3 {
        let (reply, events) = apply(&mut state, &open_in_any_protocol(id));
        assert_eq!((reply, events.len()), (Reply::Refused(Refusal::limit(Limit::Sessions)), 0));
    }
    apply(&mut state, &Command::EndSession { session: SessionId(3), reason: EndReason::Closed });
    assert_eq!(state.counts().sessions, SESSIONS_MAX - 1);
    apply(&mut state, &open_in_any_protocol(last + 1));
    assert_eq!(state.counts().sessions, SESSIONS_MAX);
}

#[test]
fn ephemeral_znode_limit_applies_to_each_session() {
    let mut state = started();
    let mut create = |session, kind, count| {
        apply(&mut state, &open(session));
        let acl = vec![AclRef { perms: 31, id: IdRef { scheme: "world", id: "anyone" } }];
        let op = TreeOp::Create { path: "/node-", data: None, acl, kind, sequential: true };
        let (ids, ops) = (Vec::new(), vec![op; count]);
        let command = Command::Tree { session, connection: 0, ids, enforce_quota: false, ops };
        match apply(&mut state, &command).0 {
            Reply::Refused(refusal) => Err(refusal),
            _ => Ok(()),
        }
    };
    let exceeded = |index| Err(Refusal::Tree { index, error: TreeError::QuotaExceeded });
    assert_eq!(create(A, NodeKind::Ephemeral, EPHEMERALS_PER_SESSION_MAX - 1), Ok(()));
    assert_eq!(create(A, NodeKind::Ephemeral, 2), exceeded(1));
    assert_eq!(create(A, NodeKind::Ephemeral, 1), Ok(()), "the rejected multi created nothing");
    assert_eq!(create(A, NodeKind::Ephemeral, 1), exceeded(0));
    assert_eq!(create(A, NodeKind::Persistent, 1), Ok(()));
    assert_eq!(create(B, NodeKind::Ephemeral, 1), Ok(()));
}

/// Begins the job `key` in a new session. If `end` is `None`, the attempt is interrupted.
fn attempt(state: &mut StateMachine, key: &str, again: Again, end: Option<End<'_>>) -> Reply {
    let session = SessionId(state.revision().0);
    apply(state, &open(session));
    apply(state, &request_command(session, 1, acquire(key, Mode::Exclusive)));
    let acquire = Number(1);
    let begin = Begin { input: b"", schedule: Schedule::default(), keep_ms: 0, again };
    let reply = apply(state, &request_command(session, 2, Request::BeginOnce { acquire, begin })).0;
    if let Some(end) = end {
        let command = request_command(session, 3, Request::EndOnce { acquire, end });
        assert_eq!(apply(state, &command).0, Reply::Done);
    }
    apply(state, &Command::EndSession { session, reason: EndReason::Expired });
    reply
}

fn has_begun(reply: &Reply) -> bool {
    matches!(reply, Reply::Begun(Begun::Now { .. }))
}

#[test]
fn full_run_once_table_at_level_1_rejects_new_keys_and_evicts_nothing() {
    let mut state = started();
    let done = Some(End::Done(Output { result: b"receipt", errors: b"" }));
    assert!(has_begun(&attempt(&mut state, "paid", Again::Ask, done)));
    // An unfinished run reserves space for the largest result.
    let keys_max = ONCE_BYTES_MAX / ONCE_RESULT_BYTES_MAX;
    let keys = (0..=keys_max)
        .take_while(|key| has_begun(&attempt(&mut state, &key.to_string(), Again::Ask, None)))
        .count();
    assert!((keys_max * 98 / 100..keys_max).contains(&keys), "{keys} keys were accepted");

    let rejected = attempt(&mut state, "a new key", Again::Ask, None);
    assert_eq!(rejected, Reply::Refused(Refusal::limit(Limit::OnceBytes)));
    assert_eq!(state.once_counts().keys, keys + 1);
    assert_eq!(attempt(&mut state, "paid", Again::Ask, None), Reply::Begun(Begun::Done));
    state.check().unwrap();

    // An interrupted run can still be resolved, which frees its reservation.
    for key in ["0", "1"] {
        assert!(has_begun(&attempt(&mut state, key, Again::Settled, done)));
    }
    assert!(has_begun(&attempt(&mut state, "a new key", Again::Ask, None)));
}

#[test]
fn run_at_the_attempt_limit_is_retried_only_if_its_attempts_had_no_effect() {
    let mut state = started();
    for _ in 0..ONCE_ATTEMPTS_MAX {
        assert!(has_begun(&attempt(&mut state, "x", Again::Repeat, None)));
    }
    let rejected = attempt(&mut state, "x", Again::Repeat, None);
    assert_eq!(rejected, Reply::Refused(Refusal::limit(Limit::OnceAttempts)));
    let reported = attempt(&mut state, "x", Again::Ask, None);
    let Reply::Begun(Begun::Interrupted { attempts, .. }) = reported else {
        panic!("the run is not interrupted: {reported:?}");
    };
    assert_eq!(attempts.len(), ONCE_ATTEMPTS_MAX);
    assert!(has_begun(&attempt(&mut state, "x", Again::Settled, None)));
}

#[test]
fn revision_of_an_extreme_clock_is_capped_without_overflow() {
    for ms in [1 << 43, 1 << 54, u64::MAX] {
        assert_eq!(Revision::of_clock(Stamp(ms)), Revision::CLOCK_MAX, "at {ms} ms");
    }
}
