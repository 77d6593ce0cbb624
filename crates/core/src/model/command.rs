//! The commands that the replicated log can contain.

use serde::{Deserialize, Serialize};

use super::octets;
use crate::{
    AccessOp, Begin, ClusterId, End, FeatureLevel, IdRef, KeyTxn, Number, Part, Revision, Secret,
    SessionId, Token, TreeOp, UserOp,
};

/// A state change in the replicated log. Strings are borrowed from the log entry.
///
/// The log stores commands in their postcard encoding, which starts with the variant index. New
/// variants and fields may therefore only be appended. The version byte of a log entry determines
/// which variants and fields the entry can use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command<'a> {
    /// A numbered request of a session. This variant comes first because it is the most frequent.
    Request {
        /// The session that sent the request.
        session: SessionId,
        /// The request number, unique within the session.
        number: Number,
        /// The client's low watermark, which is the lowest request number whose reply the client
        /// has not received. It is at most `number`. Cached replies with lower numbers are
        /// discarded, and requests with lower numbers are rejected as too old.
        floor: Number,
        /// The requested operation.
        #[serde(borrow)]
        request: Request<'a>,
    },
    /// Opens a session. A retry with the same secret changes nothing and gets the same reply.
    OpenSession {
        /// The session ID, chosen at random by the client.
        session: SessionId,
        /// The secret that the client presents to resume the session.
        secret: Secret,
        /// The session TTL in milliseconds.
        ttl_ms: u32,
        /// Metadata that the client reports about itself.
        #[serde(borrow)]
        owner: OwnerRef<'a>,
    },
    /// Ends a session immediately. The same log entry releases the session's locks, cancels its
    /// queued requests, and deletes its ephemeral znodes and keys.
    EndSession {
        /// The session to end.
        session: SessionId,
        /// The reason for ending the session.
        reason: EndReason,
    },
    /// Revokes a session on behalf of an operator. The client is notified, and the leader stops
    /// confirming the session's heartbeats. The session ends when the client closes it, or after
    /// one TTL at the latest.
    RevokeSession {
        /// The session to revoke.
        session: SessionId,
    },
    /// Revokes one hold on behalf of an operator, in the same way as [`Command::RevokeSession`].
    RevokeHold {
        /// The lock name.
        lock: &'a str,
        /// The fencing token of the hold to revoke. The command is rejected if that hold has ended.
        if_token: Token,
        /// Whether to grant the lock to the next waiter immediately, without waiting for the holder
        /// to release it. If so, mutual exclusion is not guaranteed for a period of up to the
        /// holder's TTL.
        now: bool,
    },
    /// Sets the cluster ID at bootstrap. Has no effect if the ID is already set.
    FoundCluster {
        /// The cluster ID, chosen at random by the proposer.
        cluster: ClusterId,
    },
    /// Ends the restore grace period, so that locks are granted again.
    EndSilence,
    /// Applies a sequence of znode operations atomically.
    Tree {
        /// The session that sent the operations. It owns any ephemeral znodes that they create.
        session: SessionId,
        /// The ID of the connection that carried the request. It must match the ID in the session's
        /// latest [`Command::ResumeSession`], or be 0 if the session was never resumed.
        connection: u64,
        /// The authenticated identities of the connection.
        #[serde(borrow)]
        ids: Vec<IdRef<'a>>,
        /// Whether hard quotas are enforced. Usage is tracked in either case.
        enforce_quota: bool,
        /// A single operation, or the operations of a `multi` request.
        #[serde(borrow)]
        ops: Vec<TreeOp<'a>>,
    },
    /// Moves a session to a new connection and sets its TTL. Requests that arrive later from the
    /// previous connection are rejected.
    ResumeSession {
        /// The session to resume.
        session: SessionId,
        /// The session secret.
        secret: Secret,
        /// The new session TTL in milliseconds. At [`FeatureLevel::CONDITIONAL_RESUME`] and above,
        /// the session keeps its current TTL if the new TTL is shorter.
        ttl_ms: u32,
        /// A random ID for the new connection.
        connection: u64,
    },
    /// Deletes a container znode whose last child has been deleted, or an expired TTL znode that
    /// has no children. The command is rejected if the znode no longer meets these conditions.
    CollectNode {
        /// The path of the znode.
        path: &'a str,
    },
    /// Raises the revision to `to`, capped at [`Revision::CLOCK_MAX`]. Never lowers it.
    ///
    /// Servers from releases that predate this command stop when they reach it, so it is proposed
    /// only after every member has reported support for it.
    RaiseRevision {
        /// The revision derived from the leader's wall clock.
        to: Revision,
    },
    /// Records the progress of the restore grace period, so that the next leader does not restart
    /// it. Has no effect outside a grace period.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    NoteSilence {
        /// The elapsed part of the grace period, in milliseconds.
        passed_ms: u64,
        /// The remaining part of the grace period, in milliseconds.
        left_ms: u64,
    },
    /// One chunk of a command that is too large for a single log entry.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    Part(#[serde(borrow)] Part<'a>),
    /// Restarts the restore grace period because the cluster that the backup came from is still
    /// running. Existing holds remain valid.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    RenewSilence {
        /// The length of the grace period in milliseconds. `None` means that the leader uses its
        /// maximum session TTL.
        left_ms: Option<u64>,
    },
    /// Continues granting locks to waiters after an earlier command reached its grant limit.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    GrantPending,
    /// Advances the logical clock that controls the retention of run-once records.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    PassTime {
        /// The time that has passed since the previous `PassTime` command, in milliseconds, as
        /// measured by the leader.
        passed_ms: u64,
    },
    /// Deletes the record of a run-once key. In a restored cluster, the command also declares that
    /// the key's job did not run between the backup and the restore.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    ForgetOnce {
        /// The run-once key.
        name: &'a str,
        /// The fencing token of the key's latest attempt, or 0 if the key has no record. The
        /// command is rejected if the token does not match.
        if_token: Token,
    },
    /// Declares that no run-once job ran between the backup and the restore, so that keys without a
    /// record are treated as new.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    TrustOnce,
    /// Wraps a client command, which is applied only if the access rules allow it. If the wrapped
    /// command opens a session, the rules apply to that session for its whole lifetime. Servers
    /// that use no TLS or no access control propose client commands without this wrapper.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    Checked {
        /// The authenticated identities of the client.
        #[serde(borrow)]
        ids: Vec<IdRef<'a>>,
        /// The encoded inner command, which must not itself be `Checked`.
        #[serde(serialize_with = "octets::all")]
        command: &'a [u8],
    },
    /// Changes access rules and access tokens atomically. Always requires the admin right.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    SetAccess {
        /// The authenticated identities of the client.
        #[serde(borrow)]
        by: Vec<IdRef<'a>>,
        /// The changes, in the order in which they are applied.
        #[serde(borrow)]
        ops: Vec<AccessOp<'a>>,
        /// If set, the command is rejected unless the rules are at this
        /// [version](crate::Access::version).
        if_version: Option<u64>,
    },
    /// Runs an atomic transaction on the etcd key-value store.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    Keys(#[serde(borrow)] KeyTxn<'a>),
    /// Discards the history of the etcd key-value store before a revision.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    CompactKeys {
        /// The oldest revision that remains readable.
        revision: i64,
    },
    /// Removes the next batch of compacted key versions.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    SweepKeys,
    /// Grants an etcd lease. A lease is a session without a secret: any client that knows its ID
    /// may renew it.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    GrantLease {
        /// The lease ID, chosen by the client or at random.
        lease: SessionId,
        /// The lease TTL in seconds.
        seconds: u64,
        /// Metadata that the client reports about itself.
        #[serde(borrow)]
        owner: OwnerRef<'a>,
    },
    /// Revokes an etcd lease and deletes its keys.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    RevokeLease {
        /// The lease to revoke.
        lease: SessionId,
    },
    /// Changes etcd users or roles.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    ChangeKeyUsers(#[serde(borrow)] UserOp<'a>),
    /// Raises or clears the etcd `NOSPACE` alarm of a server.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    SetKeyAlarm {
        /// The server ID.
        server: u64,
        /// `true` to raise the alarm, `false` to clear it.
        is_on: bool,
    },
    /// Wraps an etcd command that is applied only if the given [user](crate::KeyUsers) has
    /// permission.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    AsKeyUser {
        /// The user name.
        user: &'a str,
        /// The revision of the user's latest password change at the time when the user logged in.
        changed: u64,
        /// The encoded inner command.
        #[serde(serialize_with = "octets::all")]
        command: &'a [u8],
    },
    /// Stores the name and URLs that etcd clients see for a server. Only servers propose this
    /// command.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    SetKeyServer {
        /// The server ID.
        server: u64,
        /// The server's name and URLs, or `None` to remove them.
        profile: Option<crate::KeyServer>,
    },
    /// Raises the feature level for all later commands. The leader proposes this command once every
    /// member supports the new level.
    RaiseFeatureLevel {
        /// The new feature level. A level below the current level has no effect.
        to: FeatureLevel,
    },
    /// Moves a session to a new connection, but only if the session is still on connection `from`.
    ///
    /// Unlike a delayed [`Command::ResumeSession`], a delayed copy of this command cannot move the
    /// session away from a newer connection. Znode commands for the new connection may therefore be
    /// proposed before this command commits.
    ///
    /// Requires [`FeatureLevel::CONDITIONAL_RESUME`].
    MoveSession {
        /// The session to move.
        session: SessionId,
        /// The session secret.
        secret: Secret,
        /// The ID of the session's current connection.
        from: u64,
        /// A random ID for the new connection.
        to: u64,
    },
    /// Changes the keys or sessions of the Consul API.
    ///
    /// Requires [`FeatureLevel::CONSUL`].
    Consul(#[serde(borrow)] crate::ConsulCommand<'a>),
    /// Performs a revocation, and carries the operator's reason to every server's lock history.
    ///
    /// Requires [`FeatureLevel::REVOCATION_REASONS`].
    Revoke {
        /// What to revoke.
        #[serde(borrow)]
        revocation: Revocation<'a>,
        /// The operator's reason. It does not affect the state.
        reason: &'a str,
    },
    /// Marks runs as completed, or deletes the record of an interrupted run. No run is changed
    /// while the key's lock is held.
    ///
    /// Requires [`FeatureLevel::ONCE_CAPACITY`].
    ResolveOnce {
        /// The run-once key.
        name: &'a str,
        /// The fencing token of the key's latest attempt, which must be interrupted. From
        /// [`FeatureLevel::SUCCESSION`], 0 completes a key whose record a restore may have lost.
        if_token: Token,
        /// Whether the work was done.
        #[serde(borrow)]
        resolution: crate::Resolution<'a>,
    },
    /// Sets the size from which the run-once store rejects new keys.
    ///
    /// Requires [`FeatureLevel::ONCE_CAPACITY`].
    SetOnceLimit {
        /// The limit in bytes.
        bytes_max: u64,
    },
    /// Sets the replicated time back to this entry's timestamp.
    ///
    /// Requires [`FeatureLevel::SUCCESSION`].
    RewindTime,
    /// Records the outcome of a session's attempt if `end` is set, releases its lock, and closes
    /// the session. If the outcome is rejected, nothing changes. It is meant for a session that has
    /// one request, so it does not count as an expensive end of a session.
    ///
    /// Requires [`FeatureLevel::RELEASE_AND_CLOSE`].
    ReleaseAndClose {
        /// The session to close.
        session: SessionId,
        /// The sequence number of the request that acquired the lock.
        acquire: Number,
        /// The outcome of the attempt.
        #[serde(borrow)]
        end: Option<End<'a>>,
    },
    /// Opens a session at most once, and executes its first request. The reply is
    /// [`Reply::Opened`](crate::Reply). After a rejection, no copy opens the session.
    ///
    /// Requires [`FeatureLevel::COMBINED_OPEN`].
    OpenAndRequest {
        /// The session.
        #[serde(borrow)]
        opening: crate::Opening<'a>,
        /// The sequence number of the request, which is also the low watermark.
        number: Number,
        /// The request.
        #[serde(borrow)]
        request: Request<'a>,
    },
    /// Reverses a [`Command::OpenAndRequest`] under which no work has run, whether or not it has
    /// arrived. It is meant for a session that has no other request.
    ///
    /// Requires [`FeatureLevel::COMBINED_OPEN`].
    AbandonOpening {
        /// The session of the opening.
        session: SessionId,
        /// The session secret.
        secret: Secret,
        /// The sequence number of the first request.
        acquire: Number,
    },
}

