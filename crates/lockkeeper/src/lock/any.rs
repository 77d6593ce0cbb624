//! Acquisition of one lock from a pool.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper_wire::native::{self, request, response};

use crate::client::Client;
use crate::error::{Error, RefusedCode, is_outage};
use crate::lock::acquire::{Limit, Listeners, Notice};
use crate::lock::guard::Guard;
use crate::lock::request::LockRequest;
use crate::views::QueueView;

/// A waiter has one queue entry for each name.
const NAMES_MAX: usize = 1_000;
/// The number of locks that are queried concurrently.
const QUERY_BATCH: usize = 64;
/// A lock whose query takes longer is tried instead.
const QUERY_MAX: Duration = Duration::from_secs(1);

/// A request for one of several exclusive locks, created by [`Client::lock_any`]. Call
/// [`LockAnyRequest::acquire`] to send it.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until `acquire` is called"]
pub struct LockAnyRequest {
    /// A request without a name, whose options apply to each lock.
    options: LockRequest,
    names: BTreeSet<String>,
    wait_at_most: Option<Duration>,
}

impl LockAnyRequest {
    pub(crate) const fn new(client: Client, names: BTreeSet<String>) -> Self {
        Self { options: LockRequest::new(client, String::new()), names, wait_at_most: None }
    }

    /// Sets the description of the lock. See [`LockRequest::purpose`].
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

    /// Acquires a free lock. If all are busy, queues for all of them, keeps the first grant and
    /// cancels the other requests. [`Lease::name`](crate::Lease::name) identifies the lock.
    ///
    /// This method is cancel-safe.
    ///
    /// # Errors
    ///
    /// - [`Error::Config`] unless there are 1 to 1,000 different names.
    /// - The first error of [`LockRequest::acquire`] for one of the locks. With a zero timeout, the
    ///   error is [`Error::Busy`] only if every lock was busy.
    pub async fn acquire(self) -> Result<Guard, Error> {
        if !(1..=NAMES_MAX).contains(&self.names.len()) {
            let count = self.names.len();
            return Err(Error::Config(format!("a pool needs 1 to {NAMES_MAX} locks, not {count}")));
        }
        if self.wait_at_most == Some(Duration::ZERO) {
            return self.try_each().await;
        }
        let background = self.options.client().background();
        let begun = background.now();
        // The queues need time too, because only they tell a busy lock from an outage.
        let tried = match self.wait_at_most.and_then(|limit| begun.checked_add(limit / 2)) {
            Some(until) => background.timeout_at(until, self.try_each()).await.ok(),
            None => Some(self.try_each().await),
        };
        if let Some(outcome) = tried.filter(|tried| !tried.as_ref().is_err_and(is_worth_waiting)) {
            return outcome;
        }
        let waited = background.now() - begun;
        let remaining = |limit: Duration| limit.saturating_sub(waited).max(limit / 10);
        self.race(self.wait_at_most.map(remaining)).await.map_err(|mut error| {
            if let Error::TimedOut { waited: total, .. } = &mut error {
                *total += waited;
            }
            error
        })
    }

    /// Tries the locks in turn, from a random one. Concurrent tries would briefly hold several
    /// locks, so that other callers could find a pool with free locks busy.
    async fn try_each(&self) -> Result<Guard, Error> {
        let first = self.options.client().settings().random()? % self.names.len() as u64;
        let mut names: Vec<_> = self.names.iter().collect();
        names.rotate_left(first as usize);
        let mut outcome = self.options.for_name(names[0]).try_acquire().await;
        for batch in names[1..].chunks(QUERY_BATCH) {
            if !matches!(outcome, Err(Error::Busy { .. })) {
                break;
            }
            let are_held = join_all(batch.iter().map(|name| self.is_known_to_be_held(name))).await;
            for (name, is_held) in batch.iter().zip(are_held) {
                if !is_held && matches!(outcome, Err(Error::Busy { .. })) {
                    outcome = self.options.for_name(name).try_acquire().await;
                }
            }
        }
        outcome
    }

    /// Queries a lock, which needs no commit. The preceding try has committed after this client's
    /// earlier releases, so the response reflects them. A backend does not promise that order.
    async fn is_known_to_be_held(&self, name: &str) -> bool {
        let (client, lock) = (self.options.client(), name.to_owned());
        if client.settings().sessions.is_some() {
            return false;
        }
        let begun = client.background().now();
        let query = async {
            let limit = Limit { begun, until: None };
            let session = client.session_for(limit, &Listeners::default()).await?;
            let query = native::GetLock { lock, list_max: 1, with_same_name: false };
            session.call(request::Body::GetLock(query)).await
        };
        match client.background().timeout_at(begun + QUERY_MAX, query).await {
            Ok(Ok(response::Body::Lock(lock))) => {
                lock.kind() == native::lock::Kind::Native && lock.hold_count > 0
            }
            _ => false,
        }
    }

    /// Queues for all locks. Dropping the other requests cancels them, or releases their locks.
    async fn race(&self, limit: Option<Duration>) -> Result<Guard, Error> {
        let request = |name: &String| {
            let request = self.options.for_name(name);
            Box::pin(limit.into_iter().fold(request, LockRequest::wait_at_most).acquire())
        };
        let mut requests: Vec<_> = self.names.iter().map(request).collect();
        poll_fn(|context| {
            let mut failed = Poll::Pending;
            for request in &mut requests {
                match request.as_mut().poll(context) {
                    granted @ Poll::Ready(Ok(_)) => return granted,
                    outcome if failed.is_pending() => failed = outcome,
                    _ => {}
                }
            }
            failed
        })
        .await
    }
}

/// Returns whether a queued request can succeed although a try failed with `error`.
fn is_worth_waiting(error: &Error) -> bool {
    match error {
        Error::Refused(rejection) => rejection.code == RefusedCode::Silent,
        error => matches!(error, Error::Busy { .. }) || is_outage(error),
    }
}
