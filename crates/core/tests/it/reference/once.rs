//! A reference model of run-once jobs, built from one list of attempts and linear scans.
//!
//! The model follows the guarantees in `docs/concepts/once.md`. Every reply is derived from the
//! attempts in the list, and an attempt that had no effect is removed from it.

use lockkeeper_core::{
    Again, Begin, Begun, End, FeatureLevel, Limit, ONCE_ATTEMPTS_MAX, OnceStatus, OnceView, Output,
    Refusal, Resolution, Stamp, Token,
};

#[derive(Default)]
pub(crate) struct OnceModel {
    /// The attempts of all keys, oldest first.
    attempts: Vec<Attempt>,
    /// The retention clock in milliseconds.
    counted_ms: u64,
    /// The period between the backup and the restore, during which runs may be unrecorded.
    restore_gap: Option<(Stamp, Stamp)>,
    /// The keys whose jobs are assumed not to have run between the backup and the restore.
    decided: Vec<String>,
    runs: u64,
    pub(crate) level: FeatureLevel,
}

#[derive(Clone)]
struct Attempt {
    key: String,
    token: u64,
    /// The ID of the run. A retry has the same ID as the run that it retries.
    run: u64,
    requested_at: u64,
    every_ms: u64,
    keep_ms: u64,
    input: Vec<u8>,
    begun: Stamp,
    outcome: Outcome,
}

#[derive(Clone, PartialEq)]
enum Outcome {
    Unknown,
    Failed {
        code: i32,
        output: Texts,
    },
    /// The attempt completed. `counted_ms` is the value of the retention clock at its first tick
    /// after the completion.
    Done {
        at: Stamp,
        counted_ms: Option<u64>,
        output: Option<Texts>,
    },
}

/// The result and error output of an attempt.
type Texts = (Vec<u8>, Vec<u8>);

/// An exclusive hold on the lock of a run-once key.
pub(crate) struct Held {
    pub(crate) key: String,
    pub(crate) token: u64,
}

impl OnceModel {
    /// Returns the state after restoring an empty backup at time `at`.
    pub(crate) fn restored(at: Stamp) -> Self {
        Self { restore_gap: Some((Stamp(0), at)), ..Self::default() }
    }

    /// Starts an attempt. `leader` is the leader's clock, and `at` is the entry's monotonic
    /// timestamp.
    pub(crate) fn begin(
        &mut self,
        held: &Held,
        begin: &Begin<'_>,
        leader: Stamp,
        at: Stamp,
    ) -> Result<Begun, Refusal> {
        let mut attempt = Attempt::new(held, begin, at, self.runs);
        self.runs += 1;
        let (own, every_ms) = (begin.schedule.now, begin.schedule.every_ms);
        if every_ms > 0 && own.0.abs_diff(leader.0) > every_ms / 10 {
            return Err(Refusal::ClocksDiffer { own, other: leader, is_leaders: true });
        }
        let newest = self.newest(&held.key).cloned();
        if let Some(newest) = &newest
            && newest.token == held.token
            && newest.outcome == Outcome::Unknown
        {
            // The client has already started this attempt and is retrying after a lost reply.
            newest.check_input(&attempt)?;
            return Ok(Begun::Now { interrupted: self.others(held) });
        }
        let interrupted = match newest {
            Some(newest) if !newest.is_followed_by(&attempt, own)? => {
                newest.check_input(&attempt)?;
                if matches!(newest.outcome, Outcome::Done { .. }) {
                    return Ok(Begun::Done);
                }
                let attempts = self.tokens_of_run(&newest);
                match begin.again {
                    Again::Ask => {
                        return Ok(Begun::Interrupted { attempts, since: newest.begun });
                    }
                    Again::Repeat if attempts.len() >= ONCE_ATTEMPTS_MAX => {
                        let limit = Limit::OnceAttempts;
                        return Err(Refusal::LimitReached { limit, max: limit.max() });
                    }
                    Again::Repeat => {}
                    Again::Settled => self.attempts.retain(|attempt| attempt.run != newest.run),
                }
                attempt.repeat(newest);
                self.open_tokens(&held.key)
            }
            newest => {
                if let Some(since) = self.gap_start(newest.as_ref(), &attempt)
                    && begin.again == Again::Ask
                {
                    return Ok(Begun::Interrupted { attempts: Vec::new(), since });
                }
                let interrupted = self.open_tokens(&held.key);
                // Runs before the newest are reported to this client for the last time.
                let newest = newest.map(|newest| newest.run);
                self.attempts.retain(|attempt| {
                    let is_done = matches!(attempt.outcome, Outcome::Done { .. });
                    attempt.key != held.key || is_done || Some(attempt.run) == newest
                });
                interrupted
            }
        };
        self.attempts.push(attempt);
        Ok(Begun::Now { interrupted })
    }

    pub(crate) fn is_replay(&self, key: &str, begin: &Begin<'_>) -> bool {
        self.newest(key).is_some_and(|newest| {
            matches!(newest.outcome, Outcome::Done { .. })
                && (newest.every_ms, begin.schedule.every_ms) == (0, 0)
                && (newest.input.is_empty()
                    || begin.input.is_empty()
                    || newest.input == begin.input)
        })
    }

