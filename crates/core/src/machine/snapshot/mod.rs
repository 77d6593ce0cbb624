//! The snapshot encoding of the state machine. Backups use the same format.
//!
//! ```text
//! snapshot = magic (8 bytes) · version (1 byte) · record*
//! record   = length · one Record in postcard
//! length   = u16, little endian; 65535 means that the length follows as a u32
//! ```
//!
//! Records are written in a fixed order, so equal states produce identical bytes:
//!
//! ```text
//! Head · Features? · Silence? · OldCluster* · Retired* · Rewinds? · PendingGrant*
//!      · OnceHead? · TrustedGap? · OnceLimit?
//!      · (Once · OnceDetails? · OnceTracking? · OnceRepairs? · OncePauses?)* · OnceOrigin*
//!      · ForgottenOnce* · Access*
//!      · (Session · Opening? · Connection? · Lease? · Ids? · Answer*)* · Horizon? · SpentId*
//!      · (Lock · (Hold · Handle*)* · Waiter*)* · (Data* · Znode)+ · (Data* · Upload)*
//!      · KeyUsers? · Key* · Consul* · Charge* · End
//! ```
//!
//! Derived data is not written. A session's handles and queued requests are rebuilt from the lock
//! records, and its ephemeral znodes from the znode records. Each lock name is written once. Parent
//! znodes precede their children, and child counts are recomputed.
//!
//! The writer uses the oldest version that can represent the state, so that earlier releases can
//! read it:
//!
//! - Version 1 has no znodes and no long records, and is no longer written. Reading it produces the
//!   znode tree of a new cluster.
//! - Version 2 adds znodes.
//! - Version 3 is written after a restore, once [all servers are
//!   upgraded](StateMachine::reads_new_entries), or if run-once records, access rules or etcd data
//!   exist.
//! - Version 4 is written once a command has arrived in [parts](crate::Part). Data longer than 1
//!   MiB is split into `Data` records, which precede the record that holds the end of the data.
//! - Version 5 adds `Features`, `OnceDetails`, `Consul` and quotas. It is written once the
//!   [feature level](FeatureLevel) is raised.
//! - Version 6 adds `OnceLimit`, `OnceOrigin` and `OnceTracking`. It is written from feature level
//!   2. A key that has only a registered schedule has its `OnceTracking` record first.
//! - Version 7 adds `Retired`, `Rewinds` and `TrustedGap`. It is written from feature level 3.
//! - Version 8 adds `OnceRepairs`. It is written from feature level 4.
//! - Version 9 adds `OncePauses`, `Opening`, `Horizon` and `SpentId`. It is written from feature
//!   level 5.
//!
//! The reader treats its input as untrusted. Records are limited to 4 MiB, memory grows only with
//! the records read, inconsistencies are errors, and the result must pass [`StateMachine::check`].
//! This layer has no checksum, so it would miss a flipped bit in an owner's name, for example. The
//! code that stores or sends a snapshot adds checksums.

mod reader;

use std::io::{self, Read, Write};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::reader::Reader;
use super::upload::{Upload, Uploads};
use crate::access::{AccessPart, ChargeRecord};
use crate::consul::ConsulRecord;
use crate::kv::KeyRecord;
use crate::locks::{Lock, Ticket, Waiter};
use crate::model::encoding::encode_to;
use crate::model::octets;
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::once::{OnceDetails, OnceHead, OnceRecord, Pauses, Repairs, RestoreGap, Tracking};
use crate::sessions::{CachedReply, Owner, Session};
use crate::znodes::ZnodeRecord;
use crate::{
    ClusterId, FeatureLevel, IdRef, Mode, Number, OldCluster, Revision, Secret, SessionId, Silence,
    Stamp, StateMachine, Token,
};

