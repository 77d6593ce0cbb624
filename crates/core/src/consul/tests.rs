//! Tests of the Consul store. The differential test compares its responses with real Consul.

use std::collections::BTreeMap;

use super::ConsulVerb::{Cas, Delete, DeleteTree, Lock, Set, Unlock};
use super::*;
use crate::test_support::{Rng, apply};
use crate::{ClusterId, Command, Secret, Silence, Stamp};

const fn uuid(number: u64) -> u128 {
    (number as u128) << 64 | 7
}

fn run(state: &mut StateMachine, command: ConsulCommand<'_>) -> Reply {
    apply(state, &Command::Consul(command)).0
}

fn create(state: &mut StateMachine, number: u64, ttl_ms: u32, lock_delay_ns: i64) -> Reply {
    let (uuid, deletes_keys) = (uuid(number), number.is_multiple_of(2));
    let session = ConsulSession { uuid, ttl_ms, lock_delay_ns, deletes_keys, ..Default::default() };
    run(state, ConsulCommand::CreateSession(Box::new(session)))
}

fn op(verb: ConsulVerb, key: &str, session: u64) -> ConsulOp<'_> {
    ConsulOp { verb, key, session: Some(uuid(session)), ..ConsulOp::default() }
}

fn error(state: &mut StateMachine, op: ConsulOp<'_>) -> Option<ConsulError> {
    let Reply::Consul(result) = run(state, ConsulCommand::Transaction(vec![op])) else { panic!() };
    result.err().map(|errors| errors[0].1)
}

fn started() -> StateMachine {
    let mut state = StateMachine::default();
    apply(&mut state, &Command::RaiseFeatureLevel { to: FeatureLevel::CONSUL });
    state
}

fn snapshot(state: &StateMachine) -> Vec<u8> {
    let mut bytes = Vec::new();
    state.write_snapshot(&mut bytes).unwrap();
    bytes
}

#[test]
fn lock_delay_survives_a_snapshot_and_ends_only_by_command() {
    let mut state = started();
    create(&mut state, 1, 10_000, 90_000_000_000);
    create(&mut state, 3, 10_000, 0);
    assert_eq!(error(&mut state, op(Lock, "k", 1)), None);
    run(&mut state, ConsulCommand::DestroySession(uuid(1)));
    let mut state = StateMachine::read_snapshot(&mut &snapshot(&state)[..]).unwrap();
    assert_eq!(error(&mut state, op(Lock, "k", 3)), Some(ConsulError::Delayed));
    let (index, ms) = state.consul().delays_after(0).next().unwrap();
    assert_eq!(ms, 60_000);
    run(&mut state, ConsulCommand::EndDelays(vec![index]));
    assert_eq!(error(&mut state, op(Lock, "k", 3)), None);
}

#[test]
fn keys_that_differ_in_a_leading_slash_share_a_lock_from_level_3() {
    // The end of session 2 deletes its keys.
    for (first, second, holder) in [("a", "/a", 1), ("/a", "a", 1), ("a", "/a", 2), ("/a", "a", 2)]
    {
        let mut state = started();
        create(&mut state, holder, 10_000, 1_000_000_000);
        create(&mut state, 3, 10_000, 0);
        for op in [op(Lock, first, holder), op(Lock, second, 3), op(Unlock, second, 3)] {
            assert_eq!(error(&mut state, op), None);
        }
        apply(&mut state, &Command::RaiseFeatureLevel { to: FeatureLevel::CONSUL_LEADING_SLASH });
        let is_held = Some(ConsulError::OtherSession(Some(uuid(holder))));
        assert_eq!(error(&mut state, op(Lock, second, 3)), is_held);
        for verb in [Lock, Unlock] {
            assert_eq!(error(&mut state, op(verb, second, holder)), None);
        }
        assert!(state.consul().get(first).is_some() && state.consul().get(second).is_some());
        run(&mut state, ConsulCommand::DestroySession(uuid(holder)));
        assert_eq!(error(&mut state, op(Lock, second, 3)), Some(ConsulError::Delayed));
        let delays = state.consul().delays_after(0).map(|(index, _)| index).collect();
        run(&mut state, ConsulCommand::EndDelays(delays));
        assert_eq!(error(&mut state, op(Lock, second, 3)), None);
        state.check().unwrap();
    }
}

