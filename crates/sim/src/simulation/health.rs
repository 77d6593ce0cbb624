//! Finds the periods in which a random fault schedule leaves a healthy majority.
//!
//! A majority is healthy if its servers run, their disks have no fault, and the links among them
//! and to the canary have no fault. The other servers may have any fault, even if one of them is
//! the leader. Each further failure may need its own failover, so it starts a new window.

use std::collections::BTreeSet;
use std::time::Duration;

use super::network::MachineId;
use super::process::ProcessState;
use super::{MILLI, NODES_MAX, SECOND, Simulation};
use crate::Nanos;
use crate::checker::progress::Window;
use crate::workload::canary::{Canary, Holder};

/// The canary of a random simulation. Network faults affect it, but process faults do not.
pub(super) const CANARY: Canary = Canary {
    number: 0,
    holders: &[Holder::Busy],
    probe_interval: Duration::from_secs(1),
    has_large_writes: false,
};

/// Covers the slowest failover after a single fault, and the backoffs from earlier faults.
const GAP_MAX: Nanos = 10 * SECOND;

const SAMPLE_INTERVAL: Nanos = 100 * MILLI;

/// The windows of one simulation.
#[derive(Default)]
pub(super) struct Health {
    pub(super) windows: Vec<Window>,
    /// The start of the current window.
    since: Nanos,
    majorities: BTreeSet<Vec<MachineId>>,
    /// For each server, the time by which its delayed disk operations have completed.
    disk_busy_until: [Nanos; NODES_MAX],
}

impl Health {
    /// Ends the current window. It is kept if it is long enough to contain a violation.
    pub(super) fn end_window(&mut self, now: Nanos) {
        let from = std::mem::replace(&mut self.since, now);
        if now - from > GAP_MAX {
            self.windows.push(Window {
                fault: "random-faults",
                from,
                until: now,
                canaries: 1,
                gap_max: GAP_MAX,
                survivors: CANARY.holders,
                recovery: GAP_MAX,
                forbids_elections: false,
            });
        }
    }
}

impl Simulation {
    /// Updates the windows. Must be called in every step.
    pub(super) fn track_health(&mut self) {
        for (server, until) in self.servers.iter().zip(&mut self.health.disk_busy_until) {
            *until = (*until).max(self.now + server.disk.delay().as_nanos() as Nanos);
        }
        if !self.now.is_multiple_of(SAMPLE_INTERVAL) {
            return;
        }
        let majorities = self.healthy_majorities();
        if self.health.majorities.is_empty() || !self.health.majorities.is_subset(&majorities) {
            self.health.end_window(self.now);
        }
        self.health.majorities = majorities;
    }

    /// Servers disagree about the voters during a membership change. A majority therefore consists
    /// of undisputed voters, and must outnumber all other servers that any server lists.
    fn healthy_majorities(&self) -> BTreeSet<Vec<MachineId>> {
        // A server with a full disk rejects new locks by design.
        if self.servers.iter().any(|server| server.disk.has_space_limit()) {
            return BTreeSet::new();
        }
        let views = self.servers.iter().filter_map(|it| Some(it.handle()?.ensemble().members));
        let views: Vec<_> = views.filter(|members| !members.is_empty()).collect();
        let members: BTreeSet<_> = views.iter().flatten().map(|member| member.id).collect();
        let is_voter = |node| {
            members.contains(&node)
                && !self.faults.removed.contains(&node)
                && views.iter().all(|view| view.iter().any(|it| it.id == node && it.is_voter()))
        };
        let mut groups = vec![vec![self.canary]];
        for server in self.servers.iter().filter(|it| is_voter(it.node) && it.handle().is_some()) {
            let id = server.machine;
            if !self.is_responsive(id) {
                continue;
            }
            let reaches = |&other: &MachineId| self.net.is_healthy(id, other);
            let connected = groups.iter().filter(|group| group.iter().all(reaches));
            let larger: Vec<_> = connected.map(|group| [&group[..], &[id]].concat()).collect();
            groups.extend(larger);
        }
        // Each group includes the canary.
        groups.into_iter().filter(|group| group.len() - 1 > members.len() / 2).collect()
    }

    fn is_responsive(&self, server: MachineId) -> bool {
        let is_running = match self.machines[server].condition {
            ProcessState::Running => true,
            // The periodic stalls of an overloaded host are not failures.
            ProcessState::Paused { since, until } => Some(until - since) == self.late,
            ProcessState::Down(_) => false,
        };
        is_running && self.health.disk_busy_until[server] <= self.now
    }
}
