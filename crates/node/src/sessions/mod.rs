//! Session lifetime: heartbeats from clients, their confirmation by the leader, and expiry.

pub(crate) mod cut_off;
pub(crate) mod expiry;
pub(crate) mod heartbeats;
mod leases;
pub(crate) mod readiness;
pub(crate) mod renewals;

use std::sync::Arc;

use tokio::sync::{Notify, watch};

use self::expiry::SessionExpiry;
use self::heartbeats::Heartbeats;
use self::readiness::Readiness;
use self::renewals::Renewals;
use crate::commands::Proposer;
use crate::context::Context;
use crate::raft::consensus::Consensus;

/// Tracks session heartbeats, expiry and node readiness.
pub(crate) struct SessionTracker {
    pub(crate) context: Arc<Context>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) expiry: SessionExpiry,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) renewals: Renewals,
    pub(crate) readiness: watch::Sender<Readiness>,
    /// Whether this node redirects its clients, because other nodes can serve them and it cannot.
    pub(crate) cut_off: watch::Sender<bool>,
    /// Notified when the restore grace period begins or ends.
    pub(crate) restore_grace_changed: Notify,
}

impl SessionTracker {
    pub(crate) fn new(proposer: Arc<Proposer>) -> Self {
        let context = Arc::clone(&proposer.context);
        Self {
            expiry: SessionExpiry::new(context.config.tick),
            context,
            consensus: Arc::clone(&proposer.consensus),
            proposer,
            heartbeats: Heartbeats::default(),
            renewals: Renewals::default(),
            readiness: watch::Sender::default(),
            cut_off: watch::Sender::default(),
            restore_grace_changed: Notify::new(),
        }
    }
}
