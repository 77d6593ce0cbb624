//! One stream of lock events for all protocols.
//!
//! The state machine reports native locks directly. It knows other locks only as znodes and keys,
//! so [`queues`] derives their events. The stream runs on the node's thread for every applied
//! command, and feeds the watches, the history, the logs and the detection of name collisions.

use std::sync::Arc;

use lockkeeper_core::{ConsulHolder, LossReason, StateMachine};
use lockkeeper_node::{LockWatches, StateChange, StateListener};
use lockkeeper_wire::native::lock::Kind;
use parking_lot::Mutex;

use self::collisions::Collisions;
pub(crate) use self::queues::Queues;
use crate::history::{History, Recorder};
use crate::lock_view::convert::loss_reason;
use crate::lock_view::event::{LockEvent, Step, event_body};
use crate::net::limits::LOCK_PATH_BYTES_MAX;
use crate::telemetry::lock_metrics::LockMetrics;

mod collisions;
mod queues;
#[cfg(test)]
mod tests;
pub(crate) mod zookeeper_log;

/// Derives the lock events of each command, and passes them to their consumers.
pub(crate) struct LockStream {
    queues: Arc<Mutex<Queues>>,
    recorder: Option<Recorder>,
    collisions: Collisions,
    metrics: Arc<LockMetrics>,
    /// The server's start time. Older events are replays, which are not logged or counted again.
    started_ms: u64,
}

impl LockStream {
    pub(crate) fn new(
        queues: &Arc<Mutex<Queues>>,
        history: Option<&Arc<History>>,
        metrics: &Arc<LockMetrics>,
        started_ms: u64,
    ) -> Self {
        Self {
            queues: Arc::clone(queues),
            recorder: history.cloned().map(Recorder::new),
            collisions: Collisions::default(),
            metrics: Arc::clone(metrics),
            started_ms,
        }
    }
}

impl StateListener for LockStream {
    fn reset(&mut self, index: u64, state: &StateMachine) {
        let queues = Queues::of(state);
        *self.queues.lock() = queues;
        self.recorder.iter_mut().for_each(|recorder| recorder.reset(index, state));
    }

    fn applied(&mut self, change: &StateChange<'_>, watches: &mut LockWatches<'_>) {
        if change.events.is_empty() && !change.changed_keys && !change.changed_consul {
            return;
        }
        let Self { queues, recorder, collisions, metrics, started_ms } = self;
        let (state, queues) = (change.state, &mut *queues.lock());
        let is_new = state.stamp().0 >= *started_ms;
        if is_new {
            // Later entries are new even if the time is set back.
            *started_ms = 0;
        }
        recorder.iter_mut().for_each(|recorder| recorder.begin(change));
        events(change, queues, |event, queues| {
            recorder.iter_mut().for_each(|recorder| recorder.record(event, state));
            if event.step == Step::Granted && is_new {
                collisions.check(event, change, queues, metrics);
            }
            // The node itself passes native events to the watches and the telemetry.
            if event.kind == Kind::Native {
                return;
            }
            watches.publish(event.lock, || event_body(event.to_wire(state)));
            if change.is_leader {
                zookeeper_log::log(event);
            }
            if event.step == Step::Lost && is_new {
                metrics.count_loss(event.lock, event.reason);
            }
        });
        recorder.iter_mut().for_each(|recorder| recorder.end(state));
    }

    fn before_snapshot(&mut self, index: u64, state: &StateMachine) -> Box<dyn FnOnce() + Send> {
        let (history, at) = (self.recorder.as_ref().map(Recorder::history), state.stamp().0);
        Box::new(move || history.iter().for_each(|history| history.checkpoint(index, at)))
    }
}

/// Calls `emit` with each lock event of a command, and updates `queues`.
fn events(
    change: &StateChange<'_>,
    queues: &mut Queues,
    mut emit: impl FnMut(&LockEvent<'_>, &Queues),
) {
    let state = change.state;
    for event in change.events.iter().filter_map(|event| LockEvent::native(event, state)) {
        emit(&event, queues);
    }
    for step in queues.advance(change) {
        emit(&step.event(state), queues);
    }
    let changes = if change.changed_consul { state.consul().changes() } else { &[] };
    for key in changes.iter().filter(|it| it.before != it.after) {
        if key.key.len() > LOCK_PATH_BYTES_MAX {
            continue;
        }
        let event = |step, holder: ConsulHolder| LockEvent {
            token: holder.token,
            waited_ms: None,
            ..LockEvent::new(Kind::Consul, step, &key.key, holder.session())
        };
        if let Some(holder) = key.before {
            let reason = key.ended.map_or("", |it| loss_reason(LossReason::SessionEnded(it)));
            let step = if key.ended.is_some() { Step::Lost } else { Step::Released };
            let held_ms = Some(state.stamp().0.saturating_sub(holder.since.0));
            emit(&LockEvent { reason, held_ms, ..event(step, holder) }, queues);
        }
        key.after.into_iter().for_each(|holder| emit(&event(Step::Granted, holder), queues));
    }
}
