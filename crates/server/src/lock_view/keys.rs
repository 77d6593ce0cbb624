//! Presents etcd locks as Lockkeeper locks. Each contender has a key that starts with the lock name
//! and ends with the contender's lease ID. The contender with the oldest key holds the lock.

use std::sync::Arc;

use lockkeeper_core::{
    KeyCost, KeyOp, KeyRange, KeySelect, KeyTxn, KeyVersion, Mode, SessionId, StateMachine,
};
use lockkeeper_wire::native as wire;

use super::convert::{self, ListSpace, count, wire_mode};
use super::entries::{Holders, described};
use crate::net::limits::{LOCK_CHILDREN_SCANNED_MAX, LOCK_PATH_BYTES_MAX};

/// Looks up an etcd lock. Returns `None` if its queue is empty.
pub(crate) fn lock(
    state: &StateMachine,
    name: &str,
    list_max: usize,
    space: &mut ListSpace,
) -> Option<wire::Lock> {
    let queue = queue(state, name);
    let (holders, waiters) = queue.split_at(count_holders(&queue));
    holders.first()?;
    let waiters_shown = waiters.iter().zip(1..).take(list_max);
    let waiters_shown = waiters_shown.map(|(key, position)| waiter(state, name, key, position));
    let holds = holders.iter().take(list_max.max(1)).map(|key| hold(state, name, key));
    let holds = holds.take_while(|hold| space.fits(hold)).collect();
    Some(wire::Lock {
        name: name.to_owned(),
        holds,
        hold_count: count(holders.len()),
        waiters: waiters_shown.take_while(|waiter| space.fits(waiter)).collect(),
        waiter_count: count(waiters.len()),
        kind: wire::lock::Kind::Etcd.into(),
        same_name: Vec::new(),
    })
}

/// Iterates in order over the etcd locks that start with `prefix` and sort after `after`.
pub(crate) fn names<'a>(
    state: &'a StateMachine,
    prefix: &'a str,
    after: Option<&'a str>,
) -> impl Iterator<Item = &'a str> {
    let keys = state.keys().leased_by_directory(prefix.max(after.unwrap_or_default()).as_bytes());
    let keys = keys.take_while(move |(_, directory, _)| directory.starts_with(prefix.as_bytes()));
    let mut last = after;
    let names = keys.filter_map(|(lease, _, key)| lock_of(key, lease));
    names.filter(move |name| last.replace(name) != Some(name))
}

/// Adds to `session` the etcd locks that it holds or waits for. Stops when `space` is exhausted.
pub(crate) fn add_to(session: &mut wire::Session, space: &mut ListSpace, state: &StateMachine) {
    let lease = SessionId(session.session);
    let mut steps = LOCK_CHILDREN_SCANNED_MAX;
    for key in state.keys().of_lease(lease) {
        let Some(name) = lock_of(key, lease) else { continue };
        let queue = queue(state, name);
        steps = steps.saturating_sub(queue.len());
        let Some((own, position)) = queue.iter().zip(1_u32..).find(|(own, _)| own.key == *key)
        else {
            continue;
        };
        let position = position.saturating_sub(count(count_holders(&queue)));
        let fits = if position == 0 {
            let hold = hold(state, name, own);
            let fits = space.fits(&hold);
            session.holds.extend(fits.then_some(hold));
            fits
        } else {
            let waiter = waiter(state, name, own, position);
            let fits = space.fits(&waiter);
            session.waits.extend(fits.then_some(waiter));
            fits
        };
        session.item_count += 1;
        if !fits || steps == 0 {
            break;
        }
    }
}

/// Returns the name of the lock to which `key` belongs, or `None` if it is not a lock key. A name
/// that is too long for listings and watch events does not count as a lock.
pub(crate) fn lock_of(key: &[u8], lease: SessionId) -> Option<&str> {
    let (name, last) = std::str::from_utf8(key).ok()?.rsplit_once('/')?;
    // The Lock service adds `.N` when a lease acquires a lock again, and the etcd backend adds
    // `-N`.
    let separators: &[char] = if lease.0 == 0 { &['.'] } else { &['.', '-'] };
    let last = last.split_once(separators).map_or(last, |(lease, _)| lease);
    let is_lease = match lease {
        // A key copied without its lease, as by `etcdctl make-mirror`, blocks the lock permanently.
        SessionId(0) => (14..=16).contains(&last.len()) && u64::from_str_radix(last, 16).is_ok(),
        SessionId(lease) => last == format!("{lease:x}"),
    };
    ((1..=LOCK_PATH_BYTES_MAX).contains(&name.len()) && is_lease).then_some(name)
}

/// Returns the keys in a lock's queue, starting with the holder's key.
pub(crate) fn queue(state: &StateMachine, name: &str) -> Vec<Arc<KeyVersion>> {
    let found = with_keys_under(name, |select| state.keys().select(&select));
    let mut keys = found.map_or_else(|_| Vec::new(), |found| found.keys);
    keys.retain(|key| lock_of(&key.key, key.lease) == Some(name));
    keys.sort_by_key(|key| key.created);
    keys
}

/// Counts the keys at the start of a queue that hold the lock.
pub(crate) fn count_holders(queue: &[Arc<KeyVersion>]) -> usize {
    let mut holders = Holders::default();
    for mode in queue.iter().map(|key| mode(key)) {
        if !holders.admits(mode) {
            break;
        }
        holders.add(mode);
    }
    holders.count
}

fn mode(key: &KeyVersion) -> Mode {
    described(&key.value).map_or(Mode::Exclusive, |(mode, _)| mode)
}

fn owner(state: &StateMachine, key: &KeyVersion) -> Option<wire::Owner> {
    let described = described(&key.value).map(|(_, owner)| owner);
    described.or_else(|| convert::owner_of(state, key.lease))
}

/// Returns whether [`queue`] would visit too many keys for the node's thread.
pub(crate) fn is_long_queue(state: &StateMachine, name: &str) -> bool {
    const SHORT: KeyCost = KeyCost { work: 256, ..KeyCost::MAX };
    with_keys_under(name, |select| {
        let read = KeyTxn { then: vec![KeyOp::Select(select)], ..KeyTxn::default() };
        state.keys().cost(&read, SHORT).is_err()
    })
}

fn with_keys_under<T>(name: &str, read: impl FnOnce(KeySelect<'_>) -> T) -> T {
    // `0` is the byte after `/`, so this range covers the prefix.
    let (start, end) = (format!("{name}/"), format!("{name}0"));
    read(KeySelect::all(KeyRange { start: start.as_bytes(), end: end.as_bytes() }))
}

fn hold(state: &StateMachine, name: &str, key: &KeyVersion) -> wire::Hold {
    wire::Hold {
        lock: name.to_owned(),
        session: key.lease.0,
        token: key.created.cast_unsigned(),
        mode: Some(wire_mode(mode(key))),
        owner: owner(state, key),
        ttl_ms: convert::lease_ms(state, key.lease),
        is_revoked: state.is_session_revoked(key.lease),
        proven: state.proved_id(key.lease).unwrap_or_default(),
        ..wire::Hold::default()
    }
}

fn waiter(state: &StateMachine, name: &str, key: &KeyVersion, position: u32) -> wire::Waiter {
    wire::Waiter {
        lock: name.to_owned(),
        session: key.lease.0,
        mode: Some(wire_mode(mode(key))),
        place: position,
        owner: owner(state, key),
        proven: state.proved_id(key.lease).unwrap_or_default(),
        ..wire::Waiter::default()
    }
}
