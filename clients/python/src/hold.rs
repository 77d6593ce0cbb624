//! A held lock: a plain guard, an attempt at a run-once job, or an interrupted run.

use std::future::Future;
use std::mem;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::SystemTime;

use lockkeeper::{Attempt, Error, Guard, Lease, LossReason, SessionId, State, Undecided, views};
use pyo3::prelude::*;
use serde_json::value::RawValue;
use tokio::sync::watch;

use crate::call::{Call, Output};
use crate::connection::{Connection, Kept, flush_call};
use crate::error::Details;
use crate::limit::Limit;
use crate::lock;
use crate::process::Local;

/// The value that keeps the lock held, or the reason why there is none.
enum Slot {
    Guard(Arc<Guard>),
    Attempt(Attempt),
    Interrupted(Undecided),
    Ended(Details),
}

/// The part of a hold that exists only in the process that acquired the lock.
struct Live {
    slot: Mutex<Slot>,
    lease: Lease,
    connection: Arc<Connection>,
    /// Whether the holder sees a loss although the session still holds the lock.
    is_reported_closed: watch::Sender<bool>,
    /// After this limit, the holder also sees such a loss.
    limit: Limit,
    /// Whether a check has returned such a loss, so that the work may have stopped early.
    is_stop_seen: AtomicBool,
}

struct Inner {
    live: Local<Live>,
    name: String,
    token: u64,
    session: SessionId,
    run: Run,
}

/// The details of a run-once job.
#[derive(Default)]
struct Run {
    is_interrupted: bool,
    /// The fencing tokens of earlier attempts with unknown outcomes.
    attempts: Vec<u64>,
    /// The scheduled time of an attempt, or the start of an interrupted run.
    time: Option<SystemTime>,
}

#[pyclass(frozen, module = "lockkeeper._native")]
#[derive(Clone)]
pub(crate) struct Hold(Arc<Inner>);

impl Hold {
    pub(crate) fn of_guard(connection: Arc<Connection>, guard: Guard, limit: Limit) -> Self {
        Self::new(connection, guard.lease(), Slot::Guard(Arc::new(guard)), Run::default(), limit)
    }

    pub(crate) fn of_attempt(connection: Arc<Connection>, attempt: Attempt, limit: Limit) -> Self {
        let (attempts, time) = (attempt.interrupted().to_vec(), attempt.scheduled_at());
        let run = Run { is_interrupted: false, attempts, time };
        Self::new(connection, attempt.lease(), Slot::Attempt(attempt), run, limit)
    }

    pub(crate) fn of_interrupted(
        connection: Arc<Connection>,
        undecided: Undecided,
        since: SystemTime,
        limit: Limit,
    ) -> Self {
        let attempts = undecided.attempts().to_vec();
        let run = Run { is_interrupted: true, attempts, time: Some(since) };
        Self::new(connection, Lease::clone(&undecided), Slot::Interrupted(undecided), run, limit)
    }

    fn new(connection: Arc<Connection>, lease: Lease, slot: Slot, run: Run, limit: Limit) -> Self {
        let (name, token, session) = (lease.name().to_owned(), lease.token(), lease.session().id);
        let (slot, is_reported_closed) = (Mutex::new(slot), watch::Sender::new(false));
        let is_stop_seen = AtomicBool::new(false);
        let live = Live { slot, lease, connection, is_reported_closed, limit, is_stop_seen };
        Self(Arc::new(Inner { live: Local::new(live), name, token, session, run }))
    }

    fn live(&self) -> Result<&Live, Details> {
        let forked = || Details::lost(&self.0.name, "forked", "it belongs to the parent process");
        self.0.live.get().ok_or_else(forked)
    }

    pub(crate) fn connection(&self) -> Option<Arc<Connection>> {
        self.0.live.get().map(|live| Arc::clone(&live.connection))
    }

    fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    fn describe(&self, error: Error) -> Details {
        Details::while_holding(&self.0.name, error)
    }

