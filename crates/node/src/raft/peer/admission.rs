//! Checks the identities in a handshake to decide whether two servers may communicate.
//!
//! A server is either empty or has the data and ID of exactly one cluster.
//!
//! - Two servers with data must belong to the same cluster. A member must keep the data directory
//!   that it had on first contact.
//! - An empty server communicates with the bootstrapping server and with the leader that adds it.
//! - A voter that restarts with an empty data directory has lost its votes and its log. It receives
//!   no data and cannot vote until it is removed and added again.
//! - The identity claimed on an incoming connection is never stored, so a misconfigured machine
//!   cannot lock out the real member.

use std::collections::BTreeSet;
use std::io;

use lockkeeper_core::ClusterId;
use openraft::async_runtime::WatchReceiver;

use super::handshake::{PeerIdentity, Purpose, own_identity};
use crate::NodeId;
use crate::admission::Event;
use crate::raft::consensus::Consensus;
use crate::storage::cluster_id::{is_bootstrapped, is_same_cluster};

/// The text that identifies a rejection caused by a member having a different data directory.
/// Existing releases match this exact text, so it must not change.
pub(crate) const DIRECTORY_MISMATCH: &str = "is a member with another data directory";

/// The text that identifies a rejection caused by a member's data directory being outdated.
/// Existing releases match this exact text, so it must not change.
pub(crate) const ROLLED_BACK: &str = "has seen it go on to entry";

/// The text that identifies a rejection by a cluster that was restored from the caller's cluster.
/// Other servers match this exact text, so it must not change.
pub(crate) const SUCCESSOR: &str = "it was restored from the caller's cluster";

/// The text that identifies a rejection by a cluster that retires the caller's cluster. Other
/// servers match this exact text, so it must not change.
const RETIRES: &str = "and retires it";

/// Returns the rejection for a caller whose cluster this cluster retires.
pub(super) fn reject_retired(consensus: &Consensus, from: PeerIdentity) -> Option<String> {
    let state = &consensus.replica.lock().state;
    let ours = state.cluster().filter(|_| from.cluster.is_some_and(|it| state.retires(it)))?;
    Some(format!("{}; {SUCCESSOR} {RETIRES}", mismatch(from.node, from.cluster, ours)))
}

/// Returns the successor that sent a rejection from [`reject_retired`].
pub(super) fn retiring_cluster_in(rejection: &str) -> Option<ClusterId> {
    cluster_in(rejection).filter(|_| rejection.contains(RETIRES))
}

pub(crate) fn denied(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why)
}

/// Formats the message that rejects a server from another cluster. Existing releases parse this
/// text with [`cluster_in`], so it must not change.
fn mismatch(node: NodeId, theirs: Option<ClusterId>, ours: ClusterId) -> String {
    let theirs = theirs.map_or_else(|| "none".to_owned(), |theirs| theirs.to_string());
    format!("node {node} is of cluster {theirs}, this one of {ours}")
}

/// Extracts the rejecting server's cluster ID from a cluster mismatch message.
pub(crate) fn cluster_in(rejection: &str) -> Option<ClusterId> {
    let (_, ours) = rejection.split_once(", this one of ")?;
    u128::from_str_radix(ours.get(..32)?, 16).ok().map(ClusterId)
}

/// Returns the identity to present to a caller. An empty server omits its provisional cluster ID
/// when an existing cluster contacts it.
pub(crate) fn identity_for(consensus: &Consensus, theirs: Option<ClusterId>) -> PeerIdentity {
    let own = own_identity(consensus);
    let has_log = is_member(consensus, own.node);
    PeerIdentity { cluster: own.cluster.filter(|it| is_presented(*it, has_log, theirs)), ..own }
}

/// A server that stopped during the bootstrap has a log, but may lack the final cluster ID. If it
/// omitted the provisional one, a new leader would conclude that it has lost its data.
fn is_presented(own: ClusterId, has_log: bool, theirs: Option<ClusterId>) -> bool {
    let Some(theirs) = theirs.filter(|theirs| is_bootstrapped(*theirs)) else { return true };
    is_bootstrapped(own) || (has_log && is_same_cluster(own, theirs))
}

