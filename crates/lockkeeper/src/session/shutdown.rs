//! Closing a session without handing over a lock that is still in use.
//!
//! Ending a session on the servers releases all its locks. A session with guards therefore first
//! reports its locks as lost, and stays open until the guards are dropped or the lease expires.

use std::future::poll_fn;
use std::io::{self, Write};
use std::task::Poll;
use std::time::{Duration, Instant};

use tracing::level_filters::LevelFilter;

use super::requests::Delivery;
use super::{Phase, Shared, State};
use crate::clock::Boottime;
use crate::error::LossReason;

/// How long `close` waits if its own task has work under a lock. Unless the task polls both
/// futures, that work cannot be dropped before `close` returns.
const OWN_WORK_WAIT: Duration = Duration::from_millis(250);

/// The progress of an open session towards closing. It never decreases.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shutdown {
    NotRequested,
    /// The session closes when it has no locks and no requests.
    WhenIdle,
    /// The session rejects acquire requests, and closes when it has no locks.
    WhenReleased,
    /// In addition, the lease is renewed only while a lock has a worker.
    ExpiringAfterWork,
    /// The lease is no longer renewed.
    Expiring,
}

/// Whether the application may be working under the guards that have no worker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlainGuards {
    InUse,
    Unused,
}

/// What runs the work under a lock. It affects how long `close` waits and renews the lease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Worker {
    /// An async task, identified by the address of its waker's data.
    Task(usize),
    /// The blocking thread pool or the background thread.
    Thread,
}

impl Worker {
    pub(crate) async fn current_task() -> Self {
        poll_fn(|cx| Poll::Ready(Self::Task(cx.waker().data().addr()))).await
    }
}

impl Shared {
    /// Starts ending the session on the servers. No work may be running under its locks.
    pub(super) fn end(&self) {
        self.shut_down(|state, now, _| state.close(now));
    }

    /// Reports all locks as lost, and waits for their guards to be dropped and the session to end.
    pub(crate) async fn close(&self, plain: PlainGuards) {
        let caller = Worker::current_task().await;
        let limit = self.shut_down(|state, now, deliveries| {
            let requests = &state.requests;
            let is_in_use = (plain == PlainGuards::InUse && requests.has_holds())
                || requests.workers().next().is_some()
                || requests.has_pending_outcomes();
            if !is_in_use || !matches!(state.phase, Phase::Open) {
                state.close(now);
                return Duration::ZERO;
            }
            state.stop_acquiring(now, deliveries);
            if plain == PlainGuards::Unused {
                state.requests.release_unused(now);
            }
            state.stop_work(now);
            let is_own = state.requests.workers().any(|worker| worker == caller);
            if is_own { OWN_WORK_WAIT } else { self.settings.ttl }
        });
        self.closed_within(limit).await;
        let remaining = self.shut_down(|state, _, _| {
            state.shutdown = state.shutdown.max(Shutdown::ExpiringAfterWork);
            matches!(state.phase, Phase::Open).then(|| state.requests.plain_guards())
        });
        match remaining {
            None => self.closed().await,
            Some(0) => {
                tracing::warn!(session = %self.id(), "the session stays open until its work stops");
            }
            Some(guards) => self.report_unreleased(guards),
        }
    }

    /// `close` returns no error, so a program without a subscriber gets the report on stderr.
    fn report_unreleased(&self, guards: usize) {
        let message = format!(
            "the client was closed with {guards} unreleased lock(s), which stay held until their \
             guards are dropped or the lease expires; drop or release every guard before `close`"
        );
        tracing::error!(session = %self.id(), "{message}");
        if LevelFilter::current() == LevelFilter::OFF {
            let _ = writeln!(io::stderr(), "lockkeeper: {message}");
        }
    }

    /// Waits up to `limit` for all locks and requests to end, and then closes the session.
    pub(crate) async fn close_when_idle(&self, limit: Duration) -> bool {
        self.shut_down(|state, _, _| state.shutdown = state.shutdown.max(Shutdown::WhenIdle));
        // The session also ends if it is lost, while its work may still be running.
        let is_idle = self.closed_within(limit).await && !self.state.lock().requests.has_holds();
        self.close(PlainGuards::InUse).await;
        is_idle
    }

