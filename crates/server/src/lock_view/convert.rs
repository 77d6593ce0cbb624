//! Converts the locks and sessions of the state machine to the wire types that all views use.

use lockkeeper_core::{
    EndReason, HoldView, LockView, LossReason, Mode, Owner, SessionId, SessionView, Stamp,
    StateMachine, WaiterView,
};
use lockkeeper_wire::native as wire;
use prost::Message;

use super::entries::described;
use super::znodes::{self, Contender, RecipeLock};

/// Number of bytes available for lists in one response. This is the frame size limit minus the
/// space reserved for other fields.
const LISTS_BYTES_MAX: usize = wire::RESPONSE_BYTES_MAX - (64 << 10);

pub(crate) fn wire_mode(mode: Mode) -> wire::Mode {
    let kind = match mode {
        Mode::Exclusive => wire::mode::Kind::Exclusive(true),
        Mode::Shared => wire::mode::Kind::Shared(true),
        Mode::Permits { take, of } => wire::mode::Kind::Permits(wire::Permits { take, of }),
    };
    wire::Mode { kind: Some(kind) }
}

pub(crate) fn end_reason(reason: EndReason) -> &'static str {
    match reason {
        EndReason::Closed => "closed",
        EndReason::Expired => "expired",
        EndReason::Revoked => "revoked",
        EndReason::Forced => "forced",
        EndReason::Rebooted => "rebooted",
    }
}

pub(crate) fn loss_reason(reason: LossReason) -> &'static str {
    match reason {
        LossReason::SessionEnded(reason) => end_reason(reason),
        LossReason::Forced => "forced",
    }
}

/// Returns a session's TTL in milliseconds.
pub(crate) fn lease_ms(state: &StateMachine, session: SessionId) -> u32 {
    state.lease(session).map_or(0, |lease| saturated(lease.ttl_ms))
}

/// Converts a hold to its wire form, including the owner of the hold.
pub(crate) fn hold(hold: &HoldView, state: &StateMachine, now: Stamp) -> wire::Hold {
    wire::Hold {
        lock: hold.lock.to_string(),
        owner: owner_of(state, hold.session),
        proven: state.proved_id(hold.session).unwrap_or_default(),
        ..compact_hold(hold, state, now)
    }
}

/// Converts a hold without its lock name and its client.
fn compact_hold(hold: &HoldView, state: &StateMachine, now: Stamp) -> wire::Hold {
    wire::Hold {
        session: hold.session.0,
        acquire: hold.number.0,
        token: hold.token.0,
        mode: Some(wire_mode(hold.mode)),
        since_stamp_ms: hold.since.0,
        held_ms: now.0.saturating_sub(hold.since.0),
        purpose: hold.purpose.clone(),
        is_revoked: hold.is_revoked || state.is_session_revoked(hold.session),
        ttl_ms: lease_ms(state, hold.session),
        ..wire::Hold::default()
    }
}

/// Converts a lock of a page. Its hold is compact if `is_described` knows its session.
pub(crate) fn listed_lock(
    view: &LockView,
    mut is_described: impl FnMut(SessionId) -> bool,
    state: &StateMachine,
    now: Stamp,
) -> wire::Lock {
    let convert = |view: &HoldView| match is_described(view.session) {
        true => compact_hold(view, state, now),
        false => hold(view, state, now),
    };
    let holds = view.holds.iter().map(convert).collect();
    wire::Lock { holds, ..lock(view, 0, &mut ListSpace::default(), state, now) }
}

fn waiter(waiter: &WaiterView, state: &StateMachine, now: Stamp) -> wire::Waiter {
    wire::Waiter {
        lock: waiter.lock.to_string(),
        session: waiter.session.0,
        acquire: waiter.number.0,
        mode: Some(wire_mode(waiter.mode)),
        since_stamp_ms: waiter.since.0,
        waited_ms: now.0.saturating_sub(waiter.since.0),
        purpose: waiter.purpose.clone(),
        place: waiter.place,
        owner: owner_of(state, waiter.session),
        znode: String::new(),
        proven: state.proved_id(waiter.session).unwrap_or_default(),
    }
}

