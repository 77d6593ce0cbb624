//! Compares the derived events with the lock view, under random commands.

use std::collections::BTreeMap;

use lockkeeper_core::{
    AclRef, Command, EndReason, IdRef, KeyOp, KeyPut, KeyRange, KeyTxn, NodeKind, OwnerRef, Secret,
    SessionId, Stamp, TreeOp, perms,
};

use super::*;
use crate::lock_view::Locks;

/// The lock, the session and the fencing token of each hold.
type Holds = Vec<(String, u64, u64)>;

#[derive(Default)]
struct Follower {
    state: StateMachine,
    queues: Queues,
    /// What the events say about the holds, and about the number of waiters of each lock.
    holds: Holds,
    waiters: BTreeMap<String, u32>,
    /// Each event with its wait and its duration.
    log: Vec<String>,
}

impl Follower {
    fn apply(&mut self, at: u64, command: &Command<'_>) {
        let (mut caused, revision) = (Vec::new(), self.state.keys().revision());
        self.state.apply(Stamp(at), command, &mut caused);
        let Self { state, queues, holds, waiters, log } = self;
        let changed_keys = state.keys().revision() != revision;
        let change = StateChange {
            index: at,
            command,
            events: &caused,
            state,
            changed_keys,
            changed_consul: false,
            is_leader: false,
        };
        events(&change, queues, |event, _| {
            let hold = (event.lock.to_owned(), event.session.0, event.token);
            let waiters = waiters.entry(hold.0.clone()).or_default();
            match event.step {
                Step::Queued => {
                    *waiters += 1;
                    assert_eq!(event.place, *waiters);
                }
                Step::Cancelled => *waiters -= 1,
                Step::Granted => {
                    *waiters -= u32::from(!event.is_first);
                    holds.push(hold);
                }
                _ => _ = holds.remove(holds.iter().position(|it| *it == hold).expect("a hold")),
            }
            let host = event.to_wire(state).owner.expect("an owner").host;
            let LockEvent { waited_ms, held_ms, reason, .. } = event;
            log.push(format!("{} {host} {waited_ms:?} {held_ms:?} {reason}", event.step.name()));
        });
    }

    fn open(&mut self, at: u64, session: u64, kind: Kind) {
        let host = format!("h{session}");
        let (session, owner) =
            (SessionId(session), OwnerRef { host: &host, ..OwnerRef::default() });
        let command = match kind {
            Kind::Etcd => Command::GrantLease { lease: session, seconds: 9, owner },
            _ => Command::OpenSession { session, secret: Secret([1; 16]), ttl_ms: 5_000, owner },
        };
        self.apply(at, &command);
    }

    fn tree(&mut self, at: u64, session: u64, ops: Vec<TreeOp<'_>>) {
        let (session, ids) = (SessionId(session), Vec::new());
        self.apply(at, &Command::Tree { session, connection: 0, ids, enforce_quota: false, ops });
    }

    fn expire(&mut self, at: u64, session: u64) {
        let (session, reason) = (SessionId(session), EndReason::Expired);
        self.apply(at, &Command::EndSession { session, reason });
    }

    fn assert_matches_view(&mut self, kind: Kind, names: [&str; 2]) {
        let (locks, mut shown) = (Locks { state: &self.state, now: Stamp(0) }, Holds::new());
        for name in names {
            let lock = locks.get(kind, name, 1_000).unwrap_or_default();
            assert_eq!(self.waiters.get(name).copied().unwrap_or(0), lock.waiter_count, "{name}");
            assert_eq!(self.queues.contains(kind, name), lock.hold_count > 0);
            shown.extend(lock.holds.into_iter().map(|it| (it.lock, it.session, it.token)));
        }
        shown.sort();
        self.holds.sort();
        assert_eq!(self.holds, shown);
    }
}

fn create(path: &str, kind: NodeKind, sequential: bool) -> TreeOp<'_> {
    let acl = vec![AclRef { perms: perms::ALL, id: IdRef { scheme: "world", id: "anyone" } }];
    TreeOp::Create { path, data: None, acl, kind, sequential }
}

fn put(key: &str, lease: u64) -> KeyOp<'_> {
    let (key, lease) = (key.as_bytes(), Some(SessionId(lease)));
    KeyOp::Put(KeyPut { key, value: Some(b""), lease, wants_previous: false })
}

fn seeded() -> impl FnMut(u64) -> u64 {
    let mut seed = 1_u32;
    move |bound| {
        seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        u64::from(seed >> 16) % bound
    }
}

