//! Joins a record with its job's pauses, and changes them.
//!
//! The pauses are stored apart, because release 0.5.0 drops the fields of a record that it does not
//! know. That release reads their JSON object as an empty record, which it neither lists nor
//! sweeps.

use lockkeeper_jobs::{BadPause, Error, Pause, PauseChange, Pauses, Stamp};
use lockkeeper_wire::native::refused::Code;

use super::{Record, Rejection, STORE, no_record, rejection};

const RECORD_EXPIRES: &str = "an earlier release has stored this job's record with an expiry, \
    which would end the pause early; pause the job after its next run";

impl Record {
    /// Whether the job has a schedule or an interval. Pauses beside any other record are leftovers.
    pub(in crate::backends) fn is_recurring(&self) -> bool {
        self.state.current().is_some_and(|run| run.every_ms > 0)
    }

    /// Adds the pauses that are stored beside the record.
    pub(in crate::backends) fn with_pauses(
        mut self,
        stored: Option<&[u8]>,
    ) -> Result<Self, Rejection> {
        let Some(stored) = stored.filter(|_| self.is_recurring()) else { return Ok(self) };
        let pauses = parse(stored)?;

        // A backlog that already omits the skipped times stays exactly as a server would have it.
        match pauses.periods.iter().any(|pause| self.notes_as_missed(pause)) {
            true => self.state.join_pauses(pauses),
            false => self.state.pauses = pauses,
        }
        Ok(self)
    }

    /// Changes the `stored` pauses of a record that has not been joined with them. Returns the
    /// bytes to store, or `None` if no pause is left.
    pub(in crate::backends) fn change_pauses(
        &self,
        stored: Option<&[u8]>,
        change: PauseChange<'_>,
        now_ms: u64,
    ) -> Result<Option<Vec<u8>>, Rejection> {
        self.token().ok_or_else(no_record)?;
        let mut state = self.clone().with_pauses(stored)?.state;
        let earlier = state.pauses.periods.clone();
        state.change_pauses(change, Stamp(now_ms), STORE.rules).map_err(rejection)?;
        if let PauseChange::Add { until, .. } = change
            && self.expiry_ms().is_some_and(|expiry_ms| expiry_ms < until.0)
        {
            return Err((Code::BadRequest, RECORD_EXPIRES.to_owned()));
        }

        // Only the holder of the key's lock can remove skipped times from the stored backlog.
        let mut pauses = state.pauses;
        for pause in earlier.into_iter().filter(|it| it.until.0 <= now_ms) {
            if self.notes_as_missed(&pause) && !pauses.periods.contains(&pause) {
                pauses.periods.push(pause);
            }
        }
        pauses.periods.sort_by_key(|pause| pause.from);
        if !pauses.is_valid() {
            return Err(rejection(Error::BadPause(BadPause::TooMany)));
        }

        Ok((!pauses.is_empty()).then(|| serde_json::to_vec(&pauses).unwrap_or_default()))
    }

    /// Whether the backlog has missed times inside a pause.
    fn notes_as_missed(&self, pause: &Pause) -> bool {
        let mut ranges = self.state.repairs.iter().flat_map(|repairs| &repairs.backlog.ranges);
        ranges.any(|it| !it.was_started && it.first < pause.until && pause.from <= it.last)
    }
}

fn parse(stored: &[u8]) -> Result<Pauses, Rejection> {
    let why = match serde_json::from_slice::<Pauses>(stored) {
        Ok(pauses) if pauses.is_valid() && !pauses.is_empty() => return Ok(pauses),
        Ok(_) => "they are inconsistent".to_owned(),
        Err(why) => why.to_string(),
    };

    let message = format!(
        "the job's pauses are damaged ({why}), so it is unknown whether it may run; check the \
         job's own logs, and then delete them and its record with `lockkeeper once forget`"
    );
    Err((Code::Damaged, message))
}

#[cfg(test)]
mod tests {
    use lockkeeper_jobs::{Repairs, TimeRange};

    use super::super::DAY_MS;
    use super::*;

    /// An hourly job whose record expires after 30 days.
    const DONE: &str = include_str!("../../../testdata/once_51a58a4/done.json");
    const RAN_MS: u64 = 1_798_235_924_435;

    fn record() -> Record {
        Record::parse(Some(DONE.as_bytes())).unwrap()
    }

    fn pause_until(until_ms: u64) -> PauseChange<'static> {
        PauseChange::Add {
            from: None,
            until: Stamp(until_ms),
            reason: "",
            previous: None,
            last: None,
        }
    }

    #[test]
    fn damaged_pauses_are_never_absent() {
        let valid = record().change_pauses(None, pause_until(RAN_MS + 2), RAN_MS + 1).unwrap();
        let valid = String::from_utf8(valid.unwrap()).unwrap();
        assert!(record().with_pauses(Some(valid.as_bytes())).is_ok());

        let reversed = valid.replace(&(RAN_MS + 2).to_string(), "5");
        let renamed = valid.replace("periods", "periodz");
        for value in ["", "{}", r#"{"periods":[],"seen":0}"#, &valid[..20], &reversed, &renamed] {
            let joined = record().with_pauses(Some(value.as_bytes()));
            assert!(matches!(joined, Err((Code::Damaged, _))), "{value}: {joined:?}");
        }
    }

    #[test]
    fn pause_cannot_outlast_an_expiring_record() {
        let changed = record().change_pauses(None, pause_until(RAN_MS + 31 * DAY_MS), RAN_MS);
        assert_eq!(changed, Err((Code::BadRequest, RECORD_EXPIRES.to_owned())));
    }

    #[test]
    fn old_pause_stays_while_the_stored_backlog_has_its_times() {
        let (from_ms, until_ms) = (RAN_MS - 9 * DAY_MS, RAN_MS - 8 * DAY_MS);
        let old = record().change_pauses(None, pause_until(until_ms), from_ms).unwrap();
        let count_after_pause = |record: &Record| {
            let new = record.change_pauses(old.as_deref(), pause_until(RAN_MS + DAY_MS), RAN_MS);
            parse(&new.unwrap().unwrap()).unwrap().periods.len()
        };
        let mut record = record();
        assert_eq!(count_after_pause(&record), 1);

        let (first, last) = (Stamp(from_ms), Stamp(until_ms - 1));
        let missed = TimeRange { first, last, was_started: false, is_retriable: true };
        record.state.repairs.insert(Repairs::default()).backlog.ranges.push(missed);
        assert_eq!(count_after_pause(&record), 2);
    }
}
