//! Starts run-once jobs, and replays their results.

use lockkeeper_api::detached::{BeginJob, JobState, OpenJob, OpenedJob};
use lockkeeper_api::text::rfc3339;
use lockkeeper_core::{
    Again, Begin, Begun, Mode, Number, OnceStatus, OnceView, Refusal, Reply, Request, Right,
    RunKind, Schedule, Stamp, StateMachine, Token, check_lock_name,
};
use lockkeeper_types::once::{digest, millis};
use serde_json::Value;

use super::handle::{Handle, lock_of};
use super::outcome::is_running;
use super::queue::{Grant, Wanted, progress};
use super::resolution::Knowledge;
use super::{ACQUIRE, BEGIN, Call, Failure, Result};
use crate::auth::Need;
use crate::inspect::Error;

/// After this many handles, a call reports a clock difference that a delay could explain.
const DELAYED_HANDLES_MAX: usize = 8;

/// A call that holds the lock of its job.
pub(super) struct Start<'a> {
    pub(super) job: &'a BeginJob,
    pub(super) handle: Handle,
    pub(super) grant: Grant,
    begin: Begin<'a>,
    kind: Option<RunKind>,
    /// When the handle was opened, and thus the earliest time at which the request was sent.
    opened: Stamp,
}

impl Start<'_> {
    /// Returns whether a delay of the request can explain most of a difference between the clocks.
    /// The caller then tries again with a new handle.
    fn may_be_delayed(&self, refusal: &Refusal) -> bool {
        let Refusal::ClocksDiffer { own, other, is_leaders: true } = *refusal else { return false };
        self.job.sent_at_ms.is_some()
            && self.job.replaces.as_ref().is_none_or(|it| it.len() < DELAYED_HANDLES_MAX)
            && own < other
            && self.opened.0 < own.0.midpoint(other.0)
    }
}

