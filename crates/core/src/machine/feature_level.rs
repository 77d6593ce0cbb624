//! The cluster feature level, which versions the rules for applying log entries.
//!
//! The level is part of the replicated state. Each entry is therefore applied at the level that was
//! in effect at its position in the log, on every replica and in every replay.
//!
//! To change how an entry is applied, add a level, set [`FeatureLevel::SUPPORTED`] to the new
//! level, and keep the previous behaviour for lower levels. The behaviour of a released level never
//! changes.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::StateMachine;

/// A feature level that this program supports.
///
/// An unsupported level fails to decode. A server therefore stops when it reaches a log entry that
/// sets such a level. If it continued, it would apply later entries differently from its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32")]
pub struct FeatureLevel(u32);

impl FeatureLevel {
    /// The behaviour of releases that predate feature levels.
    pub const BASE: Self = Self(0);
    /// The level from which access rules protect an etcd lease from clients other than its owner.
    pub const LEASE_OWNERSHIP: Self = Self(1);
    /// The level from which quotas can be set, and a rejected znode command no longer
    /// changes the identities of its session.
    pub const QUOTAS: Self = Self(1);
    /// The level from which password hashes are versioned, and a user that was created without a
    /// password can never be given one.
    pub const VERSIONED_PASSWORDS: Self = Self(1);
    /// The level from which [`Command::MoveSession`](crate::Command::MoveSession) is available, and
    /// resuming a session never lowers its TTL.
    pub const CONDITIONAL_RESUME: Self = Self(1);
    /// The level from which an etcd transaction has a [budget](crate::KeyCost), and cannot exceed
    /// the limit of keys per lease.
    pub const KEY_BUDGETS: Self = Self(1);
    /// The level from which withdrawing a right removes the client's queued lock requests, and a
    /// client needs no right to release its own etcd keys, leases and ephemeral znodes.
    pub const WITHDRAWN_RIGHTS: Self = Self(1);
    /// The level from which run-once jobs have calendar schedules, extra runs and a history.
    pub const SCHEDULES: Self = Self(1);
    /// The level from which the Consul API is available.
    pub const CONSUL: Self = Self(1);
    /// The level from which [`Command::Revoke`](crate::Command::Revoke) is available.
    pub const REVOCATION_REASONS: Self = Self(1);
    /// The level from which the run-once records of `etcd://` clients remain when an operator ends
    /// their leases.
    pub const KEPT_RECORDS: Self = Self(1);
    /// The level from which only running attempts reserve space, existing run-once keys have
    /// headroom in a full store, operators can set its limit and resolve interrupted runs, and one
    /// request can change both a job and its lock.
    pub const ONCE_CAPACITY: Self = Self(2);
    /// The level from which a schedule can be stored without a run, missed times can be caught up,
    /// and a job can declare a start delay.
    pub const SCHEDULE_TRACKING: Self = Self(2);
    /// The level from which a restored cluster can retire its old clusters, assumes that an old
    /// cluster that returns has run jobs and issued tokens, and can record keys that it has lost.
    pub const SUCCESSION: Self = Self(3);
    /// The level from which the history shows which runs were marked as completed, and a schedule
    /// change keeps the retention of the key's record.
    pub const JOB_REPAIRS: Self = Self(3);
    /// The level from which the Consul keys `/a` and `a` are one lock.
    pub const CONSUL_LEADING_SLASH: Self = Self(3);
    /// The level from which revoking a session removes its queued lock requests.
    pub const REVOKED_WAITERS: Self = Self(4);
    /// The level from which byte quotas apply to a run that an operator marks as completed.
    pub const CHARGED_RESOLUTIONS: Self = Self(4);
    /// The level from which a client that may only read the metrics cannot open a session.
    pub const METRICS_ONLY: Self = Self(4);
    /// The level from which a run-once record expires only after an explicit retention, and keeps
    /// its failed and missed times until they are repaired.
    pub const LASTING_RECORDS: Self = Self(4);
    /// The level from which one command can end a job, its lock and its session.
    pub const RELEASE_AND_CLOSE: Self = Self(4);
    /// The level from which an early run of an interval counts for its due time, and a call with an
    /// interval cannot remove a schedule.
    pub const STEADY_JOBS: Self = Self(5);
    /// The level from which the smallest total among a semaphore's holders and the request applies.
    pub const SMALLEST_TOTAL: Self = Self(5);
    /// The level from which one command can open a session and execute its first request.
    pub const COMBINED_OPEN: Self = Self(5);
    /// The level from which a follower and the leader together can confirm a read or a renewal.
    pub const PAIR_CONFIRMATION: Self = Self(5);
    /// The lowest level at which this program serves clients. Release 0.5.0 supports it.
    pub const MINIMUM: Self = Self(4);
    /// The highest level that this program supports.
    pub const SUPPORTED: Self = Self(5);

