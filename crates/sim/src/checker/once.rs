//! Checks the side effects and results of run-once jobs.
//!
//! Servers cannot observe side effects, and clients cannot always know whether one occurred. A
//! second side effect is therefore valid if the server reported the first attempt to the client.
//! The violations are an unreported repetition, a lost or fabricated result, and a run that starts
//! too early for its interval.
//!
//! The checker assumes that no job record is deleted or expires during the history.

use std::collections::{BTreeMap, BTreeSet};

use lockkeeper_core::Token;

use crate::checker::Violation;
use crate::checker::violations::{At, Violations};
use crate::{History, Nanos, OnceEntry, OnceObservation};

/// Checks that no side effect goes unnoticed. Either the next attempt is told about the attempt
/// that caused it, or its result is returned to all later requests.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = Violations::of("once");
    let first_clock_jump = history.first_clock_jump.unwrap_or(Nanos::MAX);
    let mut keys: BTreeMap<&str, Key> = BTreeMap::new();
    for entry in &history.once {
        let key = keys.entry(&entry.key).or_default();
        if let Err(message) = key.check(entry, first_clock_jump) {
            violations.add(|| format!("{}: {:?}: {message}", At(entry.at), entry.key));
        }
    }
    violations.into_vec()
}

/// What has been observed about one job so far.
#[derive(Default)]
struct Key {
    /// For each attempt, the times at which its run may have been requested.
    requested_at: BTreeMap<Token, BTreeSet<Nanos>>,
    /// The attempts that performed their side effect, in order.
    effects: Vec<Token>,
    /// The latest attempt that performed its side effect. Cleared when a client tries to store the
    /// result.
    unstored: Option<Token>,
    /// The results that the servers acknowledged or returned, with the time of the response.
    known: Vec<(Nanos, Token)>,
}

impl Key {
    fn check(&mut self, entry: &OnceEntry, first_clock_jump: Nanos) -> Result<(), String> {
        let (at, every) = (entry.at, entry.every);
        match &entry.observed {
            OnceObservation::Begun { token, requested_at, interrupted } => {
                let checks_interval = *requested_at < first_clock_jump;
                let checked =
                    self.check_begin((*token, *requested_at), every, interrupted, checks_interval);
                let run_requested_at = self.run_requested_at(*requested_at, every, interrupted);
                self.requested_at.insert(*token, run_requested_at);
                self.unstored = None;
                return checked;
            }
            OnceObservation::Interrupted { requested_at, attempts } => {
                if every == 0
                    && let Some(result) = self.known_at(*requested_at)
                {
                    return Err(format!(
                        "attempt {result} completed the job, but the server reports it as \
                         interrupted: {attempts:?}"
                    ));
                }
            }
            OnceObservation::SideEffect { token } => {
                if !self.requested_at.contains_key(token) {
                    return Err(format!(
                        "attempt {token} performed its side effect without permission to start"
                    ));
                }
                self.effects.push(*token);
                self.unstored = Some(*token);
            }
            OnceObservation::Storing { result } => {
                self.unstored.take_if(|unstored| unstored == result);
            }
            OnceObservation::Stored { result } => self.known.push((at, *result)),
            OnceObservation::AlreadyDone { requested_at, result } => {
                let position_of =
                    |of: Token| self.effects.iter().position(|effects| *effects == of);
                let Some(position) = position_of(*result) else {
                    return Err(format!(
                        "the server returned the result of attempt {result}, which had no side \
                         effect"
                    ));
                };
                if let Some(newer) = self
                    .known_at(*requested_at)
                    .filter(|known| position_of(*known) > Some(position))
                {
                    return Err(format!(
                        "the server returned the result of attempt {result}, but attempt {newer} \
                         had a newer result"
                    ));
                }
                self.known.push((at, *result));
            }
        }
        Ok(())
    }

