//! Node errors, grouped by how the caller can respond.

use std::time::{Duration, UNIX_EPOCH};

use lockkeeper_core::ClusterId;

use crate::NodeId;

/// A fatal error. The node logs it and stops without retrying; the rest of the cluster continues.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Fault {
    /// A log write or fsync failed. Acknowledged data is safe on the other nodes.
    #[error(
        "the log's disk failed: {0}. This server is stopping; free up space or replace the disk, \
         then restart the server or add it again with an empty data directory"
    )]
    Disk(String),
    /// The log or a snapshot is corrupted.
    #[error(
        "{what} is corrupted: {detail}. Remove this server from the cluster and add it again with \
         an empty data directory"
    )]
    Corrupted {
        /// The affected file or directory.
        what: String,
        /// The location and nature of the corruption.
        detail: String,
    },
    /// A cluster that was restored from this server's cluster has retired it.
    #[error(
        "this server's cluster was retired by cluster {successor}, which was restored from it. To \
         join that cluster, move the data directory aside and add this server with `lockkeeper \
         cluster add`. To discard that cluster instead, see `lockkeeper cluster unretire --help`"
    )]
    Retired {
        /// The restored cluster.
        successor: ClusterId,
    },
    /// A bug in Lockkeeper.
    #[error("internal error: {0}")]
    Internal(String),
}

/// An error that prevents a node from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Another process has locked the data directory.
    #[error(
        "the data directory {0} is in use by another lockkeeper process; stop it, or choose \
         another directory with --data-dir"
    )]
    InUse(String),
    /// The directory belongs to another node, cluster or version.
    #[error("cannot use the data directory {directory}: {reason}")]
    ForeignDirectory {
        /// The path of the data directory.
        directory: String,
        /// How the directory differs from what was expected.
        reason: String,
    },
    /// The node can't listen on its peer address.
    #[error("cannot listen for peers on {address}: {reason}")]
    Listen {
        /// The configured listen address.
        address: String,
        /// The system's error message.
        reason: String,
    },
    /// The configuration is inconsistent.
    #[error("{0}")]
    Config(String),
    /// The data directory can't be created, read or written.
    #[error("{0}")]
    Io(String),
    /// A fatal error occurred during startup.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// The node cannot serve a request at the moment. Retry later or on another node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// No leader has a quorum, so the command was not proposed. If a majority of voters is
    /// reachable, an election is in progress.
    #[error("{}", without_leader(*.reached, *.of))]
    NoQuorum {
        /// The number of voters that this node can reach, including itself.
        reached: u32,
        /// The number of voters.
        of: u32,
    },
    /// This server cannot reach the leader, but another server can. The request was not executed.
    #[error(
        "this server cannot reach the leader, but other servers can: connect to another server"
    )]
    CutOff,
    /// This server has not joined a cluster yet. The request was not executed.
    #[error("this server is not ready: {what}")]
    Waiting {
        /// The condition that the server is waiting for.
        what: String,
    },
    /// The command was proposed, but this node does not know whether it was committed.
    #[error("the outcome of the request is unknown: retry with the same request number")]
    Unknown,
    /// The command queue is full. The request was not executed and can be retried.
    #[error(
        "the server is overloaded ({queued_bytes} bytes of commands are queued) and did not \
         execute the request. Try again after 200 ms with exponential backoff. Requests that \
         release locks or close sessions are still accepted"
    )]
    Overloaded {
        /// The size of the command queue, in bytes.
        queued_bytes: usize,
    },
    /// A disk is nearly full, so the request was not executed. Commands that release locks or end
    /// sessions are still accepted.
    #[error(
        "the log disk of server {node} is nearly full ({free_bytes} bytes free): new work is \
         refused until disk space is freed"
    )]
    DiskFull {
        /// The node that is low on disk space. It may be this node, the leader, or a voter that is
        /// needed for a quorum.
        node: NodeId,
        /// The free space on that node's disk, in bytes.
        free_bytes: u64,
    },
    /// The cluster was restored from a backup. It grants no locks while clients of the old cluster
    /// may still hold locks.
    #[error("{}", since_restore(*.until_ms))]
    Restored {
        /// The end of the restore grace period by the leader's clock, in milliseconds since the
        /// Unix epoch. `None` until a leader has set it.
        until_ms: Option<u64>,
    },
    /// This cluster was restored from a backup of a cluster that is still running. It grants no
    /// locks, because both clusters could grant the same lock.
    #[error(
        "this cluster was restored from a backup, but the original cluster is still running \
         ({servers}): no locks are granted until its servers are stopped"
    )]
    OldCluster {
        /// The old cluster's servers.
        servers: String,
    },
    /// The node is stopping.
    #[error("this server is stopping")]
    Stopping,
}