impl StateMachine {
    /// Writes a snapshot. Equal states produce identical bytes. A held lock with a short name takes
    /// about 45 bytes.
    ///
    /// # Errors
    ///
    /// Returns any error from writing to `out`.
    pub fn write_snapshot(&self, out: &mut impl Write) -> io::Result<()> {
        out.write_all(MAGIC)?;
        // The head record alone represents a grace period with default values.
        let grace_record = self.restore_grace.filter(|silence| *silence != Silence::default());
        out.write_all(&[self.snapshot_version(grace_record.is_some())])?;
        let mut writer = RecordWriter { out, buffer: Vec::new() };
        writer.write(&Record::Head(Head {
            revision: self.revision,
            stamp: self.timestamp,
            cluster: self.cluster,
            is_silent: self.is_silent(),
        }))?;
        if self.feature_level > FeatureLevel::BASE {
            let (level, has_had_parts) = (self.feature_level.get(), self.uploads.were_used);
            writer.write(&Record::Features { level, has_had_parts })?;
        }
        if let Some(silence) = grace_record {
            writer.write(&Record::Silence(silence))?;
        }
        for old in self.old_clusters.iter() {
            writer.write(&Record::OldCluster(old.clone()))?;
        }
        self.retired_clusters.iter().try_for_each(|old| writer.write(&Record::Retired(*old)))?;
        if self.era() > 0 {
            writer.write(&Record::Rewinds(self.rewinds))?;
        }
        for name in &self.pending_grants {
            writer.write(&Record::PendingGrant(name))?;
        }
        self.write_once_records(&mut writer)?;
        for part in self.access.parts() {
            writer.write(&Record::Access(part))?;
        }
        for (&id, session) in self.sessions.iter() {
            writer.write_session(id, session)?;
        }
        if self.spent_ids.horizon > Revision(0) {
            writer.write(&Record::Horizon(self.spent_ids.horizon))?;
        }
        for (id, revision) in self.spent_ids.iter() {
            writer.write(&Record::SpentId(id, revision))?;
        }
        for (name, lock) in self.locks.iter() {
            writer.write_lock(name, lock)?;
        }
        for (path, node) in self.tree.iter() {
            let mut node = node.record(path);
            writer.write_data(node.cut(DATA_BYTES))?;
            writer.write(&Record::Znode(node))?;
        }
        for (session, upload) in self.uploads.iter() {
            writer.write_data(&upload.bytes)?;
            let Upload { connection, number, len, .. } = *upload;
            writer.write(&Record::Upload { session, connection, number, len })?;
        }
        if !self.key_users.is_unused() {
            writer.write(&Record::KeyUsers(&self.key_users.write()))?;
        }
        for key in self.keys.records() {
            writer.write(&Record::Key(key))?;
        }
        self.consul.records().try_for_each(|record| writer.write(&Record::Consul(record)))?;
        self.charge_records().try_for_each(|charge| writer.write(&Record::Charge(charge)))?;
        writer.write(&Record::End)?;
        writer.flush()
    }

    fn write_once_records(&self, writer: &mut RecordWriter<'_, impl Write>) -> io::Result<()> {
        if !self.once.is_unused() {
            writer.write(&Record::OnceHead(self.once.head.clone()))?;
        }
        if let Some(gap) = self.once.trusted_gap {
            writer.write(&Record::TrustedGap(gap))?;
        }
        if let Some(bytes_max) = self.once.limit {
            writer.write(&Record::OnceLimit(bytes_max))?;
        }
        for (name, stored) in self.once.iter() {
            if let Some(encoded) = stored.plain() {
                writer.write_with(&(ONCE_VARIANT, name), encoded)?;
                continue;
            }
            let record = stored.decode();
            let details = record.details().map(|details| Record::OnceDetails(name, details));
            let tracking = record.tracking.clone().map(|it| Record::OnceTracking(name, it));
            let repairs = record.repairs.clone().map(|it| Record::OnceRepairs(name, it));
            let pauses = Some(record.pauses.clone()).filter(|it| !it.is_empty());
            let pauses = pauses.map(|it| Record::OncePauses(name, it));
            let records = match record.has_runs() {
                true => [Some(Record::Once(name, record)), details, tracking, repairs, pauses],
                false => [tracking, details, repairs, pauses, None],
            };
            records.iter().flatten().try_for_each(|record| writer.write(record))?;
        }
        for (name, origin) in self.once.origins.iter() {
            writer.write(&Record::OnceOrigin(name, *origin))?;
        }
        for name in self.once.iter_forgotten() {
            writer.write(&Record::ForgottenOnce(name))?;
        }
        Ok(())
    }

