//! The client's view of a session's lease: held, suspended or lost.
//!
//! A [`Lease`] performs no I/O and reads no clock. The caller passes in the current time, and
//! expiry takes precedence over every other event.
//!
//! # Guarantees
//!
//! - **Conservative deadline.** The lease starts when the latest *confirmed* heartbeat was sent,
//!   and ends one safety margin before the TTL. The servers count a full TTL from a later time, so
//!   the client's lease expires before they can grant its locks to another client.
//! - **Loss is final.** A late confirmation does not restore a lost lease.
//! - **Pauses suspend the lease.** If the process was paused, or the wall clock advanced further
//!   than the boot-time clock, the lease is suspended until a later heartbeat is confirmed.
//!
//! A process that is paused past its deadline can still act briefly after it resumes. The protected
//! resource must check fencing tokens to reject such writes.

use std::time::Duration;

use crate::clock::{Boottime, Moment};
use crate::error::LossReason;

/// The state of a lock from the holder's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The lock is held, and its lease is being renewed.
    Held,
    /// The lock is still held, but two thirds of the TTL have passed without a renewal, or the
    /// process was paused. Avoid starting new work.
    ///
    /// A confirmed heartbeat restores [`State::Held`]. Otherwise, the lock is lost at `until`.
    Suspended {
        /// The time at which the lock will be lost.
        until: Boottime,
    },
    /// The lock is permanently lost. Another client may hold it now or soon.
    Lost(LossReason),
}

impl State {
    /// Returns whether the state is `Held` or `Suspended`. In both states, mutual exclusion
    /// applies.
    #[must_use]
    pub const fn is_held(self) -> bool {
        !matches!(self, Self::Lost(_))
    }
}

/// The lease of one open session.
#[derive(Debug)]
pub(crate) struct Lease {
    ttl: Duration,
    /// When the latest confirmed heartbeat was sent. Initially, this is when the first
    /// `OpenSession` request was sent, because no server can have started counting down the TTL
    /// before then.
    renewed: Boottime,
    /// The offset of the wall clock from the boot-time clock at the last comparison.
    wall_ahead_nanos: i128,
    /// When a pause was detected. Only a heartbeat sent at or after this time ends the suspension.
    pause_suspected: Option<Boottime>,
    lost: Option<LossReason>,
}

impl Lease {
    /// Creates a lease that starts at `begun`.
    pub(crate) fn new(ttl: Duration, begun: Boottime, now: Moment) -> Self {
        Self {
            ttl,
            renewed: begun,
            wall_ahead_nanos: wall_ahead(now),
            pause_suspected: None,
            lost: None,
        }
    }

    /// Returns the state at `now`, and marks the lease as lost if it has expired. Call this before
    /// any other operation.
    pub(crate) fn state_at(&mut self, now: Boottime) -> State {
        if let Some(reason) = self.lost {
            return State::Lost(reason);
        }
        if now >= self.deadline() {
            let since_last_renewal = now.since(self.renewed);
            return State::Lost(self.end(LossReason::Expired { since_last_renewal }));
        }
        if self.pause_suspected.is_some() || now >= self.suspension() {
            return State::Suspended { until: self.deadline() };
        }
        State::Held
    }

    /// Records the confirmation of a heartbeat that was sent at `sent`. Call [`Lease::state_at`]
    /// first.
    pub(crate) fn confirm(&mut self, sent: Boottime) {
        self.renewed = self.renewed.max(sent);
        if self.pause_suspected.is_some_and(|since| sent >= since) {
            self.pause_suspected = None;
        }
    }

    /// Suspends the lease because the process may have been paused before `now`.
    pub(crate) fn suspect_pause(&mut self, now: Boottime) {
        self.pause_suspected = Some(now);
    }

    /// Suspends the lease if the wall clock has advanced further than the boot-time clock since the
    /// last comparison. A hypervisor may have paused the machine and its clocks.
    pub(crate) fn compare_clocks(&mut self, now: Moment) {
        let wall_ahead = wall_ahead(now);
        let jump = wall_ahead - self.wall_ahead_nanos;
        self.wall_ahead_nanos = wall_ahead;
        // A manual clock change looks like a hypervisor pause. The resulting suspension is harmless
        // and lasts one round trip.
        if jump > i128::try_from(margin(self.ttl).as_nanos()).unwrap_or(i128::MAX) {
            self.suspect_pause(now.boottime);
        }
    }

    /// Ends the lease if it is still held. Returns the reason that was recorded when the lease
    /// first ended.
    pub(crate) fn end(&mut self, reason: LossReason) -> LossReason {
        *self.lost.get_or_insert(reason)
    }

    /// Returns the time at which the lease expires unless it is renewed.
    pub(crate) fn deadline(&self) -> Boottime {
        self.renewed + self.ttl.saturating_sub(margin(self.ttl))
    }

    /// Returns the time of the next state change, assuming that no heartbeat is confirmed.
    pub(crate) fn next_change(&self, now: Boottime) -> Boottime {
        if now < self.suspension() { self.suspension() } else { self.deadline() }
    }

