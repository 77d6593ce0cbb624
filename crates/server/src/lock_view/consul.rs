//! Presents acquired Consul keys as Lockkeeper locks. Consul has no queue, so they have no waiters.

use lockkeeper_core::{Mode, SessionId, Stamp, StateMachine};
use lockkeeper_wire::native as wire;

use super::convert::{self, ListSpace, wire_mode};
use crate::net::limits::LOCK_PATH_BYTES_MAX;

/// Looks up a Consul lock. Returns `None` if the key is not held.
pub(crate) fn lock(state: &StateMachine, name: &str, now: Stamp) -> Option<wire::Lock> {
    Some(wire::Lock {
        name: name.to_owned(),
        holds: vec![hold(state, name, now)?],
        hold_count: 1,
        kind: wire::lock::Kind::Consul.into(),
        ..wire::Lock::default()
    })
}

/// Iterates in order over the Consul locks that start with `prefix` and sort after `after`.
pub(crate) fn names<'a>(
    state: &'a StateMachine,
    prefix: &'a str,
    after: Option<&'a str>,
) -> impl Iterator<Item = &'a str> {
    let names = state.consul().locked_from(prefix.max(after.unwrap_or_default()));
    let names = names.take_while(move |name| name.starts_with(prefix));
    names.filter(move |name| Some(*name) != after && name.len() <= LOCK_PATH_BYTES_MAX)
}

/// Adds to `session` the Consul locks that it holds. Stops when `space` is exhausted.
pub(crate) fn add_to(
    session: &mut wire::Session,
    space: &mut ListSpace,
    state: &StateMachine,
    now: Stamp,
) {
    let id = SessionId(session.session);
    let holds = state.consul().held_by(id).filter_map(|name| hold(state, name, now));
    session.holds.extend(holds.take_while(|hold| space.fits(hold)));
}

fn hold(state: &StateMachine, name: &str, now: Stamp) -> Option<wire::Hold> {
    let holder = state.consul().get(name)?.holder?;
    let session = holder.session();
    let has_ttl = state.consul().session_by_id(session)?.ttl_ms > 0;
    Some(wire::Hold {
        lock: name.to_owned(),
        session: session.0,
        token: holder.token,
        mode: Some(wire_mode(Mode::Exclusive)),
        since_stamp_ms: holder.since.0,
        held_ms: now.0.saturating_sub(holder.since.0),
        owner: convert::owner_of(state, session),
        is_revoked: state.is_session_revoked(session),
        ttl_ms: if has_ttl { convert::lease_ms(state, session) } else { 0 },
        proven: state.proved_id(session).unwrap_or_default(),
        ..wire::Hold::default()
    })
}
