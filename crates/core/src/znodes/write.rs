//! Execution of znode operations. Operations are validated in the same order as in ZooKeeper, and
//! are rolled back if one of them fails.

use std::borrow::Cow;
use std::sync::Arc;

use super::Tree;
use super::acl::{NodeAcl, perms};
use super::ensemble::ENSEMBLE_PATH;
use super::node::{Kind, Znode};
use super::path::{FIXED, Key, Location, ROOT, check_znode_path, last_slash};
use super::queue::is_queue_entry;
use super::quota::{self, QuotaValues};
use super::types::{AclRef, IdRef, NodeChange, NodeKind, TreeError, TreeOp, TreeReply};
use crate::access::{Access, Payer, may_use_tree, releases};
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::{
    EPHEMERALS_PER_SESSION_MAX, Event, FeatureLevel, Revision, SessionId, Stamp,
    ZNODE_DATA_BYTES_MAX, ZNODE_PATH_BYTES_MAX, ZNODE_TTL_MS_MAX,
};

/// The overhead of a znode that counts towards a byte quota.
const ZNODE_BYTES: usize = 256;

/// The client on whose behalf znode operations are executed.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub(crate) session: SessionId,
    pub(crate) ids: &'a [IdRef<'a>],
    /// Whether hard quotas are enforced. Usage is tracked in either case.
    pub(crate) enforce_quota: bool,
    /// The access rules and the client's identities, if access rules apply to the client.
    rules: Option<(&'a Access, &'a [IdRef<'a>])>,
    /// Whether the access rules allow the client to bypass znode ACLs.
    is_operator: bool,
    /// Whether the client may delete its own ephemeral znodes without an access rule.
    may_release: bool,
    /// The client, if it has a byte quota.
    payer: Option<&'a Payer>,
}

impl<'a> Caller<'a> {
    /// Creates a caller to which access rules do not apply.
    pub(crate) fn new(session: SessionId, ids: &'a [IdRef<'a>], enforce_quota: bool) -> Self {
        let (is_operator, may_release) = (false, false);
        Self { session, ids, enforce_quota, rules: None, is_operator, may_release, payer: None }
    }

    /// Makes the caller subject to the access rules, with identities `ids`.
    pub(crate) fn checked(
        self,
        access: &'a Access,
        ids: &'a [IdRef<'a>],
        level: FeatureLevel,
        payer: Option<&'a Payer>,
    ) -> Self {
        let may_release = level >= FeatureLevel::WITHDRAWN_RIGHTS;
        Self { rules: Some((access, ids)), may_release, payer, ..self }
    }
}

/// Modifies the znode tree on behalf of one command.
pub(crate) struct Writer<'a> {
    pub(crate) tree: &'a mut Tree,
    /// The command's revision.
    pub(crate) zxid: Revision,
    pub(crate) at: Stamp,
    pub(crate) events: &'a mut Vec<Event>,
}

/// The undo log of a command.
#[derive(Default)]
struct Undo {
    steps: Vec<UndoStep>,
    /// Whether undo recording is turned off. It is turned off when no later operation can fail.
    is_off: bool,
}

enum UndoStep {
    Put(Arc<str>),
    Taken(Key, Arc<Znode>),
    Changed(Arc<str>, Arc<Znode>),
}

/// The arguments of a create operation.
struct CreateArgs<'a> {
    path: &'a str,
    data: Option<&'a [u8]>,
    acl: &'a [AclRef<'a>],
    kind: NodeKind,
    sequential: bool,
}

