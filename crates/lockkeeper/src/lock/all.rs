//! Acquisition of several locks in a deadlock-free order.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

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

    /// Acquires the locks one at a time, in name order. No deadlock can occur if every program uses
    /// this order.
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
        let mut names = self.names.iter();
        let Some(first) = names.next() else { return Ok(Vec::new()) };
        let first = self.acquire_one(first, self.remaining(begun)).await?;
        let (lease, guards) = (first.lease(), Mutex::new(vec![first]));
        let acquire_others = async {
            for name in names {
                let enough =
                    |left: Duration| if left.is_zero() { left } else { left.max(WAIT_MIN) };
                let guard = self.acquire_one(name, self.remaining(begun).map(enough)).await?;
                check(&guard)?;
                guards.lock().push(guard);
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