    /// Returns the level as a number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl TryFrom<u32> for FeatureLevel {
    type Error = String;

    fn try_from(level: u32) -> Result<Self, String> {
        if level > Self::SUPPORTED.0 {
            return Err(format!(
                "feature level {level} needs a newer release; this one supports up to level {}",
                Self::SUPPORTED
            ));
        }
        Ok(Self(level))
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl StateMachine {
    /// Returns the feature level under which the next command is applied. It never decreases.
    #[must_use]
    pub fn feature_level(&self) -> FeatureLevel {
        self.feature_level
    }

    pub(super) fn raise_feature_level(&mut self, to: FeatureLevel) {
        self.feature_level = self.feature_level.max(to);
        self.once.set_level(self.feature_level);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{apply, busy_state};
    use crate::{ClusterId, Command, Reply, Stamp};

    fn raised(to: FeatureLevel) -> StateMachine {
        let mut state = busy_state();
        assert_eq!(apply(&mut state, &Command::RaiseFeatureLevel { to }), (Reply::Done, vec![]));
        state
    }

    fn snapshot(state: &StateMachine) -> Vec<u8> {
        let mut bytes = Vec::new();
        state.write_snapshot(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn feature_level_command_never_lowers_the_level_or_changes_the_etcd_revision() {
        let mut state = raised(FeatureLevel::SUPPORTED);
        apply(&mut state, &Command::RaiseFeatureLevel { to: FeatureLevel::BASE });
        assert_eq!(state.feature_level(), FeatureLevel::SUPPORTED);
        assert_eq!(state.keys().revision(), 1);
    }

    #[test]
    fn feature_level_survives_snapshot_and_restore() {
        for (level, has_had_parts, version) in [
            (0, false, 2),
            (0, true, 4),
            (1, false, 5),
            (1, true, 5),
            (2, false, 6),
            (2, true, 6),
            (3, true, 7),
            (4, true, 8),
            (5, true, 9),
        ] {
            let mut state = raised(FeatureLevel(level));
            state.uploads.were_used = has_had_parts;
            let bytes = snapshot(&state);
            assert_eq!(bytes[8], version);
            let read = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
            assert_eq!((read.feature_level().0, read.has_had_parts()), (level, has_had_parts));
            assert_eq!(read.restored(ClusterId(9), None, Stamp(0)).feature_level().0, level);
        }
    }

    #[test]
    fn unsupported_feature_level_is_rejected_in_commands_and_snapshots() {
        let next = FeatureLevel(FeatureLevel::SUPPORTED.0 + 1);
        for (to, is_readable) in [(FeatureLevel::SUPPORTED, true), (next, false)] {
            let mut bytes = Vec::new();
            Command::RaiseFeatureLevel { to }.encode(&mut bytes);
            assert_eq!(Command::decode(&bytes).is_some(), is_readable);
        }
        let error = StateMachine::read_snapshot(&mut &snapshot(&raised(next))[..]).unwrap_err();
        assert!(error.to_string().contains("needs a newer release"), "{error}");
    }
}
