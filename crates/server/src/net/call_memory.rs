//! Applies the client memory limit to HTTP and gRPC calls.
//!
//! A call holds a [`Charge`] for itself, for the requests that it has received, and for the
//! responses that its client has not read.
//!
//! - Calls together use at most 7/8 of the limit, which leaves capacity for the other protocols.
//!   Only the minimum that each connection may always use can exceed this.
//! - A connection may use no more than what remains, so the largest connection is rejected first.
//! - [Urgent](Urgency) calls have a further share of their own, so that a client can keep and
//!   release its locks when other calls have used up the memory.
//! - A request never waits for memory. It is rejected, so it cannot block its connection.
//! - A large response waits for memory. Large responses together use at most half of the limit. One
//!   response that exceeds 1/8 of the limit may be sent in addition, whatever its size.
//! - When memory is short, calls whose clients have stopped reading are evicted, largest first.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::client_memory::ClientMemory;
use super::disconnects::DisconnectLog;

/// Memory counted for each open call: its tasks, channels and HTTP/2 stream state.
const CALL_BYTES: usize = 8 << 10;

/// Memory that the calls of a connection may always use. It is enough to renew leases.
const FREE_BYTES: usize = 64 << 10;

/// Memory that a connection may always use for calls without credentials. It is enough for one
/// login or health check.
const ANONYMOUS_FREE_BYTES: usize = 16 << 10;

/// Maximum memory per connection for calls without credentials.
const ANONYMOUS_BYTES_MAX: usize = 1 << 20;

/// Memory that the urgent calls of a connection may always use. It is enough for a stream of
/// renewals and one release.
const URGENT_FREE_BYTES: usize = 24 << 10;

/// Maximum memory per connection that urgent calls may use beyond the connection's share.
const URGENT_BYTES_MAX: usize = 1 << 20;

/// A response of up to this size is covered by [`CALL_BYTES`] if the call has no other unread data.
const TINY_RESPONSE_BYTES: usize = 2 << 10;

/// Request data of up to this size is always accepted on an open call, so that keep-alives continue
/// when other clients have used up the memory.
const TINY_REQUEST_BYTES: usize = 2 << 10;

/// A response above this size is a large response.
const SMALL_RESPONSE_BYTES: usize = 64 << 10;

/// Unread bytes of a streaming call above which the call produces no further response.
const BACKLOG_BYTES_MAX: usize = 256 << 10;

/// A call may be evicted if its client has read no part of a response for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum interval between two searches for stalled calls.
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

/// The memory is not available.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the connection has used its share of the server's memory; send fewer calls at once, send \
     credentials, or raise `client_bytes_max`"
)]
pub(crate) struct Exhausted;

/// Whether a call is served when its connection has used its share of the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    Normal,
    /// The call renews a lease or releases a lock.
    Urgent,
}

/// The memory used by all calls of one server.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    ledger: Mutex<Ledger>,
    /// Notified when the memory of a large response is released.
    freed: Notify,
    pub(crate) log: DisconnectLog,
}

#[derive(Debug, Default)]
struct Ledger {
    total: Usage,
    /// Bytes of the one response that may exceed the limit.
    oversized: usize,
    connections: BTreeMap<u64, Usage>,
    calls: BTreeMap<u64, CallState>,
    last_id: u64,
    searched_at: Option<Instant>,
}

/// Bytes in use, by kind.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    ordinary: usize,
    large: usize,
    /// The part of `ordinary` that belongs to calls without credentials.
    anonymous: usize,
    /// The part of `ordinary` that belongs to urgent calls.
    urgent: usize,
}

#[derive(Debug)]
struct CallState {
    ordinary: usize,
    is_anonymous: bool,
    /// Bytes of responses that have not been written to the socket.
    unread: usize,
    read_at: Instant,
    signals: Arc<Signals>,
}

#[derive(Debug, Default)]
struct Signals {
    evicted: Notify,
    written: Notify,
    flushed: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Ordinary,
    Large,
    /// The one response that may exceed the limit.
    Oversized,
}

/// The memory account of one connection.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionMemory(Arc<ConnectionAccount>);

#[derive(Debug)]
struct ConnectionAccount {
    memory: Arc<ClientMemory>,
    id: u64,
    /// Orders the responses that wait for memory, so that a release wakes one call per connection.
    queue: tokio::sync::Mutex<()>,
}

/// The memory account of one call.
#[derive(Clone, Debug)]
pub(crate) struct CallMemory(Arc<CallAccount>);

#[derive(Debug)]
struct CallAccount {
    connection: ConnectionMemory,
    id: u64,
    urgency: Urgency,
    signals: Arc<Signals>,
}

