//! Adapts the test client to simulated nodes and virtual time.

use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper_core::{Command, Number, Reply};
use lockkeeper_node::ClientConnection;
use parking_lot::{Condvar, MutexGuard};

use super::client::{Client, acquire};
pub(super) use super::node::Node as NodeHandle;
use super::node::Task;
use super::time::tick;
pub(super) use super::time::{Instant, TIMEOUT, eventually, sleep};

/// Unlocks `value` until a node may have changed it.
pub(super) fn wait_for_change<T>(_: &Condvar, value: &mut MutexGuard<'_, T>) {
    MutexGuard::unlocked(value, tick);
}

impl Client {
    /// Acquires a free lock in the background. Retries while the cluster is unavailable.
    pub(super) fn spawn_acquire(&mut self, lock: &str) -> Task<()> {
        self.spawn_batch([lock.to_owned()])
    }

    /// Acquires two locks in the background, with a log entry that exceeds the MTU.
    pub(super) fn spawn_large_acquire(&mut self) -> Task<()> {
        self.spawn_batch([1, 2].map(|lock| format!("{}/{lock:0900}", self.session)))
    }

    fn spawn_batch<const N: usize>(&mut self, locks: [String; N]) -> Task<()> {
        let (session, floor) = (self.session, Number(1));
        let requests = locks.map(|lock| (Number(self.next_number()), lock));
        self.node().spawn(async move |node| {
            let connection = &ClientConnection::new(node);
            let grants = requests.map(|(number, lock)| async move {
                let command = Command::Request { session, number, floor, request: acquire(&lock) };
                loop {
                    match connection.execute(&command).await {
                        Ok(Reply::Granted { .. }) => return,
                        Ok(other) => panic!("{lock} is not free: {other:?}"),
                        Err(_) => tokio::time::sleep(Duration::from_millis(1)).await,
                    }
                }
            });
            join_all(grants).await;
        })
    }
}
