//! Cluster bootstrap, and the checks that a starting server passes before it participates.
//!
//! Only server 1 bootstraps a cluster. Until it does, it has a *provisional* cluster ID, whose
//! first 8 hex digits are zero. Every other empty server fetches that ID from server 1, stores it,
//! and presents it in each handshake. Server 1 bootstraps when two conditions are met. First, all
//! listed servers present the ID in one round of probes. Second, server 1 has been reachable for
//! 1.5 s and no existing cluster has contacted it. Such contact would mean that server 1's disk is
//! lost or not mounted.
//!
//! [`crate::admission`] decides which checks a starting server needs, and evaluates them. This
//! module performs their probes.
//!
//! # Guarantees
//!
//! - One member list never bootstraps two clusters, regardless of the start order.
//! - An empty server votes only within its provisional cluster; see
//!   [`crate::raft::peer::handshake`].
//! - A waiting server reports the reason through [`ClusterAdmin::waits_for`].
//!
//! Server 1 cannot detect an existing cluster if it has no member list and no member contacts it;
//! see [`standalone`]. No server can detect a cluster whose disks are all lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use crate::admission::{Admission, Event, Facts, Peer, Step};
use crate::leadership;
use crate::members::{
    ClusterAdmin, conflict, first_start, old_clusters, retirement, returned_cluster, standalone,
};
use crate::raft::member::MemberRecord;
use crate::raft::peer::handshake::{self, ProbeResult};
use crate::storage::cluster_id::is_same_cluster;
use crate::storage::markers;
use crate::{Fault, Monotonic, NodeId};

/// A startup wait is logged if it lasts longer than this. Servers that are started together
/// normally wait for less time.
const LOGGED_AFTER: Duration = Duration::from_secs(3);

/// The initial interval between probes of the other servers.
const PAUSE: Duration = Duration::from_millis(200);

/// The maximum interval between probes of the other servers.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The members in a server's log, and the log's last index.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownMembers {
    members: BTreeMap<NodeId, String>,
    voters: BTreeSet<NodeId>,
    last_index: Option<u64>,
}

impl KnownMembers {
    /// Reads the membership from openraft. Returns `None` if openraft has stopped.
    pub(crate) async fn of(admin: &ClusterAdmin) -> Option<Self> {
        let known = admin.consensus.raft().with_raft_state(|state| {
            let membership = state.membership_state.effective().membership();
            let member = |(&id, node): (&NodeId, &MemberRecord)| (id, node.peer_address.clone());
            Self {
                members: membership.nodes().map(member).collect(),
                voters: membership.voter_ids().collect(),
                last_index: None,
            }
        });
        known.await.ok()
    }

    /// Sets the index of the last log entry.
    pub(crate) fn with_log(self, last_index: Option<u64>) -> Self {
        Self { last_index, ..self }
    }

    fn is_only_voter(&self, admin: &ClusterAdmin) -> bool {
        self.voters.iter().eq([&admin.context.config.id])
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}

/// Passes the stored markers to the admission state machine. Fails if this server is retired.
pub(crate) fn load_markers(admin: &ClusterAdmin) -> Result<(), Fault> {
    let directory = &admin.context.config.data_dir;
    let mut stored = markers::load(&*admin.context.environment.disk, directory)
        .map_err(|error| Fault::Disk(format!("{}: {error}", directory.display())))?;
    // The directory may have belonged to another cluster before.
    let old_clusters = old_clusters::all(admin);
    stored.sightings.retain(|seen| old_clusters.iter().any(|old| old.cluster == *seen));
    admin.gate().handle(Event::Loaded(stored));
    let successor = admin.gate().read(|it| Some(it.retirement()?.successor));
    successor.map_or(Ok(()), |successor| Err(Fault::Retired { successor }))
}

/// Lets a newly started server participate in its cluster once the startup checks pass. `is_fresh`
/// means that the server has never stored an entry or a vote.
pub(crate) async fn participate(admin: &Arc<ClusterAdmin>, known: KnownMembers, is_fresh: bool) {
    if standalone::is_configured(&admin.context.config) {
        admin.context.spawn(standalone::warn_when_grown(Arc::clone(admin)));
    }
    let old_clusters = old_clusters::all(admin);
    admin.gate().handle(Event::Started(Facts {
        is_new: admin.storage.identity.is_new,
        has_data: !known.is_empty(),
        has_peers: !other_servers(admin, &known).is_empty(),
        is_only_voter: known.is_only_voter(admin),
        old_clusters: old_clusters.iter().map(|old| (old.cluster, old.voters.len())).collect(),
    }));
    admin.context.spawn(returned_cluster::run(Arc::clone(admin)));
    admin.context.spawn(retirement::keep_notifying(Arc::clone(admin)));
    admin.context.spawn(retirement::exit_when_retired(Arc::clone(admin)));
    let steps = run_steps(Arc::clone(admin), known, is_fresh);
    match admin.gate().read(Admission::step) {
        Step::Participate => steps.await,
        _ => admin.context.spawn(steps),
    }
}

/// Performs the steps that the admission state machine requests.
async fn run_steps(admin: Arc<ClusterAdmin>, known: KnownMembers, is_fresh: bool) {
    let (gate, mut waiting) = (admin.gate(), Waiting::new(&admin));
    let address = known.members.get(&admin.context.config.id).map_or("", |address| address);
    loop {
        match gate.read(Admission::step) {
            Step::ProbeOldClusters => gate.handle(probe_old_clusters(&admin).await),
            Step::ProbeOwnAddress => gate.handle(probe_own_address(&admin, address).await),
            Step::ProbePeers => gate.handle(probe_peers(&admin, &known).await),
            Step::Wait => sleep(PAUSE).await,
            Step::Participate => break,
            Step::ExitAsOutdated(detail) => {
                let what =
                    format!("the data directory {}", admin.context.config.data_dir.display());
                return admin.context.fail(Fault::Corrupted { what, detail });
            }
        }
        gate.wait_until(Admission::are_sightings_stored).await;
        if let Some(found) = gate.read(|it| it.conflict().cloned()) {
            waiting.pause(conflict::describe(&admin, &found, address)).await;
        }
    }
    waiting.end();
    admin.proposer.batcher.ready.notify_one();
    open(&admin, &known, is_fresh).await;
    if known.is_empty() {
        let empty = Arc::clone(&admin);
        admin.context.spawn(async move { first_start::join_or_bootstrap(&empty).await });
    }
}

/// Enables votes and elections. After a restart, a running leader first gets time to send a
/// heartbeat.
async fn open(admin: &Arc<ClusterAdmin>, known: &KnownMembers, is_fresh: bool) {
    let is_alone = known.is_only_voter(admin);
    let delay = if is_fresh || is_alone {
        Duration::ZERO
    } else {
        let timers = admin.context.config.timers;
        timers.election_max.min(5 * timers.heartbeat)
    };
    admin.consensus.report(leadership::Event::Admitted(delay));
    if is_alone {
        // openraft fails only if the node stops.
        let _ = admin.consensus.raft().trigger().elect(false).await;
    }
}

/// Tracks a server's wait before it can participate in a cluster.
pub(super) struct Waiting<'a> {
    admin: &'a ClusterAdmin,
    since: Monotonic,
    logged: Option<String>,
    pause: Duration,
}

