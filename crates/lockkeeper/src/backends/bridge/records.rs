//! Reads and writes run-once records. Each record is protected by the lock that has the same name
//! as the record's key.
//!
//! A holder's requests run sequentially, and the lock is released after the last one. Each write
//! atomically checks that the holder's queue entry still exists.
//!
//! Only the completion of a one-time key shares its commit with the release. If the response is
//! lost, that record still shows the outcome. The next holder could overwrite any other outcome.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_wire::native::{self, refused::Code, request::Body as RequestBody, response::Body};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::responses::{error_response, now_ms, rejection};
use super::{Session, Shared};
use crate::backends::once::{Record, Rejection, Verdict, Worker};
use crate::backends::{Backend, BackendError, EntrySpec, Stored, queue};
use crate::views::Mode;

/// The task that handles a lock holder's most recent run-once request.
pub(super) type Newest = Arc<Mutex<Option<JoinHandle<()>>>>;

/// Handles a `BeginOnce` or `EndOnce` request. Returns `None` if the response is sent later.
pub(super) fn handle_request<E: Backend>(
    shared: &Arc<Shared<E>>,
    session: &Arc<Session>,
    id: u64,
    request: RequestBody,
) -> Option<Body> {
    let acquire = match &request {
        RequestBody::BeginOnce(begin)
        | RequestBody::BeginRun(begin)
        | RequestBody::CatchUp(begin)
        | RequestBody::SetSchedule(begin) => begin.acquire,
        RequestBody::EndOnce(end) => end.acquire,
        _ => 0,
    };
    let mut state = session.state.lock();
    let held = state.items.get(&acquire).and_then(|item| Some((item, item.token()?)));
    let Some((item, token)) = held else {
        return Some(rejection(Code::NotHeld, "the session no longer holds the lock"));
    };
    if item.spec.mode != Mode::Exclusive {
        return Some(rejection(Code::ModeConflict, "a run-once job requires an exclusive lock"));
    }
    let (spec, newest) = (item.spec.clone(), Arc::clone(&item.newest));
    let may_release = matches!(&request, RequestBody::EndOnce(end) if end.release)
        && state.items.values().filter(|other| other.spec.number == spec.number).count() == 1
        && item.creation.try_lock().is_ok_and(|creation| !creation.is_doubtful);
    if may_release {
        // The monitor would report the release as a loss.
        item.task.abort();
        // A retransmitted copy would find no queue entry.
        state.in_progress.insert(id);
    }
    drop(state);
    let (shared, session) = (Arc::clone(shared), Arc::clone(session));
    let mut newest = newest.lock();
    let before = newest.take();
    *newest = Some(tokio::spawn(async move {
        if let Some(before) = before {
            let _ = before.await;
        }
        // The previous task may have handled an earlier copy of this request.
        let response = session.state.lock().settled.get(&id).cloned();
        if let Some(response) = response {
            return session.send(id, response);
        }
        if let Some(response) = record(&shared, &spec, token, &request, may_release).await {
            let mut state = session.state.lock();
            if matches!(response, Body::Released(_)) {
                state.remove_item(acquire);
            }
            state.complete(id, response);
        }
    }));
    None
}

/// Applies a run-once request, retrying temporary failures. Returns `None` if the session ends
/// first.
async fn record<E: Backend>(
    shared: &Shared<E>,
    spec: &EntrySpec,
    token: u64,
    request: &RequestBody,
    mut may_release: bool,
) -> Option<Body> {
    let mut entry_names = shared.backend.names(spec);
    // Released clients compare the stored names with the first two znodes of an entry.
    entry_names.truncate(2);
    let (mut is_repeated, mut may_have_released, mut backoff) = (false, false, shared.backoff());
    loop {
        let owner = &spec.metadata.owner;
        let (host, pid) = (&*owner.host, owner.pid);
        let worker = Worker { token, entry_names: &entry_names, host, pid, now_ms: now_ms() };
        let rule = |it| apply(it, request, &worker, is_repeated);
        let releases = std::mem::take(&mut may_release);
        match shared.change(spec, token, releases, rule).await {
            Ok(Some(Ok((_, true)))) => {
                return Some(Body::Released(native::Released { token, remaining: 0 }));
            }
            Ok(Some(Ok((response, false)))) => return Some(response),
            // The first write may have arrived after the latest read.
            Ok(Some(Err((Code::NotHeld, _)))) if may_have_released => may_have_released = false,
            Ok(Some(Err((code, why)))) => {
                return Some(rejection(code, format!("lock {:?}: {why}", spec.lock)));
            }
            Ok(None) => {}
            Err(error) if error.is_transient() && shared.knows(spec.session) => {
                (is_repeated, may_have_released) = (true, may_have_released || releases);
            }
            Err(error) if error.is_transient() || error == BackendError::SessionGone => {
                shared.ended_by_id(spec.session);
                return None;
            }
            Err(why) => return Some(error_response(why)),
        }
        backoff.pause().await;
    }
}

