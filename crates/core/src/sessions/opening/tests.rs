//! Tests of delayed copies of an opening.

use super::*;
use crate::test_support::{A, B, apply, open};
use crate::{
    AccessOp, Again, Begin, Begun, Command, Mode, SUPER_SCHEME, Schedule, Stamp, TOKEN_SCHEME,
};

const SECRET: Secret = Secret([7; 16]);
const FIRST: Number = Number(1);
const SPENT: Reply = Reply::Refused(Refusal::UnknownSession);

const BEGIN: Begin<'_> = Begin {
    input: b"",
    schedule: Schedule { asked: Stamp(0), now: Stamp(0), every_ms: 0 },
    keep_ms: 0,
    again: Again::Ask,
};
const START: Request<'_> =
    Request::AcquireAndBegin { lock: "job", wait: true, purpose: "", begin: BEGIN };

fn cluster() -> StateMachine {
    let mut state = StateMachine::default();
    apply(&mut state, &Command::FoundCluster { cluster: ClusterId(1) });
    apply(&mut state, &Command::RaiseFeatureLevel { to: FeatureLevel::COMBINED_OPEN });
    state
}

fn opening(session: SessionId, seen: Seen) -> Opening<'static> {
    let owner = OwnerRef::default();
    Opening { session, secret: SECRET, ttl_ms: 30_000, waiter_ttl_ms: 10_000, owner, seen }
}

fn start_job(opening: Opening<'_>) -> Command<'_> {
    Command::OpenAndRequest { opening, number: FIRST, request: START }
}

const fn abandon(session: SessionId) -> Command<'static> {
    Command::AbandonOpening { session, secret: SECRET, acquire: FIRST }
}

fn send(state: &mut StateMachine, command: &Command<'_>) -> Reply {
    apply(state, command).0
}

fn reloaded(state: &StateMachine) -> StateMachine {
    let mut bytes = Vec::new();
    state.write_snapshot(&mut bytes).unwrap();
    StateMachine::read_snapshot(&mut &bytes[..]).unwrap()
}

/// Spends enough other IDs that all earlier ones are forgotten.
fn evict(state: &mut StateMachine) {
    let first = state.revision().0 << 32;
    for id in first..first + (SPENT_IDS_MIN + GROUP_LEN) as u64 {
        apply(state, &abandon(SessionId(id)));
    }
}

#[test]
fn copy_of_a_live_opening_repeats_nothing() {
    let mut state = cluster();
    let command = start_job(opening(A, state.seen().unwrap()));
    let Reply::Opened { is_new: true, first } = send(&mut state, &command) else { panic!() };
    let Reply::GrantedAndBegun { token, begun: Begun::Now { .. } } = *first else { panic!() };

    let mut state = reloaded(&state);
    evict(&mut state);

    let first = Box::new(Reply::Granted { token });
    assert_eq!(send(&mut state, &command), Reply::Opened { is_new: false, first });
    assert_eq!(state.once("job").unwrap().attempts, [token]);
}

#[test]
fn copy_opens_nothing_after_any_end() {
    let end = |reason| Command::EndSession { session: A, reason };
    let release = Command::ReleaseAndClose { session: A, acquire: FIRST, end: None };
    let mut cases = [end(EndReason::Closed), end(EndReason::Expired), release, abandon(A)]
        .map(|end| (true, end))
        .to_vec();
    cases.push((false, abandon(A)));

    for (has_arrived, end) in cases {
        let mut state = cluster();
        let command = start_job(opening(A, state.seen().unwrap()));
        if has_arrived {
            send(&mut state, &command);
            state = reloaded(&state);
        }
        send(&mut state, &end);

        let restored = state.restored(ClusterId(2), None, Stamp(5_000));
        for mut state in [reloaded(&state), restored, state] {
            assert_eq!(apply(&mut state, &command), (SPENT, Vec::new()), "{end:?}");
        }
    }
}

#[test]
fn copy_opens_nothing_after_its_id_is_forgotten() {
    let mut state = cluster();
    let command = start_job(opening(A, state.seen().unwrap()));
    send(&mut state, &command);
    send(&mut state, &abandon(A));

    evict(&mut state);
    assert!(state.spent_ids.iter().all(|(id, _)| id != A));
    assert!((SPENT_IDS_MIN..SPENT_IDS_MIN + GROUP_LEN).contains(&state.spent_ids.iter().count()));

    for mut state in [reloaded(&state), state] {
        assert_eq!(send(&mut state, &command), SPENT);
        let fresh = start_job(opening(B, state.seen().unwrap()));
        assert!(matches!(send(&mut state, &fresh), Reply::Opened { is_new: true, .. }));
    }
}

