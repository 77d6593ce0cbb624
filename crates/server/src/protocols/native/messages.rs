//! Conversions for the requests and responses of a native session.

use std::iter::Peekable;
use std::vec::IntoIter;

use lockkeeper_core::{LockName, Mode, Number, OwnerRef, SessionView, Stamp, StateMachine, Token};
use lockkeeper_wire::native as wire;

use crate::lock_view::convert::{ListSpace, count, hold};
use crate::net::limits::SESSION_PART_BYTES;

/// Converts a lock's mode; the default is exclusive.
pub(crate) fn mode(mode: Option<&wire::Mode>) -> Mode {
    match mode.and_then(|mode| mode.kind.as_ref()) {
        None | Some(wire::mode::Kind::Exclusive(_)) => Mode::Exclusive,
        Some(wire::mode::Kind::Shared(_)) => Mode::Shared,
        Some(&wire::mode::Kind::Permits(wire::Permits { take, of })) => Mode::Permits { take, of },
    }
}

pub(crate) fn owner_ref(owner: Option<&wire::Owner>) -> OwnerRef<'_> {
    let Some(owner) = owner else { return OwnerRef::default() };
    OwnerRef {
        host: &owner.host,
        pid: owner.pid,
        user: &owner.user,
        program: &owner.program,
        purpose: &owner.purpose,
        labels: owner.labels.iter().map(|l| (l.key.as_str(), l.value.as_str())).collect(),
    }
}

/// Splits the list of locks that a session holds or waits for into as many responses as needed,
/// usually one. The responses are built lazily. Until a response is built, its lock names are
/// shared with the state machine rather than copied.
pub(crate) struct SessionParts {
    /// The fields that are common to all parts.
    part: wire::SessionState,
    items: Peekable<IntoIter<Item>>,
    is_over: bool,
}

enum Item {
    Held { acquire: Number, lock: LockName, token: Token, is_revoked: bool },
    Waiting { acquire: Number, lock: LockName, position: u32 },
}

impl SessionParts {
    pub(crate) fn new(session: &SessionView, revision: u64) -> Self {
        let held = session.holds.iter().map(|(acquire, hold)| Item::Held {
            acquire: *acquire,
            lock: hold.lock.clone(),
            token: hold.token,
            is_revoked: hold.is_revoked,
        });
        let waiting = session.waits.iter().map(|waiter| Item::Waiting {
            acquire: waiter.number,
            lock: waiter.lock.clone(),
            position: waiter.place,
        });
        let part = wire::SessionState {
            session: session.id.0,
            ttl_ms: session.ttl_ms,
            boot_id: crate::boot_id::boot_id().to_owned(),
            token_now: revision,
            is_revoked: session.is_revoked,
            ..wire::SessionState::default()
        };
        let items = held.chain(waiting).collect::<Vec<_>>().into_iter().peekable();
        Self { part, items, is_over: false }
    }
}

impl Iterator for SessionParts {
    type Item = wire::SessionState;

    fn next(&mut self) -> Option<wire::SessionState> {
        if self.is_over {
            return None;
        }
        let mut part = self.part.clone();
        let mut space = ListSpace::new(SESSION_PART_BYTES);
        // Even the longest name fits into an empty part.
        while let Some(item) = self.items.next_if(|item| space.fits_bytes(item.bytes())) {
            item.add_to(&mut part);
        }
        part.more = self.items.peek().is_some();
        self.is_over = !part.more;
        Some(part)
    }
}

impl Item {
    /// Returns an upper bound on the item's encoded size.
    fn bytes(&self) -> usize {
        /// Maximum encoded size of three integers, a boolean and the name's length prefix,
        /// including their field tags.
        const NUMBERS_BYTES: usize = 3 * 11 + 2 + 4;
        let (Self::Held { lock, .. } | Self::Waiting { lock, .. }) = self;
        lock.len() + NUMBERS_BYTES
    }

    fn add_to(self, part: &mut wire::SessionState) {
        match self {
            Self::Held { acquire, lock, token, is_revoked } => part.holds.push(wire::HeldItem {
                acquire: acquire.0,
                lock: lock.to_string(),
                token: token.0,
                is_revoked,
            }),
            Self::Waiting { acquire, lock, position } => part.waits.push(wire::WaitingItem {
                acquire: acquire.0,
                lock: lock.to_string(),
                place: position,
            }),
        }
    }
}

/// Builds the response to an acquire request that was queued. The response includes the lock's
/// first holder.
pub(crate) fn queued(
    position: u32,
    lock: Option<&str>,
    state: &StateMachine,
    now: Stamp,
) -> wire::Queued {
    let lock = lock.and_then(|name| state.lock(name, 1));
    wire::Queued {
        place: position,
        hold_count: lock.as_ref().map_or(0, |lock| count(lock.hold_count)),
        holder: lock.and_then(|lock| Some(hold(lock.holds.first()?, state, now))),
    }
}
