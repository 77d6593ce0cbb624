//! Replicated time. It decreases only through [`Command::RewindTime`](crate::Command::RewindTime).
//!
//! A rewind changes no stored timestamp, revision or retention clock. Fencing tokens therefore keep
//! increasing, and nothing expires earlier than it would have without the rewind.

use serde::{Deserialize, Serialize};

use crate::model::Outcome;
use crate::{FeatureLevel, Refusal, Reply, Stamp, StateMachine};

/// What remains of the rewinds so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rewinds {
    count: u16,
    /// The highest time before any rewind.
    highest: Stamp,
}

impl StateMachine {
    /// Returns how often the time has been set back. The pair of this number and [`Self::stamp`]
    /// never decreases.
    #[must_use]
    pub const fn era(&self) -> u16 {
        self.rewinds.count
    }

    /// Returns the upper bound of the timestamps that the state has assigned.
    pub(crate) fn highest_stamp(&self) -> Stamp {
        self.timestamp.max(self.rewinds.highest)
    }

    pub(super) fn rewind_time(&mut self, to: Stamp) -> Outcome {
        if self.feature_level < FeatureLevel::SUCCESSION {
            return Err(Refusal::FeatureLevelTooLow);
        }
        if let Some(count) = self.rewinds.count.checked_add(1).filter(|_| to < self.timestamp) {
            self.rewinds = Rewinds { count, highest: self.highest_stamp() };
            self.timestamp = to;
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{A, busy_state};
    use crate::{ClusterId, Command, EndReason, SessionId};

    /// Applies a command, and checks that the state survives a snapshot.
    fn apply(state: &mut StateMachine, at_ms: u64, command: &Command<'_>) -> Reply {
        let (reply, mut bytes) = (state.apply(Stamp(at_ms), command, &mut Vec::new()), Vec::new());
        state.write_snapshot(&mut bytes).unwrap();
        *state = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
        reply
    }

    #[test]
    fn time_goes_back_only_by_a_rewind_at_level_3() {
        let mut state = busy_state();
        let future = state.stamp();
        let rejected = Reply::Refused(Refusal::FeatureLevelTooLow);
        assert_eq!(apply(&mut state, 10, &Command::RewindTime), rejected);
        apply(&mut state, 10, &Command::RaiseFeatureLevel { to: FeatureLevel::SUCCESSION });
        assert_eq!((state.era(), state.stamp()), (0, future));
        for (at_ms, era) in [(20, 1), (20, 1), (30, 1), (10, 2)] {
            let revision = state.revision();
            assert_eq!(apply(&mut state, at_ms, &Command::RewindTime), Reply::Done);
            assert_eq!((state.era(), state.stamp()), (era, Stamp(at_ms)));
            assert!(state.revision() > revision);
        }
    }

    #[test]
    fn holds_and_waits_from_the_future_can_end_in_any_order() {
        let mut rewound = busy_state();
        apply(&mut rewound, 10, &Command::RaiseFeatureLevel { to: FeatureLevel::SUCCESSION });
        apply(&mut rewound, 10, &Command::RewindTime);
        assert_eq!(rewound.restored(ClusterId(9), None, Stamp(20)).check(), Ok(()));
        let sessions: Vec<SessionId> = rewound.sessions.iter().map(|(id, _)| *id).collect();
        assert!(sessions.contains(&A));
        for first in 0..sessions.len() {
            let mut state = rewound.clone();
            for &session in sessions[first..].iter().chain(&sessions[..first]) {
                let end = Command::EndSession { session, reason: EndReason::Closed };
                assert_eq!(apply(&mut state, 20, &end), Reply::Done);
            }
        }
    }
}
