//! Invariant checks for the znode tree.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::acl::bytes;
use super::node::{Kind, Znode};
use super::path::{FIXED, Key, Location, ROOT, check_znode_path};
use super::{Tree, ephemeral_order, path_order, quota, session_order};
use crate::{
    EPHEMERALS_PER_SESSION_MAX, Revision, Stamp, ZNODE_ACL_BYTES_MAX, ZNODE_DATA_BYTES_MAX,
    ZNODE_TTL_MS_MAX,
};

/// The highest valid value of the counter of children that a znode has ever had. Higher values
/// indicate corruption and could overflow when incremented.
const CREATED_MAX: u64 = 1 << 62;

/// The totals collected while scanning all znodes.
#[derive(Default)]
struct Counted {
    nodes: usize,
    /// The number of znodes whose stored child count is nonzero. It must equal the number of groups
    /// of siblings that the scan finds.
    parents: usize,
    sibling_groups: usize,
    ephemerals: usize,
    queue_entries: usize,
    queues: usize,
    transient: usize,
    quotas: usize,
    bytes: u64,
}

/// The totals for the children of one znode.
#[derive(Default)]
struct Siblings {
    count: u32,
    /// The total size of the children's data in bytes.
    bytes: u64,
    has_parents: bool,
}

impl Tree {
    /// Checks all tree invariants except those that involve sessions.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violated invariant.
    pub(crate) fn check(&self, revision: Revision, timestamp: Stamp) -> Result<(), String> {
        for path in FIXED {
            let node = Location::of(path).and_then(|location| self.at(location));
            let is_fixed = node.is_some_and(|node| node.kind == Kind::Persistent);
            ensure(is_fixed, &format!("built-in znode {path} is missing or not persistent"))?;
        }
        let exists = |path: &Arc<str>, _| self.node(path).is_some();
        ensure(self.charges.is_consistent(exists), "a charge for a znode is wrong")?;
        let mut counted = Counted::default();
        let mut previous: Option<&Key> = None;
        // Children of parents with the same path hash are interleaved.
        let mut sibling_groups = BTreeMap::new();
        for (key, node) in self.nodes.iter() {
            let location = key.location();
            let with_path = |violation: String| format!("znode {:?}: {violation}", key.path());
            let is_ordered = previous.is_none_or(|previous| previous.location() < location);
            ensure(is_ordered, "znodes are not in order")?;
            if previous.is_some_and(|previous| !location.has_same_parent_hash(previous)) {
                self.check_sibling_groups(&mut sibling_groups, &mut counted)?;
            }
            previous = Some(key);
            self.check_node(key, node, &mut counted).map_err(with_path)?;
            check_zxids_and_times(node, revision, timestamp).map_err(with_path)?;
            if !location.is_root() {
                let siblings = sibling_groups.entry(location.parent).or_default();
                siblings.count += 1;
                siblings.bytes += node.data_len() as u64;
                siblings.has_parents |= node.child_count > 0;
            }
        }
        self.check_sibling_groups(&mut sibling_groups, &mut counted)?;
        self.check_counts(&counted)
    }

    fn check_node(&self, key: &Key, node: &Znode, counted: &mut Counted) -> Result<(), String> {
        let path = key.path();
        ensure(check_znode_path(path).is_ok(), "the path is invalid")?;
        ensure(self.at(key.location()).is_some(), "a lookup of the path fails")?;
        ensure(node.data_len() <= ZNODE_DATA_BYTES_MAX, "the data exceeds the size limit")?;
        ensure(bytes(node.acl.iter()) <= ZNODE_ACL_BYTES_MAX, "the ACL is too long")?;
        counted.nodes += 1;
        counted.bytes += (path.len() + node.data_len()) as u64;
        counted.parents += usize::from(node.child_count > 0);
        counted.queues += usize::from(node.queue.is_listed());
        match node.kind {
            Kind::Persistent => {}
            Kind::Ephemeral(session) => {
                counted.ephemerals += 1;
                ensure(node.child_count == 0, "an ephemeral znode has children")?;
                let known = self.ephemerals.get(ephemeral_order(session, key.location()));
                ensure(known.is_some(), "the znode is missing from the ephemeral index")?;
            }
            Kind::Container | Kind::Ttl { .. } => {
                counted.transient += 1;
                let known = self.transient.get(path_order(path));
                ensure(known.is_some(), "the znode is missing from the container and TTL index")?;
            }
        }
        if let Some(is_known) = self.is_in_queue_index(key, node) {
            counted.queue_entries += 1;
            ensure(is_known, "the znode is missing from its lock queue")?;
        }
        if let Kind::Ttl { ms } = node.kind {
            ensure((1..=ZNODE_TTL_MS_MAX).contains(&ms), "the TTL is out of range")?;
        }
        if let Some(of) = quota::path_of_limits(path) {
            counted.quotas += 1;
            ensure(self.quotas.get(path_order(of)).is_some(), "the quota is not indexed")?;
        }
        // The built-in children are not included in the creation count.
        let fixed = match &**path {
            ROOT => 1,
            "/zookeeper" => 2,
            _ => 0,
        };
        let most = node.created.saturating_add(fixed);
        ensure(node.created <= CREATED_MAX, "the child creation count is out of range")?;
        ensure(u64::from(node.child_count) <= most, "the child count exceeds the creation count")
    }

