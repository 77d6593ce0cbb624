//! Applies the [run-once rules](lockkeeper_jobs) to the records of an external backend.
//!
//! Unlike a Lockkeeper server, a backend has no leader's clock to compare the client's with, and
//! does not know that it was restored from a backup.

mod encoding;
mod json;
mod pauses;
#[cfg(all(test, feature = "schedule"))]
mod schedule_tests;

use std::collections::BTreeMap;

use lockkeeper_jobs::{
    self as jobs, Call, Decision, Error, Holder, Limit, Operator, Query, Rules, Run, RunKind,
    RunOutcome, Stamp, Store, Token, limits,
};
use lockkeeper_types::once::conversions;
use lockkeeper_wire::native::resolve_once::Resolution;
use lockkeeper_wire::native::{self, refused::Code};
use serde::{Deserialize, Serialize};

use self::json::Json;

const STORE: Store = Store { rules: Rules::LATEST, leader_time: None, gap: None };
const DAY_MS: u64 = 86_400_000;

/// A default retention would let a job run again, and none could fill a store that others share.
const NEEDS_RETENTION: &str = "on etcd and ZooKeeper, a one-time key needs a retention, after \
    which its job can run again; set `keep`, for example to 90 days or forever";

/// The stored state of one run-once key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Json", into = "Json")]
pub(super) struct Record {
    state: jobs::Record,
    /// For each attempt without an outcome, the names under which the backend stores its queue
    /// entry.
    entries: BTreeMap<Token, Vec<String>>,
    /// Whether the record is stored without an expiry. Earlier releases gave every completed
    /// record one.
    lasts: bool,
    /// Whether an expiring record is known not to be a TTL znode. Earlier releases created those,
    /// and drop this field.
    no_ttl: bool,
}

/// The client that makes a run-once request, and the current time.
pub(super) struct Worker<'a> {
    /// The fencing token of the client's hold.
    pub(super) token: u64,
    pub(super) entry_names: &'a [String],
    pub(super) host: &'a str,
    pub(super) pid: u32,
    pub(super) now_ms: u64,
}

/// The result of a state transition: a response, and possibly a record to write.
#[expect(clippy::large_enum_variant, reason = "a short-lived return value")]
pub(super) enum Verdict<T> {
    /// The record is unchanged.
    Unchanged(T),
    Write(Record, T),
}

impl<T> Verdict<T> {
    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Verdict<U> {
        match self {
            Self::Unchanged(response) => Verdict::Unchanged(convert(response)),
            Self::Write(record, response) => Verdict::Write(record, convert(response)),
        }
    }
}

/// The code and message of a rejected request.
pub(super) type Rejection = (Code, String);

impl Record {
    /// Records the start of an attempt, or returns the key's state if no run should start.
    pub(super) fn begin(
        self,
        request: &native::BeginOnce,
        worker: &Worker<'_>,
    ) -> Result<Verdict<native::Begun>, Rejection> {
        if self.is_new_one_time_key(request) && request.keep_ms == 0 {
            return Err((Code::BadRequest, NEEDS_RETENTION.to_owned()));
        }
        self.start(request, conversions::run_kind(request).as_ref(), worker)
    }

    /// Whether `request` would create the record of a one-time key.
    pub(super) fn is_new_one_time_key(&self, request: &native::BeginOnce) -> bool {
        self.is_empty() && request.every_ms == 0 && conversions::run_kind(request).is_none()
    }

    /// Like [`Self::begin`], for a time that failed or was missed.
    pub(super) fn catch_up(
        self,
        request: &native::BeginOnce,
        worker: &Worker<'_>,
    ) -> Result<Verdict<native::Begun>, Rejection> {
        let schedule = request.schedule.as_ref().ok_or_else(|| rejection(Error::BadSchedule))?;
        let kind = RunKind::CatchUp(conversions::calendar(schedule), conversions::check(request));
        self.start(request, Some(&kind), worker)
    }

    /// Stores the request's schedule, and starts no run.
    pub(super) fn set_schedule(
        self,
        request: &native::BeginOnce,
        worker: &Worker<'_>,
    ) -> Result<Verdict<native::Begun>, Rejection> {
        let kind =
            conversions::registration(request).ok_or_else(|| rejection(Error::BadSchedule))?;
        self.start(request, Some(&kind), worker)
    }