/// Memory in use by a call. Dropping it releases the memory.
#[derive(Debug)]
pub(crate) struct Charge {
    call: CallMemory,
    kind: Kind,
    bytes: usize,
}

impl ConnectionMemory {
    pub(crate) fn new(memory: &Arc<ClientMemory>) -> Self {
        let mut ledger = memory.calls.ledger.lock();
        let id = ledger.next_id();
        ledger.connections.insert(id, Usage::default());
        let (memory, queue) = (Arc::clone(memory), tokio::sync::Mutex::default());
        Self(Arc::new(ConnectionAccount { memory, id, queue }))
    }

    /// Opens the account of a call whose headers use `header_bytes`.
    pub(crate) fn open(
        &self,
        header_bytes: usize,
        urgency: Urgency,
    ) -> Result<CallMemory, Exhausted> {
        let signals = Arc::<Signals>::default();
        let state = CallState {
            ordinary: 0,
            is_anonymous: false,
            unread: 0,
            read_at: Instant::now(),
            signals: Arc::clone(&signals),
        };
        let mut ledger = self.0.memory.calls.ledger.lock();
        let id = ledger.next_id();
        ledger.calls.insert(id, state);
        drop(ledger);
        let connection = self.clone();
        let call = CallMemory(Arc::new(CallAccount { connection, id, urgency, signals }));
        call.0.grow(CALL_BYTES + header_bytes)?;
        Ok(call)
    }

    pub(crate) fn log(&self) -> &DisconnectLog {
        &self.0.memory.calls.log
    }
}

impl Drop for ConnectionAccount {
    fn drop(&mut self) {
        self.memory.calls.ledger.lock().connections.remove(&self.id);
    }
}

impl Ledger {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Evicts stalled calls, largest first, until `bytes` will be released.
    fn evict(&mut self, mut bytes: usize) {
        let now = Instant::now();
        if self.searched_at.is_some_and(|at| now < at + EVICTION_INTERVAL) {
            return;
        }
        self.searched_at = Some(now);
        let is_stalled = |call: &&CallState| call.unread > 0 && now >= call.read_at + STALL_TIMEOUT;
        let mut stalled: Vec<_> = self.calls.values().filter(is_stalled).collect();
        stalled.sort_by_key(|call| Reverse(call.unread));
        for call in stalled {
            call.signals.evicted.notify_one();
            bytes = bytes.saturating_sub(call.unread.max(call.ordinary));
            if bytes == 0 {
                return;
            }
        }
    }
}

impl CallAccount {
    fn memory(&self) -> &ClientMemory {
        &self.connection.0.memory
    }

    fn connection_usage(&self, ledger: &Ledger) -> Usage {
        ledger.connections.get(&self.connection.0.id).copied().unwrap_or_default()
    }

    /// Applies `change` to the usage of the server and of this call's connection.
    fn update(&self, ledger: &mut Ledger, change: impl Fn(&mut Usage)) {
        change(&mut ledger.total);
        ledger.connections.entry(self.connection.0.id).and_modify(change);
    }

    /// Records that a charge changed from `before` bytes to `after` bytes.
    fn record(&self, ledger: &mut Ledger, kind: Kind, before: usize, after: usize) {
        let change = |bytes: &mut usize| *bytes = *bytes + after - before;
        match kind {
            Kind::Ordinary => {
                let Some(call) = ledger.calls.get_mut(&self.id) else { return };
                change(&mut call.ordinary);
                if call.is_anonymous {
                    self.update(ledger, |usage| change(&mut usage.anonymous));
                }
                if self.urgency == Urgency::Urgent {
                    self.update(ledger, |usage| change(&mut usage.urgent));
                }
                self.update(ledger, |usage| change(&mut usage.ordinary));
                self.memory().set_call_bytes(ledger.total.ordinary);
            }
            Kind::Large => self.update(ledger, |usage| change(&mut usage.large)),
            Kind::Oversized => return change(&mut ledger.oversized),
        }
        self.memory().take(after.saturating_sub(before));
        if after < before {
            self.memory().release(before - after);
        }
    }

    /// Returns the memory that all calls together may still use.
    fn left(&self) -> usize {
        let memory = self.memory();
        (memory.bytes_max() / 8 * 7).saturating_sub(memory.bytes())
    }

    fn fits_anonymous(&self, ledger: &Ledger, bytes: usize) -> bool {
        let own = self.connection_usage(ledger).anonymous + bytes;
        let left = (self.memory().bytes_max() / 16).saturating_sub(ledger.total.anonymous + bytes);
        own <= left.clamp(ANONYMOUS_FREE_BYTES, ANONYMOUS_BYTES_MAX)
    }