/// An operator's request to take a hold or a session away from its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Revocation<'a> {
    /// The same as [`Command::RevokeHold`].
    Hold {
        /// The lock name.
        lock: &'a str,
        /// The fencing token of the hold.
        if_token: Token,
        /// Whether the hold ends immediately.
        now: bool,
    },
    /// The same as [`Command::RevokeSession`], or as a forced [`Command::EndSession`].
    Session {
        /// The session to revoke.
        session: SessionId,
        /// Whether the session ends immediately.
        now: bool,
    },
}

impl<'a> From<Revocation<'a>> for Command<'a> {
    /// Returns the command without a reason, which every feature level supports.
    fn from(revocation: Revocation<'a>) -> Self {
        match revocation {
            Revocation::Hold { lock, if_token, now } => Self::RevokeHold { lock, if_token, now },
            Revocation::Session { session, now: false } => Self::RevokeSession { session },
            Revocation::Session { session, now: true } => {
                Self::EndSession { session, reason: EndReason::Forced }
            }
        }
    }
}

/// A request within a session. Its request number ensures that it is executed at most once, even if
/// it is retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request<'a> {
    /// Acquires a lock. The request number identifies the resulting hold or queue entry.
    Acquire {
        /// The lock name.
        lock: &'a str,
        /// The requested lock mode.
        mode: Mode,
        /// Whether to queue if the lock is unavailable. If `false`, the request is rejected
        /// instead.
        wait: bool,
        /// The purpose of the hold, shown to waiting clients. May be empty.
        purpose: &'a str,
    },
    /// Acquires a lock again that this session already holds. This adds a handle to the existing
    /// hold, identified by the request number. The hold ends when its last handle is released.
    Reenter {
        /// The lock name.
        lock: &'a str,
        /// The fencing token of the existing hold.
        token: Token,
    },
    /// Releases one handle on a hold.
    Release {
        /// The sequence number of the acquire or re-entry request that created the handle.
        acquire: Number,
    },
    /// Cancels an acquire request in any state. A queued request leaves the queue, a granted
    /// request is released, and a request that has not arrived yet is rejected when it arrives.
    Cancel {
        /// The sequence number of the acquire request to cancel.
        acquire: Number,
    },
    /// Starts a run-once job. The session must hold a lock exclusively, and the name of that lock
    /// is the job's key.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    BeginOnce {
        /// The sequence number of the request that acquired the job's lock.
        acquire: Number,
        /// The parameters of the run.
        #[serde(borrow)]
        begin: Begin<'a>,
    },
    /// Records the outcome of a run-once attempt.
    ///
    /// Requires the same server support as [`Command::RaiseRevision`].
    EndOnce {
        /// The sequence number of the request that acquired the job's lock.
        acquire: Number,
        /// The outcome of the attempt.
        #[serde(borrow)]
        end: End<'a>,
    },
    /// Like [`Request::BeginOnce`], but for a job that has a schedule, or for an extra run.
    ///
    /// Requires [`FeatureLevel::SCHEDULES`].
    BeginRun {
        /// The sequence number of the request that acquired the job's lock.
        acquire: Number,
        /// The parameters of the run. Its request time and interval are ignored.
        #[serde(borrow)]
        begin: Begin<'a>,
        /// The kind of run.
        kind: crate::RunKind,
    },
    /// Acquires the lock of a run-once key exclusively and, if the lock is granted immediately,
    /// starts the job. A completed one-time key is reported with [`Begun::Done`](crate::Begun),
    /// without the lock. Otherwise, and for retries, the request acts as [`Request::Acquire`].
    ///
    /// Requires [`FeatureLevel::ONCE_CAPACITY`].
    AcquireAndBegin {
        /// The run-once key.
        lock: &'a str,
        /// Whether to queue if the lock is unavailable.
        wait: bool,
        /// The purpose of the hold.
        purpose: &'a str,
        /// The parameters of the run.
        #[serde(borrow)]
        begin: Begin<'a>,
    },
    /// Executes [`Request::EndOnce`] and, if that succeeds, [`Request::Release`].
    ///
    /// Requires [`FeatureLevel::ONCE_CAPACITY`].
    EndAndRelease {
        /// The sequence number of the request that acquired the job's lock.
        acquire: Number,
        /// The outcome of the attempt.
        #[serde(borrow)]
        end: End<'a>,
    },
    /// Like [`Request::Cancel`], but first records that the attempt under that hold, if there is
    /// one, had no effect.
    ///
    /// Requires [`FeatureLevel::ONCE_CAPACITY`].
    UndoAndCancel {
        /// The sequence number of the acquire request to cancel.
        acquire: Number,
    },
}