impl Writer<'_> {
    /// Executes operations in order and atomically.
    ///
    /// # Errors
    ///
    /// Returns the index and error of the first failed operation. The tree is then unchanged, and
    /// no events are emitted.
    pub(crate) fn run(
        &mut self,
        caller: Caller<'_>,
        ops: &[TreeOp<'_>],
    ) -> Result<Vec<TreeReply>, (usize, TreeError)> {
        let events_before = self.events.len();
        let charges_before = (ops.len() > 1).then(|| self.tree.charges.clone());
        let mut undo = Undo::default();
        let mut replies = Vec::with_capacity(ops.len());
        for (index, op) in ops.iter().enumerate() {
            // A failed operation changes nothing itself, so the last operation needs no undo log.
            undo.is_off = index + 1 == ops.len();
            match self.execute(caller, op, &mut undo) {
                Ok(reply) => replies.push(reply),
                Err(error) => {
                    self.undo(undo);
                    if let Some(charges) = charges_before {
                        self.tree.charges = charges;
                    }
                    self.events.truncate(events_before);
                    return Err((index, error));
                }
            }
        }
        Ok(replies)
    }

    /// Deletes all ephemeral znodes of a session, in path order.
    pub(crate) fn end_session(&mut self, session: SessionId) {
        let mut undo = Undo { is_off: true, ..Undo::default() };
        let mut paths: Vec<Arc<str>> = self.tree.ephemerals(session).cloned().collect();
        paths.sort_unstable();
        #[cfg(feature = "mutations")]
        let paths: Vec<_> =
            paths.into_iter().skip(usize::from(mutated(Mutation::KeepEphemeral))).collect();
        for path in paths {
            self.remove(Location::of(&path).expect("a stored path is valid"), &mut undo);
        }
    }

    /// Writes the member list to its znode. A non-empty list ends with a version line that contains
    /// the zxid of this change.
    pub(crate) fn set_members(&mut self, lines: &str) {
        let location = Location::of(ENSEMBLE_PATH).expect("the path contains a slash");
        let (zxid, at) = (self.zxid, self.at);
        let data = match lines {
            "" => String::new(),
            lines => format!("{lines}version={:x}", zxid.0),
        };
        let mut undo = Undo { is_off: true, ..Undo::default() };
        self.change(location, &mut undo, |node| {
            node.data = Some(data.as_bytes().into());
            // As in ZooKeeper, the zxid versions the member list, and the znode's version is
            // unused.
            node.version = -1;
            node.mzxid = zxid;
            node.mtime = node.mtime.max(at);
        });
        let (key, node) =
            self.tree.nodes.get(location.order()).expect("the member list znode exists");
        let (path, node) = (key.path().clone(), Arc::clone(node));
        self.emit(&path, NodeChange::DataChanged, &node, None);
    }

    /// Deletes a container or TTL znode that is due for deletion.
    ///
    /// # Errors
    ///
    /// Returns [`TreeError::NoNode`] or [`TreeError::NotEmpty`], or [`TreeError::BadVersion`] if
    /// the znode is of another kind or is not due.
    pub(crate) fn collect(&mut self, path: &str) -> Result<(), TreeError> {
        let location = Location::of(path).ok_or(TreeError::NoNode)?;
        let node = self.tree.at(location).ok_or(TreeError::NoNode)?;
        if node.child_count > 0 {
            return Err(TreeError::NotEmpty);
        }
        if !node.is_collectable(self.at) {
            return Err(TreeError::BadVersion);
        }
        self.remove(location, &mut Undo { is_off: true, ..Undo::default() });
        Ok(())
    }

    fn execute(
        &mut self,
        caller: Caller<'_>,
        op: &TreeOp<'_>,
        undo: &mut Undo,
    ) -> Result<TreeReply, TreeError> {
        let is_operator = match caller.rules {
            Some((access, ids)) => match may_use_tree(access, ids, op) {
                Err(_) if caller.may_release && releases(self.tree, caller.session, op) => false,
                is_operator => is_operator?,
            },
            None => false,
        };
        let caller = Caller { is_operator, ..caller };
        match *op {
            TreeOp::Create { path, data, ref acl, kind, sequential } => {
                self.create(caller, &CreateArgs { path, data, acl, kind, sequential }, undo)
            }
            TreeOp::Delete { path, version } => self.delete(caller, path, version, undo),
            TreeOp::SetData { path, data, version } => {
                self.set_data(caller, path, data, version, undo)
            }
            TreeOp::SetAcl { path, ref acl, version } => {
                self.set_acl(caller, path, acl, version, undo)
            }
            TreeOp::Check { path, version } => {
                check_znode_path(path)?;
                let node = self.find(path)?;
                allow(node, caller, perms::READ)?;
                expect_version(node.version, version)?;
                Ok(TreeReply::Checked)
            }
            TreeOp::Fail(error) => Err(error),
        }
    }

    fn create(
        &mut self,
        caller: Caller<'_>,
        new: &CreateArgs<'_>,
        undo: &mut Undo,
    ) -> Result<TreeReply, TreeError> {
        check_ttl(new.kind)?;
        check_size(new.path, new.data)?;
        let above = parent_location(new.path)?;
        let parent = self.tree.at(above);
        // ZooKeeper reports an invalid ACL before a missing parent.
        let like = parent.map(|parent| parent.acl.clone()).unwrap_or_default();
        let acl = NodeAcl::new(new.acl, &like)?;
        let parent = parent.ok_or(TreeError::NoNode)?;
        allow(parent, caller, perms::CREATE)?;
        let path = if new.sequential {
            Cow::Owned(format!("{}{:010}", new.path, sequence_number(parent)))
        } else {
            Cow::Borrowed(new.path)
        };
        check_znode_path(&path)?;
        let location = Location::of(&path).ok_or(TreeError::BadArguments)?;
        if self.tree.at(location).is_some() {
            return Err(TreeError::NodeExists);
        }
        if parent.owner().is_some() {
            return Err(TreeError::NoChildrenForEphemerals);
        }
        if caller.enforce_quota {
            self.tree.check_quota(&path, 1, len(new.data))?;
        }
        let is_ephemeral = new.kind == NodeKind::Ephemeral;
        if is_ephemeral
            && self.tree.ephemeral_count_of(caller.session) >= EPHEMERALS_PER_SESSION_MAX
        {
            return Err(TreeError::QuotaExceeded);
        }
        let path: Arc<str> = path.as_ref().into();
        self.charge(caller, &path, new.data, &acl)?;

        let kind = Kind::of(new.kind, caller.session);
        let node = Znode::new(new.data, acl, kind, self.zxid, self.at);
        let stat = node.stat();
        self.emit(&path, NodeChange::Created, &node, Some(like));
        let key = Key::new(path.clone()).expect("a validated path contains a slash");
        let is_queued = is_queue_entry(key.name(), &node);
        undo.note(|| UndoStep::Put(path.clone()));
        self.tree.put(key, Arc::new(node));
        let zxid = self.zxid;
        self.keep(above, undo);
        let bytes = new.data.map_or(0, <[u8]>::len);
        self.tree.adopt(above, (bytes, is_queued), |parent| {
            parent.created += 1;
            parent.pzxid = zxid;
        });
        self.count_new(&path, len(new.data), undo);
        Ok(TreeReply::Created { path, stat })
    }

    fn delete(
        &mut self,
        caller: Caller<'_>,
        path: &str,
        version: i32,
        undo: &mut Undo,
    ) -> Result<TreeReply, TreeError> {
        let above = parent_location(path)?;
        if FIXED.contains(&path) {
            return Err(TreeError::BadArguments);
        }
        let parent = self.tree.at(above).ok_or(TreeError::NoNode)?;
        allow(parent, caller, perms::DELETE)?;
        let location = Location::of(path).ok_or(TreeError::NoNode)?;
        let node = self.tree.at(location).ok_or(TreeError::NoNode)?;
        expect_version(node.version, version)?;
        if node.child_count > 0 {
            return Err(TreeError::NotEmpty);
        }
        self.remove(location, undo);
        Ok(TreeReply::Deleted)
    }

    fn set_data(
        &mut self,
        caller: Caller<'_>,
        path: &str,
        data: Option<&[u8]>,
        version: i32,
        undo: &mut Undo,
    ) -> Result<TreeReply, TreeError> {
        check_znode_path(path)?;
        check_size(path, data)?;
        let node = self.find(path)?;
        allow(node, caller, perms::WRITE)?;
        let growth = len(data) - node.data_len() as i64;
        if caller.enforce_quota {
            self.tree.check_quota(path, 0, growth)?;
        }
        expect_version(node.version, version)?;
        let location = Location::of(path).expect("the znode exists");
        let (key, node) = self.tree.nodes.get(location.order()).expect("the znode exists");
        let (stored_path, acl) = (key.path().clone(), node.acl.clone());
        self.charge(caller, &stored_path, data, &acl)?;
        let (zxid, at) = (self.zxid, self.at);
        self.change(location, undo, |node| {
            node.data = data.map(Into::into);
            node.version = node.version.wrapping_add(1);
            node.mzxid = zxid;
            node.mtime = node.mtime.max(at);
        });
        self.count(path, 0, growth, undo);
        let node = Arc::clone(self.find(path)?);
        self.emit(&stored_path, NodeChange::DataChanged, &node, None);
        Ok(TreeReply::DataSet { stat: node.stat() })
    }

    fn set_acl(
        &mut self,
        caller: Caller<'_>,
        path: &str,
        list: &[AclRef<'_>],
        version: i32,
        undo: &mut Undo,
    ) -> Result<TreeReply, TreeError> {
        check_znode_path(path)?;
        let location = Location::of(path).ok_or(TreeError::BadArguments)?;
        let parent = location.above().and_then(|above| self.tree.at(above));
        let like = parent.map(|parent| parent.acl.clone()).unwrap_or_default();
        let acl = NodeAcl::new(list, &like)?;
        let node = self.find(path)?;
        allow(node, caller, perms::ADMIN)?;
        expect_version(node.aversion, version)?;
        let data = node.data.clone();
        self.charge(caller, &path.into(), data.as_deref(), &acl)?;
        self.change(location, undo, |node| {
            node.acl = acl;
            node.aversion = node.aversion.wrapping_add(1);
        });
        Ok(TreeReply::AclSet { stat: self.find(path)?.stat() })
    }

    // ----------------------------------------------------------------------------------- helpers

    fn find(&self, path: &str) -> Result<&Arc<Znode>, TreeError> {
        let location = Location::of(path).ok_or(TreeError::NoNode)?;
        self.tree.at(location).ok_or(TreeError::NoNode)
    }

    /// Charges the caller for a znode that it is about to write. This must be the last step of an
    /// operation that can fail.
    fn charge(
        &mut self,
        caller: Caller<'_>,
        path: &Arc<str>,
        data: Option<&[u8]>,
        acl: &NodeAcl,
    ) -> Result<(), TreeError> {
        let bytes = (ZNODE_BYTES + path.len() + data.map_or(0, <[u8]>::len) + acl.bytes()) as u64;
        let charges = &mut self.tree.charges;
        charges.admit(path, bytes, caller.payer).map_err(|_| TreeError::QuotaExceeded)?;
        charges.set(path, bytes, caller.payer);
        Ok(())
    }

    /// Deletes an existing znode that has no children.
    fn remove(&mut self, location: Location<'_>, undo: &mut Undo) {
        let above = location.above().expect("a deletable znode has a parent");
        let (key, node) = self.tree.take(location);
        let (path, bytes) = (key.path().clone(), node.data_len() as i64);
        self.tree.charges.remove(&path);
        let (was_queued, zxid) = (is_queue_entry(key.name(), &node), self.zxid);
        let mut acl_above = None;
        self.change(above, undo, |parent| {
            parent.child_count -= 1;
            parent.queue.leave(was_queued);
            parent.child_summary.remove(node.data_len());
            parent.pzxid = zxid;
            acl_above = Some(parent.acl.clone());
        });
        self.emit(&path, NodeChange::Deleted, &node, acl_above);
        undo.note(|| UndoStep::Taken(key, node));
        self.count(&path, -1, -bytes, undo);
    }

    fn change(&mut self, location: Location<'_>, undo: &mut Undo, change: impl FnOnce(&mut Znode)) {
        self.keep(location, undo);
        self.tree.change(location, change);
    }

    /// Saves a znode's current value in the undo log before it is modified.
    fn keep(&self, location: Location<'_>, undo: &mut Undo) {
        if !undo.is_off {
            let (key, node) = self.tree.nodes.get(location.order()).expect("the znode exists");
            undo.steps.push(UndoStep::Changed(key.path().clone(), Arc::clone(node)));
        }
    }

    /// Updates quota usage for a new znode. If the new znode is the `zookeeper_stats` znode of a
    /// quota, this also initializes its data.
    fn count_new(&mut self, path: &str, bytes: i64, undo: &mut Undo) {
        if let Some(of) = quota::path_of_stats(path) {
            let (count, bytes) = self.tree.sum_below(of);
            let location = Location::of(path).expect("a created znode's path is valid");
            self.change(location, undo, |node| node.data = Some(QuotaValues::text(count, bytes)));
        }
        self.count(path, 1, bytes, undo);
    }

    /// Adds `count` znodes and `bytes` of data to the usage of the nearest quota at or above
    /// `path`, if there is such a quota.
    fn count(&mut self, path: &str, count: i64, bytes: i64, undo: &mut Undo) {
        let Some(of) = self.tree.quota_above(path) else { return };
        let stats = quota::stats(of);
        let location = Location::of(&stats).expect("the path contains a slash");
        let Some(node) = self.tree.at(location) else { return };
        let now = QuotaValues::read(node.data.as_deref());
        let text =
            QuotaValues::text(now.count.saturating_add(count), now.bytes.saturating_add(bytes));
        self.change(location, undo, |node| node.data = Some(text));
    }

    fn emit(
        &mut self,
        path: &Arc<str>,
        change: NodeChange,
        node: &Znode,
        acl_above: Option<NodeAcl>,
    ) {
        self.events.push(Event::Node {
            path: path.clone(),
            change,
            session: node.owner(),
            zxid: self.zxid,
            czxid: node.czxid,
            ctime: node.ctime,
            acl: node.acl.clone(),
            acl_above,
        });
    }

    fn undo(&mut self, undo: Undo) {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::KeepHalfOfMulti) {
            return;
        }
        for step in undo.steps.into_iter().rev() {
            match step {
                UndoStep::Put(path) => {
                    self.tree.take(Location::of(&path).expect("a path in the undo log is valid"));
                }
                UndoStep::Taken(key, node) => self.tree.put(key, node),
                UndoStep::Changed(path, before) => {
                    let location = Location::of(&path).expect("a path in the undo log is valid");
                    self.tree.restore(location, before);
                }
            }
        }
    }
}

