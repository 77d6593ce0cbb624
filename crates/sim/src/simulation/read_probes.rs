//! Linearizable reads that the simulation starts directly on the servers.
//!
//! Clients soon leave a server that has lost its quorum, and can detect a stale read only if
//! another client has seen newer data. Probes keep reading from every server, and are compared with
//! the latest revision that any server has applied.

use std::sync::Arc;

use parking_lot::Mutex;

use super::MILLI;
use super::process::Machine;
use super::server::Server;
use crate::Nanos;
use crate::checker::Violation;
use crate::rng::Rng;

/// The read probes of one simulation.
pub(super) struct ReadProbes {
    rng: Rng,
    next_at: Nanos,
    interval_max_ms: u64,
    /// The highest revision seen on any server. Servers apply only committed entries.
    committed: u64,
    first_stale_read: Arc<Mutex<Option<String>>>,
}

impl ReadProbes {
    pub(super) fn new(mut rng: Rng) -> Self {
        // Frequent reads share quorum rounds, and infrequent reads start their own.
        let interval_max_ms = *rng.pick(&[100, 500, 2_000]);
        Self { rng, next_at: 0, interval_max_ms, committed: 0, first_stale_read: Arc::default() }
    }

    /// Postpones the next probe until shortly before `at`. A server confirms one batch of reads at
    /// a time, so an earlier probe that is still waiting would block this one.
    pub(super) fn schedule_before(&mut self, at: Nanos) {
        self.next_at = at.saturating_sub(self.rng.between(10, 60) * MILLI);
    }

    /// Starts a read on every server, if the next probe is due.
    pub(super) fn step(&mut self, now: Nanos, servers: &[Server], machines: &[Machine]) {
        if now < self.next_at {
            return;
        }
        self.next_at = now + self.rng.between(1, self.interval_max_ms) * MILLI;
        let nodes = servers.iter().filter_map(Server::handle);
        let revisions = nodes.map(|node| node.query(|state, _| state.revision().0));
        self.committed = revisions.fold(self.committed, u64::max);
        for server in servers {
            let Some(node) = server.handle() else { continue };
            let (id, committed) = (server.node, self.committed);
            let first_stale_read = Arc::clone(&self.first_stale_read);
            machines[server.machine].run(async move {
                let Ok(()) = node.read_index().await else { return };
                let revision = node.query(|state, _| state.revision().0);
                if revision < committed {
                    first_stale_read.lock().get_or_insert(format!(
                        "node {id} served revision {revision} to a read that started at {} ms, \
                         when revision {committed} was already committed",
                        now / MILLI
                    ));
                }
            });
        }
    }

    /// Returns the first stale read, if there was one.
    pub(super) fn finish(self) -> Option<Violation> {
        let message = self.first_stale_read.lock().take()?;
        Some(Violation { checker: "read-probes", message })
    }
}
