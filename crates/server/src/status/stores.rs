//! Reports how full the run-once store and the Consul store are.

use lockkeeper_core::{
    CONSUL_BYTES_MAX, CONSUL_VALUE_BYTES_MAX, ONCE_RESULT_BYTES_MAX, StateMachine,
};
use lockkeeper_wire::native as wire;

use super::key_space::FILLING_PERCENT;

/// An upper bound for the size of an item without its value or result.
const OVERHEAD_BYTES: usize = 4 << 10;

pub(crate) fn once(state: &StateMachine) -> wire::KeySpace {
    let space = state.once_space();
    usage(space.bytes, space.bytes_max, ONCE_RESULT_BYTES_MAX)
}

pub(crate) fn consul(state: &StateMachine) -> wire::KeySpace {
    usage(state.consul().bytes(), CONSUL_BYTES_MAX, CONSUL_VALUE_BYTES_MAX)
}

/// A store is reported as full as soon as its largest item may no longer fit.
fn usage(bytes: u64, bytes_max: u64, value_bytes_max: usize) -> wire::KeySpace {
    let is_filling = 100 * bytes >= FILLING_PERCENT * bytes_max;
    let is_full = bytes + (value_bytes_max + OVERHEAD_BYTES) as u64 > bytes_max;
    wire::KeySpace { bytes, bytes_max, is_filling, is_full }
}
