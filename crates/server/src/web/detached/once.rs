//! Starts run-once jobs under a detached lock, and records their outcomes.

use hyper::StatusCode;
use lockkeeper_api::detached::{BeginJob, EndJob, JobState, Outcome, Recorded};
use lockkeeper_api::text::rfc3339;
use lockkeeper_core::{
    Again, Begin, Begun, End, Mode, ONCE_RESULT_BYTES_MAX, OnceStatus, OnceView, Output, Refusal,
    Reply, Request, Right, RunOutcome, Schedule, Stamp, StateMachine, Token,
};
use lockkeeper_types::once::digest;

use super::handle::{Handle, lock_of};
use super::queue::{Wanted, progress};
use super::{ACQUIRE, BEGIN, Call, END, Failure, Result};
use crate::auth::Need;
use crate::inspect::Error;

impl Call<'_> {
    pub(super) async fn begin(&self, job: &BeginJob) -> Result<JobState> {
        let BeginJob { ref name, ref purpose, ttl_ms, wait_ms, .. } = *job;
        let wanted = Wanted { name, mode: Mode::Exclusive, purpose, ttl_ms, wait_ms };
        let (handle, ttl_ms) = (Handle::parse(&job.handle)?, self.admit(&wanted).await?);
        let input = job.input.as_ref().map(digest).transpose();
        let input = input.map_err(|error| Error::bad_request(error.to_string()))?;
        let mut begin = self.parameters(job, input.as_deref().unwrap_or_default())?;
        let session = self.session(&handle).await?;
        if let Some(session) = session.as_ref().filter(|session| lock_of(session).is_some()) {
            progress(session, &wanted).map(drop)?;
        }
        if job.schedule.is_none()
            && let Some(replay) = self.replay(name, &begin).await?
        {
            if session.is_some() {
                self.close(&handle).await?;
            }
            return Ok(replay);
        }
        // Every repetition of the call must belong to the same scheduled time or interval.
        let opened = session.ok_or_else(Failure::lost)?.opened;
        let schedule = self.schedule(job, opened).await?;
        let token = self.wait_for_grant(&handle, &wanted).await?;
        let prepared = self.prepare(job, schedule, opened).await?;
        let now = Stamp(self.server.clock.wall_ms());
        (begin.schedule.asked, begin.schedule.now) = (opened.min(now), now);
        let request = match prepared.kind {
            Some(kind) => Request::BeginRun { acquire: ACQUIRE, begin, kind },
            None => Request::BeginOnce { acquire: ACQUIRE, begin },
        };
        let ended = match self.execute_checked(&handle.request(BEGIN, request)).await? {
            Reply::Begun(Begun::Now { interrupted }) => {
                let started = self.start_attempt(&handle, (token, ttl_ms), &interrupted).await?;
                return Ok(JobState { warnings: Vec::from_iter(prepared.run_warning), ..started });
            }
            Reply::Begun(Begun::Interrupted { attempts, .. }) => {
                Err(Failure::interrupted(name, numbers(&attempts)))
            }
            // An earlier call may have started a run, which must keep its lock.
            Reply::Refused(Refusal::NumberReused) => return Err(Failure::other_use()),
            Reply::Refused(refusal) => Err(self.refused(&refusal, Some(name))),
            _ => self.state(|state| completed(state, name)).ok_or_else(Failure::lost),
        };
        self.close(&handle).await?;
        Ok(JobState { warnings: Vec::from_iter(prepared.replay_warning), ..ended? })
    }

    fn parameters<'a>(&self, job: &BeginJob, input: &'a [u8]) -> Result<Begin<'a>> {
        if job.schedule.is_some() != job.tz.is_some() {
            return Err(Error::bad_request("schedule and tz must be set together").into());
        }
        if job.schedule.is_some() && job.every_ms.is_some() {
            return Err(Error::bad_request("a job cannot have both every_ms and a schedule").into());
        }
        if job.schedule.is_none() && job.start_delay_ms.is_some() {
            return Err(Error::bad_request("start_delay_ms requires a schedule").into());
        }
        if job.every_ms == Some(0) || job.keep_ms == Some(0) {
            return Err(Error::bad_request("every_ms and keep_ms cannot be 0; omit them").into());
        }
        let [every_ms, keep_ms] = [job.every_ms, job.keep_ms].map(Option::unwrap_or_default);
        let now = Stamp(self.server.clock.wall_ms());
        let again = if job.again { Again::Repeat } else { Again::Ask };
        let begin =
            Begin { input, schedule: Schedule { asked: now, now, every_ms }, keep_ms, again };
        begin.check().map(|()| begin).map_err(|refusal| self.refused(&refusal, None))
    }

    /// Returns the result of a completed one-time key, which needs no lock.
    async fn replay(&self, name: &str, begin: &Begin<'_>) -> Result<Option<JobState>> {
        if !self.state(|state| state.is_replay(name, begin)) {
            return Ok(None);
        }
        self.node.read_index().await?;
        self.authorize(Need::On(Right::Write, name)).await?;
        Ok(self.state(|state| completed(state, name).filter(|_| state.is_replay(name, begin))))
    }

    async fn start_attempt(
        &self,
        handle: &Handle,
        (token, ttl_ms): (Token, u32),
        interrupted: &[Token],
    ) -> Result<JobState> {
        let granted = self.start_lease(handle, ttl_ms).await?;
        // The reply may be a stored one, of an attempt that has since ended.
        let run = self.state(|state| {
            let is_running = outcome_of(state, &granted.name, token) == Some(RunOutcome::Running);
            state.once(&granted.name).filter(|_| is_running)
        });
        Ok(JobState {
            run: true,
            token: token.0,
            valid_ms: Some(granted.valid_ms),
            interrupted: numbers(interrupted),
            scheduled_at: scheduled_at(&run.ok_or_else(Failure::lost)?),
            has_result: false,
            result: None,
            warnings: Vec::new(),
        })
    }

    pub(super) async fn end(&self, job: &EndJob) -> Result<Recorded> {
        let (handle, name, token) = (Handle::parse(&job.handle)?, &*job.name, Token(job.token));
        let result = job.result.as_ref().map_or("", |result| result.get()).as_bytes();
        if result.len() > ONCE_RESULT_BYTES_MAX {
            let message = format!("a result can be at most {ONCE_RESULT_BYTES_MAX} bytes");
            let error = Error::new(StatusCode::PAYLOAD_TOO_LARGE, "LK-LIMIT", message);
            return Err(error.advise("Record the outcome without a result.").into());
        }
        let is_running = |state: &StateMachine| {
            state.token(handle.session, ACQUIRE) == Some(token)
                && outcome_of(state, name, token) == Some(RunOutcome::Running)
        };
        let session = match self.state(is_running) {
            true => self.session(&handle).await?,
            false => self.current_session(&handle).await?,
        };
        let hold = session.as_ref().and_then(|session| session.holds.first());
        if hold.is_some_and(|(_, hold)| (&*hold.lock, hold.token) != (name, token)) {
            return Err(Failure::other_use());
        }
        if hold.is_some() && self.state(is_running) {
            let output = Output { result, errors: &[] };
            let end = match job.outcome {
                Outcome::Completed => End::Done(output),
                Outcome::Failed => End::Failed { code: -1, output },
                Outcome::Undone => End::Undone,
            };
            let end = handle.request(END, Request::EndOnce { acquire: ACQUIRE, end });
            self.connection.execute(&end).await?;
        } else {
            self.authorize(Need::On(Right::Write, name)).await?;
        }
        // Only the record shows what an earlier call has stored.
        let stored = match self.state(|state| outcome_of(state, name, token)) {
            Some(RunOutcome::Done(_) | RunOutcome::Marked(_)) => Some(Outcome::Completed),
            Some(RunOutcome::Failed(_)) => Some(Outcome::Failed),
            Some(RunOutcome::Running | RunOutcome::Unknown) => None,
            // An undone attempt leaves no trace, but it ends its handle.
            None => (hold.is_some() || session.is_none()).then_some(Outcome::Undone),
        };
        if hold.is_some() && stored == Some(job.outcome) {
            self.close(&handle).await?;
        }
        if stored == Some(job.outcome) {
            return Ok(Recorded { outcome: job.outcome });
        }
        let message = "the outcome was not recorded: the attempt has lost its lock, has another \
                       outcome, or never started";
        let advice = "See `lockkeeper once show`. If the work is done, use `once mark-completed`.";
        Err(Error::new(StatusCode::GONE, "LK-LOST", message).advise(advice).into())
    }
}

