//! Reads and writes run-once records. Each record is protected by the lock that has the same name
//! as the record's key.
//!
//! A holder's requests run sequentially, and the lock is released after the last one. Each write
//! atomically checks that the holder's queue entry still exists.
//!
//! Of a run's outcomes, only the completion of a one-time key shares its commit with the release.
//! If the response is lost, that record still shows the outcome. The next holder could overwrite
//! any other outcome.

use std::sync::Arc;

use futures_util::future::join;
use lockkeeper_wire::native::begun::State;
use lockkeeper_wire::native::{self, refused::Code, request::Body as RequestBody, response::Body};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::responses::{error_response, now_ms, rejection};
use super::{Session, Shared, space};
use crate::backends::once::{Record, Rejection, Verdict, Worker};
use crate::backends::{Backend, BackendError, EntrySpec, Stored, StoredPauses};
use crate::views::Mode;

/// The task that handles a lock holder's most recent run-once request.
pub(super) type Newest = Arc<Mutex<Option<JoinHandle<Option<Shortened>>>>>;

/// A record that a holder has stored without its large earlier outputs. If the holder's attempt is
/// undone, one of them is the latest again.
pub(super) struct Shortened {
    stored: Vec<u8>,
    whole: Vec<u8>,
}

/// The holder of a key's lock.
pub(super) struct Holder<'a> {
    pub(super) spec: &'a EntrySpec,
    pub(super) token: u64,
    pub(super) shortened: Option<Shortened>,
    /// Whether the request records an outcome, which not even damaged pauses may prevent.
    pub(super) is_ending: bool,
}

/// What is stored for a key.
pub(super) enum Found {
    /// The record, which is empty if there is none.
    Kept(Record),
    Expired(Record),
    Damaged(Rejection),
}

impl Found {
    /// Returns the record that decides whether the job runs.
    pub(super) fn current(self) -> Result<Record, Rejection> {
        match self {
            Self::Kept(record) => Ok(record),
            Self::Expired(_) => Ok(Record::default()),
            Self::Damaged(rejection) => Err(rejection),
        }
    }
}

/// The result of one attempt to change a record.
pub(super) enum Changed<T> {
    Done {
        response: T,
        is_released: bool,
    },
    Rejected(Rejection),
    /// The record has changed since it was read, or the lock is no longer held.
    NotWritten,
}

/// Handles a `BeginOnce` or `EndOnce` request. Returns `None` if the response is sent later.
pub(super) fn handle_request<E: Backend>(
    shared: &Arc<Shared<E>>,
    session: &Arc<Session>,
    id: u64,
    request: RequestBody,
) -> Option<Body> {
    let acquire = acquire_of(&request);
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
        let shortened = match before {
            Some(before) => before.await.ok().flatten(),
            None => None,
        };

        // The previous task may have handled an earlier copy of this request.
        let response = session.state.lock().settled.get(&id).cloned();
        if let Some(response) = response {
            session.send(id, response);
            return shortened;
        }

        let is_ending = matches!(request, RequestBody::EndOnce(_));
        let mut holder = Holder { spec: &spec, token, shortened, is_ending };
        let mut replay = None;
        let response = record(&shared, &mut holder, &request, may_release, &mut replay).await;
        if !is_ending {
            shared.count_run(spec.session, token);
        }
        if let Some(response) = response {
            let mut state = session.state.lock();
            if let Some(item) = state.items.get_mut(&acquire) {
                let is_done = matches!(&response, Body::Begun(it) if it.state() == State::Done);
                item.replay = replay.filter(|_| is_done).map(Box::new);
            }
            if matches!(response, Body::Released(_)) {
                state.remove_item(acquire);
            }
            state.complete(id, response);
        }
        holder.shortened
    }));
    None
}

/// Returns the sequence number of the acquire request whose lock a run-once request needs.
const fn acquire_of(request: &RequestBody) -> u64 {
    match request {
        RequestBody::BeginOnce(begin)
        | RequestBody::BeginRun(begin)
        | RequestBody::CatchUp(begin)
        | RequestBody::SetSchedule(begin) => begin.acquire,
        RequestBody::EndOnce(end) => end.acquire,
        _ => 0,
    }
}

