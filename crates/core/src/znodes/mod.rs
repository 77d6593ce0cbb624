//! The ZooKeeper znode tree.
//!
//! One map holds all znodes, with siblings stored together (see [`path`]), so listing children is a
//! range scan. The map is copy-on-write: cloning is immediate, and a later write copies only a few
//! pages, however many children a znode has.
//!
//! - **Three primitives.** Operations modify the map through `put`, `take` and `change`. These
//!   functions maintain the derived data: ephemeral znodes by owner, the [lock queues](queue),
//!   collectable znodes, quotas and the total size. [`mod@write`] records the changes for rollback.
//!   The caller must update the child counters of the parent znode.
//! - **Atomicity.** Operations execute in order, and each sees the effects of the previous ones. If
//!   one fails, the earlier ones are rolled back in reverse order.
//! - **Zxids.** The zxid of a change is the revision of its command.
//!
//! Znode fields match ZooKeeper exactly. So does the order of validation, which matters because
//! clients see only the first error.

mod acl;
mod commands;
mod ensemble;
mod invariants;
mod node;
mod path;
mod queue;
mod quota;
mod record;
mod types;
mod view;
mod write;

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

pub use acl::{NodeAcl, perms};
pub use ensemble::{ENSEMBLE_PATH, Listed, Listing, list_members};
pub(crate) use node::{Kind, Znode};
pub use path::check_znode_path;
pub(crate) use path::parent;
use path::{FIXED, Key, Location, ROOT};
use queue::is_queue_entry;
pub use queue::sequence_number;
pub(crate) use record::ZnodeRecord;
pub use types::{AclRef, IdRef, NodeChange, NodeKind, Stat, TreeError, TreeOp, TreeReply};
pub use view::NodeView;
pub(crate) use write::{Caller, Writer};

use crate::access::Charges;
use crate::collections::Pages;
use crate::{Revision, SessionId, Stamp};

/// The ZooKeeper znode tree. Its public methods are read-only, and only commands modify it.
#[derive(Clone, Debug)]
pub struct Tree {
    nodes: Pages<Key, Arc<Znode>>,
    /// All ephemeral znodes, grouped by owning session.
    ephemerals: Pages<(SessionId, Key), ()>,
    /// The number of ephemeral znodes per session. Sessions without any are omitted.
    owners: Pages<SessionId, usize>,
    /// The ephemeral sequential znodes, ordered by parent, sequence number and name.
    queue_entries: Pages<Key, ()>,
    /// The paths of znodes whose lock queue is non-empty or was recently emptied.
    queues: Pages<Arc<str>, ()>,
    /// The paths of znodes whose lock queue was recently emptied, oldest first.
    emptied_queues: VecDeque<Arc<str>>,
    /// The paths of all container znodes and TTL znodes.
    transient: Pages<Arc<str>, ()>,
    /// The paths that have a quota.
    quotas: Pages<Arc<str>, ()>,
    /// The total size of all paths and data in bytes.
    bytes: u64,
    /// The znodes that count towards the byte quotas of identities.
    pub(crate) charges: Charges<Arc<str>>,
}

impl Default for Tree {
    /// Returns the tree of a new cluster, which contains only the built-in znodes.
    fn default() -> Self {
        let mut tree = Self::without_root();
        for path in FIXED {
            let mut node = Znode::fixed();
            if path == ENSEMBLE_PATH {
                node.acl = NodeAcl::read_only();
                node.aversion = -1;
            }
            tree.put(Key::new(path.into()).expect("the path contains a slash"), Arc::new(node));
            if path != ROOT {
                let above =
                    Location::of(path).and_then(Location::above).expect("the znode has a parent");
                tree.adopt(above, (0, false), |_| {});
            }
        }
        tree
    }
}

impl Tree {
    /// Returns a tree without a root, as the starting point for reading a snapshot.
    pub(crate) fn without_root() -> Self {
        Self {
            nodes: Pages::default(),
            ephemerals: Pages::default(),
            owners: Pages::default(),
            queue_entries: Pages::default(),
            queues: Pages::default(),
            emptied_queues: VecDeque::new(),
            transient: Pages::default(),
            quotas: Pages::default(),
            bytes: 0,
            charges: Charges::default(),
        }
    }

    /// Returns a copy of the tree without ephemeral znodes, as if all sessions had ended.
    pub(crate) fn without_ephemerals(&self, zxid: Revision, at: Stamp) -> Self {
        let mut tree = self.clone();
        let sessions: Vec<SessionId> = tree.owners().map(|(session, _)| session).collect();
        let mut writer = Writer { tree: &mut tree, zxid, at, events: &mut Vec::new() };
        sessions.into_iter().for_each(|session| writer.end_session(session));
        tree
    }

    fn at(&self, location: Location<'_>) -> Option<&Arc<Znode>> {
        self.nodes.get(location.order()).map(|(_, node)| node)
    }

