//! Selects the server for each call, and moves to another server after a failure.
//!
//! A client cannot tell a slow server from a dead one. An idempotent call is therefore *hedged*:
//! when it is overdue, a copy starts on the next server, and the first response wins.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::BackendError;
use super::timing::Timing;

/// The maximum number of copies of one call that are in flight.
const COPIES_MAX: usize = 8;
/// The head start of each server until one has responded. It is short, so that a dead first server
/// does not use up a short wait.
const FIRST_CONTACT: Duration = Duration::from_millis(300);

/// The class of a connection. Renewals have their own connection, or priority on a shared one, and
/// the failures of other requests do not close it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Requests,
    #[cfg_attr(
        not(any(feature = "etcd", feature = "consul")),
        expect(dead_code, reason = "a ZooKeeper session has only one connection")
    )]
    Renewals,
}

/// Determines a call's lane, and whether the call may be duplicated.
#[cfg(any(feature = "etcd", feature = "consul"))]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    Read,
    Write,
    Renewal,
    /// A periodic read that the lease does not depend on. It is never duplicated.
    #[cfg_attr(not(feature = "consul"), expect(dead_code, reason = "etcd has watches"))]
    Poll,
}

/// The destination of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// The index of the server in the URL.
    pub(super) server: usize,
    pub(super) lane: Lane,
    /// The number of earlier failures of this server and lane. A connection from an earlier epoch
    /// may be dead.
    pub(super) epoch: u64,
}

/// The servers of one cluster, and their failures.
pub(super) struct Failover {
    /// Each server as `host:port`.
    pub(super) servers: Vec<String>,
    pub(super) timing: Timing,
    current: AtomicUsize,
    /// The epochs of each server, indexed by lane.
    epochs: Vec<watch::Sender<[u64; 2]>>,
}

impl Failover {
    pub(super) fn new(servers: Vec<String>, ttl: Duration) -> Self {
        let epochs = servers.iter().map(|_| watch::Sender::default()).collect();
        Self { servers, timing: Timing::new(ttl), current: AtomicUsize::new(0), epochs }
    }

    /// Returns the target for the next attempt.
    pub(super) fn current(&self, lane: Lane) -> Target {
        self.target(self.current.load(Ordering::Relaxed), lane)
    }

    pub(super) fn target(&self, server: usize, lane: Lane) -> Target {
        Target { server, lane, epoch: self.epochs[server].borrow()[lane as usize] }
    }

    /// Records a failed attempt, and selects the next server. Concurrent failures count once. A
    /// failed renewal also counts as a failure of the server's other connections.
    pub(super) fn fail(&self, Target { server, lane, epoch }: Target) {
        let is_new = self.epochs[server].send_if_modified(|epochs| {
            let is_new = epochs[lane as usize] == epoch;
            if is_new {
                epochs[..=lane as usize].iter_mut().for_each(|epoch| *epoch += 1);
            }
            is_new
        });
        if is_new {
            let (next, order) = ((server + 1) % self.servers.len(), Ordering::Relaxed);
            let _ = self.current.compare_exchange(server, next, order, order);
        }
    }

    /// Waits until the target's epoch has ended.
    #[cfg(any(feature = "etcd", feature = "consul"))]
    pub(super) async fn failure_of(&self, Target { server, lane, epoch }: Target) {
        let mut epochs = self.epochs[server].subscribe();
        let _ = epochs.wait_for(|epochs| epochs[lane as usize] != epoch).await;
    }

    pub(super) fn timed_out(&self, target: Target) -> BackendError {
        let server = &self.servers[target.server];
        BackendError::Unreachable(format!("{server}: the request timed out"))
    }

    /// Makes a single attempt at a call that must not be duplicated.
    #[cfg(any(feature = "etcd", feature = "consul"))]
    pub(super) async fn once<T>(
        &self,
        target: Target,
        attempt: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let sent = Instant::now();
        let result = tokio::time::timeout(self.timing.write_timeout(), attempt).await;
        let result = result.unwrap_or_else(|_| {
            self.timing.record_timeout();
            Err(self.timed_out(target))
        });
        if result.as_ref().is_err_and(BackendError::is_transient) {
            self.fail(target);
        } else {
            self.timing.observe_write(sent.elapsed());
        }
        result
    }

    /// Makes a single attempt that waits for a slow server, until another call leaves that server.
    #[cfg(feature = "consul")]
    pub(super) async fn unhurried<T>(
        &self,
        target: Target,
        attempt: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        let result = tokio::select! {
            result = attempt => result,
            () = self.failure_of(target) => Err(self.timed_out(target)),
        };
        if result.as_ref().is_err_and(BackendError::is_transient) {
            self.fail(target);
        }
        result
    }

    /// Returns the delay before the next copy of a call, after `started` copies.
    fn delay_after(&self, started: usize) -> Duration {
        let is_searching = started < self.servers.len() && !self.timing.has_response();
        if is_searching {
            self.timing.hedge_delay().min(FIRST_CONTACT)
        } else {
            self.timing.hedge_delay()
        }
    }

