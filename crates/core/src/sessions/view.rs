//! Read-only queries on sessions.

use std::ops::Bound;

use super::{Owner, Session};
use crate::{
    HoldView, IdRef, LockName, Number, Secret, SessionId, Stamp, StateMachine, Token, Tree,
    WaiterView,
};

impl StateMachine {
    /// Returns a view of a live session, including the locks that it holds and its queued requests.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<SessionView> {
        let session = self.sessions.get(&id)?;
        let mut view = SessionView::new(id, session, &self.tree);
        view.holds = session
            .handles
            .iter()
            .filter_map(|(&number, handle)| {
                let hold = self.locks.get(&*handle.lock)?.hold(handle.token)?;
                Some((number, HoldView::new(&handle.lock, hold)))
            })
            .collect();
        view.waits = session
            .waits
            .values()
            .filter_map(|queued| {
                let lock = self.locks.get(&*queued.lock)?;
                let waiter = lock.waiter(queued.ticket)?;
                Some(WaiterView::new(&queued.lock, waiter, lock.position(queued.ticket)))
            })
            .collect();
        Some(view)
    }

    /// Returns the client metadata of a live session.
    #[must_use]
    pub fn owner(&self, id: SessionId) -> Option<&Owner> {
        self.sessions.get(&id).map(|session| &session.owner)
    }

    /// Returns whether an operator has revoked a whole session.
    #[must_use]
    pub fn is_session_revoked(&self, id: SessionId) -> bool {
        self.sessions.get(&id).is_some_and(|session| session.is_revoked)
    }

    /// Returns the fencing token that was granted to request `number` of a session. Returns `None`
    /// unless that request is an acquire or re-entry request whose lock is still held.
    #[must_use]
    pub fn token(&self, id: SessionId, number: Number) -> Option<Token> {
        Some(self.sessions.get(&id)?.handles.get(&number)?.token)
    }

    /// Returns the name of the lock that a session holds through the acquire or re-entry request
    /// with the given `number`.
    #[must_use]
    pub fn lock_of(&self, id: SessionId, number: Number) -> Option<LockName> {
        Some(self.sessions.get(&id)?.handles.get(&number)?.lock.clone())
    }

    /// Returns whether `secret` is the secret of session `id`, or `None` if the session does not
    /// exist.
    #[must_use]
    pub fn authenticate(&self, id: SessionId, secret: &Secret) -> Option<bool> {
        self.sessions.get(&id).map(|session| session.has_secret(secret))
    }

    /// Lists up to `count_max` sessions whose IDs are greater than `after`, in ID order. The views
    /// omit each session's held locks and queued requests.
    #[must_use]
    pub fn sessions(&self, after: Option<SessionId>, count_max: usize) -> Vec<SessionView> {
        let start = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        self.sessions
            .iter_from(start)
            .take(count_max)
            .map(|(&id, session)| SessionView::new(id, session, &self.tree))
            .collect()
    }

    /// Iterates over the expiry information of all sessions, in unspecified order. The leader uses
    /// this information to track session deadlines.
    pub fn leases(&self) -> impl Iterator<Item = Lease> + '_ {
        self.sessions.iter().map(|(&id, session)| Lease::new(id, session, self))
    }

    /// Iterates over the sessions that are authenticated as `owner` and whose IDs are greater than
    /// `after`, in ID order. The iterator visits the sessions of all identities.
    pub fn sessions_of<'a>(
        &'a self,
        owner: IdRef<'a>,
        after: Option<SessionId>,
    ) -> impl Iterator<Item = Lease> + 'a {
        let start = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        self.sessions
            .iter_from(start)
            .filter(move |(_, it)| {
                it.ids.as_ref().is_some_and(|ids| ids.iter().any(|id| id == owner))
            })
            .map(|(&id, session)| Lease::new(id, session, self))
    }

    /// Returns the expiry information of one session.
    #[must_use]
    pub fn lease(&self, id: SessionId) -> Option<Lease> {
        self.sessions.get(&id).map(|session| Lease::new(id, session, self))
    }

    /// Returns the ID of the connection from which a session's znode commands are accepted.
    #[must_use]
    pub fn connection(&self, id: SessionId) -> Option<u64> {
        self.sessions.get(&id).map(|session| session.connection)
    }
}

/// The information that the leader needs to expire a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The session ID.
    pub session: SessionId,
    /// The session TTL in milliseconds.
    pub ttl_ms: u64,
    /// The number of lock handles, queued requests, ephemeral znodes and keys that the session
    /// owns.
    pub item_count: usize,
    /// Whether an operator has revoked the session or a lock that it holds. If so, the leader stops
    /// confirming the session's heartbeats.
    pub is_revoked: bool,
    /// Whether this is a ZooKeeper session, as indicated by the program name in its owner metadata.
    /// ZooKeeper sessions expire only at the end of a ZooKeeper tick.
    pub ends_with_tick: bool,
}

/// The program name in a session's owner metadata that marks it as a ZooKeeper session.
pub const ZOOKEEPER_PROGRAM: &str = "zookeeper";

/// A session, as returned by a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionView {
    /// The session ID.
    pub id: SessionId,
    /// The session TTL in milliseconds, or 0 if the session never expires.
    pub ttl_ms: u32,
    /// Metadata that the client reports about itself.
    pub owner: Owner,
    /// Whether access rules apply to the session.
    pub is_checked: bool,
    /// The time when the session was opened.
    pub opened: Stamp,
    /// Whether an operator has revoked the session.
    pub is_revoked: bool,
    /// The locks that the session holds. There is one element per handle, paired with the handle's
    /// request number.
    pub holds: Vec<(Number, HoldView)>,
    /// The session's queued acquire requests.
    pub waits: Vec<WaiterView>,
    /// The number of lock handles and queued requests of the session.
    pub item_count: usize,
    /// The number of ephemeral znodes that the session owns.
    pub ephemeral_count: usize,
}

impl Lease {
    fn new(id: SessionId, session: &Session, state: &StateMachine) -> Self {
        let (tree, keys) = (&state.tree, &state.keys);
        let further =
            tree.ephemeral_count_of(id) + keys.count_of_lease(id) + state.consul.held_count(id);
        Self {
            session: id,
            ttl_ms: session.lease_ms(),
            item_count: session.item_count() + further,
            is_revoked: session.must_expire(),
            ends_with_tick: session.owner.program == ZOOKEEPER_PROGRAM,
        }
    }
}

impl SessionView {
    /// Builds a view of a session, leaving its lists of held locks and queued requests empty.
    fn new(id: SessionId, session: &Session, tree: &Tree) -> Self {
        Self {
            id,
            ttl_ms: if session.has_no_ttl() { 0 } else { session.ttl_ms },
            owner: session.owner.clone(),
            is_checked: session.ids.is_some(),
            opened: session.opened,
            is_revoked: session.is_revoked,
            holds: Vec::new(),
            waits: Vec::new(),
            item_count: session.item_count(),
            ephemeral_count: tree.ephemeral_count_of(id),
        }
    }
}
