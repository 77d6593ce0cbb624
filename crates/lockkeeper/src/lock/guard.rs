//! Guards and leases: the caller's handles to a held lock.

use std::fmt;
use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockkeeper_types::responses;
use lockkeeper_wire::native::{self, request, response};
use tokio::sync::{Notify, oneshot, watch};

use crate::clock::Boottime;
use crate::error::{Error, LossReason, RefusedCode, lost_before_grant};
use crate::lock::acquire::{self, Limit, Listeners};
use crate::session::lease::State;
use crate::session::requests::{Outcome, ReplyTo, unsent};
use crate::session::shutdown::Worker;
use crate::session::{RequestId, Session, SessionInfo, Shared};
use crate::stats::Counters;

/// A read-only handle to a held lock. Cloning is cheap. Unlike a [`Guard`], a lease does not keep
/// the lock held or the session open.
#[derive(Clone)]
pub struct Lease {
    session: Arc<Shared>,
    acquire: u64,
    token: u64,
    hold: Arc<Hold>,
}

/// The state that all leases of one guard share.
struct Hold {
    name: String,
    /// The first observed reason for the loss of the lock.
    lost: OnceLock<LossReason>,
    /// Whether [`Lease::watch_state`] was called.
    is_watched: AtomicBool,
}

/// A held lock. Dropping the guard releases the lock in the background.
///
/// A guard dereferences to [`Lease`], so all lease methods are available on it.
#[must_use = "dropping a guard releases its lock"]
pub struct Guard {
    lease: Lease,
    /// Keeps the session open.
    session: Arc<Session>,
    is_released: bool,
}

/// Confirmation that a lock was still held when it was released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Released {
    /// The fencing token with which the lock was held.
    pub token: u64,
    /// The number of guards from [`Guard::reenter`] that still hold the lock.
    pub remaining: u32,
}

/// The minimum interval between checks of a lease that is about to expire.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(1);

