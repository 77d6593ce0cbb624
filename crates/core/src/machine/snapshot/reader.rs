//! Rebuilds and validates the state from the records of a snapshot.

use super::{Head, HoldRecord, REVISION_MAX, Record, SessionRecord, WaiterRecord};
use crate::access::Ids;
use crate::locks::{Hold, Lock, Ticket, Waiter};
use crate::machine::upload::{Upload, Uploads};
use crate::once::{OnceDetails, OnceLoader, Pauses, Repairs, Tracking};
use crate::sessions::{CachedReply, Handle, QueueEntry, ReplyCache, Session};
use crate::znodes::{Kind, ZnodeRecord};
use crate::{
    KeyUsers, LEASE_S_MAX, LONG_COMMAND_BYTES_MAX, LockName, Number, SessionId, Silence,
    StateMachine, Token, Tree, check_lock_name,
};

/// Rebuilds the state from snapshot records. Each error describes an inconsistency.
#[derive(Default)]
pub(super) struct Reader {
    state: StateMachine,
    once: OnceLoader,
    has_head: bool,
    version: u8,
    has_znodes: bool,
    /// The data chunks read so far, which belong to the next znode or upload record.
    data: Vec<u8>,
    /// The lock to which the following hold and waiter records belong.
    lock: Option<(LockName, Lock)>,
    /// The hold to which the following handle records belong.
    hold: Option<(SessionId, Token)>,
    /// The session to which the following cached replies belong.
    session: Option<SessionId>,
}

impl Reader {
    pub(super) fn new(version: u8) -> Self {
        Self { version, ..Self::default() }
    }

    pub(super) fn add(&mut self, record: Record<'_>) -> Result<(), String> {
        // A table.
        if self.has_head == matches!(record, Record::Head(_)) {
            return Err("the snapshot must start with exactly one head record".to_owned());
        }
        if !matches!(record, Record::Once(..)) {
            self.once.flush(&mut self.state.once);
        }
        match record {
            Record::Head(head) => self.add_head(&head),
            Record::Session(session) => self.add_session(session),
            Record::Answer(number, cached) => self.add_cached_reply(number, cached),
            Record::Lock(name) => self.add_lock(name),
            Record::Hold(hold) => self.add_hold(&hold),
            Record::Handle(number) => self.add_further_handle(number),
            Record::Waiter(waiter) => self.add_waiter(&waiter),
            Record::Connection(connection) => self.add_connection(connection),
            Record::Znode(node) => self.add_znode(node),
            Record::Data(data) => self.add_data(data),
            Record::Upload { session, connection, number, len } => {
                let bytes = std::mem::take(&mut self.data).into();
                self.add_upload(session, Upload { connection, number, len, bytes })
            }
            Record::Silence(silence) => self.add_restore_grace(silence),
            Record::PendingGrant(name) => {
                self.state.pending_grants.insert(name.into());
                Ok(())
            }
            Record::OnceHead(head) => {
                self.state.once.head = head;
                Ok(())
            }
            Record::OnceLimit(bytes_max) => {
                self.state.once.limit = Some(bytes_max);
                Ok(())
            }
            Record::OnceOrigin(name, origin) => {
                self.state.once.origins.insert(name.into(), origin);
                Ok(())
            }
            Record::Once(name, record) => {
                check_lock_name(name).map_err(|_| "a run-once key has an invalid name")?;
                self.once.put(&mut self.state.once, name, &record);
                Ok(())
            }
            Record::Consul(record) if self.version > 4 => self.state.add_consul_record(record),
            Record::Consul(_) => Err("a Consul record requires version 5".to_owned()),
            Record::OnceDetails(name, details) => self.add_once_details(name, details),
            Record::OnceTracking(name, tracking) => self.add_once_tracking(name, tracking),
            Record::OnceRepairs(name, repairs) => self.add_once_repairs(name, repairs),
            Record::OncePauses(name, pauses) => self.add_once_pauses(name, pauses),
            Record::ForgottenOnce(name) => {
                check_lock_name(name).map_err(|_| "a run-once key has an invalid name")?;
                self.state.once.add_forgotten(&name.into());
                Ok(())
            }
            Record::OldCluster(old) => {
                self.state.add_old_cluster(old);
                Ok(())
            }
            Record::Retired(_) | Record::TrustedGap(_) | Record::Rewinds(_) if self.version < 7 => {
                Err("a record of feature level 3 requires version 7".to_owned())
            }
            Record::Retired(old) => match self.state.retire(old) {
                true => Ok(()),
                false => Err("a retired cluster is not an old cluster".to_owned()),
            },
            Record::Rewinds(rewinds) => {
                self.state.rewinds = rewinds;
                Ok(())
            }
            Record::TrustedGap(gap) => {
                self.state.once.trusted_gap = Some(gap);
                Ok(())
            }
            Record::Access(part) => Ok(self.state.access.add_part(part)?),
            Record::Ids(ids) => {
                let session = self.session.ok_or("an identity record has no session")?;
                self.session_mut(session)?.ids = Some(Ids::new(&ids));
                Ok(())
            }
            Record::Lease(seconds) => {
                let session = self.session.ok_or("a lease record has no session")?;
                self.session_mut(session)?.lease_s = Some(seconds.min(LEASE_S_MAX));
                Ok(())
            }
            Record::Opening | Record::Horizon(_) | Record::SpentId(..) if self.version < 9 => {
                Err("the record of an opening requires version 9".to_owned())
            }
            Record::Opening => {
                let session = self.session.ok_or("an opening record has no session")?;
                self.session_mut(session)?.has_opening = true;
                Ok(())
            }
            Record::Horizon(revision) => {
                self.state.spent_ids.horizon = revision;
                Ok(())
            }
            Record::SpentId(id, revision) => {
                self.state.spent_ids.add(id, revision);
                Ok(())
            }
            Record::Key(key) => self.state.keys.add_record(&key),
            Record::KeyUsers(users) => {
                let users = KeyUsers::read(users);
                self.state.key_users = users.ok_or("cannot decode the etcd users")?;
                Ok(())
            }
            Record::Features { level, has_had_parts } => {
                self.state.raise_feature_level(level.try_into()?);
                self.state.uploads.were_used = has_had_parts;
                Ok(())
            }
            Record::Charge(charge) => self.state.add_charge(&charge),
            Record::End => Ok(()),
        }
    }

