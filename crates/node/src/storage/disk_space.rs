//! Tracks free disk space across the cluster and rejects new work when it is low.
//!
//! Every node's log grows with the commands of all nodes. A node therefore rejects new work if the
//! leader's disk is nearly full, or if the voters with enough space are not a majority. Followers
//! report their status to the leader, which sends back its decision over the forwarding connection
//! (`node/follower.rs`). Each message remains valid until the next.
//!
//! The leader still accepts batches that a follower queued before it received the decision, since
//! they may release locks. These batches use the reserved disk space, and total at most
//! [`NodeConfig::queue_bytes_max`] per node. A follower accepts all appends. If they exhaust its
//! reserve, the follower stops with a disk error and the cluster continues without it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lockkeeper_core::{Command, ConsulCommand, ConsulVerb, KeyOp, Request, TreeOp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{NodeConfig, NodeId, Unavailable};

/// Describes a disk whose free space has fallen below the configured minimum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shortage {
    /// The node that is low on disk space.
    pub(crate) node: NodeId,
    pub(crate) free_bytes: u64,
}

/// Tracks low disk space on this node, its leader and its followers.
pub(crate) struct DiskSpace {
    /// Free bytes on this node's own disk, as last checked.
    free_bytes: AtomicU64,
    /// Set if this node is low on disk space.
    own: watch::Sender<Option<Shortage>>,
    /// The followers that are low on disk space.
    followers: Mutex<BTreeMap<NodeId, Shortage>>,
    /// The leader's decision, which replaces `own` and `followers`. `None` on the leader itself.
    from_leader: Mutex<Option<Option<Shortage>>>,
    /// The shortage that makes this node reject new work. Also sent to its followers.
    reason: watch::Sender<Option<Shortage>>,
    /// Whether `reason` is set. Lets most requests avoid taking a lock.
    is_refusing: AtomicBool,
}

impl DiskSpace {
    /// Creates the tracker with this node's initial free disk space.
    pub(crate) fn new(config: &NodeConfig, free_bytes: u64) -> Self {
        let own = shortage(config, free_bytes);
        Self {
            free_bytes: AtomicU64::new(free_bytes),
            own: watch::Sender::new(own),
            followers: Mutex::default(),
            from_leader: Mutex::default(),
            reason: watch::Sender::new(own),
            is_refusing: AtomicBool::new(own.is_some()),
        }
    }

    /// Checks whether a new command may be queued.
    ///
    /// # Errors
    ///
    /// [`Unavailable::DiskFull`].
    pub(crate) fn admits(&self, command: &Command<'_>) -> Result<(), Unavailable> {
        if !self.is_refusing.load(Ordering::Relaxed) || frees(command) {
            return Ok(());
        }
        self.unavailability().map_or(Ok(()), Err)
    }

    /// Returns the error for new work if disk space is low.
    pub(crate) fn unavailability(&self) -> Option<Unavailable> {
        let shortage = self.is_refusing().then(|| *self.reason.borrow()).flatten();
        shortage.map(|Shortage { node, free_bytes }| Unavailable::DiskFull { node, free_bytes })
    }

    /// Free bytes on this node's own disk, as last checked.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether `node` is low on space. Only a leader knows this about other nodes.
    pub(crate) fn is_low(&self, node: NodeId) -> bool {
        let own = *self.own.borrow();
        own.is_some_and(|own| own.node == node) || self.followers.lock().contains_key(&node)
    }

    pub(crate) fn is_refusing(&self) -> bool {
        self.is_refusing.load(Ordering::Relaxed)
    }

    /// Subscribes to this node's disk status, which is reported to the leader.
    pub(crate) fn own(&self) -> watch::Receiver<Option<Shortage>> {
        self.own.subscribe()
    }

    /// Subscribes to the effective disk status, which is sent to the followers.
    pub(crate) fn reason(&self) -> watch::Receiver<Option<Shortage>> {
        self.reason.subscribe()
    }
}

fn shortage(config: &NodeConfig, free_bytes: u64) -> Option<Shortage> {
    let is_short = free_bytes < config.free_space_bytes_min;
    is_short.then_some(Shortage { node: config.id, free_bytes })
}

impl DiskSpace {
    /// Updates the free bytes of this node's disk.
    pub(crate) fn set_own(&self, config: &NodeConfig, free_bytes: u64, voters: Voters<'_>) {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        let shortage = shortage(config, free_bytes);
        self.own.send_if_modified(|own| std::mem::replace(own, shortage) != shortage);
        self.update(voters);
    }

    /// Records a follower's disk status.
    pub(crate) fn set_follower(&self, node: NodeId, free_bytes: Option<u64>, voters: Voters<'_>) {
        {
            let mut followers = self.followers.lock();
            match free_bytes {
                Some(free_bytes) => followers.insert(node, Shortage { node, free_bytes }),
                None => followers.remove(&node),
            };
        }
        self.update(voters);
    }

    /// Records the disk status sent by the leader. Former followers no longer report to this node,
    /// so their reports are discarded.
    pub(crate) fn set_from_leader(&self, shortage: Option<Shortage>, voters: Voters<'_>) {
        self.followers.lock().clear();
        *self.from_leader.lock() = Some(shortage);
        self.update(voters);
    }

