//! Cluster bootstrap, and the checks that a starting server passes before it participates.
//!
//! Only server 1 bootstraps a cluster. Until it does, it has a *provisional* cluster ID, whose
//! first 8 hex digits are zero. Every other empty server fetches that ID from server 1, stores it,
//! and presents it in each handshake. Server 1 bootstraps when two conditions are met. First, all
//! listed servers present the ID in one round of probes. Second, server 1 has been reachable for
//! 1.5 s and no existing cluster has contacted it. Such contact would mean that server 1's disk is
//! lost or not mounted.
//!
//! A server that has data queries the cluster IDs of the other known servers before it opens its
//! peer port. If more of those servers belong to another cluster than to this server's cluster,
//! this server's data is outdated and it keeps waiting. If that cluster was restored from this
//! server's cluster, the wait never ends, or a restart of the restored servers would revive the old
//! cluster.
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
use futures_util::stream::FuturesUnordered;
use lockkeeper_core::ClusterId;
use tokio::time::sleep;

use crate::leadership::Event;
use crate::members::{ClusterAdmin, first_start, old_clusters, returned_cluster, standalone};
use crate::raft::member::MemberRecord;
use crate::raft::peer::handshake::{self, ProbeResult};
use crate::storage::cluster_id::is_same_cluster;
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

/// Lets a newly started server participate in its cluster once the startup checks pass. `is_fresh`
/// means that the server has never stored an entry or a vote.
pub(crate) async fn participate(admin: &Arc<ClusterAdmin>, known: KnownMembers, is_fresh: bool) {
    if standalone::is_configured(&admin.context.config) {
        admin.context.spawn(standalone::warn_when_grown(Arc::clone(admin)));
    }
    let has_peers = !other_servers(admin, &known).is_empty();
    if known.is_empty() && has_peers && !admin.storage.identity.is_new {
        let restarted = Arc::clone(admin);
        admin.context.spawn(async move {
            if let Some(why) = find_lost_log(&restarted, &known).await {
                return stop_as_outdated(&restarted, why);
            }
            open(&restarted, &known, is_fresh).await;
            first_start::join_or_bootstrap(&restarted).await;
        });
    } else if known.is_empty() {
        open(admin, &known, is_fresh).await;
        let beginning = Arc::clone(admin);
        admin.context.spawn(async move { first_start::join_or_bootstrap(&beginning).await });
    } else if !has_peers && old_clusters::all(admin).is_empty() {
        open(admin, &known, is_fresh).await;
    } else {
        let rejoining = Arc::clone(admin);
        admin.context.spawn(async move {
            returned_cluster::detect(&rejoining).await;
            await_own_cluster(&rejoining, &known).await;
            if known.is_only_voter(&rejoining) {
                await_no_rival_cluster(&rejoining, &known).await;
            }
            open(&rejoining, &known, is_fresh).await;
        });
    }
}

/// Opens the peer port. After a restart, votes and elections are enabled once a running leader has
/// had time to send a heartbeat.
async fn open(admin: &Arc<ClusterAdmin>, known: &KnownMembers, is_fresh: bool) {
    let is_alone = known.is_only_voter(admin);
    let delay = if is_fresh || is_alone {
        Duration::ZERO
    } else {
        let timers = admin.context.config.timers;
        timers.election_max.min(5 * timers.heartbeat)
    };
    admin.consensus.report(Event::Admitted(delay));
    admin.consensus.contacts.is_open.send_replace(true);
    if is_alone {
        // openraft fails only if the node stops.
        let _ = admin.consensus.raft().trigger().elect(false).await;
    }
}

/// The reason why a server with data may not participate in its cluster.
enum Conflict {
    /// Ends when the other cluster's servers stop.
    Current(String),
    /// Lasts until this server is restarted.
    Final(String),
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

    /// Like [`Self::pause`], but never returns if the conflict is final.
    async fn pause_for(&mut self, conflict: Conflict) {
        match conflict {
            Conflict::Current(what) => self.pause(what).await,
            Conflict::Final(what) => loop {
                self.pause(what.clone()).await;
            },
        }
    }

    pub(super) fn end(self) {
        *self.admin.startup_wait.lock() = None;
        if self.logged.is_some() {
            tracing::info!("this server is no longer waiting to join its cluster");
        }
    }
}

/// Waits until a server with existing data may participate in its cluster.
async fn await_own_cluster(admin: &Arc<ClusterAdmin>, known: &KnownMembers) {
    let mut waiting = Waiting::new(admin);
    let others = other_servers(admin, known);
    loop {
        if let Some(why) = find_copy(admin, known).await {
            waiting.pause(why).await;
        } else if let Err(conflict) = check_other_clusters(admin, known, &others).await {
            waiting.pause_for(conflict).await;
        } else {
            break;
        }
    }
    waiting.end();
}