    /// Whether a pause was detected after the latest heartbeat, which was sent at `last_heartbeat`.
    pub(crate) fn wants_heartbeat(&self, last_heartbeat: Boottime) -> bool {
        self.pause_suspected.is_some_and(|since| last_heartbeat < since)
    }

    /// Whether a pause was detected and no later heartbeat has been confirmed.
    pub(crate) const fn is_pause_suspected(&self) -> bool {
        self.pause_suspected.is_some()
    }

    /// Returns the loss reason, or `None` if the lease was held at the last check.
    pub(crate) fn lost(&self) -> Option<LossReason> {
        self.lost
    }

    pub(crate) fn since_renewal(&self, now: Boottime) -> Duration {
        now.since(self.renewed)
    }

    fn suspension(&self) -> Boottime {
        self.renewed + self.ttl * 2 / 3
    }
}

/// Returns how much earlier a lease ends on the client than on the servers. The margin covers clock
/// drift and the time needed to react to the expiry.
pub(crate) fn margin(ttl: Duration) -> Duration {
    ttl / 50 + Duration::from_millis(10)
}

fn wall_ahead(now: Moment) -> i128 {
    i128::from(now.wall_nanos) - i128::from(now.boottime.as_nanos())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_millis(1_000);

    fn at(ms: u64) -> Moment {
        both(ms, ms)
    }

    fn both(boot_ms: u64, wall_ms: u64) -> Moment {
        let boottime = Boottime::from_nanos(boot_ms * 1_000_000);
        Moment { boottime, wall_nanos: (1_000_000 + wall_ms) * 1_000_000 }
    }

    /// Returns the lease state after comparing both clocks.
    fn state_at(lease: &mut Lease, now: Moment) -> State {
        lease.compare_clocks(now);
        lease.state_at(now.boottime)
    }

    fn lease() -> Lease {
        Lease::new(TTL, at(0).boottime, at(0))
    }

    #[test]
    fn lease_expires_a_safety_margin_before_the_ttl_and_cannot_be_renewed_afterwards() {
        let mut lease = lease();
        assert_eq!(state_at(&mut lease, at(666)), State::Held);
        assert_eq!(state_at(&mut lease, at(667)), State::Suspended { until: at(970).boottime });
        assert_eq!(state_at(&mut lease, at(969)), State::Suspended { until: at(970).boottime });
        let lost = LossReason::Expired { since_last_renewal: Duration::from_millis(970) };
        assert_eq!(state_at(&mut lease, at(970)), State::Lost(lost));
        lease.confirm(at(900).boottime);
        assert_eq!(state_at(&mut lease, at(971)), State::Lost(lost));
    }

    #[test]
    fn lease_expires_before_the_session_if_the_local_clock_is_two_percent_slow() {
        for ttl_ms in [200, 1_000, 20_000, 86_400_000] {
            let mut lease = Lease::new(Duration::from_millis(ttl_ms), at(0).boottime, at(0));
            // The local time at which the leader's clock reaches the TTL.
            let state = state_at(&mut lease, at(ttl_ms * 98 / 100));
            assert!(matches!(state, State::Lost(_)), "TTL {ttl_ms} ms: {state:?}");
        }
    }

    #[test]
    fn lease_starts_at_the_send_time_of_the_confirmed_heartbeat() {
        let mut lease = lease();
        lease.confirm(at(300).boottime);
        assert_eq!(lease.deadline(), at(1_270).boottime);
        // An out-of-order confirmation does not shorten the lease.
        lease.confirm(at(200).boottime);
        assert_eq!(lease.deadline(), at(1_270).boottime);
    }

    #[test]
    fn suspended_lease_resumes_only_when_a_heartbeat_sent_after_the_pause_is_confirmed() {
        let mut lease = lease();
        lease.suspect_pause(at(500).boottime);
        assert_eq!(state_at(&mut lease, at(500)), State::Suspended { until: at(970).boottime });
        lease.confirm(at(499).boottime);
        assert_eq!(state_at(&mut lease, at(510)), State::Suspended { until: at(1_469).boottime });
        lease.confirm(at(505).boottime);
        assert_eq!(state_at(&mut lease, at(511)), State::Held);
    }

    #[test]
    fn only_a_forward_wall_clock_jump_suspends_the_lease() {
        let mut lease = lease();
        assert_eq!(state_at(&mut lease, both(100, 60)), State::Held);
        assert_eq!(
            state_at(&mut lease, both(110, 70 + 31)),
            State::Suspended { until: at(970).boottime }
        );
        lease.confirm(at(120).boottime);
        assert_eq!(state_at(&mut lease, both(130, 121)), State::Held);
    }

    #[test]
    fn pause_longer_than_the_ttl_expires_the_lease() {
        let mut lease = lease();
        assert!(matches!(state_at(&mut lease, both(5_000, 9_000)), State::Lost(_)));
    }
}