/// The mode in which a lock is acquired. While a lock is in use, it is either a read-write lock
/// (exclusive and shared modes) or a semaphore (permits).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Excludes all other holders.
    Exclusive,
    /// Allows other shared holders.
    Shared,
    /// Acquires `take` permits from a semaphore that has `of` permits in total.
    Permits {
        /// The number of permits to acquire, from 1 to `of`.
        take: u32,
        /// The total number of permits.
        of: u32,
    },
}

/// Metadata that a client reports about itself. It is displayed but never trusted, and any field
/// may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerRef<'a> {
    /// Host name.
    pub host: &'a str,
    /// Process ID, or 0 if unknown.
    pub pid: u32,
    /// User name.
    pub user: &'a str,
    /// Program or command line.
    pub program: &'a str,
    /// The purpose of the session.
    pub purpose: &'a str,
    /// Key-value labels, in the order given by the client.
    #[serde(borrow)]
    pub labels: Vec<(&'a str, &'a str)>,
}

/// The reason why a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndReason {
    /// The client closed the session.
    Closed,
    /// The leader received no heartbeat for a full TTL.
    Expired,
    /// An operator revoked the session or one of its holds, and the client did not comply within
    /// one TTL.
    Revoked,
    /// An operator ended the session immediately.
    Forced,
    /// The machine that runs an embedded node rebooted, so none of the node's earlier clients can
    /// still be running.
    Rebooted,
}

