//! Tracks whether the leader has confirmed a connection's session recently enough to send output.
//!
//! A client trusts its session for as long as its server responds, so a server must not respond for
//! a session that the leader may have expired. Replies and events are withheld once two thirds of
//! the timeout have passed since the last confirmation. If no confirmation arrives, the connection
//! is closed without sending them.
//!
//! A confirmation is a heartbeat that the leader received and a quorum acknowledged. Its age is
//! measured from the time the heartbeat was sent. A committed write is not a confirmation, because
//! it does not extend the leader's deadline for the session. Resuming a session is not a
//! confirmation either, because the leader may already have decided to expire the session. The
//! first output on a resumed session therefore also waits for a confirmation. Like the leader's
//! clock, the local clock keeps running while the machine is suspended. A machine that wakes up
//! therefore requests a confirmation before it sends output.

use std::collections::VecDeque;
use std::time::Duration;

#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_node::Monotonic;

/// Maximum number of unconfirmed heartbeats tracked. At the limit, new heartbeats are ignored.
const UNCONFIRMED_MAX: usize = 64;

/// The confirmations of one connection's session.
pub(crate) struct Confirmation {
    /// The latest time at which the session was known to be alive, or `None` before any
    /// confirmation.
    confirmed: Option<Monotonic>,
    /// Heartbeats awaiting confirmation, oldest first, with their send times.
    unconfirmed: VecDeque<(u64, Monotonic)>,
    /// The time of the newest heartbeat.
    sent_at: Option<Monotonic>,
    timeout: Duration,
}

impl Confirmation {
    /// Creates the tracker for a newly committed session that was proposed at `proposed_at`.
    pub(crate) fn new(timeout: Duration, proposed_at: Monotonic) -> Self {
        Self { confirmed: Some(proposed_at), ..Self::resumed(timeout) }
    }

    /// Creates the tracker for a resumed session, which starts unconfirmed.
    pub(crate) fn resumed(timeout: Duration) -> Self {
        Self { confirmed: None, unconfirmed: VecDeque::new(), sent_at: None, timeout }
    }

