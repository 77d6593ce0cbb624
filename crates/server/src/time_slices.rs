//! Limits how long client tasks occupy the node's thread before Raft runs again.
//!
//! tokio runs tasks in the order in which they were woken. If one write wakes 5,000 watchers, a
//! heartbeat would wait for all of them. Client tasks therefore share a time slice, and join a
//! backlog when it is used up. Each iteration of the event loop then has one slice for the backlog
//! and one for newly woken tasks, so a renewal usually overtakes a fan-out.
//!
//! # Guarantees
//!
//! - The backlog runs in FIFO order, and advances in every iteration.
//! - A task overtakes the backlog at most [`OVERTAKES_MAX`] times without a [`PAUSE`].
//!
//! A poll is never interrupted, so each task must still bound its own steps.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::{JoinHandle, yield_now};
use tokio::time::Instant;

const SLICE: Duration = Duration::from_millis(4);

/// The number of tasks of the backlog that are woken for one slice.
const WOKEN_MAX: usize = 256;

/// Enough polls for a few requests. The limit keeps a busy connection from reading far ahead of
/// its own calls.
const OVERTAKES_MAX: u8 = 8;

/// A task that has not run for this long may overtake the backlog again, as for its next renewal.
const PAUSE: Duration = Duration::from_millis(50);

tokio::task_local! {
    static CURRENT: TimeSlices;
}

/// The time slices of one server's client tasks. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct TimeSlices(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    used_by_new: Duration,
    used_by_backlog: Duration,
    /// The waiting tasks, by their queue position.
    backlog: BTreeMap<u64, Waker>,
    last_position: u64,
    /// Whether [`TimeSlices::drain`] is running.
    is_draining: bool,
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    slices: TimeSlices,
    /// The task's position in the backlog, which it keeps until it has run.
    position: Option<u64>,
    overtakes: u8,
    ran_at: Option<Instant>,
}

/// Spawns a task that shares the time slices of the current task. On the HTTP thread and in the
/// simulator, tasks have none.
pub(crate) fn spawn(future: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    match CURRENT.try_with(TimeSlices::clone) {
        Ok(slices) => slices.spawn(future),
        Err(_) => tokio::spawn(future),
    }
}

impl TimeSlices {
    pub(crate) fn spawn(self, future: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let future = Box::pin(future);
        tokio::spawn(Task { future, slices: self, position: None, overtakes: 0, ran_at: None })
    }

    /// Starts new slices until the backlog is empty.
    async fn drain(self) {
        loop {
            // tokio polls its sockets and timers before it resumes a task that has yielded.
            yield_now().await;
            let state = &mut *self.0.lock();
            (state.used_by_new, state.used_by_backlog) = Default::default();
            if state.backlog.is_empty() {
                state.is_draining = false;
                return;
            }
            let first = std::iter::from_fn(|| state.backlog.pop_first()).take(WOKEN_MAX);
            first.for_each(|(_, task)| task.wake());
        }
    }
}

impl Task {
    /// Returns whether the task may run now. Otherwise, it is in the backlog afterwards.
    fn admit(&mut self, waker: &Waker) -> bool {
        let mut state = self.slices.0.lock();
        let may_run = match self.position {
            Some(own) => state.used_by_backlog < SLICE && !state.backlog.contains_key(&own),
            None => {
                let is_reset =
                    state.backlog.is_empty() || self.ran_at.is_some_and(|at| at.elapsed() >= PAUSE);
                self.overtakes = if is_reset { 0 } else { self.overtakes + 1 };
                state.used_by_new < SLICE && self.overtakes <= OVERTAKES_MAX
            }
        };
        if may_run {
            return true;
        }
        self.overtakes = 0;
        state.last_position += 1;
        let position = *self.position.get_or_insert(state.last_position);
        state.backlog.insert(position, waker.clone());
        if !std::mem::replace(&mut state.is_draining, true) {
            tokio::spawn(self.slices.clone().drain());
        }
        false
    }
}

impl Future for Task {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let task = self.get_mut();
        if !task.admit(context.waker()) {
            return Poll::Pending;
        }
        let started = Instant::now();
        let polled = CURRENT.sync_scope(task.slices.clone(), || task.future.as_mut().poll(context));
        let used = *task.ran_at.insert(Instant::now()) - started;
        let state = &mut *task.slices.0.lock();
        match task.position.take() {
            Some(_) => state.used_by_backlog += used,
            None => state.used_by_new += used,
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::{advance, sleep};

    use super::*;

    const STEP: Duration = Duration::from_millis(1);
    const TASKS: usize = 1_000;

    /// Occupies the thread for one step of the paused clock.
    fn work() {
        advance(STEP).now_or_never();
    }

    /// Lets a client task spawn many others. Returns the order in which they have run so far.
    async fn fan_out(slices: &TimeSlices) -> Arc<Mutex<Vec<usize>>> {
        let order = Arc::<Mutex<Vec<usize>>>::default();
        let shared = vec![Arc::clone(&order); TASKS];
        let parent = slices.clone().spawn(async move {
            for (number, order) in shared.into_iter().enumerate() {
                spawn(async move {
                    work();
                    order.lock().push(number);
                });
            }
        });
        parent.await.unwrap();
        order
    }

    #[tokio::test(start_paused = true)]
    async fn fan_out_runs_in_order_and_delays_a_timer_by_a_few_slices() {
        let mut last = Instant::now();
        let order = fan_out(&TimeSlices::default()).await;
        loop {
            tokio::spawn(sleep(STEP)).await.unwrap();
            let gap = std::mem::replace(&mut last, Instant::now()).elapsed();
            assert!(gap <= 4 * SLICE, "{gap:?}");
            if order.lock().len() == TASKS {
                break;
            }
        }
        assert!(order.lock().is_sorted());
    }

    #[tokio::test(start_paused = true)]
    async fn periodic_task_overtakes_the_backlog_but_a_busy_task_does_not() {
        let slices = TimeSlices::default();
        let order = fan_out(&slices).await;
        sleep(4 * SLICE).await;
        let renewals = slices.clone().spawn(async {
            for _ in 0..=OVERTAKES_MAX {
                sleep(PAUSE).await;
            }
        });
        renewals.await.unwrap();
        assert!(order.lock().len() < TASKS * 3 / 4);
        let busy = slices.spawn(async {
            for _ in 0..OVERTAKES_MAX {
                yield_now().await;
            }
        });
        busy.await.unwrap();
        assert_eq!(order.lock().len(), TASKS);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_tasks_do_not_block_the_backlog() {
        let slices = TimeSlices::default();
        let mut tasks: Vec<_> =
            (0..TASKS).map(|_| slices.clone().spawn(async { work() })).collect();
        sleep(4 * SLICE).await;
        let last = tasks.pop().unwrap();
        assert!(!last.is_finished());
        tasks.iter().for_each(JoinHandle::abort);
        last.await.unwrap();
        sleep(STEP).await;
        assert!(!slices.0.lock().is_draining);
    }
}