impl Undo {
    fn note(&mut self, step: impl FnOnce() -> UndoStep) {
        if !self.is_off {
            self.steps.push(step());
        }
    }
}

fn allow(node: &Znode, caller: Caller<'_>, perms: i32) -> Result<(), TreeError> {
    let is_allowed = caller.is_operator || node.acl.allows(caller.ids, perms);
    if is_allowed { Ok(()) } else { Err(TreeError::NoAuth) }
}

fn expect_version(current: i32, version: i32) -> Result<(), TreeError> {
    if version == -1 || version == current { Ok(()) } else { Err(TreeError::BadVersion) }
}

fn check_ttl(kind: NodeKind) -> Result<(), TreeError> {
    match kind {
        NodeKind::Ttl { ms } if !(1..=ZNODE_TTL_MS_MAX).contains(&ms) => {
            Err(TreeError::BadArguments)
        }
        _ => Ok(()),
    }
}

fn check_size(path: &str, data: Option<&[u8]>) -> Result<(), TreeError> {
    let is_small = path.len() <= ZNODE_PATH_BYTES_MAX
        && data.is_none_or(|data| data.len() <= ZNODE_DATA_BYTES_MAX);
    if is_small { Ok(()) } else { Err(TreeError::BadArguments) }
}

/// Returns the location of the parent of `path`, without fully validating the path.
fn parent_location(path: &str) -> Result<Location<'_>, TreeError> {
    let slash = last_slash(path).ok_or(TreeError::BadArguments)?;
    if path.as_bytes().contains(&0) {
        return Err(TreeError::BadArguments);
    }
    let parent = if slash == 0 { ROOT } else { &path[..slash] };
    Location::of(parent).ok_or(TreeError::NoNode)
}

/// Returns the sequence number for the next sequential child of `parent`. This is the number of
/// children of any kind that have ever been created under `parent`. The number wraps around to
/// negative values, as documented by ZooKeeper.
#[expect(clippy::cast_possible_truncation, reason = "sequence numbers wrap, as in ZooKeeper")]
fn sequence_number(parent: &Znode) -> i32 {
    #[cfg(feature = "mutations")]
    if mutated(Mutation::ReuseNumbers) {
        return i32::try_from(parent.child_count).unwrap_or_default();
    }
    parent.created as i32
}

fn len(data: Option<&[u8]>) -> i64 {
    data.map_or(0, |data| data.len() as i64)
}
