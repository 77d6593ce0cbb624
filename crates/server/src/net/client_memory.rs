//! Limits the total memory used for clients: incomplete and pending requests, unread responses, and
//! watched paths.
//!
//! Connections are never compared with each other. Each growing connection compares its usage with
//! the remaining budget, so the largest one reaches its limit first, and the per-connection limit
//! shrinks as total usage grows.
//!
//! The first [`CONNECTION_BYTES_FREE`] bytes of each connection are not counted, so short messages
//! need no accounting.
//!
//! HTTP and gRPC calls share the same limit through [`call_memory`](super::call_memory).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

use super::call_memory::Calls;
use super::limits::{CLIENT_BYTES_MAX, CONNECTION_BYTES_FREE, OUTPUT_BYTES_MAX};

/// The memory used for all clients of one server, in bytes.
#[derive(Debug)]
pub(crate) struct ClientMemory {
    bytes: AtomicUsize,
    /// The part of the memory in use that belongs to long requests, in bytes.
    long_bytes: AtomicUsize,
    /// The part of the memory in use that belongs to pending native queries, in bytes.
    query_bytes: AtomicUsize,
    /// The part of the memory in use that calls hold beyond 15/16 of the limit, in bytes. Each
    /// connection's guaranteed minimum can cause this. Other protocols do not wait for it.
    excess_bytes: AtomicUsize,
    bytes_max: usize,
    /// Notified when memory becomes available for responses.
    freed: Notify,
    /// Notified when memory becomes available for a request.
    freed_for_requests: Notify,
    pub(super) calls: Calls,
}

/// Memory reserved for one request. Dropping it frees the memory.
#[derive(Debug)]
pub(crate) struct Reservation {
    memory: Arc<ClientMemory>,
    bytes: usize,
    is_long: bool,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.is_long {
            self.memory.long_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
        self.memory.release(self.bytes);
    }
}

/// Memory reserved for one pending query. Dropping it frees the memory.
#[derive(Debug)]
pub(crate) struct QueryReservation {
    memory: Arc<ClientMemory>,
    bytes: usize,
}

impl Drop for QueryReservation {
    fn drop(&mut self) {
        self.memory.query_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.memory.release(self.bytes);
    }
}

