//! Performs the [`FirstStep`]s of a server without data, and describes what it waits for.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lockkeeper_core::ClusterId;
use lockkeeper_wire::HostPort;

use crate::admission::{Admission, BOOTSTRAP_SERVER, FirstStep, REACHABLE_MIN, Round};
use crate::members::bootstrap::{KnownMembers, Waiting};
use crate::members::{ClusterAdmin, own_address, standalone};
use crate::raft::member::MemberRecord;
use crate::raft::peer::dial;
use crate::raft::peer::handshake::{self, ProbeResult};
use crate::storage::cluster_id::{self, is_bootstrapped};
use crate::{Member, NodeId, Start};

const _: () = assert!(REACHABLE_MIN.as_millis() > dial::BACKOFF_MAX.as_millis());

/// Waits until this empty server has bootstrapped or joined a cluster.
pub(super) async fn join_or_bootstrap(admin: &ClusterAdmin) {
    let mut waiting = Waiting::new(admin);
    let mut must_record = admin.context.config.id == BOOTSTRAP_SERVER;
    // `KnownMembers::of` returns `None` when the node stops.
    while KnownMembers::of(admin).await.is_some_and(|known| known.is_empty()) {
        let members = run_round(admin, waiting.time()).await;
        if must_record && members.is_err() && check_not_contacted(admin).is_err() {
            // The next round retries a failed write.
            must_record = standalone::record_contact(admin).await.is_err();
        }
        match members {
            Ok(members) => initialize(admin, &members).await,
            Err(why) => waiting.pause(why).await,
        }
    }
    waiting.end();
}

/// Returns whether an existing cluster could know this server's peer port. None knows a port that
/// the operating system has just chosen for a standalone server.
fn has_known_port(admin: &ClusterAdmin) -> bool {
    let config = &admin.context.config;
    let is_single = matches!(config.start, Start::Single);
    config.listen_peer.as_ref().is_some_and(|address| !(is_single && address.ends_with(":0")))
}

/// Returns the members to bootstrap with, or the reason why this server must wait.
async fn run_round(admin: &ClusterAdmin, waited: Duration) -> Result<Vec<Member>, String> {
    let config = &admin.context.config;
    let members = match &config.start {
        Start::Together(members) => members.clone(),
        _ => vec![Member { id: config.id, peer_address: own_address(admin) }],
    };
    let mut round = Round {
        id: config.id,
        start: &config.start,
        was_contacted: standalone::was_contacted(admin).await?,
        adopted: admin.storage.identity.cluster().filter(|cluster| is_bootstrapped(*cluster)),
        reachable_for: has_known_port(admin).then_some(waited),
        is_gathered: false,
    };
    if admin.gate().read(|it| it.first_step(&round)) == FirstStep::Gather {
        check_all_waiting(admin, &members).await?;
        round.is_gathered = true;
    }
    Err(match admin.gate().read(|it| it.first_step(&round)) {
        FirstStep::Bootstrap => return Ok(members),
        FirstStep::Gather | FirstStep::Listen => "about to bootstrap a new cluster".to_owned(),
        FirstStep::Follow => follow_bootstrap_server(admin, &members).await,
        FirstStep::AwaitData(id) => format!("receiving data from the leader of cluster {id}"),
        FirstStep::AwaitJoin if config.start == Start::Join => {
            format!("waiting to join an existing cluster: {}", how_to_join(admin))
        }
        // Do not suggest changing the ID to 1: next to a running cluster, that would bootstrap a
        // second cluster.
        FirstStep::AwaitJoin => format!(
            "only server {BOOTSTRAP_SERVER} can bootstrap a cluster, and this is server {}: {}",
            config.id,
            how_to_join(admin)
        ),
        FirstStep::ReportLostData(Some(caller)) => describe_contact(admin, caller),
        FirstStep::ReportLostData(None) => standalone::describe_earlier_contact(admin),
    })
}