    fn fits_ordinary(&self, ledger: &Ledger, bytes: usize) -> bool {
        let own = self.connection_usage(ledger).ordinary + bytes;
        own <= self.left().saturating_sub(bytes).max(FREE_BYTES)
            || (self.urgency == Urgency::Urgent && self.fits_urgent(ledger, bytes))
    }

    fn fits_urgent(&self, ledger: &Ledger, bytes: usize) -> bool {
        let (memory, own) = (self.memory(), self.connection_usage(ledger).urgent + bytes);
        let left = (memory.bytes_max() / 16 * 15).saturating_sub(memory.bytes() + bytes);
        own <= left.clamp(URGENT_FREE_BYTES, URGENT_BYTES_MAX)
    }

    fn fits_large(&self, ledger: &Ledger, bytes: usize) -> bool {
        let left = (self.memory().bytes_max() / 2).saturating_sub(ledger.total.large);
        let own = self.connection_usage(ledger).large;
        ledger.total.large == 0 || own + bytes <= left.min(self.left())
    }

    fn is_oversized(&self, bytes: usize) -> bool {
        bytes > self.memory().bytes_max() / 8
    }

    fn grow(&self, bytes: usize) -> Result<(), Exhausted> {
        let mut ledger = self.memory().calls.ledger.lock();
        let is_anonymous = ledger.calls.get(&self.id).is_some_and(|call| call.is_anonymous);
        if is_anonymous && !self.fits_anonymous(&ledger, bytes) {
            return Err(Exhausted);
        }
        if !self.fits_ordinary(&ledger, bytes) {
            ledger.evict(self.memory().bytes_max() / 8);
            return Err(Exhausted);
        }
        self.record(&mut ledger, Kind::Ordinary, 0, bytes);
        Ok(())
    }

    /// Chooses how to count a response, or returns `None` if the response has to wait.
    fn response_kind(&self, ledger: &Ledger, bytes: usize) -> Option<Kind> {
        let call = ledger.calls.get(&self.id)?;
        if bytes <= TINY_RESPONSE_BYTES && call.unread == 0 {
            return Some(Kind::Ordinary);
        }
        if call.is_anonymous && !self.fits_anonymous(ledger, bytes) {
            return None;
        }
        if bytes <= SMALL_RESPONSE_BYTES && self.fits_ordinary(ledger, bytes) {
            return Some(Kind::Ordinary);
        }
        if bytes <= self.memory().bytes_max() / 2 && self.fits_large(ledger, bytes) {
            return Some(Kind::Large);
        }
        (self.is_oversized(bytes) && ledger.oversized == 0).then_some(Kind::Oversized)
    }

    fn unread(&self) -> usize {
        self.memory().calls.ledger.lock().calls.get(&self.id).map_or(0, |call| call.unread)
    }
}

impl Drop for CallAccount {
    fn drop(&mut self) {
        let mut ledger = self.memory().calls.ledger.lock();
        let bytes = ledger.calls.get(&self.id).map_or(0, |call| call.ordinary);
        self.record(&mut ledger, Kind::Ordinary, bytes, 0);
        ledger.calls.remove(&self.id);
    }
}

impl CallMemory {
    /// Moves the call into or out of the small allowance for calls without credentials.
    pub(crate) fn set_anonymous(&self, is_anonymous: bool) -> Result<(), Exhausted> {
        let account = &*self.0;
        let mut ledger = account.memory().calls.ledger.lock();
        let call = ledger.calls.get(&account.id).filter(|call| call.is_anonymous != is_anonymous);
        let Some(bytes) = call.map(|call| call.ordinary) else { return Ok(()) };
        if is_anonymous && !account.fits_anonymous(&ledger, bytes) {
            return Err(Exhausted);
        }
        ledger.calls.entry(account.id).and_modify(|call| call.is_anonymous = is_anonymous);
        account.update(&mut ledger, |usage| match is_anonymous {
            true => usage.anonymous += bytes,
            false => usage.anonymous -= bytes,
        });
        Ok(())
    }

    /// Returns a charge of zero bytes, for requests or other state of the call.
    pub(crate) fn charge(&self) -> Charge {
        Charge { call: self.clone(), kind: Kind::Ordinary, bytes: 0 }
    }

