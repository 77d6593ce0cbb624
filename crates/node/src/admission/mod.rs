//! The state machine that decides whether this server may vote and grant locks. It performs no I/O.
//!
//! [`Event`]s report disk facts, probe results and applied entries. The state yields the
//! [`Permissions`], and the next work for three tasks in `members/`: a [`Step`] for `bootstrap`, a
//! [`Duty`] for `returned_cluster` and a [`Retirement`] for `retirement`.
//!
//! ```text
//! with data:    OldClusters ─▶ Copy ◀─▶ Peers ─▶ Rivals (sole voter) ─▶ Admitted
//! without data: LostLog ───────────────────────────────────────────────▶ Admitted
//! final:        Superseded, Outdated, Retired
//! ```
//!
//! # Guarantees
//!
//! - A server neither votes nor proposes client commands before its startup checks have passed.
//! - A server that knows that its cluster was replaced is never admitted afterwards.
//! - A server that has seen an old cluster running proposes no client commands until the restore
//!   grace period has restarted. [`sighting`] describes the exception.
//!
//! An admitted server without data still has to bootstrap or join a cluster ([`FirstStep`]).

mod first_start;
mod peers;
mod sighting;
#[cfg(test)]
mod tests;

use lockkeeper_core::ClusterId;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};

pub(crate) use self::first_start::{BOOTSTRAP_SERVER, FirstStep, REACHABLE_MIN, Round};
pub(crate) use self::peers::{Conflict, Peer};
use self::sighting::Sightings;
pub(crate) use self::sighting::{Duty, Progress};
use crate::{Member, NodeId};

/// What a starting server knows from its data directory and its configuration.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    /// Whether this process has created the data directory.
    pub(crate) is_new: bool,
    /// Whether the log or the snapshot contains a membership.
    pub(crate) has_data: bool,
    /// Whether the membership or the configuration names another server.
    pub(crate) has_peers: bool,
    pub(crate) is_only_voter: bool,
    /// The clusters from which this one was restored, each with its number of voters.
    pub(crate) old_clusters: Vec<(ClusterId, usize)>,
}

/// The facts that earlier processes have stored as markers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stored {
    /// The old clusters for which the grace period has yet to restart.
    pub(crate) sightings: Vec<ClusterId>,
    pub(crate) retired_by: Vec<ClusterId>,
    /// The successors whose retirement of this server an operator has undone.
    pub(crate) ignored: Vec<ClusterId>,
}

/// An input of the state machine.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// The markers have been read. This precedes all network activity.
    Loaded(Stored),
    /// The log has been recovered.
    Started(Facts),
    /// The result of [`Step::ProbeOldClusters`]. Findings arrive earlier, as `OldClusterRan`.
    OldClustersProbed,
    /// The result of [`Step::ProbeOwnAddress`].
    OwnAddressProbed { has_copy: bool },
    /// The result of [`Step::ProbePeers`], without the servers that reported no cluster.
    PeersProbed(Vec<(NodeId, Peer)>),
    /// A member of an existing cluster has contacted this server, which has no data.
    Contacted(NodeId, ClusterId),
    /// A majority of an old cluster has responded, or one of its servers has reported work.
    OldClusterRan(ClusterId),
    /// The grace period is suspended in the applied state.
    GraceSuspended,
    /// Progress of the [`Duty`] with this number.
    Progressed(u64, Progress),
    /// A successor retires this cluster. `callee` is its server, if this server made the call.
    Retired { successor: ClusterId, callee: Option<Member> },
    /// The successor has received this server's report.
    RetirementReported,
}

/// What a server may currently do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Permissions {
    /// Whether the peer port accepts handshakes.
    pub(crate) accepts_peers: bool,
    pub(crate) may_vote: bool,
    /// Whether client commands are proposed. Otherwise, they wait in the queue.
    pub(crate) may_grant: bool,
}

/// The next step of a starting server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    ProbeOldClusters,
    ProbeOwnAddress,
    ProbePeers,
    /// Start elections, or bootstrap or join a cluster.
    Participate,
    /// Do nothing.
    Wait,
    /// Exit, because the data directory lacks entries that it has acknowledged.
    ExitAsOutdated(String),
}