    /// Waits up to `limit` for all locks to be released, and then lets the lease expire.
    pub(crate) async fn close_or_expire(&self, limit: Duration) -> bool {
        self.shut_down(State::stop_acquiring);
        self.closed_within(limit).await;
        let is_released = self.shut_down(|state, now, _| {
            state.shutdown = Shutdown::Expiring;
            state.stop_work(now);
            !state.requests.has_holds()
        });
        match is_released {
            true => self.closed().await,
            false => self.flush().await,
        }
        is_released
    }

    /// Applies one step of a shutdown, and notifies the driver and the callers.
    fn shut_down<T>(&self, step: impl FnOnce(&mut State, Boottime, &mut Vec<Delivery>) -> T) -> T {
        let mut deliveries = Vec::new();
        let (mut state, now) = self.lock_state();
        let result = step(&mut state, now, &mut deliveries);
        state.close_if_drained(now);
        state.write_requests();
        drop(state);
        deliveries.into_iter().for_each(Delivery::deliver);
        self.wake.notify_one();
        self.revocations.notify_waiters();
        result
    }

    /// Waits until the servers have confirmed the releases that were started before this call, the
    /// connection is lost, or `connect_timeout` has passed.
    pub(crate) async fn flush(&self) {
        let before = self.state.lock().requests.next_number();
        let confirmed = async {
            loop {
                let progress = self.progress.notified();
                if !self.state.lock().expects_confirmations(before) {
                    return;
                }
                progress.await;
            }
        };
        let background = &self.settings.background;
        let until = background.now() + self.settings.connect_timeout;
        // After a timeout, the releases continue in the background.
        let _ = background.timeout_at(until, confirmed).await;
    }

    /// Blocks until the servers have confirmed all lock releases, the connection is lost, or the
    /// deadline `until` is reached.
    pub(crate) fn wait_until_released(&self, until: Instant) {
        let Some(mut state) = self.state.try_lock_until(until) else { return };
        while state.expects_confirmations(u64::MAX) {
            if self.response_ready.wait_until(&mut state, until).timed_out() {
                return;
            }
        }
    }

    /// Waits until the session has ended locally. If the servers are reachable, also waits until it
    /// has ended there.
    async fn closed(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.is_over.subscribe().wait_for(|is_over| *is_over).await;
    }

    async fn closed_within(&self, limit: Duration) -> bool {
        let background = &self.settings.background;
        match background.now().checked_add(limit) {
            // A caller-supplied runtime may have shut down, and then has no timers.
            _ if *self.is_over.borrow() => {}
            Some(until) => return background.timeout_at(until, self.closed()).await.is_ok(),
            None => self.closed().await,
        }
        true
    }
}

impl State {
    fn close(&mut self, now: Boottime) {
        if matches!(self.phase, Phase::Opening | Phase::Open) {
            self.phase = Phase::Closing { since: now };
            if let Some(lease) = &mut self.lease {
                lease.end(LossReason::Released);
            }
        }
    }

    pub(crate) fn close_if_drained(&mut self, now: Boottime) {
        let is_drained = match self.shutdown {
            Shutdown::NotRequested => false,
            Shutdown::WhenIdle => self.requests.is_idle(),
            Shutdown::WhenReleased | Shutdown::ExpiringAfterWork => {
                !self.requests.has_holds() && !self.requests.has_pending_outcomes()
            }
            Shutdown::Expiring => !self.requests.has_holds(),
        };
        if is_drained {
            self.close(now);
        }
    }

    /// Whether a shutdown has stopped the renewals of the lease.
    pub(crate) fn is_expiring(&self) -> bool {
        match self.shutdown {
            Shutdown::NotRequested | Shutdown::WhenIdle | Shutdown::WhenReleased => false,
            Shutdown::ExpiringAfterWork => {
                self.requests.plain_guards() > 0 && self.requests.workers().next().is_none()
            }
            Shutdown::Expiring => true,
        }
    }

    fn stop_acquiring(&mut self, now: Boottime, deliveries: &mut Vec<Delivery>) {
        self.shutdown = self.shutdown.max(Shutdown::WhenReleased);
        if matches!(self.phase, Phase::Open) {
            self.requests.cancel_acquires(now, deliveries);
        }
    }

    fn stop_work(&mut self, now: Boottime) {
        let lease = self.lease_state(now);
        self.requests.stop_work(lease);
    }

    /// Whether the current connection may still confirm the end of the session, or a release with a
    /// sequence number below `before`.
    fn expects_confirmations(&self, before: u64) -> bool {
        let is_ending = matches!(self.phase, Phase::Closing { .. });
        self.is_bound && (is_ending || self.requests.has_pending_releases(before))
    }
}
