//! The output types for `-o json`.
//!
//! Field names are stable: fields may be added but are never renamed. Timestamps are RFC 3339 in
//! UTC and come from the leader's clock. Durations are in milliseconds (`_ms`). A session ID is 16
//! hexadecimal digits, and a fencing token is an unsigned 64-bit integer. A `_count` or `more`
//! field always shows whether a list is truncated.

use std::collections::BTreeMap;
use std::time::Duration;

use lockkeeper::Mode;
use lockkeeper::views;
use serde::Serialize;

use crate::output::text::rfc3339;

/// Converts a duration to whole milliseconds, rounding down.
pub(crate) fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A client's self-reported description. The servers do not verify it.
#[derive(Debug, Serialize)]
pub(crate) struct Owner {
    host: String,
    pid: u32,
    user: String,
    program: String,
    purpose: String,
    labels: BTreeMap<String, String>,
}

/// The lock mode: `exclusive`, `shared` or `permits`.
///
/// For a ZooKeeper semaphore, the total number of permits is unknown, so the `of` field is 0.
#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub(crate) enum LockMode {
    Exclusive,
    Shared,
    Permits { take: u32, of: u32 },
}

/// A holder of a lock.
#[derive(Debug, Serialize)]
pub(crate) struct Holder {
    lock: String,
    token: u64,
    /// The session ID. Null if another program holds the lock on an etcd backend.
    session: Option<String>,
    mode: LockMode,
    owner: Owner,
    /// The purpose that the client gave for this hold.
    purpose: String,
    /// When the lock was granted. Null if another program holds the lock on an etcd backend.
    since: Option<String>,
    held_ms: u64,
    ttl_ms: u64,
    /// The remaining lease time. Null if the leader could not be queried.
    lease_left_ms: Option<u64>,
    /// Whether an operator has revoked the hold.
    is_revoked: bool,
    /// The name of the holder's znode for a ZooKeeper lock, otherwise null.
    znode: Option<String>,
    /// The client's authenticated identity, as used in access rules. Null if access control is off.
    proven: Option<String>,
}

/// A request in a lock's queue.
#[derive(Debug, Serialize)]
pub(crate) struct Waiter {
    lock: String,
    place: u32,
    /// The session ID, or null if it is unknown.
    session: Option<String>,
    mode: LockMode,
    owner: Owner,
    purpose: String,
    since: Option<String>,
    waited_ms: u64,
    /// The name of the waiter's znode for a ZooKeeper lock, otherwise null.
    znode: Option<String>,
    /// The client's authenticated identity. Null if access control is off.
    proven: Option<String>,
}

/// The protocol that a lock belongs to: `native`, `etcd`, `zookeeper` or `consul`.
///
/// For a ZooKeeper lock, the name is the parent znode's path, the fencing token is the child
/// znode's `czxid`, and `since` is the child's creation time.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    #[default]
    Native,
    ZooKeeper,
    Etcd,
    Consul,
}

/// The output of `who`, and one entry of `ls`. In `ls`, `holders` and `waiters` may be truncated.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Lock {
    lock: String,
    holders: Vec<Holder>,
    holder_count: u32,
    waiters: Vec<Waiter>,
    waiter_count: u32,
    kind: Kind,
}

/// The output of `ls`.
#[derive(Debug, Serialize)]
pub(crate) struct Locks {
    pub(crate) locks: Vec<Lock>,
    /// Whether `--max` truncated the list.
    pub(crate) more: bool,
    /// Whether access rules may hide other locks from this client.
    pub(crate) is_partial: bool,
}

/// The output of `session show`, and one entry of `session ls`. In `session ls`, the `holds` and
/// `waits` fields are empty.
#[derive(Debug, Serialize)]
pub(crate) struct Session {
    session: String,
    owner: Owner,
    opened: String,
    ttl_ms: u64,
    lease_left_ms: Option<u64>,
    is_revoked: bool,
    item_count: u32,
    holds: Vec<Holder>,
    waits: Vec<Waiter>,
    /// The client's authenticated identity. Null if access control is off.
    proven: Option<String>,
}

/// The output of `session ls`.
#[derive(Debug, Serialize)]
pub(crate) struct Sessions {
    pub(crate) sessions: Vec<Session>,
    /// Whether `--max` truncated the list.
    pub(crate) more: bool,
}