#[test]
fn zookeeper_events_agree_with_the_lock_view() {
    let (mut follower, mut random, names) = (Follower::default(), seeded(), ["/a", "/b"]);
    (1..=5).for_each(|session| follower.open(1, session, Kind::Zookeeper));
    follower.tree(1, 1, names.map(|name| create(name, NodeKind::Persistent, false)).into());
    for at in 2..4_000 {
        let (session, lock) = (1 + random(5), names[random(2) as usize]);
        let kind = ["__READ__", "__READ__", "__WRIT__"][random(3) as usize];
        let (hex, uuid) = (format!("{at:032x}"), format!("00000000-0000-0000-0000-{at:012x}"));
        let stems = match random(10) {
            0..3 => vec![format!("{lock}/_c_{uuid}-{kind}")],
            3 => [format!("{uuid}-lock-"), format!("{hex}{kind}"), format!("{hex}__lock__")]
                .map(|stem| format!("{lock}/_c_{stem}"))
                .into(),
            4 => {
                follower.expire(at, session);
                follower.open(at, session, Kind::Zookeeper);
                Vec::new()
            }
            _ => {
                // All children that one transaction created leave together.
                let tree = follower.state.tree().clone();
                let czxid = |path: &str| tree.node(path).map(|node| node.stat.czxid);
                let chosen = tree.line(lock).nth(random(4) as usize).and_then(|path| czxid(path));
                let paths = tree.line(lock).filter(|path| czxid(path) == chosen);
                let ops = paths.map(|path| TreeOp::Delete { path, version: -1 }).collect();
                follower.tree(at, session, ops);
                Vec::new()
            }
        };
        let ops = stems.iter().map(|stem| create(stem, NodeKind::Ephemeral, true)).collect();
        follower.tree(at, session, ops);
        if random(50) == 0 {
            follower.queues = Queues::of(&follower.state);
        }
        follower.assert_matches_view(Kind::Zookeeper, names);
    }
    assert!(follower.log.len() > 3_000, "{}", follower.log.len());
}

#[test]
fn etcd_events_agree_with_the_lock_view() {
    let (mut follower, mut random, names) = (Follower::default(), seeded(), ["a", "b"]);
    (1..=5).for_each(|lease| follower.open(1, lease, Kind::Etcd));
    for at in 2..4_000 {
        let lease = 1 + random(5);
        let key = format!("{}/{lease}", names[random(2) as usize]);
        let delete = |range| KeyOp::Delete { range, wants_previous: false };
        let ops = match random(12) {
            0..6 => vec![put(&key, lease)],
            6 => vec![delete(KeyRange { start: b"a", end: b"c" })],
            7 => {
                follower.expire(at, lease);
                follower.open(at, lease, Kind::Etcd);
                Vec::new()
            }
            _ => vec![delete(KeyRange::one(key.as_bytes()))],
        };
        follower.apply(at, &Command::Keys(KeyTxn { then: ops, ..KeyTxn::default() }));
        if random(50) == 0 {
            follower.queues = Queues::of(&follower.state);
        }
        follower.assert_matches_view(Kind::Etcd, names);
    }
    assert!(follower.log.len() > 2_000, "{}", follower.log.len());
}

#[test]
fn events_have_durations_and_the_owner_of_an_ended_session() {
    for kind in [Kind::Zookeeper, Kind::Etcd] {
        let mut follower = Follower::default();
        (1..=3).for_each(|session| follower.open(1, session, kind));
        follower.open(1, 9, Kind::Zookeeper);
        follower.tree(1, 9, vec![create("/a", NodeKind::Persistent, false)]);
        for (at, session) in [(100, 1), (110, 2), (120, 3)] {
            let key = format!("a/{session}");
            let txn = KeyTxn { then: vec![put(&key, session)], ..KeyTxn::default() };
            match kind {
                Kind::Etcd => follower.apply(at, &Command::Keys(txn)),
                _ => follower.tree(at, session, vec![create("/a/n-", NodeKind::Ephemeral, true)]),
            }
        }
        [(150, 1), (160, 3), (175, 2)].into_iter().for_each(|(at, id)| follower.expire(at, id));
        let expected = [
            "granted h1 Some(0) None ",
            "queued h2 Some(0) None ",
            "queued h3 Some(0) None ",
            "lost h1 Some(0) Some(50) expired",
            "granted h2 Some(40) None ",
            "cancelled h3 Some(40) None expired",
            "lost h2 Some(40) Some(25) expired",
        ];
        assert_eq!(follower.log, expected, "{kind:?}");
    }
}

#[test]
fn curator_writer_keeps_its_read_lock_after_releasing_the_write_lock() {
    let mut follower = Follower::default();
    (1..=2).for_each(|session| follower.open(1, session, Kind::Zookeeper));
    follower.tree(1, 1, vec![create("/a", NodeKind::Persistent, false)]);
    let paths = ["/a/__WRIT__0000000004", "/a/__READ__0000000005", "/a/__READ__0000000004"];
    for (session, path) in [1, 2, 1].into_iter().zip(paths) {
        follower.tree(2, session, vec![create(path, NodeKind::Ephemeral, false)]);
        follower.assert_matches_view(Kind::Zookeeper, ["/a", "/b"]);
    }
    follower.tree(3, 1, vec![TreeOp::Delete { path: paths[0], version: -1 }]);
    follower.assert_matches_view(Kind::Zookeeper, ["/a", "/b"]);
    assert_eq!(follower.holds.len(), 2);
}
