//! The lifecycle of Consul sessions, and the lock-delay that follows their end.

use std::sync::Arc;

use super::{ConsulEntry, ConsulSession, ConsulStore, Delay, Key};
use crate::access::Ids;
use crate::model::{ApplyContext, Outcome};
use crate::sessions::Session;
use crate::{
    EndReason, FeatureLevel, LEASE_S_MAX, Limit, OWNER_FIELD_BYTES_MAX, OwnerRef, Refusal,
    Revision, SESSIONS_MAX, Secret, SessionId, StateMachine, TTL_MS_MAX, TTL_MS_MIN,
};

/// The maximum lock-delay that takes effect.
const LOCK_DELAY_MS_MAX: u32 = 60_000;

/// The maximum length of a session's name, in bytes.
const NAME_BYTES_MAX: usize = 4 << 10;

impl ConsulSession {
    /// Returns how long the session lives without a renewal. Consul doubles the TTL, and its
    /// clients rely on that because they notice a lost session late.
    pub(crate) fn lease_ms(&self) -> u64 {
        match self.ttl_ms {
            0 => 1_000 * LEASE_S_MAX,
            ttl_ms => 2 * u64::from(ttl_ms),
        }
    }

    /// Returns the lock-delay that takes effect. Clients that cannot send 0 send 1 ms instead,
    /// which has passed in Consul by the time the next request arrives.
    #[must_use]
    pub fn lock_delay_ms(&self) -> u32 {
        let ms = u64::try_from(self.lock_delay_ns).unwrap_or(0).div_ceil(1_000_000);
        let ms = u32::try_from(ms).map_or(LOCK_DELAY_MS_MAX, |ms| ms.min(LOCK_DELAY_MS_MAX));
        if ms <= 1 { 0 } else { ms }
    }

    /// Returns how long after its last renewal the session's keys may still be protected.
    pub(crate) fn protection_ms(&self) -> u32 {
        self.ttl_ms.saturating_mul(2).saturating_add(self.lock_delay_ms()).min(TTL_MS_MAX)
    }

    pub(super) fn check(&self) -> Result<(), Refusal> {
        let is_long = |text: &&String| text.len() > OWNER_FIELD_BYTES_MAX;
        if self.name.len() > NAME_BYTES_MAX {
            return Err(Refusal::LimitReached {
                limit: Limit::OwnerFieldBytes,
                max: NAME_BYTES_MAX as u64,
            });
        }
        if [&self.node, &self.client, &self.ttl_text].iter().any(is_long) {
            return Err(Refusal::limit(Limit::OwnerFieldBytes));
        }
        if self.ttl_ms > TTL_MS_MAX { Err(Refusal::limit(Limit::TtlMax)) } else { Ok(()) }
    }
}

impl StateMachine {
    pub(super) fn create_consul_session(
        &mut self,
        attributes: &ConsulSession,
        ids: Option<Ids>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        attributes.check()?;
        let id = ConsulSession::id_of(attributes.uuid);
        if id == SessionId(0) || self.sessions.get(&id).is_some() {
            return Err(Refusal::WrongSecret);
        }
        if self.sessions.len() >= SESSIONS_MAX {
            return Err(Refusal::limit(Limit::Sessions));
        }
        let name = &attributes.name;
        let purpose = &name[..name.floor_char_boundary(OWNER_FIELD_BYTES_MAX)];
        let (host, program) = (&*attributes.client, "Consul client");
        let owner = OwnerRef { host, program, purpose, ..OwnerRef::default() };
        let ttl_ms = (2 * attributes.ttl_ms).clamp(TTL_MS_MIN, TTL_MS_MAX);
        let session = Session::open(Secret([0; 16]), ttl_ms, &owner, context.at)?;
        let attributes = Arc::new(ConsulSession { created: self.revision.0, ..attributes.clone() });
        let session = Session { ids, consul: Some(Arc::clone(&attributes)), ..session };
        let reply = self.add_session(id, session, context)?;
        self.consul.advance(self.revision.0);
        self.consul.head.sessions_index = self.revision.0;
        self.consul.sessions.insert(id, attributes, |own| own.cmp(&id));
        Ok(reply)
    }
}

impl ConsulStore {
    /// Releases or deletes the keys of a session that has ended, and starts their lock-delay.
    pub(crate) fn end_session(
        &mut self,
        id: SessionId,
        reason: EndReason,
        Revision(index): Revision,
    ) {
        let Some((_, session)) = self.sessions.remove(|own| own.cmp(&id)) else { return };
        self.advance(index);
        self.head.sessions_index = index;
        let keys: Vec<Key> = self.held_by(id).cloned().collect();
        for key in &keys {
            let kept = self.get(key).filter(|_| !session.deletes_keys).cloned();
            let kept = kept.map(|entry| ConsulEntry { holder: None, modified: index, ..entry });
            self.change(key, kept, index, Some(reason));
        }
        let ms = session.lock_delay_ms();
        if ms > 0 && !keys.is_empty() {
            for key in &keys {
                self.delayed.insert(Arc::clone(key), (), |own| own.cmp(key));
            }
            self.delays.insert(index, Delay { ms, keys: Arc::new(keys) }, |own| own.cmp(&index));
        }
    }

    pub(super) fn end_delay(&mut self, index: u64) {
        if let Some((_, delay)) = self.delays.remove(|own| own.cmp(&index)) {
            delay.keys.iter().for_each(|key| _ = self.delayed.remove(|own| own.cmp(key)));
        }
    }

    /// Returns the store of a restored cluster, in which all sessions have ended. The restore grace
    /// period replaces their lock-delays.
    pub(crate) fn restored(&self, revision: Revision, level: FeatureLevel) -> Self {
        let mut restored = self.clone();
        for (id, _) in self.sessions.iter() {
            restored.end_session(*id, EndReason::Forced, revision);
        }
        (restored.delays, restored.delayed, restored.changes) = Default::default();
        if level >= FeatureLevel::CONSUL {
            // Clients may have seen later versions than the backup has, so wake all their queries.
            let index = revision.0;
            restored.head = super::Head { index, sessions_index: index, discarded: index };
            restored.tombstones = crate::collections::Pages::default();
            for (key, entry) in restored.entries.clone().iter() {
                restored.replace(key, Some(ConsulEntry { modified: index, ..entry.clone() }));
            }
        }
        restored
    }

    /// Returns how long a lock of this store may still be protected after a backup.
    pub(crate) fn protection_ms_max(&self) -> u32 {
        let sessions = self.sessions().map(|session| session.protection_ms());
        sessions.chain(self.delays_after(0).map(|(_, ms)| ms)).max().unwrap_or(0)
    }
}
