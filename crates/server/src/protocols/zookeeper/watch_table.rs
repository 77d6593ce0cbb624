//! The server-wide table of ZooKeeper watches, indexed by path.
//!
//! Watches are looked up by the changed path, and recursive watches by its ancestors, so a watch
//! costs nothing until its path changes. Watches are set and triggered on the node's thread while
//! the state is locked. A watch is therefore atomic with its read and sees every later change.
//! Tasks that list watches, or remove those of closed connections, work in batches.
//!
//! # Guarantees
//!
//! - A connection gets one notification per change, even if several of its watches match.
//! - A notification enters the outbox before any reply that reflects the change, because the node
//!   reports a command's events before its reply.

use std::collections::{BTreeMap, HashMap, HashSet, hash_set};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use lockkeeper_core::{Access, EndReason, Event, NodeAcl, NodeChange, Reply, Stamp, StateMachine};
use lockkeeper_node::{NodeHandle, Sink, Unavailable, WatchId};
use lockkeeper_wire::jute::{EventType, WatcherEvent, WatcherType, encode_notification};
use parking_lot::Mutex;

use super::admin::metrics::Counters;
use super::connection::outbox::Outbox;
use super::requests::children_cache::ChildrenCache;
use crate::lock_stream::zookeeper_log;
use crate::lock_view::znodes::parent;
use crate::net::client_memory::ClientMemory;
use crate::net::limits::{WATCH_BYTES, WATCHED_PATHS_MAX};

/// Number of watches to process before yielding to other tasks. Processing this many takes about 1
/// ms.
pub(super) const YIELD_EVERY: usize = if cfg!(test) { 4 } else { 4_096 };

/// Total length of the paths to process before yielding to other tasks, in bytes.
const YIELD_EVERY_BYTES: usize = 1 << 20;

/// The id of a connection.
pub(super) type WatcherId = u64;

/// The kind of a watch: on a znode's data, or on its children.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Table {
    Data,
    Child,
}

/// Bit flags for the watch modes. A connection may watch the same path in several modes.
pub(super) mod mode {
    /// A one-time watch, which is removed when it fires.
    pub(in super::super) const STANDARD: u8 = 1;
    /// A watch that remains after it fires.
    pub(in super::super) const PERSISTENT: u8 = 2;
    /// A persistent watch on a path and all its descendants.
    pub(in super::super) const RECURSIVE: u8 = 4;
    pub(in super::super) const ALL: u8 = 7;
}

/// The watches of one server.
pub(super) struct WatchTable {
    tables: Mutex<Tables>,
    pub(super) children_cache: ChildrenCache,
    /// The lists of long reads. They are not updated, but rebuilt after a change.
    pub(super) long_children_cache: ChildrenCache,
    counters: Arc<Counters>,
    /// A generation counter. Its value is odd while the table is subscribed to node events, and
    /// watches are set only during that time.
    subscription: AtomicU64,
}

#[derive(Default)]
struct Tables {
    paths: HashMap<Arc<str>, Watched>,
    /// The memory used by all paths and watches, in bytes. It is also included in `memory`.
    bytes: usize,
    memory: Arc<ClientMemory>,
    watchers: BTreeMap<WatcherId, Watcher>,
    newest: WatcherId,
    /// The number of recursive watches for each path length. When a znode changes, only its
    /// ancestors with one of these path lengths are looked up. This matters because a maliciously
    /// deep path can have tens of thousands of ancestors.
    recursive: BTreeMap<usize, usize>,
    counts: WatchCounts,
}

/// The number of watches of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WatchCounts {
    /// Number of data watches.
    pub(crate) data: usize,
    /// Number of child watches.
    pub(crate) child: usize,
}

/// The watches of a closed connection that have not been removed yet.
pub(super) struct ClosedConnection {
    id: WatcherId,
    paths: hash_set::IntoIter<Arc<str>>,
}

struct Watcher {
    outbox: Arc<Outbox>,
    paths: HashSet<Arc<str>>,
    /// The total size of the watched paths, in bytes.
    bytes: usize,
}

/// The watches of one path.
#[derive(Default)]
struct Watched {
    data: Watchers,
    child: Watchers,
}

impl Watched {
    fn watchers(&mut self, table: Table) -> &mut Watchers {
        match table {
            Table::Data => &mut self.data,
            Table::Child => &mut self.child,
        }
    }

