//! Mirrors the queues of ZooKeeper and etcd locks, to derive their events and their grant times.
//!
//! Each contender costs logarithmic time when it joins, when it is granted and when it leaves.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use lockkeeper_core::{
    Event, KeyPlace, KeyVersion, Mode, NodeChange, SessionId, Stamp, StateMachine, sequence_number,
};
use lockkeeper_node::StateChange;
use lockkeeper_wire::native::{self as wire, lock::Kind};

use super::{LockEvent, Step};
use crate::lock_view::convert::{count, end_reason};
use crate::lock_view::entries::{Holders, described};
use crate::lock_view::{keys, znodes};
use crate::net::limits::LOCK_PATH_BYTES_MAX;

/// The queues of all ZooKeeper and etcd locks in use.
#[derive(Default)]
pub(crate) struct Queues {
    zookeeper: HashMap<Arc<str>, Lock>,
    etcd: HashMap<Arc<str>, Lock>,
    /// The contenders of all locks share two maps, because most locks have only one.
    holders: BTreeMap<Place, Entry>,
    waiters: BTreeMap<Place, Entry>,
    last_id: u64,
    loaded_at: Stamp,
}

#[derive(Clone, Copy)]
struct Lock {
    id: u64,
    holders: Holders,
    waiter_count: usize,
}

/// A contender's lock ID, its sequence number or creation revision, and its path or key.
type Place = (u64, u64, Arc<[u8]>);

#[derive(Clone)]
struct Entry {
    session: SessionId,
    token: u64,
    mode: Mode,
    described: Option<Arc<wire::Owner>>,
    /// The times are unknown for an event before the latest snapshot was loaded.
    queued: Option<Stamp>,
    granted: Option<Stamp>,
    /// Whether the current command created the contender.
    is_new: bool,
}

/// Identifies a contender.
struct Contender<'a> {
    kind: Kind,
    lock: &'a str,
    order: u64,
    key: Arc<[u8]>,
}

/// One step of one contender.
pub(super) struct Move {
    kind: Kind,
    step: Step,
    lock: Arc<str>,
    key: Arc<[u8]>,
    entry: Entry,
    place: u32,
}

impl Entry {
    /// `mode` applies unless `value` is a description.
    fn new(session: SessionId, token: u64, mode: Mode, value: &[u8]) -> Self {
        let (mode, described) = match described(value) {
            Some((mode, owner)) => (mode, Some(Arc::new(owner))),
            None => (mode, None),
        };
        Self { session, token, mode, described, queued: None, granted: None, is_new: false }
    }
}

impl<'a> Contender<'a> {
    /// Returns the lock of a znode, and the znode's place in its queue.
    fn of_znode(path: &'a Arc<str>) -> Option<Self> {
        let lock = znodes::parent(path).filter(|lock| lock.len() <= LOCK_PATH_BYTES_MAX)?;
        let (order, key) = (sequence_number(path)?, Arc::clone(path).into());
        Some(Self { kind: Kind::Zookeeper, lock, order, key })
    }

    /// A key without a lease is ordinary data here, even if its name resembles that of a lock key.
    fn of_key(key: &'a KeyVersion) -> Option<Self> {
        let lock = (key.lease.0 != 0).then(|| keys::lock_of(&key.key, key.lease))??;
        let order = key.created.cast_unsigned();
        Some(Self { kind: Kind::Etcd, lock, order, key: Arc::clone(&key.key) })
    }
}

fn znode_entry(found: &znodes::Contender<'_>) -> Entry {
    let entry = Entry::new(found.session, found.token.0, found.mode, found.value);
    Entry { queued: Some(found.since), ..entry }
}

fn key_entry(key: &KeyVersion) -> Entry {
    Entry::new(key.lease, key.created.cast_unsigned(), Mode::Exclusive, &key.value)
}

/// The locks that one command has changed, each with the contenders that joined it.
type Changed = BTreeMap<(Kind, Arc<str>), Vec<Place>>;

impl Queues {
    /// Reads all queues from a state.
    pub(super) fn of(state: &StateMachine) -> Self {
        let (mut queues, mut changed, tree) = (Self::default(), Changed::new(), state.tree());
        queues.loaded_at = state.stamp();
        for (lock, _) in tree.lines("") {
            for (path, found) in znodes::contenders(tree, lock) {
                let Some(contender) = Contender::of_znode(path) else { continue };
                queues.join(contender, znode_entry(&found), &mut changed);
            }
        }
        for key in state.keys().leased().filter_map(|(_, key)| state.keys().get(key)) {
            let Some(contender) = Contender::of_key(key) else { continue };
            queues.join(contender, key_entry(key), &mut changed);
        }
        for (kind, name) in changed.into_keys() {
            queues.grant(kind, &name, None, &mut Vec::new());
        }
        queues
    }

    /// Returns the time of the state from which the queues were read.
    pub(crate) const fn loaded_at(&self) -> Stamp {
        self.loaded_at
    }

