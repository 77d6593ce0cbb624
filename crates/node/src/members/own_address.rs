//! Keeps this server's peer address up to date in the membership.
//!
//! A member whose address has changed can connect to its peers, but they cannot connect to it. As a
//! follower it receives no appends, and as a leader it receives no forwarded requests. An
//! unreachable member therefore reports its new address to the leader. Until the leader has
//! registered it, peers rely on the member's [announcement](super::announcement).
//!
//! Failed connections do not show that a server has moved, because a partition also causes them. A
//! DNS name or proxy address therefore stays registered while it leads to this server. See
//! [`new_address`].
//!
//! A server cannot determine its own address if it listens on a wildcard address, or if it listens
//! on loopback and its peers do not. Such a server needs `advertise_peer` or a member list entry.

use std::io;
use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use openraft::ChangeMembers;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::members::ClusterAdmin;
use crate::members::host_port::{is_loopback, is_unspecified, is_unusable};
use crate::members::membership::commit;
use crate::raft::codec;
use crate::raft::member::MemberRecord;
use crate::raft::peer::frame::{self, Connection, invalid, put_message};
use crate::raft::peer::handshake::{self, ProbeResult, Purpose};
use crate::raft::peer::message::{
    ChangeError, FromLeader, LeaderRequest, LeaderResponse, ToLeader,
};
use crate::{NodeConfig, NodeId};

/// The interval between reachability checks.
const INTERVAL: Duration = Duration::from_secs(1);

/// The interval between reachability checks while operator action is required.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(30);

/// The time limit for an address update, during which the leader connects back to this server.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Tracks whether peers can reach this server.
#[derive(Default)]
pub(crate) struct Reachability {
    /// The number of followers with an open forwarding connection to this server.
    followers: AtomicUsize,
    /// Whether the leader has reported that this server is not a member.
    is_removed: AtomicBool,
    /// The message for the operator while peers cannot reach this server.
    problem: Mutex<Option<String>>,
    /// Whether a peer uses this server's own address instead of the registered one.
    is_move_confirmed: watch::Sender<bool>,
}

impl Reachability {
    pub(super) fn confirm_move(&self) {
        self.is_move_confirmed.send_replace(true);
    }
}

/// A guard that counts a follower's forwarding connection as open until it is dropped.
pub(crate) struct OpenLink(Arc<ClusterAdmin>);

impl OpenLink {
    pub(crate) fn new(admin: &Arc<ClusterAdmin>) -> Self {
        admin.reachability.followers.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(admin))
    }
}

