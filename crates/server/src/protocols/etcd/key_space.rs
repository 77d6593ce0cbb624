//! Alarms and log messages about the usage of the etcd key space.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Etcd;
use crate::status::key_space::{FILLING_PERCENT, KeySpace};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which a warning is repeated while its cause persists.
const REMINDER_INTERVAL: Duration = Duration::from_secs(600);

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
            log(space);
            (logged, logged_at) = (level, Instant::now());
        }
    }
}

fn log(space: KeySpace) {
    let KeySpace { bytes, bytes_max, has_stored_alarm } = space;
    if has_stored_alarm {
        tracing::error!(
            bytes,
            bytes_max,
            "the etcd key space is full and the NOSPACE alarm is raised: compact the key \
             history, then run `etcdctl alarm disarm`"
        );
    } else if space.is_full() {
        tracing::error!(
            bytes,
            bytes_max,
            "the etcd key space is full: puts and etcd locks fail until the key history is \
             compacted. Run `etcdctl compact REVISION`, and set `etcd_retention`"
        );
    } else if space.is_filling() {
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