impl Lease {
    /// Returns the name of the lock.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.hold.name
    }

    /// Returns the fencing token, which is greater than that of every earlier grant of this lock.
    ///
    /// Send it with each write to the protected resource. The resource should reject any token that
    /// is smaller than the largest token it has seen.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// Returns the current state of the lock, based on the local clock. Performs no I/O.
    #[must_use]
    pub fn state(&self) -> State {
        if let Some(reason) = self.hold.lost.get() {
            return State::Lost(*reason);
        }
        match self.session.state_of(self.acquire) {
            State::Lost(reason) => State::Lost(*self.hold.lost.get_or_init(|| reason)),
            held => held,
        }
    }

    /// Whether the process or machine may have been paused. If so, work must wait until a heartbeat
    /// is confirmed.
    pub(crate) fn is_pause_suspected(&self) -> bool {
        self.session.is_pause_suspected()
    }

    pub(crate) fn is_revoked(&self) -> bool {
        self.session.is_revoked(self.acquire)
    }

    /// Returns the signal for the revocation or the loss of any lock of this session.
    pub(crate) fn revocations(&self) -> &Notify {
        &self.session.revocations
    }

    /// Checks that the lock is still held. Performs no I/O, so it is cheap enough to call in a
    /// loop.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock is no longer held.
    pub fn check(&self) -> Result<(), Error> {
        match self.state() {
            State::Held | State::Suspended { .. } => Ok(()),
            State::Lost(reason) => Err(Error::Lost(reason)),
        }
    }

    /// Returns a receiver that reports the current state of the lock and every later change.
    #[must_use]
    pub fn watch_state(&self) -> watch::Receiver<State> {
        self.hold.is_watched.store(true, Ordering::Relaxed);
        self.states()
    }

    fn states(&self) -> watch::Receiver<State> {
        match self.state() {
            // A lost lock never changes state again.
            lost @ State::Lost(_) => watch::Sender::new(lost).subscribe(),
            State::Held | State::Suspended { .. } => self.session.watch(self.acquire),
        }
    }

    /// Waits until the lock is lost or released. This method is cancel-safe, and any number of
    /// tasks can wait concurrently.
    pub async fn lost(&self) -> LossReason {
        let mut states = self.states();
        loop {
            if let State::Lost(reason) = *states.borrow_and_update() {
                return *self.hold.lost.get_or_init(|| reason);
            }
            // Also check the clock, because the lease can expire without a notification from the
            // driver. The same check covers a hold whose sender has been dropped.
            let left = self.remaining().max(CHECK_INTERVAL_MIN);
            let changed = tokio::select! {
                biased;
                changed = states.changed() => changed.is_ok(),
                () = self.session.settings.background.sleep(left) => false,
            };
            if !changed && let State::Lost(reason) = self.state() {
                return reason;
            }
        }
    }

    /// Waits until an operator revokes the lock. The holder should then finish its work and release
    /// the lock.
    ///
    /// During a revocation, the cluster does not renew the session. If the lock is not released
    /// before the lease expires, all the session's locks are lost with [`LossReason::Revoked`].
    ///
    /// The future also completes if the lock is lost.
    pub async fn revoked(&self) {
        let revocations = &self.session.revocations;
        loop {
            let mut next = pin!(revocations.notified());
            next.as_mut().enable();
            if self.session.is_revoked(self.acquire) || !self.state().is_held() {
                return;
            }
            next.await;
        }
    }

    /// Returns how long the lock stays held without further renewals, or zero if it is lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        if !self.state().is_held() {
            return Duration::ZERO;
        }
        let session = &self.session;
        session.deadline.borrow().since(session.settings.clock.boottime())
    }

    /// Returns the lease deadline in nanoseconds since boot (`CLOCK_BOOTTIME`), for use by a
    /// supervising process on the same machine. Each renewal extends the deadline.
    #[must_use]
    pub fn deadline_boottime_ns(&self) -> u64 {
        self.session.deadline.borrow().as_nanos()
    }

    /// Returns a receiver that reports the lease deadline and every later change. The receiver does
    /// not signal the loss of the lock.
    #[must_use]
    pub fn watch_deadline(&self) -> watch::Receiver<Boottime> {
        self.session.deadline.subscribe()
    }

    /// Verifies with the cluster that the lock is still held. This costs one round trip to a server
    /// and one round trip between servers.
    ///
    /// # Errors
    ///
    /// - [`Error::Lost`] if the lock is no longer held.
    /// - [`Error::Unavailable`] or [`Error::NoQuorum`] if the cluster cannot verify it at present.
    pub async fn confirm(&self) -> Result<(), Error> {
        self.check()?;
        let acquire = self.acquire;
        match self.session.call(request::Body::Confirm(native::Confirm { acquire })).await? {
            // The response may have been delayed, so check the local deadline again.
            response::Body::Granted(_) => self.check(),
            response::Body::Unavailable(why) => Err(responses::unavailable(&why)),
            response::Body::Refused(rejection) => {
                match responses::refused(rejection, self.name().to_owned()) {
                    Error::Refused(rejection) if rejection.code == RefusedCode::NotHeld => {
                        Err(Error::Lost(self.session.not_held(self.acquire)))
                    }
                    error => Err(error),
                }
            }
            other => Err(Error::Unknown {
                message: format!("unexpected response from the server: {other:?}"),
            }),
        }
    }

    /// Returns the session that holds the lock.
    #[must_use]
    pub fn session(&self) -> SessionInfo {
        self.session.info()
    }
}

impl Guard {
    pub(crate) fn new(session: Arc<Session>, acquire: u64, token: u64, name: String) -> Self {
        Counters::count(&session.settings.counters.granted);
        let hold =
            Arc::new(Hold { name, lost: OnceLock::new(), is_watched: AtomicBool::new(false) });
        let lease = Lease { session: session.share(), acquire, token, hold };
        Self { lease, session, is_released: false }
    }

    /// Returns a [`Lease`] that other tasks can use to observe the lock. It does not keep the lock
    /// held.
    #[must_use]
    pub fn lease(&self) -> Lease {
        self.lease.clone()
    }