/// The output of `once show`, and one entry of `once ls`. In `once ls`, the stored output is
/// omitted.
#[derive(Debug, Serialize)]
pub(crate) struct Once {
    key: String,
    /// The key's state: `running`, `done` or `interrupted`.
    state: &'static str,
    is_overdue: bool,
    /// The time of the request, according to the requesting client's clock.
    asked: String,
    begun: String,
    /// The completion time. Null if the run has not completed.
    done: Option<String>,
    /// The fencing tokens of all attempts, oldest first.
    attempts: Vec<u64>,
    host: String,
    pid: u32,
    /// The interval between runs. Null for a one-time key.
    every_ms: Option<u64>,
    /// The exit code of the failed attempt.
    exit_code: Option<i32>,
    /// How much longer the record of the completed run will be retained.
    kept_ms: Option<u64>,
    output: Option<RecordedOutput>,
    /// Null if the key has no schedule.
    schedule: Option<Schedule>,
    /// The last 20 runs, oldest first. Empty in `once ls`.
    runs: Vec<PastRun>,
}

/// The schedule of a run-once key.
#[derive(Debug, Serialize)]
struct Schedule {
    expression: String,
    zone: String,
    /// The scheduled time of the latest run.
    scheduled_at: String,
    next: String,
}

/// One run in the history of a run-once key.
#[derive(Debug, Serialize)]
struct PastRun {
    token: u64,
    state: &'static str,
    scheduled_at: Option<String>,
    begun: String,
    done: Option<String>,
    host: String,
    exit_code: Option<i32>,
    is_forced: bool,
}

/// A command's recorded output. Invalid UTF-8 is replaced with U+FFFD.
#[derive(Debug, Serialize)]
struct RecordedOutput {
    stdout: String,
    stderr: String,
}

/// The output of `once ls`.
#[derive(Debug, Serialize)]
pub(crate) struct Onces {
    pub(crate) onces: Vec<Once>,
    /// Whether `--max` truncated the list.
    pub(crate) more: bool,
    /// After a restore, the period for which run records may be missing.
    pub(crate) doubt: Option<RestoreGap>,
}

/// The period from the last change in a backup until that backup was restored.
#[derive(Debug, Serialize)]
pub(crate) struct RestoreGap {
    since: String,
    until: String,
}

impl From<(u64, u64)> for RestoreGap {
    fn from((since, until): (u64, u64)) -> Self {
        Self { since: rfc3339(since), until: rfc3339(until) }
    }
}

impl From<&views::Once> for Once {
    fn from(once: &views::Once) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let output = once.output.as_ref();
        Self {
            key: once.name.clone(),
            state: once_state(once.state),
            is_overdue: once.is_overdue,
            asked: rfc3339(once.asked_stamp_ms),
            begun: rfc3339(once.begun_stamp_ms),
            done: once.done_stamp_ms.map(rfc3339),
            attempts: once.attempts.clone(),
            host: once.host.clone(),
            pid: once.pid,
            every_ms: once.every.map(ms),
            exit_code: once.failed,
            kept_ms: once.kept.map(ms),
            output: output
                .map(|it| RecordedOutput { stdout: text(&it.result), stderr: text(&it.errors) }),
            schedule: once.schedule.as_ref().map(|schedule| Schedule {
                expression: schedule.expression.clone(),
                zone: schedule.zone.clone(),
                scheduled_at: rfc3339(schedule.at_stamp_ms),
                next: rfc3339(schedule.next_stamp_ms),
            }),
            runs: once.history.iter().map(Into::into).collect(),
        }
    }
}

impl From<&views::PastRun> for PastRun {
    fn from(run: &views::PastRun) -> Self {
        Self {
            token: run.token,
            state: once_state(run.state),
            scheduled_at: run.scheduled_stamp_ms.map(rfc3339),
            begun: rfc3339(run.begun_stamp_ms),
            done: run.done_stamp_ms.map(rfc3339),
            host: run.host.clone(),
            exit_code: run.failed,
            is_forced: run.is_forced,
        }
    }
}

const fn once_state(state: views::OnceState) -> &'static str {
    match state {
        views::OnceState::Running => "running",
        views::OnceState::Done => "done",
        _ => "interrupted",
    }
}

