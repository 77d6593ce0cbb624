//! Acquisition of several locks in a deadlock-free order.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::{Error, LossReason, is_session_timeout, lost_before_grant};
use crate::lock::acquire::Notice;
use crate::lock::guard::{Guard, Lease};
use crate::lock::request::LockRequest;
use crate::views::QueueView;

/// The shortest wait for a later lock. A request that times out before its first response would
/// report an outage.
const WAIT_MIN: Duration = Duration::from_millis(500);

/// A request for several locks, created by [`Client::lock_all`]. Call [`LockAllRequest::acquire`]
/// to send it.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until `acquire` is called"]
pub struct LockAllRequest {
    /// A request without a name, whose options apply to each lock.
    options: LockRequest,
    names: BTreeSet<String>,
    wait_at_most: Option<Duration>,
}

impl LockAllRequest {
    pub(crate) const fn new(client: Client, names: BTreeSet<String>) -> Self {
        Self { options: LockRequest::new(client, String::new()), names, wait_at_most: None }
    }

    /// Sets the description of each lock. See [`LockRequest::purpose`].
    pub fn purpose(mut self, purpose: impl Into<String>) -> Self {
        self.options = self.options.purpose(purpose);
        self
    }

    /// Sets one timeout for the whole call. See [`LockRequest::wait_at_most`].
    pub const fn wait_at_most(mut self, limit: Duration) -> Self {
        self.wait_at_most = Some(limit);
        self
    }

    /// Sets a callback for each queue that the call joins. See [`LockRequest::on_wait`].
    pub fn on_wait(mut self, on_wait: impl Fn(&QueueView) + Send + Sync + 'static) -> Self {
        self.options = self.options.on_wait(on_wait);
        self
    }

    /// Sets a callback for outages. See [`LockRequest::on_notice`].
    pub fn on_notice(mut self, on_notice: impl Fn(&Notice) + Send + Sync + 'static) -> Self {
        self.options = self.options.on_notice(on_notice);
        self
    }

    /// Acquires the locks in name order. No deadlock can occur if every program uses this order.
    /// Later locks that are free may be held briefly, but never during a wait for an earlier one.
    ///
    /// Returns one guard per name, in the same order. The locks belong to one session, so they are
    /// lost together. If the session expires during the wait, the call starts again with the first
    /// lock.
    ///
    /// # Errors
    ///
    /// - The error of [`LockRequest::acquire`] for a lock that cannot
    ///   be acquired.
    /// - [`Error::Lost`] if an operator revoked or released one of the locks during the wait, or
    ///   if the session expired and no time remains to start again.
    ///
    /// The locks that were already acquired are released.
    pub async fn acquire(self) -> Result<Vec<Guard>, Error> {
        let begun = self.options.client().background().now();
        loop {
            match self.acquire_in_one_session(begun).await {
                Err(Error::Lost(reason))
                    if is_session_timeout(reason)
                        && self.remaining(begun) != Some(Duration::ZERO) =>
                {
                    tracing::info!(%reason, "locks lost during the wait; retrying");
                }
                outcome => return outcome,
            }
        }
    }

    async fn acquire_in_one_session(&self, begun: Instant) -> Result<Vec<Guard>, Error> {
        let names: Vec<_> = self.names.iter().collect();
        let Some((first, mut rest)) = names.split_first() else { return Ok(Vec::new()) };
        let first = self.acquire_one(first, self.remaining(begun)).await?;
        let (lease, guards) = (first.lease(), Mutex::new(vec![first]));
        let acquire_others = async {
            let mut count = rest.len();
            while !rest.is_empty() {
                let batch = &rest[..count.min(rest.len())];
                let mut granted = self.try_batch(batch, begun).await;
                // Small batches after a busy lock keep the number of requests linear.
                count = if granted.len() == batch.len() { count.saturating_mul(2) } else { 1 };
                if granted.is_empty() {
                    let enough =
                        |left: Duration| if left.is_zero() { left } else { left.max(WAIT_MIN) };
                    let limit = self.remaining(begun).map(enough);
                    granted.push(self.acquire_one(rest[0], limit).await?);
                    count = 2;
                }
                granted.iter().try_for_each(check)?;
                rest = &rest[granted.len()..];
                guards.lock().extend(granted);
            }
            Ok::<_, Error>(())
        };
        tokio::select! {
            biased;
            // The request would continue in a new session, without the earlier locks.
            reason = lease.lost() => return Err(lost_before_grant(reason)),
            error = taken_away(&lease, &guards) => return Err(error),
            acquired = acquire_others => acquired?,
        }
        let guards = guards.into_inner();
        guards.iter().try_for_each(check)?;
        Ok(guards)
    }

    /// Tries several locks concurrently. Keeps those before the first failure, and releases the
    /// others. Errors are ignored, because the caller then requests that lock again.
    async fn try_batch(&self, names: &[&String], begun: Instant) -> Vec<Guard> {
        let (background, remaining) = (self.options.client().background(), self.remaining(begun));
        // Two callers that do not wait could each make the other fail.
        if names.len() == 1 || remaining == Some(Duration::ZERO) {
            return Vec::new();
        }
        let tries = join_all(names.iter().map(|name| self.options.for_name(name).try_acquire()));
        let outcomes = match remaining.and_then(|left| background.now().checked_add(left / 2)) {
            Some(until) => background.timeout_at(until, tries).await.unwrap_or_default(),
            None => tries.await,
        };
        outcomes.into_iter().map_while(Result::ok).collect()
    }

    async fn acquire_one(&self, name: &str, limit: Option<Duration>) -> Result<Guard, Error> {
        let request = self.options.for_name(name);
        limit.into_iter().fold(request, LockRequest::wait_at_most).acquire().await
    }

    fn remaining(&self, begun: Instant) -> Option<Duration> {
        let waited = self.options.client().background().now() - begun;
        self.wait_at_most.map(|limit| limit.saturating_sub(waited))
    }
}

/// Fails if a lock is lost or revoked.
fn check(guard: &Guard) -> Result<(), Error> {
    guard.check_grant()?;
    if guard.is_revoked() { Err(Error::Lost(LossReason::Revoked)) } else { Ok(()) }
}

/// Completes when one of `guards` is lost or revoked. They belong to the session of `lease`.
async fn taken_away(lease: &Lease, guards: &Mutex<Vec<Guard>>) -> Error {
    loop {
        let mut changed = pin!(lease.revocations().notified());
        changed.as_mut().enable();
        if let Err(error) = guards.lock().iter().try_for_each(check) {
            return error;
        }
        changed.await;
    }
}