    fn watches(&self, watcher: WatcherId) -> bool {
        self.data.modes(watcher) | self.child.modes(watcher) != 0
    }

    fn modes(&self, table: Table, watcher: WatcherId) -> u8 {
        match table {
            Table::Data => self.data.modes(watcher),
            Table::Child => self.child.modes(watcher),
        }
    }
}

/// The connections that watch a path, each with its watch modes. Most paths are watched by only one
/// connection.
#[derive(Default)]
enum Watchers {
    #[default]
    Empty,
    One(WatcherId, u8),
    Many(BTreeMap<WatcherId, u8>),
}

impl Watchers {
    fn modes(&self, watcher: WatcherId) -> u8 {
        match self {
            Self::Empty => 0,
            Self::One(one, modes) => {
                if *one == watcher {
                    *modes
                } else {
                    0
                }
            }
            Self::Many(many) => many.get(&watcher).copied().unwrap_or(0),
        }
    }

    /// Sets the watch modes of one connection. A value of 0 removes the connection.
    fn set(&mut self, watcher: WatcherId, modes: u8) {
        match self {
            Self::Empty if modes == 0 => {}
            Self::Empty => *self = Self::One(watcher, modes),
            Self::One(one, _) if *one == watcher && modes == 0 => *self = Self::Empty,
            Self::One(one, old) if *one == watcher => *old = modes,
            Self::One(..) if modes == 0 => {}
            Self::One(one, old) => {
                *self = Self::Many(BTreeMap::from([(*one, *old), (watcher, modes)]));
            }
            Self::Many(many) => {
                if modes == 0 {
                    many.remove(&watcher);
                } else {
                    many.insert(watcher, modes);
                }
                if many.is_empty() {
                    *self = Self::Empty;
                }
            }
        }
    }

    fn is_empty(&self) -> bool {
        matches!(self, Self::Empty)
    }

    /// Appends to `into` the connections that watch the path in any of the given `modes`.
    fn collect(&self, modes: u8, into: &mut Vec<WatcherId>) {
        match self {
            Self::Empty => {}
            Self::One(one, own) => into.extend((own & modes != 0).then_some(*one)),
            Self::Many(many) => {
                into.extend(many.iter().filter(|(_, own)| *own & modes != 0).map(|(id, _)| *id));
            }
        }
    }
}

impl Tables {
    /// Changes the modes in which a connection watches a path, and returns the previous modes.
    fn change(
        &mut self,
        watcher: WatcherId,
        path: &str,
        table: Table,
        change: impl FnOnce(u8) -> u8,
    ) -> u8 {
        let before = self.paths.get(path).map_or(0, |watched| watched.modes(table, watcher));
        let after = change(before);
        if before == after || !self.watchers.contains_key(&watcher) {
            return before;
        }
        let (shared, is_left) = self.set(watcher, path, table, after);
        if let Some(of_watcher) = self.watchers.get_mut(&watcher) {
            if is_left {
                of_watcher.bytes += if of_watcher.paths.insert(shared) { path.len() } else { 0 };
            } else {
                of_watcher.bytes -= if of_watcher.paths.remove(path) { path.len() } else { 0 };
            }
        }
        before
    }

    /// Sets the modes in which a connection watches a path, but does not update the connection's
    /// own list of watched paths. Returns the table's shared copy of the path, and whether the
    /// connection still watches that path.
    fn set(&mut self, watcher: WatcherId, path: &str, table: Table, modes: u8) -> (Arc<str>, bool) {
        let shared = match self.paths.get_key_value(path) {
            Some((shared, _)) => Arc::clone(shared),
            None => Arc::from(path),
        };
        let mut taken = 0;
        let watched = self.paths.entry(Arc::clone(&shared)).or_insert_with(|| {
            taken += path.len();
            Watched::default()
        });
        let before = watched.modes(table, watcher);
        let was_there = watched.watches(watcher);
        watched.watchers(table).set(watcher, modes);
        let is_left = watched.watches(watcher);
        taken += if is_left && !was_there { WATCH_BYTES } else { 0 };
        let mut given_back = if was_there && !is_left { WATCH_BYTES } else { 0 };
        if watched.data.is_empty() && watched.child.is_empty() {
            self.paths.remove(path);
            given_back += path.len();
        }
        self.bytes = self.bytes + taken - given_back;
        if taken > given_back {
            self.memory.take(taken - given_back);
        } else if given_back > taken {
            self.memory.release(given_back - taken);
        }
        self.count(path, table, before, modes);
        (shared, is_left)
    }