/// A decoded command and the input that follows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decoded<'a> {
    /// The decoded command.
    pub command: Command<'a>,
    /// The remaining input after the command.
    pub rest: &'a [u8],
}

impl<'a> Command<'a> {
    /// Returns the number of znode subtrees that this command scans in order to initialize quota
    /// statistics. Each scan can take time linear in the size of the subtree.
    #[must_use]
    pub fn counts_subtrees(&self) -> usize {
        match self {
            Self::Tree { ops, .. } => ops.iter().filter(|op| op.counts_subtree()).count(),
            _ => 0,
        }
    }

    /// Returns whether this command reads or deletes Consul keys by prefix. It can then visit
    /// thousands of keys, even if it is rejected.
    #[must_use]
    pub fn scans_consul_prefix(&self) -> bool {
        matches!(self, Self::Consul(crate::ConsulCommand::Transaction(ops))
            if ops.iter().any(|op| op.verb.is_tree()))
    }

    /// Returns the revocation that this command performs, if any, and the operator's reason.
    #[must_use]
    pub fn revocation(&self) -> Option<(Revocation<'a>, &'a str)> {
        let revocation = match *self {
            Self::Revoke { revocation, reason } => return Some((revocation, reason)),
            Self::Checked { .. } => return self.inner()?.revocation(),
            Self::RevokeHold { lock, if_token, now } => Revocation::Hold { lock, if_token, now },
            Self::RevokeSession { session } => Revocation::Session { session, now: false },
            Self::EndSession { session, reason: EndReason::Forced } => {
                Revocation::Session { session, now: true }
            }
            _ => return None,
        };
        Some((revocation, ""))
    }