    /// Discards the previous leader's decision when this node becomes the leader.
    pub(crate) fn begin_leading(&self, voters: Voters<'_>) {
        *self.from_leader.lock() = None;
        self.update(voters);
    }

    fn update(&self, voters: Voters<'_>) {
        let own = *self.own.borrow();
        let from_leader = *self.from_leader.lock();
        let reason =
            from_leader.unwrap_or_else(|| own.or_else(|| self.find_critical_follower(voters)));
        let was = *self.reason.borrow();
        self.reason.send_if_modified(|now| std::mem::replace(now, reason) != reason);
        self.is_refusing.store(reason.is_some(), Ordering::Relaxed);
        match reason {
            Some(Shortage { node, free_bytes }) if was.map(|was| was.node) != Some(node) => {
                tracing::error!(
                    node,
                    free_bytes,
                    "the log disk is nearly full: rejecting new work"
                );
            }
            None if was.is_some() => {
                tracing::info!("the leader and a majority have disk space: accepting new work");
            }
            _ => {}
        }
    }

    /// If the voters with enough disk space are not a majority, returns the shortage of one
    /// follower that is low on space.
    fn find_critical_follower(&self, voters: Voters<'_>) -> Option<Shortage> {
        let followers = self.followers.lock();
        if followers.is_empty() {
            return None;
        }
        let voters = voters()?;
        let short: Vec<_> = voters.iter().filter_map(|voter| followers.get(voter)).collect();
        let is_majority = 2 * (voters.len() - short.len()) > voters.len();
        short.first().filter(|_| !is_majority).map(|&&shortage| shortage)
    }
}

/// A callback that returns the current voters, or `None` before Raft has started. It is called only
/// if a follower is low on disk space.
pub(crate) type Voters<'a> = &'a dyn Fn() -> Option<Vec<NodeId>>;

/// Returns whether a command frees resources, and is therefore accepted even when disk space is
/// low.
pub(crate) fn frees(command: &Command<'_>) -> bool {
    match command {
        Command::Request { request, .. } => match request {
            Request::Release { .. }
            | Request::Cancel { .. }
            | Request::UndoAndCancel { .. }
            | Request::EndOnce { .. }
            | Request::EndAndRelease { .. } => true,
            Request::Acquire { .. }
            | Request::AcquireAndBegin { .. }
            | Request::Reenter { .. }
            | Request::BeginOnce { .. }
            | Request::BeginRun { .. } => false,
        },
        Command::EndSession { .. }
        | Command::ReleaseAndClose { .. }
        | Command::AbandonOpening { .. }
        | Command::RevokeSession { .. }
        | Command::RevokeHold { .. }
        | Command::Revoke { .. }
        | Command::ResumeSession { .. }
        | Command::MoveSession { .. }
        | Command::CollectNode { .. }
        | Command::EndSilence
        | Command::NoteSilence { .. }
        | Command::RenewSilence { .. }
        | Command::GrantPending
        | Command::PassTime { .. }
        | Command::ForgetOnce { .. }
        | Command::ResolveOnce { .. }
        | Command::SetOnceLimit { .. }
        | Command::TrustOnce
        | Command::SetAccess { .. }
        | Command::CompactKeys { .. }
        | Command::SweepKeys
        | Command::SetKeyServer { .. }
        | Command::SetKeyAlarm { .. }
        | Command::ChangeKeyUsers(_)
        | Command::RevokeLease { .. } => true,
        Command::Consul(ConsulCommand::Transaction(ops)) => ops
            .iter()
            .all(|op| !matches!(op.verb, ConsulVerb::Set | ConsulVerb::Cas | ConsulVerb::Lock)),
        Command::Consul(command) => !matches!(command, ConsulCommand::CreateSession(_)),
        Command::Checked { .. } | Command::AsKeyUser { .. } => {
            command.inner().is_some_and(|inner| frees(&inner))
        }
        Command::Tree { ops, .. } => {
            ops.iter().all(|op| matches!(op, TreeOp::Delete { .. } | TreeOp::Check { .. }))
        }
        Command::Keys(txn) => txn
            .then
            .iter()
            .chain(&txn.otherwise)
            .all(|op| matches!(op, KeyOp::Delete { .. } | KeyOp::Select(_))),
        Command::OpenSession { .. }
        | Command::OpenAndRequest { .. }
        | Command::GrantLease { .. }
        | Command::FoundCluster { .. }
        | Command::RaiseRevision { .. }
        | Command::RewindTime
        | Command::RaiseFeatureLevel { .. }
        | Command::Part(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_leader_ignores_the_reports_of_its_followers() {
        let space = DiskSpace::new(&NodeConfig::new(1, "data".into()), u64::MAX);
        let voters = || Some(vec![1, 2]);
        space.set_follower(2, Some(0), &voters);
        assert!(space.is_refusing());
        space.set_from_leader(None, &voters);
        assert!(!space.is_refusing());
        // A report may still arrive on a connection of the old term.
        space.set_follower(2, Some(0), &voters);
        assert!(!space.is_refusing());
        space.set_from_leader(None, &voters);
        space.begin_leading(&voters);
        assert!(!space.is_refusing());
    }
}