#[test]
fn copy_opens_nothing_after_the_cause_of_a_refusal_has_ended() {
    let id = IdRef { scheme: TOKEN_SCHEME, id: "ci" };
    let allow = AccessOp::Allow { id, right: Right::Write, name: "*" };
    let quota = |sessions_max| AccessOp::SetSessionQuota { id, sessions_max };
    let change = |state: &mut StateMachine, ops| {
        let by = vec![IdRef { scheme: SUPER_SCHEME, id: "" }];
        assert_eq!(send(state, &Command::SetAccess { by, ops, if_version: None }), Reply::Done);
    };

    for (before, after) in
        [(vec![quota(Some(5))], vec![allow]), (vec![allow, quota(Some(0))], vec![quota(None)])]
    {
        let mut state = cluster();
        let mut bytes = Vec::new();
        start_job(opening(A, state.seen().unwrap())).encode(&mut bytes);
        let command = Command::Checked { ids: vec![id], command: &bytes };

        change(&mut state, before);
        let refused = send(&mut state, &command);
        assert!(matches!(refused, Reply::Refused(_)) && refused != SPENT, "{refused:?}");

        change(&mut state, after);
        assert_eq!(send(&mut state, &command), SPENT);
    }
}

#[test]
fn opening_is_refused_for_another_live_session_another_cluster_or_a_future_revision() {
    let mut state = cluster();
    let seen = state.seen().unwrap();
    let own = SessionId(7);
    send(&mut state, &open(own));
    send(&mut state, &start_job(opening(A, seen)));

    let future = Seen { revision: Revision(seen.revision.0 + 6), ..seen };
    let refused = [
        // A plain session with the same secret.
        opening(own, seen),
        Opening { secret: Secret([8; 16]), ..opening(A, seen) },
        opening(B, future),
        opening(SessionId(3), Seen { cluster: ClusterId(2), ..seen }),
    ];
    for _ in 0..3 {
        for opening in refused.clone() {
            assert_eq!(apply(&mut state, &start_job(opening)), (SPENT, Vec::new()));
        }
    }

    send(&mut state, &abandon(own));
    assert!([own, A].iter().all(|session| state.lease(*session).is_some()));
}

#[test]
fn abandoning_an_opening_undoes_its_job_and_an_expiry_leaves_its_origin() {
    let mut state = cluster();
    let seen = state.seen().unwrap();
    send(&mut state, &start_job(opening(A, seen)));
    send(&mut state, &abandon(A));
    assert_eq!((state.once("job"), state.lease(A).is_none()), (None, true));

    send(&mut state, &start_job(opening(B, seen)));
    send(&mut state, &Command::EndSession { session: B, reason: EndReason::Expired });
    let origin = state.once_origin("job").unwrap();
    assert_eq!((origin.session, origin.acquire), (B, FIRST));
}

#[test]
fn only_a_waiter_has_the_shorter_ttl() {
    let mut state = cluster();
    let request = Request::Acquire { lock: "a", mode: Mode::Exclusive, wait: true, purpose: "" };
    for (session, ttl_ms) in [(A, 30_000), (B, 10_000)] {
        let (opening, request) = (opening(session, state.seen().unwrap()), request.clone());
        send(&mut state, &Command::OpenAndRequest { opening, number: FIRST, request });
        assert_eq!(state.lease(session).unwrap().ttl_ms, ttl_ms);
    }
}

#[test]
fn opening_requires_its_feature_level() {
    let mut state = StateMachine::default();
    apply(&mut state, &Command::FoundCluster { cluster: ClusterId(1) });
    apply(&mut state, &Command::RaiseFeatureLevel { to: FeatureLevel::MINIMUM });
    assert_eq!(state.seen(), None);

    let seen = Seen { cluster: ClusterId(1), revision: Revision(1) };
    for command in [start_job(opening(A, seen)), abandon(A)] {
        assert_eq!(send(&mut state, &command), Reply::Refused(Refusal::FeatureLevelTooLow));
    }
}
