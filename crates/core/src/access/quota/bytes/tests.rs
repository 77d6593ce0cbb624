//! Tests of byte quotas. `run` checks the invariants after every command.

use crate::access::quota::tests::{ANYONE, CI, PROXY, WEB, change, grant, run, with_quota};
use crate::test_support::{A, B, Rng, apply, open};
use crate::{
    AccessOp, AclRef, Again, Begin, Begun, ClusterId, Command, End, EndReason, FeatureLevel, IdRef,
    KeyError, KeyOp, KeyPut, KeyRange, KeyTxn, Limit, Mode, NodeKind, Number, Output, Refusal,
    Reply, Request, Resolution, Right, Schedule, SessionId, Stamp, StateMachine, TreeError, TreeOp,
    perms,
};

const DATA: [u8; 4_000] = [0; 4_000];

fn set(state: &mut StateMachine, id: IdRef<'_>, bytes_max: Option<u64>) {
    assert_eq!(change(state, vec![AccessOp::SetByteQuota { id, bytes_max }]), Reply::Done);
}

/// Returns a state in which `ci` has a byte quota and the session `A`.
fn with_byte_quota(bytes_max: u64) -> StateMachine {
    let mut state = with_quota(10);
    set(&mut state, CI, Some(bytes_max));
    assert_eq!(run(&mut state, &[CI], &open(A)), Reply::Done);
    state
}

fn usage(state: &StateMachine) -> Vec<u64> {
    state.byte_quotas().map(|quota| quota.bytes).collect()
}

fn txn(then: Vec<KeyOp<'_>>) -> Command<'_> {
    Command::Keys(KeyTxn { then, ..KeyTxn::default() })
}

/// Returns a put of a one-byte key that counts as `bytes`.
fn put(key: &[u8; 1], bytes: usize, lease: SessionId) -> KeyOp<'_> {
    let value = Some(&DATA[..bytes - 257]);
    KeyOp::Put(KeyPut { key, value, lease: Some(lease), wants_previous: false })
}

fn put_one(key: &[u8; 1], bytes: usize) -> Command<'_> {
    txn(vec![put(key, bytes, SessionId(0))])
}

fn compact(state: &mut StateMachine) {
    let revision = state.keys().revision();
    assert_eq!(apply(state, &Command::CompactKeys { revision }).0, Reply::Done);
}

fn tree(ops: Vec<TreeOp<'_>>) -> Command<'_> {
    Command::Tree { session: A, connection: 0, ids: Vec::new(), enforce_quota: false, ops }
}

/// Returns an operation that creates a znode that counts as `bytes`.
fn create(path: &str, bytes: usize, kind: NodeKind) -> TreeOp<'_> {
    let (data, acl) = (data(path, bytes), vec![AclRef { perms: perms::ALL, id: ANYONE }]);
    TreeOp::Create { path, data, acl, kind, sequential: false }
}

fn set_data(path: &str, bytes: usize) -> Command<'_> {
    tree(vec![TreeOp::SetData { path, data: data(path, bytes), version: -1 }])
}

fn data(path: &str, bytes: usize) -> Option<&'static [u8]> {
    Some(&DATA[..bytes - 256 - path.len()])
}

fn request(state: &mut StateMachine, number: u64, request: Request<'_>) -> Reply {
    let command =
        Command::Request { session: A, number: Number(number), floor: Number(1), request };
    let reply = apply(state, &command).0;
    state.check().unwrap();
    reply
}

/// Acquires `lock` with request `number`, and begins its job with the following request.
fn begin(state: &mut StateMachine, number: u64, lock: &str) -> Reply {
    request(
        state,
        number,
        Request::Acquire { lock, mode: Mode::Exclusive, wait: false, purpose: "" },
    );
    let begin =
        Begin { input: b"", schedule: Schedule::default(), keep_ms: 1_000, again: Again::Ask };
    request(state, number + 1, Request::BeginOnce { acquire: Number(number), begin })
}

