//! Run-once records on external backends.
//!
//! The state transitions match those of Lockkeeper servers. A run is recorded before its work
//! starts, and stays unresolved until a client reports its outcome. Unlike the servers, this module
//! does not handle restores from a backup, and does not compare the client's clock with a leader's.
//!
//! Records are stored as JSON, so the field names and their order are a persistent format. Release
//! `51a58a4` ignores the schedule and the history, and drops them when it writes a record.

mod calendar;
mod history;
#[cfg(all(test, feature = "schedule"))]
mod schedule_tests;

use lockkeeper_wire::native::begin_once::{Again, ScheduleCheck};
use lockkeeper_wire::native::{self, begun, end_once::End, once, refused::Code};
use serde::{Deserialize, Serialize};

use self::calendar::Calendar;
use self::history::PastRun;

/// The default retention time of a completion record.
const KEPT_MS: u64 = 15 * DAY_MS;
/// The maximum retention time.
const KEEP_MS_MAX: u64 = 3_650 * DAY_MS;
/// The minimum and maximum interval of a periodic job.
const EVERY_MS: (u64, u64) = (1_000, 400 * DAY_MS);
/// The maximum number of unresolved attempts per run.
const ATTEMPTS_MAX: usize = 100;
/// How many unresolved runs are retained. They are the latest run and its predecessor.
const OPEN_RUNS_MAX: usize = 2;
const DAY_MS: u64 = 86_400_000;

/// The stored state of one run-once key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    done: Option<DoneRun>,
    /// The unresolved runs, oldest first. If the latest attempt is undone, the record reverts to
    /// the entries before the last one.
    open: Vec<OpenRun>,
    /// Earlier attempts and extra runs, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    history: Vec<PastRun>,
}