    /// Returns whether the lock is suspended, or why it is no longer held.
    fn status(&self) -> Result<bool, Details> {
        let (is_suspended, live) = (self.status_without_limit()?, self.live()?);
        if live.limit.has_passed() {
            live.is_stop_seen.store(true, Ordering::Relaxed);
            return Err(live.limit.error(&self.0.name));
        }
        Ok(is_suspended)
    }

    fn status_without_limit(&self) -> Result<bool, Details> {
        let live = self.live()?;
        if let Slot::Ended(details) = &*lock(&live.slot) {
            return Err(details.clone());
        }
        match live.lease.state() {
            State::Lost(reason) => Err(self.describe(reason.into())),
            _ if *live.is_reported_closed.borrow() => {
                live.is_stop_seen.store(true, Ordering::Relaxed);
                Err(self.describe(LossReason::Released.into()))
            }
            State::Held => Ok(false),
            State::Suspended { .. } => Ok(true),
        }
    }

    /// Ends the hold, and returns the value that keeps the lock held. If the lock is already lost,
    /// that value is dropped instead.
    fn take(&self) -> Result<Slot, Details> {
        match self.status() {
            Ok(_) => self.take_as(self.released()),
            Err(loss) => self.take_as(loss.clone()).and(Err(loss)),
        }
    }

    /// Like `take`, for recording an outcome. After `close` has reported a loss, the session
    /// still holds the lock until its lease expires, so the library decides.
    fn take_for_outcome(&self) -> Result<Slot, Details> {
        let is_attempt = matches!(*lock(&self.live()?.slot), Slot::Attempt(_));
        if is_attempt { self.take_as(self.released()) } else { self.take() }
    }

    fn take_as(&self, end: Details) -> Result<Slot, Details> {
        let live = self.live()?;
        lock(&live.connection.kept).remove(&self.address());
        Ok(mem::replace(&mut *lock(&live.slot), Slot::Ended(end)))
    }

    fn released(&self) -> Details {
        Details::lost(&self.0.name, "released", "it was released")
    }

    /// Ends the hold with `finish`, which returns `None` if it does not apply to this kind of hold.
    fn end_with<F>(
        &self,
        slot: Result<Slot, Details>,
        finish: impl FnOnce(Slot, Arc<Connection>) -> F + Send + 'static,
    ) -> Call
    where
        F: Future<Output = Option<Result<Output, Error>>> + Send,
    {
        let hold = self.clone();
        let call = Call::new(async move {
            let live = hold.live()?;
            let is_run = !matches!(slot, Ok(Slot::Guard(_)));
            let outcome = finish(slot?, Arc::clone(&live.connection)).await;
            // The library releases a key's lock in the background, after it records the outcome.
            if is_run && matches!(outcome, Some(Ok(Output::None))) {
                live.connection.flush().await;
            }
            if let Some(Err(lost @ Error::Lost(_))) = &outcome {
                *lock(&live.slot) = Slot::Ended(hold.describe(lost.clone()));
            }
            outcome.ok_or_else(wrong_kind)?.map_err(|error| hold.describe(error))
        });
        call.started()
    }

    /// Releases a hold that never reached the caller. An attempt did no work, so it is undone.
    pub(crate) fn roll_back(&self) {
        if let (Ok(Slot::Attempt(attempt)), Ok(live)) = (self.take(), self.live()) {
            let connection = Arc::clone(&live.connection);
            live.connection.background.spawn(async move { (attempt.undone().await, connection) });
        }
    }
}

#[pymethods]
impl Hold {
    #[getter]
    fn name(&self) -> &str {
        &self.0.name
    }

    #[getter]
    fn token(&self) -> u64 {
        self.0.token
    }

    #[getter]
    fn session_id(&self) -> String {
        self.0.session.to_string()
    }

    #[getter]
    fn interrupted(&self) -> bool {
        self.0.run.is_interrupted
    }

    #[getter]
    fn attempts(&self) -> Vec<u64> {
        self.0.run.attempts.clone()
    }