#[track_caller]
fn succeeds(state: &mut StateMachine, ids: &[IdRef<'_>], command: &Command<'_>) {
    let reply = run(state, ids, command);
    assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
}

fn over_key_quota(max: u64) -> Reply {
    Reply::Refused(Refusal::Keys(KeyError::OverQuota { max }))
}

fn over_tree_quota(index: u32) -> Reply {
    Reply::Refused(Refusal::Tree { index, error: TreeError::QuotaExceeded })
}

#[test]
fn key_versions_count_until_they_are_compacted() {
    let mut state = with_byte_quota(2_000);
    succeeds(&mut state, &[CI], &put_one(b"a", 1_000));
    let both = txn(vec![put(b"a", 500, SessionId(0)), put(b"b", 501, SessionId(0))]);
    assert_eq!(run(&mut state, &[CI], &both), over_key_quota(2_000));
    assert_eq!((usage(&state), state.keys().revision()), (vec![1_000], 2));
    succeeds(&mut state, &[CI], &put_one(b"a", 1_000));
    assert_eq!(run(&mut state, &[CI], &put_one(b"a", 257)), over_key_quota(2_000));
    succeeds(&mut state, &[WEB], &put_one(b"b", 4_000));
    compact(&mut state);
    assert_eq!(usage(&state), [1_000]);
    succeeds(&mut state, &[WEB], &put_one(b"a", 4_000));
    compact(&mut state);
    assert_eq!(usage(&state), [0]);
}

#[test]
fn identity_over_its_quota_can_delete_shrink_and_release() {
    let mut state = with_byte_quota(10_000);
    succeeds(&mut state, &[CI], &grant(B));
    succeeds(&mut state, &[CI], &txn(vec![put(b"a", 500, B), put(b"b", 500, B)]));
    let znodes = ["/a", "/b"].map(|path| create(path, 1_000, NodeKind::Ephemeral));
    succeeds(&mut state, &[CI], &tree(znodes.into()));
    set(&mut state, CI, Some(0));
    assert_eq!(run(&mut state, &[CI], &set_data("/a", 1_001)), over_tree_quota(0));
    for command in [
        set_data("/a", 1_000),
        set_data("/a", 300),
        tree(vec![TreeOp::Delete { path: "/a", version: -1 }]),
        txn(vec![KeyOp::Delete { range: KeyRange::one(b"a"), wants_previous: false }]),
        Command::RevokeLease { lease: B },
        Command::EndSession { session: A, reason: EndReason::Closed },
    ] {
        succeeds(&mut state, &[CI], &command);
    }
    compact(&mut state);
    assert_eq!(usage(&state), [0]);
}

#[test]
fn rejected_multi_request_leaves_the_usage_unchanged() {
    let mut state = with_byte_quota(2_000);
    let create = |path, bytes| create(path, bytes, NodeKind::Persistent);
    let delete = || TreeOp::Delete { path: "/a", version: -1 };
    succeeds(&mut state, &[CI], &tree(vec![create("/a", 1_500)]));
    let ops = vec![delete(), create("/b", 1_000), create("/c", 1_001)];
    assert_eq!(run(&mut state, &[CI], &tree(ops)), over_tree_quota(2));
    assert_eq!((usage(&state), state.tree().node("/b").is_some()), (vec![1_500], false));
    succeeds(&mut state, &[CI], &tree(vec![delete(), create("/b", 1_000), create("/c", 1_000)]));
    assert_eq!(usage(&state), [2_000]);
}

#[test]
fn znode_and_its_acl_count_towards_the_identity_that_wrote_it_last() {
    let mut state = with_byte_quota(1_000);
    succeeds(&mut state, &[WEB], &tree(vec![create("/a", 2_000, NodeKind::Persistent)]));
    assert_eq!(run(&mut state, &[CI], &set_data("/a", 1_001)), over_tree_quota(0));
    succeeds(&mut state, &[CI], &set_data("/a", 1_000));
    let acl = [ANYONE, PROXY].map(|id| AclRef { perms: perms::ALL, id }).into();
    let set_acl = tree(vec![TreeOp::SetAcl { path: "/a", acl, version: -1 }]);
    assert_eq!(run(&mut state, &[CI], &set_acl), over_tree_quota(0));
    succeeds(&mut state, &[WEB], &set_acl);
    assert_eq!(usage(&state), [0]);
}

#[test]
fn job_reserves_space_for_its_result_and_its_outcome_is_always_recorded() {
    let mut state = with_byte_quota(40_000);
    let now = Reply::Begun(Begun::Now { interrupted: Vec::new() });
    assert_eq!(begin(&mut state, 1, "a"), now);
    let exceeded = Reply::Refused(Refusal::LimitReached { limit: Limit::ByteQuota, max: 40_000 });
    assert_eq!(begin(&mut state, 3, "b"), exceeded);
    assert_eq!(state.once.iter().count(), 1);

    set(&mut state, CI, Some(0));
    let end = End::Done(Output { result: &DATA, errors: b"" });
    assert_eq!(request(&mut state, 5, Request::EndOnce { acquire: Number(1), end }), Reply::Done);
    assert!(matches!(usage(&state)[..], [4_000..4_400]), "{:?}", usage(&state));
    request(&mut state, 6, Request::Release { acquire: Number(1) });
    assert_eq!(begin(&mut state, 7, "a"), Reply::Begun(Begun::Done));
    for _ in 0..4 {
        apply(&mut state, &Command::PassTime { passed_ms: 3_600_000 });
    }
    assert_eq!(usage(&state), [0]);
}

#[test]
fn marked_run_counts_towards_the_operators_quota_from_level_4() {
    for (to, is_limited) in
        [(FeatureLevel::SUCCESSION, false), (FeatureLevel::CHARGED_RESOLUTIONS, true)]
    {
        let mut state = with_quota(10);
        apply(&mut state, &Command::RaiseFeatureLevel { to });
        change(&mut state, vec![AccessOp::Allow { id: CI, right: Right::Operate, name: "*" }]);
        set(&mut state, CI, Some(10_000));
        run(&mut state, &[WEB], &open(A));
        let resolution = Resolution::Completed(Output { result: &DATA, errors: b"" });
        let replies = Vec::from_iter((1..=50).map(|job| {
            let (name, number) = (&format!("job{job}"), 3 * job);
            begin(&mut state, number, name);
            let if_token = state.token(A, Number(number)).unwrap();
            request(&mut state, number + 2, Request::Release { acquire: Number(number) });
            run(&mut state, &[CI], &Command::ResolveOnce { name, if_token, resolution })
        }));
        let exceeded = Refusal::LimitReached { limit: Limit::ByteQuota, max: 10_000 };
        let last = if is_limited { Reply::Refused(exceeded) } else { Reply::Done };
        assert_eq!([&replies[0], &replies[49]], [&Reply::Done, &last]);
        // Existing keys have 128 KiB of headroom.
        assert_eq!(matches!(usage(&state)[..], [130_000..=141_072]), is_limited);
    }
}

#[test]
fn all_stores_share_the_quota_of_each_identity() {
    let mut state = with_byte_quota(2_000);
    set(&mut state, PROXY, Some(1_500));
    succeeds(&mut state, &[CI, PROXY, CI], &tree(vec![create("/a", 1_000, NodeKind::Persistent)]));
    assert_eq!(run(&mut state, &[WEB, PROXY], &put_one(b"a", 501)), over_key_quota(1_500));
    succeeds(&mut state, &[CI], &put_one(b"a", 1_000));
    assert_eq!(run(&mut state, &[CI], &set_data("/a", 1_001)), over_tree_quota(0));
    assert_eq!(usage(&state), [1_000, 2_000]);
}

#[test]
fn usage_survives_a_snapshot_and_a_restore_drops_only_that_of_ephemeral_znodes() {
    let mut state = with_byte_quota(100_000);
    succeeds(&mut state, &[CI], &put_one(b"a", 1_000));
    let znodes =
        vec![create("/a", 500, NodeKind::Persistent), create("/b", 300, NodeKind::Ephemeral)];
    succeeds(&mut state, &[CI], &tree(znodes));
    begin(&mut state, 1, "a");
    let (mut bytes, used) = (Vec::new(), usage(&state)[0]);
    assert!(used > 1_800 + 32_768);
    state.write_snapshot(&mut bytes).unwrap();
    let read = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
    assert_eq!((read.access(), usage(&read)), (state.access(), vec![used]));
    let restored = read.restored(ClusterId(9), None, Stamp(0));
    restored.check().unwrap();
    assert_eq!(usage(&restored), [used - 300]);
}

fn random_command(rng: &mut Rng, state: &StateMachine) -> Command<'static> {
    let tree_op = |rng: &mut Rng| {
        let (path, bytes) = (rng.pick(&["/a", "/a/b", "/c"]), rng.pick(&[300, 900, 2_000]));
        let kind = rng.pick(&[NodeKind::Persistent, NodeKind::Ephemeral, NodeKind::Container]);
        match rng.below(3) {
            0 => create(path, bytes, kind),
            1 => TreeOp::SetData { path, data: data(path, bytes), version: -1 },
            _ => TreeOp::Delete { path, version: -1 },
        }
    };
    let key = rng.pick(&[b"a", b"b"]);
    match rng.below(16) {
        0..=7 => tree((0..=rng.below(3)).map(|_| tree_op(rng)).collect()),
        8..=10 => txn(vec![put(key, rng.pick(&[300, 900]), rng.pick(&[B, SessionId(0)]))]),
        11 => txn(vec![KeyOp::Delete { range: KeyRange::one(key), wants_previous: false }]),
        12 => rng.pick(&[&open(A), &grant(B)]).clone(),
        13 => Command::EndSession { session: rng.pick(&[A, B]), reason: EndReason::Expired },
        14 => Command::CollectNode { path: "/a" },
        _ => Command::CompactKeys { revision: state.keys().revision() },
    }
}

#[test]
fn random_commands_keep_the_usage_consistent_and_within_the_quota() {
    let mut rejected = 0;
    for seed in 0..30 {
        let (mut rng, mut state) = (Rng(seed), with_byte_quota(3_000));
        for _ in 0..100 {
            let (command, before) = (random_command(&mut rng, &state), usage(&state));
            let reply = match command {
                Command::Tree { .. } | Command::Keys(_) => {
                    run(&mut state, &[rng.pick(&[CI, CI, WEB])], &command)
                }
                _ => apply(&mut state, &command).0,
            };
            assert!(usage(&state)[0] <= 3_000, "seed {seed}: {command:?}");
            if matches!(reply, Reply::Refused(_)) {
                assert_eq!(usage(&state), before, "seed {seed}: {command:?}");
            }
            rejected += usize::from([over_key_quota(3_000), over_tree_quota(0)].contains(&reply));
        }
        let mut bytes = Vec::new();
        state.write_snapshot(&mut bytes).unwrap();
        assert_eq!(usage(&StateMachine::read_snapshot(&mut &bytes[..]).unwrap()), usage(&state));
    }
    assert!(rejected > 30, "{rejected}");
}