/// Converts a lock to its wire form. Includes as many holders and waiters as fit in `space`, but no
/// more than `list_max` of each.
pub(crate) fn lock(
    view: &LockView,
    list_max: usize,
    space: &mut ListSpace,
    state: &StateMachine,
    now: Stamp,
) -> wire::Lock {
    let holds = view.holds.iter().take(list_max).map(|view| hold(view, state, now));
    let holds = holds.take_while(|hold| space.fits(hold)).collect();
    let waiters = view.waiters.iter().take(list_max).map(|view| waiter(view, state, now));
    wire::Lock {
        name: view.name.to_string(),
        holds,
        hold_count: count(view.hold_count),
        waiters: waiters.take_while(|waiter| space.fits(waiter)).collect(),
        waiter_count: count(view.waiter_count),
        kind: wire::lock::Kind::Native.into(),
        same_name: Vec::new(),
    }
}

/// Converts a ZooKeeper lock, with as many of its holders and waiters as fit in `space`.
pub(crate) fn znode_lock(
    lock: &RecipeLock<'_>,
    space: &mut ListSpace,
    state: &StateMachine,
    now: Stamp,
) -> wire::Lock {
    let holds = lock.holders.iter().map(|contender| znode_hold(lock.path, contender, state, now));
    let holds = holds.take_while(|hold| space.fits(hold)).collect();
    let positions = lock.waiters.iter().zip(1..);
    let waiters = positions
        .map(|(contender, position)| znode_waiter(lock.path, contender, position, state, now));
    wire::Lock {
        name: lock.path.to_owned(),
        holds,
        hold_count: count(lock.holder_count),
        waiters: waiters.take_while(|waiter| space.fits(waiter)).collect(),
        waiter_count: count(lock.waiter_count),
        kind: wire::lock::Kind::Zookeeper.into(),
        same_name: Vec::new(),
    }
}

/// Converts the znode of a lock holder to a wire hold. The time of the grant is not recorded, so
/// the age of the hold is measured from the creation of the znode.
fn znode_hold(
    path: &str,
    contender: &Contender<'_>,
    state: &StateMachine,
    now: Stamp,
) -> wire::Hold {
    wire::Hold {
        lock: path.to_owned(),
        session: contender.session.0,
        token: contender.token.0,
        mode: Some(wire_mode(contender.mode)),
        since_stamp_ms: contender.since.0,
        held_ms: now.0.saturating_sub(contender.since.0),
        owner: znode_owner(contender, state),
        ttl_ms: lease_ms(state, contender.session),
        is_revoked: state.is_session_revoked(contender.session),
        znode: contender.name.to_owned(),
        proven: state.proved_id(contender.session).unwrap_or_default(),
        ..wire::Hold::default()
    }
}

fn znode_owner(contender: &Contender<'_>, state: &StateMachine) -> Option<wire::Owner> {
    let described = described(contender.value).map(|(_, owner)| owner);
    described.or_else(|| owner_of(state, contender.session))
}

fn znode_waiter(
    path: &str,
    contender: &Contender<'_>,
    position: u32,
    state: &StateMachine,
    now: Stamp,
) -> wire::Waiter {
    wire::Waiter {
        lock: path.to_owned(),
        session: contender.session.0,
        mode: Some(wire_mode(contender.mode)),
        since_stamp_ms: contender.since.0,
        waited_ms: now.0.saturating_sub(contender.since.0),
        place: position,
        owner: znode_owner(contender, state),
        znode: contender.name.to_owned(),
        proven: state.proved_id(contender.session).unwrap_or_default(),
        ..wire::Waiter::default()
    }
}