/// The fields common to all runs. Timestamps are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Run {
    /// When the run was requested, on the requesting client's clock.
    asked_ms: u64,
    /// The interval of a periodic job, or 0 for a one-time key.
    every_ms: u64,
    keep_ms: u64,
    #[serde(with = "text")]
    input: Vec<u8>,
    host: String,
    pid: u32,
    begun_ms: u64,
    /// With a schedule, `asked_ms` is the scheduled time and `every_ms` the distance to the next.
    #[serde(skip_serializing_if = "Option::is_none")]
    calendar: Option<Calendar>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OpenRun {
    run: Run,
    /// The fencing tokens of the run's attempts, oldest first. Never empty.
    attempts: Vec<u64>,
    /// The names under which the backend stores the queue entry of the latest attempt.
    place: Vec<String>,
    failure: Option<Failure>,
    /// Whether the latest attempt is a retry. If so, the preceding `OpenRun` in the record contains
    /// the state of this run before the retry.
    is_repeated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Failure {
    code: i32,
    output: Output,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DoneRun {
    run: Run,
    token: u64,
    at_ms: u64,
    output: Output,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Output {
    #[serde(with = "text")]
    result: Vec<u8>,
    #[serde(with = "text")]
    errors: Vec<u8>,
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

/// The code and message of a rejected request.
pub(super) type Rejection = (Code, String);

impl Record {
    /// Records the start of an attempt, or returns the key's state if no run should start.
    pub(super) fn begin(
        mut self,
        begin: &native::BeginOnce,
        worker: &Worker<'_>,
    ) -> Result<Verdict<native::Begun>, Rejection> {
        check(begin)?;
        if begin.extra {
            return Ok(self.begin_extra(worker));
        }
        let is_other = self.newest().is_some_and(|run| run.is_of_other_input(&begin.input));
        let other_input = || {
            let what =
                "the key was already started with another input; use a separate key for each job";
            Err((Code::OtherInput, what.to_owned()))
        };
        if let Some((open, earlier)) = self.open.split_last()
            && open.is_worked_on_under(worker.token)
        {
            // An earlier copy of this request succeeded.
            return if is_other {
                other_input()
            } else {
                Ok(Verdict::Unchanged(now(tokens(earlier))))
            };
        }
        let run = Run::new(begin, worker);
        let is_due = match &run.calendar {
            Some(calendar) => calendar.is_due(begin, self.newest())?,
            None => is_due(begin, self.newest())?,
        };
        if !is_due && is_other {
            return other_input();
        }
        if !is_due && self.would_move_open_run(&run) {
            return Err((Code::OtherSchedule, "the key has a different schedule".to_owned()));
        }
        if !is_due && let Some(response) = self.response_without_retry(begin.again())? {
            return Ok(match self.adopt_schedule(run, begin.schedule_check()) {
                true => Verdict::Write(self, response),
                false => Verdict::Unchanged(response),
            });
        }
        self.history = self.recent_attempts();
        let interrupted = match is_due {
            true => self.begin_run(run, worker),
            false => self.repeat_run(run, worker, begin.again() == Again::Settled),
        };
        Ok(Verdict::Write(self, now(interrupted)))
    }

    /// Returns the response to a call for which no new run is due, or `None` if the call retries
    /// the interrupted run.
    fn response_without_retry(&self, again: Again) -> Result<Option<native::Begun>, Rejection> {
        let Some(newest) = self.open.last() else {
            let state = begun::State::Done.into();
            return Ok(Some(native::Begun { state, ..Default::default() }));
        };
        match again {
            Again::Ask => Ok(Some(native::Begun {
                state: begun::State::Interrupted.into(),
                attempts: newest.attempts.clone(),
                since_stamp_ms: newest.run.begun_ms,
            })),
            Again::Repeat if newest.attempts.len() >= ATTEMPTS_MAX => {
                let what = "attempts were interrupted with unknown outcomes; check their effects, \
                            then run `lockkeeper once forget`";
                Err((Code::LimitReached, format!("{ATTEMPTS_MAX} {what}")))
            }
            Again::Repeat | Again::Settled => Ok(None),
        }
    }

    /// Returns whether a call would give the interrupted run another scheduled time. A retry would
    /// then process the data of another day.
    fn would_move_open_run(&self, call: &Run) -> bool {
        let at = |run: &Run| run.calendar.as_ref().map(|calendar| calendar.at_ms);
        let stored = self.open.last().and_then(|open| at(&open.run));
        stored.zip(at(call)).is_some_and(|(stored, own)| stored != own)
    }

    /// Gives the newest run the schedule of a call that started no run, if the call replaces the
    /// schedule or the run has none. Returns whether the record changed.
    fn adopt_schedule(&mut self, call: Run, check: ScheduleCheck) -> bool {
        let open = self.open.last_mut().map(|open| &mut open.run);
        let Some(newest) = open.or_else(|| self.done.as_mut().map(|done| &mut done.run)) else {
            return false;
        };
        let is_adopted = call.calendar.is_some()
            && newest.calendar != call.calendar
            && (check == ScheduleCheck::Replace || newest.calendar.is_none());
        if is_adopted {
            // The record expires no earlier than before, and outlives two further new times.
            let until_ms = call.asked_ms + call.calendar.as_ref().map_or(0, Calendar::kept_ms);
            newest.keep_ms = newest.kept_ms().max(until_ms.saturating_sub(newest.asked_ms));
            (newest.calendar, newest.every_ms) = (call.calendar, call.every_ms);
        }
        is_adopted
    }

    /// Records the outcome of an attempt. `is_repeated` indicates that an earlier write may have
    /// succeeded.
    pub(super) fn end(
        mut self,
        end: &End,
        worker: &Worker<'_>,
        is_repeated: bool,
    ) -> Result<Verdict<()>, Rejection> {
        if self.end_extra(end, worker) {
            return Ok(Verdict::Write(self, ()));
        }
        let Some(mut open) = self.open.pop_if(|open| open.is_worked_on_under(worker.token)) else {
            // After a takeover, a closed attempt does not prove that this result was stored.
            let is_stored = self.done.as_ref().is_some_and(|done| done.token == worker.token);
            if !is_stored && self.token() > Some(worker.token) {
                return Err((Code::NotHeld, "another client has taken over the run".to_owned()));
            }
            if is_repeated {
                return Ok(Verdict::Unchanged(()));
            }
            let what = "the key has no record, or this session did not start a run for it";
            return Err((Code::NotBegun, what.to_owned()));
        };
        match end {
            End::Done(output) => {
                self.open.clear();
                let (token, at_ms, output) = (worker.token, worker.now_ms, output.clone().into());
                self.done = Some(DoneRun { run: open.run, token, at_ms, output });
            }
            // Removing the attempt has already restored the previous state.
            End::Undone(_) => {}
            End::Failed(native::Failed { code, output }) => {
                let output = output.clone().unwrap_or_default().into();
                open.failure = Some(Failure { code: *code, output });
                self.open.push(open);
            }
        }
        Ok(Verdict::Write(self, ()))
    }

    /// Starts a new run, and returns the fencing tokens of interrupted attempts.
    fn begin_run(&mut self, run: Run, worker: &Worker<'_>) -> Vec<u64> {
        self.forget_before();
        let interrupted = tokens(&self.open);
        // This client is the last to be informed of the older interrupted run, which is now
        // dropped.
        let kept = self.open.len().min(OPEN_RUNS_MAX - 1);
        self.open.drain(..self.open.len() - kept);
        let (attempts, place) = (vec![worker.token], worker.entry_names.to_vec());
        self.open.push(OpenRun { run, attempts, place, failure: None, is_repeated: false });
        interrupted
    }

    /// Retries the latest run. `is_settled` indicates that its earlier attempts had no effect.
    fn repeat_run(&mut self, run: Run, worker: &Worker<'_>, is_settled: bool) -> Vec<u64> {
        self.forget_before();
        let Some(newest) = self.open.last() else { return self.begin_run(run, worker) };
        let run = run.repeating(&newest.run);
        let mut attempts = if is_settled { Vec::new() } else { newest.attempts.clone() };
        if is_settled {
            self.open.pop();
        }
        let interrupted = tokens(&self.open);
        // The same hold can retry after its own attempt has failed.
        if attempts.last() != Some(&worker.token) {
            attempts.push(worker.token);
        }
        let place = worker.entry_names.to_vec();
        self.open.push(OpenRun { run, attempts, place, failure: None, is_repeated: !is_settled });
        interrupted
    }

    /// Discards the state that was saved for rolling back the latest attempt. That attempt can no
    /// longer be undone.
    fn forget_before(&mut self) {
        if let Some(newest) = self.open.last_mut()
            && std::mem::take(&mut newest.is_repeated)
        {
            self.open.remove(self.open.len() - 2);
        }
    }

    fn newest(&self) -> Option<&Run> {
        let open = self.open.last().map(|open| &open.run);
        open.or_else(|| self.done.as_ref().map(|done| &done.run))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.newest().is_none()
    }

    /// Returns the retention time in milliseconds, or `None` while a run is unresolved.
    pub(super) fn kept_ms(&self) -> Option<u64> {
        Some(self.done.as_ref().filter(|_| self.open.is_empty())?.run.kept_ms())
    }

    /// Returns the wall-clock time at which the retention ends, or `None` while a run is
    /// unresolved.
    #[cfg(feature = "etcd")]
    pub(super) fn expiry_ms(&self) -> Option<u64> {
        Some(self.done.as_ref()?.at_ms.saturating_add(self.kept_ms()?))
    }

    /// Returns the fencing token of the latest attempt.
    pub(super) fn token(&self) -> Option<u64> {
        let open = self.open.last().and_then(|open| open.attempts.last().copied());
        open.or_else(|| self.done.as_ref().map(|done| done.token))
    }

    /// Returns the names of the queue entry of the attempt that may still be running.
    pub(super) fn entry_names(&self) -> Option<&[String]> {
        let open = self.open.last().filter(|open| open.failure.is_none());
        self.extra_entry_names().or_else(|| open.map(|open| &open.place[..]))
    }

    /// Converts the record to its wire format. `is_running` indicates that the attempt's queue
    /// entry still exists.
    pub(super) fn view(&self, name: &str, is_running: bool, now_ms: u64) -> Option<native::Once> {
        let run = self.newest()?;
        let open = self.open.last();
        let done = self.done.as_ref().filter(|_| open.is_none());
        let failure = open.and_then(|open| open.failure.as_ref());
        let output = failure.map(|it| &it.output).or_else(|| done.map(|it| &it.output));
        let state = match open {
            None => once::State::Done,
            Some(_) if is_running && self.extra_entry_names().is_none() => once::State::Running,
            Some(_) => once::State::Interrupted,
        };
        let passed_ms = now_ms.saturating_sub(run.asked_ms);
        let kept_ms = self
            .kept_ms()
            .zip(done)
            .map(|(kept_ms, done)| kept_ms.saturating_sub(now_ms.saturating_sub(done.at_ms)));
        Some(native::Once {
            name: name.to_owned(),
            state: state.into(),
            asked_stamp_ms: run.asked_ms,
            begun_stamp_ms: run.begun_ms,
            done_stamp_ms: done.map_or(0, |done| done.at_ms),
            attempts: match (open, done) {
                (Some(open), _) => open.attempts.clone(),
                (None, done) => done.iter().map(|done| done.token).collect(),
            },
            host: run.host.clone(),
            pid: run.pid,
            every_ms: run.every_ms,
            input: run.input.clone(),
            output_bytes: output.map_or(0, Output::len),
            output: output.cloned().map(Into::into),
            failed: failure.map(|failure| failure.code),
            kept_ms: kept_ms.unwrap_or(0),
            is_overdue: match &run.calendar {
                Some(calendar) => calendar.is_overdue(now_ms),
                None => run.every_ms > 0 && passed_ms > run.every_ms + run.every_ms / 10,
            },
            now_stamp_ms: now_ms,
            schedule: run.calendar.clone().map(Into::into),
            history: self.history_view(is_running),
            origin: None,
            history_start_stamp_ms: 0,
            long_runs_expected: false,
            output_withheld: false,
        })
    }
}

impl OpenRun {
    fn is_worked_on_under(&self, token: u64) -> bool {
        self.attempts.last() == Some(&token) && self.failure.is_none()
    }
}

impl Run {
    fn kept_ms(&self) -> u64 {
        let keep_ms = if self.keep_ms == 0 { KEPT_MS } else { self.keep_ms };
        let periods_ms = self.calendar.as_ref().map(Calendar::kept_ms);
        keep_ms.max(periods_ms.unwrap_or_else(|| self.every_ms.saturating_mul(2)))
    }

    fn new(begin: &native::BeginOnce, worker: &Worker<'_>) -> Self {
        let calendar = begin.schedule.clone().map(Calendar::from);
        let asked_ms = begin.asked_stamp_ms.min(begin.now_stamp_ms);
        Self {
            asked_ms: calendar.as_ref().map_or(asked_ms, |calendar| calendar.at_ms),
            every_ms: calendar.as_ref().map_or(begin.every_ms, Calendar::gap_ms),
            calendar,
            keep_ms: begin.keep_ms,
            input: begin.input.clone(),
            host: worker.host.to_owned(),
            pid: worker.pid,
            begun_ms: worker.now_ms,
        }
    }

    /// Turns this run into a retry of `earlier`. The retry inherits the request time of `earlier`,
    /// and any parameters that it does not set itself.
    fn repeating(self, earlier: &Self) -> Self {
        Self {
            asked_ms: earlier.asked_ms,
            every_ms: if self.every_ms == 0 { earlier.every_ms } else { self.every_ms },
            keep_ms: if self.keep_ms == 0 { earlier.keep_ms } else { self.keep_ms },
            input: if self.input.is_empty() { earlier.input.clone() } else { self.input },
            calendar: self.calendar.or_else(|| earlier.calendar.clone()),
            ..self
        }
    }

    /// Whether `input` differs from this run's input. An unset input matches any input.
    fn is_of_other_input(&self, input: &[u8]) -> bool {
        !input.is_empty() && !self.input.is_empty() && self.input != input
    }
}

impl Output {
    fn len(&self) -> u32 {
        u32::try_from(self.result.len() + self.errors.len()).unwrap_or(u32::MAX)
    }
}

impl From<native::Output> for Output {
    fn from(native::Output { result, errors }: native::Output) -> Self {
        Self { result, errors }
    }
}

impl From<Output> for native::Output {
    fn from(Output { result, errors }: Output) -> Self {
        Self { result, errors }
    }
}

fn check(begin: &native::BeginOnce) -> Result<(), Rejection> {
    let (shortest, longest) = EVERY_MS;
    let wrong = match if begin.schedule.is_some() { 0 } else { begin.every_ms } {
        every_ms if every_ms > 0 && every_ms < shortest => {
            format!("the shortest interval is {shortest} ms")
        }
        every_ms if every_ms > longest => {
            format!("the longest interval is {} days", longest / DAY_MS)
        }
        _ if begin.keep_ms > KEEP_MS_MAX => {
            format!("a record is kept for at most {} days", KEEP_MS_MAX / DAY_MS)
        }
        _ => return Ok(()),
    };
    Err((Code::LimitReached, wrong))
}

/// Returns whether a new run is due. A periodic job is due once 90% of its interval has passed
/// since the latest run was requested.
fn is_due(begin: &native::BeginOnce, newest: Option<&Run>) -> Result<bool, Rejection> {
    let (every_ms, now_ms) = (begin.every_ms, begin.now_stamp_ms);
    let Some(newest) = newest else { return Ok(true) };
    if every_ms == 0 {
        return Ok(false);
    }
    if newest.asked_ms > now_ms.saturating_add(every_ms / 10) {
        return Err(clock_is_behind("the latest run's timestamp", newest.asked_ms - now_ms));
    }
    let due_ms = newest.asked_ms.saturating_add(every_ms - every_ms / 10);
    Ok(begin.asked_stamp_ms.min(now_ms) >= due_ms)
}

fn clock_is_behind(what: &str, ahead_ms: u64) -> Rejection {
    let message = format!(
        "the job was not run: {what} is {} s ahead of this machine's clock; synchronize the clocks \
         to within 10% of the interval",
        ahead_ms.div_ceil(1_000)
    );
    (Code::ClocksDiffer, message)
}

fn now(interrupted: Vec<u64>) -> native::Begun {
    let state = begun::State::Now.into();
    native::Begun { state, attempts: interrupted, since_stamp_ms: 0 }
}

/// Returns the fencing tokens of all attempts in the given runs, oldest first.
fn tokens(open: &[OpenRun]) -> Vec<u64> {
    let mut tokens: Vec<_> = open.iter().flat_map(|open| &open.attempts).copied().collect();
    tokens.dedup();
    tokens
}

/// Serializes bytes as a string with one character per byte. This keeps command output readable for
/// a person who inspects the record on the backend.
mod text {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&bytes.iter().map(|byte| char::from(*byte)).collect::<String>())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(from)?;
        let bytes: Result<_, _> = text.chars().map(u8::try_from).collect();
        bytes.map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(token: u64) -> Worker<'static> {
        Worker { token, entry_names: &[], host: "a", pid: 1, now_ms: 1_000_000 }
    }

    fn begin_request(again: Again, every_ms: u64, asked_ms: u64) -> native::BeginOnce {
        native::BeginOnce {
            asked_stamp_ms: asked_ms,
            now_stamp_ms: asked_ms,
            every_ms,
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
        match record.end(end, &worker(token), false).unwrap() {
            Verdict::Write(record, ()) => record,
            Verdict::Unchanged(()) => panic!("expected a record to write"),
        }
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
        assert_eq!((record.token(), record.kept_ms()), (Some(8), Some(KEPT_MS)));
        assert_eq!(begin(record.clone(), &once, 9).1, begun::State::Done);
        let stored = serde_json::to_vec(&record).unwrap();
        assert_eq!(serde_json::from_slice::<Record>(&stored).unwrap(), record);
        assert!(matches!(record.end(&done(), &worker(9), false), Err((Code::NotBegun, _))));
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