    /// Applies a command. Returns the contenders that left, and then for each lock its new holders
    /// and its new waiters.
    pub(super) fn advance(&mut self, change: &StateChange<'_>) -> Vec<Move> {
        if !change.changed_keys && !change.events.iter().any(|it| matches!(it, Event::Node { .. }))
        {
            return Vec::new();
        }
        let (mut moves, mut changed) = (Vec::new(), Changed::new());
        self.follow_znodes(change, &mut changed, &mut moves);
        if change.changed_keys {
            self.follow_keys(change.state, &mut changed, &mut moves);
        }
        for ((kind, name), mut joined) in changed {
            let waiter_count = self.grant(kind, &name, Some(change.state.stamp()), &mut moves);
            joined.sort();
            joined.dedup();
            joined.retain(|place| self.waiters.contains_key(place));
            for (place, position) in joined.iter().zip(waiter_count + 1 - joined.len()..) {
                let Some(entry) = self.waiters.get_mut(place) else { continue };
                let (lock, key, place) = (Arc::clone(&name), Arc::clone(&place.2), count(position));
                moves.push(Move {
                    kind,
                    step: Step::Queued,
                    lock,
                    key,
                    entry: entry.clone(),
                    place,
                });
                entry.is_new = false;
            }
        }
        moves
    }

    fn follow_znodes(&mut self, change: &StateChange<'_>, to: &mut Changed, moves: &mut Vec<Move>) {
        let nodes = change.events.iter().filter_map(|event| match event {
            Event::Node { path, change, session: Some(_), .. } => Some((path, *change)),
            _ => None,
        });
        let mut nodes = nodes.peekable();
        while let Some((path, how)) = nodes.next() {
            let next = nodes.peek().map(|(next, _)| &***next);
            let Some(contender) = Contender::of_znode(path) else { continue };
            if how == NodeChange::Deleted {
                self.leave(contender, change.state, to, moves);
            } else if how == NodeChange::Created
                && znodes::is_request(path, next)
                && let Some(found) = znodes::contender(change.state.tree(), path)
            {
                self.join(contender, Entry { is_new: true, ..znode_entry(&found) }, to);
            }
        }
    }

    fn follow_keys(&mut self, state: &StateMachine, to: &mut Changed, moves: &mut Vec<Move>) {
        let keys = state.keys();
        for key in keys.changes(KeyPlace::first_of(keys.revision())) {
            // A change of the lease also adds a key to a queue or removes it.
            let before = (key.version != 1).then(|| keys.before(key)).flatten();
            let before = before.filter(|before| !before.is_deleted());
            let after = Some(key).filter(|key| !key.is_deleted());
            match (
                before.and_then(|it| Contender::of_key(it)),
                after.and_then(|it| Contender::of_key(it)),
            ) {
                (Some(before), None) => self.leave(before, state, to, moves),
                (None, Some(after)) => {
                    let entry =
                        Entry { queued: Some(state.stamp()), is_new: true, ..key_entry(key) };
                    self.join(after, entry, to);
                }
                _ => {}
            }
        }
    }

    fn locks(&mut self, kind: Kind) -> &mut HashMap<Arc<str>, Lock> {
        if kind == Kind::Etcd { &mut self.etcd } else { &mut self.zookeeper }
    }

    /// Returns a lock and its shared name.
    fn lock(&self, kind: Kind, name: &str) -> Option<(Arc<str>, Lock)> {
        let locks = if kind == Kind::Etcd { &self.etcd } else { &self.zookeeper };
        locks.get_key_value(name).map(|(name, lock)| (Arc::clone(name), *lock))
    }

    /// Returns whether a ZooKeeper or etcd lock is in use.
    pub(super) fn contains(&self, kind: Kind, name: &str) -> bool {
        self.lock(kind, name).is_some()
    }

    pub(super) fn is_used(&self, kind: Kind) -> bool {
        !(if kind == Kind::Etcd { &self.etcd } else { &self.zookeeper }).is_empty()
    }

    fn join(&mut self, contender: Contender<'_>, entry: Entry, changed: &mut Changed) {
        let Contender { kind, lock, order, key } = contender;
        let (name, mut lock) = self.lock(kind, lock).unwrap_or_else(|| {
            self.last_id += 1;
            let id = self.last_id;
            (lock.into(), Lock { id, holders: Holders::default(), waiter_count: 0 })
        });
        let place = (lock.id, order, key);
        lock.waiter_count += usize::from(self.waiters.insert(place.clone(), entry).is_none());
        self.locks(kind).insert(Arc::clone(&name), lock);
        changed.entry((kind, name)).or_default().push(place);
    }

