//! Queries for the status of locks and run-once records.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_types::once::conversions;
use lockkeeper_wire::native::{self, refused::Code, request::Body as RequestBody, response::Body};
use prost::Message;
use tokio::time::Instant;

use super::responses::{error_response, hold, now_ms, rejection, status, unsupported};
use super::{Shared, operator};
use crate::backends::once::{Record, Rejection};
use crate::backends::{Backend, BackendError, EntrySpec, LockQueue, Stored, queue};

/// How long a failed query is retried if its caller can retry, too. The limit is short because a
/// caller that is near its deadline needs a response within 1 s.
const RETRY_MAX: Duration = Duration::from_millis(600);
/// A listing returns a partial page after this time, well before the client's query times out.
const PAGE_TIME_MAX: Duration = Duration::from_secs(1);
/// The default and maximum number of run-once keys in one response.
const PAGE_KEYS_MAX: usize = 1_000;
/// A listing returns a partial page from this size, so that the last key still fits the response.
const PAGE_BYTES_MAX: usize = native::RESPONSE_BYTES_MAX / 2;

impl<E: Backend> Shared<E> {
    /// Handles a query. `session` is the requesting session, or 0 if there is none.
    pub(super) async fn query(self: &Arc<Self>, session: u64, request: &RequestBody) -> Body {
        let response = match request {
            RequestBody::GetLock(get) => {
                let queue = self.retry_for(RETRY_MAX, || self.read_queue(session, get)).await;
                queue.map(|(queue, listed)| view(get, &queue, &listed))
            }
            RequestBody::ClusterStatus(_) => {
                self.check().await.map(|()| status(E::CAPABILITIES.engine))
            }
            RequestBody::GetOnce(get) => {
                let limit = if session == 0 { RETRY_MAX } else { self.ttl };
                self.retry_for(limit, || self.get_once(session, &get.name)).await
            }
            RequestBody::ListOnces(list) => {
                self.retry_for(RETRY_MAX, || self.list_onces(session, list)).await
            }
            RequestBody::ForgetOnce(forget) => {
                let rule = |found, _| operator::forget(found, forget.if_token);
                self.change_as_operator(&forget.name, rule).await
            }
            RequestBody::ResolveOnce(request) => match conversions::pause_change(request) {
                Some(change) => {
                    let attempt = || self.change_pauses(session, &request.name, change);
                    self.retry_for(self.ttl, attempt).await
                }
                None => self.resolve(session, request).await,
            },
            other => Ok(unsupported::<E>(other)),
        };
        response.unwrap_or_else(error_response)
    }

    /// Returns the record of a completed one-time key, without its lock. After any error, the
    /// request takes the lock, and then retries or reports the error.
    pub(super) async fn replay(
        &self,
        spec: &EntrySpec,
        begin: &native::BeginOnce,
    ) -> Option<native::Once> {
        let read = async || {
            let stored = self.backend.read(spec.session, &spec.lock, true).await.ok()?;
            Record::parse(stored.value.as_deref()).ok()?.replay(&spec.lock, begin, now_ms())
        };
        // A new key, which is the common case, needs no synchronization.
        let record = read().await?;
        if !E::NEEDS_SYNC {
            return Some(record);
        }
        self.backend.sync(spec.session).await.ok()?;
        read().await
    }

    async fn get_once(&self, session: u64, name: &str) -> Result<Body, BackendError> {
        self.backend.sync(session).await?;
        let stored = self.backend.read(session, name, false).await?;
        let record = match parse(&stored) {
            Ok(record) => record,
            Err((code, why)) => return Ok(rejection(code, format!("lock {name:?}: {why}"))),
        };

        let view = match record.is_empty() || is_expired::<E>(&record, &stored) {
            true => self.promised_replay(session, name),
            false => self.once_view(session, name, &record).await?,
        };
        Ok(view.map_or_else(
            || rejection(Code::NotFound, format!("there is no run-once record for {name:?}")),
            Body::Once,
        ))
    }

    /// Returns the record that the session was told to replay, while it holds the key's lock.
    fn promised_replay(&self, session: u64, lock: &str) -> Option<native::Once> {
        let session = self.session(session)?;
        let state = session.state.lock();
        let mut items = state.items.values().filter(|item| item.spec.lock == lock);
        items.find_map(|item| item.replay.as_deref().cloned())
    }

    async fn once_view(
        &self,
        session: u64,
        name: &str,
        record: &Record,
    ) -> Result<Option<native::Once>, BackendError> {
        let mut is_running = false;
        if let Some(names) = record.entry_names() {
            let queue = self.backend.read_queue(session, name, None).await?;
            is_running = queue.entries.iter().any(|entry| entry.names.first() == names.first());
        }
        Ok(record.view(name, is_running, now_ms()))
    }

    async fn list_onces(
        &self,
        session: u64,
        request: &native::ListOnces,
    ) -> Result<Body, BackendError> {
        let page = self.scan(session, request).await?;
        Ok(Body::Onces(native::Onces { filling: self.filling(session).await?, ..page }))
    }

