//! Tests of lost replies. The reference model in `tests/it` covers the other cases.

use crate::test_support::{apply, open, request_command};
use crate::{
    Again, Begin, Begun, Command, End, EndReason, FeatureLevel, Number, OnceStatus, Origin, Output,
    Refusal, Reply, Request, Schedule, SessionId, Stamp, StateMachine, Token,
};

const BEGIN: Begin<'_> = Begin {
    input: b"",
    schedule: Schedule { asked: Stamp(0), now: Stamp(0), every_ms: 0 },
    keep_ms: 0,
    again: Again::Ask,
};
const START: Request<'_> =
    Request::AcquireAndBegin { lock: "job", wait: true, purpose: "", begin: BEGIN };
const FIRST: SessionId = SessionId(1);
const SECOND: SessionId = SessionId(2);

fn send(
    state: &mut StateMachine,
    session: SessionId,
    number: u64,
    request: Request<'static>,
) -> Reply {
    apply(state, &request_command(session, number, request)).0
}

/// Returns a state in which the first session has started the job with its request 1.
fn started() -> (StateMachine, Token) {
    let mut state = StateMachine::default();
    apply(&mut state, &Command::RaiseFeatureLevel { to: FeatureLevel::ONCE_CAPACITY });
    apply(&mut state, &open(FIRST));
    apply(&mut state, &open(SECOND));
    match send(&mut state, FIRST, 1, START) {
        Reply::GrantedAndBegun { token, begun: Begun::Now { .. } } => (state, token),
        other => panic!("the job did not start: {other:?}"),
    }
}

#[test]
fn retry_continues_the_same_attempt() {
    let (mut state, token) = started();
    assert_eq!(send(&mut state, FIRST, 1, START), Reply::Granted { token });
    let reply = send(&mut state, FIRST, 2, Request::BeginOnce { acquire: Number(1), begin: BEGIN });
    assert_eq!(reply, Reply::Begun(Begun::Now { interrupted: Vec::new() }));
    assert_eq!(state.once("job").unwrap().attempts, [token]);
}

#[test]
fn cancellation_undoes_the_attempt_and_the_next_waiter_starts_nothing() {
    let (mut state, _) = started();
    assert_eq!(send(&mut state, SECOND, 1, START), Reply::Queued { place: 1 });
    send(&mut state, FIRST, 2, Request::UndoAndCancel { acquire: Number(1) });
    assert!(state.token(SECOND, Number(1)).is_some());
    assert_eq!((state.once("job"), state.once_origin("job")), (None, None));
}

#[test]
fn cancelled_reentry_leaves_the_attempt_running() {
    let (mut state, token) = started();
    send(&mut state, FIRST, 2, Request::Reenter { lock: "job", token });
    send(&mut state, FIRST, 3, Request::UndoAndCancel { acquire: Number(2) });
    assert_eq!(state.once("job").unwrap().status, OnceStatus::Running);
}

#[test]
fn origin_of_an_interrupted_attempt_is_kept_until_it_is_resolved() {
    let (mut state, token) = started();
    apply(&mut state, &Command::EndSession { session: FIRST, reason: EndReason::Expired });
    let mut snapshot = Vec::new();
    state.write_snapshot(&mut snapshot).unwrap();
    let mut state = StateMachine::read_snapshot(&mut &snapshot[..]).unwrap();
    send(&mut state, SECOND, 1, START);
    let origin = Origin { token, session: FIRST, acquire: Number(1) };
    assert_eq!(state.once_origin("job"), Some(origin));
    let begin = Begin { again: Again::Settled, ..BEGIN };
    send(&mut state, SECOND, 2, Request::BeginOnce { acquire: Number(1), begin });
    assert_eq!(state.once_origin("job"), None);
}

#[test]
fn release_and_close_equals_its_steps_or_changes_nothing() {
    let acquire = Number(1);
    let close = |session, end| Command::ReleaseAndClose { session, acquire, end };
    let (mut before, token) = started();
    let too_low = Reply::Refused(Refusal::FeatureLevelTooLow);
    assert_eq!(apply(&mut before, &close(FIRST, None)).0, too_low);
    apply(&mut before, &Command::RaiseFeatureLevel { to: FeatureLevel::RELEASE_AND_CLOSE });
    send(&mut before, SECOND, 1, START);
    let output = Output { result: b"7", errors: b"" };
    let failed = End::Failed { code: 1, output };
    for end in [None, Some(End::Done(output)), Some(failed), Some(End::Undone)] {
        let (mut state, mut steps) = (before.clone(), before.clone());
        if let Some(end) = end {
            let (reply, events) = apply(&mut state, &close(SECOND, Some(end)));
            assert_eq!((reply, events.len()), (Reply::Refused(Refusal::NotHeld), 0));
            send(&mut steps, FIRST, 2, Request::EndOnce { acquire, end });
        }
        send(&mut steps, FIRST, 3, Request::Release { acquire });
        assert_eq!(
            apply(&mut state, &close(FIRST, end)).0,
            Reply::Released { token, remaining: 0 }
        );
        assert_eq!(
            apply(&mut state, &close(FIRST, end)).0,
            Reply::Refused(Refusal::UnknownSession)
        );
        assert_eq!(state.once("job").map(|it| it.status), steps.once("job").map(|it| it.status));
        assert_eq!(state.once_origin("job"), steps.once_origin("job"));
        assert!(state.token(SECOND, acquire).is_some_and(|next| next > token));
        assert_eq!(state.check(), Ok(()));
    }
    assert_eq!(apply(&mut before, &close(SECOND, None)).0, Reply::Done);
    assert_eq!((before.session(SECOND), before.token(FIRST, acquire)), (None, Some(token)));
}
