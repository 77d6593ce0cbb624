//! The periods in which a recurring job runs only as a repair. Requires [`Rules::Steady`].
//!
//! A scheduled time inside a pause is skipped: no call runs it, and it never enters the backlog. A
//! pause that has ended stays in the record while the history still covers its times.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits::{PAUSE_AHEAD_MS_MAX, PAUSE_REASON_BYTES_MAX, PAUSES_MAX};
use crate::{
    Calendar, Error, Record, Rules, Run, ScheduledTime, ScheduledTimes, Stamp, late_ms_max,
};

/// A start that has passed this recently means "now", because users type whole minutes.
const START_GRACE_MS: u64 = 60_000;

/// One pause. External backends store the field names too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// The first moment of the pause.
    pub from: Stamp,
    /// The first moment after the pause.
    pub until: Stamp,
    /// The operator's explanation, which may be empty.
    pub reason: Box<str>,
    /// The last scheduled time before the start, if the operator's client could evaluate it.
    pub previous: Option<Arc<Calendar>>,
    /// The same for the end. Its `next` is the first time that runs again.
    pub last: Option<Arc<Calendar>>,
}

/// The pauses of a job. External backends store the field names too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pauses {
    /// The pauses in the order of their starts. They may overlap.
    pub periods: Vec<Pause>,
    /// The [time](Run::asked) of the latest run when an operator last paused or resumed the job.
    pub seen: Stamp,
}

/// An operator's change to the pauses of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PauseChange<'a> {
    /// Adds a pause.
    Add {
        /// Its start, or `None` for the present time.
        from: Option<Stamp>,
        /// Its end.
        until: Stamp,
        /// The operator's explanation.
        reason: &'a str,
        /// The last scheduled time before the start, if it is known.
        #[serde(borrow)]
        previous: Option<ScheduledTime<'a>>,
        /// The last scheduled time before `until`, if it is known.
        #[serde(borrow)]
        last: Option<ScheduledTime<'a>>,
    },
    /// Ends the present pauses, and cancels the planned ones. It has the last scheduled time that
    /// has passed, if that is known.
    Resume(#[serde(borrow)] Option<ScheduledTime<'a>>),
}

/// Why a job cannot have a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BadPause {
    /// The key has neither a schedule nor an interval.
    NotRecurring,
    /// The start has passed.
    PastStart,
    /// The end is not after the start and the present time.
    EarlyEnd,
    /// The end is beyond [`PAUSE_AHEAD_MS_MAX`].
    LateEnd,
    /// The reason is longer than [`PAUSE_REASON_BYTES_MAX`].
    LongReason,
    /// The job already has [`PAUSES_MAX`] pauses.
    TooMany,
}

impl BadPause {
    /// Describes the problem and its remedy.
    #[must_use]
    pub fn describe(self) -> String {
        match self {
            Self::NotRecurring => "only a job with a schedule or an interval can be paused".into(),
            Self::PastStart => {
                "a pause cannot start in the past; omit its start to pause now".into()
            }
            Self::EarlyEnd => "a pause must end in the future, and after its start".into(),
            Self::LateEnd => {
                format!("a pause must end within {} days", PAUSE_AHEAD_MS_MAX / 86_400_000)
            }
            Self::LongReason => {
                format!("the reason for a pause has at most {PAUSE_REASON_BYTES_MAX} bytes")
            }
            Self::TooMany => format!(
                "a job has at most {PAUSES_MAX} pauses, including those since its last 20 runs; \
                 add this one later, or give the job a schedule without these times"
            ),
        }
    }
}

impl Pause {
    /// Returns the times around the end of the pause, unless they belong to another schedule.
    #[must_use]
    pub fn last_times(&self, schedule: Option<&Calendar>) -> Option<ScheduledTimes> {
        times_under(self.last.as_deref(), schedule)
    }

    /// Returns whether a moment is inside the pause.
    #[must_use]
    pub fn contains(&self, at: Stamp) -> bool {
        (self.from..self.until).contains(&at)
    }
}

/// Returns `time` if it is the last scheduled time before `moment`.
fn last_before(moment: Stamp, time: Option<ScheduledTime<'_>>) -> Option<Arc<Calendar>> {
    let fits = |it: &Calendar| it.is_valid() && it.times.at < moment && moment <= it.times.next;
    time.map(Calendar::from).filter(fits).map(Arc::new)
}