    pub(crate) fn trust(&mut self) {
        self.restore_gap = None;
    }

    /// Returns the backup's last timestamp if the job may have run between the backup and the
    /// restore, in which case `next` would not be due yet.
    fn gap_start(&self, newest: Option<&Attempt>, next: &Attempt) -> Option<Stamp> {
        let (since, until) = self.restore_gap.filter(|_| !self.decided.contains(&next.key))?;
        // Assume the worst case: a run requested at the moment of the restore.
        let may_have_run =
            newest.is_none_or(|newest| next.due_after(newest.requested_at) <= until.0);
        let is_early = next.every_ms == 0 || next.requested_at < next.due_after(until.0);
        (may_have_run && is_early).then_some(since)
    }

    pub(crate) fn end(&mut self, held: &Held, end: &End<'_>, at: Stamp) -> Result<(), Refusal> {
        let is_key = |attempt: &Attempt| attempt.key == held.key;
        let newest = self.attempts.iter().rposition(is_key).filter(|&newest| {
            let newest = &self.attempts[newest];
            newest.token == held.token && newest.outcome == Outcome::Unknown
        });
        let newest = newest.ok_or(Refusal::NotBegun)?;
        match *end {
            End::Undone => _ = self.attempts.remove(newest),
            End::Failed { code, output } => {
                self.attempts[newest].outcome = Outcome::Failed { code, output: texts(output) };
            }
            End::Done(output) | End::Marked(output) => {
                let mut done = self.attempts.remove(newest);
                done.outcome = Outcome::Done { at, counted_ms: None, output: Some(texts(output)) };
                self.attempts.retain(|attempt| !is_key(attempt));
                self.attempts.push(done);
            }
        }
        Ok(())
    }

    pub(crate) fn forget(&mut self, key: &str, token: u64, holders: &[u64]) -> Result<(), Refusal> {
        match self.newest(key) {
            Some(newest) if newest.token != token => {
                return Err(Refusal::StaleToken { current: Some(Token(newest.token)) });
            }
            Some(newest) if newest.is_running(holders) => return Err(Refusal::Busy),
            None if self.restore_gap.is_none() || token != 0 => return Err(Refusal::NotBegun),
            _ => {}
        }
        self.decided.push(key.to_owned());
        self.attempts.retain(|attempt| attempt.key != key);
        Ok(())
    }

    pub(crate) fn resolve(
        &mut self,
        Held { key, token }: &Held,
        resolution: Resolution<'_>,
        holders: &[u64],
        at: Stamp,
    ) -> Result<(), Refusal> {
        if self.level < FeatureLevel::ONCE_CAPACITY {
            return Err(Refusal::FeatureLevelTooLow);
        }
        let newest = self.newest(key).ok_or(Refusal::NotBegun)?.clone();
        if newest.token != *token || matches!(newest.outcome, Outcome::Done { .. }) {
            return Err(Refusal::NotInterrupted);
        }
        if !holders.is_empty() {
            return Err(Refusal::Busy);
        }
        let Resolution::Completed(output) = resolution else {
            return self.forget(key, *token, holders);
        };
        self.attempts.retain(|attempt| attempt.key != *key);
        let outcome = Outcome::Done { at, counted_ms: None, output: Some(texts(output)) };
        self.attempts.push(Attempt { outcome, ..newest });
        Ok(())
    }

    pub(crate) fn pass_time(&mut self, passed_ms: u64) {
        self.counted_ms += passed_ms;
        let now_ms = self.counted_ms;
        let open: Vec<String> = self.open().map(|attempt| attempt.key.clone()).collect();
        let level = self.level;
        self.attempts.retain_mut(|attempt| {
            let (expires, is_recurring) = (attempt.expires(level), attempt.every_ms > 0);
            let (kept_ms, output_kept_ms) = (attempt.kept_ms(15), attempt.kept_ms(1));
            let Outcome::Done { counted_ms, output, .. } = &mut attempt.outcome else {
                return true;
            };
            let Some(counted_ms) = counted_ms else {
                *counted_ms = Some(now_ms);
                return true;
            };
            if open.contains(&attempt.key) {
                return true;
            }
            // The model's store is never half full.
            if now_ms - *counted_ms >= output_kept_ms && (expires || is_recurring) {
                *output = None;
            }
            !expires || now_ms - *counted_ms < kept_ms
        });
    }

