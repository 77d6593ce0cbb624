//! Tests of session quotas.

use crate::test_support::{A, B, C, apply, open};
use crate::{
    ACCESS_QUOTAS_MAX, AccessOp, AclRef, ClusterId, Command, EndReason, FeatureLevel, IdRef, Limit,
    NodeKind, OwnerRef, Refusal, Reply, Right, SUPER_SCHEME, SessionId, Stamp, StateMachine,
    TOKEN_SCHEME, TreeOp, perms,
};

pub(super) const CI: IdRef<'_> = IdRef { scheme: TOKEN_SCHEME, id: "ci" };
pub(super) const WEB: IdRef<'_> = IdRef { scheme: TOKEN_SCHEME, id: "web" };
pub(super) const PROXY: IdRef<'_> = IdRef { scheme: "dns", id: "proxy" };
pub(super) const ANYONE: IdRef<'_> = IdRef { scheme: "world", id: "anyone" };
const ADMIN: IdRef<'_> = IdRef { scheme: SUPER_SCHEME, id: "" };

pub(super) fn change(state: &mut StateMachine, ops: Vec<AccessOp<'_>>) -> Reply {
    apply(state, &Command::SetAccess { by: vec![ADMIN], ops, if_version: None }).0
}

fn set(state: &mut StateMachine, id: IdRef<'_>, sessions_max: Option<u32>) -> Reply {
    change(state, vec![AccessOp::SetSessionQuota { id, sessions_max }])
}

/// Returns a state in which `ci` and `web` may write everything, and `ci` has a quota.
pub(super) fn with_quota(sessions_max: u32) -> StateMachine {
    let mut state = StateMachine::default();
    apply(&mut state, &Command::RaiseFeatureLevel { to: FeatureLevel::QUOTAS });
    let rules = [CI, WEB].map(|id| AccessOp::Allow { id, right: Right::Write, name: "*" });
    assert_eq!(change(&mut state, rules.into()), Reply::Done);
    assert_eq!(set(&mut state, CI, Some(sessions_max)), Reply::Done);
    state
}

pub(super) fn run(state: &mut StateMachine, ids: &[IdRef<'_>], command: &Command<'_>) -> Reply {
    let mut bytes = Vec::new();
    command.encode(&mut bytes);
    let (reply, _) = apply(state, &Command::Checked { ids: ids.to_vec(), command: &bytes });
    state.check().unwrap();
    reply
}

pub(super) fn grant(lease: SessionId) -> Command<'static> {
    Command::GrantLease { lease, seconds: 9, owner: OwnerRef::default() }
}

fn create(session: SessionId, path: &str, kind: NodeKind) -> Command<'_> {
    let acl = vec![AclRef { perms: perms::ALL, id: ANYONE }];
    let ops = vec![TreeOp::Create { path, data: None, acl, kind, sequential: false }];
    Command::Tree { session, connection: 0, ids: Vec::new(), enforce_quota: false, ops }
}

fn exceeded(max: u64) -> Reply {
    Reply::Refused(Refusal::LimitReached { limit: Limit::SessionQuota, max })
}

fn usage(state: &StateMachine) -> Vec<(u32, u32)> {
    state.session_quotas().map(|quota| (quota.sessions, quota.sessions_max)).collect()
}

#[test]
fn metrics_rule_allows_no_session_from_level_4() {
    for (id, command) in [(PROXY, open(A)), (PROXY, grant(A)), (ANYONE, open(A))] {
        for (to, expected) in
            [(FeatureLevel::SUCCESSION, true), (FeatureLevel::METRICS_ONLY, false)]
        {
            let mut state = with_quota(10);
            apply(&mut state, &Command::RaiseFeatureLevel { to });
            let allow = |name| vec![AccessOp::Allow { id, right: Right::Read, name }];
            let opens =
                |state: &mut _| !matches!(run(state, &[PROXY], &command), Reply::Refused(_));
            change(&mut state, allow(crate::METRICS_NAME));
            assert_eq!(opens(&mut state.clone()), expected, "{command:?} at level {to}");
            change(&mut state, allow("a"));
            assert!(opens(&mut state));
        }
    }
}