#[test]
fn session_has_twice_its_ttl_and_no_secret() {
    let mut state = started();
    create(&mut state, 1, 10_000, 0);
    create(&mut state, 3, 0, 0);
    assert_eq!(state.lease(SessionId(1)).unwrap().ttl_ms, 20_000);
    assert_eq!(state.authenticate(SessionId(1), &Secret([0; 16])), Some(false));
    assert_eq!(state.lease_seconds(SessionId(1)), None);
    // A session without a TTL would never finish its revocation.
    for session in [1, 3].map(SessionId) {
        apply(&mut state, &Command::RevokeSession { session });
    }
    assert_eq!(error(&mut state, op(Lock, "k", 1)), Some(ConsulError::InvalidSession));
    assert!(state.consul().session(uuid(1)).is_some() && state.consul().session(uuid(3)).is_none());
}

#[test]
fn restore_ends_sessions_and_grants_no_lock_during_the_grace_period() {
    let mut state = started();
    for (session, key) in [(1, "released"), (2, "deleted")] {
        create(&mut state, session, 10_000, 15_000_000_000);
        error(&mut state, op(Lock, key, session));
    }
    error(&mut state, op(Set, "plain", 0));
    assert_eq!(state.lease_ms_max(), 35_000);
    let mut restored = state.restored(ClusterId(2), Some(Silence::default()), Stamp(1 << 41));
    restored.check().unwrap();
    assert_eq!(restored.consul().get("released").unwrap().holder, None);
    assert!(restored.consul().get("deleted").is_none());
    for key in ["plain", "created later"] {
        assert!(restored.consul().index_of(key) > state.consul().index(), "{key}");
    }
    create(&mut restored, 5, 10_000, 0);
    assert_eq!(error(&mut restored, op(Lock, "free", 5)), Some(ConsulError::Delayed));
    apply(&mut restored, &Command::EndSilence);
    assert_eq!(error(&mut restored, op(Lock, "released", 5)), None);
}

#[test]
fn discarded_tombstones_do_not_lower_an_index() {
    let mut state = started();
    error(&mut state, op(Set, "dir/old", 0));
    error(&mut state, op(Delete, "dir/old", 0));
    let deleted = state.consul().index_under("dir/");
    for number in 0..=CONSUL_TREE_KEYS_MAX {
        error(&mut state, op(Set, &format!("many/{number}"), 0));
    }
    assert_eq!(error(&mut state, op(DeleteTree, "many/", 0)), Some(ConsulError::TooManyKeys));
    (0..10).for_each(|digit| _ = error(&mut state, op(DeleteTree, &format!("many/{digit}"), 0)));
    let store = state.consul();
    assert!(store.tombstones.len() < TOMBSTONES_MAX && store.under("").next().is_none());
    assert!(store.index_under("dir/") >= deleted && store.index_of("dir/old") >= deleted);
    state.check().unwrap();
}

#[test]
fn random_commands_keep_invariants_and_raise_the_index_of_every_changed_query() {
    const KEYS: [&str; 4] = ["a", "a/1", "a/2", "b"];
    let (mut state, mut rng, mut tokens) = (started(), Rng(1), BTreeMap::new());
    for _ in 0..4_000 {
        let (before, session) = (state.consul().clone(), 1 + rng.below(4));
        let reply = match rng.below(10) {
            0 | 1 => create(&mut state, session, 10_000, rng.pick(&[0, 5_000_000])),
            2 => run(&mut state, ConsulCommand::DestroySession(uuid(session))),
            3 => {
                let indexes = before.delays_after(0).map(|(index, _)| index).collect();
                run(&mut state, ConsulCommand::EndDelays(indexes))
            }
            _ => {
                let ops = (0..=rng.below(3)).map(|_| {
                    let verb = rng.pick(&[Set, Cas, Lock, Lock, Lock, Unlock, Delete, DeleteTree]);
                    ConsulOp { flags: rng.below(2), ..op(verb, rng.pick(&KEYS), session) }
                });
                run(&mut state, ConsulCommand::Transaction(ops.collect()))
            }
        };
        let after = state.consul();
        if matches!(reply, Reply::Consul(Err(_)) | Reply::Refused(_)) {
            assert!(after.records().eq(before.records()));
        }
        for key in KEYS {
            let is_changed = after.get(key) != before.get(key);
            assert!(after.index_of(key) >= before.index_of(key) + u64::from(is_changed));
            assert!(!is_changed || after.changes().iter().any(|change| &*change.key == key));
            let is_changed = !after.under(key).eq(before.under(key));
            assert!(after.index_under(key) >= before.index_under(key) + u64::from(is_changed));
            let holder = |store: &ConsulStore| store.get(key)?.holder;
            if let Some(new) = holder(after).filter(|new| holder(&before) != Some(*new)) {
                assert!(!before.is_delayed(key) && tokens.insert(key, new.token) < Some(new.token));
            }
        }
        if rng.below(20) == 0 {
            let bytes = snapshot(&state);
            state = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
            assert!(snapshot(&state) == bytes);
        }
    }
    assert_eq!(tokens.len(), KEYS.len());
}