    fn leave(
        &mut self,
        Contender { kind, lock, order, key }: Contender<'_>,
        state: &StateMachine,
        changed: &mut Changed,
        moves: &mut Vec<Move>,
    ) {
        let Some((name, mut lock)) = self.lock(kind, lock) else { return };
        let place = (lock.id, order, key);
        let (step, entry) = if let Some(entry) = self.holders.remove(&place) {
            let others = of_lock(&self.holders, lock.id).map(|(_, other)| other.mode);
            lock.holders.remove(entry.mode, others);
            let has_ended = state.ended_session().is_some_and(|(id, _)| id == entry.session);
            (if has_ended { Step::Lost } else { Step::Released }, entry)
        } else if let Some(entry) = self.waiters.remove(&place) {
            lock.waiter_count -= 1;
            (Step::Cancelled, entry)
        } else {
            return;
        };
        self.locks(kind).insert(Arc::clone(&name), lock);
        if !entry.is_new {
            moves.push(Move { kind, step, lock: Arc::clone(&name), key: place.2, entry, place: 0 });
        }
        changed.entry((kind, name)).or_default();
    }

    /// Grants a lock to the waiters that can hold it now, and forgets the lock if it is unused.
    /// Returns the number of remaining waiters.
    fn grant(
        &mut self,
        kind: Kind,
        name: &Arc<str>,
        now: Option<Stamp>,
        moves: &mut Vec<Move>,
    ) -> usize {
        let Some((_, mut lock)) = self.lock(kind, name) else { return 0 };
        while lock.waiter_count > 0 {
            let Some((place, waiter)) = of_lock(&self.waiters, lock.id).next() else { break };
            // A Curator writer that also takes the read lock has two znodes with one number.
            let is_second_znode = || {
                let first = of_lock(&self.holders, lock.id).next();
                kind == Kind::Zookeeper && first.is_some_and(|(first, _)| first.1 == place.1)
            };
            if !lock.holders.admits(waiter.mode) && !is_second_znode() {
                break;
            }
            let (place, entry) = (place.clone(), Entry { granted: now, ..waiter.clone() });
            self.waiters.remove(&place);
            lock.waiter_count -= 1;
            lock.holders.add(entry.mode);
            let key = Arc::clone(&place.2);
            self.holders.insert(place, Entry { is_new: false, ..entry.clone() });
            moves.push(Move {
                kind,
                step: Step::Granted,
                lock: Arc::clone(name),
                key,
                entry,
                place: 0,
            });
        }
        match lock.holders.count {
            0 => self.locks(kind).remove(name),
            _ => self.locks(kind).insert(Arc::clone(name), lock),
        };
        lock.waiter_count
    }

    /// Adds the times that the state does not store: when a ZooKeeper or etcd lock was granted, and
    /// when an etcd waiter was queued.
    pub(crate) fn add_times(&self, shown: &mut wire::Lock, now: Stamp) {
        let is_mirrored = matches!(shown.kind(), Kind::Zookeeper | Kind::Etcd);
        let Some((_, lock)) = self.lock(shown.kind(), &shown.name).filter(|_| is_mirrored) else {
            return;
        };
        // The lock may have changed since `shown` was read.
        for (hold, (_, entry)) in shown.holds.iter_mut().zip(of_lock(&self.holders, lock.id)) {
            if let Some(Stamp(at)) = entry.granted.filter(|_| entry.token == hold.token) {
                (hold.since_stamp_ms, hold.held_ms) = (at, now.0.saturating_sub(at));
            }
        }
        for (waiter, (_, entry)) in shown.waiters.iter_mut().zip(of_lock(&self.waiters, lock.id)) {
            let is_same = entry.session.0 == waiter.session && waiter.since_stamp_ms == 0;
            if let Some(Stamp(at)) = entry.queued.filter(|_| is_same) {
                (waiter.since_stamp_ms, waiter.waited_ms) = (at, now.0.saturating_sub(at));
            }
        }
    }
}

fn of_lock(entries: &BTreeMap<Place, Entry>, id: u64) -> impl Iterator<Item = (&Place, &Entry)> {
    entries.range((id, 0, Arc::default())..).take_while(move |((own, ..), _)| *own == id)
}

impl Move {
    pub(super) fn event(&self, state: &StateMachine) -> LockEvent<'_> {
        let Entry { session, token, queued, granted, is_new, .. } = self.entry;
        let between = |from: Option<Stamp>, to: Option<Stamp>| Some(to?.0.saturating_sub(from?.0));
        let now = Some(state.stamp());
        let ended = state.ended_session().filter(|(id, _)| *id == session);
        let is_waiter = matches!(self.step, Step::Queued | Step::Cancelled);
        let is_zookeeper = self.kind == Kind::Zookeeper;
        LockEvent {
            token: if is_waiter { 0 } else { token },
            place: self.place,
            waited_ms: between(queued, if is_waiter { now } else { granted }),
            // If the grant time is unknown, a znode's age is the best estimate.
            held_ms: between(granted.or_else(|| queued.filter(|_| is_zookeeper)), now)
                .filter(|_| matches!(self.step, Step::Released | Step::Lost)),
            is_first: is_new,
            described: self.entry.described.as_deref(),
            reason: ended.map_or("", |(_, reason)| end_reason(reason)),
            znode: str::from_utf8(&self.key).ok().filter(|_| is_zookeeper).unwrap_or_default(),
            ..LockEvent::new(self.kind, self.step, &self.lock, session)
        }
    }
}
