//! The node type and the clock that the test client uses with real nodes.

pub(crate) use std::thread::sleep;
pub(crate) use std::time::Instant;

pub(crate) use lockkeeper_node::NodeHandle;
use parking_lot::{Condvar, MutexGuard};

pub(crate) use crate::cluster::{TIMEOUT, eventually};

/// Unlocks `value` until a node may have changed it.
pub(crate) fn wait_for_change<T>(changed: &Condvar, value: &mut MutexGuard<'_, T>) {
    changed.wait_for(value, TIMEOUT);
}
