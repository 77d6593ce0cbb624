//! Queues long scans and conversions for other threads, so that the node's thread keeps serving
//! requests.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;

/// A queue of scans. All clones refer to the same queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScanQueue {
    turn: Arc<Mutex<()>>,
}

impl ScanQueue {
    /// Waits until it is this scan's turn. Scans run in arrival order.
    pub(crate) async fn turn(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.turn).lock_owned().await
    }

    /// Runs `scan` on a blocking thread after earlier scans finish, and returns its result. A scan
    /// keeps its turn even if its caller is dropped, so a client cannot start concurrent scans by
    /// reconnecting.
    pub(crate) async fn run<T>(&self, scan: impl FnOnce() -> T + Send + 'static) -> T
    where
        T: Default + Send + 'static,
    {
        let turn = self.turn().await;
        let scan = spawn_blocking(move || {
            let _turn = turn;
            scan()
        });
        // The task fails only if it panics, which is logged.
        scan.await.unwrap_or_default()
    }
}

/// How long a scan or a conversion takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Size {
    /// Short enough for the calling thread.
    Short,
    /// A few milliseconds.
    Medium,
    Long,
}

impl Size {
    /// Classifies an amount of work, given the most that counts as short.
    pub(crate) const fn of(amount: usize, short_max: usize) -> Self {
        if amount <= short_max {
            Self::Short
        } else if amount <= short_max * MEDIUM_FACTOR {
            Self::Medium
        } else {
            Self::Long
        }
    }

    /// Like [`Self::of`] for a sum. It stops counting when the work is long.
    pub(crate) fn of_sum(mut amounts: impl Iterator<Item = usize>, short_max: usize) -> Self {
        let add = |sum, more| Some(sum + more).filter(|sum| *sum <= short_max * MEDIUM_FACTOR);
        amounts.try_fold(0, add).map_or(Self::Long, |sum| Self::of(sum, short_max))
    }
}

/// Medium work is at most this many times as much as short work.
const MEDIUM_FACTOR: usize = 16;

/// The number of threads for work of one size.
const THREADS_MAX: usize = 2;

/// Limits the threads for scans or conversions. Only long work waits for long work.
pub(crate) struct SizedQueues {
    medium: Arc<Semaphore>,
    long: Arc<Semaphore>,
}

impl Default for SizedQueues {
    fn default() -> Self {
        let queue = || Arc::new(Semaphore::new(THREADS_MAX));
        Self { medium: queue(), long: queue() }
    }
}

impl SizedQueues {
    /// Waits for a thread. The work must own the permit, so that it outlasts a cancelled request.
    pub(crate) async fn turn(&self, size: Size) -> OwnedSemaphorePermit {
        let queue = if size == Size::Long { &self.long } else { &self.medium };
        Arc::clone(queue).acquire_owned().await.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn scans_run_one_at_a_time_without_blocking_the_caller() {
        let scans = ScanQueue::default();
        let (begun, has_begun) = oneshot::channel();
        let (go_on, may_go_on) = mpsc::channel();
        let first = scans.run(move || {
            begun.send(()).unwrap();
            // On the test's own thread this would time out.
            may_go_on.recv_timeout(Duration::from_secs(20)).is_ok()
        });
        // The caller isn't blocked by the scan.
        tokio::select! {
            _ = first => panic!("the first scan finished while blocked"),
            begun = has_begun => begun.unwrap(),
        }
        let second = scans.run(|| true);
        tokio::pin!(second);
        tokio::select! {
            biased;
            _ = &mut second => panic!("two scans ran concurrently"),
            () = tokio::task::yield_now() => {}
        }
        go_on.send(()).unwrap();
        assert!(second.await);
    }
}