    /// Returns the oldest snapshot version that can represent this state. `has_grace_record` is
    /// true if the grace period needs a separate record.
    fn snapshot_version(&self, has_grace_record: bool) -> u8 {
        let is_old = !has_grace_record
            && self.old_clusters.is_empty()
            && !self.reads_new_entries()
            && self.once.is_unused()
            && self.access.is_unused()
            && self.keys.is_unused()
            && self.key_users.is_unused();
        match (self.uploads.were_used, is_old) {
            _ if self.feature_level >= FeatureLevel::STEADY_JOBS => 9,
            _ if self.feature_level >= FeatureLevel::LASTING_RECORDS => 8,
            _ if self.feature_level >= FeatureLevel::SUCCESSION => 7,
            _ if self.feature_level >= FeatureLevel::ONCE_CAPACITY => 6,
            _ if self.feature_level > FeatureLevel::BASE => 5,
            (true, _) => 4,
            (false, true) => 2,
            (false, false) => 3,
        }
    }

    /// Reads a snapshot written by [`StateMachine::write_snapshot`], without reading past its end.
    ///
    /// Reads one record at a time, so `input` should be buffered.
    ///
    /// # Errors
    ///
    /// Returns `InvalidData` if the input is not a snapshot, has an unsupported version or
    /// describes an invalid state. Returns `UnexpectedEof` if the input is truncated, and any error
    /// from `input`.
    pub fn read_snapshot(input: &mut impl Read) -> io::Result<Self> {
        let mut opening = [0; MAGIC.len() + 1];
        input.read_exact(&mut opening)?;
        let [magic @ .., version] = &opening;
        if magic != MAGIC {
            return Err(invalid("the data is not a Lockkeeper state snapshot"));
        }
        if !(1..=VERSION).contains(version) {
            let known = format!("this release supports versions up to {VERSION}");
            return Err(invalid(format!("unsupported snapshot version {version}; {known}")));
        }
        let mut reader = Reader::new(*version);
        let mut buffer = Vec::new();
        loop {
            read_record(input, &mut buffer)?;
            // Release the memory of a large record before reading further records.
            buffer.shrink_to(WRITE_BYTES);
            let (record, rest) = postcard::take_from_bytes(&buffer)
                .map_err(|error| invalid(format!("cannot decode a snapshot record: {error}")))?;
            if !rest.is_empty() {
                return Err(invalid("a snapshot record has trailing bytes"));
            }
            if matches!(record, Record::End) {
                return reader.finish().map_err(invalid);
            }
            reader.add(record).map_err(invalid)?;
        }
    }

    /// Returns the initial state of a cluster restored from this backup. It has a new cluster ID,
    /// no sessions and a revision derived from the wall clock. `silence` is the restore grace
    /// period, or `None` if the old clients are known to be stopped.
    ///
    /// All znodes are kept except ephemeral znodes, which are removed with their sessions.
    ///
    /// The clock-based revision keeps fencing tokens increasing past those granted after the
    /// backup, and avoids duplicate tokens if the backup is restored twice. If the backup is ahead
    /// of the clock ([`StateMachine::is_ahead_of`]), the revision advances by 2^40 instead, which
    /// covers 40 days at 300,000 grants per second.
    #[must_use]
    pub fn restored(&self, cluster: ClusterId, silence: Option<Silence>, now: Stamp) -> Self {
        let revision = if self.is_ahead_of(now) {
            Revision(self.revision.0 + RESTORE_LEAP)
        } else {
            Revision::of_clock(now)
        };
        Self {
            revision,
            timestamp: self.timestamp,
            rewinds: self.rewinds,
            cluster: Some(cluster),
            feature_level: self.feature_level,
            restore_grace: silence,
            old_clusters: Arc::clone(&self.old_clusters),
            tree: self.tree.without_ephemerals(revision, self.timestamp),
            uploads: Uploads::used(self.uploads.were_used),
            once: self.once.restored(self.timestamp, now),
            access: self.access.clone(),
            keys: self.keys.restored(),
            key_users: self.key_users.clone(),
            consul: self.consul.restored(revision, self.feature_level),
            ..Self::default()
        }
    }

