//! Shares the [`Admission`] state machine between a node's tasks.

use tokio::sync::watch;

use crate::admission::{Admission, Event, Permissions};

/// This server's admission state. Only events can change it.
#[derive(Default)]
pub(crate) struct Gate(watch::Sender<Admission>);

impl Gate {
    pub(crate) fn handle(&self, event: Event) {
        self.0.send_modify(|admission| admission.handle(event));
    }

    /// Reads the state. `read` must not take a lock.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Admission) -> T) -> T {
        read(&self.0.borrow())
    }

    pub(crate) fn permissions(&self) -> Permissions {
        self.read(Admission::permissions)
    }

    /// Waits until `find` returns a value.
    pub(crate) async fn wait_for<T>(&self, find: impl Fn(&Admission) -> Option<T>) -> T {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(found) = self.read(&find) {
                return found;
            }
            // `self` owns the sender.
            let _ = changes.changed().await;
        }
    }

    pub(crate) async fn wait_until(&self, condition: impl Fn(&Admission) -> bool) {
        self.wait_for(|admission| condition(admission).then_some(())).await;
    }
}
