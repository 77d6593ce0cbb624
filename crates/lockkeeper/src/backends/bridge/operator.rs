//! Changes run-once records outside a run: for an operator, and in sweeps of expired records.
//!
//! Each change holds the key's lock, so it cannot affect a run in progress, even if it arrives
//! late.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream;
use lockkeeper_wire::native::resolve_once::Resolution;
use lockkeeper_wire::native::{self, refused::Code, response::Body};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::Shared;
use super::records::{Changed, Found, Holder};
use super::responses::{now_ms, rejection};
use crate::backends::once::{Record, Rejection, Verdict, no_record};
use crate::backends::{Backend, BackendError, EntryMetadata, EntrySpec, queue};
use crate::views::Mode;

/// The number of records that a sweep deletes concurrently.
const SWEEP_WIDTH: usize = 16;
/// How long closing a session waits for its sweep, so that short-lived processes also complete one.
const SWEEP_WAIT_MAX: Duration = Duration::from_millis(500);

/// The sweeps of one session.
#[derive(Default)]
pub(super) struct Sweeps {
    latest: Option<JoinHandle<()>>,
    /// The calls that the backend has not been told of.
    runs: usize,
    /// The number of locks requested so far. Their request numbers count down from the maximum, so
    /// they differ from the client's.
    locks: u64,
}

pub(super) fn forget(found: Found, if_token: u64) -> Result<Verdict<()>, Rejection> {
    match found {
        Found::Kept(record) | Found::Expired(record) => record.forget(if_token),
        Found::Damaged(_) if if_token == 0 => Ok(Verdict::Write(Record::default(), ())),
        Found::Damaged(rejection) => Err(rejection),
    }
}

/// Deletes whatever is stored for a key that counts as absent.
fn delete_if_absent(found: Found) -> Result<Verdict<()>, Rejection> {
    let record = found.current()?;
    match record.is_empty() {
        true => Ok(Verdict::Write(record, ())),
        false => {
            Err((Code::StaleToken, "the record has not expired on the backend's clock".to_owned()))
        }
    }
}

fn exclusive(session: u64, number: u64, lock: String) -> EntrySpec {
    let metadata = EntryMetadata { since_ms: now_ms(), ..Default::default() };
    EntrySpec { session, number, lock, mode: Mode::Exclusive, metadata, is_first_use: true }
}

impl<E: Backend> Shared<E> {
    pub(super) async fn resolve(
        &self,
        session: u64,
        request: &native::ResolveOnce,
    ) -> Result<Body, BackendError> {
        // This request also names keys that have never run, and their locks must stay untouched.
        let is_expired = request.resolution == Some(Resolution::Expired(true));
        if is_expired && self.backend.read(session, &request.name, true).await?.value.is_none() {
            let (code, why) = no_record();
            return Ok(rejection(code, format!("lock {:?}: {why}", request.name)));
        }

        let rule = |found: Found, token| match is_expired {
            true => delete_if_absent(found),
            false => found.current()?.resolve(request, token, now_ms()),
        };
        self.change_as_operator(&request.name, rule).await
    }

    /// Applies an operator's rule to a record. A temporary session holds the key's lock meanwhile,
    /// and the rule receives its fencing token.
    pub(super) async fn change_as_operator(
        &self,
        name: &str,
        rule: impl FnOnce(Found, u64) -> Result<Verdict<()>, Rejection>,
    ) -> Result<Body, BackendError> {
        let session = getrandom::u64().map_err(|why| BackendError::Unreachable(why.to_string()))?;
        match self.backend.open(session, self.ttl.max(E::CAPABILITIES.shortest_lease)).await {
            Err(BackendError::TtlTooLong { max_ms, .. }) => {
                self.backend.open(session, Duration::from_millis(max_ms)).await?;
            }
            opened => opened?,
        }

        let response = self.lock_and_change(&exclusive(session, 1, name.to_owned()), rule).await;

        // If this request fails, the session expires on the backend anyway.
        let _ = self.backend.end(session, &[]).await;
        self.backend.forget(session);
        response
    }

    /// Counts a call of a job, and lets the backend sweep expired records in the background.
    pub(super) fn count_run(self: &Arc<Self>, id: u64, token: u64) {
        let Some(session) = self.session(id).filter(|_| E::KEEPS_EXPIRED) else { return };
        let sweeps = &mut session.state.lock().sweeps;
        sweeps.runs += 1;
        if sweeps.latest.as_ref().is_some_and(|sweep| !sweep.is_finished()) {
            return;
        }

        let (shared, runs) = (Arc::clone(self), std::mem::take(&mut sweeps.runs));
        sweeps.latest = Some(tokio::spawn(async move {
            if let Err(error) = shared.sweep(id, runs, token).await {
                tracing::debug!(%error, "cannot sweep expired run-once records");
            }
        }));
    }

    /// Gives the session's sweep some time to finish.
    pub(super) async fn finish_sweep(&self, id: u64) {
        let latest = self.session(id).and_then(|it| it.state.lock().sweeps.latest.take());
        if let Some(latest) = latest {
            let _ = timeout(SWEEP_WAIT_MAX, latest).await;
        }
    }

    async fn sweep(&self, id: u64, runs: usize, seed: u64) -> Result<(), BackendError> {
        // The requests of a sweep renew a ZooKeeper session, even if its client is frozen.
        let until = Instant::now() + self.ttl / 2;
        let names = self.backend.find_expired(id, runs, seed).await?;

        let next_lock = |name| {
            let session = self.session(id).filter(|_| Instant::now() < until)?;
            let state = &mut *session.state.lock();
            state.strays.are_possible = true;
            state.sweeps.locks += 1;
            Some(exclusive(id, u64::MAX - state.sweeps.locks, name))
        };
        let delete = |spec: EntrySpec| async move {
            if let Err(error) = self.lock_and_change(&spec, |it, _| delete_if_absent(it)).await {
                tracing::debug!(%error, key = spec.lock, "cannot delete an expired record");
            }
            if let Err(error) = self.delete(&spec).await {
                tracing::warn!(%error, lock = spec.lock, "cannot release a lock after a sweep");
            }
        };
        let locks = stream::iter(names.into_iter().map_while(next_lock));
        locks.for_each_concurrent(SWEEP_WIDTH, delete).await;
        Ok(())
    }

    async fn lock_and_change(
        &self,
        spec: &EntrySpec,
        rule: impl FnOnce(Found, u64) -> Result<Verdict<()>, Rejection>,
    ) -> Result<Body, BackendError> {
        self.backend.enqueue(spec, false).await?;
        let queue = self.backend.read_queue(spec.session, &spec.lock, Some(spec)).await?;
        let token = match self.position(&queue, spec) {
            Some(at) if queue::is_granted(&queue.entries, at) => {
                self.backend.grant_token(spec, queue, at).await?
            }
            _ => None,
        };
        let Some(token) = token else {
            let why = format!("lock {:?} is held; retry after it is released", spec.lock);
            return Ok(rejection(Code::Busy, why));
        };

        let mut holder = Holder { spec, token, shortened: None, is_ending: false };
        let stored = self.backend.read(spec.session, &spec.lock, false).await?;
        let rule = |found| rule(found, token);
        let (code, why) = match self.change(&mut holder, stored, true, rule).await? {
            Changed::Done { .. } => return Ok(Body::Done(native::Done {})),
            Changed::Rejected(rejection) => rejection,
            Changed::NotWritten => {
                (Code::Busy, "the record was modified concurrently; try again".to_owned())
            }
        };
        Ok(rejection(code, format!("lock {:?}: {why}", spec.lock)))
    }
}
