//! Attempts at a run-once job, and the recording of their outcomes.

use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::time::{Duration, SystemTime};

#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_types::once::{check_len, output_of};
use lockkeeper_wire::native::{self, begin_once, begun, end_once, request};
use serde::Serialize;

use super::{Begin, RollbackOnDrop, record};
use crate::admin::Admin;
use crate::clock::Boottime;
use crate::error::{Error, LossReason, RefusedCode};
use crate::lock::guard::{Guard, Lease};
use crate::lock::run;
use crate::session::requests::Outcome;
use crate::session::shutdown::Worker;
use crate::transport::control::ControlPool;
use crate::views::{OnceState, Output, PastRun};

/// A run-once job that this client is running. It holds the key's lock and dereferences to
/// [`Lease`].
///
/// Record the outcome with [`Attempt::done`] or [`Attempt::undone`]. If the attempt is dropped or
/// the lock is lost first, the next caller receives
/// [`Begun::Interrupted`](crate::Begun::Interrupted).
#[must_use = "an attempt that is dropped leaves its key interrupted"]
pub struct Attempt {
    guard: Guard,
    interrupted: Vec<u64>,
    scheduled_ms: Option<u64>,
    is_extra: bool,
    is_marked: bool,
    has_command_output: bool,
}

/// An interrupted run whose outcome is unknown. This value holds the key's lock until the caller
/// resolves the run. If the value is dropped, the key stays in the interrupted state.
#[must_use = "dropping an unresolved run leaves its key interrupted"]
pub struct Undecided {
    guard: Guard,
    attempts: Vec<u64>,
    begin: Box<Begin>,
    requested_at: Boottime,
}

impl Attempt {
    /// Creates the attempt whose start was just recorded, or rolls it back if that fails.
    pub(super) async fn new(
        guard: Guard,
        interrupted: Vec<u64>,
        begin: &Begin,
        is_retry: bool,
    ) -> Result<Self, Error> {
        let rollback = RollbackOnDrop(&guard);
        let scheduled_ms = match &begin.times {
            Some(times) => Some(times.at_stamp_ms),
            None if is_retry && !begin.is_extra => {
                record(&guard).await?.schedule.map(|schedule| schedule.at_stamp_ms)
            }
            None => None,
        };
        guard.hand_to_caller()?;
        std::mem::forget(rollback);
        Ok(Self {
            guard,
            interrupted,
            scheduled_ms,
            is_extra: begin.is_extra,
            is_marked: false,
            has_command_output: false,
        })
    }