/// One line of `watch` output.
#[derive(Debug, Serialize)]
pub(crate) struct Event {
    /// The event type: `queued`, `granted`, `released`, `cancelled`, `revoked` or `lost`.
    event: String,
    time: String,
    lock: String,
    session: String,
    /// The fencing token. Null if the event has none.
    token: Option<u64>,
    owner: Owner,
    waited_ms: u64,
    held_ms: u64,
    /// The queue position for a `queued` event, otherwise 0.
    place: u32,
    /// The cause of a `lost` or `cancelled` event.
    reason: String,
    /// The client's authenticated identity. Null if access control is off.
    proven: Option<String>,
    /// The lock's protocol. For etcd locks, `waited_ms` and `held_ms` are unknown and set to 0.
    kind: Kind,
}

/// The output of `cluster status` and `status`.
#[derive(Debug, Serialize)]
pub(crate) struct Cluster {
    cluster_id: String,
    /// The ID of the responding server.
    node: u64,
    /// The leader's ID, or 0 if no leader is known.
    leader: u64,
    term: u64,
    version: String,
    feature_level: u32,
    /// The highest feature level that the responding server supports.
    supported_feature_level: u32,
    applied_index: u64,
    revision: u64,
    session_count: u64,
    lock_count: u64,
    hold_count: u64,
    waiter_count: u64,
    /// Whether the cluster is in its restore grace period and grants no locks.
    is_silent: bool,
    /// When the restore grace period ends. Null if there is no grace period or its end is unknown.
    silent_until: Option<String>,
    members: Vec<Member>,
    /// Null if the responding server does not serve the etcd API.
    key_space: Option<KeySpace>,
}

/// The usage of the etcd key space.
#[derive(Debug, Serialize)]
struct KeySpace {
    bytes: u64,
    bytes_max: u64,
    is_filling: bool,
    is_full: bool,
}

/// A member of the cluster.
#[derive(Debug, Serialize)]
pub(crate) struct Member {
    node: u64,
    peer_address: String,
    is_voter: bool,
    is_leader: bool,
    /// The time since the responding server last received a message from this member. Null if no
    /// message has been received, or if neither server is the leader.
    heard_ms_ago: Option<u64>,
    /// The highest log index known to be on this member's disk. Null unless the responding server
    /// is the leader.
    matched_index: Option<u64>,
    /// The round-trip time to this member. Null unless the responding server is the leader.
    round_trip_micros: Option<u64>,
    /// This member's leader priority. The voter with the highest priority is the preferred leader.
    /// Null if the responding server does not know the priority.
    leader_priority: Option<u32>,
    request_percent: Option<u32>,
    is_better_leader: bool,
    /// Whether the responding server could not reach this member. Null if it did not check.
    is_down: Option<bool>,
}

impl From<&views::Owner> for Owner {
    fn from(owner: &views::Owner) -> Self {
        let views::Owner { host, pid, user, program, purpose, labels } = owner.clone();
        Self { host, pid, user, program, purpose, labels: labels.into_iter().collect() }
    }
}

impl From<Mode> for LockMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Exclusive => Self::Exclusive,
            Mode::Shared => Self::Shared,
            Mode::Permits { take, of } => Self::Permits { take, of },
        }
    }
}

impl From<&views::Hold> for Holder {
    fn from(hold: &views::Hold) -> Self {
        Self {
            lock: hold.lock.clone(),
            token: hold.token,
            session: (hold.session.0 != 0).then(|| hold.session.to_string()),
            mode: hold.mode.into(),
            owner: (&hold.owner).into(),
            purpose: hold.purpose.clone(),
            since: (hold.since_stamp_ms > 0).then(|| rfc3339(hold.since_stamp_ms)),
            held_ms: ms(hold.held),
            ttl_ms: ms(hold.ttl),
            lease_left_ms: hold.lease_left.map(ms),
            is_revoked: hold.is_revoked,
            znode: hold.znode.clone(),
            proven: None,
        }
    }
}

impl From<&views::Waiter> for Waiter {
    fn from(waiter: &views::Waiter) -> Self {
        Self {
            lock: waiter.lock.clone(),
            place: waiter.place,
            session: (waiter.session.0 != 0).then(|| waiter.session.to_string()),
            mode: waiter.mode.into(),
            owner: (&waiter.owner).into(),
            purpose: waiter.purpose.clone(),
            since: (waiter.since_stamp_ms > 0).then(|| rfc3339(waiter.since_stamp_ms)),
            waited_ms: ms(waiter.waited),
            znode: waiter.znode.clone(),
            proven: None,
        }
    }
}

