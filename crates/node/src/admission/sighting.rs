//! Tracks a *sighting*, the fact that an old cluster was running, until the log reflects it.
//!
//! The old cluster's clients may hold locks, but only a leader can restart the restore grace
//! period. The old servers may have stopped by then, so a marker preserves the sighting across
//! restarts. For the same reason, another leader may never find them, so a follower requests the
//! leadership. If that fails, as it does for a learner, it notifies the leader. The attempts
//! are limited.

use lockkeeper_core::ClusterId;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};

/// How many times a follower requests the leadership.
pub(super) const TRANSFER_ATTEMPTS: u32 = 5;

/// The work that a sighting requires, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duty {
    StoreMarkers,
    /// Apply all committed entries. Restarts in those entries may precede the sighting.
    CatchUp,
    /// Wait for the grace period to restart, after `attempts` requests for the leadership.
    AwaitRestart {
        attempts: u32,
    },
    RequestLeadership {
        attempts: u32,
    },
    RemoveMarkers {
        has_given_up: bool,
    },
}

/// The outcome of a [`Duty`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Progress {
    Done,
    /// Another server has led for a while, and has not restarted the grace period.
    LeaderIsUnaware,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Sightings {
    clusters: Vec<ClusterId>,
    duty: Option<Duty>,
    /// Changes with the duty, so that work from before a sighting does not count for it.
    number: u64,
}

impl Sightings {
    pub(super) fn duty(&self) -> Option<(u64, Duty)> {
        Some((self.number, self.duty?))
    }

    pub(super) fn clusters(&self) -> &[ClusterId] {
        &self.clusters
    }

    pub(super) fn awaits_catch_up(&self, old: ClusterId) -> bool {
        self.clusters.contains(&old)
            && matches!(self.duty, Some(Duty::StoreMarkers | Duty::CatchUp))
    }

    pub(super) fn add(&mut self, old: ClusterId) {
        if !self.clusters.contains(&old) {
            self.clusters.push(old);
        }
        self.set(Some(Duty::StoreMarkers));
    }

    pub(super) fn grace_suspended(&mut self) {
        let counts = match self.duty {
            Some(Duty::AwaitRestart { .. } | Duty::RequestLeadership { .. }) => true,
            #[cfg(feature = "mutations")]
            Some(Duty::CatchUp) => mutated(Mutation::CountReplayedRestart),
            Some(Duty::StoreMarkers) | None => return,
            Some(_) => false,
        };
        if counts {
            self.set(Some(Duty::RemoveMarkers { has_given_up: false }));
        }
    }

    pub(super) fn advance(&mut self, number: u64, progress: Progress) {
        let Some(duty) = self.duty.filter(|_| number == self.number) else { return };
        let give_up = Duty::RemoveMarkers { has_given_up: true };
        let next = match (duty, progress) {
            (Duty::StoreMarkers, Progress::Done) => Duty::CatchUp,
            (Duty::CatchUp, Progress::Done) => Duty::AwaitRestart { attempts: 0 },
            #[cfg(feature = "mutations")]
            (_, Progress::LeaderIsUnaware) if mutated(Mutation::DropSightingAsFollower) => give_up,
            (Duty::AwaitRestart { attempts: TRANSFER_ATTEMPTS }, Progress::LeaderIsUnaware) => {
                give_up
            }
            (Duty::AwaitRestart { attempts }, Progress::LeaderIsUnaware) => {
                Duty::RequestLeadership { attempts: attempts + 1 }
            }
            (Duty::RequestLeadership { attempts }, Progress::Done) => {
                Duty::AwaitRestart { attempts }
            }
            (Duty::RemoveMarkers { .. }, Progress::Done) => {
                self.clusters.clear();
                return self.set(None);
            }
            _ => return,
        };
        self.set(Some(next));
    }

    fn set(&mut self, duty: Option<Duty>) {
        self.duty = duty;
        self.number += 1;
    }
}