#[test]
fn native_sessions_and_leases_share_the_quota_of_their_identity() {
    let mut state = with_quota(2);
    assert_eq!(run(&mut state, &[CI, CI], &open(A)), Reply::Done);
    assert_eq!(run(&mut state, &[CI], &grant(B)), Reply::Done);
    for command in [open(C), grant(C)] {
        assert_eq!(run(&mut state, &[CI], &command), exceeded(2));
        assert_eq!(state.counts().sessions, 2);
    }
    assert_eq!(run(&mut state, &[CI], &open(A)), Reply::Done, "a retry is not a new session");
    assert_eq!(run(&mut state.clone(), &[WEB], &open(C)), Reply::Done);
    apply(&mut state, &Command::EndSession { session: A, reason: EndReason::Expired });
    assert_eq!(run(&mut state, &[CI], &grant(C)), Reply::Done);
}

#[test]
fn lowering_a_quota_keeps_existing_sessions_and_lets_them_end() {
    let mut state = with_quota(2);
    run(&mut state, &[CI], &open(A));
    run(&mut state, &[CI], &grant(B));
    set(&mut state, CI, Some(0));
    assert_eq!(usage(&state), [(2, 0)]);
    let close = Command::EndSession { session: A, reason: EndReason::Closed };
    for command in [close, Command::RevokeLease { lease: B }] {
        assert_eq!(run(&mut state, &[CI], &command), Reply::Done);
    }
    assert_eq!(run(&mut state, &[CI], &open(C)), exceeded(0));
    set(&mut state, CI, None);
    assert_eq!(run(&mut state, &[CI], &open(C)), Reply::Done);
    assert_eq!(usage(&state), []);
}

#[test]
fn session_counts_towards_each_of_its_identities() {
    let mut state = with_quota(5);
    assert_eq!(run(&mut state, &[CI, PROXY], &open(A)), Reply::Done);
    set(&mut state, PROXY, Some(1));
    assert_eq!(usage(&state), [(1, 1), (1, 5)]);
    assert_eq!(run(&mut state, &[WEB, PROXY], &open(B)), exceeded(1));
}

#[test]
fn zookeeper_session_counts_from_its_first_ephemeral_znode() {
    let mut state = with_quota(1);
    for session in [A, B] {
        apply(&mut state, &open(session));
    }
    let succeeds = |reply| matches!(reply, Reply::Tree(_));
    assert!(!succeeds(run(&mut state, &[CI], &create(B, "/no/parent", NodeKind::Ephemeral))));
    for path in ["/a1", "/a2"] {
        assert!(succeeds(run(&mut state, &[CI], &create(A, path, NodeKind::Ephemeral))));
    }
    assert_eq!(run(&mut state, &[CI], &create(B, "/b", NodeKind::Ephemeral)), exceeded(1));
    assert!(succeeds(run(&mut state, &[CI], &create(B, "/b", NodeKind::Persistent))));

    // A denied request must not detach the session from its identity.
    assert!(!succeeds(run(&mut state, &[], &create(A, "/a3", NodeKind::Ephemeral))));
    assert_eq!(usage(&state), [(1, 1)]);
    assert!(succeeds(run(&mut state, &[WEB], &create(A, "/a3", NodeKind::Ephemeral))));
    assert_eq!(usage(&state), [(0, 1)]);
}

#[test]
fn quota_and_usage_survive_a_snapshot_and_a_restore_keeps_the_quota() {
    let mut state = with_quota(1);
    run(&mut state, &[CI], &grant(A));
    let mut bytes = Vec::new();
    state.write_snapshot(&mut bytes).unwrap();
    let mut read = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
    assert_eq!(read.access(), state.access());
    assert_eq!(run(&mut read, &[CI], &open(B)), exceeded(1));
    assert_eq!(usage(&read.restored(ClusterId(9), None, Stamp(0))), [(0, 1)]);
}

#[test]
fn quota_is_rejected_at_the_base_feature_level_for_anyone_and_beyond_the_limit() {
    let invalid = Reply::Refused(Refusal::InvalidName);
    assert_eq!(set(&mut StateMachine::default(), CI, Some(1)), invalid);
    let mut state = with_quota(1);
    assert_eq!(set(&mut state, ANYONE, Some(1)), invalid);
    let names: Vec<_> = (0..ACCESS_QUOTAS_MAX).map(|number| number.to_string()).collect();
    let ids = names.iter().map(|id| IdRef { scheme: TOKEN_SCHEME, id });
    let ops = ids.map(|id| AccessOp::SetSessionQuota { id, sessions_max: Some(1) }).collect();
    assert_eq!(change(&mut state, ops), Reply::Refused(Refusal::limit(Limit::AccessQuotas)));
    assert_eq!(usage(&state), [(0, 1)]);
}
