//! Moves the leadership to the fit voter with the highest priority.
//!
//! Elections ignore priorities, so that they do not slow a failover. Instead, the leader hands over
//! once a better voter has been reachable for some time. That time doubles whenever the leadership
//! soon returns. A voter that does not take over goes behind the other better voters.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::{Action, Settings, View};
use crate::{Monotonic, NodeId};

const DELAY_MAX: Duration = Duration::from_secs(600);

/// A reachable voter with a higher priority than the leader.
struct Candidate {
    reconnects: u64,
    stable_since: Monotonic,
    attempts: u32,
}

#[derive(Default)]
pub(super) struct Preference {
    delay: Duration,
    candidates: BTreeMap<NodeId, Candidate>,
    /// A voter with the leader's priority that is closer to the clients.
    faster: Option<NodeId>,
    is_transferring: bool,
    /// Whether an attempt has ended since the latest poll.
    has_attempt_ended: bool,
    /// When an attempt last ended this server's term.
    transferred_at: Option<Monotonic>,
}

impl Preference {
    pub(super) fn new(settings: &Settings) -> Self {
        Self { delay: settings.transfer_delay_min(), ..Self::default() }
    }

    pub(super) const fn delay(&self) -> Duration {
        self.delay
    }

    pub(super) const fn suggest(&mut self, voter: NodeId) {
        self.faster = Some(voter);
    }

    pub(super) const fn transfer_ended(&mut self) {
        self.has_attempt_ended = true;
    }

    pub(super) fn begin_epoch(&mut self, settings: &Settings, now: Monotonic, leads: bool) {
        self.candidates.clear();
        self.faster = None;
        if std::mem::take(&mut self.is_transferring) {
            self.transferred_at = Some(now);
        }
        if leads && let Some(at) = self.transferred_at.take() {
            self.delay = match now.since(at) < DELAY_MAX {
                true => (2 * self.delay).min(DELAY_MAX),
                false => settings.transfer_delay_min(),
            };
        }
    }

    /// Runs only on a leader.
    pub(super) fn poll(
        &mut self,
        settings: &Settings,
        now: Monotonic,
        view: &View,
    ) -> Option<Action> {
        self.is_transferring &= !std::mem::take(&mut self.has_attempt_ended);
        if self.is_transferring {
            return None;
        }
        let voter = self.by_priority(settings, now, view).or_else(|| self.faster.take())?;
        self.is_transferring = true;
        Some(Action::Prefer(voter))
    }

    fn by_priority(&mut self, settings: &Settings, now: Monotonic, view: &View) -> Option<NodeId> {
        let better = view.reachable.iter().filter(|voter| voter.priority > settings.priority);
        self.candidates.retain(|&id, known| {
            better.clone().any(|voter| (voter.id, voter.reconnects) == (id, known.reconnects))
        });
        let rank = |voter: &super::Voter| {
            let new = Candidate { reconnects: voter.reconnects, stable_since: now, attempts: 0 };
            let attempts = self.candidates.entry(voter.id).or_insert(new).attempts;
            (attempts, Reverse(voter.priority), voter.id)
        };
        let (.., id) = better.map(rank).min()?;
        let best = self.candidates.get_mut(&id)?;
        let delay = if settings.is_witness() { settings.timers.election_max } else { self.delay };
        (now.since(best.stable_since) >= delay).then(|| {
            (best.stable_since, best.attempts) = (now, best.attempts.saturating_add(1));
            id
        })
    }
}
