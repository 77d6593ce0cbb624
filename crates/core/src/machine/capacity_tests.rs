//! Fills the state machine to the limits that are too large for a golden script.

use crate::test_support::{A, B, apply, open};
use crate::{
    AclRef, Command, ConsulCommand, ConsulSession, EPHEMERALS_PER_SESSION_MAX, EndReason,
    FeatureLevel, IdRef, Limit, NodeKind, OwnerRef, Refusal, Reply, SESSIONS_MAX, SessionId,
    StateMachine, TreeError, TreeOp,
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