/// The progress of a server that has learned that its cluster is retired.
#[derive(Clone, Debug)]
pub(crate) struct Retirement {
    pub(crate) successor: ClusterId,
    pub(crate) callee: Option<Member>,
    pub(crate) is_reported: bool,
}

#[derive(Clone, Debug, Default)]
enum Phase {
    #[default]
    Recovering,
    /// A directory without entries has kept its ID, so the other servers would count its votes.
    LostLog,
    OldClusters,
    /// The peer port is closed, so a response at this server's address comes from a copy.
    Copy,
    Peers,
    /// Separately restored servers that start together detect each other only with open ports.
    Rivals,
    Admitted,
    /// Lasts until a restart, or else a restart of the successor would revive this cluster.
    Superseded,
    Outdated(String),
    Retired(Retirement),
}

/// The admission state of one server process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Admission {
    facts: Facts,
    ignored: Vec<ClusterId>,
    phase: Phase,
    conflict: Option<Conflict>,
    sightings: Sightings,
    caller: Option<(NodeId, ClusterId)>,
}

/// Returns whether `responding` servers of an old cluster could grant locks.
pub(crate) fn is_majority(responding: usize, voters: usize) -> bool {
    2 * responding > voters
}

impl Admission {
    pub(crate) fn handle(&mut self, event: Event) {
        match (event, &mut self.phase) {
            (Event::RetirementReported, Phase::Retired(it)) => it.is_reported = true,
            (Event::Retired { .. }, Phase::Retired(_)) => {}
            (Event::Retired { successor, callee }, _) => self.retire(successor, callee),
            (Event::Loaded(stored), Phase::Recovering) => self.load(stored),
            (Event::Started(facts), Phase::Recovering) => self.start(facts),
            (Event::OldClustersProbed, Phase::OldClusters) => self.phase = Phase::Copy,
            (Event::OwnAddressProbed { has_copy }, Phase::Copy) => {
                self.conflict = has_copy.then_some(Conflict::Copy);
                self.phase = if has_copy { Phase::Copy } else { Phase::Peers };
            }
            (Event::PeersProbed(peers), Phase::LostLog | Phase::Peers | Phase::Rivals) => {
                self.phase = self.check_peers(&peers);
            }
            #[cfg(feature = "mutations")]
            (Event::Contacted(..), _) if mutated(Mutation::FoundThoughCalled) => {}
            (Event::Contacted(server, cluster), _) => self.caller = Some((server, cluster)),
            (Event::OldClusterRan(old), _) => self.record_sighting(old),
            (Event::GraceSuspended, _) => self.sightings.grace_suspended(),
            (Event::Progressed(number, progress), _) => self.sightings.advance(number, progress),
            // The result of a step that is no longer current.
            _ => {}
        }
    }

    pub(crate) fn permissions(&self) -> Permissions {
        let is_admitted = matches!(self.phase, Phase::Admitted);
        Permissions {
            accepts_peers: is_admitted || matches!(self.phase, Phase::Rivals),
            may_vote: is_admitted,
            may_grant: is_admitted && self.sightings.duty().is_none(),
        }
    }

    pub(crate) fn step(&self) -> Step {
        match &self.phase {
            Phase::OldClusters => Step::ProbeOldClusters,
            Phase::Copy => Step::ProbeOwnAddress,
            Phase::LostLog | Phase::Peers | Phase::Rivals => Step::ProbePeers,
            Phase::Admitted => Step::Participate,
            Phase::Recovering | Phase::Superseded | Phase::Retired(_) => Step::Wait,
            Phase::Outdated(why) => Step::ExitAsOutdated(why.clone()),
        }
    }

    /// Returns the member of an existing cluster that contacted this server while it had no data.
    pub(crate) fn caller(&self) -> Option<(NodeId, ClusterId)> {
        self.caller
    }

    /// Returns why the latest step failed. The caller should pause before the next step.
    pub(crate) fn conflict(&self) -> Option<&Conflict> {
        self.conflict.as_ref()
    }

