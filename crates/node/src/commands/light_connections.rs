//! Remembers which connections are light (low-rate), for [`super::fair_queue`].
//!
//! A heavy connection looks light while it opens its session, and when it has just received most of
//! its replies. A single such moment must not throttle the node.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::{Monotonic, Sink};

/// How long a connection counts as light after its last command.
const LIGHT_MEMORY: Duration = Duration::from_secs(10);

/// How long a heavy connection cannot become light.
const HEAVY_MEMORY: Duration = Duration::from_secs(1);

/// The maximum number of remembered connections. Others are judged by their current load alone.
const CONNECTIONS_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct LightConnections {
    /// By the address of the sink. No result depends on the iteration order.
    known: HashMap<usize, Known>,
    /// When the last light connection expires.
    until: Option<Monotonic>,
    pruned_at: Option<Monotonic>,
}

struct Known {
    is_light: bool,
    until: Monotonic,
    /// Keeps the address from being reused.
    _sink: Weak<dyn Sink>,
}

impl LightConnections {
    pub(super) fn any(&self, now: Monotonic) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Records that a connection has few pending commands. Returns whether it is light.
    pub(super) fn record_few(&mut self, sink: &Arc<dyn Sink>, now: Monotonic) -> bool {
        let known = self.known.get(&Arc::as_ptr(sink).addr());
        if known.is_some_and(|known| !known.is_light && now < known.until) {
            return false;
        }
        self.until = Some(now.plus(LIGHT_MEMORY));
        self.insert(sink, true, now);
        true
    }

    /// Records that a connection has many pending commands.
    pub(super) fn record_many(&mut self, sink: &Arc<dyn Sink>, now: Monotonic) {
        if self.insert(sink, false, now).is_some_and(|before| before.is_light) {
            self.until = self.known.values().filter(|it| it.is_light).map(|it| it.until).max();
        }
    }

    fn insert(&mut self, sink: &Arc<dyn Sink>, is_light: bool, now: Monotonic) -> Option<Known> {
        if self.pruned_at.is_none_or(|at| now.since(at) >= HEAVY_MEMORY) {
            self.pruned_at = Some(now);
            self.known.retain(|_, known| now < known.until);
        }
        let address = Arc::as_ptr(sink).addr();
        if self.known.len() >= CONNECTIONS_MAX && !self.known.contains_key(&address) {
            return None;
        }
        let until = now.plus(if is_light { LIGHT_MEMORY } else { HEAVY_MEMORY });
        self.known.insert(address, Known { is_light, until, _sink: Arc::downgrade(sink) })
    }
}
