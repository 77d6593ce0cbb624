//! The state of one session: its lock handles, queued requests and cached replies.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use super::numbered::Numbered;
use crate::access::Ids;
use crate::locks::Ticket;
use crate::sessions::ReplyCache;
use crate::{
    ConsulSession, ITEMS_PER_SESSION_MAX, IdRef, LABEL_BYTES_MAX, LABELS_MAX, Limit, LockName,
    Number, OWNER_FIELD_BYTES_MAX, OwnerRef, Refusal, Secret, Stamp, TTL_MS_MAX, TTL_MS_MIN, Token,
};

/// A live session. Its deadline is not replicated: the leader tracks the deadline and proposes a
/// command to expire the session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Session {
    pub(crate) secret: Secret,
    /// The TTL in milliseconds. For an etcd lease, it is capped at [`TTL_MS_MAX`].
    pub(crate) ttl_ms: u32,
    /// The TTL in seconds if the session is an etcd lease. Leases have no secret.
    pub(crate) lease_s: Option<u64>,
    /// The attributes of a Consul session, which has no secret either.
    pub(crate) consul: Option<Arc<ConsulSession>>,
    pub(crate) owner: Owner,
    /// The client's authenticated identities, or `None` if access rules do not apply to the
    /// session.
    pub(crate) ids: Option<Ids>,
    pub(crate) opened: Stamp,
    /// Whether the session was opened with its first request.
    pub(crate) has_opening: bool,
    /// The ID of the session's latest ZooKeeper connection, initially 0. Znode commands from other
    /// connections are rejected.
    pub(crate) connection: u64,
    /// Whether an operator has revoked the session. A revoked session cannot acquire locks.
    pub(crate) is_revoked: bool,
    /// The number of locks held by this session that an operator has revoked.
    pub(crate) revoked_hold_count: usize,
    pub(crate) replies: ReplyCache,
    /// The session's lock handles, indexed by the number of the acquire or re-entry request that
    /// created each one. Handles on the same hold have the same fencing token.
    pub(crate) handles: Numbered<Handle>,
    /// The session's queued requests, indexed by request number. These numbers appear in neither
    /// `handles` nor `replies`.
    pub(crate) waits: BTreeMap<Number, QueueEntry>,
}

impl Session {
    /// Creates an empty session.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::LimitReached`] if the TTL or an owner field is out of range.
    pub(crate) fn open(
        secret: Secret,
        ttl_ms: u32,
        owner: &OwnerRef<'_>,
        opened: Stamp,
    ) -> Result<Self, Refusal> {
        check_ttl(ttl_ms)?;
        Ok(Self {
            secret,
            ttl_ms,
            lease_s: None,
            consul: None,
            owner: Owner::from_client(owner)?,
            ids: None,
            opened,
            has_opening: false,
            connection: 0,
            is_revoked: false,
            revoked_hold_count: 0,
            replies: ReplyCache::new(Number(1)),
            handles: Numbered::default(),
            waits: BTreeMap::new(),
        })
    }

    /// Creates a session that represents an etcd lease.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::LimitReached`] if an owner field is too long.
    pub(crate) fn lease(
        seconds: u64,
        owner: &OwnerRef<'_>,
        opened: Stamp,
    ) -> Result<Self, Refusal> {
        let ttl_ms = u32::try_from(1_000 * seconds).map_or(TTL_MS_MAX, |ms| ms.min(TTL_MS_MAX));
        let session = Self::open(Secret([0; 16]), ttl_ms, owner, opened)?;
        Ok(Self { lease_s: Some(seconds), ..session })
    }

    /// Returns the TTL in milliseconds. The TTL of an etcd lease or Consul session is not capped.
    pub(crate) fn lease_ms(&self) -> u64 {
        if let Some(consul) = &self.consul {
            return consul.lease_ms();
        }
        self.lease_s.map_or_else(|| self.ttl_ms.into(), |seconds| 1_000 * seconds)
    }

    /// Returns whether the session never expires, which is possible only in the Consul API.
    pub(crate) fn has_no_ttl(&self) -> bool {
        self.consul.as_ref().is_some_and(|consul| consul.ttl_ms == 0)
    }