    fn start(
        mut self,
        request: &native::BeginOnce,
        kind: Option<&RunKind>,
        worker: &Worker<'_>,
    ) -> Result<Verdict<native::Begun>, Rejection> {
        let call = Call::new(conversions::parameters(request), kind, STORE.rules);
        let Worker { token, host, pid, now_ms, .. } = *worker;
        let holder = Holder { token: Token(token), host, pid, at: Stamp(now_ms) };
        let decision = call.and_then(|call| self.state.begin(&call, &holder, &STORE));
        let Decision { begun, must_store } = decision.map_err(rejection)?;
        if !must_store {
            return Ok(Verdict::Unchanged(conversions::begun(&begun)));
        }
        self.entries.insert(holder.token, worker.entry_names.to_vec());
        Ok(self.write(conversions::begun(&begun)))
    }

    /// Records the outcome of an attempt. `is_repeated` indicates that an earlier write may have
    /// succeeded.
    pub(super) fn end(
        mut self,
        request: &native::EndOnce,
        worker: &Worker<'_>,
        is_repeated: bool,
    ) -> Result<Verdict<()>, Rejection> {
        let missing = || (Code::BadRequest, "the request has no outcome to record".to_owned());
        let end = conversions::end(request).ok_or_else(missing)?;
        end.check(STORE.rules).map_err(rejection)?;
        let token = Token(worker.token);
        let Err(error) = self.state.end(&end, token, Stamp(worker.now_ms), STORE.rules) else {
            return Ok(self.write(()));
        };
        // After a takeover, a closed attempt does not prove that this result was stored.
        let is_stored = self.state.done.as_ref().is_some_and(|done| done.token == token);
        if !is_stored && self.state.token() > Some(token) {
            return Err((Code::NotHeld, "another client has taken over the run".to_owned()));
        }
        if is_repeated { Ok(Verdict::Unchanged(())) } else { Err(rejection(error)) }
    }

    /// Deletes the record if `if_token` is the fencing token of its latest attempt.
    pub(super) fn forget(self, if_token: u64) -> Result<Verdict<()>, Rejection> {
        match self.token().ok_or_else(no_record)? {
            token if token == if_token => Ok(Verdict::Write(Self::default(), ())),
            token => {
                Err((Code::StaleToken, format!("the latest attempt has the fencing token {token}")))
            }
        }
    }

    /// Marks runs as completed or deletes an interrupted key, for an operator who holds the key's
    /// lock under `token`.
    pub(super) fn resolve(
        mut self,
        request: &native::ResolveOnce,
        token: u64,
        now_ms: u64,
    ) -> Result<Verdict<()>, Rejection> {
        self.token().ok_or_else(no_record)?;
        if request.resolution == Some(Resolution::Forgotten(true)) {
            let run = self.state.take_interrupted(Token(request.if_token));
            run.ok_or_else(|| rejection(Error::Changed))?;
            return Ok(Verdict::Write(Self::default(), ()));
        }

        let malformed = || (Code::BadRequest, "the run must be completed or forgotten".to_owned());
        let (mark, output) = conversions::mark(request).ok_or_else(malformed)?;
        let operator = Operator { token: Token(token), at: Stamp(now_ms), holder: None };
        self.state.resolve(mark, output, operator, &STORE).map_err(rejection)?;
        Ok(self.write(()))
    }

    fn write<T>(mut self, response: T) -> Verdict<T> {
        // An earlier release has started a one-time key without a retention.
        let has_default = |run: &Run| run.every_ms == 0 && run.keep_ms == 0;
        let is_declared = self.state.done.as_ref().is_some_and(|done| !has_default(&done.run));
        self.lasts = is_declared && self.state.kept_ms(STORE.rules).is_none();
        self.no_ttl = self.kept_ms().is_some();
        Verdict::Write(self, response)
    }

    const fn retention_rules(&self) -> Rules {
        if self.lasts { STORE.rules } else { Rules::Repairs }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.current().is_none()
    }

    /// Whether the key has an unfinished run, or its job is recurring.
    pub(super) fn is_monitored(&self) -> bool {
        self.state.is_monitored()
    }

    /// Whether the attempt `token` has completed a one-time key.
    pub(super) fn is_final(&self, token: u64) -> bool {
        self.state.done.as_ref().is_some_and(|it| it.token == Token(token) && it.run.every_ms == 0)
    }

