//! Run-once jobs: work that runs once per key and stores its result for later callers.
//!
//! A request acquires the lock named after the key, records the start of the run, and only then
//! returns an [`Attempt`]. A concurrent caller queues for the lock and then receives the result.
//!
//! For a one-time key, the acquire request also carries the start of the run, and the server
//! replays a completed key without the lock. If the server does neither, for example because the
//! request was queued or the server is older, the client sends the start separately.

mod attempt;
#[cfg(feature = "schedule")]
mod scheduled;
#[cfg(feature = "schedule")]
mod warnings;

use std::fmt;
use std::time::{Duration, SystemTime};

use lockkeeper_types::once::{digest, millis};
use lockkeeper_types::responses;
use lockkeeper_wire::native::{self, begin_once, begun, request, response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::client::Client;
use crate::clock::Boottime;
use crate::error::{Error, RefusedCode, is_session_timeout, lost_before_grant};
use crate::lock::acquire::{Acquired, Notice};
use crate::lock::guard::Guard;
use crate::lock::request::{JobStart, LockRequest};
use crate::session::requests::Outcome;
use crate::session::shutdown::Worker;
use crate::session::{RequestId, Shared};
use crate::settings::Settings;
use crate::views::{Once, OnceState, QueueView};

pub use attempt::{Attempt, Undecided};
#[cfg(feature = "schedule")]
pub use lockkeeper_types::schedule::{Dialect, Schedule};

/// The time that the servers have to record a start, however late the lock was granted. With less,
/// a healthy cluster would be reported as unavailable.
const START_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A request to run a job once, created by [`Client::once`]. Call [`OnceRequest::begin`] to send
/// it.
#[derive(Clone)]
#[must_use = "a request does nothing until `begin` is called"]
pub struct OnceRequest {
    lock: LockRequest,
    begin: Begin,
    wait_at_most: Option<Duration>,
    /// The error from serializing the input, if any. It is reported when `begin` is called.
    input_error: Option<String>,
}

/// The parameters of a `BeginOnce` request.
#[derive(Clone, Debug, Default)]
struct Begin {
    input: Vec<u8>,
    every_ms: u64,
    keep_ms: u64,
    repeats: bool,
    is_extra: bool,
    is_catch_up: bool,
    #[cfg(feature = "schedule")]
    schedule: Option<Schedule>,
    #[cfg(feature = "schedule")]
    started_ms: Option<u64>,
    #[cfg(feature = "schedule")]
    prepared: Option<Box<lockkeeper_types::schedule::Call>>,
    /// The call's scheduled time, which is determined when the call starts.
    times: Option<native::Schedule>,
    check: begin_once::ScheduleCheck,
}

/// The state of a run-once key. Unless the run has completed, this client holds the key's lock.
#[derive(Debug)]
#[must_use = "an attempt that is dropped leaves its key interrupted"]
pub enum Begun<T> {
    /// An earlier run completed with this result.
    Done(T),
    /// This client must run the job now.
    Now(Attempt),
    /// An earlier attempt started, and its outcome is unknown.
    Interrupted {
        /// A handle that holds the key's lock until the caller resolves the interrupted run.
        attempt: Undecided,
        /// The fencing token of the interrupted attempt. Use it to look up the attempt in the
        /// external system. It is `None` after a restore, because the backup may predate the
        /// attempt.
        token: Option<u64>,
        /// When the interrupted run started, on the leader's clock. If `token` is `None`, this is
        /// the time of the last change in the backup.
        since: SystemTime,
    },
}

impl OnceRequest {
    pub(crate) fn new(client: Client, name: String) -> Self {
        let lock = LockRequest::new(client, name);
        Self { lock, begin: Begin::default(), wait_at_most: None, input_error: None }
    }

    /// Associates the job's parameters with the key. A request with the same key and a different
    /// input fails with [`RefusedCode::OtherInput`]. Only a hash of the input is sent.
    pub fn input<I: Serialize + ?Sized>(mut self, input: &I) -> Self {
        match digest(input) {
            Ok(digest) => self.begin.input = digest,
            Err(error) => {
                self.input_error = Some(format!("cannot serialize the input as JSON: {error}"))
            }
        }
        self
    }

    /// Sets the interval between runs. A run may be early by 10% of `interval`, and then counts for
    /// its due time. A call that comes sooner returns the result of the latest run. If that run is
    /// still in progress, the call waits for it. For a job that runs at fixed times, use `schedule`
    /// instead. On a key that has a schedule, the request fails with
    /// [`RefusedCode::OtherSchedule`].
    ///
    /// The interval can range from 1 s to 400 days. If the caller's clock differs from the leader's
    /// by more than 10% of the interval, the request fails with [`RefusedCode::ClocksDiffer`].
    pub fn every(mut self, interval: Duration) -> Self {
        self.begin.every_ms = millis(interval).max(1);
        self
    }

    /// Sets how long a one-time key and its result are retained. After that, the key can run again.
    /// [`Duration::MAX`] retains both forever.
    ///
    /// By default, the record never expires. Its result is retained for 24 hours, and after that
    /// while the store is at most half full. On etcd and ZooKeeper, a one-time key has no default.
    ///
    /// The record of a recurring job never expires, so this limits only its result, which stays
    /// until at least two further runs were due.
    pub fn keep(mut self, time: Duration) -> Self {
        self.begin.keep_ms = millis(time).max(1);
        self
    }

    /// Sets a description of at most 256 bytes that is shown to waiting clients.
    pub fn purpose(mut self, purpose: impl Into<String>) -> Self {
        self.lock = self.lock.purpose(purpose);
        self
    }

    /// Sets a timeout for acquiring the key's lock and recording the start. See
    /// [`LockRequest::wait_at_most`](crate::LockRequest::wait_at_most). If the lock is granted just
    /// before the timeout, recording the start can take up to 1 s longer.
    pub fn wait_at_most(mut self, limit: Duration) -> Self {
        self.wait_at_most = Some(limit);
        self.lock = self.lock.wait_at_most(limit);
        self
    }

    /// Sets a callback that is called when the request is queued. It receives the request's queue
    /// position and the lock's holder.
    pub fn on_wait(mut self, on_wait: impl Fn(&QueueView) + Send + Sync + 'static) -> Self {
        self.lock = self.lock.on_wait(on_wait);
        self
    }

    /// Sets a callback that is called when an outage starts or ends, and when the request loses its
    /// queue position.
    pub fn on_notice(mut self, on_notice: impl Fn(&Notice) + Send + Sync + 'static) -> Self {
        self.lock = self.lock.on_notice(on_notice);
        self
    }

    /// Retries an interrupted run automatically instead of returning [`Begun::Interrupted`].
    /// [`Attempt::interrupted`] then lists the earlier attempts, whose outcomes remain unknown.
    pub fn repeat_interrupted(mut self) -> Self {
        self.begin.repeats = true;
        self
    }

    /// Makes an extra run under the key's lock, whatever the key's state. The run is listed in the
    /// history of the key, if the key has a record. It changes nothing else: its result is not
    /// stored, it resolves no interrupted run, and it does not count as a periodic run.
    pub fn force(mut self) -> Self {
        self.begin.is_extra = true;
        self
    }

    /// Acquires the key's lock and returns the state of the key. If the result is [`Begun::Now`], a
    /// majority of the servers has recorded the start of the run. A completed one-time key is
    /// returned without its lock.
    ///
    /// # Errors
    ///
    /// - The errors of [`LockRequest::acquire`]. No work was started. If the session was lost
    ///   while the start was being recorded, the key may still be reported as interrupted.
    /// - [`Error::Refused`] with [`RefusedCode::OtherInput`], [`RefusedCode::ClocksDiffer`] or
    ///   [`RefusedCode::LimitReached`].
    /// - [`Error::Refused`] with [`RefusedCode::Paused`] if an operator has paused the job. The
    ///   call ran nothing, and needs no retry.
    /// - [`Error::NoResult`] if the job completed, but its result was not stored, has expired or
    ///   cannot be deserialized as `T`.
    pub async fn begin<T: DeserializeOwned>(self) -> Result<Begun<T>, Error> {
        Ok(match self.begin_record().await? {
            Begun::Done(record) => Begun::Done(record.result()?),
            Begun::Now(attempt) => Begun::Now(attempt),
            Begun::Interrupted { attempt, token, since } => {
                Begun::Interrupted { attempt, token, since }
            }
        })
    }

    /// Like [`OnceRequest::begin`], but returns the full record of a completed run, including its
    /// host, its timestamps and its raw result.
    ///
    /// # Errors
    ///
    /// The errors of [`OnceRequest::begin`], except [`Error::NoResult`].
    pub async fn begin_record(self) -> Result<Begun<Once>, Error> {
        if let Some(input_error) = self.input_error {
            return Err(Error::Config(input_error));
        }
        let requested_at = self.lock.client().boottime();
        #[cfg_attr(not(feature = "schedule"), expect(unused_mut, reason = "no schedule to fix"))]
        let mut begin = self.begin;
        #[cfg(feature = "schedule")]
        begin.fix_scheduled_time(self.lock.client().wall_ms())?;
        let background = self.lock.client().background();
        // A zero timeout skips queueing, but the request must still wait for the servers.
        let limit = self.wait_at_most.filter(|limit| !limit.is_zero());
        let until = limit.and_then(|limit| background.now().checked_add(limit));
        // The fencing tokens of attempts that this call may have started but never returned to the
        // caller.
        let mut own = Vec::new();
        let mut was_deleted = false;
        let settings = self.lock.client().settings();
        let is_combined = begin.every_ms == 0 && !begin.is_extra;
        let first = || begin.message(settings, requested_at, begin.first_again(), begin.check);
        let mut job = JobStart { begin: is_combined.then(first), sent: None };
        loop {
            let lock = match until {
                Some(until) => self.lock.clone().wait_at_most(until - background.now()),
                None => self.lock.clone(),
            };
            let acquired = lock.acquire_with(&mut job).await?;
            let until = until.map(|until| until.max(background.now() + START_TIMEOUT_MIN));
            let (guard, begun) = match acquired {
                Acquired::Lock(guard, begun) => (guard, begun),
                Acquired::Replay(record) => return Ok(Begun::Done((*record).into())),
                Acquired::Completed(session) => {
                    match begin.replay(&session, self.lock.name(), until).await {
                        Some(record) => return Ok(Begun::Done(record)),
                        None => continue,
                    }
                }
            };
            let token = guard.token();
            let outcome = async {
                let request =
                    RequestId { session: guard.shared_session().id().0, number: guard.number() };
                if let Some(earlier) = job.sent.filter(|sent| *sent != request) {
                    own.extend(attempt_of(&guard, earlier, until).await?);
                }
                #[cfg(feature = "schedule")]
                begin.refuse_late_call(&guard, until).await?;
                let begun = begin.under(guard, begun, requested_at, &own, until).await?;
                #[cfg(feature = "schedule")]
                begin.warn(self.lock.name(), &begun);
                Ok(begun)
            };
            match outcome.await {
                // The caller never received that attempt, so no work ran under it.
                Err(Error::Lost(reason)) if is_session_timeout(reason) => own.push(token),
                // The record was deleted between the reply and its read, so the key is new again.
                Err(Error::Refused(it)) if it.code == RefusedCode::NotFound && !was_deleted => {
                    was_deleted = true;
                }
                outcome => return outcome,
            }
        }
    }
}

impl Begin {
    const fn first_again(&self) -> begin_once::Again {
        if self.repeats { begin_once::Again::Repeat } else { begin_once::Again::Ask }
    }

    /// Builds the request, without the reference to its lock.
    fn message(
        &self,
        settings: &Settings,
        requested_at: Boottime,
        again: begin_once::Again,
        check: begin_once::ScheduleCheck,
    ) -> native::BeginOnce {
        // Derive the request time from the current wall clock, which may have been adjusted since.
        let (now, age) = (settings.wall_ms(), settings.clock.boottime().since(requested_at));
        native::BeginOnce {
            acquire: 0,
            input: self.input.clone(),
            asked_stamp_ms: now.saturating_sub(millis(age)),
            now_stamp_ms: now,
            every_ms: self.every_ms,
            keep_ms: self.keep_ms,
            again: again.into(),
            schedule: self.times.clone(),
            schedule_check: check.into(),
            extra: self.is_extra,
        }
    }

    /// Reads the record of a key that a server has reported as completed. Returns `None` if that
    /// fails or the key has changed since. The call must then acquire the lock.
    async fn replay(&self, session: &Shared, name: &str, until: Option<Instant>) -> Option<Once> {
        let record = read(session, name, until).await.ok()?;
        let is_same =
            self.input.is_empty() || record.input.is_empty() || record.input == self.input;
        Some(Once::from(record)).filter(|record| is_same && record.state == OnceState::Done)
    }

    /// Starts a run, or reads the key's state, while `guard` holds the key's lock. `begun` is the
    /// key's state if the acquire request has returned it.
    async fn under(
        &self,
        guard: Guard,
        begun: Option<native::Begun>,
        requested_at: Boottime,
        own: &[u64],
        until: Option<Instant>,
    ) -> Result<Begun<Once>, Error> {
        let begun = match begun {
            Some(begun) => {
                guard.retain(Worker::current_task().await).map_err(lost_before_grant)?;
                begun
            }
            None => self.call(&guard, requested_at, self.first_again(), until).await?,
        };
        let is_own = |token: &u64| own.contains(token);
        let is_interrupted = begun.state() == begun::State::Interrupted;
        let begun = match &begun.attempts[..] {
            // All unresolved attempts came from this call and did no work.
            [_, ..] if is_interrupted && begun.attempts.iter().all(is_own) => {
                self.call(&guard, requested_at, begin_once::Again::Settled, until).await?
            }
            _ => begun,
        };
        let tokens: Vec<u64> = begun.attempts.iter().filter(|it| !is_own(it)).copied().collect();
        match begun.state() {
            begun::State::Done => record(&guard).await.map(Begun::Done),
            begun::State::Now => {
                let is_retry = self.repeats && !tokens.is_empty();
                Attempt::new(guard, tokens, self, is_retry).await.map(Begun::Now)
            }
            begun::State::Interrupted => {
                guard.hand_to_caller()?;
                let since = SystemTime::UNIX_EPOCH + Duration::from_millis(begun.since_stamp_ms);
                let token = tokens.first().copied();
                let attempt = Undecided::new(guard, tokens, self.clone(), requested_at);
                Ok(Begun::Interrupted { attempt, token, since })
            }
            begun::State::Unspecified => Err(Error::Unknown {
                message: format!("unexpected response from the server: {begun:?}"),
            }),
        }
    }

    /// Requests that the servers record the start of a run. If the call fails or is cancelled, the
    /// attempt is rolled back. The rollback precedes the release even if the client closes.
    async fn call(
        &self,
        guard: &Guard,
        requested_at: Boottime,
        again: begin_once::Again,
        until: Option<Instant>,
    ) -> Result<native::Begun, Error> {
        let session = guard.shared_session();
        let background = &session.settings.background;
        guard.retain(Worker::current_task().await).map_err(lost_before_grant)?;
        let rollback = RollbackOnDrop(guard);
        #[cfg_attr(not(feature = "schedule"), expect(unused_mut, reason = "no schedule to check"))]
        let mut check = self.check;
        loop {
            let sent = background.now();
            let begin = self.message(&session.settings, requested_at, again, check);
            let begin = native::BeginOnce { acquire: guard.number(), ..begin };
            let response = guard.number_request(match self.times.is_some() || self.is_extra {
                true if self.is_catch_up => request::Body::CatchUp(begin),
                true => request::Body::BeginRun(begin),
                false => request::Body::BeginOnce(begin),
            });
            match by_deadline(session, until, "recording the start of the run", response).await {
                Ok(Outcome::Begun(begun)) => {
                    std::mem::forget(rollback);
                    return Ok(begun);
                }
                Ok(other) => {
                    return Err(Error::Unknown {
                        message: format!("unexpected response from the server: {other:?}"),
                    });
                }
                // The request was delayed long enough to make its timestamp stale, so retry.
                Err(Error::Refused(rejection))
                    if rejection.code == RefusedCode::ClocksDiffer
                        && millis(background.now() - sent) > self.every_ms / 20 => {}
                #[cfg(feature = "schedule")]
                Err(Error::Refused(rejection))
                    if matches!(
                        rejection.code,
                        RefusedCode::OtherSchedule | RefusedCode::Superseded
                    ) =>
                {
                    self.reconcile(guard, check, rejection).await?;
                    check = begin_once::ScheduleCheck::Equivalent;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Rolls back an attempt that was never returned to the caller. The rollback happens on drop, so it
/// also covers cancellation of the future.
struct RollbackOnDrop<'a>(&'a Guard);

impl Drop for RollbackOnDrop<'_> {
    fn drop(&mut self) {
        attempt::roll_back(self.0);
    }
}

/// Reads the record of a run-once key. `guard` must hold the key's lock.
async fn record(guard: &Guard) -> Result<Once, Error> {
    read(guard.shared_session(), guard.name(), None).await.map(Into::into)
}

/// Returns the fencing token of the interrupted attempt, if any, that an acquire request of an
/// ended session has started.
async fn attempt_of(
    guard: &Guard,
    request: RequestId,
    until: Option<Instant>,
) -> Result<Option<u64>, Error> {
    let origin = match read(guard.shared_session(), guard.name(), until).await {
        Err(Error::Refused(rejection)) if rejection.code == RefusedCode::NotFound => None,
        record => record?.origin,
    };
    Ok(origin
        .filter(|it| RequestId { session: it.session, number: it.acquire } == request)
        .map(|origin| origin.token))
}

async fn read(session: &Shared, name: &str, until: Option<Instant>) -> Result<native::Once, Error> {
    let response = session.call(request::Body::GetOnce(native::GetOnce { name: name.to_owned() }));
    match by_deadline(session, until, "reading the key's record", response).await? {
        response::Body::Once(once) => Ok(once),
        response::Body::Unavailable(why) => Err(responses::unavailable(&why)),
        response::Body::Refused(rejection) => Err(responses::refused(rejection, name.to_owned())),
        other => Err(Error::Unknown {
            message: format!("unexpected response from the server: {other:?}"),
        }),
    }
}

/// Waits for a response until the call's deadline. `activity` appears in the error.
async fn by_deadline<T>(
    session: &Shared,
    until: Option<Instant>,
    activity: &str,
    response: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let Some(until) = until else { return response.await };
    session.settings.background.timeout_at(until, response).await.unwrap_or_else(|_| {
        let message = format!("timed out while {activity}");
        Err(session.connection_error().unwrap_or(Error::Unavailable { message }))
    })
}

impl fmt::Debug for OnceRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OnceRequest({:?}, {:?})", self.lock.name(), self.begin)
    }
}
