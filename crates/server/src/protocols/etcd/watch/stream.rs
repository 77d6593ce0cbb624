//! An etcd watch stream. It reads the key history at the client's pace, so few events are queued
//! and another server can resume from the same revision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{KeyRange, Right};
use lockkeeper_wire::etcd::watch_create_request::FilterType;
use lockkeeper_wire::etcd::{self as wire, watch_request::RequestUnion};
use prost::Message;
use tokio::task::{consume_budget, yield_now};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::Status;

use super::wakeups::Inbox;
use super::watcher::Watcher;
use crate::net::call_memory::Charge;
use crate::protocols::etcd::auth::permissions::Need;
use crate::protocols::etcd::transport::call::{Call, Disconnected, Requests, Responses};

/// Response size in bytes above which a response is split, if the watch enables fragmentation.
const FRAGMENT_BYTES: usize = 2 << 20;

/// Maximum watchers per stream.
const WATCHERS_MAX: usize = 100_000;

/// The watch ID in responses that do not belong to a specific watcher.
const NO_WATCHER: i64 = -1;

/// Memory counted per watcher, in bytes, in addition to its request.
const WATCHER_BYTES: usize = 512;

struct WatchStream {
    call: Call,
    responses: Responses<wire::WatchResponse>,
    watchers: BTreeMap<i64, Watcher>,
    /// The watchers that may have unsent events. All other watchers are parked until their keys
    /// change.
    behind: BTreeSet<i64>,
    inbox: Arc<Inbox>,
    next_id: i64,
}

pub(crate) async fn serve(
    call: Call,
    requests: Requests<wire::WatchRequest>,
    responses: Responses<wire::WatchResponse>,
) {
    let (watchers, behind, inbox, next_id) = Default::default();
    // The only error is that the client disconnected.
    let _ = WatchStream { call, responses, watchers, behind, inbox, next_id }.serve(requests).await;
}

impl WatchStream {
    async fn serve(
        mut self,
        mut requests: Requests<wire::WatchRequest>,
    ) -> Result<(), Disconnected> {
        let every = self.call.etcd.settings.progress_interval;
        let mut progress = interval_at(Instant::now() + every, every);
        progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut access_changes = self.call.etcd.node.access_changes();
        let mut is_open = true;
        loop {
            let behind = std::mem::take(&mut self.behind);
            self.advance(behind, i64::MAX).await?;
            let is_behind = !self.behind.is_empty();
            tokio::select! {
                biased;
                request = requests.next(), if is_open => match request {
                    Some(request) => self.take(request).await?,
                    // The client half-closed the stream. Its watchers stay active.
                    None => is_open = false,
                },
                _ = progress.tick() => self.send_progress().await?,
                woken = self.inbox.woken() => self.behind.extend(woken),
                // Each watcher is authorized again when it advances.
                Ok(()) = access_changes.changed() => self.behind.extend(self.watchers.keys()),
                () = yield_now(), if is_behind => {}
            }
        }
    }