    /// Returns the retention time in milliseconds, or `None` if the record does not expire.
    pub(super) fn kept_ms(&self) -> Option<u64> {
        self.state.kept_ms(self.retention_rules())
    }

    /// Returns the record if `request` would only replay its result. Expiry is decided under the
    /// key's lock, so a record that seems expired at `now_ms` is not returned.
    pub(super) fn replay(
        &self,
        name: &str,
        request: &native::BeginOnce,
        now_ms: u64,
    ) -> Option<native::Once> {
        let is_replay = self.state.is_replay(&conversions::parameters(request), STORE.rules);
        let is_kept = self.expiry_ms().is_none_or(|expiry_ms| now_ms < expiry_ms);
        (is_replay && is_kept).then(|| self.view(name, false, now_ms))?
    }

    /// Whether an earlier release may have stored the record as a TTL znode.
    #[cfg(feature = "zookeeper")]
    pub(super) fn may_have_ttl(&self) -> bool {
        !self.no_ttl && self.kept_ms().is_some()
    }

    /// Returns the wall-clock time at which the retention ends, if it does.
    pub(super) fn expiry_ms(&self) -> Option<u64> {
        Some(self.state.done.as_ref()?.at.0.saturating_add(self.kept_ms()?))
    }

    /// Returns the fencing token of the latest attempt, which is 0 for a key that has only a
    /// schedule.
    pub(super) fn token(&self) -> Option<u64> {
        self.state.current().map(|_| self.state.token().map_or(0, |token| token.0))
    }

    /// Returns the fencing token of the attempt that may still be running, even in an extra run.
    fn pending_token(&self) -> Option<Token> {
        let last = self.state.history.last();
        let extra = last.filter(|run| run.is_extra && run.outcome == RunOutcome::Unknown);
        let extra = extra.map(|run| run.token).filter(|it| Some(*it) > self.state.token());
        extra.or_else(|| self.state.pending_token())
    }

    /// Returns the names of the queue entry of the attempt that may still be running.
    pub(super) fn entry_names(&self) -> Option<&[String]> {
        self.entries.get(&self.pending_token()?).map(Vec::as_slice)
    }

    /// Converts the record to its wire format. `has_entry` indicates that the queue entry from
    /// [`Self::entry_names`] still exists.
    pub(super) fn view(&self, name: &str, has_entry: bool, now_ms: u64) -> Option<native::Once> {
        let held = self.pending_token().filter(|_| has_entry);
        let is_running = held.is_some() && held == self.state.pending_token();
        let query =
            Query { rules: self.retention_rules(), is_running, time_ms: now_ms, has_output: true };
        let job = conversions::once(self.state.view(name, query)?, Stamp(now_ms));
        let history = self.state.clone().into_history(STORE.rules, |it| Some(it) == held);
        Some(conversions::with_history(job, history, true))
    }
}

pub(super) fn no_record() -> Rejection {
    (Code::NotBegun, "the key has no run-once record; see `once ls`".to_owned())
}

fn rejection(error: Error) -> Rejection {
    let (code, message) = match error {
        Error::Limit(limit) => return (Code::LimitReached, beyond(limit)),
        Error::ClocksDiffer { own, other, .. } => {
            let message = format!(
                "the job was not run: the scheduled time or the latest run is {} s ahead of this \
                 machine's clock; synchronize the clocks to within 10% of the interval",
                other.0.saturating_sub(own.0).div_ceil(1_000)
            );
            return (Code::ClocksDiffer, message);
        }
        Error::Paused { until } => {
            let end = format_time(until);
            return (Code::Paused, format!("not run: an operator has paused the job until {end}"));
        }
        Error::BadPause(why) => return (Code::BadRequest, why.describe()),
        Error::OtherInput => (
            Code::OtherInput,
            "the key was already started with another input; use a separate key for each job",
        ),
        Error::BadSchedule => (Code::BadRequest, "the schedule is invalid or too long"),
        Error::OtherSchedule => {
            (Code::OtherSchedule, "the key has a different schedule or interval than this call")
        }
        Error::Superseded => {
            (Code::Superseded, "the key already has a run for a later scheduled time")
        }
        Error::NotBegun => {
            (Code::NotBegun, "the key has no record, or this session did not start a run for it")
        }
        Error::TimeCompleted => {
            (Code::NotMissed, "the run for that scheduled time has already completed")
        }
        Error::TimeObscured => {
            (Code::NotMissed, "the key's record cannot show whether that scheduled time has run")
        }
        Error::Changed => (
            Code::StaleToken,
            "the attempt with that fencing token has completed, or a later one has started",
        ),
        Error::Busy => (Code::Busy, "the key's lock is held; retry after it is released"),
        Error::Unsupported => (Code::Unsupported, "this backend does not support the request"),
    };
    (code, message.to_owned())
}

