//! The reasons to reject a request. Each store reports them in its own way.

use crate::{BadPause, Stamp};

/// Why a request was rejected. The record must then not be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Error {
    /// The request violates a limit.
    Limit(Limit),
    /// The request needs later [`Rules`](crate::Rules).
    Unsupported,
    /// The schedule is malformed, or does not suit the request.
    BadSchedule,
    /// The caller's clock is too far from another one.
    ClocksDiffer {
        /// The time on the caller's clock.
        own: Stamp,
        /// The leader's time, or else a scheduled time or the latest run's request time.
        other: Stamp,
        /// Whether `other` is the leader's time.
        is_leaders: bool,
    },
    /// The key was used with another input.
    OtherInput,
    /// The key has a schedule that the call does not have, or it is recurring and the call is not.
    OtherSchedule,
    /// The key has a run for a later scheduled time.
    Superseded,
    /// The scheduled time to catch up has a completed run.
    TimeCompleted,
    /// It is unknown whether the scheduled time to catch up has run.
    TimeObscured,
    /// The holder has no attempt in progress, or the key to resolve has no record.
    NotBegun,
    /// The run to resolve has completed, or has a later attempt.
    Changed,
    /// The run to resolve could be in progress, because a client holds the key's lock.
    Busy,
    /// The call would run a paused job.
    Paused {
        /// The end of the pause.
        until: Stamp,
    },
    /// The job cannot have the requested pause.
    BadPause(BadPause),
}

/// One of the [limits](crate::limits).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The size of the input digest.
    InputBytes,
    /// The size of the output.
    ResultBytes,
    /// The number of attempts with an unknown outcome.
    Attempts,
    /// The shortest interval.
    IntervalMin,
    /// The longest interval.
    IntervalMax,
    /// The longest retention.
    Keep,
}