    #[getter]
    fn timestamp(&self) -> Option<f64> {
        Some(self.0.run.time?.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs_f64())
    }

    #[getter]
    fn state(&self) -> &'static str {
        match self.status() {
            Ok(false) => "held",
            Ok(true) => "suspended",
            Err(details) if details.reason == Some("released") => "released",
            Err(_) => "lost",
        }
    }

    /// Whether this process still has to release the hold.
    #[getter]
    fn open(&self) -> bool {
        self.live().is_ok_and(|live| !matches!(*lock(&live.slot), Slot::Ended(_)))
    }

    #[getter]
    fn revoked(&self) -> bool {
        let Ok(live) = self.live() else { return false };
        let revoked = pin!(live.lease.revoked()).poll(&mut Context::from_waker(Waker::noop()));
        match self.status_without_limit() {
            Ok(_) => revoked.is_ready(),
            Err(details) => details.reason == Some("revoked"),
        }
    }

    /// The rest of the lease, which a hold limit does not end.
    #[getter]
    fn remaining(&self) -> f64 {
        let live = self.status_without_limit().and_then(|_| self.live());
        live.map_or(0.0, |live| live.lease.remaining().as_secs_f64())
    }

    /// The TTL of the session, in seconds.
    #[getter]
    fn ttl(&self) -> f64 {
        self.live().map_or(0.0, |live| live.lease.session().ttl.as_secs_f64())
    }

    fn check(&self) -> PyResult<()> {
        Ok(self.status().map(drop)?)
    }

    /// Waits until the lock is lost or released, until it is revoked (if `revocation` is set), or
    /// until its suspension differs from `suspended` (if given). Returns the name of the event.
    fn next_event(&self, suspended: Option<bool>, revocation: bool) -> Call {
        let hold = self.clone();
        Call::new(async move {
            let mut event = "lost";
            if let Ok(live) = hold.status().and_then(|_| hold.live()) {
                event = next_event(live, suspended, revocation).await;
            }
            Ok(Output::Event(match hold.state() {
                end @ ("lost" | "released") => end,
                _ => event,
            }))
        })
    }

    /// Whether the client is closing, so that a leader should step down.
    #[getter]
    fn closing(&self) -> bool {
        self.live().is_ok_and(|live| *live.connection.is_closing.borrow())
    }

    /// Waits until the lock is lost, released or revoked, or `closing` is set. Returns the state.
    fn term_ended(&self) -> Call {
        let hold = self.clone();
        Call::new(async move {
            if let Ok(live) = hold.status().and_then(|_| hold.live()) {
                let mut is_closing = live.connection.is_closing.subscribe();
                tokio::select! {
                    _ = next_event(live, None, true) => {}
                    _ = is_closing.wait_for(|is_closing| *is_closing) => {}
                }
            }
            Ok(Output::Event(hold.state()))
        })
    }

    fn confirm(&self) -> Call {
        let hold = self.clone();
        Call::new(async move {
            hold.status()?;
            let confirmed = hold.live()?.lease.confirm().await;
            hold.status()?;
            confirmed.map(|()| Output::None).map_err(|error| hold.describe(error))
        })
    }

    fn reenter(&self) -> Call {
        let hold = self.clone();
        Call::new(async move {
            hold.status()?;
            let live = hold.live()?;
            let guard = match &*lock(&live.slot) {
                Slot::Guard(guard) => Arc::clone(guard),
                _ => return Err(wrong_kind()),
            };
            let guard = guard.reenter().await.map_err(|error| hold.describe(error))?;
            Ok(Output::Hold(Self::of_guard(Arc::clone(&live.connection), guard, live.limit)))
        })
    }

    /// Releases the lock in the background. An open attempt leaves its key interrupted.
    pub(crate) fn abandon(&self) {
        drop(self.take());
    }

    /// Like `abandon`, but the holder sees a loss instead of its own release.
    fn close(&self) {
        if self.open() {
            let closed = || self.describe(LossReason::Released.into());
            drop(self.take_as(self.status().err().unwrap_or_else(closed)));
        }
    }

    /// Reports a loss to the holder, but keeps the lock on the servers until the hold is ended.
    fn report_closed(&self) {
        if let Ok(live) = self.live() {
            live.is_reported_closed.send_replace(true);
        }
    }

    /// Keeps the lock held until the hold is ended, even if Python drops this object.
    fn keep(&self, release_at_exit: bool) {
        if let Some(connection) = self.connection().filter(|_| self.open()) {
            let kept = Kept { hold: self.clone(), release_at_exit };
            lock(&connection.kept).insert(self.address(), kept);
        }
    }

    fn flush(&self) -> Call {
        flush_call(self.connection())
    }

    fn release(&self) -> Call {
        self.end_with(self.take(), async |slot, _| {
            let Slot::Guard(guard) = slot else { return None };
            Some(match Arc::into_inner(guard) {
                Some(guard) => guard.release().await.map(|_| Output::None),
                // A concurrent `reenter` releases the guard when it finishes.
                None => Ok(Output::None),
            })
        })
    }

    /// Records the completion of a run. Only an attempt can complete without a result.
    fn done(&self, json: Option<String>) -> Call {
        let is_stopped = self.live().is_ok_and(|live| live.is_stop_seen.load(Ordering::Relaxed));
        let slot = if is_stopped { self.take() } else { self.take_for_outcome() };
        self.end_with(slot, async move |slot, _| {
            let result = json.map(RawValue::from_string).transpose().ok()?;
            let done = match slot {
                Slot::Attempt(attempt) => match result {
                    Some(result) => attempt.done(&result).await,
                    None => attempt.done_with(views::Output::not_stored()).await,
                },
                Slot::Interrupted(undecided) => undecided.done(&result?).await,
                Slot::Guard(_) | Slot::Ended(_) => return None,
            };
            Some(done.map(|()| Output::None))
        })
    }

    fn undone(&self) -> Call {
        self.end_with(self.take_for_outcome(), async |slot, _| {
            let undone = match slot {
                Slot::Attempt(attempt) => attempt.undone().await,
                Slot::Interrupted(undecided) => undecided.undone().await,
                Slot::Guard(_) | Slot::Ended(_) => return None,
            };
            Some(undone.map(|()| Output::None))
        })
    }

    fn failed(&self, message: Vec<u8>) -> Call {
        self.end_with(self.take_for_outcome(), async move |slot, _| {
            let Slot::Attempt(attempt) = slot else { return None };
            let output = views::Output { result: Vec::new(), errors: message };
            Some(attempt.failed(1, output).await.map(|()| Output::None))
        })
    }

    fn again(&self) -> Call {
        let limit = self.live().map(|live| live.limit).unwrap_or_default();
        self.end_with(self.take(), async move |slot, connection| {
            let Slot::Interrupted(undecided) = slot else { return None };
            let attempt = undecided.again().await;
            Some(attempt.map(|attempt| Output::Hold(Self::of_attempt(connection, attempt, limit))))
        })
    }
}

async fn next_event(live: &Live, suspended: Option<bool>, revocation: bool) -> &'static str {
    let (lease, mut is_closed) = (&live.lease, live.is_reported_closed.subscribe());
    let mut states = lease.watch_state();
    let has_changed = |state: &State| Some(matches!(state, State::Suspended { .. })) != suspended;
    let changed = async { states.wait_for(has_changed).await.is_ok() };
    tokio::select! {
        biased;
        _ = lease.lost() => "lost",
        _ = is_closed.wait_for(|is_closed| *is_closed) => "lost",
        () = live.limit.passed(&live.connection.background) => "lost",
        () = lease.revoked(), if revocation => "revoked",
        true = changed, if suspended.is_some() => {
            if suspended == Some(true) { "resumed" } else { "suspended" }
        }
    }
}

fn wrong_kind() -> Details {
    Details::new("LK-INTERNAL", "the operation does not apply to this kind of hold")
}