impl Drop for OpenLink {
    fn drop(&mut self) {
        self.0.reachability.followers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns instructions for the operator if this server was removed or is unreachable.
pub(crate) fn waits_for(admin: &ClusterAdmin) -> Option<String> {
    let problem =
        || admin.reachability.problem.lock().clone().filter(|_| !admin.tracker.is_served());
    removal(admin).or_else(problem)
}

/// Returns instructions for the operator if this server was removed from the cluster.
pub(crate) fn removal(admin: &ClusterAdmin) -> Option<String> {
    let id = admin.context.config.id;
    let is_removed =
        is_marked_removed(admin) || admin.reachability.is_removed.load(Ordering::Relaxed);
    is_removed.then(|| {
        format!(
            "server {id} was removed from the cluster and can be stopped. To add it again, start \
             it with --join and an empty data directory, then run `lockkeeper cluster add \
             {id}=HOST:PORT` on the cluster"
        )
    })
}

/// Returns whether the membership marks this server as removed. The leader may still respond to it.
fn is_marked_removed(admin: &ClusterAdmin) -> bool {
    admin
        .consensus
        .members()
        .0
        .get_node(&admin.context.config.id)
        .is_some_and(MemberRecord::is_removed)
}

/// Updates this server's registered address immediately if it is the only member. No peer depends
/// on the old address, and the first server to be added will connect to the registered address.
pub(crate) async fn announce(admin: &Arc<ClusterAdmin>) {
    let (members, seen_at) = admin.consensus.members();
    let id = admin.context.config.id;
    let Some(node) = members.get_node(&id).filter(|_| members.nodes().count() == 1) else { return };
    let Some(own) = new_address(admin).await else { return };
    let change = ChangeMembers::SetNodes([(id, node.moved_to(&*own))].into());
    if commit(admin, change, seen_at).await.is_err() {
        tracing::warn!(
            address = own,
            "failed to update this server's peer address in the membership: retrying"
        );
    }
}

/// Returns the address that should replace this server's registered one, if any. The registered
/// address stays if it leads to this server, unless `advertise_peer` overrides it or it is valid
/// only on this machine.
pub(super) async fn new_address(admin: &ClusterAdmin) -> Option<String> {
    let listed = admin.consensus.address_of(admin.context.config.id)?;
    let own = own_address(admin).ok().filter(|own| *own != listed)?;
    let is_usable = !is_unusable(&listed) || (is_loopback(&listed) && is_loopback(&own));
    let may_stay = admin.context.config.advertise_peer.is_none() && is_usable;
    (!(may_stay && reaches_self(admin, &listed).await)).then_some(own)
}

/// Returns whether `address` reaches this server.
async fn reaches_self(admin: &ClusterAdmin, address: &str) -> bool {
    handshake::probe_cluster(&admin.consensus, admin.context.config.id, address, None).await
        == ProbeResult::Itself
}

/// Returns this server's address in the member list that it was started with.
fn configured_address(admin: &ClusterAdmin) -> Option<&String> {
    let own = admin
        .context
        .config
        .listed_members()
        .iter()
        .find(|member| member.id == admin.context.config.id);
    own.map(|member| &member.peer_address)
}

/// Returns whether this server has a new address and the registered address no longer works. Peers
/// may still reach this server, but only by using the announced address or the one in their own
/// configured lists.
async fn has_moved(admin: &ClusterAdmin) -> bool {
    let listed = admin.consensus.address_of(admin.context.config.id);
    let is_known_to_peers = *admin.reachability.is_move_confirmed.borrow()
        || configured_address(admin).is_some_and(|it| Some(it) != listed.as_ref());
    is_known_to_peers && new_address(admin).await.is_some()
}

/// Reports this server's address to the leader whenever peers cannot reach it.
pub(crate) async fn keep_listed(admin: Arc<ClusterAdmin>) {
    let mut readiness = admin.tracker.readiness.subscribe();
    let mut confirmation = admin.reachability.is_move_confirmed.subscribe();
    let mut unreached_since = None;
    loop {
        readiness.mark_unchanged();
        confirmation.mark_unchanged();
        if !is_marked_removed(&admin) && is_reached(&admin) && !has_moved(&admin).await {
            unreached_since = None;
            set_problem(&admin, None);
            admin.reachability.is_removed.store(false, Ordering::Relaxed);
        } else if let Some(removal) = removal(&admin) {
            set_problem(&admin, Some(removal));
        } else {
            let since = *unreached_since.get_or_insert_with(|| admin.context.now());
            if admin.context.now().since(since) >= 2 * admin.context.request_timeout() {
                let problem = report(&admin).await.err();
                let pause = if problem.is_some() { PROBLEM_INTERVAL } else { INTERVAL };
                set_problem(&admin, problem);
                let _ = timeout(pause, readiness.changed()).await;
            } else {
                sleep(INTERVAL).await;
            }
            continue;
        }
        // Followers cannot notify a leader that they cannot reach, so the leader must poll.
        let is_settled = admin.consensus.leading().is_none() || is_listed(&admin);
        let changed = async {
            let changed = tokio::select! {
                biased;
                changed = readiness.changed() => changed,
                changed = confirmation.changed() => changed,
            };
            if changed.is_err() {
                // The node is stopping.
                std::future::pending().await
            }
        };
        match is_settled {
            true => changed.await,
            false => drop(timeout(INTERVAL, changed).await),
        }
    }
}

/// Returns whether peers appear to reach this server at its registered address. Also true for a
/// sole member and for a server that is waiting to join.
fn is_reached(admin: &ClusterAdmin) -> bool {
    let (members, _) = admin.consensus.members();
    let id = admin.context.config.id;
    let Some(node) = members.get_node(&id) else {
        // An empty server is waiting to be added. A server with a log is a former member.
        return members.nodes().next().is_none() || admin.tracker.is_served();
    };
    if members.nodes().count() == 1 {
        return true;
    }
    let advertised = admin.context.config.advertise_peer.as_deref();
    if advertised.is_some_and(|advertised| advertised != node.peer_address) {
        return false;
    }
    match admin.consensus.leading() {
        None => admin.tracker.is_served(),
        // Without a quorum, the followers may simply be down.
        Some(_) => {
            admin.reachability.followers.load(Ordering::Relaxed) > 0
                || admin.consensus.active_leader().is_none()
                || is_listed(admin)
        }
    }
}

/// Returns whether this server's registered address is up to date. Also returns `true` if this
/// server has no registered address or cannot determine its own.
pub(super) fn is_listed(admin: &ClusterAdmin) -> bool {
    let listed = admin.consensus.address_of(admin.context.config.id);
    own_address(admin).map_or(true, |own| listed.is_none_or(|listed| listed == own))
}

fn set_problem(admin: &ClusterAdmin, problem: Option<String>) {
    let mut current = admin.reachability.problem.lock();
    if let Some(problem) = problem.as_ref().filter(|_| *current != problem) {
        tracing::warn!("{problem}");
    }
    *current = problem;
}

/// Reports this server's address to the leader, which registers it if it is new. The response also
/// shows whether this server is still a member.
///
/// # Errors
///
/// Returns a message for the operator if the address cannot be updated.
async fn report(admin: &Arc<ClusterAdmin>) -> Result<(), String> {
    own_address(admin)?;
    let new = new_address(admin).await;
    let (members, seen_at) = admin.consensus.members();
    let id = admin.context.config.id;
    let Some(node) = members.get_node(&id) else {
        admin.reachability.is_removed.store(true, Ordering::Relaxed);
        return removal(admin).map_or(Ok(()), Err);
    };
    let listed = &node.peer_address;
    let own = new.unwrap_or_else(|| listed.clone());
    if admin.consensus.leading().is_some() {
        let change = ChangeMembers::SetNodes([(id, node.moved_to(&*own))].into());
        // On failure, the next check retries.
        if own != *listed && commit(admin, change, seen_at).await.is_ok() {
            tracing::info!(
                from = listed,
                to = own,
                "updated this server's unreachable peer address in the membership"
            );
        }
        return Ok(());
    }
    let others = members.nodes().filter(|(other, _)| **other != id);
    for (&peer, node) in others {
        let request = LeaderRequest::AddLearner { id, peer_address: own.clone() };
        let result =
            timeout(RESPONSE_TIMEOUT, request_via(admin, peer, &node.peer_address, request)).await;
        // The peer can't be reached, or doesn't lead.
        let Ok(Ok(LeaderResponse::Change(Some(response)))) = result else { continue };
        return match response {
            Ok(_) if *listed == own => Ok(()),
            Ok(_) => {
                tracing::info!(
                    from = listed,
                    to = own,
                    "updated this server's unreachable peer address in the membership"
                );
                Ok(())
            }
            Err(ChangeError::Moved) => {
                admin.reachability.is_removed.store(true, Ordering::Relaxed);
                removal(admin).map_or(Ok(()), Err)
            }
            Err(ChangeError::Unreachable { reason, .. }) => Err(format!(
                "the leader (server {peer}) cannot reach this server at {own} ({reason}): set \
                 `advertise_peer` (--advertise-peer HOST:PORT) to a reachable address"
            )),
            Err(ChangeError::Refused(why)) => Err(format!(
                "this server's peer address is {own}, but the membership lists the unreachable \
                 address {listed}. The leader (server {peer}) rejected the update ({why}): restart \
                 this server at {listed}, or upgrade the other servers"
            )),
            // The leader has no quorum or is busy with another change. The next check retries.
            Err(_) => Ok(()),
        };
    }
    Ok(())
}

/// Sends a leader request to a peer over a temporary connection.
async fn request_via(
    admin: &ClusterAdmin,
    peer: NodeId,
    address: &str,
    request: LeaderRequest,
) -> io::Result<LeaderResponse> {
    let connection = handshake::connect(&admin.consensus, peer, address, Purpose::Forward).await?;
    let Connection { mut reader, mut writer } = connection;
    let mut out = Vec::new();
    put_message(&mut out, &ToLeader::Ask { id: 1, request });
    frame::send(&mut writer, &out).await?;
    loop {
        let frame = reader.next().await?;
        let message =
            codec::decode(&frame).ok_or_else(|| invalid("malformed response from peer"))?;
        if let FromLeader::Answer { answer: response, .. } = message {
            return Ok(response);
        }
    }
}

/// Rejects an address update from a non-member, which must not add itself to the cluster. Returns
/// `None` for any other request.
pub(crate) fn reject_non_member(
    admin: &ClusterAdmin,
    requester: NodeId,
    request: &LeaderRequest,
) -> Option<LeaderResponse> {
    let LeaderRequest::AddLearner { id, .. } = request else { return None };
    let (members, _) = admin.consensus.members();
    let is_member = members.get_node(id).is_some_and(|node| !node.is_removed());
    let is_non_member = *id == requester && !is_member && admin.consensus.leading().is_some();
    is_non_member.then_some(LeaderResponse::Change(Some(Err(ChangeError::Moved))))
}

/// This server's peer address.
///
/// # Errors
///
/// Returns a message for the operator if no usable address is configured.
pub(crate) fn own_address(admin: &ClusterAdmin) -> Result<String, String> {
    let config = &admin.context.config;
    if let Some(address) = &config.advertise_peer {
        return Ok(address.clone());
    }
    let bound = admin.peer_address.get().ok_or("this server has no peer listener")?;
    // Prefer the configured address, unless its port was assigned dynamically.
    let written = config.listen_peer.as_ref().filter(|address| !address.ends_with(":0"));
    let written = written.unwrap_or(bound);
    let listed = admin.consensus.address_of(config.id);
    let is_new = |address: &String| listed.as_ref().is_some_and(|listed| listed != address);
    // The configured member list may have been updated too, or may be outdated.
    let own = configured_address(admin)
        .filter(|new| is_unspecified(written) || (is_new(new) && is_new(written)));
    let own = own.unwrap_or(written);
    let advice = "set `advertise_peer` (--advertise-peer HOST:PORT) to a reachable address";
    if is_unspecified(own) {
        return Err(format!("the peer address {own} is a wildcard address: {advice}"));
    }
    let (members, _) = admin.consensus.members();
    let mut others = members.nodes().filter(|(id, _)| **id != config.id);
    if is_loopback(own) && others.any(|(_, node)| !is_loopback(&node.peer_address)) {
        return Err(format!(
            "other machines cannot reach the peer address {own}: {advice}, and listen on that \
             address (--listen-peer)"
        ));
    }
    Ok(own.clone())
}

/// Checks that a member at `address` and the existing members can reach each other. Loopback and
/// non-loopback addresses cannot be mixed.
///
/// # Errors
///
/// Returns a message that names the two incompatible members.
pub(crate) async fn check(admin: &ClusterAdmin, id: NodeId, address: &str) -> Result<(), String> {
    let (members, _) = admin.consensus.members();
    let others: Vec<_> = members.nodes().filter(|(other, _)| **other != id).collect();
    let is_needed = others.iter().any(|(_, node)| is_loopback(&node.peer_address));
    let is_local = is_loopback(address) || (is_needed && is_name_of_loopback(admin, address).await);
    for (other, node) in others {
        let listed = &node.peer_address;
        let is_mixed = is_loopback(listed) != is_local;
        if !is_mixed && !listed.is_empty() && !is_unspecified(listed) {
            continue;
        }
        return Err(match is_local && !is_unusable(listed) {
            true => format!(
                "server {other} at {listed} cannot reach server {id} at {address}: use an address \
                 that other machines can reach"
            ),
            false => format!(
                "server {id} at {address} cannot reach server {other} at its registered address \
                 {listed:?}: restart server {other} with `--listen-peer HOST:PORT` or \
                 `--advertise-peer HOST:PORT` set to an address that other machines can reach"
            ),
        });
    }
    Ok(())
}

/// Warns if `listen_peer` names this host but was bound to a loopback address. Debian maps a
/// machine's own name to 127.0.1.1.
pub(crate) fn warn_if_name_is_loopback(config: &NodeConfig, bound: &str) {
    if let Some(name) = config.listen_peer.as_ref().filter(|it| !is_loopback(it))
        && is_loopback(bound)
    {
        tracing::warn!(
            "the peer address {name} resolves to {bound}, which other machines cannot reach: set \
             `listen_peer` to this machine's IP address or to a wildcard address"
        );
    }
}

/// Returns whether the address is a host name that resolves only to loopback addresses.
async fn is_name_of_loopback(admin: &ClusterAdmin, address: &str) -> bool {
    let address = address.to_owned();
    let resolved = admin.context.environment.run(move || address.to_socket_addrs());
    resolved.await.is_ok_and(|mut found| found.all(|address| address.ip().is_loopback()))
}