impl<'a> Waiting<'a> {
    pub(super) fn new(admin: &'a ClusterAdmin) -> Self {
        Self { admin, since: admin.context.now(), logged: None, pause: PAUSE }
    }

    pub(super) fn time(&self) -> Duration {
        self.admin.context.now().since(self.since)
    }

    /// Publishes the reason for waiting, logs it after a long wait, and sleeps with backoff.
    pub(super) async fn pause(&mut self, what: String) {
        if self.time() >= LOGGED_AFTER && self.logged.as_ref() != Some(&what) {
            tracing::warn!("this server is not ready: {what}");
            self.logged = Some(what.clone());
        }
        *self.admin.startup_wait.lock() = Some(what);
        sleep(self.pause).await;
        if self.time() >= LOGGED_AFTER {
            self.pause = (self.pause * 5 / 4).min(PAUSE_MAX);
        }
    }

    pub(super) fn end(self) {
        *self.admin.startup_wait.lock() = None;
        if self.logged.is_some() {
            tracing::info!("this server is no longer waiting to join its cluster");
        }
    }
}

/// Returns every `(ID, address)` pair of the other servers from the log and the member list.
fn other_servers(admin: &ClusterAdmin, known: &KnownMembers) -> BTreeSet<(NodeId, String)> {
    let members = known.members.iter().map(|(&id, address)| (id, address.clone()));
    let listed = admin
        .context
        .config
        .listed_members()
        .iter()
        .map(|member| (member.id, member.peer_address.clone()));
    let others = members.chain(listed);
    others.filter(|(id, address)| *id != admin.context.config.id && !address.is_empty()).collect()
}

async fn probe_old_clusters(admin: &ClusterAdmin) -> Event {
    let probing = async {
        if let Some(old) = old_clusters::find_running(admin).await {
            admin.gate().handle(Event::OldClusterRan(old.cluster));
        }
    };
    join(probing, retirement::notify_old_servers(admin)).await;
    Event::OldClustersProbed
}

async fn probe_own_address(admin: &ClusterAdmin, address: &str) -> Event {
    let probe = handshake::probe_cluster(&admin.consensus, admin.context.config.id, address, None);
    Event::OwnAddressProbed { has_copy: !address.is_empty() && probe.await == ProbeResult::Itself }
}

async fn probe_peers(admin: &ClusterAdmin, known: &KnownMembers) -> Event {
    let ours = admin.storage.identity.cluster();
    let last_index = known.last_index.or(Some(0));
    let (mut probes, mut peers) = (FuturesUnordered::new(), Vec::new());
    // An earlier release can have data without a cluster ID, which leaves nothing to compare.
    if ours.is_some() || known.is_empty() {
        for (id, address) in other_servers(admin, known) {
            probes.push(async move {
                (id, handshake::probe_cluster(&admin.consensus, id, &address, last_index).await)
            });
        }
    }
    while let Some((id, found)) = probes.next().await {
        match found {
            ProbeResult::Bootstrapped { cluster, is_successor, .. } => {
                let is_own = ours.is_some_and(|ours| is_same_cluster(cluster, ours));
                let other = Peer::OtherCluster { cluster, is_successor };
                peers.push((id, if is_own { Peer::OwnCluster } else { other }));
            }
            ProbeResult::StaleCopy { why } => {
                peers.push((id, Peer::ReportsLostEntries(why)));
                break;
            }
            ProbeResult::Empty(_) | ProbeResult::Itself | ProbeResult::NoResponse(_) => {}
        }
    }
    Event::PeersProbed(peers)
}