    /// Makes an idempotent call. Returns the first result that is not a transient error. Fails if
    /// every server has failed, or after [`Timing::limit`].
    pub(super) async fn hedged<T, F>(
        &self,
        lane: Lane,
        attempt: impl Fn(Target) -> F,
    ) -> Result<T, BackendError>
    where
        F: Future<Output = Result<T, BackendError>>,
    {
        let (count, first) = (self.servers.len(), self.current(lane).server);
        let (mut next_copy, until) = (Instant::now(), Instant::now() + self.timing.limit());
        let (mut running, mut errors) = (FuturesUnordered::new(), BTreeMap::new());
        // The targets of the copies in flight, by copy number.
        let mut pending = BTreeMap::<usize, Target>::new();
        let mut started = 0;
        loop {
            let may_start = pending.len() < COPIES_MAX;
            tokio::select! {
                biased;
                Some((copy, result)) = running.next() => {
                    let result: Result<T, BackendError> = result;
                    let Some(target) = pending.remove(&copy) else { continue };
                    match result {
                        Err(error) if error.is_transient() => errors.insert(target.server, error),
                        result => {
                            pending.range(..copy).for_each(|(_, slower)| self.fail(*slower));
                            self.current.store(target.server, Ordering::Relaxed);
                            return result;
                        }
                    };
                    self.fail(target);
                    if started < count {
                        next_copy = Instant::now();
                    } else if pending.is_empty() {
                        return Err(combine(errors));
                    }
                }
                () = due(next_copy), if may_start && next_copy < until => {
                    let server = (first + started) % count;
                    // A second copy for the same server needs a new connection.
                    pending.values().filter(|it| it.server == server).for_each(|it| self.fail(*it));
                    let (copy, target) = (started, self.target(server, lane));
                    let result = attempt(target);
                    running.push(async move { (copy, result.await) });
                    pending.insert(copy, target);
                    started += 1;
                    next_copy = Instant::now() + self.delay_after(started);
                }
                () = sleep_until(until) => {
                    for target in pending.into_values() {
                        self.fail(target);
                        errors.insert(target.server, self.timed_out(target));
                    }
                    return Err(combine(errors));
                }
            }
        }
    }
}

/// Like [`sleep_until`], but does not wait for the next timer tick if the time has passed.
async fn due(at: Instant) {
    if at > Instant::now() {
        sleep_until(at).await;
    }
}

/// Combines the errors of several servers. A certificate error is conclusive only if every server
/// gave one.
fn combine(errors: BTreeMap<usize, BackendError>) -> BackendError {
    let is_untrusted = errors.values().all(|error| matches!(error, BackendError::Untrusted(_)));
    let message = errors.into_values().map(|it| it.to_string()).collect::<Vec<_>>().join("; ");
    if is_untrusted { BackendError::Untrusted(message) } else { BackendError::Unreachable(message) }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::sleep;

    use super::*;

    fn failover(count: usize) -> Failover {
        Failover::new((0..count).map(|n| n.to_string()).collect(), Duration::from_secs(6))
    }

    #[tokio::test(start_paused = true)]
    async fn slow_response_is_used_and_does_not_change_the_server() {
        let failover = failover(3);
        failover.timing.observe(Duration::ZERO);
        let slow = async |target: Target| {
            sleep(Duration::from_millis(2_500)).await;
            Ok(target.server)
        };
        assert_eq!(failover.hedged(Lane::Requests, slow).await, Ok(0));
        let current = failover.current(Lane::Requests);
        assert_eq!((current.server, current.epoch), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn dead_connection_is_replaced_after_one_timeout() {
        let second = Duration::from_secs(1);
        for (count, is_new, expected) in
            [(1, true, second), (3, false, second), (3, true, FIRST_CONTACT)]
        {
            let (failover, begun) = (failover(count), Instant::now());
            if !is_new {
                failover.timing.observe(Duration::ZERO);
            }
            let call = async |target: Target| match (target.server, target.epoch) {
                (0, 0) => pending().await,
                _ => Ok(()),
            };
            for _ in 0..2 {
                failover.hedged(Lane::Requests, call).await.unwrap();
            }
            assert_eq!(begun.elapsed(), expected);
            assert_eq!(failover.target(0, Lane::Renewals).epoch, 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_error_is_conclusive_only_if_every_server_gives_it() {
        for (unreachable, expected) in [
            (1, BackendError::Unreachable("0; 1".to_owned())),
            (2, BackendError::Untrusted("0; 1".to_owned())),
        ] {
            let call = async |Target { server, .. }| match server == unreachable {
                true => Err::<(), _>(BackendError::Unreachable(server.to_string())),
                false => Err(BackendError::Untrusted(server.to_string())),
            };
            assert_eq!(failover(2).hedged(Lane::Requests, call).await, Err(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn call_without_any_response_times_out() {
        let result = failover(2).hedged(Lane::Requests, |_| pending::<Result<(), _>>()).await;
        let expected = "0: the request timed out; 1: the request timed out".to_owned();
        assert_eq!(result, Err(BackendError::Unreachable(expected)));
    }
}