    /// Creates another guard for this lock, with the same fencing token. The lock is released when
    /// its last guard is released.
    ///
    /// Use this to pass a held lock to a function that takes a guard. A second `lock(name)` request
    /// would queue behind the first.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`], or an error of [`LockRequest::acquire`](crate::LockRequest::acquire).
    pub async fn reenter(&self) -> Result<Self, Error> {
        let (name, token) = (self.name().to_owned(), self.token);
        let request = unsent(request::Body::Reenter(native::Reenter { lock: name, token }));
        let background = &self.session.settings.background;
        let limit = Limit { begun: background.now(), until: None };
        let session = Arc::clone(&self.session);
        let id = &mut RequestId::default();
        acquire::request(session, request, &Listeners::default(), limit, id).await?.into_guard()
    }

    /// Releases the lock and waits for the cluster's confirmation. The lock is released even if the
    /// future is dropped.
    ///
    /// # Errors
    ///
    /// - [`Error::Lost`] if the lock was no longer held.
    /// - [`Error::Unknown`] if no response arrived within `connect_timeout`. The client keeps
    ///   retrying in the background until the lease expires.
    pub async fn release(mut self) -> Result<Released, Error> {
        let (to, reply) = oneshot::channel();
        self.start_release(Some(to)).map_err(Error::Lost)?;
        match reply.await {
            Ok(Ok(Outcome::Released { remaining })) => {
                Ok(Released { token: self.token, remaining })
            }
            Ok(Ok(_)) => {
                let message = "unexpected response to a release request".to_owned();
                Err(Error::Unknown { message })
            }
            Ok(Err(Error::Refused(rejection))) if rejection.code == RefusedCode::NotHeld => {
                Err(Error::Lost(LossReason::Forced))
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(Error::Closed),
        }
    }

    /// Checks a guard before it is returned to the caller. The lock may have been lost since the
    /// grant arrived, for example while the process was paused.
    pub(crate) fn check_grant(&self) -> Result<(), Error> {
        match self.state() {
            State::Held | State::Suspended { .. } => Ok(()),
            State::Lost(reason) => Err(lost_before_grant(reason)),
        }
    }

    /// Keeps the lock held on the servers until this guard is dropped, even if the client closes.
    pub(crate) fn retain(&self, worker: Worker) -> Result<(), LossReason> {
        self.session.retain(self.acquire, worker)
    }

    /// Whether the caller may know that the lock is lost, through a check or a state watcher.
    pub(crate) fn is_loss_observable(&self) -> bool {
        self.hold.lost.get().is_some() || self.hold.is_watched.load(Ordering::Relaxed)
    }

    /// Turns a retained guard into a plain one, and checks it.
    pub(crate) fn hand_to_caller(&self) -> Result<(), Error> {
        self.session.state.lock().requests.set_worker(self.acquire, None);
        self.check_grant()
    }

    /// Returns the sequence number of the request that created this guard.
    pub(crate) const fn number(&self) -> u64 {
        self.lease.acquire
    }

    pub(crate) fn shared_session(&self) -> &Shared {
        &self.session
    }

    /// Sends a request about this lock with a new sequence number. Waits until the response arrives
    /// or the session ends.
    pub(crate) async fn number_request(&self, body: request::Body) -> Result<Outcome, Error> {
        let (_, reply) = self.session.request(unsent(body), None).await?;
        reply.await.unwrap_or(Err(Error::Closed))
    }

    /// Sends a request with a new sequence number, and does not wait for the response.
    pub(crate) fn post(&self, body: request::Body) {
        self.session.post(body);
    }

    /// Returns the reason why the lock was lost. Call this after the cluster has responded with
    /// `NotHeld`.
    pub(crate) fn why_lost(&self) -> LossReason {
        self.session.not_held(self.acquire)
    }

    fn start_release(&mut self, reply: Option<ReplyTo>) -> Result<(), LossReason> {
        self.is_released = true;
        let released = self.session.release(self.acquire, reply);
        let reason = released.err().unwrap_or(LossReason::Released);
        match self.lease.hold.lost.get_or_init(|| reason) {
            LossReason::Released => released,
            reason => Err(*reason),
        }
    }
}

impl Deref for Guard {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        &self.lease
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if !self.is_released {
            // An error means that the lock is already lost and needs no release.
            let _ = self.start_release(None);
        }
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lease({:?}, token {}, {:?})", self.name(), self.token, self.state())
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Guard({:?}, token {}, {:?})", self.name(), self.token, self.state())
    }
}