    fn count(&mut self, path: &str, table: Table, before: u8, after: u8) {
        let count = match table {
            Table::Data => &mut self.counts.data,
            Table::Child => &mut self.counts.child,
        };
        *count += usize::from(after != 0);
        *count -= usize::from(before != 0);
        let (was, is) = (before & mode::RECURSIVE != 0, after & mode::RECURSIVE != 0);
        if was == is {
            return;
        }
        let recursive = self.recursive.entry(path.len()).or_default();
        *recursive = if is { *recursive + 1 } else { recursive.saturating_sub(1) };
        if *recursive == 0 {
            self.recursive.remove(&path.len());
        }
    }

    /// Returns the connections to notify of a change at `path`, without duplicates. Also removes
    /// the one-time watches that the change triggers.
    fn take_matching(&mut self, table: Table, path: &str) -> Vec<WatcherId> {
        let mut notified = Vec::new();
        if let Some(watched) = self.paths.get_mut(path) {
            let watchers = watched.watchers(table);
            watchers.collect(mode::ALL, &mut notified);
            let mut once = Vec::new();
            watchers.collect(mode::STANDARD, &mut once);
            for watcher in once {
                self.change(watcher, path, table, |modes| modes & !mode::STANDARD);
            }
        }
        if table == Table::Data {
            let exact = notified.len();
            for &length in self.recursive.range(..path.len()).map(|(length, _)| length) {
                let Some(ancestor) = ancestor(path, length) else { continue };
                if let Some(watched) = self.paths.get(ancestor) {
                    watched.data.collect(mode::RECURSIVE, &mut notified);
                }
            }
            if notified.len() > exact {
                notified.sort_unstable();
                notified.dedup();
            }
        }
        notified
    }
}

/// The ancestor of `path` that is `length` bytes long, if there is one.
fn ancestor(path: &str, length: usize) -> Option<&str> {
    let is_root = length == 1 && path.starts_with('/');
    let is_above = length > 1 && path.as_bytes().get(length) == Some(&b'/');
    if is_root || is_above { path.get(..length) } else { None }
}

impl WatchTable {
    pub(super) fn new(counters: Arc<Counters>, memory: Arc<ClientMemory>) -> Self {
        Self {
            tables: Mutex::new(Tables { memory, ..Tables::default() }),
            children_cache: ChildrenCache::default(),
            long_children_cache: ChildrenCache::default(),
            counters,
            subscription: AtomicU64::new(0),
        }
    }

    /// Subscribes this table to the node's events through `sink`, unless it is already subscribed.
    pub(super) fn subscribe(&self, node: &NodeHandle, sink: &Arc<dyn Sink>) {
        loop {
            let seen = self.subscription.load(Ordering::Acquire);
            if seen % 2 == 1 {
                return;
            }
            // Two threads may do this concurrently, which subscribes the same sink twice and is
            // harmless.
            self.children_cache.forget();
            node.watch_tree(sink);
            let order = (Ordering::AcqRel, Ordering::Relaxed);
            // This fails if another thread won the race, or the subscription has ended again.
            let _ = self.subscription.compare_exchange(seen, seen + 1, order.0, order.1);
        }
    }

    /// Adds a connection.
    pub(super) fn add_connection(&self, outbox: &Arc<Outbox>) -> WatcherId {
        let mut tables = self.tables.lock();
        tables.newest += 1;
        let id = tables.newest;
        let watcher = Watcher { outbox: Arc::clone(outbox), paths: HashSet::new(), bytes: 0 };
        tables.watchers.insert(id, watcher);
        id
    }

    /// Removes a connection and returns its watches. The caller must remove those watches with
    /// [`WatchTable::forget`].
    pub(super) fn remove_connection(&self, id: WatcherId) -> ClosedConnection {
        let watcher = self.tables.lock().watchers.remove(&id);
        let paths = watcher.map(|watcher| watcher.paths).unwrap_or_default();
        ClosedConnection { id, paths: paths.into_iter() }
    }

    /// Removes one batch of a closed connection's watches. Returns `false` if none remain.
    pub(super) fn forget(&self, closed: &mut ClosedConnection) -> bool {
        let mut tables = self.tables.lock();
        let mut bytes = 0;
        for path in closed.paths.by_ref().take(YIELD_EVERY) {
            bytes += path.len();
            for table in [Table::Data, Table::Child] {
                tables.set(closed.id, &path, table, 0);
            }
            if bytes > YIELD_EVERY_BYTES {
                break;
            }
        }
        closed.paths.len() > 0
    }