    /// Decodes the command wrapped by a [`Command::Checked`] or a [`Command::AsKeyUser`].
    #[must_use]
    pub fn inner(&self) -> Option<Self> {
        match self {
            Self::Checked { command, .. } | Self::AsKeyUser { command, .. } => {
                Self::decode(command).map(|decoded| decoded.command)
            }
            _ => None,
        }
    }

    /// Appends the command's encoding to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        super::encoding::encode_to(self, out);
    }

    /// Decodes one command from the start of `bytes`.
    ///
    /// Returns `None` if the bytes are not a valid command. If the bytes come from a committed log
    /// entry, such a failure indicates a problem with this node.
    #[must_use]
    pub fn decode(bytes: &'a [u8]) -> Option<Decoded<'a>> {
        let (command, rest) = postcard::take_from_bytes(bytes).ok()?;
        Some(Decoded { command, rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeKind;

    #[test]
    fn only_creating_a_quota_stats_znode_counts_as_a_subtree_scan() {
        let create = |path, sequential| TreeOp::Create {
            path,
            data: None,
            acl: Vec::new(),
            kind: NodeKind::Persistent,
            sequential,
        };
        let stats = "/zookeeper/quota/a/zookeeper_stats";
        let ops = vec![
            create(stats, false),
            create(stats, true),
            create("/zookeeper/quota/zookeeper_stats", false),
            create("/zookeeper/quota/a/zookeeper_limits", false),
            create("/a/zookeeper_stats", false),
            TreeOp::SetData { path: stats, data: None, version: -1 },
            TreeOp::Delete { path: stats, version: -1 },
            create("/zookeeper/quota/a/b/zookeeper_stats", false),
        ];
        let session = SessionId(1);
        let tree =
            Command::Tree { session, connection: 0, ids: Vec::new(), enforce_quota: false, ops };
        assert_eq!(tree.counts_subtrees(), 2);
        assert_eq!(Command::EndSilence.counts_subtrees(), 0);
    }
}
