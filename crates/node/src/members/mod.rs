//! Cluster membership: bootstrap, joining, reconfiguration, peer addresses, and safety after a
//! restore.

pub(crate) mod announcement;
pub(crate) mod bootstrap;
mod conflict;
pub(crate) mod ensemble;
pub(crate) mod expected;
pub(crate) mod feature_level;
mod first_start;
mod host_port;
pub(crate) mod joining;
pub(crate) mod leadership_transfer;
pub(crate) mod listing;
mod load_placement;
pub(crate) mod membership;
pub(crate) mod minimum_level;
pub(crate) mod old_clusters;
pub(crate) mod own_address;
pub(crate) mod preferred_leader;
pub(crate) mod quorum_check;
pub(crate) mod restore_grace;
mod retirement;
pub(crate) mod returned_cluster;
mod standalone;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use self::load_placement::Load;
use self::own_address::Reachability;
use crate::commands::Proposer;
use crate::context::Context;
use crate::raft::consensus::Consensus;
use crate::raft::peer::gate::Gate;
use crate::sessions::SessionTracker;
use crate::storage::Storage;
use crate::{Defect, NodeId, Unavailable};

/// Manages the cluster membership and this server's role in it.
pub(crate) struct ClusterAdmin {
    pub(crate) context: Arc<Context>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) tracker: Arc<SessionTracker>,
    /// The reason why this server cannot participate in a cluster yet, or `None` if it is not
    /// waiting.
    pub(crate) startup_wait: Mutex<Option<String>>,
    /// Held by the leader during a membership change, and while it raises the feature level.
    pub(crate) membership_lock: Arc<tokio::sync::Mutex<()>>,
    /// A member that keeps the cluster below the [minimum level](minimum_level).
    pub(crate) outdated_member: Mutex<Option<NodeId>>,
    /// The other voters' leader priorities, as last queried while this node was the leader.
    pub(crate) priorities: Mutex<BTreeMap<NodeId, u32>>,
    /// The requests per server, as last sampled while this node was the leader.
    pub(crate) load: Mutex<Load>,
    /// The address of the peer listener. Set once during startup.
    pub(crate) peer_address: OnceLock<String>,
    /// Whether the other servers can connect to this one.
    pub(crate) reachability: Reachability,
}

impl ClusterAdmin {
    pub(crate) fn new(tracker: Arc<SessionTracker>) -> Self {
        Self {
            context: Arc::clone(&tracker.context),
            storage: Arc::clone(&tracker.consensus.storage),
            consensus: Arc::clone(&tracker.consensus),
            proposer: Arc::clone(&tracker.proposer),
            tracker,
            startup_wait: Mutex::default(),
            membership_lock: Arc::default(),
            outdated_member: Mutex::default(),
            priorities: Mutex::default(),
            load: Mutex::default(),
            peer_address: OnceLock::new(),
            reachability: Reachability::default(),
        }
    }

    fn gate(&self) -> &Gate {
        &self.consensus.contacts.gate
    }

    /// Describes what an operator or another server must do before this server can handle requests.
    /// Returns `None` if no action is needed.
    pub(crate) fn waits_for(&self) -> Option<String> {
        let stalled = || {
            let defect = self.consensus.fitness().defect()?;
            matches!(defect, Defect::Behind | Defect::LosesPackets)
                .then(|| defect.description().to_owned())
        };
        let unanswered = || {
            let what = "this server is the leader, but a majority of the voters does not respond \
                        to it: check that it can connect to their peer addresses";
            self.consensus.is_unanswered().then(|| what.to_owned())
        };
        let starting = self.startup_wait.lock().clone();
        starting
            .or_else(|| self.outdated_member.lock().map(minimum_level::advice))
            .or_else(|| own_address::waits_for(self))
            .or_else(stalled)
            .or_else(unanswered)
    }

    pub(crate) fn no_quorum(&self) -> Unavailable {
        if let Some(what) = self.waits_for() {
            return Unavailable::Waiting { what };
        }
        if *self.tracker.cut_off.borrow() {
            return Unavailable::CutOff;
        }
        let (reached, of) = self.consensus.reached();
        Unavailable::NoQuorum { reached, of }
    }
}