/// Returns instructions for adding this server to an existing cluster.
fn how_to_join(admin: &ClusterAdmin) -> String {
    if let Some(advice) = &admin.context.config.how_to_join {
        return advice.clone();
    }
    let id = admin.context.config.id;
    let mut address = own_address(admin);
    if let Some(HostPort { port, .. }) = HostPort::parse(&address).filter(|it| it.is_wildcard()) {
        address = format!("HOST:{port}");
    }
    let add = format!("run `lockkeeper cluster add {id}={address}` on the existing cluster");
    // The cluster contacts a new server only while adding it, so this may be a former member.
    match admin.gate().read(Admission::caller) {
        None => add,
        Some(_) => format!(
            "{add}. If this server was a member and has lost its data, run `lockkeeper cluster \
             remove {id}` first"
        ),
    }
}

/// Returns this server's peer address, falling back to the bound address.
fn own_address(admin: &ClusterAdmin) -> String {
    let bound = || admin.peer_address.get().cloned().unwrap_or_default();
    own_address::own_address(admin).unwrap_or_else(|_| bound())
}

/// Checks that no member of an existing cluster has contacted this server.
fn check_not_contacted(admin: &ClusterAdmin) -> Result<(), String> {
    let caller = admin.gate().read(Admission::caller);
    caller.map_or(Ok(()), |caller| Err(describe_contact(admin, caller)))
}

fn describe_contact(admin: &ClusterAdmin, (caller, cluster): (NodeId, ClusterId)) -> String {
    lost(admin, &format!("contacted by server {caller} of cluster {cluster}"))
}

/// Formats the recovery instructions for a member whose data directory is empty.
fn lost(admin: &ClusterAdmin, evidence: &str) -> String {
    if let Some(advice) = &admin.context.config.how_to_join {
        return format!(
            "the data directory is empty, but the cluster already exists ({evidence}). If the disk \
             is not mounted, mount it and restart. Otherwise, {advice}"
        );
    }
    let id = admin.context.config.id;
    format!(
        "the data directory is empty, but this server is a member of an existing cluster \
         ({evidence}). If the disk is not mounted, mount it and restart. If the data is lost, run \
         `lockkeeper cluster remove {id}` and then `lockkeeper cluster add {id}=HOST:PORT`. If \
         most servers have lost their data, see `lockkeeper cluster restore --help`. To create a \
         new cluster, stop the old cluster first"
    )
}

/// Returns server 1's provisional cluster ID, generating and storing it on first use.
async fn provisional_id(admin: &ClusterAdmin) -> Result<ClusterId, String> {
    if let Some(own) = admin.storage.identity.cluster() {
        return Ok(own);
    }
    let random = &admin.context.environment.random;
    let own = cluster_id::provisional_id(random.next_u64(), random.next_u64());
    store_cluster(admin, own).await.map(|()| own)
}

async fn store_cluster(admin: &ClusterAdmin, cluster: ClusterId) -> Result<(), String> {
    let identity = admin.storage.identity.clone();
    let written = admin.storage.run_locked(move || identity.set_cluster(cluster)).await;
    written.map_err(|error| format!("cannot write to the data directory: {error}"))
}