    /// Lists run-once keys in name order, until the page is full or the scan has taken too long.
    async fn scan(
        &self,
        session: u64,
        request: &native::ListOnces,
    ) -> Result<native::Onces, BackendError> {
        let count_max = Some(request.count_max as usize).filter(|count| *count > 0);
        let count_max = count_max.unwrap_or(PAGE_KEYS_MAX).min(PAGE_KEYS_MAX);
        let until = Instant::now() + PAGE_TIME_MAX;
        let (mut list, mut bytes) = (native::Onces::default(), 0);
        let mut after = request.after.clone();

        loop {
            let page = self.backend.records(&request.prefix, &after).await?;
            let count = page.records.len();
            for (scanned, (name, stored)) in (1..).zip(page.records) {
                let mut was_slow = false;
                match parse(&stored) {
                    Ok(record) if request.expired != is_expired::<E>(&record, &stored) => {}
                    Ok(record) => {
                        was_slow = record.entry_names().is_some();
                        if let Some(once) = self.listed(session, request, &name, &record).await? {
                            bytes += once.encoded_len();
                            list.onces.push(once);
                        }
                    }
                    Err(_) => {
                        bytes += name.len();
                        list.damaged.push(name.clone());
                    }
                }
                after = name;

                // Only an unfinished run costs a request, so finish a page of other keys.
                let is_late = (was_slow || scanned == count) && Instant::now() >= until;
                let is_full = list.onces.len() >= count_max || bytes >= PAGE_BYTES_MAX;
                if (is_late || is_full) && (page.has_more || scanned < count) {
                    return Ok(native::Onces { more: true, scanned: after, ..list });
                }
            }
            if !page.has_more {
                return Ok(list);
            }
        }
    }

    /// Returns the form in which a listing shows a record, unless the request excludes it.
    async fn listed(
        &self,
        session: u64,
        request: &native::ListOnces,
        name: &str,
        record: &Record,
    ) -> Result<Option<native::Once>, BackendError> {
        let is_noted = record.is_monitored();
        if request.noted && !is_noted {
            return Ok(None);
        }
        let Some(mut once) = self.once_view(session, name, record).await? else { return Ok(None) };

        once.output = None;
        if let Some(backlog) = &mut once.backlog {
            backlog.failure = None;
        }
        if !(request.history && is_noted) {
            (once.history, once.history_start_stamp_ms, once.backlog) = (Vec::new(), 0, None);
        }
        Ok(Some(once))
    }

    /// Reads the queue, and loads the metadata of the entries that the response will list.
    async fn read_queue(
        &self,
        query_session: u64,
        get: &native::GetLock,
    ) -> Result<(LockQueue, Listed), BackendError> {
        self.backend.sync(query_session).await?;
        let mut queue = self.backend.read_queue(query_session, &get.lock, None).await?;
        let list_max = if get.list_max == 0 { 100 } else { get.list_max as usize };
        let (holds, waits) = queue::holders_and_waiters(&queue.entries);
        let counts = (count(&holds), count(&waits));
        let first = |indices: Vec<usize>| indices.into_iter().take(list_max).collect::<Vec<_>>();
        let (holds, waits) = (first(holds), first(waits));
        self.backend
            .load_details(query_session, &mut queue, &[&holds[..], &waits[..]].concat())
            .await?;
        if !E::SHOWS_TOKENS {
            self.show_own_tokens(query_session, &mut queue);
        }
        Ok((queue, Listed { holds, waits, counts }))
    }

    /// Hides the fencing tokens, except for those that the session has received.
    fn show_own_tokens(&self, session: u64, queue: &mut LockQueue) {
        queue.entries.iter_mut().for_each(|entry| entry.token = 0);
        let Some(session) = self.session(session) else { return };
        for item in session.state.lock().items.values() {
            if let Some(token) = item.token().filter(|_| item.spec.lock == queue.lock)
                && let Some(at) = self.position(queue, &item.spec)
            {
                queue.entries[at].token = token;
            }
        }
    }
}

fn parse(stored: &Stored) -> Result<Record, Rejection> {
    Record::parse(stored.value.as_deref())?.with_pauses(stored.pauses.value.as_deref())
}

/// Whether a query treats a record as absent. It has only this machine's clock to go by.
fn is_expired<E: Backend>(record: &Record, stored: &Stored) -> bool {
    record.kept_ms().is_some_and(|keep_ms| E::seems_expired(stored, keep_ms, now_ms()))
}

/// The indices of the holders and waiters to include in a response, and the total numbers of
/// holders and waiters.
struct Listed {
    holds: Vec<usize>,
    waits: Vec<usize>,
    counts: (u32, u32),
}

fn count(indices: &[usize]) -> u32 {
    u32::try_from(indices.len()).unwrap_or(u32::MAX)
}

fn view(get: &native::GetLock, queue: &LockQueue, listed: &Listed) -> Body {
    let hold = |at: &usize| hold(queue, *at);
    let waiter = |(at, position): (&usize, u32)| {
        let native::Hold { lock, session, mode, since_stamp_ms, held_ms, owner, .. } = hold(at);
        let waited_ms = held_ms;
        let of = native::Waiter { lock, session, mode, since_stamp_ms, ..Default::default() };
        native::Waiter { waited_ms, owner, place: position, ..of }
    };
    Body::Lock(native::Lock {
        same_name: Vec::new(),
        name: get.lock.clone(),
        hold_count: listed.counts.0,
        waiter_count: listed.counts.1,
        holds: listed.holds.iter().map(hold).collect(),
        waiters: listed.waits.iter().zip(1..).map(waiter).collect(),
        kind: native::lock::Kind::Native.into(),
    })
}
