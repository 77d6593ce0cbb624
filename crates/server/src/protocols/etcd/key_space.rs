//! Reports how full the etcd key space is. The log, the status requests and the metrics share one
//! definition of "filling" and "full". Nothing here rejects a write or changes replicated state.

use std::time::Duration;

use lockkeeper_core::{KEYS_BYTES_MAX, Keys};
use lockkeeper_wire::native as wire;
use tokio::time::{Instant, sleep};

use super::Etcd;

/// The usage from which the key space is reported as filling.
const FILLING_PERCENT: u64 = 80;

/// The key space is reported as full when less than this is free below the fixed limit. The value
/// exceeds the size of the largest put, so the report precedes the first rejected put.
const HEADROOM_BYTES: u64 = 2 << 20;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which a warning is repeated while its cause persists.
const REMINDER_INTERVAL: Duration = Duration::from_secs(600);

/// The usage of the key space at one point in time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeySpace {
    bytes: u64,
    bytes_max: u64,
    has_stored_alarm: bool,
}

impl KeySpace {
    /// Measures the key space against `bytes_max`, which is this server's quota or the fixed limit.
    pub(crate) fn of(keys: &Keys, bytes_max: u64) -> Self {
        Self { bytes: keys.bytes(), bytes_max, has_stored_alarm: keys.alarms().next().is_some() }
    }

    pub(super) fn is_filling(self) -> bool {
        100 * self.bytes >= FILLING_PERCENT * self.bytes_max
    }

    pub(super) fn is_full(self) -> bool {
        self.has_stored_alarm || self.bytes + HEADROOM_BYTES > KEYS_BYTES_MAX
    }

    fn log(self) {
        let Self { bytes, bytes_max, has_stored_alarm } = self;
        if has_stored_alarm {
            tracing::error!(
                bytes,
                bytes_max,
                "the etcd key space is full and the NOSPACE alarm is raised: compact the key \
                 history, then run `etcdctl alarm disarm`"
            );
        } else if self.is_full() {
            tracing::error!(
                bytes,
                bytes_max,
                "the etcd key space is full: puts and etcd locks fail until the key history is \
                 compacted. Run `etcdctl compact REVISION`, and set `etcd_retention`"
            );
        } else if self.is_filling() {
            tracing::warn!(
                bytes,
                bytes_max,
                "the etcd key space is over {FILLING_PERCENT}% full: run `etcdctl compact \
                 REVISION`, set `etcd_retention`, or delete keys"
            );
        } else {
            tracing::info!(bytes, bytes_max, "the etcd key space has enough free space again");
        }
    }
}

impl From<KeySpace> for wire::KeySpace {
    fn from(space: KeySpace) -> Self {
        let KeySpace { bytes, bytes_max, .. } = space;
        Self { bytes, bytes_max, is_filling: space.is_filling(), is_full: space.is_full() }
    }
}

impl Etcd {
    pub(super) fn key_space(&self) -> KeySpace {
        self.node.query(|state, _| KeySpace::of(state.keys(), self.settings.quota()))
    }

    /// Returns the IDs of the members that have a NOSPACE alarm, from local state.
    ///
    /// At the fixed limit, this server reports an alarm that is not stored. A stored alarm would
    /// block writes until an operator disarms it, whereas this one ends with the next compaction.
    pub(super) fn alarms(&self) -> Vec<u64> {
        let stored: Vec<_> = self.node.query(|state, _| state.keys().alarms().collect());
        if stored.is_empty() && self.key_space().is_full() {
            return vec![self.member_id(self.id)];
        }
        stored
    }
}

/// Logs when the key space starts or stops being filling or full. Never returns.
pub(super) async fn log_usage(etcd: &Etcd) {
    const NORMAL: (bool, bool) = (false, false);
    let (mut logged, mut logged_at) = (NORMAL, Instant::now());
    loop {
        sleep(CHECK_INTERVAL).await;
        let space = etcd.key_space();
        let level = (space.is_filling(), space.is_full());
        if level != logged || (level != NORMAL && logged_at.elapsed() >= REMINDER_INTERVAL) {
            space.log();
            (logged, logged_at) = (level, Instant::now());
        }
    }
}