impl Call<'_> {
    pub(super) async fn open_job(&self, job: OpenJob) -> Result<OpenedJob> {
        let (input, now) = (digest_of(job.input.as_ref())?, Stamp(self.server.clock.wall_ms()));
        let schedule = Schedule { asked: now, now, every_ms: 0 };
        let begin = Begin { input: &input, schedule, keep_ms: 0, again: Again::Ask };
        // A denial must not depend on whether the job has completed.
        check_lock_name(&job.name).map_err(|refusal| self.refused(&refusal, None))?;
        self.authorize(Need::On(Right::Write, &job.name)).await?;
        let completed = self.replay(&job.name, &begin).await?;
        let handle =
            if completed.is_none() { Some(self.open(job.open).await?.handle) } else { None };
        Ok(OpenedJob { cluster: self.cluster(), handle, completed })
    }

    pub(super) async fn begin(&self, job: &BeginJob) -> Result<JobState> {
        let BeginJob { ref name, ref purpose, ttl_ms, wait_ms, .. } = *job;
        let mut wanted =
            Wanted { name, mode: Mode::Exclusive, purpose, ttl_ms, wait_ms, begin: None };
        let handle = Handle::parse(&job.handle)?;
        self.admit(&wanted).await?;
        let input = digest_of(job.input.as_ref())?;
        let mut begin = self.parameters(job, &input)?;
        let knowledge = Knowledge::of(job)?;
        let session = self.session_unless_new(&handle, job.open.as_ref()).await?;
        match &session {
            None if job.open.is_none() => return self.repeat_replay(job, &begin).await,
            Some(session) if lock_of(session).is_some() => progress(session, &wanted).map(drop)?,
            _ => {}
        }
        if job.schedule.is_none()
            && let Some(replay) = self.replay(name, &begin).await?
        {
            if session.is_some() {
                self.close(&handle).await?;
            }
            return Ok(replay);
        }
        self.check_resolver(&handle, job).await?;
        let opened = session.as_ref().map_or(begin.schedule.now, |session| session.opened);
        // Every repetition of the call must belong to the same scheduled time or interval.
        begin.schedule.asked = job.called_at_ms.map_or(opened, Stamp);
        let schedule = self.schedule(job, begin.schedule.asked).await?;
        // The reply is not stored, so a delayed copy of this call is executed again. It must
        // neither be rejected for its clock, nor find a handle that has outlived its outcome.
        let is_one_time = schedule.is_none() && job.every_ms.is_none();
        wanted.begin = is_one_time.then_some(begin);
        let mut grant = match self.obtain(&handle, session, job.open.as_ref(), &wanted).await {
            Err(failure) if failure.is_lost() && self.local_session(&handle).is_err() => {
                return self.repeat_replay(job, &begin).await;
            }
            grant => grant?,
        };
        grant.require_live_caller()?;
        let prepared = self.prepare(job, schedule, begin.schedule.asked).await?;
        if let Some(refusal) = prepared.refusal {
            // An earlier call may have started a run, which must keep its lock.
            if self.state(|state| is_running(state, name, grant.token)) {
                return Err(Failure::other_use());
            }
            self.close(&handle).await?;
            return Err(refusal.into());
        }
        let begun = grant.begun.take();
        let start = Start { job, handle, grant, begin, kind: prepared.kind, opened };
        let reply = match begun {
            Some(begun) => Reply::Begun(begun),
            None => self.record_start(&start, BEGIN, begin.again).await?,
        };
        let state = self.conclude(&start, self.resolve(&start, &knowledge, reply).await?).await?;
        let warning = if state.run { prepared.run_warning } else { prepared.replay_warning };
        Ok(JobState { warnings: Vec::from_iter(warning.filter(|_| !state.must_resolve)), ..state })
    }

    fn parameters<'a>(&self, job: &BeginJob, input: &'a [u8]) -> Result<Begin<'a>> {
        if job.called_at_ms.is_some() != job.sent_at_ms.is_some() {
            let what = "called_at_ms and sent_at_ms must be set together";
            return Err(Error::bad_request(what).into());
        }
        if job.schedule.is_some() != job.tz.is_some() {
            return Err(Error::bad_request("schedule and tz must be set together").into());
        }
        if job.schedule.is_some() && job.every_ms.is_some() {
            return Err(Error::bad_request("a job cannot have both every_ms and a schedule").into());
        }
        // The clock check of a recurring job needs a handle from before the request was sent.
        if job.open.is_some() && (job.schedule.is_some() || job.every_ms.is_some()) {
            return Err(Error::bad_request("a recurring job needs a handle from open").into());
        }
        if job.schedule.is_none() && (job.start_delay_ms.is_some() || job.self_repairing) {
            let what = "start_delay_ms and self_repairing require a schedule";
            return Err(Error::bad_request(what).into());
        }
        if job.every_ms == Some(0) || job.keep_ms == Some(0) {
            return Err(Error::bad_request("every_ms and keep_ms cannot be 0; omit them").into());
        }
        let [every_ms, keep_ms] = [job.every_ms, job.keep_ms].map(Option::unwrap_or_default);
        let now = self.callers_time(job);
        let schedule = Schedule { asked: job.called_at_ms.map_or(now, Stamp), now, every_ms };
        let again = if job.again { Again::Repeat } else { Again::Ask };
        let begin = Begin { input, schedule, keep_ms, again };
        let rules = self.state(StateMachine::job_rules);
        begin.check(rules).map(|()| begin).map_err(|refusal| self.refused(&refusal.into(), None))
    }

    /// Returns the current time on the caller's clock, or else on this server's.
    fn callers_time(&self, job: &BeginJob) -> Stamp {
        let own = job.sent_at_ms.map(|sent| sent.saturating_add(millis(self.arrived.elapsed())));
        Stamp(own.unwrap_or_else(|| self.server.clock.wall_ms()))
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

    /// Serves a call whose handle has ended, possibly with a replay or a refusal whose response was
    /// lost.
    async fn repeat_replay(&self, job: &BeginJob, begin: &Begin<'_>) -> Result<JobState> {
        let (name, asked) = (&*job.name, begin.schedule.asked);
        let prepared = self.prepare(job, self.schedule(job, asked).await?, asked).await?;
        self.authorize(Need::On(Right::Write, name)).await?;
        if let Some(refusal) = prepared.refusal {
            return Err(refusal.into());
        }

        let (call, now) = ((begin, prepared.kind.as_ref()), Stamp(self.server.clock.wall_ms()));
        if let Some(refusal) = self.state(|state| state.pause_refusal(name, call, now)) {
            return Err(self.refused(&refusal, Some(name)));
        }

        let replay = self
            .state(|state| completed(state, name).filter(|_| state.has_completed(name, call, now)));
        let warnings = Vec::from_iter(prepared.replay_warning);
        Ok(JobState { warnings, ..replay.ok_or_else(Failure::lost)? })
    }

    /// Asks the state machine to start an attempt. A repetition receives the stored reply.
    pub(super) async fn record_start(
        &self,
        start: &Start<'_>,
        number: Number,
        again: Again,
    ) -> Result<Reply> {
        let schedule = Schedule { now: self.callers_time(start.job), ..start.begin.schedule };
        let begin = Begin { schedule, again, ..start.begin };
        let request = match start.kind.clone() {
            Some(kind) => Request::BeginRun { acquire: ACQUIRE, begin, kind },
            None => Request::BeginOnce { acquire: ACQUIRE, begin },
        };
        self.execute_checked(&start.handle.request(number, request)).await
    }

    /// Builds the response, and ends the handle unless the caller has something to do.
    async fn conclude(&self, start: &Start<'_>, reply: Reply) -> Result<JobState> {
        let (job, name) = (start.job, &*start.job.name);
        let ended = match reply {
            Reply::Begun(Begun::Now { interrupted }) => {
                let held = self.hand_over(start, &interrupted).await?;
                // The reply may be a stored one, of an attempt that has since ended.
                let run = self.state(|state| is_running(state, name, start.grant.token));
                return run.then_some(JobState { run, ..held }).ok_or_else(Failure::lost);
            }
            Reply::Begun(Begun::Interrupted { attempts, .. }) if job.resolve == Some(true) => {
                let held = self.hand_over(start, &attempts).await?;
                return Ok(JobState { must_resolve: true, ..held });
            }
            Reply::Begun(Begun::Interrupted { attempts, .. }) => {
                Err(Failure::interrupted(name, numbers(&attempts)))
            }
            // An earlier call may have started a run, which must keep its lock.
            Reply::Refused(Refusal::NumberReused) => return Err(Failure::other_use()),
            Reply::Refused(_) if self.state(|state| is_running(state, name, start.grant.token)) => {
                return Err(Failure::other_use());
            }
            Reply::Refused(refusal) if start.may_be_delayed(&refusal) => Err(Failure::lost()),
            Reply::Refused(refusal) => Err(self.refused(&refusal, Some(name))),
            _ => self.state(|state| completed(state, name)).ok_or_else(Failure::lost),
        };
        self.close(&start.handle).await.and(ended)
    }

    /// Starts the lease under which the caller runs or resolves the job.
    async fn hand_over(&self, start: &Start<'_>, interrupted: &[Token]) -> Result<JobState> {
        let granted = self.start_lease(&start.handle, &start.grant).await?;
        let scheduled_at = match start.kind.as_ref().and_then(RunKind::scheduled_time) {
            Some(at) => Some(rfc3339(at.0)),
            None => self.state(|state| scheduled_at(&state.once(&granted.name)?)),
        };
        Ok(JobState {
            token: granted.token,
            valid_ms: Some(granted.valid_ms),
            interrupted: numbers(interrupted),
            scheduled_at,
            ..JobState::default()
        })
    }
}

fn digest_of(input: Option<&Value>) -> Result<Vec<u8>> {
    let digest = input.map(digest).transpose().map_err(|it| Error::bad_request(it.to_string()))?;
    Ok(digest.unwrap_or_default())
}

/// Describes the latest run of a key, unless it is unfinished.
fn completed(state: &StateMachine, name: &str) -> Option<JobState> {
    let job = state.once(name)?;
    let result = job.output.as_ref().and_then(|(result, _)| serde_json::from_slice(result).ok());
    matches!(job.status, OnceStatus::Done | OnceStatus::Registered).then(|| JobState {
        token: job.attempts.last().map_or(0, |token| token.0),
        scheduled_at: scheduled_at(&job),
        has_result: result.is_some(),
        result,
        ..JobState::default()
    })
}

fn scheduled_at(job: &OnceView) -> Option<String> {
    job.calendar.as_ref().map(|calendar| rfc3339(calendar.times.at.0))
}

fn numbers(tokens: &[Token]) -> Vec<u64> {
    tokens.iter().map(|token| token.0).collect()
}
