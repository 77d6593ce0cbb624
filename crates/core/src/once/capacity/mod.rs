//! The size of run-once records, and the space that a request may use.
//!
//! From [`FeatureLevel::ONCE_CAPACITY`], a full store or quota rejects only new keys. Existing keys
//! may use a bounded headroom above the limit, half of which is reserved for recurring jobs.

use lockkeeper_jobs::{Run, StoredOutput};

use super::{Calendar, OnceRecord};
use crate::model::Outcome;
use crate::{
    FeatureLevel, Limit, ONCE_LIMIT_BYTES_MAX, ONCE_LIMIT_BYTES_MIN, ONCE_RESULT_BYTES_MAX,
    Refusal, Reply, StateMachine, Token,
};

/// The fixed overhead of a run in bytes. It includes the index entry and the quota charge.
pub(super) const RECORD_BYTES: usize = 256;

/// The fixed overhead of a stored schedule, in bytes.
const CALENDAR_BYTES: usize = 96;

/// The fixed size of a history entry, in bytes.
const HISTORY_ENTRY_BYTES: usize = 80;

/// The fixed size of a pause or a range of unrepaired times, in bytes.
const RANGE_BYTES: usize = 24;

/// The headroom of a small limit, which allows several concurrent runs.
const HEADROOM_BYTES_MIN: u64 = 256 << 10;

/// The space that a record reserves for results.
#[derive(Clone, Copy)]
pub(super) enum Reservation {
    /// Below [`FeatureLevel::ONCE_CAPACITY`], each unfinished run reserves the largest result.
    EachOpenRun,
    /// The latest attempt is running, and reserves the largest result.
    Running,
    None,
}

/// Decides how far a request may exceed a limit.
#[derive(Clone, Copy)]
pub(super) enum Priority {
    NewKey,
    ExistingKey,
    RecurringJob,
}

impl Priority {
    /// Returns the priority of a request for a key that has `record`.
    pub(super) fn of(record: &OnceRecord) -> Self {
        match record.current() {
            None => Self::NewKey,
            Some(run) if run.every_ms == 0 => Self::ExistingKey,
            Some(_) => Self::RecurringJob,
        }
    }

    /// Returns the number of bytes by which the usage may exceed `limit`.
    pub(super) fn headroom(self, limit: u64) -> u64 {
        let all = (limit / 8).max(HEADROOM_BYTES_MIN);
        match self {
            Self::NewKey => 0,
            Self::ExistingKey => all / 2,
            Self::RecurringJob => all,
        }
    }
}

/// Returns an upper estimate of a record's size in bytes, including reserved space.
pub(super) fn record_size_bytes(name: &str, record: &OnceRecord, reservation: Reservation) -> u64 {
    let of_calendar = |it: &Calendar| it.expression.len() + it.zone.len() + CALENDAR_BYTES;
    let of_run = |run: &Run| {
        let calendar = run.calendar.as_deref().map_or(0, of_calendar);
        run.input.len() + run.host.len() + calendar + RECORD_BYTES
    };
    let result = record.done.iter().filter_map(|done| done.output.as_ref());
    let open = record.open.iter().map(|open| {
        let output = open.failure.as_ref().map_or(0, |failure| failure.output.size_bytes());
        output + open.attempts.len() * size_of::<Token>()
    });
    let open = match reservation {
        Reservation::EachOpenRun => record.open.len() * ONCE_RESULT_BYTES_MAX,
        Reservation::Running => open.sum::<usize>() + ONCE_RESULT_BYTES_MAX,
        Reservation::None => open.sum(),
    };
    let history = record.history.iter().map(|run| run.host.len() + HISTORY_ENTRY_BYTES);
    let parts =
        record.runs().map(of_run).chain(result.map(StoredOutput::size_bytes)).chain(history);
    let registration = record.tracking.as_ref().and_then(|it| it.registration.as_ref());
    let registration = registration.map_or(0, |(run, it)| of_run(run) + of_calendar(it));
    let repairs = record.repairs.as_ref().map_or(0, |repairs| {
        let output = repairs.failure.as_ref().map_or(0, |(_, it)| it.output.size_bytes());
        output + repairs.backlog.ranges.len() * RANGE_BYTES
    });
    let pauses = record.pauses.periods.iter().map(|pause| {
        let calendars = pause.previous.iter().chain(&pause.last).map(|it| of_calendar(it));
        pause.reason.len() + calendars.sum::<usize>() + RANGE_BYTES
    });
    (name.len() + parts.chain(pauses).sum::<usize>() + open + registration + repairs) as u64
}

/// Returns the estimated number of bytes needed to store `name` in the set of forgotten keys.
pub(super) fn forgotten_size_bytes(name: &str) -> u64 {
    (name.len() + RECORD_BYTES) as u64
}

/// The usage of the run-once store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OnceSpace {
    /// The estimated size of the records, including the space that attempts have reserved.
    pub bytes: u64,
    /// The limit for new keys.
    pub bytes_max: u64,
}

impl StateMachine {
    /// Returns the usage of the run-once store, in constant time.
    #[must_use]
    pub fn once_space(&self) -> OnceSpace {
        OnceSpace { bytes: self.once.bytes(), bytes_max: self.once.bytes_max() }
    }

    /// Sets the limit of the store. A limit below the usage could leave no headroom for existing
    /// jobs, so it is rejected.
    pub(crate) fn set_once_limit(&mut self, bytes_max: u64) -> Outcome {
        if self.feature_level < FeatureLevel::ONCE_CAPACITY {
            return Err(Refusal::FeatureLevelTooLow);
        }
        let least = self.once.bytes().min(self.once.bytes_max()).max(ONCE_LIMIT_BYTES_MIN);
        if bytes_max < least {
            return Err(Refusal::LimitReached { limit: Limit::OnceLimitMin, max: least });
        }
        if bytes_max > ONCE_LIMIT_BYTES_MAX {
            return Err(Refusal::limit(Limit::OnceLimitMax));
        }
        self.once.limit = Some(bytes_max);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