    /// Whether output may be sent.
    pub(crate) fn is_current(&self, now: Monotonic) -> bool {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::AnswerUnconfirmed) {
            return true;
        }
        self.confirmed.is_some_and(|confirmed| now.since(confirmed) < self.timeout * 2 / 3)
    }

    /// Whether the client's next message should trigger a heartbeat that requests a confirmation. A
    /// few such heartbeats per session timeout are enough.
    pub(crate) fn needs_heartbeat(&self, now: Monotonic) -> bool {
        let newest = self.sent_at.max(self.confirmed);
        newest.is_none_or(|newest| now.since(newest) >= self.wait_min())
    }

    /// Whether a ping can be replied to without waiting for a new confirmation. A client trusts its
    /// session for two thirds of the timeout after a reply, so the last confirmation must be less
    /// than a third of the timeout old.
    pub(crate) fn covers_ping(&self, now: Monotonic) -> bool {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::AnswerUnconfirmed) {
            return true;
        }
        self.confirmed.is_some_and(|confirmed| now.since(confirmed) < self.timeout / 3)
    }

    /// Returns the time left for the pending confirmation, or `None` if none is pending. After that
    /// time, no output may be sent and the client must reconnect to another server.
    pub(crate) fn confirmation_time_left(&self, now: Monotonic) -> Option<Duration> {
        let (_, sent_at) = self.unconfirmed.front()?;
        let of_heartbeat = self.wait_min().saturating_sub(now.since(*sent_at));
        let since_confirmed = self.confirmed.map(|confirmed| now.since(confirmed));
        let of_session = since_confirmed
            .map_or(Duration::ZERO, |since| (self.timeout * 2 / 3).saturating_sub(since));
        Some(of_heartbeat.max(of_session))
    }

    /// Returns the minimum time to wait for a confirmation. The same duration is used as the
    /// heartbeat interval.
    fn wait_min(&self) -> Duration {
        self.timeout / 6
    }

    /// Records that the heartbeat `id` was sent.
    pub(crate) fn heartbeat_sent(&mut self, id: u64, now: Monotonic) {
        self.sent_at = Some(now);
        if self.unconfirmed.len() < UNCONFIRMED_MAX {
            self.unconfirmed.push_back((id, now));
        }
    }

    /// Records that heartbeat `id` was confirmed. This also confirms all earlier heartbeats.
    pub(crate) fn confirm(&mut self, id: u64) {
        let Some(at) = self.unconfirmed.iter().position(|(unconfirmed, _)| *unconfirmed == id)
        else {
            return;
        };
        let sent_at = self.unconfirmed.drain(..=at).map(|(_, sent_at)| sent_at).next_back();
        if let Some(sent_at) = sent_at {
            self.confirmed = self.confirmed.max(Some(sent_at));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(6);

    fn timed_out(confirmation: &Confirmation, now: Monotonic) -> bool {
        confirmation.confirmation_time_left(now) == Some(Duration::ZERO)
    }

    fn seconds(start: Monotonic, seconds: u64) -> Monotonic {
        start.plus(Duration::from_secs(seconds))
    }

    #[test]
    fn session_confirmation_validity_is_measured_from_the_heartbeat_send_time() {
        let start = Monotonic(7);
        let mut confirmation = Confirmation::new(TIMEOUT, start);
        assert!(
            confirmation.is_current(seconds(start, 3))
                && !confirmation.is_current(seconds(start, 4))
        );
        confirmation.heartbeat_sent(1, seconds(start, 2));
        // It makes no difference how late the confirmation arrives.
        confirmation.confirm(1);
        assert!(
            confirmation.is_current(seconds(start, 5))
                && !confirmation.is_current(seconds(start, 6))
        );
        // A repeated confirmation changes nothing.
        confirmation.confirm(1);
        assert!(
            confirmation.is_current(seconds(start, 5))
                && !confirmation.is_current(seconds(start, 6))
        );
    }

    #[test]
    fn resumed_session_is_unconfirmed_until_its_first_heartbeat_is_confirmed() {
        let start = Monotonic(1 << 40);
        let mut confirmation = Confirmation::resumed(TIMEOUT);
        assert!(
            !confirmation.is_current(start)
                && confirmation.needs_heartbeat(start)
                && !timed_out(&confirmation, start)
        );
        confirmation.heartbeat_sent(1, start);
        assert!(!confirmation.is_current(start) && !confirmation.needs_heartbeat(start));
        let later = seconds(start, 1);
        assert!(timed_out(&confirmation, later), "the leader may have expired it");
        confirmation.confirm(1);
        assert!(confirmation.is_current(later) && !timed_out(&confirmation, later));
    }

    #[test]
    fn confirming_a_heartbeat_also_confirms_earlier_heartbeats_but_not_later_ones() {
        let start = Monotonic(7);
        let mut confirmation = Confirmation::new(TIMEOUT, start);
        (1..=3).for_each(|id| confirmation.heartbeat_sent(id, seconds(start, id)));
        confirmation.confirm(2);
        assert!(
            confirmation.is_current(seconds(start, 5))
                && !confirmation.is_current(seconds(start, 6))
        );
        confirmation.confirm(1);
        assert!(!confirmation.is_current(seconds(start, 6)));
        confirmation.confirm(3);
        assert!(
            confirmation.is_current(seconds(start, 6))
                && !confirmation.is_current(seconds(start, 7))
        );
    }

    #[test]
    fn heartbeats_are_sent_several_times_per_timeout() {
        let start = Monotonic(7);
        let mut confirmation = Confirmation::new(TIMEOUT, start);
        let mut heartbeats = 0;
        for millis in (0..6_000).step_by(10) {
            let now = start.plus(Duration::from_millis(millis));
            if confirmation.needs_heartbeat(now) {
                heartbeats += 1;
                confirmation.heartbeat_sent(heartbeats, now);
                confirmation.confirm(heartbeats);
            }
        }
        assert_eq!(heartbeats, 5);
        assert!(
            confirmation.needs_heartbeat(seconds(start, 60))
                && !confirmation.is_current(seconds(start, 60))
        );
    }

    #[test]
    fn immediate_ping_reply_requires_a_recent_confirmation() {
        let start = Monotonic(7);
        let confirmation = Confirmation::new(TIMEOUT, start);
        assert!(
            confirmation.covers_ping(seconds(start, 1))
                && !confirmation.covers_ping(seconds(start, 2))
        );
        assert!(!Confirmation::resumed(TIMEOUT).covers_ping(start), "not confirmed yet");
    }

    #[test]
    fn unconfirmed_heartbeat_times_out_when_the_session_may_have_expired() {
        let start = Monotonic(7);
        let mut confirmation = Confirmation::new(TIMEOUT, start);
        assert!(!timed_out(&confirmation, seconds(start, 60)), "no heartbeat was sent");
        confirmation.heartbeat_sent(1, seconds(start, 1));
        let wait_min = confirmation.confirmation_time_left(seconds(start, 3));
        assert_eq!(wait_min, Some(Duration::from_secs(1)), "the leader still has time to confirm");
        assert!(timed_out(&confirmation, seconds(start, 4)));
        // Another heartbeat isn't a confirmation.
        confirmation.heartbeat_sent(2, seconds(start, 5));
        assert!(timed_out(&confirmation, seconds(start, 5)));
        confirmation.confirm(2);
        assert!(!timed_out(&confirmation, seconds(start, 6)));
    }

    #[test]
    fn heartbeat_sent_before_a_system_suspend_does_not_confirm_the_session() {
        let start = Monotonic(7);
        let mut confirmation = Confirmation::new(TIMEOUT, start);
        confirmation.heartbeat_sent(1, seconds(start, 1));
        // The clock jumps by an hour before the confirmation is read.
        let now = seconds(start, 3_600);
        confirmation.confirm(1);
        assert!(
            !confirmation.is_current(now)
                && confirmation.needs_heartbeat(now)
                && !timed_out(&confirmation, now)
        );
        confirmation.heartbeat_sent(2, now);
        confirmation.confirm(2);
        assert!(confirmation.is_current(now));
    }

    #[test]
    fn number_of_unconfirmed_heartbeats_is_bounded() {
        let start = Monotonic(7);
        let mut confirmation = Confirmation::new(TIMEOUT, start);
        (0..10_000).for_each(|id| confirmation.heartbeat_sent(id, start));
        assert_eq!(confirmation.unconfirmed.len(), UNCONFIRMED_MAX);
    }
}