    /// Reserves memory for a response if it is available now.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Charge> {
        let account = &*self.0;
        let mut ledger = account.memory().calls.ledger.lock();
        let Some(kind) = account.response_kind(&ledger, bytes) else {
            ledger.evict(bytes.max(account.memory().bytes_max() / 8));
            return None;
        };
        account.record(&mut ledger, kind, 0, bytes);
        Some(Charge { call: self.clone(), kind, bytes })
    }

    /// Waits until memory for a response is available. The caller must not hold a large response
    /// while it waits, because that memory would not be counted.
    pub(crate) async fn reserve(&self, bytes: usize) -> Charge {
        let account = &*self.0;
        // A small response must not queue behind large ones.
        if let Some(charge) = self.try_reserve(bytes) {
            return charge;
        }
        let _turn = match account.is_oversized(bytes) || bytes <= SMALL_RESPONSE_BYTES {
            true => None,
            false => Some(account.connection.0.queue.lock().await),
        };
        loop {
            let freed = account.memory().calls.freed.notified();
            if let Some(charge) = self.try_reserve(bytes) {
                return charge;
            }
            // No event marks the moment at which another call counts as stalled.
            let _ = timeout(EVICTION_INTERVAL, freed).await;
        }
    }

    /// Records that the client has accepted part of a response.
    pub(crate) fn note_progress(&self) {
        let mut ledger = self.0.memory().calls.ledger.lock();
        ledger.calls.entry(self.0.id).and_modify(|call| call.read_at = Instant::now());
    }

    /// Waits until the client has read enough for the call to produce another response.
    pub(crate) async fn writable(&self) {
        loop {
            let written = self.0.signals.written.notified();
            if self.0.unread() <= BACKLOG_BYTES_MAX {
                return;
            }
            written.await;
        }
    }

    /// Waits until all responses have been written to the socket.
    pub(crate) async fn flushed(&self) {
        while self.0.unread() > 0 {
            self.0.signals.flushed.notified().await;
        }
    }

    /// Returns a future that completes when the call must be aborted to release its memory. The
    /// future does not keep the account open.
    pub(crate) fn evicted(&self) -> impl Future<Output = ()> + Send + use<> {
        let signals = Arc::clone(&self.0.signals);
        async move { signals.evicted.notified().await }
    }
}

impl Charge {
    /// Like [`Self::resize`], for the buffer of a call's request data.
    pub(crate) fn resize_request(&mut self, bytes: usize) -> Result<(), Exhausted> {
        if bytes > TINY_REQUEST_BYTES {
            return self.resize(bytes);
        }
        let account = &*self.call.0;
        account.record(&mut account.memory().calls.ledger.lock(), self.kind, self.bytes, bytes);
        self.bytes = bytes;
        Ok(())
    }