    /// Returns the scheduled time of the run, or `None` if it has no schedule. A retry keeps the
    /// time of the interrupted run, even if the call names no schedule.
    #[must_use]
    pub fn scheduled_at(&self) -> Option<SystemTime> {
        self.scheduled_ms.map(|ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms))
    }

    /// Returns a [`Lease`] that other tasks can use to observe the key's lock. It does not keep the
    /// lock held.
    #[must_use]
    pub fn lease(&self) -> Lease {
        self.guard.lease()
    }

    /// Returns the fencing tokens of earlier attempts with unknown outcomes, oldest first. They
    /// belong to the run that is being retried, or to the previous periodic run.
    #[must_use]
    pub fn interrupted(&self) -> &[u64] {
        &self.interrupted
    }

    /// Runs `work` under the key's lock and returns its result. As with [`Guard::run`], the work is
    /// cancelled if the lock is lost. The attempt stays open, so call [`Attempt::done`] next.
    ///
    /// # Errors
    ///
    /// [`Error::Interrupted`] or [`Error::Lost`], as for [`Guard::run`].
    pub async fn run<T, F>(&self, work: impl FnOnce(Lease) -> F) -> Result<T, Error>
    where
        F: Future<Output = T>,
    {
        self.check()?;
        Ok(run::under(&self.guard, work).await?)
    }

    /// Records that the job completed, and stores `result` for later callers. The result is stored
    /// as JSON, which must not exceed 32 KiB. Once the request has started, dropping the future
    /// does not cancel it.
    ///
    /// # Errors
    ///
    /// - [`Error::Lost`] if the lock was already lost. The result is not stored, and the key is
    ///   interrupted.
    /// - [`Error::Unknown`] if no response arrived within `connect_timeout` or before the lock was
    ///   lost. The result may have been stored. The client keeps retrying in the background until
    ///   the lease expires.
    /// - [`Error::NoResult`] if the result cannot be serialized or is too large. The job is
    ///   still recorded as completed, and later callers receive this error too.
    pub async fn done<T: Serialize + ?Sized>(self, result: &T) -> Result<(), Error> {
        self.complete(output_of(result)).await
    }

    /// Like [`Attempt::done`], but stores raw bytes.
    ///
    /// # Errors
    ///
    /// The same errors as [`Attempt::done`].
    pub async fn done_with(self, output: Output) -> Result<(), Error> {
        self.complete(check_len(&output).map(|()| output)).await
    }

    /// Like [`Attempt::done_with`], for the output of a command. An etcd or ZooKeeper backend that
    /// is nearly full records the completion without that output.
    ///
    /// # Errors
    ///
    /// The same errors as [`Attempt::done_with`].
    pub async fn done_with_command_output(mut self, output: Output) -> Result<(), Error> {
        self.has_command_output = true;
        self.done_with(output).await
    }

    /// Like [`Attempt::done_with`], if the work was done outside this attempt or is not needed. The
    /// attempt does not count towards the job's usual duration.
    ///
    /// # Errors
    ///
    /// The same errors as [`Attempt::done_with`].
    pub async fn mark_completed(mut self, output: Output) -> Result<(), Error> {
        self.is_marked = true;
        self.done_with(output).await
    }

    async fn complete(self, output: Result<Output, String>) -> Result<(), Error> {
        // A closing client still holds the lock, but work that saw the loss may have stopped early.
        if self.guard.is_loss_observable() {
            self.check()?;
        }
        let (output, stored) = match output {
            Ok(output) => (output, Ok(())),
            Err(why) => (Output::not_stored(), Err(no_result(self.name(), why))),
        };
        end(self, end_once::End::Done(output.into())).await.and(stored)
    }

    /// Records that this attempt had no effect, which restores the key's previous state.
    ///
    /// # Errors
    ///
    /// The same errors as [`Attempt::done`].
    pub async fn undone(self) -> Result<(), Error> {
        end(self, end_once::End::Undone(true)).await
    }

    /// Records that the job failed and may be partly done. The key enters the interrupted state,
    /// and its record contains the given exit code and output.
    ///
    /// # Errors
    ///
    /// The same errors as [`Attempt::done`].
    pub async fn failed(self, code: i32, output: Output) -> Result<(), Error> {
        let output = Some(output.into());
        end(self, end_once::End::Failed(native::Failed { code, output })).await
    }
}

fn no_result(name: &str, why: String) -> Error {
    Error::NoResult { name: name.to_owned(), why }
}

impl Undecided {
    pub(super) fn new(
        guard: Guard,
        attempts: Vec<u64>,
        begin: Begin,
        requested_at: Boottime,
    ) -> Self {
        Self { guard, attempts, begin: Box::new(begin), requested_at }
    }

    /// Returns the fencing tokens of all attempts with unknown outcomes, oldest first. There are
    /// several if an unresolved run was retried, for example with `lockkeeper once --again`.
    #[must_use]
    pub fn attempts(&self) -> &[u64] {
        &self.attempts
    }

    /// Records that the earlier attempts had no effect, and starts a new attempt.
    ///
    /// # Errors
    ///
    /// The same errors as [`OnceRequest::begin`](crate::OnceRequest::begin).
    pub async fn again(self) -> Result<Attempt, Error> {
        self.begin(begin_once::Again::Settled).await
    }

    /// Records that the interrupted run did complete, and stores its result.
    ///
    /// # Errors
    ///
    /// The same errors as [`Attempt::done`]. After [`Error::NoResult`], however, the run is still
    /// unresolved: this call did no work, so it can be repeated with a result that can be stored.
    pub async fn done<T: Serialize + ?Sized>(self, result: &T) -> Result<(), Error> {
        let output = output_of(result).map_err(|why| no_result(self.name(), why))?;
        // Use `Repeat`, so that the earlier attempts stay unresolved until the result is stored.
        self.begin(begin_once::Again::Repeat).await?.mark_completed(output).await
    }

    /// Records that the earlier attempts had no effect, so that the next caller runs the job.
    ///
    /// # Errors
    ///
    /// The same errors as [`Attempt::done`].
    pub async fn undone(self) -> Result<(), Error> {
        self.begin(begin_once::Again::Settled).await?.undone().await
    }

