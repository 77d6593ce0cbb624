//! One view of the locks of all protocols.
//!
//! A lock is identified by its protocol and its name. For each protocol, the view needs the lock
//! names in order, the contenders of one lock, and the entries of one session.

use lockkeeper_core::{SessionId, Stamp, StateMachine};
use lockkeeper_wire::native::{self as wire, lock::Kind};

use self::convert::ListSpace;
use crate::net::limits::{LOCK_CHILDREN_SCANNED_MAX, SHORT_RESPONSE_ITEMS_MAX};

pub(crate) mod consul;
pub(crate) mod convert;
pub(crate) mod entries;
pub(crate) mod event;
pub(crate) mod keys;
pub(crate) mod page;
pub(crate) mod same_name;
pub(crate) mod znodes;

/// All protocols. If several have a lock with one name, a lookup by name returns the first.
pub(crate) const KINDS: [Kind; 4] = [Kind::Native, Kind::Zookeeper, Kind::Etcd, Kind::Consul];

/// The state at one time.
#[derive(Clone, Copy)]
pub(crate) struct Locks<'a> {
    pub(crate) state: &'a StateMachine,
    /// The time up to which durations are measured.
    pub(crate) now: Stamp,
}

impl<'a> Locks<'a> {
    /// Iterates in order over the names that start with `prefix` and sort after `after`.
    pub(crate) fn names(
        self,
        kind: Kind,
        prefix: &'a str,
        after: Option<&'a str>,
    ) -> Box<dyn Iterator<Item = &'a str> + 'a> {
        let state = self.state;
        match kind {
            Kind::Native => Box::new(state.lock_names(prefix, after)),
            Kind::Zookeeper => Box::new(znodes::paths(state.tree(), prefix, after).map(|it| &**it)),
            Kind::Etcd => Box::new(keys::names(state, prefix, after)),
            Kind::Consul => Box::new(consul::names(state, prefix, after)),
        }
    }

    /// Returns a lock that is in use, with its first holder and at most `list_max` holders and
    /// waiters.
    pub(crate) fn get(self, kind: Kind, name: &str, list_max: usize) -> Option<wire::Lock> {
        self.get_within(kind, name, list_max, &mut ListSpace::default())
    }

    /// Like [`Self::get`], for a caller that sends only a part of the lists.
    pub(crate) fn get_within(
        self,
        kind: Kind,
        name: &str,
        list_max: usize,
        space: &mut ListSpace,
    ) -> Option<wire::Lock> {
        let Self { state, now } = self;
        match kind {
            Kind::Native => Some(convert::lock(
                &state.lock(name, list_max)?,
                list_max.max(1),
                space,
                state,
                now,
            )),
            Kind::Zookeeper => {
                let lock = znodes::lock(state.tree(), name, list_max)?;
                Some(convert::znode_lock(&lock, space, state, now))
            }
            Kind::Etcd => keys::lock(state, name, list_max, space),
            Kind::Consul => consul::lock(state, name, now),
        }
    }

    /// Looks up a lock of any protocol.
    pub(crate) fn find(self, name: &str, list_max: usize) -> Option<wire::Lock> {
        KINDS.into_iter().find_map(|kind| self.get(kind, name, list_max))
    }

    /// Returns whether [`Self::find`] would take too long for the node's thread.
    pub(crate) fn is_long(state: &StateMachine, name: &str, list_max: usize) -> bool {
        let items = state.lock(name, 0).map_or(0, |it| it.hold_count.max(it.waiter_count));
        // Finding the holder of a ZooKeeper lock requires scanning its contenders.
        name.starts_with('/')
            || items.min(list_max) > SHORT_RESPONSE_ITEMS_MAX
            || (items == 0 && keys::is_long_queue(state, name))
    }

    /// Returns the session of each waiter of a lock, with the start of its wait if that is stored.
    pub(crate) fn waiters(self, kind: Kind, name: &str) -> Vec<(SessionId, Option<Stamp>)> {
        let state = self.state;
        match kind {
            Kind::Native => {
                let waiters = state.lock(name, usize::MAX).into_iter().flat_map(|it| it.waiters);
                waiters.map(|it| (it.session, Some(it.since))).collect()
            }
            Kind::Zookeeper => {
                let lock = znodes::lock(state.tree(), name, LOCK_CHILDREN_SCANNED_MAX);
                let waiters = lock.into_iter().flat_map(|it| it.waiters);
                waiters.map(|it| (it.session, Some(it.since))).collect()
            }
            Kind::Etcd => {
                let queue = keys::queue(state, name);
                queue[keys::count_holders(&queue)..].iter().map(|key| (key.lease, None)).collect()
            }
            Kind::Consul => Vec::new(),
        }
    }

    /// Returns a session with the locks of all protocols that it holds or waits for.
    pub(crate) fn session(self, id: SessionId) -> Option<wire::Session> {
        self.session_within(id, &mut ListSpace::default())
    }

    /// Like [`Self::session`], for a caller that sends only a part of the lists.
    pub(crate) fn session_within(
        self,
        id: SessionId,
        space: &mut ListSpace,
    ) -> Option<wire::Session> {
        let Self { state, now } = self;
        let mut session = convert::session(&state.session(id)?, space, state, now);
        convert::add_recipe_locks(&mut session, space, state, now);
        keys::add_to(&mut session, space, state);
        consul::add_to(&mut session, space, state, now);
        Some(session)
    }
}