    async fn take(&mut self, request: wire::WatchRequest) -> Result<(), Disconnected> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
            Some(RequestUnion::CancelRequest(wire::WatchCancelRequest { watch_id })) => {
                if self.watchers.remove(&watch_id).is_none() {
                    return Ok(());
                }
                let header = self.call.header_now();
                self.respond(wire::WatchResponse {
                    header,
                    watch_id,
                    canceled: true,
                    ..Default::default()
                })
                .await
            }
            Some(RequestUnion::ProgressRequest(_)) => self.send_progress_for_all().await,
            None => Ok(()),
        }
    }

    async fn create(&mut self, mut create: wire::WatchCreateRequest) -> Result<(), Disconnected> {
        if create.key.is_empty() {
            create.key = Bytes::from_static(b"\0");
        }
        let revision = self.call.local_keys().revision();
        let created = wire::WatchResponse {
            header: self.call.header(revision),
            created: true,
            ..Default::default()
        };
        // Copy the keys, so that the watcher does not retain the whole request buffer.
        create.key = Bytes::copy_from_slice(&create.key);
        create.range_end = Bytes::copy_from_slice(&create.range_end);
        // Filters are matched against every event, so repeated and unknown ones are removed.
        let known = [FilterType::Noput, FilterType::Nodelete].map(i32::from);
        create.filters = known.into_iter().filter(|it| create.filters.contains(it)).collect();
        let mut charge = self.call.memory.charge();
        let bytes = WATCHER_BYTES + create.encoded_len();
        let checked = self.check(&create);
        let checked = checked.and_then(|()| charge.resize(bytes).map_err(|it| it.to_string()));
        if let Err(cancel_reason) = checked {
            let canceled = true;
            let watch_id = NO_WATCHER;
            let refused = wire::WatchResponse { watch_id, canceled, cancel_reason, ..created };
            return self.respond(refused).await;
        }
        let id = match create.watch_id {
            0 => {
                while self.watchers.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            id => id,
        };
        self.respond(wire::WatchResponse { watch_id: id, ..created }).await?;
        let next = if create.start_revision == 0 { revision + 1 } else { create.start_revision };
        #[cfg(feature = "mutations")]
        let next = next + i64::from(mutated(Mutation::SkipFirstRevision));
        self.watchers.insert(id, Watcher::new(create, next, charge));
        self.behind.insert(id);
        Ok(())
    }

    /// Validates a request to create a watcher.
    fn check(&self, create: &wire::WatchCreateRequest) -> Result<(), String> {
        if create.start_revision < 0 {
            return Err("etcdserver: mvcc: required revision has been compacted".to_owned());
        }
        let range = KeyRange { start: &create.key, end: &create.range_end };
        self.call.authorize(&Need::Read(range)).map_err(|status| cancel_reason(&status))?;
        if self.watchers.len() >= WATCHERS_MAX {
            return Err(format!("this stream has reached its limit of {WATCHERS_MAX} watchers"));
        }
        let has_end = !range.is_one() && range.end != KeyRange::OPEN;
        if has_end && range.start >= range.end {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        if create.watch_id != 0 && self.watchers.contains_key(&create.watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        }
        Ok(())
    }

    /// Sends the next batch of events for each of the given watchers, up to revision `last`.
    async fn advance(
        &mut self,
        ids: impl IntoIterator<Item = i64>,
        last: i64,
    ) -> Result<(), Disconnected> {
        for id in ids {
            self.advance_one(id, last).await?;
            consume_budget().await;
        }
        Ok(())
    }

    /// Sends the next batch of one watcher. If no memory is available for the batch, it is
    /// discarded and read from the history again once memory has been reserved.
    async fn advance_one(&mut self, id: i64, last: i64) -> Result<(), Disconnected> {
        let mut reserved: Option<Charge> = None;
        loop {
            self.call.memory.writable().await;
            let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
            watcher.resume();
            let next = watcher.next;
            let mut responses = match self.next_responses(id, last, false) {
                Some(responses) => responses,
                None => self.scan_in_turn(id, last).await,
            };
            let Some(final_part) = responses.pop() else { return Ok(()) };
            let Some(watcher) = self.watchers.get_mut(&id) else {
                // The response cancels the watcher.
                return self.respond(final_part).await;
            };
            let size =
                responses.iter().chain([&final_part]).map(|it| self.responses.size(it)).sum();
            let charge = reserved.take().filter(|charge| size / 2 <= charge.bytes());
            if let Some(mut charge) = charge.or_else(|| self.call.memory.try_reserve(size)) {
                for part in responses {
                    let charge = charge.split(self.responses.size(&part));
                    self.responses.send_reserved(part, charge).await?;
                }
                return self.responses.send_reserved(final_part, charge).await;
            }
            watcher.resume();
            watcher.next = next;
            drop((responses, final_part));
            reserved = Some(self.call.memory.reserve(size).await);
        }
    }

    /// Runs a long scan for a watcher. A server runs only a few per iteration of its event loop,
    /// so that any number of lagging watchers cannot delay Raft messages and renewals.
    async fn scan_in_turn(&mut self, watch_id: i64, last: i64) -> Vec<wire::WatchResponse> {
        let etcd = Arc::clone(&self.call.etcd);
        let _turn = etcd.work_limits.watch_scans.acquire().await;
        let responses = self.next_responses(watch_id, last, true);
        yield_now().await;
        responses.unwrap_or_default()
    }

    /// Returns the next responses for a watcher, which contain either events or a cancellation.
    /// Parks the watcher once it has caught up with the key history. Returns `None` if that takes
    /// a long scan and `has_turn` is false.
    fn next_responses(
        &mut self,
        watch_id: i64,
        last: i64,
        has_turn: bool,
    ) -> Option<Vec<wire::WatchResponse>> {
        let Self { call, watchers, behind, inbox, .. } = self;
        let Some(watcher) = watchers.get_mut(&watch_id) else { return Some(Vec::new()) };
        watcher.resume();
        let keys = call.local_keys();
        let revision = keys.revision();
        let response = wire::WatchResponse { watch_id, ..Default::default() };
        let end = match call.still_has(Right::Read, watcher.range()) {
            Err(status) => Some((0, cancel_reason(&status))),
            Ok(()) => (watcher.next < keys.compacted()).then(|| (keys.compacted(), String::new())),
        };
        if let Some((compact_revision, cancel_reason)) = end {
            watchers.remove(&watch_id);
            let (header, canceled) = (call.header(0), true);
            return Some(vec![wire::WatchResponse {
                header,
                canceled,
                compact_revision,
                cancel_reason,
                ..response
            }]);
        }
        let events = watcher.take(&keys, last, has_turn)?;
        match watcher.next <= revision {
            true => _ = behind.insert(watch_id),
            false => watcher.park(&call.etcd.wakeups, inbox, watch_id),
        }
        if events.is_empty() {
            return Some(Vec::new());
        }
        watcher.has_sent_events = true;
        let all = wire::WatchResponse { header: call.header(revision), events, ..response };
        Some(if watcher.wants_fragments() { split(all) } else { vec![all] })
    }

    /// Wakes all watchers whose keys have changed up to the latest revision, and returns that
    /// revision.
    fn looked_up_revision(&self) -> i64 {
        let keys = self.call.local_keys();
        self.call.etcd.wakeups.look_up(&keys);
        keys.revision()
    }

    /// Sends a progress notification to each watcher that requested such notifications and has had
    /// no events since the previous one.
    async fn send_progress(&mut self) -> Result<(), Disconnected> {
        let revision = self.looked_up_revision();
        let mut reported = Vec::new();
        for (id, watcher) in &mut self.watchers {
            let has_sent_events = std::mem::take(&mut watcher.has_sent_events);
            if watcher.wants_progress() && !has_sent_events && watcher.is_up_to(revision) {
                reported.push(*id);
            }
            consume_budget().await;
        }
        for watch_id in reported {
            let header = self.call.header(revision);
            self.respond(wire::WatchResponse { header, watch_id, ..Default::default() }).await?;
        }
        Ok(())
    }

    /// Handles a progress request by sending the revision that all watchers have reached. Sends
    /// nothing if a watcher starts at a future revision.
    async fn send_progress_for_all(&mut self) -> Result<(), Disconnected> {
        let revision = self.looked_up_revision();
        for watcher in self.watchers.values() {
            if watcher.next > revision + 1 {
                return Ok(());
            }
            consume_budget().await;
        }
        // No later event may precede the response, or a reconnecting client would receive it twice.
        loop {
            let mut behind = Vec::new();
            for (id, watcher) in &self.watchers {
                behind.extend((!watcher.is_up_to(revision)).then_some(*id));
                consume_budget().await;
            }
            if behind.is_empty() {
                break;
            }
            self.advance(behind, revision).await?;
            yield_now().await;
        }
        if self.watchers.is_empty() {
            return Ok(());
        }
        let (header, watch_id) = (self.call.header(revision), NO_WATCHER);
        self.respond(wire::WatchResponse { header, watch_id, ..Default::default() }).await
    }

    async fn respond(&self, response: wire::WatchResponse) -> Result<(), Disconnected> {
        self.responses.send(Ok(response)).await
    }
}

/// Formats a status as Go's gRPC library does.
fn cancel_reason(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

/// Splits a large response into fragments at event boundaries.
fn split(all: wire::WatchResponse) -> Vec<wire::WatchResponse> {
    if all.encoded_len() < FRAGMENT_BYTES || all.events.len() < 2 {
        return vec![all];
    }
    let wire::WatchResponse { header, watch_id, events, .. } = all;
    let (mut parts, mut bytes) = (Vec::<wire::WatchResponse>::new(), usize::MAX);
    for event in events {
        let own = event.encoded_len();
        let fits = bytes.saturating_add(own) < FRAGMENT_BYTES;
        match parts.last_mut().filter(|_| fits) {
            Some(last) => last.events.push(event),
            None => {
                bytes = 0;
                let events = vec![event];
                let fragment = true;
                parts.push(wire::WatchResponse {
                    header,
                    watch_id,
                    fragment,
                    events,
                    ..Default::default()
                });
            }
        }
        bytes += own;
    }
    if let Some(last) = parts.last_mut() {
        last.fragment = false;
    }
    parts
}
