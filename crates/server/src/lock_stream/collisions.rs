//! Counts and logs grants of a lock whose name is also held through another protocol.

use std::collections::HashMap;

use lockkeeper_node::StateChange;
use lockkeeper_wire::native::lock::Kind;

use super::{LockEvent, Queues};
use crate::lock_view::same_name::{SPELLINGS, base};
use crate::telemetry::lock_metrics::LockMetrics;

/// Each name is logged once in this period, in milliseconds.
const PERIOD_MS: u64 = 600_000;

/// The maximum number of names that are logged in one period.
const LOGGED_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Collisions {
    /// When each name was last logged.
    logged: HashMap<String, u64>,
    /// A buffer for one spelling of a name.
    spelled: String,
}

impl Collisions {
    /// Checks a grant. This is cheap while only one protocol is in use.
    pub(super) fn check(
        &mut self,
        granted: &LockEvent<'_>,
        change: &StateChange<'_>,
        queues: &Queues,
        metrics: &LockMetrics,
    ) {
        let state = change.state;
        for (kind, prefix, suffix) in SPELLINGS {
            let is_used = || match kind {
                Kind::Native => state.counts().holds > 0,
                Kind::Zookeeper | Kind::Etcd => queues.is_used(kind),
                Kind::Consul => state.consul().index() > 0,
            };
            if kind == granted.kind || !is_used() {
                continue;
            }
            self.spelled.clear();
            self.spelled.extend([prefix, base(granted.lock), suffix]);
            let is_held = match kind {
                Kind::Native => state.lock(&self.spelled, 0).is_some_and(|it| it.hold_count > 0),
                Kind::Zookeeper | Kind::Etcd => queues.contains(kind, &self.spelled),
                Kind::Consul => {
                    state.consul().get(&self.spelled).is_some_and(|it| it.holder.is_some())
                }
            };
            if is_held {
                metrics.count_collision();
                if change.is_leader {
                    self.log(granted, kind, state.stamp().0);
                }
                return;
            }
        }
    }

    fn log(&mut self, granted: &LockEvent<'_>, other: Kind, now_ms: u64) {
        self.logged.retain(|_, at| now_ms.abs_diff(*at) < PERIOD_MS);
        let name = base(granted.lock);
        if self.logged.len() >= LOGGED_MAX || self.logged.contains_key(name) {
            return;
        }
        self.logged.insert(name.to_owned(), now_ms);
        let protocol = |kind: Kind| kind.as_str_name().to_lowercase();
        tracing::warn!(
            target: "lockkeeper::lock",
            lock = %granted.lock.escape_debug(), protocol = protocol(granted.kind),
            other_lock = %self.spelled.escape_debug(), other_protocol = protocol(other),
            event = "name_collision",
            "locks of different protocols do not exclude each other: to share one lock, use one \
             protocol, and give lockkeeper a zookeeper://, etcd:// or consul:// URL of this cluster"
        );
    }
}