    /// Whether this is the reservation for a response that should be encoded as it is sent.
    pub(crate) fn is_oversized(&self) -> bool {
        self.kind != Kind::Ordinary && self.call.0.is_oversized(self.bytes)
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size of a charge that was created by [`CallMemory::charge`].
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), Exhausted> {
        if bytes <= self.bytes {
            self.set(bytes);
        } else {
            self.call.0.grow(bytes - self.bytes)?;
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Moves up to `bytes` into a separate charge.
    pub(crate) fn split(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Self { call: self.call.clone(), kind: self.kind, bytes }
    }

    fn set(&mut self, bytes: usize) {
        if bytes == self.bytes {
            return;
        }
        let calls = &self.call.0.memory().calls;
        self.call.0.record(&mut calls.ledger.lock(), self.kind, self.bytes, bytes);
        if bytes < self.bytes && self.kind != Kind::Ordinary {
            calls.freed.notify_waiters();
        }
        self.bytes = bytes;
    }

    /// Binds the charge to an encoded response. The response counts as unread until the last slice
    /// of the returned bytes is dropped.
    pub(crate) fn attach(mut self, response: Vec<u8>) -> Bytes {
        self.set(response.len());
        let account = &*self.call.0;
        account.memory().calls.ledger.lock().calls.entry(account.id).and_modify(|call| {
            if call.unread == 0 {
                call.read_at = Instant::now();
            }
            call.unread += response.len();
        });
        Bytes::from_owner(Unread { response, charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// A response that has not been written to the socket.
struct Unread {
    response: Vec<u8>,
    charge: Charge,
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        let account = &*self.charge.call.0;
        account.memory().calls.ledger.lock().calls.entry(account.id).and_modify(|call| {
            call.unread -= self.response.len();
            call.read_at = Instant::now();
        });
        account.signals.written.notify_waiters();
        account.signals.flushed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const MIB: usize = 1 << 20;

    fn call(memory: &Arc<ClientMemory>) -> CallMemory {
        ConnectionMemory::new(memory).open(0, Urgency::Normal).unwrap()
    }

    #[test]
    fn largest_connection_is_rejected_while_others_are_served() {
        let memory = Arc::new(ClientMemory::new(8 * MIB));
        let greedy = ConnectionMemory::new(&memory);
        let calls: Vec<_> = std::iter::from_fn(|| greedy.open(0, Urgency::Normal).ok()).collect();
        assert_eq!(calls.len(), 7 * MIB / 2 / CALL_BYTES);
        assert_eq!(call(&memory).charge().resize(MIB), Ok(()));
        drop(calls);
        assert_eq!(memory.bytes(), 0);
    }

    #[test]
    fn calls_without_credentials_do_not_limit_other_calls_of_their_connection() {
        let memory = Arc::<ClientMemory>::default();
        let proxy = ConnectionMemory::new(&memory);
        let anonymous =
            || proxy.open(0, Urgency::Normal).ok().filter(|call| call.set_anonymous(true).is_ok());
        let calls: Vec<_> = std::iter::from_fn(anonymous).collect();
        assert_eq!(calls.len(), ANONYMOUS_BYTES_MAX / CALL_BYTES);
        assert_eq!(calls[0].charge().resize(1), Err(Exhausted));
        assert_eq!(proxy.open(0, Urgency::Normal).unwrap().charge().resize(4 * MIB), Ok(()));
        calls[0].set_anonymous(false).unwrap();
        assert!(anonymous().is_some());
    }

    #[test]
    fn one_response_may_exceed_the_limit_without_blocking_smaller_ones() {
        let memory = Arc::new(ClientMemory::new(8 * MIB));
        let oversized = call(&memory).try_reserve(400 * MIB).unwrap();
        assert!(call(&memory).try_reserve(400 * MIB).is_none());
        assert!(call(&memory).try_reserve(MIB).is_some() && memory.has_capacity());
        drop(oversized);
        assert!(call(&memory).try_reserve(400 * MIB).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_response_evicts_only_the_call_that_is_not_read() {
        let memory = Arc::new(ClientMemory::new(8 * MIB));
        let [stalled, reading, waiting] = [(); 3].map(|()| call(&memory));
        let respond =
            |call: &CallMemory| call.try_reserve(2 * MIB).unwrap().attach(vec![0; 2 * MIB]);
        let (unread, _being_read) = (respond(&stalled), respond(&reading));
        let read = async {
            loop {
                reading.note_progress();
                tokio::time::sleep(STALL_TIMEOUT / 2).await;
            }
        };
        tokio::select! {
            () = stalled.evicted() => drop(unread),
            () = reading.evicted() => panic!("a call that is being read was evicted"),
            _ = waiting.reserve(MIB) => panic!("the limit was exceeded"),
            () = read => {}
        }
        assert!(waiting.reserve(MIB).now_or_never().is_some());
    }

    #[test]
    fn urgent_calls_have_a_bounded_share_when_the_memory_is_used_up() {
        let memory = Arc::new(ClientMemory::new(64 * MIB));
        let busy = ConnectionMemory::new(&memory);
        let open = |urgency| std::iter::from_fn(|| busy.open(0, urgency).ok()).collect::<Vec<_>>();
        let _normal = open(Urgency::Normal);
        assert_eq!(open(Urgency::Urgent).len(), URGENT_BYTES_MAX / CALL_BYTES);
        memory.take(64 * MIB);
        assert_eq!(open(Urgency::Urgent).len(), URGENT_FREE_BYTES / CALL_BYTES);
    }

    #[test]
    fn minimum_shares_of_many_connections_leave_capacity_for_other_protocols() {
        let memory = Arc::new(ClientMemory::new(MIB));
        let calls: Vec<_> = (0..2 * MIB / CALL_BYTES).map(|_| call(&memory)).collect();
        assert_eq!((memory.bytes(), memory.share()), (2 * MIB, MIB / 16));
        let request = memory.reserve(MIB / 16, false).unwrap();
        assert!(!memory.has_capacity());
        drop((calls, request));
        assert_eq!((memory.bytes(), memory.share()), (0, MIB));
    }

    #[test]
    fn open_call_receives_small_requests_when_others_have_used_up_the_memory() {
        let memory = Arc::new(ClientMemory::new(1 << 20));
        let call = ConnectionMemory::new(&memory).open(FREE_BYTES, Urgency::Normal).unwrap();
        memory.take(1 << 20);
        let mut charge = call.charge();
        assert_eq!(charge.resize_request(15), Ok(()));
        assert_eq!(charge.resize_request(TINY_REQUEST_BYTES + 1), Err(Exhausted));
    }
}