    fn check_begin(
        &self,
        (token, requested_at): (Token, Nanos),
        every: Nanos,
        interrupted: &[Token],
        checks_interval: bool,
    ) -> Result<(), String> {
        let is_reported = |of: &Token| *of == token || interrupted.contains(of);
        if every == 0 {
            if let Some(result) = self.known_at(requested_at) {
                return Err(format!(
                    "attempt {result} completed the job, but attempt {token} was allowed to start"
                ));
            }
            return match self.effects.iter().find(|effects| !is_reported(effects)) {
                Some(first) => Err(format!(
                    "attempt {first} had a side effect, but was not reported to attempt {token}"
                )),
                None => Ok(()),
            };
        }
        if let Some(unstored) = self.unstored.filter(|unstored| !is_reported(unstored)) {
            return Err(format!(
                "attempt {unstored} had a side effect, but was not reported to attempt {token}"
            ));
        }
        let Some(last) = self.effects.last().filter(|last| !is_reported(last)) else {
            return Ok(());
        };
        // A request that waited for the lock may repeat a run that was requested after it. The
        // repetition belongs to that run, whose interval was checked when it began.
        let repeated = interrupted.iter().filter_map(|token| self.requested_at.get(token));
        let latest = repeated.flatten().copied().fold(requested_at, Nanos::max);
        let since = latest.saturating_sub(self.requested_at[last].first().copied().unwrap_or(0));
        if checks_interval && since < every / 10 * TENTHS_MIN {
            let (since, every) = (At(since), At(every));
            return Err(format!(
                "attempt {token} was requested {since} after attempt {last}, but the interval is \
                 {every}"
            ));
        }
        Ok(())
    }

    /// Returns the times at which the run of a new attempt may have been requested. A retry of an
    /// interrupted run keeps the time of the original request, which is 0 if no client observed it.
    /// About one interval after that time, an attempt may be either a retry or a new run.
    fn run_requested_at(
        &self,
        requested_at: Nanos,
        every: Nanos,
        interrupted: &[Token],
    ) -> BTreeSet<Nanos> {
        let times = |token| self.requested_at.get(token).cloned().unwrap_or_else(|| [0].into());
        let mut earlier: BTreeSet<_> = interrupted.iter().flat_map(times).collect();
        // Runs may start in a different order than they were requested.
        let is_within = |earlier: Nanos, tenths: Nanos| {
            requested_at.saturating_sub(earlier) < every / 10 * tenths
        };
        let may_be_new =
            earlier.first().is_none_or(|&first| first == 0 || !is_within(first, TENTHS_MIN));
        earlier.retain(|&earlier| earlier == 0 || is_within(earlier, 11));
        earlier.extend(may_be_new.then_some(requested_at));
        earlier
    }

    /// Returns the latest result that the servers had confirmed before `requested_at`.
    fn known_at(&self, requested_at: Nanos) -> Option<Token> {
        self.known.iter().rev().find(|(known, _)| *known < requested_at).map(|(_, result)| *result)
    }
}

