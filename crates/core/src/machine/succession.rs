//! What a restored cluster assumes about the clusters that it replaces.
//!
//! An old cluster that was seen running is assumed to have run jobs and issued fencing tokens until
//! it stopped. The tokens of both clusters follow the wall clock, so the successor's tokens are
//! higher only if its clock is not behind.

use crate::{ClusterId, FeatureLevel, Revision, Silence, Stamp, StateMachine};

impl StateMachine {
    /// Makes a newly restored state retire one of its old clusters, which raises the feature level.
    /// Returns `false` if the state was not restored from `old`.
    #[must_use]
    pub fn retire(&mut self, old: ClusterId) -> bool {
        let is_known = self.old_clusters.iter().any(|known| known.cluster == old);
        if is_known && !self.retires(old) {
            self.raise_feature_level(FeatureLevel::SUCCESSION);
            self.retired_clusters.push(old);
        }
        is_known
    }

    /// Returns whether the servers of `old` must stop permanently.
    #[must_use]
    pub fn retires(&self, old: ClusterId) -> bool {
        self.retired_clusters.contains(&old)
    }

    /// Returns whether this cluster already assumes that its old clusters did work at time `at`.
    #[must_use]
    pub fn has_accounted_for(&self, at: Stamp) -> bool {
        self.once.gap_end().is_some_and(|end| at <= end)
    }

    /// Assumes that the old cluster did work until `now`, if it suspends the grace period. Called
    /// at the start and at the end of the suspension.
    pub(super) fn account_for_running_old_cluster(&mut self, now: Stamp) {
        if self.feature_level >= FeatureLevel::SUCCESSION
            && self.silence().is_some_and(Silence::is_rivalled)
        {
            self.once.extend_gap(now);
            // ZooKeeper clients can resume before the grace period ends.
            self.revision = self.revision.max(Revision::of_clock(now));
        }
    }

    /// Raises the revision before the first grant, so that the length of the grace period makes up
    /// for a clock that is behind the old cluster's.
    pub(super) fn account_before_grace_ends(&mut self, now: Stamp) {
        self.account_for_running_old_cluster(now);
        if self.feature_level >= FeatureLevel::SUCCESSION && self.is_silent() {
            self.revision = self.revision.max(Revision::of_clock(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{A, open, request_command};
    use crate::{
        Again, Begin, Begun, Command, OldCluster, Output, Refusal, Reply, Request, Resolution,
        Schedule, Token,
    };

    const OLD: ClusterId = ClusterId(1);
    const LEVELS: [FeatureLevel; 2] = [FeatureLevel::ONCE_CAPACITY, FeatureLevel::SUCCESSION];

    /// Applies a command, and passes the state through a snapshot, which checks its invariants.
    fn apply(state: &mut StateMachine, at_ms: u64, command: &Command<'_>) -> Reply {
        let (reply, mut bytes) = (state.apply(Stamp(at_ms), command, &mut Vec::new()), Vec::new());
        state.write_snapshot(&mut bytes).unwrap();
        *state = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
        reply
    }

    /// Returns a state that was backed up at 10 ms and restored at 20 ms.
    fn restored(to: FeatureLevel) -> StateMachine {
        let mut old = StateMachine::default();
        apply(&mut old, 10, &Command::RaiseFeatureLevel { to });
        let mut state = old.restored(ClusterId(2), None, Stamp(20));
        state.add_old_cluster(OldCluster { cluster: OLD, voters: Vec::new(), lease_ms: None });
        state
    }

    fn call_job(state: &mut StateMachine) -> Reply {
        apply(state, 90, &open(A));
        let begin =
            Begin { input: b"1", schedule: Schedule::default(), keep_ms: 0, again: Again::Ask };
        let request = Request::AcquireAndBegin { lock: "pay", wait: false, purpose: "", begin };
        apply(state, 90, &request_command(A, 1, request))
    }

    #[test]
    fn declarations_count_only_after_the_old_cluster_has_stopped() {
        let forget = Command::ForgetOnce { name: "pay", if_token: Token(0) };
        let steps = [
            (40, Command::RenewSilence { left_ms: None }),
            (50, Command::NoteSilence { passed_ms: 0, left_ms: 20 }),
            (60, Command::NoteSilence { passed_ms: 10, left_ms: 10 }),
            (70, Command::EndSilence),
        ];
        for declaration in [Command::TrustOnce, forget] {
            for (level, position) in LEVELS.into_iter().flat_map(|it| (0..4).map(move |n| (it, n)))
            {
                let (mut state, is_new) = (restored(level), level == FeatureLevel::SUCCESSION);
                for (index, (at, step)) in steps.iter().enumerate() {
                    if index == position {
                        apply(&mut state, *at, &declaration);
                    }
                    apply(&mut state, *at, step);
                }
                let expected = match is_new && position < 2 {
                    true => Begun::Interrupted { attempts: Vec::new(), since: Stamp(10) },
                    false => Begun::Now { interrupted: Vec::new() },
                };
                let Reply::GrantedAndBegun { token, begun } = call_job(&mut state) else {
                    panic!("the lock was not granted");
                };
                assert_eq!(begun, expected, "level {level}, {declaration:?} at {position}");
                assert_eq!(token.0 > Revision::of_clock(Stamp(70)).0, is_new);
                assert_eq!([50, 51].map(|at| state.has_accounted_for(Stamp(at))), [is_new, false]);
            }
        }
    }

    #[test]
    fn lost_key_can_be_completed_only_while_the_restore_gap_is_open() {
        let resolution = Resolution::Completed(Output::default());
        let complete = Command::ResolveOnce { name: "pay", if_token: Token(0), resolution };
        for (level, is_trusted) in LEVELS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
            let mut state = restored(level);
            if is_trusted {
                apply(&mut state, 30, &Command::TrustOnce);
            }
            let reply = apply(&mut state, 40, &complete);
            if is_trusted || level < FeatureLevel::SUCCESSION {
                assert_eq!(reply, Reply::Refused(Refusal::NotBegun));
                continue;
            }
            assert_eq!(reply, Reply::Done);
            assert_eq!(apply(&mut state, 50, &complete), Reply::Refused(Refusal::NotInterrupted));
            apply(&mut state, 60, &Command::TrustOnce);
            assert_eq!(call_job(&mut state), Reply::Begun(Begun::Done));
        }
    }

    #[test]
    fn retirement_survives_a_snapshot_but_not_a_restore() {
        let mut state = restored(FeatureLevel::BASE);
        assert!(!state.retire(ClusterId(7)) && state.feature_level() == FeatureLevel::BASE);
        assert!(state.retire(OLD));
        apply(&mut state, 30, &Command::TrustOnce);
        assert!(state.retires(OLD));
        assert!(!state.restored(ClusterId(3), None, Stamp(40)).retires(OLD));
    }
}