    async fn begin(self, again: begin_once::Again) -> Result<Attempt, Error> {
        let Self { guard, begin, requested_at, .. } = self;
        let begun = begin.call(&guard, requested_at, again, None).await?;
        match begun.state() {
            begun::State::Now => Attempt::new(guard, begun.attempts, &begin, true).await,
            _ => Err(Error::Unknown {
                message: format!("unexpected response from the server: {begun:?}"),
            }),
        }
    }
}

/// Records the outcome of an attempt, and releases the lock in the same commit or afterwards.
async fn end(attempt: Attempt, end: end_once::End) -> Result<(), Error> {
    let Attempt { guard, is_extra, is_marked, has_command_output, .. } = attempt;
    guard.retain(Worker::Thread)?;
    let settings = &guard.shared_session().settings;
    let (background, timeouts) = (settings.background.clone(), settings.connect_timeout);
    let is_done = matches!(end, end_once::End::Done(_));
    let body = native::EndOnce {
        acquire: guard.number(),
        end: Some(end),
        release: true,
        marked: is_marked,
        command_output: has_command_output,
    };
    let response = background.spawn(async move {
        // This task keeps the guard until the response arrives, even if the caller stops waiting.
        let response = match guard.number_request(request::Body::EndOnce(body)).await {
            Err(Error::Closed) if guard.shared_session().closes_with_last_release() => {
                find_outcome(&guard, is_done).await
            }
            response => response,
        };
        #[cfg(feature = "mutations")]
        let response = match response {
            Err(_) if mutated(Mutation::StoreWhenLost) => Ok(Outcome::Done),
            response => response,
        };
        let response = match response {
            // An extra run is not stored if its key has no record.
            Err(Error::Refused(rejection))
                if is_extra && rejection.code == RefusedCode::NotBegun =>
            {
                Ok(Outcome::Done)
            }
            response => response,
        };
        response.map_err(|error| match error {
            Error::Refused(rejection) if rejection.code == RefusedCode::NotHeld => {
                Error::Lost(match guard.why_lost() {
                    // The loss event has not arrived, so the client knows only of its own release.
                    LossReason::Released => LossReason::Forced,
                    reason => reason,
                })
            }
            // The request was in flight, and may have arrived before the lock was lost.
            Error::Lost(reason) => Error::Unknown {
                message: format!("the lock was lost before a server responded: {reason}"),
            },
            Error::Closed => Error::Unknown {
                message: "the client was closed before a server responded".to_owned(),
            },
            error => error,
        })
    });
    match background.timeout_at(background.now() + timeouts, response).await {
        Ok(Ok(Ok(Outcome::Done | Outcome::Released { .. }))) => Ok(()),
        Ok(Ok(Ok(other))) => Err(Error::Unknown {
            message: format!("unexpected response from the server: {other:?}"),
        }),
        Ok(Ok(Err(error))) => Err(error),
        Ok(Err(_)) => Err(Error::Lost(LossReason::RuntimeEnded)),
        Err(_) => {
            let message = "no server has responded yet; retrying in the background";
            Err(Error::Unknown { message: message.to_owned() })
        }
    }
}

/// Looks for an attempt's outcome in the key's record. The request that carried it has ended the
/// session, unless that had ended before, so no server has its response.
async fn find_outcome(guard: &Guard, is_done: bool) -> Result<Outcome, Error> {
    let pool = ControlPool::default();
    let record = Admin::new(&guard.shared_session().settings, &pool).get_once(guard.name()).await;

    let has_outcome = |run: &PastRun| match is_done {
        true => run.state == OnceState::Done && !run.is_marked,
        false => run.failed.is_some(),
    };
    let mut history = record.iter().flatten().flat_map(|record| &record.history);
    if history.any(|run| run.token == guard.token() && has_outcome(run)) {
        return Ok(Outcome::Done);
    }
    let message = "the session has ended, and the key's record does not show the outcome";
    Err(Error::Unknown { message: message.to_owned() })
}

/// Records in the background that the current attempt, if any, had no effect. The caller must
/// release the lock afterwards.
pub(super) fn roll_back(guard: &Guard) {
    let end = Some(end_once::End::Undone(true));
    let end = native::EndOnce { acquire: guard.number(), end, ..Default::default() };
    guard.post(request::Body::EndOnce(end));
}

impl Deref for Attempt {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        &self.guard
    }
}

impl Deref for Undecided {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        &self.guard
    }
}

impl fmt::Debug for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Attempt({:?}, interrupted {:?})", self.guard, self.interrupted)
    }
}

impl fmt::Debug for Undecided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Undecided({:?}, attempts {:?})", self.guard, self.attempts)
    }
}