    /// Inserts a znode at an unused path. The caller must update the parent's fields.
    pub(crate) fn put(&mut self, key: Key, node: Arc<Znode>) {
        if is_queue_entry(key.name(), &node) {
            self.queue_entries.insert(key.clone(), (), queue::order(key.location()));
        }
        let copy = key.clone();
        let (location, path) = (copy.location(), copy.path());
        self.bytes += (path.len() + node.data_len()) as u64;
        if node.queue.is_listed() {
            self.queues.insert(path.clone(), (), path_order(path));
        }
        match node.kind {
            Kind::Persistent => {}
            Kind::Ephemeral(session) => {
                let order = ephemeral_order(session, location);
                self.ephemerals.insert((session, key.clone()), (), order);
                match self.owners.get_mut(session_order(session)) {
                    Some(count) => *count += 1,
                    None => drop(self.owners.insert(session, 1, session_order(session))),
                }
            }
            Kind::Container | Kind::Ttl { .. } => {
                self.transient.insert(path.clone(), (), path_order(path));
            }
        }
        if let Some(of) = quota::path_of_limits(path) {
            self.quotas.insert(of.into(), (), path_order(of));
        }
        let earlier = self.nodes.insert(key, node, location.order());
        debug_assert!(earlier.is_none(), "an inserted znode replaced an existing znode");
    }

    /// Removes a znode. The caller must update the parent's fields.
    pub(crate) fn take(&mut self, location: Location<'_>) -> (Key, Arc<Znode>) {
        let taken = self.nodes.remove(location.order());
        let (key, node) = taken.expect("the znode to remove exists");
        if is_queue_entry(key.name(), &node) {
            self.queue_entries.remove(queue::order(key.location()));
        }
        let path = key.path();
        self.bytes -= (path.len() + node.data_len()) as u64;
        if node.queue.is_listed() {
            self.queues.remove(path_order(path));
        }
        match node.kind {
            Kind::Persistent => {}
            Kind::Ephemeral(session) => {
                self.ephemerals.remove(ephemeral_order(session, key.location()));
                let count = self.owners.get_mut(session_order(session));
                let count = count.expect("the owning session has a znode count");
                *count -= 1;
                if *count == 0 {
                    self.owners.remove(session_order(session));
                }
            }
            Kind::Container | Kind::Ttl { .. } => {
                self.transient.remove(path_order(path));
            }
        }
        if let Some(of) = quota::path_of_limits(path) {
            self.quotas.remove(path_order(of));
        }
        (key, node)
    }

    /// Modifies a znode in place. `change` must not alter the znode's kind.
    pub(crate) fn change(&mut self, location: Location<'_>, change: impl FnOnce(&mut Znode)) {
        let found = self.nodes.entry(location.order());
        let (key, node) = found.expect("the znode to modify exists");
        let node = Arc::make_mut(node);
        let (bytes, queue) = (node.data_len(), node.queue);
        change(node);
        let after = node.data_len();
        self.bytes += after as u64;
        self.bytes -= bytes as u64;
        if node.queue != queue {
            let transition = node.queue.settle().map(|transition| (transition, key.path().clone()));
            self.update_queue_index(transition);
        }
        self.update_parent_data_size(location, bytes, after);
    }

    /// Updates a parent's counters for a new child with `bytes` of data. `is_queued` is true if the
    /// child joins the parent's lock queue.
    pub(crate) fn adopt(
        &mut self,
        location: Location<'_>,
        (bytes, is_queued): (usize, bool),
        change: impl FnOnce(&mut Znode),
    ) {
        let mut needs_parent_update = false;
        self.change(location, |parent| {
            parent.child_count += 1;
            parent.queue.join(is_queued);
            parent.child_summary.add(bytes);
            needs_parent_update = parent.child_summary.becomes_parent();
            change(parent);
        });
        if needs_parent_update
            && let Some(above) = location.above().filter(|_| !location.is_root())
            && let Some(node) = self.nodes.get_mut(above.order())
        {
            Arc::make_mut(node).child_summary.note_parent();
        }
    }

    /// Handles a change in the length of a znode's data. Updates the parent, which stores the total
    /// size of its children's data.
    fn update_parent_data_size(&mut self, location: Location<'_>, before: usize, after: usize) {
        if before == after || location.is_root() {
            return;
        }
        let above = location.above().and_then(|above| self.nodes.get_mut(above.order()));
        if let Some(above) = above.map(Arc::make_mut) {
            above.child_summary.add(after);
            above.child_summary.remove(before);
        }
    }

    /// Rolls a znode back to an earlier value.
    fn restore(&mut self, location: Location<'_>, mut before: Arc<Znode>) {
        let found = self.nodes.entry(location.order());
        let (key, node) = found.expect("the znode to roll back exists");
        let lengths = (node.data_len(), before.data_len());
        self.bytes += lengths.1 as u64;
        self.bytes -= lengths.0 as u64;
        if node.queue != before.queue {
            // Roll back the queue length but keep the index flags.
            let restored = &mut Arc::make_mut(&mut before).queue;
            *restored = restored.listed_as(node.queue);
            let transition = restored.settle().map(|transition| (transition, key.path().clone()));
            *node = before;
            self.update_queue_index(transition);
        } else {
            *node = before;
        }
        self.update_parent_data_size(location, lengths.0, lengths.1);
    }
}

fn path_order(sought: &str) -> impl Fn(&Arc<str>) -> Ordering {
    move |path| (**path).cmp(sought)
}

fn session_order(sought: SessionId) -> impl Fn(&SessionId) -> Ordering {
    move |session| session.cmp(&sought)
}

fn ephemeral_order(
    session: SessionId,
    location: Location<'_>,
) -> impl Fn(&(SessionId, Key)) -> Ordering {
    let order = location.order();
    move |(owner, key)| owner.cmp(&session).then_with(|| order(key))
}