    fn add_restore_grace(&mut self, silence: Silence) -> Result<(), String> {
        match &mut self.state.restore_grace {
            Some(known) if *known == Silence::default() => *known = silence,
            _ => return Err("unexpected or duplicate grace period record".to_owned()),
        }
        Ok(())
    }

    fn add_head(&mut self, head: &Head) -> Result<(), String> {
        let Head { revision, stamp, cluster, is_silent } = *head;
        if revision.0 > REVISION_MAX {
            return Err(format!("revision {} is out of range", revision.0));
        }
        self.has_head = true;
        let silence = is_silent.then(Silence::default);
        let uploads = Uploads::used(self.version > 3);
        let rest = StateMachine::default();
        self.state = StateMachine {
            revision,
            timestamp: stamp,
            cluster,
            restore_grace: silence,
            uploads,
            ..rest
        };
        Ok(())
    }

    fn add_session(&mut self, record: SessionRecord) -> Result<(), String> {
        let SessionRecord { id, secret, ttl_ms, owner, opened, is_revoked, floor } = record;
        let session = Session::open(secret, ttl_ms, &owner.as_ref(), opened);
        let mut session = session.map_err(|refusal| format!("session {id}: {refusal:?}"))?;
        session.is_revoked = is_revoked;
        session.replies = ReplyCache::new(floor);
        self.session = Some(id);
        if self.state.sessions.insert(id, session) {
            Ok(())
        } else {
            Err(format!("duplicate session {id}"))
        }
    }

    fn add_connection(&mut self, connection: u64) -> Result<(), String> {
        let session = self.session.ok_or("a connection record has no session")?;
        self.session_mut(session)?.connection = connection;
        Ok(())
    }

    fn add_cached_reply(&mut self, number: Number, cached: CachedReply) -> Result<(), String> {
        let session = self.session.ok_or("a cached reply record has no session")?;
        let session = self.session_mut(session)?;
        session
            .replies
            .admit(number)
            .map_err(|_| "a cached reply is outside the request window")?;
        session.replies.insert(number, cached.asked, cached.reply);
        Ok(())
    }

    fn add_lock(&mut self, name: &str) -> Result<(), String> {
        self.end_lock()?;
        self.lock = Some((name.into(), Lock::default()));
        Ok(())
    }

    fn end_lock(&mut self) -> Result<(), String> {
        let Some((name, lock)) = self.lock.take() else { return Ok(()) };
        if self.state.locks.insert(name, lock) {
            Ok(())
        } else {
            Err("duplicate lock record".to_owned())
        }
    }

    fn add_hold(&mut self, record: &HoldRecord<'_>) -> Result<(), String> {
        let HoldRecord { session, number, token, mode, since, purpose, is_revoked } = *record;
        let (name, lock) = self.lock.as_mut().ok_or("a hold record has no lock")?;
        if !lock.admits(mode) || lock.holds().next_back().is_some_and(|last| last.token >= token) {
            return Err(format!("lock {name:?}: hold {token} conflicts with an earlier hold"));
        }
        let mut hold = Hold::new(session, number, token, mode, since).with_purpose(purpose.into());
        hold.is_revoked = is_revoked;
        lock.enter(hold);
        self.hold = Some((session, token));
        self.state.hold_count += 1;
        let name = name.clone();
        let client = self.session_mut(session)?;
        client.revoked_hold_count += usize::from(is_revoked);
        ensure_new(client.handles.insert(number, Handle { lock: name, token }).as_ref())
    }