/// Opens the peer port and probes the other servers again before a sole voter elects itself. If
/// separately restored servers start at the same time, they cannot detect each other until their
/// peer ports are open.
async fn await_no_rival_cluster(admin: &Arc<ClusterAdmin>, known: &KnownMembers) {
    admin.consensus.contacts.is_open.send_replace(true);
    let (mut waiting, others) = (Waiting::new(admin), other_servers(admin, known));
    while let Err(conflict) = check_other_clusters(admin, known, &others).await {
        waiting.pause_for(conflict).await;
    }
    waiting.end();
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

/// Returns an error message if another process is running with a copy of this data directory. This
/// server's peer port is still closed, so any response comes from another process.
async fn find_copy(admin: &ClusterAdmin, known: &KnownMembers) -> Option<String> {
    let address =
        known.members.get(&admin.context.config.id).filter(|address| !address.is_empty())?;
    let found =
        handshake::probe_cluster(&admin.consensus, admin.context.config.id, address, None).await;
    (found == ProbeResult::Itself).then(|| {
        format!(
            "another process at {address} is already running as server {} with a copy of this data \
             directory: stop that process, or delete this copy",
            admin.context.config.id
        )
    })
}

/// Returns an error message if a leader has replicated entries to this directory, which has none.
/// The directory has kept its ID, so the other servers would count its votes.
async fn find_lost_log(admin: &ClusterAdmin, known: &KnownMembers) -> Option<String> {
    let others = other_servers(admin, known);
    let last_index = known.last_index.or(Some(0));
    let mut probes = FuturesUnordered::new();
    for (id, address) in &others {
        probes.push(handshake::probe_cluster(&admin.consensus, *id, address, last_index));
    }
    while let Some(found) = probes.next().await {
        if let ProbeResult::StaleCopy { why } = found {
            return Some(why);
        }
    }
    None
}

fn stop_as_outdated(admin: &ClusterAdmin, why: String) {
    let what = format!("the data directory {}", admin.context.config.data_dir.display());
    admin.context.fail(Fault::Corrupted { what, detail: why });
}

/// Checks that no other cluster has more of the known servers as members than this server's cluster
/// does.
async fn check_other_clusters(
    admin: &Arc<ClusterAdmin>,
    known: &KnownMembers,
    others: &BTreeSet<(NodeId, String)>,
) -> Result<(), Conflict> {
    let Some(ours) = admin.storage.identity.cluster() else { return Ok(()) };
    let probe = |(id, address): &(NodeId, String)| {
        let (id, address) = (*id, address.clone());
        async move {
            (id, handshake::probe_cluster(&admin.consensus, id, &address, known.last_index).await)
        }
    };
    let mut probes: FuturesUnordered<_> = others.iter().map(probe).collect();
    let mut own = BTreeSet::new();
    let mut foreign: BTreeMap<u128, BTreeSet<NodeId>> = BTreeMap::new();
    let mut successors = BTreeSet::new();
    while let Some((id, found)) = probes.next().await {
        match found {
            ProbeResult::Bootstrapped { cluster, .. } if is_same_cluster(cluster, ours) => {
                own.insert(id);
            }
            ProbeResult::Bootstrapped { cluster, is_successor, .. } => {
                foreign.entry(cluster.0).or_default().insert(id);
                successors.extend(is_successor.then_some(cluster.0));
            }
            ProbeResult::StaleCopy { why } => {
                stop_as_outdated(admin, why);
                return Err(Conflict::Current("the data directory is an outdated copy".to_owned()));
            }
            ProbeResult::Empty(_) | ProbeResult::Itself | ProbeResult::NoResponse(_) => {}
        }
    }
    let elsewhere = foreign.into_iter().max_by_key(|(_, servers)| servers.len());
    let Some((cluster, servers)) = elsewhere.filter(|(_, servers)| servers.len() > own.len())
    else {
        return Ok(());
    };
    let (is_successor, cluster) = (successors.contains(&cluster), ClusterId(cluster));
    let what = format!(
        "the data directory belongs to cluster {ours}, but {} in cluster {cluster}",
        named(&servers)
    );
    for old in old_clusters::all(admin).iter() {
        if old.cluster == cluster && old_clusters::is_majority(old, servers.len()) {
            returned_cluster::pause(admin, old).await;
        }
    }
    Err(conflict_with(admin, cluster, is_successor, &what))
}

/// Adds advice to the description of a conflict.
fn conflict_with(
    admin: &ClusterAdmin,
    cluster: ClusterId,
    is_successor: bool,
    what: &str,
) -> Conflict {
    let id = admin.context.config.id;
    let rejoin = format!(
        "empty the data directory, and add the server again (`lockkeeper cluster add \
         {id}=HOST:PORT`)"
    );
    if is_successor {
        return Conflict::Final(format!(
            "{what}, which was restored from it. To join the restored cluster, stop this server, \
             {rejoin}. To discard the restored cluster instead, stop its servers and then restart \
             this server"
        ));
    }
    let old_clusters = old_clusters::all(admin);
    if old_clusters.iter().any(|old| old.cluster == cluster) {
        return Conflict::Current(format!(
            "{what}, from which it was restored. Stop those servers permanently. Do not empty this \
             directory, which has the changes since the restore"
        ));
    }
    // Two restores of the same backup have no record of each other.
    let warning = if old_clusters.is_empty() {
        ""
    } else {
        " This cluster was restored from a backup, so first check which cluster has the newer data."
    };
    Conflict::Current(format!(
        "{what}.{warning} To join that cluster, remove this server from it (`lockkeeper cluster \
         remove {id}`), {rejoin}. To keep the current cluster, remove the other servers from the \
         `cluster` setting, or stop them"
    ))
}

/// Formats a list of server IDs followed by "is" or "are", such as `servers 2 and 3 are`.
fn named(servers: &BTreeSet<NodeId>) -> String {
    let ids: Vec<String> = servers.iter().map(ToString::to_string).collect();
    match &ids[..] {
        [one] => format!("server {one} is"),
        [first @ .., last] => format!("servers {} and {last} are", first.join(", ")),
        [] => "no server is".to_owned(),
    }
}