/// Checks whether this server accepts a caller.
///
/// # Errors
///
/// Returns `PermissionDenied` with the reason for the rejection.
pub(crate) fn check_caller(
    consensus: &Consensus,
    from: PeerIdentity,
    purpose: Purpose,
) -> io::Result<()> {
    let PeerIdentity { node, directory, cluster } = from;
    if node == consensus.context.config.id && directory != consensus.storage.identity.uuid() {
        return Err(denied(format!("two servers use the same ID {node}")));
    }
    let Some(ours) = consensus.storage.identity.cluster() else {
        record_existing_cluster_caller(consensus, from);
        return Ok(());
    };
    match cluster {
        Some(theirs) if is_same_cluster(theirs, ours) => {}
        Some(theirs) if is_bootstrapped(theirs) && !is_bootstrapped(ours) => {
            record_existing_cluster_caller(consensus, from);
            return Ok(());
        }
        // A member of an earlier release that has no cluster ID yet, but whose directory is known.
        None if consensus.storage.identity.is_known_dir(node, directory) => {}
        _ => {
            // A member's directory may have been rolled back to before it had the cluster ID.
            if let Purpose::Return { last_index } = purpose
                && consensus.storage.identity.is_known_dir(node, directory)
            {
                check_returning(consensus, node, last_index)?;
            }
            if let Some(theirs) = cluster.filter(|theirs| is_bootstrapped(*theirs))
                && !matches!(purpose, Purpose::Probe | Purpose::Return { .. })
            {
                consensus.contacts.log_rival(node, theirs);
            }
            let mut why = mismatch(node, cluster, ours);
            if is_bootstrapped(ours) && voters(consensus).contains(&node) {
                why.push_str(&format!("; there, node {node} {DIRECTORY_MISMATCH}"));
            }
            let old_clusters = consensus.replica.lock().state.old_clusters().clone();
            if old_clusters.iter().any(|old| Some(old.cluster) == cluster) {
                why.push_str(&format!("; {SUCCESSOR}"));
            }
            return Err(denied(why));
        }
    }
    if consensus.storage.identity.has_peer(node)
        && !consensus.storage.identity.is_known_dir(node, directory)
    {
        return Err(another_directory(node));
    }
    match purpose {
        Purpose::Return { last_index } => check_returning(consensus, node, last_index),
        _ => Ok(()),
    }
}

/// Records that an existing cluster has contacted this empty server, which has either lost its data
/// or is being added.
fn record_existing_cluster_caller(consensus: &Consensus, from: PeerIdentity) {
    if let Some(cluster) = from.cluster.filter(|cluster| is_bootstrapped(*cluster)) {
        consensus.contacts.gate.handle(Event::Contacted(from.node, cluster));
    }
}

/// Checks that a restarted member still has every entry that it acknowledged to this leader.
fn check_returning(consensus: &Consensus, node: NodeId, last_index: u64) -> io::Result<()> {
    let metrics = consensus.raft().metrics();
    let metrics = metrics.borrow_watched();
    let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&node)?.as_ref());
    match matched.map(|matched| matched.index).filter(|matched| *matched > last_index) {
        None => Ok(()),
        Some(matched) => Err(denied(format!(
            "the log ends at entry {last_index}, but the leader {ROLLED_BACK} {matched}: the data \
             directory is a copy or was rolled back to an earlier state"
        ))),
    }
}