impl ClientMemory {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes: AtomicUsize::new(0),
            long_bytes: AtomicUsize::new(0),
            query_bytes: AtomicUsize::new(0),
            excess_bytes: AtomicUsize::new(0),
            bytes_max,
            freed: Notify::new(),
            freed_for_requests: Notify::new(),
            calls: Calls::default(),
        }
    }

    pub(super) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns the current per-connection memory limit, in bytes.
    pub(crate) fn share(&self) -> usize {
        self.left().clamp(CONNECTION_BYTES_FREE, OUTPUT_BYTES_MAX)
    }

    /// Returns the memory that is available to protocols that do not use calls.
    fn left(&self) -> usize {
        let excess = self.excess_bytes.load(Ordering::Relaxed);
        self.bytes_max.saturating_add(excess).saturating_sub(self.bytes())
    }

    /// Records how much of the memory in use belongs to calls, apart from their large responses.
    pub(super) fn set_call_bytes(&self, bytes: usize) {
        self.excess_bytes.store(bytes.saturating_sub(self.bytes_max / 16 * 15), Ordering::Relaxed);
    }

    /// Records that a connection's memory usage changed from `before` bytes to `after` bytes.
    pub(crate) fn change(&self, before: usize, after: usize) {
        let counted = |bytes: usize| bytes.saturating_sub(CONNECTION_BYTES_FREE);
        let (before, after) = (counted(before), counted(after));
        if after > before {
            self.take(after - before);
        } else if after < before {
            self.release(before - after);
        }
    }

    pub(crate) fn take(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.wake_next();
    }

    /// Returns the memory limit for watched paths. It is half of the total, which leaves capacity
    /// for requests and responses.
    pub(crate) fn watched_bytes_max(&self) -> usize {
        self.bytes_max / 2
    }

    /// Whether memory usage is below the limit.
    pub(crate) fn has_capacity(&self) -> bool {
        self.left() > 0
    }

    /// Reserves memory for a request, or returns `None` if not enough is available. Long requests
    /// may together use a quarter of the limit. A long request may use more than that if it is the
    /// only one.
    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize, is_long: bool) -> Option<Reservation> {
        if !self.has_capacity() {
            return None;
        }
        if is_long {
            let before = self.long_bytes.load(Ordering::Relaxed);
            if before > 0 && before + bytes > self.bytes_max / 4 {
                return None;
            }
            self.long_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        self.take(bytes);
        // Another waiting request may also fit.
        self.wake_next();
        Some(Reservation { memory: Arc::clone(self), bytes, is_long })
    }

    /// Reserves memory for a call that waits for a lock. Such calls leave a quarter of the limit
    /// free, so that holders can still renew and release.
    pub(crate) fn reserve_wait(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        (self.bytes() + bytes <= self.bytes_max / 4 * 3).then(|| self.reserve(bytes, false))?
    }

    /// Reserves memory for a pending query. Queries wait for memory for their responses, so they
    /// may together use only an eighth of the limit. A single query may use more.
    pub(crate) fn reserve_query(self: &Arc<Self>, bytes: usize) -> Option<QueryReservation> {
        let fits = |before: usize| before == 0 || before + bytes <= self.bytes_max / 8;
        let add = |before: usize| fits(before).then_some(before + bytes);
        self.query_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        self.take(bytes);
        Some(QueryReservation { memory: Arc::clone(self), bytes })
    }

    /// Waits until memory may be available for a request.
    pub(crate) async fn freed_for_requests(&self) {
        self.freed_for_requests.notified().await;
    }

    /// Waits until memory may be available for responses. The woken task must then call
    /// [`ClientMemory::wake_next`], even if it used no memory.
    pub(crate) async fn freed(&self) {
        self.freed.notified().await;
    }

    /// Wakes the next waiting task if memory is available.
    pub(crate) fn wake_next(&self) {
        if self.has_capacity() {
            self.freed.notify_one();
            self.freed_for_requests.notify_one();
        }
    }

    /// Returns the number of bytes in use. The free allowance of each connection is not included.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Default for ClientMemory {
    fn default() -> Self {
        Self::new(CLIENT_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_requests_cannot_use_up_the_memory_needed_by_small_requests() {
        let memory = Arc::new(ClientMemory::new(1_000));
        let one = memory.reserve(400, true).expect("a single long request always fits");
        assert!(memory.reserve(10, true).is_none(), "long requests already use over a quarter");
        let short = memory.reserve(700, false).expect("a short request fits");
        assert!(memory.reserve(1, false).is_none());
        drop(one);
        assert_eq!(memory.bytes(), 700);
        let others = [200, 50].map(|bytes| memory.reserve(bytes, true).unwrap());
        assert!(memory.reserve(1, true).is_none());
        drop((short, others));
        assert_eq!(memory.bytes(), 0);
    }

    #[test]
    fn pending_queries_leave_memory_for_their_responses() {
        let memory = Arc::new(ClientMemory::new(8_000));
        let queries: Vec<_> = std::iter::from_fn(|| memory.reserve_query(100)).collect();
        assert_eq!((queries.len(), memory.bytes()), (10, 1_000));
        drop(queries);
        assert!(memory.bytes() == 0 && memory.reserve_query(1_000).is_some());
    }

    #[test]
    fn memory_within_the_per_connection_allowance_is_not_counted_toward_the_limit() {
        let memory = ClientMemory::new(1_000);
        memory.change(0, CONNECTION_BYTES_FREE);
        assert_eq!(memory.bytes(), 0);
        memory.change(CONNECTION_BYTES_FREE, CONNECTION_BYTES_FREE + 7);
        assert_eq!(memory.bytes(), 7);
        memory.change(CONNECTION_BYTES_FREE + 7, 1);
        assert_eq!(memory.bytes(), 0);
    }
}
