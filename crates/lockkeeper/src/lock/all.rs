//! Acquisition of several locks in a deadlock-free order.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::client::Client;
use crate::error::{Error, is_session_timeout, lost_before_grant};
use crate::lock::guard::Guard;

/// A request for several locks, created by [`Client::lock_all`]. Call [`LockAllRequest::acquire`]
/// to send it.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until `acquire` is called"]
pub struct LockAllRequest {
    client: Client,
    names: BTreeSet<String>,
    purpose: String,
    wait_at_most: Option<Duration>,
}

impl LockAllRequest {
    pub(crate) const fn new(client: Client, names: BTreeSet<String>) -> Self {
        Self { client, names, purpose: String::new(), wait_at_most: None }
    }

    /// Sets the description of each lock. See
    /// [`LockRequest::purpose`](crate::LockRequest::purpose).
    pub fn purpose(mut self, purpose: impl Into<String>) -> Self {
        self.purpose = purpose.into();
        self
    }

    /// Sets a total timeout for acquiring all the locks. See
    /// [`LockRequest::wait_at_most`](crate::LockRequest::wait_at_most).
    pub const fn wait_at_most(mut self, limit: Duration) -> Self {
        self.wait_at_most = Some(limit);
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
    /// - The error of [`LockRequest::acquire`](crate::LockRequest::acquire) for a lock that cannot
    ///   be acquired.
    /// - [`Error::Lost`] if an operator released one of the locks during the wait, or if the
    ///   session expired and no time remains to start again.
    ///
    /// The locks that were already acquired are released.
    pub async fn acquire(self) -> Result<Vec<Guard>, Error> {
        let begun = self.client.background().now();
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
        let mut guards: Vec<Guard> = Vec::with_capacity(self.names.len());
        for name in &self.names {
            let mut request = self.client.lock(name).purpose(self.purpose.clone());
            if let Some(limit) = self.remaining(begun) {
                request = request.wait_at_most(limit);
            }
            let guard = match guards.first() {
                None => request.acquire().await?,
                // The request would continue in a new session, without the earlier locks.
                Some(first) => tokio::select! {
                    biased;
                    reason = first.lost() => return Err(lost_before_grant(reason)),
                    guard = request.acquire() => guard?,
                },
            };
            guards.push(guard);
        }
        guards.iter().try_for_each(Guard::check_grant)?;
        Ok(guards)
    }

    fn remaining(&self, begun: Instant) -> Option<Duration> {
        let waited = self.client.background().now() - begun;
        self.wait_at_most.map(|limit| limit.saturating_sub(waited))
    }
}