/// The minimum gap between two runs, in tenths of the interval. The servers enforce nine tenths,
/// and each of the two client clocks may be off by one tenth.
const TENTHS_MIN: Nanos = 7;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::testing::{S, assert_violation};

    #[derive(Default)]
    struct HistoryBuilder(History);

    impl HistoryBuilder {
        fn record(&mut self, at: Nanos, every: Nanos, observed: OnceObservation) -> &mut Self {
            self.0.once.push(OnceEntry { at, key: "pay".to_owned(), every, observed });
            self
        }

        /// Records that an attempt starts at `at`. Its request was sent 1 s earlier.
        fn begin(&mut self, at: Nanos, every: Nanos, token: u64, interrupted: &[u64]) -> &mut Self {
            let interrupted = interrupted.iter().copied().map(Token).collect();
            let (token, requested_at) = (Token(token), at - S);
            self.record(at, every, OnceObservation::Begun { token, requested_at, interrupted })
        }

        fn work(&mut self, at: Nanos, every: Nanos, token: u64) -> &mut Self {
            self.record(at, every, OnceObservation::SideEffect { token: Token(token) })
        }

        fn store(&mut self, at: Nanos, every: Nanos, token: u64) -> &mut Self {
            let result = Token(token);
            self.record(at, every, OnceObservation::Storing { result });
            self.record(at + S / 10, every, OnceObservation::Stored { result })
        }

        fn already_done(&mut self, at: Nanos, every: Nanos, token: u64) -> &mut Self {
            let (requested_at, result) = (at - S, Token(token));
            self.record(at, every, OnceObservation::AlreadyDone { requested_at, result })
        }

        fn found(&self) -> Vec<Violation> {
            check(&self.0)
        }
    }

    #[test]
    fn completed_job_must_not_be_reported_as_interrupted() {
        let mut builder = HistoryBuilder::default();
        builder.begin(2 * S, 0, 5, &[]).work(3 * S, 0, 5).store(4 * S, 0, 5).already_done(
            6 * S,
            0,
            5,
        );
        assert_eq!(builder.found(), []);
        let requested_at = 7 * S;
        builder.record(
            8 * S,
            0,
            OnceObservation::Interrupted { requested_at, attempts: vec![Token(5)] },
        );
        assert_violation(
            &builder.found(),
            &["8.000000 s", "pay", "attempt 5 completed", "interrupted"],
        );
    }

    #[test]
    fn once_job_may_repeat_a_side_effect_only_if_told_of_the_interrupted_attempt() {
        let mut builder = HistoryBuilder::default();
        builder.begin(2 * S, 0, 5, &[]).work(3 * S, 0, 5).begin(5 * S, 0, 9, &[5]).work(
            6 * S,
            0,
            9,
        );
        assert_eq!(builder.found(), []);
        assert_violation(
            &builder.begin(8 * S, 0, 12, &[9]).found(),
            &["5 had a side effect", "not reported to attempt 12"],
        );
    }

    #[test]
    fn detects_lost_and_fabricated_results() {
        let mut builder = HistoryBuilder::default();
        builder.begin(2 * S, 0, 5, &[]).work(3 * S, 0, 5).store(4 * S, 0, 5);
        let mut other = HistoryBuilder(builder.0.clone());
        assert_violation(
            &builder.begin(6 * S, 0, 9, &[5]).found(),
            &["attempt 5 completed", "9 was allowed to start"],
        );
        assert_violation(
            &other.already_done(6 * S, 0, 4).found(),
            &["result of attempt 4", "no side effect"],
        );
    }

    #[test]
    fn detects_run_that_starts_before_its_interval() {
        let mut builder = HistoryBuilder::default();
        let every = 10 * S;
        builder.begin(2 * S, every, 5, &[]).work(3 * S, every, 5).store(4 * S, every, 5);
        let mut early = HistoryBuilder(builder.0.clone());
        assert_eq!(builder.begin(9 * S, every, 9, &[]).found(), []);
        early.begin(9 * S - 1_000, every, 9, &[]);
        assert_violation(
            &early.found(),
            &["9 was requested 6.999999 s after attempt 5", "10.000000 s"],
        );
        early.0.first_clock_jump = Some(7 * S);
        assert_eq!(early.found(), []);
        builder.work(9 * S, every, 9).store(10 * S, every, 9).already_done(13 * S, every, 5);
        assert_violation(&builder.found(), &["result of attempt 5", "9 had a newer"]);
    }

    #[test]
    fn retried_run_keeps_its_original_request_time() {
        let mut builder = HistoryBuilder::default();
        let every = 10 * S;
        builder.begin(2 * S, every, 5, &[]).begin(8 * S, every, 7, &[5]).work(8 * S, every, 7);
        builder.store(9 * S, every, 7);
        assert_eq!(builder.begin(11 * S, every, 9, &[]).found(), []);
    }

    #[test]
    fn attempt_after_about_one_interval_may_start_a_run_that_is_retried_later() {
        let (mut builder, every) = (HistoryBuilder::default(), 10 * S);
        builder.begin(2 * S, every, 1, &[]).begin(12 * S, every, 2, &[1]);
        builder.begin(17 * S, every, 3, &[1, 2]).work(17 * S, every, 3).store(17 * S, every, 3);
        let mut early = HistoryBuilder(builder.0.clone());
        assert_eq!(builder.begin(22 * S, every, 4, &[]).found(), []);
        assert_violation(&early.begin(18 * S, every, 4, &[]).found(), &["the interval is"]);
    }

    #[test]
    fn interrupted_run_must_be_reported_to_the_next_run() {
        let mut builder = HistoryBuilder::default();
        let every = 10 * S;
        builder.begin(2 * S, every, 5, &[]).work(3 * S, every, 5);
        let mut silent = HistoryBuilder(builder.0.clone());
        assert_eq!(
            builder.begin(20 * S, every, 9, &[5]).begin(40 * S, every, 11, &[9]).found(),
            []
        );
        assert_violation(
            &silent.begin(20 * S, every, 9, &[]).found(),
            &["5 had a side effect", "not reported to attempt 9"],
        );
    }

    #[test]
    fn periodic_job_may_run_early_only_to_retry_an_interrupted_run() {
        let violations = |interrupted: &[u64]| {
            let (mut builder, every) = (HistoryBuilder::default(), 10 * S);
            builder.begin(2 * S, every, 1, &[]).work(2 * S, every, 1).store(2 * S, every, 1);
            builder.begin(12 * S, every, 2, &[]);
            let interrupted = interrupted.iter().copied().map(Token).collect();
            let early =
                OnceObservation::Begun { token: Token(3), requested_at: 5 * S, interrupted };
            check(&builder.record(13 * S, every, early).0)
        };
        assert!(violations(&[2]).is_empty());
        assert_violation(&violations(&[]), &["the interval is"]);
    }
}