fn apply(
    record: Record,
    request: &RequestBody,
    worker: &Worker<'_>,
    is_repeated: bool,
) -> Result<Verdict<Body>, Rejection> {
    let begun = match request {
        RequestBody::BeginOnce(begin) | RequestBody::BeginRun(begin) => record.begin(begin, worker),
        RequestBody::CatchUp(begin) => record.catch_up(begin, worker),
        RequestBody::SetSchedule(begin) => record.set_schedule(begin, worker),
        RequestBody::EndOnce(end) => {
            return Ok(record.end(end, worker, is_repeated)?.map(|()| Body::Done(native::Done {})));
        }
        _ => Err((Code::BadRequest, "this is not a run-once request".to_owned())),
    };
    Ok(begun?.map(Body::Begun))
}

impl<E: Backend> Shared<E> {
    /// Updates a record while its lock is held. Returns the rule's response and whether the lock
    /// was released, or `None` if the record was modified concurrently.
    async fn change<T>(
        &self,
        spec: &EntrySpec,
        token: u64,
        may_release: bool,
        rule: impl FnOnce(Record) -> Result<Verdict<T>, Rejection>,
    ) -> Result<Option<Result<(T, bool), Rejection>>, BackendError> {
        let stored = self.backend.read(spec.session, &spec.lock).await?;
        let mut record = parse(&spec.lock, &stored)?;
        if let Some(keep_ms) = record.kept_ms()
            && self.backend.has_expired(spec, keep_ms).await?
        {
            record = Record::default();
        }
        let (record, response) = match rule(record) {
            Ok(Verdict::Write(record, response)) => (record, response),
            Ok(Verdict::Unchanged(response)) => return Ok(Some(Ok((response, false)))),
            Err(rejection) => return Ok(Some(Err(rejection))),
        };
        let keep_ms = record.kept_ms();
        let value = (!record.is_empty()).then(|| serde_json::to_vec(&record).unwrap_or_default());
        let next = Stored { value, keep_ms, ..stored };
        let releases = may_release && record.is_final(token);
        if self.backend.write(spec, next, releases).await? {
            return Ok(Some(Ok((response, releases))));
        }
        if self.backend.is_held(spec, token).await? {
            return Ok(None);
        }
        Ok(Some(Err((Code::NotHeld, "the session no longer holds the lock".to_owned()))))
    }

    /// Applies an operator's rule to a record. A temporary session holds the key's lock meanwhile.
    pub(super) async fn change_as_operator(
        &self,
        name: &str,
        rule: impl FnOnce(Record) -> Result<Verdict<()>, Rejection>,
    ) -> Result<Body, BackendError> {
        let session = getrandom::u64().map_err(|why| BackendError::Unreachable(why.to_string()))?;
        match self.backend.open(session, self.ttl.max(E::CAPABILITIES.shortest_lease)).await {
            Err(BackendError::TtlTooLong { max_ms, .. }) => {
                self.backend.open(session, Duration::from_millis(max_ms)).await?;
            }
            opened => opened?,
        }
        let metadata = crate::backends::EntryMetadata { since_ms: now_ms(), ..Default::default() };
        let (lock, mode) = (name.to_owned(), Mode::Exclusive);
        let spec = EntrySpec { session, number: 1, lock, mode, metadata, is_first_use: false };
        let response = self.lock_and_change(&spec, rule).await;
        // If this request fails, the session expires on the backend anyway.
        let _ = self.backend.end(session, &[]).await;
        self.backend.forget(session);
        response
    }

    async fn lock_and_change(
        &self,
        spec: &EntrySpec,
        rule: impl FnOnce(Record) -> Result<Verdict<()>, Rejection>,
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
        Ok(match self.change(spec, token, false, rule).await? {
            Some(Ok(_)) => Body::Done(native::Done {}),
            Some(Err((code, why))) => rejection(code, format!("lock {:?}: {why}", spec.lock)),
            None => rejection(
                Code::Busy,
                format!("lock {:?}: the record was modified concurrently; try again", spec.lock),
            ),
        })
    }
}

pub(super) fn parse(name: &str, stored: &Stored) -> Result<Record, BackendError> {
    let Some(value) = &stored.value else { return Ok(Record::default()) };
    serde_json::from_slice(value).map_err(|why| {
        BackendError::Refused(format!("cannot parse the run-once record of {name:?}: {why}"))
    })
}