    /// The connections, oldest first.
    pub(super) fn connections(&self) -> Vec<Arc<Outbox>> {
        let tables = self.tables.lock();
        tables.watchers.values().map(|watcher| Arc::clone(&watcher.outbox)).collect()
    }

    pub(super) fn watch_counts(&self) -> WatchCounts {
        self.tables.lock().counts
    }

    /// Returns the paths on which a connection has data watches.
    ///
    /// The table is locked only briefly: once to copy the path pointers, and then once per batch.
    /// Concurrent changes may therefore be missed.
    pub(super) fn data_watches(&self, id: WatcherId) -> Vec<Arc<str>> {
        let paths: Vec<Arc<str>> = match self.tables.lock().watchers.get(&id) {
            Some(watcher) => watcher.paths.iter().cloned().collect(),
            None => Vec::new(),
        };
        let mut kept = Vec::new();
        for batch in paths.chunks(YIELD_EVERY) {
            let tables = self.tables.lock();
            let is_watched = |path: &&Arc<str>| {
                tables.paths.get(*path).is_some_and(|watched| watched.data.modes(id) != 0)
            };
            kept.extend(batch.iter().filter(is_watched).cloned());
        }
        kept
    }

    /// Whether a connection may watch `count` additional paths whose total length is `bytes`.
    pub(super) fn has_capacity(&self, id: WatcherId, count: usize, bytes: usize) -> bool {
        let tables = self.tables.lock();
        // The connection with the most watches reaches the shared limit first.
        let left = tables.memory.watched_bytes_max().saturating_sub(tables.bytes);
        tables.watchers.get(&id).is_none_or(|watcher| {
            let paths = watcher.paths.len() + count;
            paths <= WATCHED_PATHS_MAX && watcher.bytes + bytes + paths * WATCH_BYTES <= left
        })
    }

    /// Sets a watch. Setting the same watch again has no effect.
    pub(super) fn watch(&self, id: WatcherId, path: &str, table: Table, mode: u8) {
        self.tables.lock().change(id, path, table, |modes| modes | mode);
    }

    /// Whether a connection has a watch of this kind for a path.
    pub(super) fn is_watched(&self, id: WatcherId, path: &str, kind: WatcherType) -> bool {
        let tables = self.tables.lock();
        let Some(watched) = tables.paths.get(path) else { return false };
        let data = watched.data.modes(id);
        let child = watched.child.modes(id);
        0 != match kind {
            WatcherType::Children => child & mode::STANDARD,
            WatcherType::Data => data & mode::STANDARD,
            WatcherType::Any => data | child,
            WatcherType::Persistent => data & mode::PERSISTENT,
            WatcherType::PersistentRecursive => data & mode::RECURSIVE,
        }
    }

    /// Removes a connection's watches of the given kind from a path. Returns `false` if there were
    /// none.
    pub(super) fn unwatch(&self, id: WatcherId, path: &str, kind: WatcherType) -> bool {
        let (data, child) = match kind {
            WatcherType::Children => (0, mode::STANDARD),
            WatcherType::Data => (mode::STANDARD, 0),
            WatcherType::Any => (mode::ALL, mode::ALL),
            WatcherType::Persistent => (mode::PERSISTENT, mode::PERSISTENT),
            WatcherType::PersistentRecursive => (mode::RECURSIVE, 0),
        };
        let mut tables = self.tables.lock();
        let had_data = tables.change(id, path, Table::Data, |modes| modes & !data) & data;
        let had_child = tables.change(id, path, Table::Child, |modes| modes & !child) & child;
        had_data | had_child != 0
    }