    /// Returns whether `ids` are the session's recorded identities.
    pub(crate) fn has_ids(&self, ids: &[IdRef<'_>]) -> bool {
        self.ids.as_ref().is_some_and(|own| own.iter().eq(ids.iter().copied()))
    }

    /// Returns the state of an acquire or re-entry request, or `None` if it is neither granted nor
    /// queued.
    pub(crate) fn live(&self, number: Number) -> Option<Live> {
        let queued = || self.waits.get(&number).cloned().map(Live::Waits);
        self.handles.get(&number).cloned().map(Live::Holds).or_else(queued)
    }

    /// Returns the number of lock handles and queued requests, which determines the cost of ending
    /// the session.
    pub(crate) fn item_count(&self) -> usize {
        self.handles.len() + self.waits.len()
    }

    /// Checks that the session may add another lock handle or queued request.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::Revoked`] if the session is revoked, and [`Refusal::LimitReached`] if it
    /// has [`ITEMS_PER_SESSION_MAX`] items.
    pub(crate) fn admit_item(&self) -> Result<(), Refusal> {
        if self.is_revoked {
            return Err(Refusal::Revoked);
        }
        if self.item_count() >= ITEMS_PER_SESSION_MAX {
            return Err(Refusal::limit(Limit::ItemsPerSession));
        }
        Ok(())
    }

    /// Returns whether the leader must let the session expire. This is the case if an operator has
    /// revoked the session or a lock that the session holds.
    pub(crate) fn must_expire(&self) -> bool {
        self.is_revoked || self.revoked_hold_count > 0
    }

    /// Returns whether `secret` is the session's secret. Compares in constant time to prevent
    /// timing attacks.
    pub(crate) fn has_secret(&self, secret: &Secret) -> bool {
        bool::from(self.secret.0.ct_eq(&secret.0))
            && self.lease_s.is_none()
            && self.consul.is_none()
    }
}

/// Checks that a session TTL is within the allowed range.
///
/// # Errors
///
/// Returns [`Refusal::LimitReached`] if the TTL is too short or too long.
pub(crate) fn check_ttl(ttl_ms: u32) -> Result<(), Refusal> {
    match ttl_ms {
        ..TTL_MS_MIN => Err(Refusal::limit(Limit::TtlMin)),
        TTL_MS_MIN..=TTL_MS_MAX => Ok(()),
        _ => Err(Refusal::limit(Limit::TtlMax)),
    }
}

/// The state of an acquire or re-entry request that is granted or queued.
pub(crate) enum Live {
    Holds(Handle),
    Waits(QueueEntry),
}

/// A session's reference to a lock that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Handle {
    pub(crate) lock: LockName,
    /// The fencing token, which identifies the hold within the lock.
    pub(crate) token: Token,
}

/// A session's reference to one of its requests in a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueueEntry {
    pub(crate) lock: LockName,
    /// The ticket, which identifies the waiter within the lock's queue.
    pub(crate) ticket: Ticket,
}

/// Metadata that a client reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Host name, or empty if unknown.
    pub host: String,
    /// Process ID, or 0 if unknown.
    pub pid: u32,
    /// User name, or empty if unknown.
    pub user: String,
    /// Program or command line, or empty if unknown.
    pub program: String,
    /// The purpose of the session. May be empty.
    pub purpose: String,
    /// Key-value labels, in the order given by the client.
    pub labels: Vec<(String, String)>,
}

impl Owner {
    /// Validates and copies the metadata sent by a client.
    fn from_client(metadata: &OwnerRef<'_>) -> Result<Self, Refusal> {
        let fields = [metadata.host, metadata.user, metadata.program, metadata.purpose];
        if fields.iter().any(|field| field.len() > OWNER_FIELD_BYTES_MAX) {
            return Err(Refusal::limit(Limit::OwnerFieldBytes));
        }
        if metadata.labels.len() > LABELS_MAX {
            return Err(Refusal::limit(Limit::Labels));
        }
        let is_long = |text: &str| text.len() > LABEL_BYTES_MAX;
        if metadata.labels.iter().any(|(key, value)| is_long(key) || is_long(value)) {
            return Err(Refusal::limit(Limit::LabelBytes));
        }
        let own = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        Ok(Self {
            host: metadata.host.to_owned(),
            pid: metadata.pid,
            user: metadata.user.to_owned(),
            program: metadata.program.to_owned(),
            purpose: metadata.purpose.to_owned(),
            labels: metadata.labels.iter().map(own).collect(),
        })
    }

    /// Returns a borrowed view of the metadata.
    pub(crate) fn as_ref(&self) -> OwnerRef<'_> {
        OwnerRef {
            host: &self.host,
            pid: self.pid,
            user: &self.user,
            program: &self.program,
            purpose: &self.purpose,
            labels: self.labels.iter().map(|(key, value)| (&**key, &**value)).collect(),
        }
    }
}