/// Returns the state of the attempt with a fencing token, or `None` if the record does not have it.
fn outcome_of(state: &StateMachine, name: &str, token: Token) -> Option<RunOutcome> {
    let run = state.once_history(name).into_iter().find(|run| run.token == token);
    let is_unresolved = || state.once(name).is_some_and(|job| job.attempts.contains(&token));
    run.map(|run| run.outcome).or_else(|| is_unresolved().then_some(RunOutcome::Unknown))
}

/// Describes the latest run of a key, unless it is unfinished.
fn completed(state: &StateMachine, name: &str) -> Option<JobState> {
    let job = state.once(name)?;
    let result = job.output.as_ref().and_then(|(result, _)| serde_json::from_slice(result).ok());
    matches!(job.status, OnceStatus::Done | OnceStatus::Registered).then(|| JobState {
        run: false,
        token: job.attempts.last().map_or(0, |token| token.0),
        valid_ms: None,
        interrupted: Vec::new(),
        scheduled_at: scheduled_at(&job),
        has_result: result.is_some(),
        result,
        warnings: Vec::new(),
    })
}

fn scheduled_at(job: &OnceView) -> Option<String> {
    job.calendar.as_ref().map(|calendar| rfc3339(calendar.times.at.0))
}

fn numbers(tokens: &[Token]) -> Vec<u64> {
    tokens.iter().map(|token| token.0).collect()
}