    /// Notifies each connection that has a watch on the path in `table` and has permission to read
    /// the znode. Connections in `except` are skipped. Returns all connections whose watches
    /// matched.
    fn notify_watchers(
        &self,
        table: Table,
        changed: &Change<'_>,
        except: &[WatcherId],
    ) -> Vec<WatcherId> {
        let (matched, outboxes) = {
            let mut tables = self.tables.lock();
            if tables.paths.is_empty() {
                return Vec::new();
            }
            let matched = tables.take_matching(table, changed.path);
            let notified = matched.iter().filter(|id| except.binary_search(id).is_err());
            let outboxes: Vec<Arc<Outbox>> = notified
                .filter_map(|id| tables.watchers.get(id))
                .map(|watcher| Arc::clone(&watcher.outbox))
                .collect();
            (matched, outboxes)
        };
        if !outboxes.is_empty() {
            let frame = notification(changed.zxid, changed.kind, changed.path);
            let mut count = 0;
            for outbox in outboxes {
                let notified = outbox.notify(&frame, changed);
                count += u64::from(notified.is_some());
                if let Some(session) = notified.filter(|_| changed.kind == EventType::NodeDeleted) {
                    zookeeper_log::watch_fired(changed.path, session);
                }
            }
            self.counters.notified(changed.path, count);
        }
        matched
    }

    fn node_changed(
        &self,
        path: &str,
        change: NodeChange,
        zxid: i64,
        (acl, acl_above): (&NodeAcl, Option<&NodeAcl>),
        access: &Access,
    ) {
        let changed = |kind| Change { kind, path, zxid, acl, access };
        match change {
            NodeChange::DataChanged => {
                self.notify_watchers(Table::Data, &changed(EventType::NodeDataChanged), &[]);
                return;
            }
            NodeChange::Created => {
                self.notify_watchers(Table::Data, &changed(EventType::NodeCreated), &[]);
            }
            NodeChange::Deleted => {
                let deleted = changed(EventType::NodeDeleted);
                let notified = self.notify_watchers(Table::Data, &deleted, &[]);
                self.notify_watchers(Table::Child, &deleted, &notified);
            }
        }
        if let (Some(parent), Some(acl)) = (parent(path), acl_above) {
            let kind = EventType::NodeChildrenChanged;
            self.notify_watchers(
                Table::Child,
                &Change { kind, path: parent, zxid, acl, access },
                &[],
            );
        }
    }
}

impl Sink for WatchTable {
    fn event(&self, _: Option<WatchId>, event: &Event, state: &StateMachine, _: Stamp) {
        match event {
            Event::Node { path, change, zxid, acl, acl_above, .. } => {
                let zxid = zxid.0.cast_signed();
                self.children_cache.follow(path, *change, zxid);
                self.node_changed(path, *change, zxid, (acl, acl_above.as_ref()), state.access());
            }
            Event::SessionEnded { reason: EndReason::Expired, .. } => {
                self.counters.session_expired()
            }
            _ => {}
        }
    }

    fn reply(&self, _: u64, _: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {}

    fn confirmed(&self, _: u64) {}

    fn flush(&self) {}

    fn close(&self, reason: &'static str) {
        // Events were missed: all clients reconnect and set their watches again.
        self.children_cache.forget();
        // Advance to the next even number, which means unsubscribed.
        let next = |seen: u64| Some((seen | 1).wrapping_add(1));
        let _ = self.subscription.try_update(Ordering::AcqRel, Ordering::Relaxed, next);
        for outbox in self.connections() {
            outbox.close(reason);
        }
    }
}

/// Describes a change to one znode, for sending notifications.
pub(super) struct Change<'a> {
    pub(super) kind: EventType,
    pub(super) path: &'a str,
    pub(super) zxid: i64,
    /// The znode's ACL. Only clients with read permission are notified.
    pub(super) acl: &'a NodeAcl,
    /// The access rules, which also restrict who is notified.
    pub(super) access: &'a Access,
}

/// Encodes a notification.
pub(super) fn notification(zxid: i64, kind: EventType, path: &str) -> Bytes {
    let event = WatcherEvent { kind, state: WatcherEvent::CONNECTED, path: Some(path) };
    let mut frame = BytesMut::new();
    // Encoding cannot fail, because the path arrived in a frame.
    let _ = encode_notification(zxid, &event, &mut frame);
    frame.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ancestor_path_is_looked_up_by_its_prefix_length() {
        let path = "/a/bc/d";
        let found: Vec<_> = (0..path.len()).filter_map(|length| ancestor(path, length)).collect();
        assert_eq!(found, ["/", "/a", "/a/bc"]);
        assert_eq!(parent(path), Some("/a/bc"));
        assert_eq!((0..9).find_map(|length| ancestor("", length)), None);
        assert_eq!((0..1).find_map(|length| ancestor("/", length)), None);
        // The length is not on a character boundary.
        assert_eq!((2..4).find_map(|length| ancestor("/äb", length)), None);
    }
}