/// Checks, in one round of probes from server 1, that all listed servers are ready to bootstrap.
async fn check_all_waiting(admin: &ClusterAdmin, members: &[Member]) -> Result<(), String> {
    let own = provisional_id(admin).await?;
    let others = members.iter().filter(|member| member.id != admin.context.config.id);
    let mut probes: FuturesUnordered<_> = others
        .map(|member| async move {
            (
                member,
                handshake::probe_cluster(&admin.consensus, member.id, &member.peer_address, None)
                    .await,
            )
        })
        .collect();
    let mut missing = BTreeMap::new();
    while let Some((Member { id, peer_address }, found)) = probes.next().await {
        let why = match found {
            ProbeResult::Empty(Some(theirs)) if theirs == own => continue,
            ProbeResult::Bootstrapped { cluster, lists_us: true, .. } => {
                let evidence =
                    format!("reported by server {id} at {peer_address}, cluster {cluster}");
                return Err(lost(admin, &evidence));
            }
            ProbeResult::Bootstrapped { cluster, .. } => format!(
                "server {id} at {peer_address} already belongs to cluster {cluster}: correct the \
                 member list, or {}",
                how_to_join(admin)
            ),
            ProbeResult::Empty(_) => {
                format!("server {id} at {peer_address} (has not contacted server 1 yet)")
            }
            ProbeResult::Itself => {
                format!("server {id} at {peer_address} (this server's own address)")
            }
            ProbeResult::StaleCopy { why } | ProbeResult::NoResponse(why) => {
                format!("server {id} at {peer_address} ({why})")
            }
        };
        missing.insert(id, why);
    }
    if missing.is_empty() {
        return Ok(());
    }
    let missing: Vec<String> = missing.into_values().collect();
    Err(format!(
        "waiting for all listed servers before bootstrapping the cluster: {}",
        missing.join("; ")
    ))
}

/// Adopts server 1's provisional cluster ID, and returns the reason why this server must wait.
async fn follow_bootstrap_server(admin: &ClusterAdmin, members: &[Member]) -> String {
    let Some(bootstrap_member) = members.iter().find(|member| member.id == BOOTSTRAP_SERVER) else {
        return format!(
            "only server {BOOTSTRAP_SERVER} can bootstrap a cluster, but it is not in the member \
             list. Add it to the list, or run `lockkeeper cluster add {}={}` on an existing \
             cluster",
            admin.context.config.id,
            own_address(admin)
        );
    };
    let at = &bootstrap_member.peer_address;
    match handshake::probe_cluster(&admin.consensus, BOOTSTRAP_SERVER, at, None).await {
        ProbeResult::Empty(Some(cluster)) => {
            if admin.storage.identity.cluster() != Some(cluster)
                && let Err(why) = store_cluster(admin, cluster).await
            {
                return why;
            }
            // Server 1 may have lost its data too, and created this ID before it was contacted.
            if let Err(why) = check_not_contacted(admin) {
                return why;
            }
            format!(
                "waiting for server {BOOTSTRAP_SERVER} at {at} to bootstrap the cluster, which \
                 requires all servers in its member list to respond"
            )
        }
        ProbeResult::Bootstrapped { cluster, lists_us: true, .. } => {
            let evidence =
                format!("reported by server {BOOTSTRAP_SERVER} at {at}, cluster {cluster}");
            lost(admin, &evidence)
        }
        ProbeResult::Bootstrapped { cluster, .. } => format!(
            "server {BOOTSTRAP_SERVER} at {at} already belongs to cluster {cluster}, and this \
             server is not a member: {}",
            how_to_join(admin)
        ),
        ProbeResult::Empty(None) => match check_not_contacted(admin) {
            Err(why) => why,
            Ok(()) => {
                format!(
                    "server {BOOTSTRAP_SERVER} at {at} has no data and is not bootstrapping a \
                     cluster"
                )
            }
        },
        ProbeResult::Itself => {
            format!("server {BOOTSTRAP_SERVER} at {at} is this server: correct the member list")
        }
        ProbeResult::StaleCopy { why } | ProbeResult::NoResponse(why) => {
            format!(
                "cannot reach server {BOOTSTRAP_SERVER} at {at}, which bootstraps the cluster \
                 ({why})"
            )
        }
    }
}

async fn initialize(admin: &ClusterAdmin, members: &[Member]) {
    let nodes: BTreeMap<NodeId, MemberRecord> =
        members.iter().map(|member| (member.id, MemberRecord::at(&member.peer_address))).collect();
    if let Err(error) = admin.consensus.raft().initialize(nodes).await {
        tracing::debug!(%error, "this server did not bootstrap the cluster");
    }
}