/// An error from a membership change or leadership transfer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The change was rejected for the given reason.
    #[error("{0}")]
    Refused(String),
    /// There is no leader with a quorum.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The outcome is unknown. The change may have been committed, or may be committed later.
    #[error(
        "the outcome of the change is unknown, and it may still take effect: check \
         `lockkeeper cluster status`. If a new voter is down, restart it, because locks may be \
         unavailable until it responds"
    )]
    Unknown,
    /// The new member is unreachable or rejected the connection.
    #[error("cannot add server {node} at {address}: {reason}")]
    Unreachable {
        /// The new member's ID.
        node: NodeId,
        /// The new member's peer address.
        address: String,
        /// Why the connection failed.
        reason: String,
    },
}

/// An error from [`NodeHandle::reconfigure`](crate::NodeHandle::reconfigure).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReconfigureError {
    /// The membership has changed since the base revision. Nothing was modified; read the
    /// membership again and retry.
    #[error("the cluster membership was changed concurrently")]
    Moved,
    /// Another membership change is in progress. Nothing was modified; retry later.
    #[error("another membership change is in progress")]
    InProgress,
    /// Too few voters of the new configuration are reachable. Nothing was modified.
    #[error("too few voters of the new configuration are reachable and caught up")]
    NoQuorum,
    /// The change was rejected for the given reason. Nothing was modified.
    #[error("{0}")]
    Refused(String),
    /// The outcome is unknown. The change may have been committed, or may be committed later.
    #[error("the outcome of the membership change is unknown")]
    Unknown,
}

/// Formats the error message for [`Unavailable::Restored`].
fn since_restore(until_ms: Option<u64>) -> String {
    let until = until_ms.map_or_else(
        || "the maximum TTL (ttl_max) has elapsed".to_owned(),
        |ms| {
            // RFC 3339 cannot represent years after 9999.
            let ms = Duration::from_millis(ms.min(253_000_000_000_000));
            humantime::format_rfc3339_seconds(UNIX_EPOCH + ms).to_string()
        },
    );
    format!(
        "the cluster was restored from a backup: no lock is granted until {until}, because clients \
         of the old cluster may still hold locks. If all of those clients have stopped, run \
         `lockkeeper cluster end-silence --clients-are-stopped`"
    )
}

/// Formats the error message for [`Unavailable::NoQuorum`].
fn without_leader(reached: u32, of: u32) -> String {
    // A quorum is more than half of the voters.
    if reached > of / 2 {
        format!(
            "no leader yet: {reached} of {of} voters are reachable and an election is in progress; \
             try again"
        )
    } else {
        format!("no majority: this server can reach only {reached} of {of} voters")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_message_distinguishes_no_leader_from_no_quorum() {
        let message = |reached, of| Unavailable::NoQuorum { reached, of }.to_string();
        let election = "no leader yet: 3 of 4 voters are reachable and an election is in progress; \
                        try again";
        assert_eq!(message(3, 4), election);
        assert!(message(2, 3).starts_with("no leader yet: 2 of 3 "));
        for (reached, of) in [(2, 4), (1, 3), (0, 0)] {
            let cut_off =
                format!("no majority: this server can reach only {reached} of {of} voters");
            assert_eq!(message(reached, of), cut_off);
        }
    }
}
