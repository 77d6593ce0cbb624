//! Handles requests for run-once jobs.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{
    self as core, Again, Begin, Begun, Calendar, Command, End, FeatureLevel, Number, Resolution,
    RunKind, Schedule, ScheduleCheck, ScheduledTimes, Stamp, Token,
};
use lockkeeper_wire::native::{self as wire, begin_once, begun, resolve_once};
use tokio::time::timeout;

use super::error::{self, ErrorBody, Subject};
use super::outbox::Target;
use super::requests::{Requests, check_name};

/// The name of this feature, as shown in the error when some cluster members do not support it.
const ONCE: &str = "run-once jobs";

const NO_SCHEDULE: &str = "the request needs a schedule";

/// How long a request waits for the feature level, which a new cluster raises after its election.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(3);

impl Requests {
    pub(super) fn begin_once(
        &self,
        id: u64,
        floor: u64,
        begin: wire::BeginOnce,
    ) -> Result<(), ErrorBody> {
        let delay_ms = begin.schedule.as_ref().map(|it| it.start_delay_ms).filter(|ms| *ms > 0);
        let is_tracked =
            || self.node.query(|state, _| state.feature_level() >= FeatureLevel::SCHEDULE_TRACKING);
        let kind = match (calendar(&begin), delay_ms) {
            _ if begin.extra => RunKind::Extra,
            (Some((calendar, check)), Some(start_delay_ms)) if is_tracked() => {
                RunKind::Delayed { calendar, check, start_delay_ms }
            }
            (Some((calendar, check)), _) => RunKind::Scheduled(calendar, check),
            (None, _) => {
                return self.when_supported(id, ONCE, move |this| {
                    let (acquire, begin) = (Number(begin.acquire), parameters(&begin));
                    let request = core::Request::BeginOnce { acquire, begin };
                    this.numbered_request_in_lock(id, floor, acquire, request)
                });
            }
        };
        self.at_level(id, FeatureLevel::SCHEDULES, "schedules and forced runs", move |this| {
            this.begin_run(id, floor, &begin, kind)
        })
    }

    pub(super) fn catch_up(
        &self,
        id: u64,
        floor: u64,
        begin: wire::BeginOnce,
    ) -> Result<(), ErrorBody> {
        let (calendar, check) = calendar(&begin).ok_or_else(|| error::bad_request(NO_SCHEDULE))?;
        self.at_level(id, FeatureLevel::SCHEDULE_TRACKING, "running missed times", move |this| {
            this.begin_run(id, floor, &begin, RunKind::CatchUp(calendar, check))
        })
    }

    pub(super) fn set_schedule(
        &self,
        id: u64,
        floor: u64,
        begin: wire::BeginOnce,
    ) -> Result<(), ErrorBody> {
        let (calendar, check) = calendar(&begin).ok_or_else(|| error::bad_request(NO_SCHEDULE))?;
        let start_delay_ms = begin.schedule.as_ref().map_or(0, |it| it.start_delay_ms);
        let kind = RunKind::SetSchedule { calendar, check, start_delay_ms };
        self.at_level(id, FeatureLevel::SCHEDULE_TRACKING, "storing a schedule", move |this| {
            this.begin_run(id, floor, &begin, kind)
        })
    }

    fn begin_run(
        &self,
        id: u64,
        floor: u64,
        begin: &wire::BeginOnce,
        kind: RunKind,
    ) -> Result<(), ErrorBody> {
        let (acquire, mut begin) = (Number(begin.acquire), parameters(begin));
        begin.schedule.every_ms = 0;
        let request = core::Request::BeginRun { acquire, begin, kind };
        self.numbered_request_in_lock(id, floor, acquire, request)
    }

    /// Returns whether one command can change both a job and its lock.
    pub(super) fn may_combine(&self) -> bool {
        self.node.query(|state, _| state.feature_level() >= FeatureLevel::ONCE_CAPACITY)
    }

    /// Runs `propose` once the cluster has the feature level that `what` requires.
    fn at_level(
        &self,
        id: u64,
        level: FeatureLevel,
        what: &'static str,
        propose: impl FnOnce(&Self) -> Result<(), ErrorBody> + Send + 'static,
    ) -> Result<(), ErrorBody> {
        if self.node.query(|state, _| state.feature_level() >= level) {
            return propose(self);
        }
        let this = self.clone();
        self.spawn_responder(id, async move {
            let mut news = this.node.key_news();
            let raised = news.wait_for(|news| news.feature_level >= level);
            if !matches!(timeout(LEVEL_TIMEOUT, raised).await, Ok(Ok(_))) {
                return Err(error::not_supported_by_all(what));
            }
            propose(&this)
        })
    }

    pub(super) fn end_once(
        &self,
        id: u64,
        floor: u64,
        end: wire::EndOnce,
    ) -> Result<(), ErrorBody> {
        self.when_supported(id, ONCE, move |this| {
            let (acquire, empty) = (Number(end.acquire), wire::Output::default());
            let releases = end.release && this.may_combine();
            let is_marked = end.marked
                && this.node.query(|state, _| state.feature_level() >= FeatureLevel::JOB_REPAIRS);
            let end = match &end.end {
                Some(wire::end_once::End::Done(it)) if is_marked => End::Marked(to_core(it)),
                Some(wire::end_once::End::Done(output)) => End::Done(to_core(output)),
                Some(wire::end_once::End::Undone(_)) => End::Undone,
                Some(wire::end_once::End::Failed(failed)) => {
                    let output = to_core(failed.output.as_ref().unwrap_or(&empty));
                    End::Failed { code: failed.code, output }
                }
                None => {
                    let what =
                        "the request must specify the job's outcome: done, not done, or failed";
                    return Err(error::bad_request(what));
                }
            };
            let request = match releases {
                true => core::Request::EndAndRelease { acquire, end },
                false => core::Request::EndOnce { acquire, end },
            };
            this.numbered_request_in_lock(id, floor, acquire, request)
        })
    }