    fn add_further_handle(&mut self, number: Number) -> Result<(), String> {
        let (session, token) = self.hold.ok_or("a handle record has no hold")?;
        let (name, lock) = self.lock.as_mut().ok_or("a handle record has no lock")?;
        lock.hold_mut(token).ok_or("a handle belongs to another lock's hold")?.add_handle(number);
        let name = name.clone();
        let handles = &mut self.session_mut(session)?.handles;
        ensure_new(handles.insert(number, Handle { lock: name, token }).as_ref())
    }

    fn add_waiter(&mut self, record: &WaiterRecord<'_>) -> Result<(), String> {
        let WaiterRecord { ticket, session, number, mode, since, purpose } = *record;
        let (name, lock) = self.lock.as_mut().ok_or("a waiter record has no lock")?;
        let ticket = Ticket(ticket);
        if lock.waiter(ticket).is_some() {
            return Err(format!("lock {name:?}: two waiters have the same ticket"));
        }
        lock.queue(ticket, Waiter { session, number, mode, since, purpose: purpose.into() });
        self.state.waiter_count += 1;
        let record = QueueEntry { lock: name.clone(), ticket };
        ensure_new(self.session_mut(session)?.waits.insert(number, record).as_ref())
    }

    fn add_data(&mut self, data: &[u8]) -> Result<(), String> {
        if self.version < 4 || self.data.len() + data.len() > LONG_COMMAND_BYTES_MAX {
            return Err("a data record is unexpected or exceeds the size limit".to_owned());
        }
        self.data.extend_from_slice(data);
        Ok(())
    }

    fn add_upload(&mut self, session: SessionId, upload: Upload) -> Result<(), String> {
        self.session_mut(session)?;
        self.state.uploads.remove(session);
        self.state.uploads.insert(session, upload);
        Ok(())
    }

    fn add_znode(&mut self, record: ZnodeRecord<'_>) -> Result<(), String> {
        if !std::mem::replace(&mut self.has_znodes, true) {
            self.state.tree = Tree::without_root();
        }
        if let Kind::Ephemeral(session) = record.kind {
            self.session_mut(session)?;
        }
        if self.data.is_empty() {
            return self.state.tree.add_record(&record);
        }
        let mut data = std::mem::take(&mut self.data);
        self.state.tree.add_record(&record.join(&mut data))
    }

    fn session_mut(&mut self, id: SessionId) -> Result<&mut Session, String> {
        let session = self.state.sessions.get_mut(&id);
        session.ok_or_else(|| format!("a record refers to unknown session {id}"))
    }

    fn add_once_details(&mut self, name: &str, details: OnceDetails) -> Result<(), String> {
        let record = self.state.once.get(name).filter(|_| self.version > 4);
        let record = record.and_then(|record| record.with_details(details));
        self.state.once.put(&name.into(), &record.ok_or("run-once details do not fit their key")?);
        Ok(())
    }

    fn add_once_repairs(&mut self, name: &str, repairs: Repairs) -> Result<(), String> {
        let record = self.state.once.get(name).filter(|it| it.tracking.is_some());
        let mut record = record.ok_or("unrepaired times do not fit their key")?;
        record.repairs = Some(repairs);
        self.state.once.put(&name.into(), &record);
        Ok(())
    }

    fn add_once_pauses(&mut self, name: &str, pauses: Pauses) -> Result<(), String> {
        let mut record = self.state.once.get(name).ok_or("pauses belong to no run-once key")?;
        record.pauses = pauses;
        self.state.once.put(&name.into(), &record);
        Ok(())
    }

    fn add_once_tracking(&mut self, name: &str, tracking: Tracking) -> Result<(), String> {
        check_lock_name(name).map_err(|_| "a run-once key has an invalid name")?;
        let record = self.state.once.get(name).unwrap_or_default().with_tracking(tracking);
        self.state.once.put(&name.into(), &record.ok_or("a schedule does not fit its key")?);
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<StateMachine, String> {
        if !self.has_head {
            return Err("the snapshot has no head record".to_owned());
        }
        self.end_lock()?;
        if (self.version > 1) != self.has_znodes {
            return Err(
                "the znode tree is missing or does not match the snapshot version".to_owned()
            );
        }
        // Versions 5 to 9 belong to levels 1 to 5.
        if u32::from(self.version.saturating_sub(4)) != self.state.feature_level.get() {
            return Err("the feature level doesn't match the snapshot version".to_owned());
        }
        self.once.flush(&mut self.state.once);
        self.state.once.find_running(&self.state.locks);
        self.state.session_counts = self.state.count_sessions();
        self.state.check()?;
        Ok(self.state)
    }
}

fn ensure_new<V>(old: Option<&V>) -> Result<(), String> {
    match old {
        None => Ok(()),
        Some(_) => Err("duplicate request number in a session".to_owned()),
    }
}