/// Applies a run-once request, retrying temporary failures. Returns `None` if the session ends
/// first. Sets `replay` to the record that the request found, if that record will expire.
async fn record<E: Backend>(
    shared: &Shared<E>,
    holder: &mut Holder<'_>,
    request: &RequestBody,
    mut may_release: bool,
    replay: &mut Option<native::Once>,
) -> Option<Body> {
    let Holder { spec, token, .. } = *holder;
    let reject = |code, why: &str| Some(rejection(code, format!("lock {:?}: {why}", spec.lock)));
    let mut entry_names = shared.backend.names(spec);
    // Released clients compare the stored names with the first two znodes of an entry.
    entry_names.truncate(2);

    let (mut is_repeated, mut may_have_released, mut backoff) = (false, false, shared.backoff());
    loop {
        let owner = &spec.metadata.owner;
        let (host, pid) = (&*owner.host, owner.pid);
        let worker = Worker { token, entry_names: &entry_names, host, pid, now_ms: now_ms() };
        let releases = std::mem::take(&mut may_release);
        may_have_released |= releases;

        let attempt = async {
            let read = shared.backend.read(spec.session, &spec.lock, spec.is_first_use);
            let (stored, shortage) = join(read, shared.shortage(spec.session)).await;
            let rule = |found: Found| {
                let record = found.current()?;
                *replay = record.kept_ms().and_then(|_| record.view(&spec.lock, false, now_ms()));
                apply(record, request, &worker, is_repeated, shortage)
            };
            let changed = shared.change(holder, stored?, releases, rule).await?;
            let is_lost = matches!(changed, Changed::NotWritten)
                && !shared.backend.is_held(spec, token).await?;
            Ok::<_, BackendError>((changed, is_lost))
        };
        match attempt.await {
            Ok((Changed::Done { is_released: true, .. }, _)) => {
                return Some(Body::Released(native::Released { token, remaining: 0 }));
            }
            Ok((Changed::Done { response, .. }, _)) => return Some(response),
            Ok((Changed::Rejected((code, why)), _)) => return reject(code, &why),
            // Another copy of the first write may have arrived after the latest read.
            Ok((Changed::NotWritten, true)) if may_have_released => may_have_released = false,
            Ok((Changed::NotWritten, true)) => {
                return reject(Code::NotHeld, "the session no longer holds the lock");
            }
            Ok((Changed::NotWritten, false)) => {}
            Err(error) if error.is_transient() && shared.knows(spec.session) => {}
            Err(error) if error.is_transient() || error == BackendError::SessionGone => {
                shared.ended_by_id(spec.session);
                return None;
            }
            Err(why) => return Some(error_response(why)),
        }

        is_repeated = true;
        backoff.pause().await;
    }
}

/// `shortage` is the error for a new one-time key, if the backend is short of space.
fn apply(
    record: Record,
    request: &RequestBody,
    worker: &Worker<'_>,
    is_repeated: bool,
    shortage: Option<BackendError>,
) -> Result<Verdict<Body>, Rejection> {
    let begun = match request {
        RequestBody::BeginOnce(begin) | RequestBody::BeginRun(begin) => {
            if let Some(error) = shortage.filter(|_| record.is_new_one_time_key(begin)) {
                return Ok(Verdict::Unchanged(error_response(error)));
            }
            record.begin(begin, worker)
        }
        RequestBody::CatchUp(begin) => record.catch_up(begin, worker),
        RequestBody::SetSchedule(begin) => record.set_schedule(begin, worker),
        RequestBody::EndOnce(end) => {
            let reduced = shortage.map(|_| space::without_output(end));
            let end = reduced.as_ref().unwrap_or(end);
            return Ok(record.end(end, worker, is_repeated)?.map(|()| Body::Done(native::Done {})));
        }
        _ => Err((Code::BadRequest, "this is not a run-once request".to_owned())),
    };
    Ok(begun?.map(Body::Begun))
}

impl<E: Backend> Shared<E> {
    /// Applies a rule to the record `stored`, which `holder` has read. With `may_release`, the
    /// write also releases the lock if it completes a one-time key or deletes an expired record.
    pub(super) async fn change<T>(
        &self,
        holder: &mut Holder<'_>,
        stored: Stored,
        may_release: bool,
        rule: impl FnOnce(Found) -> Result<Verdict<T>, Rejection>,
    ) -> Result<Changed<T>, BackendError> {
        let Holder { spec, token, .. } = *holder;
        let shortened = holder.shortened.as_ref();
        let shortened = shortened.filter(|it| stored.value.as_ref() == Some(&it.stored));
        let value = shortened.map(|it| &it.whole[..]).or(stored.value.as_deref());
        let has_expired = |keep_ms| self.backend.has_expired(spec, &stored, keep_ms);
        let pauses = stored.pauses.value.as_deref().filter(|_| !holder.is_ending);
        let found = match Record::parse(value).and_then(|record| record.with_pauses(pauses)) {
            Ok(record) if record.kept_ms().is_some_and(has_expired) => Found::Expired(record),
            Ok(record) => Found::Kept(record),
            Err(rejection) => Found::Damaged(rejection),
        };
        let was_expired = matches!(found, Found::Expired(_));
        let was_recurring = matches!(&found, Found::Kept(record) if record.is_recurring());

        let (mut record, response) = match rule(found) {
            Ok(Verdict::Write(record, response)) => (record, response),
            Ok(Verdict::Unchanged(response)) => {
                return Ok(Changed::Done { response, is_released: false });
            }
            Err(rejection) => return Ok(Changed::Rejected(rejection)),
        };

        let mut value = record.to_bytes();
        if record.has_large_earlier_output() {
            record.drop_earlier_outputs();
            let whole = std::mem::replace(&mut value, record.to_bytes());
            holder.shortened =
                value.clone().zip(whole).map(|(stored, whole)| Shortened { stored, whole });
        }
        self.space.count(value.as_ref().map_or(0, Vec::len));

        let is_final = record.is_final(token) || (was_expired && record.is_empty());
        let is_released = may_release && is_final;
        let are_kept = was_recurring && record.is_recurring();
        let pauses = StoredPauses { may_change: was_recurring, are_kept, ..stored.pauses };
        let next = Stored { value, keep_ms: record.kept_ms(), pauses, ..stored };
        Ok(match self.backend.write(spec, token, next, is_released).await? {
            true => Changed::Done { response, is_released },
            false => Changed::NotWritten,
        })
    }
}
