//! Counts and limits connections, in total and per remote address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::limits::HEALTH_CONNECTIONS_MAX;

/// Counts a server's open connections and enforces the connection limit.
#[derive(Debug)]
pub(crate) struct Connections {
    open: watch::Sender<usize>,
    max: usize,
    admitted: AtomicU64,
    rejected: AtomicU64,
    /// Number of connections admitted above the limit for health checks.
    health_checks: AtomicUsize,
    /// Whether the warning about the connection limit has been logged. The flag is cleared once 10%
    /// of the connection slots are free.
    is_full_logged: AtomicBool,
}

/// An admitted connection. Dropping it frees the connection slot.
#[derive(Debug)]
pub(crate) struct Admission {
    connections: Arc<Connections>,
    /// The connection's slot in the per-address limit, if that limit applies.
    address_slot: Option<AddressSlot>,
    /// Whether the connection was admitted above the limit, for health checks only.
    is_health_check: bool,
}

impl Admission {
    /// Attaches a per-address slot to this connection.
    pub(crate) fn with(mut self, address_slot: AddressSlot) -> Self {
        self.address_slot = Some(address_slot);
        self
    }

    /// Whether this is a health check connection, which has shorter timeouts.
    pub(crate) fn is_health_check(&self) -> bool {
        self.is_health_check
    }
}

/// Counts and limits connections by remote address.
#[derive(Clone, Debug)]
pub(crate) struct AddressLimit {
    /// The name of the setting that configures the limit.
    setting: &'static str,
    /// Maximum number of connections per address, or 0 for no limit.
    max: usize,
    open: Arc<Mutex<HashMap<IpAddr, usize>>>,
}

/// A slot in the per-address connection limit. Dropping it frees the slot.
#[derive(Debug)]
pub(crate) struct AddressSlot {
    address: IpAddr,
    of: AddressLimit,
}

impl AddressLimit {
    pub(crate) fn new(setting: &'static str, max: usize) -> Self {
        Self { setting, max, open: Arc::default() }
    }

    /// Admits a connection from `address`. Returns `None` if that address has reached its limit.
    pub(crate) fn admit(&self, address: IpAddr) -> Option<AddressSlot> {
        let address = address.to_canonical();
        let mut open = self.open.lock();
        let count = open.entry(address).or_default();
        if self.max > 0 && *count >= self.max {
            let Self { setting, max, .. } = self;
            tracing::warn!(%address, max,
                "connection rejected: the client address has reached the `{setting}` limit");
            return None;
        }
        *count += 1;
        Some(AddressSlot { address, of: self.clone() })
    }
}

impl Drop for AddressSlot {
    fn drop(&mut self) {
        let mut open = self.of.open.lock();
        if let Some(count) = open.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.address);
            }
        }
    }
}

impl Connections {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            open: watch::Sender::new(0),
            max,
            admitted: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            health_checks: AtomicUsize::new(0),
            is_full_logged: AtomicBool::new(false),
        }
    }

    /// Admits a connection. Returns `None` if the connection limit has been reached.
    pub(crate) fn admit(self: &Arc<Self>) -> Option<Admission> {
        let has_capacity = self.open.send_if_modified(|count| {
            let has_capacity = *count < self.max;
            *count += usize::from(has_capacity);
            has_capacity
        });
        if has_capacity {
            self.admitted.fetch_add(1, Ordering::Relaxed);
        } else if !self.is_full_logged.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                connections_max = self.max,
                "connection limit reached: rejecting new connections"
            );
        }
        has_capacity.then(|| self.admission(false))
    }

    /// Admits a health check connection above the limit, so that a full server is not reported as
    /// down.
    pub(crate) fn admit_health_check(self: &Arc<Self>) -> Option<Admission> {
        let one_more = |count| (count < HEALTH_CONNECTIONS_MAX).then_some(count + 1);
        let taken = self.health_checks.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more);
        taken.is_ok().then(|| self.admission(true))
    }

    fn admission(self: &Arc<Self>, is_health_check: bool) -> Admission {
        Admission { connections: Arc::clone(self), address_slot: None, is_health_check }
    }

    /// Counts a rejected connection.
    pub(crate) fn rejected(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the connection limit.
    pub(crate) fn max(&self) -> usize {
        self.max
    }

    /// Returns a receiver that tracks the number of open connections.
    pub(crate) fn watch(&self) -> watch::Receiver<usize> {
        self.open.subscribe()
    }

    /// The number of open connections.
    pub(crate) fn open_count(&self) -> usize {
        *self.open.borrow()
    }

    /// Returns the number of connections accepted since the server started.
    pub(crate) fn admitted_count(&self) -> u64 {
        self.admitted.load(Ordering::Relaxed)
    }

    /// Returns the number of connections rejected since the server started.
    pub(crate) fn rejected_count(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let Connections { open, health_checks, is_full_logged, max, .. } = &*self.connections;
        if self.is_health_check {
            health_checks.fetch_sub(1, Ordering::Relaxed);
            return;
        }
        open.send_modify(|count| *count -= 1);
        // Do not repeat the warning while connections churn near the limit.
        if *open.borrow() < max - max / 10 {
            is_full_logged.store(false, Ordering::Relaxed);
        }
    }
}