    /// Compares the totals of each sibling group with the counters stored in its parent.
    fn check_sibling_groups(
        &self,
        sibling_groups: &mut BTreeMap<&str, Siblings>,
        counted: &mut Counted,
    ) -> Result<(), String> {
        while let Some((path, siblings)) = sibling_groups.pop_first() {
            counted.sibling_groups += 1;
            let location = Location::of(if path.is_empty() { ROOT } else { path });
            let parent = location.and_then(|location| self.at(location));
            let parent = parent.ok_or_else(|| format!("the parent {path:?} is missing"))?;
            ensure(parent.owner().is_none(), &format!("{path:?} is ephemeral and has children"))?;
            let is_counted = parent.child_count == siblings.count;
            ensure(is_counted, &format!("the child count of {path:?} is wrong"))?;
            let is_counted = parent.child_summary.bytes() == siblings.bytes;
            ensure(is_counted, &format!("the child data size of {path:?} is wrong"))?;
            let is_known = parent.child_summary.has_parents() || !siblings.has_parents;
            ensure(is_known, "a znode's grandchildren flag is not set")?;
        }
        Ok(())
    }

    fn check_counts(&self, counted: &Counted) -> Result<(), String> {
        ensure(counted.sibling_groups == counted.parents, "the number of parent znodes is wrong")?;
        let is_counted = counted.nodes == self.nodes.len()
            && counted.ephemerals == self.ephemerals.len()
            && counted.queue_entries == self.queue_entries.len()
            && counted.transient == self.transient.len()
            && counted.quotas == self.quotas.len()
            && counted.bytes == self.bytes;
        ensure(is_counted, "a znode index size or the total data size is wrong")?;
        let mut owned = 0;
        for (&session, &count) in self.owners.iter() {
            let is_counted = count > 0 && self.ephemerals(session).count() == count;
            ensure(is_counted, "a session's ephemeral znode count is wrong")?;
            ensure(count <= EPHEMERALS_PER_SESSION_MAX, "too many ephemeral znodes")?;
            ensure(self.owners.get(session_order(session)).is_some(), "an owner lookup fails")?;
            owned += count;
        }
        ensure(owned == counted.ephemerals, "a session is missing from the owner index")?;
        let mut queue_entries = 0;
        for (path, count) in self.lines("") {
            let is_counted = count > 0 && self.line(path).count() == count;
            ensure(is_counted, "a lock queue length is wrong")?;
            queue_entries += count;
        }
        let is_known =
            queue_entries == counted.queue_entries && counted.queues == self.queues.len();
        ensure(is_known, "a lock queue is missing from the index")
    }
}

fn check_zxids_and_times(node: &Znode, revision: Revision, timestamp: Stamp) -> Result<(), String> {
    let newest = node.czxid.max(node.mzxid).max(node.pzxid);
    ensure(newest <= revision, "a zxid is ahead of the revision")?;
    let is_first = node.czxid <= node.mzxid && node.czxid <= node.pzxid;
    ensure(is_first, "the znode was modified before it was created")?;
    let is_past = node.ctime <= node.mtime && node.mtime <= timestamp;
    ensure(is_past, "the znode was created or modified after the latest timestamp")
}

