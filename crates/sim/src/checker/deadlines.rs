//! Checks that no session expires before the deadline that its client relies on.
//!
//! An early expiry causes two holders only if another client is waiting for the same lock at that
//! moment. This checker needs no contention, so it detects such bugs in more simulations than
//! [`exclusion`](super::exclusion) does.

use crate::History;
use crate::checker::Violation;
use crate::checker::violations::{At, Violations};

/// Compares the time at which each session expired with its client's latest deadline.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Violations::of("deadlines");
    for (session, &expired) in &history.expiries {
        if let Some(&deadline) = history.deadlines.get(session)
            && expired < deadline
        {
            violations.add(|| {
                format!(
                    "session {session} expired at {}, but its client relied on it until {}",
                    At(expired),
                    At(deadline)
                )
            });
        }
    }
    violations.into_vec()
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{EndReason, Event, SessionId};

    use super::*;

    #[test]
    fn detects_expiry_before_the_deadline_of_the_same_session() {
        for (session, expired, is_valid) in [(1, 99, false), (1, 100, true), (2, 99, true)] {
            let mut history = History::default();
            history.deadlines.insert(SessionId(1), 100);
            history.expiries.insert(SessionId(session), expired);
            assert_eq!(check(&history).is_empty(), is_valid, "session {session} at {expired}");
        }
    }

    #[test]
    fn expired_session_may_be_reopened_only_before_its_client_relies_on_it() {
        let session = SessionId(1);
        for was_used in [false, true] {
            let mut history = History::default();
            history.deadlines.extend(was_used.then_some((session, 5)));
            let reason = EndReason::Expired;
            history.record_expiries(10, &[Event::SessionEnded { session, reason }]);
            history.record_expiries(20, &[Event::SessionOpened { session }]);
            history.deadlines.insert(session, 100);
            assert_eq!(check(&history).len(), usize::from(was_used));
        }
    }
}