    pub(crate) fn view(&self, key: &str, holders: &[u64]) -> Option<OnceView> {
        let newest = self.newest(key)?;
        let (done, failed, output, kept_ms) = match &newest.outcome {
            Outcome::Unknown => (None, None, None, None),
            Outcome::Failed { code, output } => (None, Some(*code), Some(output.clone()), None),
            Outcome::Done { at, counted_ms, output } => {
                let age_ms = counted_ms.map_or(0, |counted_ms| self.counted_ms - counted_ms);
                // The retention may already have elapsed if a later attempt was undone.
                let left_ms = newest.kept_ms(15).saturating_sub(age_ms);
                (Some(*at), None, output.clone(), newest.expires(self.level).then_some(left_ms))
            }
        };
        Some(OnceView {
            calendar: None,
            start_delay_ms: 0,
            pauses: Default::default(),
            name: key.into(),
            status: match newest.outcome {
                Outcome::Done { .. } => OnceStatus::Done,
                _ if newest.is_running(holders) => OnceStatus::Running,
                _ => OnceStatus::Interrupted,
            },
            asked: Stamp(newest.requested_at),
            begun: newest.begun,
            done,
            attempts: self.tokens_of_run(newest),
            host: "here".to_owned(),
            pid: 1,
            every_ms: newest.every_ms,
            input: newest.input.clone(),
            output_len: output.as_ref().map_or(0, |(result, errors)| result.len() + errors.len()),
            output,
            failed,
            kept_ms,
            keep_ms: newest.keep_ms,
        })
    }

    fn newest(&self, key: &str) -> Option<&Attempt> {
        self.attempts.iter().rfind(|attempt| attempt.key == key)
    }

    /// Iterates over the attempts that have not completed.
    fn open(&self) -> impl Iterator<Item = &Attempt> {
        self.attempts.iter().filter(|attempt| !matches!(attempt.outcome, Outcome::Done { .. }))
    }

    fn open_tokens(&self, key: &str) -> Vec<Token> {
        tokens(self.open().filter(|attempt| attempt.key == key))
    }

    /// Returns the fencing tokens of the key's unfinished attempts, except the holder's own latest
    /// attempt.
    fn others(&self, held: &Held) -> Vec<Token> {
        let mut open: Vec<_> = self.open().filter(|attempt| attempt.key == held.key).collect();
        open.pop();
        tokens(open.into_iter())
    }

    fn tokens_of_run(&self, of: &Attempt) -> Vec<Token> {
        tokens(self.attempts.iter().filter(|attempt| attempt.run == of.run))
    }
}

impl Attempt {
    fn new(held: &Held, begin: &Begin<'_>, begun: Stamp, run: u64) -> Self {
        Self {
            key: held.key.clone(),
            token: held.token,
            run,
            // Cap the request time at the client's current time.
            requested_at: begin.schedule.asked.min(begin.schedule.now).0,
            every_ms: begin.schedule.every_ms,
            keep_ms: begin.keep_ms,
            input: begin.input.to_vec(),
            begun,
            outcome: Outcome::Unknown,
        }
    }

    fn due_after(&self, requested_at: u64) -> u64 {
        requested_at + self.every_ms - self.every_ms / 10
    }

    /// Returns `true` if `next` starts a new run, and `false` if it retries this run. `now` is the
    /// time on the client's clock.
    fn is_followed_by(&self, next: &Self, now: Stamp) -> Result<bool, Refusal> {
        if next.every_ms > 0 && self.requested_at > now.0 + next.every_ms / 10 {
            let other = Stamp(self.requested_at);
            return Err(Refusal::ClocksDiffer { own: now, other, is_leaders: false });
        }
        Ok(next.every_ms > 0 && next.requested_at >= next.due_after(self.requested_at))
    }

    fn check_input(&self, next: &Self) -> Result<(), Refusal> {
        let has_inputs = !self.input.is_empty() && !next.input.is_empty();
        if has_inputs && self.input != next.input { Err(Refusal::OtherInput) } else { Ok(()) }
    }

    /// Turns this attempt into a retry of `earlier`, inheriting any omitted parameters.
    fn repeat(&mut self, earlier: Self) {
        (self.run, self.requested_at) = (earlier.run, earlier.requested_at);
        if self.every_ms == 0 {
            self.every_ms = earlier.every_ms;
        }
        if self.keep_ms == 0 {
            self.keep_ms = earlier.keep_ms;
        }
        if self.input.is_empty() {
            self.input = earlier.input;
        }
    }

    fn is_running(&self, holders: &[u64]) -> bool {
        self.outcome == Outcome::Unknown && holders.contains(&self.token)
    }

    fn expires(&self, level: FeatureLevel) -> bool {
        level < FeatureLevel::LASTING_RECORDS || (self.every_ms == 0 && self.keep_ms > 0)
    }

    fn kept_ms(&self, default_days: u64) -> u64 {
        let keep_ms = if self.keep_ms == 0 { default_days * 86_400_000 } else { self.keep_ms };
        keep_ms.max(2 * self.every_ms)
    }
}

/// Collects the fencing tokens of the attempts and removes duplicates. Duplicates occur because a
/// holder can start another attempt with the same token after a failure.
fn tokens<'a>(attempts: impl Iterator<Item = &'a Attempt>) -> Vec<Token> {
    let mut tokens: Vec<_> = attempts.map(|attempt| Token(attempt.token)).collect();
    tokens.dedup();
    tokens
}

fn texts(output: Output<'_>) -> Texts {
    (output.result.to_vec(), output.errors.to_vec())
}