/// Converts a session to its wire form. Lists the locks that it holds or waits for, as many as fit
/// in `space`.
pub(crate) fn session(
    view: &SessionView,
    space: &mut ListSpace,
    state: &StateMachine,
    now: Stamp,
) -> wire::Session {
    let holds = view.holds.iter().map(|(_, view)| hold(view, state, now));
    let holds = holds.take_while(|hold| space.fits(hold)).collect();
    let waits = view.waits.iter().map(|view| waiter(view, state, now));
    // A Consul session may have no TTL.
    let ttl_ms = state.lease(view.id).filter(|_| view.ttl_ms > 0).map(|lease| lease.ttl_ms);
    let further = znodes::entry_count(state.tree(), view.id) + state.consul().held_count(view.id);
    wire::Session {
        session: view.id.0,
        ttl_ms: ttl_ms.map_or(0, saturated),
        exact_ttl_ms: ttl_ms,
        exact_lease_left_ms: None,
        owner: Some(owner(&view.owner)),
        opened_stamp_ms: view.opened.0,
        is_revoked: view.is_revoked,
        holds,
        waits: waits.take_while(|waiter| space.fits(waiter)).collect(),
        item_count: count(view.item_count + further),
        lease_left_ms: None,
        proven: state.proved_id(view.id).unwrap_or_default(),
    }
}

pub(crate) fn page_of_sessions(
    state: &StateMachine,
    now: Stamp,
    list: &wire::ListSessions,
    count_max: usize,
) -> wire::Sessions {
    let after = (list.after != 0).then_some(SessionId(list.after));
    let found = state.sessions(after, count_max + 1);
    let mut space = ListSpace::default();
    let listed = found
        .iter()
        .take(count_max)
        .map(|view| session(view, &mut ListSpace::default(), state, now));
    let sessions: Vec<_> = listed.take_while(|session| space.fits(session)).collect();
    wire::Sessions { more: sessions.len() < found.len(), sessions }
}

/// Sets the time that remains of a session's TTL.
pub(crate) fn set_lease_left(session: &mut wire::Session, left_ms: Option<u64>) {
    let left_ms = left_ms.filter(|_| session.ttl_ms > 0);
    session.lease_left_ms = left_ms.map(saturated);
    session.exact_lease_left_ms = left_ms;
}

/// Converts a duration for a 32-bit field.
pub(crate) fn saturated(ms: u64) -> u32 {
    u32::try_from(ms).unwrap_or(u32::MAX)
}

/// Adds the ZooKeeper locks that a session holds or waits for.
pub(crate) fn add_recipe_locks(
    session: &mut wire::Session,
    space: &mut ListSpace,
    state: &StateMachine,
    now: Stamp,
) {
    for znodes::QueueEntry { path, contender, position } in
        znodes::session_entries(state.tree(), SessionId(session.session))
    {
        match position {
            None => {
                let hold = znode_hold(path, &contender, state, now);
                session.holds.extend(space.fits(&hold).then_some(hold));
            }
            Some(position) => {
                let waiter = znode_waiter(path, &contender, position, state, now);
                session.waits.extend(space.fits(&waiter).then_some(waiter));
            }
        }
    }
}

pub(crate) fn owner_of(state: &StateMachine, session: SessionId) -> Option<wire::Owner> {
    state.recent_owner(session).map(owner)
}

fn owner(owner: &Owner) -> wire::Owner {
    let label =
        |(key, value): &(String, String)| wire::Label { key: key.clone(), value: value.clone() };
    wire::Owner {
        host: owner.host.clone(),
        pid: owner.pid,
        user: owner.user.clone(),
        program: owner.program.clone(),
        purpose: owner.purpose.clone(),
        labels: owner.labels.iter().map(label).collect(),
    }
}

/// Converts a count to `u32`. State machine limits keep it far below `u32::MAX`.
pub(crate) fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// The bytes remaining for list items in one response.
pub(crate) struct ListSpace {
    bytes: usize,
}

impl Default for ListSpace {
    fn default() -> Self {
        Self { bytes: LISTS_BYTES_MAX }
    }
}

impl ListSpace {
    pub(crate) const fn unlimited() -> Self {
        Self::new(usize::MAX)
    }

    pub(crate) const fn new(bytes: usize) -> Self {
        Self { bytes }
    }

    /// Reserves space for `item` and returns whether it fits. After the first failure, all later
    /// calls return `false`.
    pub(crate) fn fits(&mut self, item: &impl Message) -> bool {
        self.fits_bytes(item.encoded_len())
    }

    pub(crate) fn fits_bytes(&mut self, bytes: usize) -> bool {
        // The item's tag and length.
        const AROUND_BYTES: usize = 8;
        let left = self.bytes.checked_sub(bytes + AROUND_BYTES);
        self.bytes = left.unwrap_or(0);
        left.is_some()
    }
}