/// Returns the times that a pause has noted, unless they belong to another schedule.
fn times_under(noted: Option<&Calendar>, schedule: Option<&Calendar>) -> Option<ScheduledTimes> {
    let (noted, schedule) = noted.zip(schedule)?;
    noted.has_labels_of(schedule).then_some(noted.times)
}

impl Pauses {
    /// Returns whether the job has no pause, so that a store keeps nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.periods.is_empty()
    }

    /// Returns whether the pauses are in order and within their limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_valid = |pause: &Pause| {
            pause.from < pause.until
                && pause.reason.len() <= PAUSE_REASON_BYTES_MAX
                && pause.previous.iter().chain(&pause.last).all(|it| it.is_valid())
        };
        self.periods.len() <= PAUSES_MAX
            && self.periods.is_sorted_by_key(|pause| pause.from)
            && self.periods.iter().all(is_valid)
    }

    /// Returns the pause that contains a moment. Of several, it is the one that started last.
    #[must_use]
    pub fn containing(&self, at: Stamp) -> Option<&Pause> {
        self.periods.iter().rfind(|pause| pause.contains(at))
    }

    /// Returns whether a moment is inside a pause.
    #[must_use]
    pub fn covers(&self, at: Stamp) -> bool {
        self.containing(at).is_some()
    }

    /// Returns the first moment from `at` on that is outside all pauses.
    #[must_use]
    pub fn end_from(&self, at: Stamp) -> Stamp {
        self.periods.iter().fold(at, |at, pause| if pause.contains(at) { pause.until } else { at })
    }

    /// Returns the parts of an inclusive period that are outside all pauses, oldest first. With a
    /// `schedule`, a part ends and starts at the scheduled times beside a pause, if they are known.
    pub(crate) fn outside(
        &self,
        mut first: Stamp,
        last: Stamp,
        schedule: Option<&Calendar>,
    ) -> Vec<(Stamp, Stamp)> {
        let mut parts = Vec::new();
        for pause in self.periods.iter().take_while(|pause| pause.from <= last) {
            let [before, after] =
                [&pause.previous, &pause.last].map(|it| times_under(it.as_deref(), schedule));
            let last_moment = Stamp(pause.from.0.saturating_sub(1));
            let end = before.map_or(last_moment, |times| times.at);
            parts.extend((first <= end).then_some((first, end)));
            first = first.max(after.map_or(pause.until, |times| times.next));
        }

        parts.extend((first <= last).then_some((first, last)));
        parts
    }

    /// Returns the times whose `next` is the first one after the `stored` run that is not skipped,
    /// as far as that is known.
    pub(crate) fn pending_after(&self, stored: &Calendar) -> ScheduledTimes {
        let skip = |times: ScheduledTimes, pause: &Pause| {
            pause.last_times(Some(stored)).filter(|_| pause.contains(times.next)).unwrap_or(times)
        };
        self.periods.iter().fold(stored.times, skip)
    }

    /// Moves the `deadline` of a run that may start from `earliest` on. If a pause may have skipped
    /// its call, the scheduler has `wait_ms` after that pause to call again.
    pub(crate) fn postpone(&self, earliest: Stamp, deadline: Stamp, wait_ms: u64) -> Stamp {
        let relevant = self.periods.iter().filter(|pause| pause.until > earliest);
        relevant.fold(deadline, |deadline, pause| match pause.from <= deadline {
            true => deadline.max(Stamp(pause.until.0.saturating_add(wait_ms))),
            false => deadline,
        })
    }

    /// Returns when the run after the `stored` one is overdue, for a caller that cannot evaluate
    /// the schedule. A pause of a fixed rate or delay has no times, so its next call has one gap.
    pub(crate) fn overdue_after(&self, stored: &Calendar, start_delay_ms: u64) -> Stamp {
        let mut pending = self.pending_after(stored);
        // A start delay may span several times of a frequent job, as it does in the stored times.
        let span_ms = stored.times.after_next.0.saturating_sub(stored.times.next.0);
        pending.after_next = pending.after_next.max(Stamp(pending.next.0.saturating_add(span_ms)));

        let gap_ms = pending.longest_gap_ms();
        let wait_ms = gap_ms.saturating_add(late_ms_max(gap_ms)).saturating_add(start_delay_ms);
        self.postpone(pending.next, pending.overdue_after(start_delay_ms), wait_ms)
    }

    /// Refuses an attempt that counts for a time inside a pause, or would start during one. An
    /// early call for the first time after a pause is not refused.
    pub(crate) fn admit(&self, run: &Run) -> Result<(), Error> {
        match [run.asked.max(run.begun), run.asked].into_iter().find(|at| self.covers(*at)) {
            Some(at) => Err(Error::Paused { until: self.end_from(at) }),
            None => Ok(()),
        }
    }
}