/// Checks that the responding server is the expected peer. Stores a member's directory ID on first
/// contact.
///
/// # Errors
///
/// Returns `PermissionDenied` with the reason for the rejection, or a disk error.
pub(crate) async fn check_called(
    consensus: &Consensus,
    from: PeerIdentity,
    peer: NodeId,
) -> io::Result<()> {
    let PeerIdentity { node, directory, cluster } = from;
    if node != peer {
        return Err(denied(format!(
            "expected server {peer} at this address, but found server {node}"
        )));
    }
    if node == consensus.context.config.id && directory != consensus.storage.identity.uuid() {
        return Err(denied(format!("two servers use the same ID {node}")));
    }
    let ours = consensus.storage.identity.cluster();
    let is_same = match (cluster, ours) {
        (Some(theirs), Some(ours)) if is_same_cluster(theirs, ours) => true,
        (Some(theirs), Some(ours)) if is_bootstrapped(theirs) => {
            return Err(denied(mismatch(node, Some(theirs), ours)));
        }
        _ => false,
    };
    if consensus.storage.identity.is_known_dir(node, directory) {
        return Ok(());
    }
    if !is_member(consensus, node) {
        consensus.contacts.record_candidate(node, directory);
        return Ok(());
    }
    let has_lost_data = !is_same
        && ours.is_some()
        && voters(consensus).contains(&node)
        && !consensus.contacts.was_candidate(node, directory);
    if has_lost_data || consensus.storage.identity.has_peer(node) {
        return Err(another_directory(node));
    }
    let identity = consensus.storage.identity.clone();
    if consensus.storage.run_locked(move || identity.check_or_store(node, directory)).await? {
        Ok(())
    } else {
        Err(another_directory(node))
    }
}

pub(super) fn another_directory(node: NodeId) -> io::Error {
    denied(format!(
        "server {node} is not using the data directory that it joined the cluster with. If its \
         data was lost, remove it from the cluster (`lockkeeper cluster remove {node}`) and add it \
         again with an empty directory (`lockkeeper cluster add {node}=HOST:PORT`)"
    ))
}

fn is_member(consensus: &Consensus, node: NodeId) -> bool {
    let metrics = consensus.raft().server_metrics();
    let metrics = metrics.borrow_watched();
    metrics.membership_config.membership().get_node(&node).is_some()
}

fn voters(consensus: &Consensus) -> BTreeSet<NodeId> {
    let metrics = consensus.raft().server_metrics();
    let metrics = metrics.borrow_watched();
    metrics.membership_config.membership().voter_ids().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provisional_id_is_presented_to_an_existing_cluster_only_by_its_members() {
        let (own, same, other) = (ClusterId(7), ClusterId(1 << 96 | 7), ClusterId(1 << 96 | 8));
        assert!(is_presented(own, true, Some(same)));
        assert!(!is_presented(own, false, Some(same)));
        assert!(!is_presented(own, true, Some(other)));
        assert!(is_presented(own, false, None) && is_presented(same, false, Some(other)));
    }

    #[test]
    fn cluster_id_is_parsed_from_a_handshake_rejection() {
        let ours = ClusterId(0x1234 << 100);
        let why = mismatch(2, Some(ClusterId(7)), ours);
        assert_eq!(cluster_in(&why), Some(ours));
        assert_eq!(cluster_in(&format!("{why}; there, node 2 {DIRECTORY_MISMATCH}")), Some(ours));
        let released = "node 1 is of cluster 00000000000000000000000000000001, this one of \
                        8c1f2d3e4b5a69788796a5b4c3d2e1f0";
        let cluster = ClusterId(0x8c1f_2d3e_4b5a_6978_8796_a5b4_c3d2_e1f0);
        assert_eq!(cluster_in(released), Some(cluster));
        assert_eq!(cluster_in("two servers use the same ID 2"), None);
    }

    #[test]
    fn handshake_rejection_text_that_earlier_releases_parse_is_unchanged() {
        assert_eq!(DIRECTORY_MISMATCH, "is a member with another data directory");
        assert_eq!(ROLLED_BACK, "has seen it go on to entry");
        let ours = ClusterId(0x8c1f_2d3e_4b5a_6978_8796_a5b4_c3d2_e1f0);
        assert_eq!(
            mismatch(1, Some(ClusterId(1)), ours),
            "node 1 is of cluster 00000000000000000000000000000001, this one of \
             8c1f2d3e4b5a69788796a5b4c3d2e1f0"
        );
    }
}