impl From<&views::HolderInfo> for Holder {
    fn from(holder: &views::HolderInfo) -> Self {
        Self { proven: holder.proven.clone(), ..Self::from(&holder.hold) }
    }
}

impl From<&views::WaiterInfo> for Waiter {
    fn from(waiter: &views::WaiterInfo) -> Self {
        Self { proven: waiter.proven.clone(), ..Self::from(&waiter.waiter) }
    }
}

impl From<&views::LockInfo> for Lock {
    fn from(lock: &views::LockInfo) -> Self {
        Self {
            lock: lock.name.clone(),
            holders: lock.holders.iter().map(Into::into).collect(),
            holder_count: lock.holder_count,
            waiters: lock.waiters.iter().map(Into::into).collect(),
            waiter_count: lock.waiter_count,
            kind: lock.protocol.into(),
        }
    }
}

impl Lock {
    /// Returns the output for a lock that has no holders and no waiters.
    pub(crate) fn free(lock: &str) -> Self {
        Self { lock: lock.to_owned(), ..Self::default() }
    }
}

impl From<&views::SessionDetails> for Session {
    fn from(session: &views::SessionDetails) -> Self {
        Self {
            session: session.id.to_string(),
            owner: (&session.owner).into(),
            opened: rfc3339(session.opened_stamp_ms),
            ttl_ms: ms(session.ttl),
            lease_left_ms: session.lease_left.map(ms),
            is_revoked: session.is_revoked,
            item_count: session.item_count,
            holds: session.holds.iter().map(Into::into).collect(),
            waits: session.waits.iter().map(Into::into).collect(),
            proven: session.proven.clone(),
        }
    }
}

impl From<views::Protocol> for Kind {
    fn from(protocol: views::Protocol) -> Self {
        match protocol {
            views::Protocol::ZooKeeper => Self::ZooKeeper,
            views::Protocol::Etcd => Self::Etcd,
            views::Protocol::Consul => Self::Consul,
            _ => Self::Native,
        }
    }
}

impl From<&views::LockChange> for Event {
    fn from(change: &views::LockChange) -> Self {
        let event = &change.event;
        Self {
            event: event.event.clone(),
            time: rfc3339(event.stamp_ms),
            lock: event.lock.clone(),
            session: event.session.to_string(),
            token: event.token,
            owner: (&event.owner).into(),
            waited_ms: ms(event.waited),
            held_ms: ms(event.held),
            place: event.place,
            reason: event.reason.clone(),
            proven: change.proven.clone(),
            kind: change.protocol.into(),
        }
    }
}

impl From<&views::ClusterInfo> for Cluster {
    fn from(cluster: &views::ClusterInfo) -> Self {
        let grace = cluster.silence.as_ref();
        Self {
            cluster_id: cluster.cluster_id.clone(),
            node: cluster.node,
            leader: cluster.leader.unwrap_or(0),
            term: cluster.term,
            version: cluster.version.clone(),
            feature_level: cluster.feature_level,
            supported_feature_level: cluster.supported_feature_level,
            applied_index: cluster.applied_index,
            revision: cluster.revision,
            session_count: cluster.session_count,
            lock_count: cluster.lock_count,
            hold_count: cluster.hold_count,
            waiter_count: cluster.waiter_count,
            is_silent: cluster.is_silent,
            silent_until: grace.and_then(|grace| grace.until_stamp_ms).map(rfc3339),
            members: cluster.servers.iter().map(Into::into).collect(),
            key_space: cluster.key_space.map(|space| {
                let views::KeySpace { bytes, bytes_max, is_filling, is_full, .. } = space;
                KeySpace { bytes, bytes_max, is_filling, is_full }
            }),
        }
    }
}

impl From<&views::ServerInfo> for Member {
    fn from(server: &views::ServerInfo) -> Self {
        let member = &server.member;
        let round_trip = server.round_trip.map(|time| time.as_micros());
        Self {
            node: member.node,
            peer_address: member.peer_address.clone(),
            is_voter: member.is_voter,
            is_leader: member.is_leader,
            heard_ms_ago: member.heard_ago.map(ms),
            matched_index: member.matched_index,
            round_trip_micros: round_trip.map(|micros| u64::try_from(micros).unwrap_or(u64::MAX)),
            leader_priority: server.leader_priority,
            request_percent: server.request_percent,
            is_better_leader: server.is_better_leader,
            is_down: server.is_down,
        }
    }
}