    pub(super) fn forget_once(&self, id: u64, forget: wire::ForgetOnce) -> Result<(), ErrorBody> {
        check_name(&forget.name)?;
        self.when_supported(id, ONCE, move |this| {
            let if_token = Token(forget.if_token);
            let command = Command::ForgetOnce { name: &forget.name, if_token };
            this.propose(id, Target::Lock(forget.name.clone()), &command)
        })
    }

    pub(super) fn resolve_once(
        &self,
        id: u64,
        resolve: wire::ResolveOnce,
    ) -> Result<(), ErrorBody> {
        check_name(&resolve.name)?;
        self.at_level(id, FeatureLevel::ONCE_CAPACITY, "resolving runs", move |this| {
            let resolution = match &resolve.resolution {
                Some(resolve_once::Resolution::Completed(it)) => Resolution::Completed(to_core(it)),
                Some(resolve_once::Resolution::Forgotten(true)) => Resolution::Forgotten,
                _ => return Err(error::bad_request("the run must be completed or forgotten")),
            };
            let if_token = Token(resolve.if_token);
            let command = Command::ResolveOnce { name: &resolve.name, if_token, resolution };
            this.propose(id, Target::Lock(resolve.name.clone()), &command)
        })
    }

    pub(super) fn set_once_limit(&self, id: u64, bytes_max: u64) -> Result<(), ErrorBody> {
        self.at_level(id, FeatureLevel::ONCE_CAPACITY, "a run-once store limit", move |this| {
            this.propose(id, Target::Cluster, &Command::SetOnceLimit { bytes_max })
        })
    }

    pub(super) fn trust_onces(&self, id: u64) -> Result<(), ErrorBody> {
        self.when_supported(id, ONCE, move |this| {
            this.propose(id, Target::Cluster, &Command::TrustOnce)
        })
    }

    /// Runs `propose` once all members support the feature named by `what`. A server running an
    /// older release would stop if it had to apply that feature's commands.
    pub(super) fn when_supported(
        &self,
        id: u64,
        what: &'static str,
        propose: impl FnOnce(&Self) -> Result<(), ErrorBody> + Send + 'static,
    ) -> Result<(), ErrorBody> {
        if self.node.query(|state, _| state.reads_new_entries()) {
            return propose(self);
        }
        let this = self.clone();
        self.spawn_responder(id, async move {
            if this.node.supports_parts().await {
                propose(&this)
            } else {
                Err(error::not_supported_by_all(what))
            }
        })
    }

    /// Proposes a request that refers to an earlier acquire request. Looks up the lock of that
    /// earlier request first, so that error messages can include the lock name.
    fn numbered_request_in_lock(
        &self,
        id: u64,
        floor: u64,
        acquire: Number,
        request: core::Request<'_>,
    ) -> Result<(), ErrorBody> {
        let session = self.bound_session()?;
        let lock = self.node.query(|state, _| state.lock_of(session, acquire));
        match lock {
            Some(lock) => self.numbered_lock_request(id, floor, &lock, request),
            None => self.number(id, floor, request),
        }
    }
}

pub(super) fn parameters(begin: &wire::BeginOnce) -> Begin<'_> {
    let again = match begin.again() {
        begin_once::Again::Ask => Again::Ask,
        begin_once::Again::Repeat => Again::Repeat,
        begin_once::Again::Settled => Again::Settled,
    };
    let schedule = Schedule {
        asked: Stamp(begin.asked_stamp_ms),
        now: Stamp(begin.now_stamp_ms),
        every_ms: begin.every_ms,
    };
    Begin { input: &begin.input, schedule, keep_ms: begin.keep_ms, again }
}

fn calendar(begin: &wire::BeginOnce) -> Option<(Arc<Calendar>, ScheduleCheck)> {
    let schedule = begin.schedule.as_ref()?;
    let times = ScheduledTimes {
        previous: Stamp(schedule.previous_stamp_ms),
        at: Stamp(schedule.at_stamp_ms),
        next: Stamp(schedule.next_stamp_ms),
        after_next: Stamp(schedule.after_next_stamp_ms),
    };
    let (expression, zone) = (schedule.expression.as_str().into(), schedule.zone.as_str().into());
    let check = match begin.schedule_check() {
        begin_once::ScheduleCheck::Same => ScheduleCheck::Same,
        begin_once::ScheduleCheck::Equivalent => ScheduleCheck::Equivalent,
        begin_once::ScheduleCheck::Replace => ScheduleCheck::Replace,
    };
    Some((Arc::new(Calendar { expression, zone, times }), check))
}

fn to_core(output: &wire::Output) -> core::Output<'_> {
    core::Output { result: &output.result, errors: &output.errors }
}

/// Converts the state machine's reply to a `BeginOnce` request.
pub(super) fn begun(begun: &Begun) -> wire::Begun {
    let (state, attempts, since) = match begun {
        Begun::Done => (begun::State::Done, &[][..], Stamp(0)),
        Begun::Now { interrupted } => (begun::State::Now, &interrupted[..], Stamp(0)),
        Begun::Interrupted { attempts, since } => {
            (begun::State::Interrupted, &attempts[..], *since)
        }
    };
    wire::Begun {
        state: state.into(),
        attempts: attempts.iter().map(|token| token.0).collect(),
        since_stamp_ms: since.0,
    }
}

/// Builds the error for a key that has no run-once record.
pub(super) fn unknown(name: &str) -> ErrorBody {
    let subject = Subject { lock: Some(name), ..Subject::default() };
    error::not_found(format!("{subject}: there is no run-once record for this key"))
}
