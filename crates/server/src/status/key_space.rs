//! Reports how full the etcd key space is. The log, the status requests and the metrics share one
//! definition of "filling" and "full". Nothing here rejects a write or changes replicated state.

use lockkeeper_core::{KEYS_BYTES_MAX, Keys};
use lockkeeper_wire::native as wire;

/// The usage from which the key space is reported as filling.
pub(crate) const FILLING_PERCENT: u64 = 80;

/// The key space is reported as full when less than this is free below the fixed limit. The value
/// exceeds the size of the largest put, so the report precedes the first rejected put.
const HEADROOM_BYTES: u64 = 2 << 20;

/// The usage of the key space at one point in time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeySpace {
    pub(crate) bytes: u64,
    pub(crate) bytes_max: u64,
    pub(crate) has_stored_alarm: bool,
}

impl KeySpace {
    /// Measures the key space against `bytes_max`, which is this server's quota or the fixed limit.
    pub(crate) fn of(keys: &Keys, bytes_max: u64) -> Self {
        Self { bytes: keys.bytes(), bytes_max, has_stored_alarm: keys.alarms().next().is_some() }
    }

    pub(crate) fn is_filling(self) -> bool {
        100 * self.bytes >= FILLING_PERCENT * self.bytes_max
    }

    pub(crate) fn is_full(self) -> bool {
        self.has_stored_alarm || self.bytes + HEADROOM_BYTES > KEYS_BYTES_MAX
    }
}

impl From<KeySpace> for wire::KeySpace {
    fn from(space: KeySpace) -> Self {
        let KeySpace { bytes, bytes_max, .. } = space;
        Self { bytes, bytes_max, is_filling: space.is_filling(), is_full: space.is_full() }
    }
}