    /// Returns whether the state's revision is at least the revision derived from the time `now`.
    /// If so, either the current clock is slow or a clock that was used earlier was fast.
    #[must_use]
    pub fn is_ahead_of(&self, now: Stamp) -> bool {
        self.revision >= Revision::of_clock(now)
    }
}

/// A snapshot record. Variants and fields must not change within a snapshot version.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "only one record exists at a time")]
enum Record<'a> {
    /// The first record.
    Head(Head),
    /// A session.
    Session(SessionRecord),
    /// A cached reply that belongs to the preceding session record.
    Answer(Number, CachedReply),
    /// The name of a lock.
    Lock(&'a str),
    /// A hold on the lock in the preceding lock record, with the hold's lowest-numbered handle.
    #[serde(borrow)]
    Hold(HoldRecord<'a>),
    /// An additional handle on the preceding hold.
    Handle(Number),
    /// A waiter in the queue of the preceding lock.
    #[serde(borrow)]
    Waiter(WaiterRecord<'a>),
    /// The last record, which marks the snapshot as complete.
    End,
    /// The latest connection ID of the preceding session. Omitted if it is 0.
    Connection(u64),
    /// A znode.
    #[serde(borrow)]
    Znode(ZnodeRecord<'a>),
    /// The progress of the restore grace period. The head record states whether one is in effect.
    Silence(Silence),
    /// A chunk of data that belongs to the next znode or upload record and precedes its own data.
    Data(#[serde(serialize_with = "octets::all")] &'a [u8]),
    /// An incomplete multi-part command. The preceding `Data` records hold its bytes.
    Upload { session: SessionId, connection: u64, number: u64, len: usize },
    /// A cluster that this cluster was restored from.
    OldCluster(OldCluster),
    /// The name of a lock whose grants have been deferred to a later command.
    PendingGrant(&'a str),
    /// The state shared by all run-once keys.
    OnceHead(OnceHead),
    /// A run-once key and its record.
    Once(&'a str, OnceRecord),
    /// A run-once key whose record an operator has deleted since the last restore.
    ForgottenOnce(&'a str),
    /// A part of the access control state.
    #[serde(borrow)]
    Access(AccessPart<'a>),
    /// The authenticated identities of the preceding session, if access rules apply to it.
    #[serde(borrow)]
    Ids(Vec<IdRef<'a>>),
    /// Marks the preceding session as an etcd lease with this TTL in seconds.
    Lease(u64),
    /// A part of the etcd key-value store.
    #[serde(borrow)]
    Key(KeyRecord<'a>),
    /// The encoded etcd users and roles.
    KeyUsers(#[serde(serialize_with = "octets::all")] &'a [u8]),
    /// The feature level, and whether a multi-part command has ever been applied. A version 4
    /// snapshot has no such record, but its version implies that such a command was applied.
    Features { level: u32, has_had_parts: bool },
    /// The size of a stored item, and the identities whose byte quotas it counts towards.
    #[serde(borrow)]
    Charge(ChargeRecord<'a>),
    /// The schedules and the history of a run-once key.
    OnceDetails(&'a str, OnceDetails),
    /// A part of the Consul store.
    #[serde(borrow)]
    Consul(ConsulRecord<'a>),
    /// The limit of the run-once store in bytes, if an operator has set one.
    OnceLimit(u64),
    /// The origin of a run-once key's interrupted attempt.
    OnceOrigin(&'a str, crate::Origin),
    /// What a run-once key knows about its schedule.
    OnceTracking(&'a str, Tracking),
    /// An old cluster that this cluster retires.
    Retired(ClusterId),
    /// The restore gap that an operator has closed.
    TrustedGap(RestoreGap),
    /// How often the time has been set back.
    Rewinds(super::time::Rewinds),
    /// The scheduled times of a run-once key that need a repair.
    OnceRepairs(&'a str, Repairs),
    /// The pauses of a recurring job.
    OncePauses(&'a str, Pauses),
    /// Marks the preceding session as opened with its first request.
    Opening,
    /// The revision of the newest spent ID that has been forgotten.
    Horizon(Revision),
    /// An ID that no opening may use again, and the revision at which it was spent.
    SpentId(SessionId, Revision),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Head {
    revision: Revision,
    stamp: Stamp,
    cluster: Option<ClusterId>,
    is_silent: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SessionRecord {
    id: SessionId,
    secret: Secret,
    ttl_ms: u32,
    owner: Owner,
    opened: Stamp,
    is_revoked: bool,
    floor: Number,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct HoldRecord<'a> {
    session: SessionId,
    number: Number,
    token: Token,
    mode: Mode,
    since: Stamp,
    purpose: &'a str,
    is_revoked: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct WaiterRecord<'a> {
    ticket: u64,
    session: SessionId,
    number: Number,
    mode: Mode,
    since: Stamp,
    purpose: &'a str,
}

/// Writes length-prefixed records through a buffer.
struct RecordWriter<'a, W> {
    out: &'a mut W,
    buffer: Vec<u8>,
}

impl<W: Write> RecordWriter<'_, W> {
    fn write_session(&mut self, id: SessionId, session: &Session) -> io::Result<()> {
        self.write(&Record::Session(SessionRecord {
            id,
            secret: session.secret,
            ttl_ms: session.ttl_ms,
            owner: session.owner.clone(),
            opened: session.opened,
            is_revoked: session.is_revoked,
            floor: session.replies.floor(),
        }))?;
        if session.has_opening {
            self.write(&Record::Opening)?;
        }
        if session.connection != 0 {
            self.write(&Record::Connection(session.connection))?;
        }
        if let Some(seconds) = session.lease_s {
            self.write(&Record::Lease(seconds))?;
        }
        if let Some(ids) = &session.ids {
            self.write(&Record::Ids(ids.iter().collect()))?;
        }
        #[cfg(feature = "mutations")]
        if mutated(Mutation::LoseAnswersInSnapshot) {
            return Ok(());
        }
        for (number, cached) in session.replies.iter() {
            self.write(&Record::Answer(number, cached.clone()))?;
        }
        Ok(())
    }

    fn write_lock(&mut self, name: &str, lock: &Lock) -> io::Result<()> {
        self.write(&Record::Lock(name))?;
        for hold in lock.holds() {
            self.write(&Record::Hold(HoldRecord {
                session: hold.session,
                number: hold.number(),
                token: hold.token,
                mode: hold.mode,
                since: hold.since,
                purpose: hold.purpose(),
                is_revoked: hold.is_revoked,
            }))?;
            for number in hold.handles().skip(1) {
                self.write(&Record::Handle(number))?;
            }
        }
        for (Ticket(ticket), waiter) in lock.waiters() {
            let Waiter { session, number, mode, since, ref purpose } = *waiter;
            let record = WaiterRecord { ticket, session, number, mode, since, purpose };
            self.write(&Record::Waiter(record))?;
        }
        Ok(())
    }

    fn write_data(&mut self, data: &[u8]) -> io::Result<()> {
        data.chunks(DATA_BYTES).try_for_each(|data| self.write(&Record::Data(data)))
    }

    fn write(&mut self, record: &Record<'_>) -> io::Result<()> {
        self.write_with(record, &[])
    }

    /// Writes a record whose last fields are already encoded.
    fn write_with(&mut self, head: &impl Serialize, encoded: &[u8]) -> io::Result<()> {
        let start = self.buffer.len();
        self.buffer.extend_from_slice(&[0; 2]);
        encode_to(head, &mut self.buffer);
        self.buffer.extend_from_slice(encoded);
        let length = self.buffer.len() - start - 2;
        match u16::try_from(length) {
            Ok(length) if length < LONG => {
                self.buffer[start..start + 2].copy_from_slice(&length.to_le_bytes());
            }
            _ => {
                let length = u32::try_from(length).expect("records are smaller than 4 MiB");
                self.buffer[start..start + 2].copy_from_slice(&LONG.to_le_bytes());
                self.buffer.splice(start + 2..start + 2, length.to_le_bytes());
            }
        }
        if self.buffer.len() >= WRITE_BYTES { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

fn read_length(input: &mut impl Read) -> io::Result<usize> {
    let mut short = [0; 2];
    input.read_exact(&mut short)?;
    let short = u16::from_le_bytes(short);
    if short < LONG {
        return Ok(short.into());
    }
    let mut long = [0; 4];
    input.read_exact(&mut long)?;
    let long = u32::from_le_bytes(long) as usize;
    if long > RECORD_BYTES_MAX {
        return Err(invalid("a snapshot record exceeds the maximum length"));
    }
    Ok(long)
}

/// Replaces the contents of `buffer` with the next record. The buffer grows in steps, so that a
/// corrupted length allocates memory only in proportion to the input.
fn read_record(input: &mut impl Read, buffer: &mut Vec<u8>) -> io::Result<()> {
    let length = read_length(input)?;
    buffer.clear();
    while buffer.len() < length {
        let start = buffer.len();
        buffer.resize(length.min(start + WRITE_BYTES), 0);
        input.read_exact(&mut buffer[start..])?;
    }
    Ok(())
}

fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

const MAGIC: &[u8; 8] = b"LKSTATE\n";

const VERSION: u8 = 9;

/// The index of [`Record::Once`].
const ONCE_VARIANT: u32 = 16;

/// A marker in a record's 16-bit length field, which means that a 32-bit length follows.
const LONG: u16 = u16::MAX;

/// The maximum number of data bytes per record. Longer data is split across records.
const DATA_BYTES: usize = 1 << 20;

/// The maximum record size. A znode record has up to 1 MiB each of path, data and ACL.
const RECORD_BYTES_MAX: usize = 4 << 20;

/// The amount by which a restore advances the revision if the backup is ahead of the clock.
const RESTORE_LEAP: u64 = 1 << 40;

/// The highest valid revision. Higher values indicate corruption and could overflow when
/// incremented.
const REVISION_MAX: u64 = 1 << 62;

/// The number of bytes that are buffered before a write.
const WRITE_BYTES: usize = 64 * 1_024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{A, B, busy_state};
    use crate::{
        AclRef, Command, EndReason, IdRef, NodeKind, Part, Refusal, Reply, Tree, TreeError, TreeOp,
        ZNODE_ACL_BYTES_MAX, ZNODE_DATA_BYTES_MAX, ZNODE_PATH_BYTES_MAX,
    };

    #[test]
    fn snapshot_round_trips() {
        let silence = Silence { passed_ms: 7, left_ms: Some(9), ..Silence::default() };
        let restored = |silence| busy_state().restored(ClusterId(9), Some(silence), Stamp(0));
        for (state, version) in [
            (StateMachine::default(), 2),
            (busy_state(), 2),
            (restored(Silence::default()), 3),
            (restored(silence), 3),
        ] {
            assert_eq!(snapshot_bytes(&state)[MAGIC.len()], version, "{:?}", state.silence());
            let bytes = snapshot_bytes(&state);
            let read = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
            assert_eq!(snapshot_bytes(&read), bytes);
            assert_eq!(read.counts(), state.counts());
            assert_eq!(read.session(A), state.session(A));
            assert_eq!(read.lock("printer", 9), state.lock("printer", 9));
        }
    }

    /// A znode whose path, data and ACL are all at their limits fits in a snapshot.
    #[test]
    fn largest_znode_round_trips() {
        let mut state = busy_state();
        let path = format!("/{}", "p".repeat(ZNODE_PATH_BYTES_MAX - 1));
        let data = vec![b'd'; ZNODE_DATA_BYTES_MAX];
        let short = AclRef { perms: i32::MIN, id: IdRef { scheme: "", id: "" } };
        let acl = vec![short; ZNODE_ACL_BYTES_MAX / 16];
        let create = |acl: &[AclRef<'static>]| Command::Tree {
            session: A,
            connection: 0,
            ids: Vec::new(),
            enforce_quota: false,
            ops: vec![TreeOp::Create {
                path: &path,
                data: Some(&data),
                acl: acl.to_vec(),
                kind: NodeKind::Persistent,
                sequential: false,
            }],
        };
        let timestamp = state.stamp();
        let reply =
            state.apply(timestamp, &create(&[short].repeat(acl.len() + 1)), &mut Vec::new());
        let error = TreeError::InvalidAcl;
        assert_eq!(reply, Reply::Refused(Refusal::Tree { index: 0, error }));
        let mut command = Vec::new();
        create(&acl).encode(&mut command);
        let (len, bytes) = (command.len() as u64, &command[..]);
        let part = Part { session: A, connection: 0, number: 1, len, at: 0, bytes };
        let reply = state.apply(timestamp, &Command::Part(part), &mut Vec::new());
        assert!(matches!(reply, Reply::Tree(_)), "{reply:?}");
        let bytes = snapshot_bytes(&state);
        let read = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
        assert_eq!(snapshot_bytes(&read), bytes);
        assert_eq!(read.tree().node(&path).unwrap().data, Some(&data[..]));
        // A record length above the maximum is rejected.
        let at = bytes.windows(2).position(|pair| pair == LONG.to_le_bytes()).unwrap();
        let mut longer = bytes[..at + 2].to_vec();
        longer.extend_from_slice(&(RECORD_BYTES_MAX as u32 + 1).to_le_bytes());
        let error = StateMachine::read_snapshot(&mut &longer[..]).unwrap_err();
        assert_eq!(error.to_string(), "a snapshot record exceeds the maximum length");
    }

    /// Builds a version 1 snapshot by removing the znode records from a snapshot of `busy_state`.
    #[test]
    fn version_1_snapshot_loads_with_the_default_znode_tree() {
        let mut state = busy_state();
        state.tree = Tree::default();
        state.sessions.get_mut(&B).unwrap().connection = 0;
        let bytes = snapshot_bytes(&state);
        let znodes = state.tree.iter().map(|(path, node)| {
            let record = Record::Znode(node.record(path));
            2 + postcard::serialized_size(&record).unwrap()
        });
        let mut first = bytes[..bytes.len() - 3 - znodes.sum::<usize>()].to_vec();
        first.extend_from_slice(&bytes[bytes.len() - 3..]);
        first[MAGIC.len()] = 1;
        let read = StateMachine::read_snapshot(&mut &first[..]).unwrap();
        assert_eq!(snapshot_bytes(&read), bytes);
        first[MAGIC.len()] = 2;
        let error = StateMachine::read_snapshot(&mut &first[..]).unwrap_err();
        assert!(error.to_string().starts_with("the znode tree is missing"), "{error}");
    }

    #[test]
    fn snapshot_reader_does_not_consume_trailing_bytes() {
        let mut bytes = snapshot_bytes(&busy_state());
        bytes.extend(b"what follows");
        let mut input = &bytes[..];
        StateMachine::read_snapshot(&mut input).unwrap();
        assert_eq!(input, b"what follows");
    }

    #[test]
    fn truncated_snapshot_is_rejected() {
        let bytes = snapshot_bytes(&busy_state());
        for length in 0..bytes.len() {
            let error = StateMachine::read_snapshot(&mut &bytes[..length]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "cut at {length}: {error}");
        }
    }

    /// A flipped bit may produce a different valid state, but neither reading nor using that state
    /// may panic.
    #[test]
    fn flipped_bit_never_causes_panic() {
        let bytes = snapshot_bytes(&busy_state());
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let Ok(mut state) = StateMachine::read_snapshot(&mut &flipped[..]) else { continue };
            for session in [A, B] {
                let command = Command::EndSession { session, reason: EndReason::Closed };
                state.apply(Stamp(0), &command, &mut Vec::new());
                state.check().unwrap_or_else(|violation| panic!("bit {bit}: {violation}"));
            }
        }
    }

    #[test]
    fn unknown_version_and_wrong_magic_are_reported() {
        let mut bytes = snapshot_bytes(&StateMachine::default());
        bytes[MAGIC.len()] = 10;
        let error = StateMachine::read_snapshot(&mut &bytes[..]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "unsupported snapshot version 10; this release supports versions up to 9"
        );
        let error = StateMachine::read_snapshot(&mut &b"<!doctype html>"[..]).unwrap_err();
        assert_eq!(error.to_string(), "the data is not a Lockkeeper state snapshot");
    }

    fn snapshot_bytes(state: &StateMachine) -> Vec<u8> {
        let mut bytes = Vec::new();
        state.write_snapshot(&mut bytes).unwrap();
        bytes
    }
}