impl Record {
    /// Pauses or resumes a recurring job at the time `now`. Repeating a change has no effect.
    ///
    /// # Errors
    ///
    /// [`Error::BadPause`], [`Error::NotBegun`] or [`Error::Unsupported`].
    pub fn change_pauses(
        &mut self,
        change: PauseChange<'_>,
        now: Stamp,
        rules: Rules,
    ) -> Result<(), Error> {
        if rules < Rules::Steady {
            return Err(Error::Unsupported);
        }
        if self.current().ok_or(Error::NotBegun)?.every_ms == 0 {
            return Err(Error::BadPause(BadPause::NotRecurring));
        }

        match change {
            PauseChange::Add { from, until, reason, previous, last } => {
                let from = start_of(from, until, now).map_err(Error::BadPause)?;
                let previous = last_before(from, previous);
                let last = last_before(until, last);
                let pause = Pause { from, until, reason: reason.into(), previous, last };
                self.add_pause(pause).map_err(Error::BadPause)?;
            }
            PauseChange::Resume(last) => {
                self.pauses.periods.retain(|pause| pause.from < now);
                for pause in self.pauses.periods.iter_mut().filter(|pause| pause.contains(now)) {
                    pause.until = now;
                    pause.last = last_before(now, last);
                }
            }
        }

        let latest = self.newest().filter(|_| !self.pauses.is_empty());
        self.pauses.seen = latest.map_or(Stamp(0), |run| run.asked);
        Ok(())
    }

    fn add_pause(&mut self, pause: Pause) -> Result<(), BadPause> {
        if pause.reason.len() > PAUSE_REASON_BYTES_MAX {
            return Err(BadPause::LongReason);
        }
        let forgotten_until = self.forgotten_until();
        let periods = &mut self.pauses.periods;

        let is_copy = |it: &&mut Pause| {
            it.from <= pause.from && it.until == pause.until && it.reason == pause.reason
        };
        if let Some(earlier) = periods.iter_mut().find(is_copy) {
            earlier.last = pause.last.or_else(|| earlier.last.take());
            return Ok(());
        }

        periods.retain(|it| it.until > forgotten_until);
        if periods.len() >= PAUSES_MAX {
            return Err(BadPause::TooMany);
        }
        periods.insert(periods.partition_point(|it| it.from <= pause.from), pause);
        Ok(())
    }

    /// Returns the moment before which no time can be taken for a missed one, even without its
    /// pause.
    fn forgotten_until(&self) -> Stamp {
        let Some(latest) = self.newest() else { return Stamp(0) };
        let oldest_shown = self.history.iter().map(|run| run.scheduled.unwrap_or(run.begun)).min();
        let known_since = self.tracking.as_ref().map(|tracking| tracking.known_since);
        oldest_shown.into_iter().chain(known_since).fold(latest.asked.min(latest.begun), Stamp::min)
    }

    /// Adds the pauses that an external backend stores apart from the record. A client that does
    /// not know of them has noted their times as missed.
    pub fn join_pauses(&mut self, pauses: Pauses) {
        if pauses.is_empty() || self.current().is_none_or(|run| run.every_ms == 0) {
            return;
        }

        let schedule = self.calendar().cloned();
        if let Some(repairs) = &mut self.repairs {
            repairs.backlog.remove_skipped(&pauses, schedule.as_deref());
        }
        self.pauses = pauses;
    }
}

/// Checks the period of a new pause, and returns its start.
fn start_of(from: Option<Stamp>, until: Stamp, now: Stamp) -> Result<Stamp, BadPause> {
    let from = from.unwrap_or(now);
    if from.0.saturating_add(START_GRACE_MS) < now.0 {
        Err(BadPause::PastStart)
    } else if until <= from.max(now) {
        Err(BadPause::EarlyEnd)
    } else if until.0 - now.0 > PAUSE_AHEAD_MS_MAX {
        Err(BadPause::LateEnd)
    } else {
        Ok(from.max(now))
    }
}
