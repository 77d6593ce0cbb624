//! Runs work under a lock, and cancels the work if the lock is lost.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use crate::error::{Error, LossReason};
use crate::lock::guard::{Guard, Lease};
use crate::session::lease::State;
use crate::session::shutdown::Worker;

/// The error that is returned when a lock is lost during the work. Another client may have acquired
/// the lock since then.
#[derive(Debug)]
#[non_exhaustive]
pub struct Interrupted<T> {
    /// Why the lock was lost.
    pub reason: LossReason,
    /// The result of the work, if the work completed after the lock was lost. It is `None` if the
    /// work was cancelled.
    pub done: Option<T>,
}

impl<T> From<Interrupted<T>> for Error {
    fn from(interrupted: Interrupted<T>) -> Self {
        let Interrupted { reason, done } = interrupted;
        Self::Interrupted { reason, is_done: done.is_some() }
    }
}

impl Guard {
    /// Runs `work` under the lock and returns its result. The lock is then released in the
    /// background.
    ///
    /// The lease is checked before each poll of the work. If the lock is lost, the work's future is
    /// dropped. If the machine was paused, the work is not polled again until a server confirms the
    /// lease. Blocking code cannot be cancelled, so use [`Guard::run_blocking`] for it.
    ///
    /// Dropping the returned future cancels the work and releases the lock. A web server does this
    /// when its client disconnects. To let the work outlive its caller, use
    /// `tokio::spawn(guard.run(…))`.
    ///
    /// # Errors
    ///
    /// - [`Error::Interrupted`] if the lock was lost during the work, which may be partly or
    ///   completely done.
    /// - [`Error::Lost`] if the lock was lost before the work started.
    pub async fn run<T, F>(self, work: impl FnOnce(Lease) -> F) -> Result<T, Error>
    where
        F: Future<Output = T>,
    {
        self.check()?;
        Ok(self.run_or_interrupt(work).await?)
    }

    /// Like [`Guard::run`], but for fallible work. Lock errors are converted to the work's error
    /// type.
    ///
    /// ```no_run
    /// # async fn charge(token: u64) -> Result<u64, std::io::Error> { Ok(token) }
    /// # async fn example(guard: lockkeeper::Guard) -> Result<(), Box<dyn std::error::Error>> {
    /// let id = guard
    ///     .try_run(async |lease| {
    ///         let id = charge(lease.token()).await?;
    ///         Ok::<_, Box<dyn std::error::Error>>(id)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The error of the work, or an error of [`Guard::run`].
    pub async fn try_run<T, E, F>(self, work: impl FnOnce(Lease) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.run(work).await?
    }

    /// Like [`Guard::run`], but preserves the result of work that completes after the lock is lost.
    /// Use this if the result cannot be recovered, such as the ID of a completed payment.
    ///
    /// # Errors
    ///
    /// [`Interrupted`] if the lock was lost.
    pub async fn run_or_interrupt<T, F>(
        self,
        work: impl FnOnce(Lease) -> F,
    ) -> Result<T, Interrupted<T>>
    where
        F: Future<Output = T>,
    {
        under(&self, work).await
    }

    /// Runs blocking work on tokio's blocking thread pool.
    ///
    /// The lock stays held until the work returns, even if the returned future is dropped. Blocking
    /// work cannot be cancelled, so it should call [`Lease::check`] periodically.
    ///
    /// # Errors
    ///
    /// The same errors as [`Guard::run`].
    ///
    /// # Panics
    ///
    /// Panics if the work panics, or if called outside a tokio runtime.
    pub async fn run_blocking<T: Send + 'static>(
        self,
        work: impl FnOnce(&Lease) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.retain(Worker::Thread)?;
        let blocking = tokio::task::spawn_blocking(move || {
            // The lock may have been lost while the work waited for a thread.
            self.check()?;
            let done = work(&self);
            match self.state() {
                State::Held | State::Suspended { .. } => Ok(done),
                State::Lost(reason) => Err(Interrupted { reason, done: Some(done) }.into()),
            }
        });
        match blocking.await {
            Ok(done) => done,
            Err(panicked) => match panicked.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The runtime shut down before the work started.
                Err(_) => Err(Error::Lost(LossReason::Released)),
            },
        }
    }
}

/// Runs `work` while the lock is held. Does not release the lock.
pub(crate) async fn under<T, F>(
    guard: &Guard,
    work: impl FnOnce(Lease) -> F,
) -> Result<T, Interrupted<T>>
where
    F: Future<Output = T>,
{
    let worker = Worker::current_task().await;
    guard.retain(worker).map_err(|reason| Interrupted { reason, done: None })?;
    let lease: &Lease = guard;
    // The closure is part of the work, so it is called only after the checks below.
    let mut work = pin!(async { work(lease.clone()).await });
    let mut lost = pin!(lease.lost());
    let done = poll_fn(|cx| {
        // Check the deadline first, so that the work is not polled after a long pause.
        if let State::Lost(reason) = lease.state() {
            return Poll::Ready(Err(Interrupted { reason, done: None }));
        }
        if let Poll::Ready(reason) = lost.as_mut().poll(cx) {
            return Poll::Ready(Err(Interrupted { reason, done: None }));
        }
        // After a detected pause, wait for a confirmed heartbeat. The resulting state change wakes
        // this task.
        if lease.is_pause_suspected() {
            return Poll::Pending;
        }
        work.as_mut().poll(cx).map(Ok)
    });
    let done = done.await?;
    match lease.state() {
        // The work finished before the lease deadline.
        State::Held | State::Suspended { .. } => Ok(done),
        State::Lost(reason) => Err(Interrupted { reason, done: Some(done) }),
    }
}