fn ensure(holds: bool, violation: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(violation.to_owned()) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::test_support::{A, busy_state};

    type Corruption = (fn(&mut Tree), &'static str);

    /// Test cases. Each pairs a function that breaks one invariant with a fragment of the expected
    /// error message.
    const CORRUPTIONS: &[Corruption] = &[
        (|tree| change(tree, "/own", increment_child_count), "is wrong"),
        (|tree| change(tree, "/own/brief", increment_child_count), "grandchildren flag"),
        (|tree| change(tree, "/queue", |node| node.created = 1), "exceeds the creation count"),
        (
            |tree| change(tree, "/queue", |node| node.created = u64::MAX),
            "creation count is out of range",
        ),
        (|tree| change(tree, "/own", |node| node.czxid.0 = 1 << 40), "ahead of the revision"),
        (|tree| change(tree, "/own", |node| node.pzxid.0 = 1), "before it was created"),
        (|tree| change(tree, "/own", |node| node.mtime.0 = 1 << 40), "after the latest timestamp"),
        (
            |tree| change(tree, "/own", |node| node.kind = Kind::Container),
            "container and TTL index",
        ),
        (|tree| change(tree, "/own/brief", |node| node.kind = Kind::Persistent), "index size"),
        (|tree| change(tree, "/own/brief", |node| node.kind = Kind::Ttl { ms: 0 }), "out of range"),
        (|tree| change(tree, "/own", |node| node.kind = Kind::Ephemeral(A)), "has children"),
        (|tree| change(tree, "/zookeeper", |node| node.kind = Kind::Container), "not persistent"),
        (|tree| tree.bytes += 1, "total data size is wrong"),
        (|tree| drop(tree.quotas.remove(path_order("/own"))), "the quota is not indexed"),
        (|tree| _ = tree.owners.remove(session_order(A)), "missing from the owner index"),
        (|tree| *tree.owners.get_mut(session_order(A)).unwrap() += 1, "a session's ephemeral"),
        (
            |tree| drop(tree.queues.remove(path_order("/queue"))),
            "a lock queue is missing from the index",
        ),
        (
            |tree| change(tree, "/queue", |node| node.queue.join(true)),
            "a lock queue length is wrong",
        ),
        (
            |tree| change(tree, "/queue", |node| node.child_summary.add(1)),
            "child data size of \"/queue\"",
        ),
        (remove_from_queue, "the znode is missing from its lock queue"),
        (remove_parent, "the parent \"/own\" is missing"),
        (|tree| put(tree, "/own/b//c"), "the path is invalid"),
        (|tree| put(tree, "/queue/lock-0000000000/x"), "is ephemeral and has children"),
    ];

    #[test]
    fn check_reports_each_corrupted_invariant() {
        let state = busy_state();
        state.check().unwrap();
        for (corrupt, expected) in CORRUPTIONS {
            let mut tree = state.tree.clone();
            corrupt(&mut tree);
            let violation = tree.check(state.revision, state.timestamp).expect_err(expected);
            assert!(violation.contains(expected), "expected {expected:?}, got {violation:?}");
        }
        assert!(
            state.tree.check(state.revision, state.timestamp).is_ok(),
            "modifying a clone changed the original"
        );
    }

    fn change(tree: &mut Tree, path: &str, change: impl FnOnce(&mut Znode)) {
        tree.change(Location::of(path).unwrap(), change);
    }

    fn increment_child_count(node: &mut Znode) {
        node.created += 1;
        node.child_count += 1;
    }

    fn put(tree: &mut Tree, path: &str) {
        tree.put(Key::new(path.into()).unwrap(), Arc::new(Znode::fixed()));
    }

    fn remove_from_queue(tree: &mut Tree) {
        let first = tree.line("/queue").next().unwrap().clone();
        tree.queue_entries.remove(super::super::queue::order(Location::of(&first).unwrap()));
    }

    fn remove_parent(tree: &mut Tree) {
        let (_, own) = tree.take(Location::of("/own").unwrap());
        change(tree, "/", |root| {
            root.child_count -= 1;
            root.child_summary.remove(own.data_len());
        });
    }
}