    /// Returns the next work for the old clusters that were seen running, and its number.
    pub(crate) fn duty(&self) -> Option<(u64, Duty)> {
        self.sightings.duty()
    }

    /// Returns the old clusters to which [`Self::duty`] refers.
    pub(crate) fn sighted(&self) -> &[ClusterId] {
        self.sightings.clusters()
    }

    /// Returns whether this server, if it leads, must keep the grace period suspended.
    pub(crate) fn must_suspend_grace(&self) -> bool {
        self.duty().is_some_and(|(_, duty)| !matches!(duty, Duty::RemoveMarkers { .. }))
    }

    /// Returns whether a restart would remember every sighting.
    pub(crate) fn are_sightings_stored(&self) -> bool {
        !matches!(self.duty(), Some((_, Duty::StoreMarkers)))
    }

    pub(crate) fn retirement(&self) -> Option<&Retirement> {
        match &self.phase {
            Phase::Retired(retirement) => Some(retirement),
            _ => None,
        }
    }

    fn load(&mut self, stored: Stored) {
        #[cfg(feature = "mutations")]
        let stored = match stored {
            it if mutated(Mutation::ForgetSighting) => Stored { sightings: Vec::new(), ..it },
            it if mutated(Mutation::ForgetRetirement) => Stored { retired_by: Vec::new(), ..it },
            it => it,
        };
        self.ignored = stored.ignored;
        stored.sightings.into_iter().for_each(|old| self.record_sighting(old));
        stored.retired_by.into_iter().for_each(|successor| self.retire(successor, None));
    }

    fn start(&mut self, facts: Facts) {
        self.phase = match facts {
            Facts { has_data: false, has_peers: true, is_new: false, .. } => Phase::LostLog,
            Facts { has_data: false, .. } => Phase::Admitted,
            #[cfg(feature = "mutations")]
            _ if mutated(Mutation::SkipOldClusterProbe) => Phase::Copy,
            _ if !facts.old_clusters.is_empty() => Phase::OldClusters,
            Facts { has_peers: true, .. } => Phase::Copy,
            Facts { has_peers: false, .. } => Phase::Admitted,
        };
        self.facts = facts;
    }

    /// Returns the phase that follows a round of probes.
    fn check_peers(&mut self, peers: &[(NodeId, Peer)]) -> Phase {
        self.conflict = None;
        if let Some(why) = peers::find_lost_entries(peers) {
            return Phase::Outdated(why.to_owned());
        }
        if matches!(self.phase, Phase::LostLog) {
            return Phase::Admitted;
        }
        let is_open = matches!(self.phase, Phase::Rivals);
        self.conflict = peers::find_conflict(peers, &self.ignored);
        let Some(Conflict::Cluster { cluster, servers, is_successor }) = self.conflict.clone()
        else {
            return if self.facts.is_only_voter && !is_open {
                Phase::Rivals
            } else {
                Phase::Admitted
            };
        };
        let mut old_clusters = self.facts.old_clusters.iter();
        if old_clusters.any(|&(old, voters)| old == cluster && is_majority(servers.len(), voters)) {
            self.record_sighting(cluster);
        }
        #[cfg(feature = "mutations")]
        let is_successor = is_successor && !mutated(Mutation::ForgetSuccessor);
        match (is_successor, is_open) {
            (true, _) => Phase::Superseded,
            (false, true) => Phase::Rivals,
            (false, false) => Phase::Copy,
        }
    }

    fn record_sighting(&mut self, old: ClusterId) {
        // A waiting server sees the same cluster in every round, and catches up only afterwards.
        if matches!(self.phase, Phase::Admitted) || !self.sightings.awaits_catch_up(old) {
            self.sightings.add(old);
        }
    }

    fn retire(&mut self, successor: ClusterId, callee: Option<Member>) {
        if !self.ignored.contains(&successor) {
            let retirement = Retirement { successor, callee, is_reported: false };
            self.phase = Phase::Retired(retirement);
        }
    }
}