fn format_time(time: Stamp) -> String {
    cfg_select! {
        feature = "schedule" => { format!("{:.0}", lockkeeper_types::schedule::utc(time.0)) }
        _ => { format!("the Unix time {}", time.0 / 1_000) }
    }
}

fn beyond(limit: Limit) -> String {
    match limit {
        Limit::InputBytes => {
            format!("the input digest has at most {} bytes", limits::INPUT_BYTES_MAX)
        }
        Limit::ResultBytes => format!("a result has at most {} bytes", limits::RESULT_BYTES_MAX),
        Limit::Attempts => format!(
            "{} attempts were interrupted with unknown outcomes; check their effects, then run \
             `lockkeeper once forget`",
            limits::ATTEMPTS_MAX
        ),
        Limit::IntervalMin => format!("the shortest interval is {} ms", limits::INTERVAL_MS_MIN),
        Limit::IntervalMax => {
            format!("the longest interval is {} days", limits::INTERVAL_MS_MAX / DAY_MS)
        }
        Limit::Keep => {
            format!(
                "a record is kept for at most {} days, or forever",
                limits::KEEP_MS_MAX / DAY_MS
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_wire::native::begin_once::Again;
    use lockkeeper_wire::native::end_once::End;
    use lockkeeper_wire::native::{begun, once};

    use super::*;

    fn worker(token: u64) -> Worker<'static> {
        Worker { token, entry_names: &[], host: "a", pid: 1, now_ms: 1_000_000 }
    }

    fn begin_request(again: Again, every_ms: u64, asked_ms: u64) -> native::BeginOnce {
        native::BeginOnce {
            asked_stamp_ms: asked_ms,
            now_stamp_ms: asked_ms,
            every_ms,
            keep_ms: DAY_MS,
            again: again.into(),
            ..native::BeginOnce::default()
        }
    }

    /// Applies a `BeginOnce` request. Returns the updated record, and the state and attempts that
    /// the response reports.
    fn begin(
        record: Record,
        request: &native::BeginOnce,
        token: u64,
    ) -> (Record, begun::State, Vec<u64>) {
        match record.clone().begin(request, &worker(token)).unwrap() {
            Verdict::Unchanged(begun) => (record, begun.state(), begun.attempts),
            Verdict::Write(record, begun) => (record, begun.state(), begun.attempts),
        }
    }

    fn end(record: Record, end: &End, token: u64) -> Record {
        match record.end(&request(end), &worker(token), false).unwrap() {
            Verdict::Write(record, ()) => record,
            Verdict::Unchanged(()) => panic!("expected a record to write"),
        }
    }

    fn request(end: &End) -> native::EndOnce {
        native::EndOnce { end: Some(end.clone()), ..native::EndOnce::default() }
    }

    fn done() -> End {
        End::Done(native::Output { result: (0..=255).collect(), errors: Vec::new() })
    }

    #[test]
    fn run_stays_unresolved_until_its_outcome_is_recorded() {
        let once = begin_request(Again::Ask, 0, 5);
        let (record, state, _) = begin(Record::default(), &once, 7);
        assert_eq!((state, record.kept_ms()), (begun::State::Now, None));
        // The same holder may repeat its request, but a new holder sees an interrupted run.
        assert_eq!(begin(record.clone(), &once, 7).1, begun::State::Now);
        assert_eq!(begin(record.clone(), &once, 8).1, begun::State::Interrupted);
        let (again, state, attempts) =
            begin(record.clone(), &begin_request(Again::Repeat, 0, 6), 8);
        assert_eq!((state, attempts), (begun::State::Now, vec![7]));
        // Undoing the retry restores the previous record.
        assert_eq!(
            end(again.clone(), &End::Undone(true), 8).view("k", false, 0),
            record.view("k", false, 0)
        );
        let settled = begin(record.clone(), &begin_request(Again::Settled, 0, 6), 8).0;
        assert!(end(settled, &End::Undone(true), 8).is_empty());
        let record = end(again, &done(), 8);
        assert_eq!((record.token(), record.kept_ms()), (Some(8), Some(DAY_MS)));
        assert_eq!(begin(record.clone(), &once, 9).1, begun::State::Done);
        let stored = serde_json::to_vec(&record).unwrap();
        let read: Record = serde_json::from_slice(&stored).unwrap();
        assert_eq!(read.view("k", false, 0), record.view("k", false, 0));
        assert!(matches!(
            record.end(&request(&done()), &worker(9), false),
            Err((Code::NotBegun, _))
        ));
    }

    #[test]
    fn periodic_run_is_due_after_90_percent_of_its_interval() {
        let first = begin(Record::default(), &begin_request(Again::Ask, 10_000, 50_000), 1).0;
        let first = end(first, &done(), 1);
        assert_eq!(
            begin(first.clone(), &begin_request(Again::Ask, 10_000, 58_999), 2).1,
            begun::State::Done
        );
        assert_eq!(
            begin(first.clone(), &begin_request(Again::Ask, 10_000, 59_000), 2).1,
            begun::State::Now
        );
        let behind = first.begin(&begin_request(Again::Ask, 10_000, 48_000), &worker(2));
        assert!(matches!(behind, Err((Code::ClocksDiffer, _))));
    }

    #[test]
    fn only_a_one_time_key_expires_and_it_needs_a_retention() {
        let call = |every_ms, keep_ms| native::BeginOnce {
            keep_ms,
            ..begin_request(Again::Ask, every_ms, 5)
        };
        let Err((_, why)) = Record::default().begin(&call(0, 0), &worker(1)) else { panic!() };
        assert!(why.contains("set `keep`"), "{why}");
        for (every_ms, keep_ms, expected) in
            [(0, 5_000, Some(5_000)), (0, u64::MAX, None), (10_000, 0, None), (10_000, 5, None)]
        {
            let record = end(begin(Record::default(), &call(every_ms, keep_ms), 1).0, &done(), 1);
            let read: Record =
                serde_json::from_slice(&serde_json::to_vec(&record).unwrap()).unwrap();
            assert_eq!(read.kept_ms(), expected);
            assert_eq!(begin(read, &call(every_ms, 0), 2).1, begun::State::Done);
        }
    }

    #[test]
    fn records_of_earlier_releases_keep_their_expiry() {
        let read = |json| serde_json::from_str::<Record>(json).unwrap();
        let completed = read(include_str!("../../../testdata/once_51a58a4/done.json"));
        assert_eq!(completed.kept_ms(), Some(30 * DAY_MS));
        let failed = read(include_str!("../../../testdata/once_51a58a4/failed.json"));
        let retry = native::BeginOnce { keep_ms: 0, ..begin_request(Again::Repeat, 0, 5) };
        assert_eq!(end(begin(failed, &retry, 11).0, &done(), 11).kept_ms(), Some(15 * DAY_MS));
    }

    /// Parses a record that release 51a58a4 wrote to etcd, and checks that it serializes to the
    /// same bytes. Do not update these fixtures: existing backends still contain such records.
    fn released(fixture: &str) -> native::Once {
        let record: Record = serde_json::from_str(fixture).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), fixture.trim_end());
        record.view("key", false, 0).unwrap()
    }

    #[test]
    fn completed_once_record_keeps_the_format_of_earlier_releases() {
        let once = released(include_str!("../../../testdata/once_51a58a4/done.json"));
        assert_eq!(once.state(), once::State::Done);
        assert_eq!((once.asked_stamp_ms, once.every_ms), (1_798_235_924_435, 3_600_000));
        assert_eq!(once.input.len(), 32);
        assert_eq!(once.output.unwrap().result, b"ok \xc3\xbc\xff\n");
    }

    #[test]
    fn interrupted_once_record_keeps_the_format_of_earlier_releases() {
        let once = released(include_str!("../../../testdata/once_51a58a4/failed.json"));
        assert_eq!(once.state(), once::State::Interrupted);
        assert_eq!((once.attempts, once.failed), (vec![6, 10], Some(4)));
        assert_eq!(once.output.unwrap().errors, b"declined\n");
    }
}
