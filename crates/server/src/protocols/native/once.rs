//! Handles requests for run-once jobs.

use std::time::Duration;

use lockkeeper_core::{
    self as core, Command, FeatureLevel, Mark, Number, Resolution, RunKind, Stamp, Token,
};
use lockkeeper_types::once::conversions::{self, calendar, check, parameters};
use lockkeeper_wire::native::{self as wire, resolve_once};
use tokio::time::timeout;

use super::error::{self, ErrorBody, Subject};
use super::outbox::Target;
use super::requests::{Requests, check_name};

const NO_SCHEDULE: &str = "the request needs a schedule";

/// How long a request waits for the feature level, which a new cluster raises after its election.
const LEVEL_TIMEOUT: Duration = Duration::from_secs(3);

impl Requests {
    pub(super) fn begin_once(
        &self,
        id: u64,
        floor: u64,
        begin: &wire::BeginOnce,
    ) -> Result<(), ErrorBody> {
        if let Some(kind) = conversions::run_kind(begin) {
            return self.begin_run(id, floor, begin, kind);
        }
        let acquire = Number(begin.acquire);
        let request = core::Request::BeginOnce { acquire, begin: parameters(begin) };
        self.numbered_request_in_lock(id, floor, acquire, request)
    }

    pub(super) fn catch_up(
        &self,
        id: u64,
        floor: u64,
        begin: &wire::BeginOnce,
    ) -> Result<(), ErrorBody> {
        let schedule = begin.schedule.as_ref().ok_or_else(|| error::bad_request(NO_SCHEDULE))?;
        let kind = RunKind::CatchUp(calendar(schedule), check(begin));
        self.begin_run(id, floor, begin, kind)
    }

    pub(super) fn set_schedule(
        &self,
        id: u64,
        floor: u64,
        begin: &wire::BeginOnce,
    ) -> Result<(), ErrorBody> {
        let kind =
            conversions::registration(begin).ok_or_else(|| error::bad_request(NO_SCHEDULE))?;
        self.begin_run(id, floor, begin, kind)
    }

    fn begin_run(
        &self,
        id: u64,
        floor: u64,
        begin: &wire::BeginOnce,
        kind: RunKind,
    ) -> Result<(), ErrorBody> {
        let (acquire, begin) = (Number(begin.acquire), parameters(begin));
        let request = core::Request::BeginRun { acquire, begin, kind };
        self.numbered_request_in_lock(id, floor, acquire, request)
    }

    pub(super) fn end_once(
        &self,
        id: u64,
        floor: u64,
        end: &wire::EndOnce,
    ) -> Result<(), ErrorBody> {
        let outcome = conversions::end(end).ok_or_else(no_outcome)?;
        let acquire = Number(end.acquire);
        let request = match end.release {
            true => core::Request::EndAndRelease { acquire, end: outcome },
            false => core::Request::EndOnce { acquire, end: outcome },
        };
        self.numbered_request_in_lock(id, floor, acquire, request)
    }

    pub(super) fn forget_once(&self, id: u64, forget: &wire::ForgetOnce) -> Result<(), ErrorBody> {
        check_name(&forget.name)?;
        let command = Command::ForgetOnce { name: &forget.name, if_token: Token(forget.if_token) };
        self.propose(id, Target::Lock(forget.name.clone()), &command)
    }

    pub(super) fn resolve_once(
        &self,
        id: u64,
        resolve: wire::ResolveOnce,
    ) -> Result<(), ErrorBody> {
        check_name(&resolve.name)?;
        let level = match resolve.resolution {
            Some(resolve_once::Resolution::AcknowledgedStampMs(_)) => FeatureLevel::LASTING_RECORDS,
            Some(
                resolve_once::Resolution::Marked(_)
                | resolve_once::Resolution::Paused(_)
                | resolve_once::Resolution::Resumed(_),
            ) => FeatureLevel::STEADY_JOBS,
            _ => return self.propose_resolution(id, &resolve),
        };

        let this = self.clone();
        self.spawn_responder(id, async move {
            let mut news = this.node.key_news();
            let raised = news.wait_for(|news| news.feature_level >= level);
            if !matches!(timeout(LEVEL_TIMEOUT, raised).await, Ok(Ok(_))) {
                return Err(error::not_supported_by_all("this change to a job"));
            }
            this.propose_resolution(id, &resolve)
        })
    }

    fn propose_resolution(&self, id: u64, resolve: &wire::ResolveOnce) -> Result<(), ErrorBody> {
        let resolution = match (conversions::mark(resolve), &resolve.resolution) {
            // Every feature level has this form.
            (Some((Mark::Latest(_), output)), _) => Resolution::Completed(output),
            (Some((mark, output)), _) => Resolution::Marked(mark, output),
            (None, Some(resolve_once::Resolution::Forgotten(true))) => Resolution::Forgotten,
            (None, Some(resolve_once::Resolution::AcknowledgedStampMs(ms))) => {
                Resolution::Acknowledged(Stamp(*ms))
            }
            _ if let Some(change) = conversions::pause_change(resolve) => {
                Resolution::Pauses(change)
            }
            _ => return Err(error::bad_request("the run must be completed or forgotten")),
        };
        let if_token = Token(resolve.if_token);
        let command = Command::ResolveOnce { name: &resolve.name, if_token, resolution };
        self.propose(id, Target::Lock(resolve.name.clone()), &command)
    }

    pub(super) fn set_once_limit(&self, id: u64, bytes_max: u64) -> Result<(), ErrorBody> {
        self.propose(id, Target::Cluster, &Command::SetOnceLimit { bytes_max })
    }

    pub(super) fn trust_onces(&self, id: u64) -> Result<(), ErrorBody> {
        self.propose(id, Target::Cluster, &Command::TrustOnce)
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

pub(super) fn no_outcome() -> ErrorBody {
    error::bad_request("the request must specify the job's outcome: done, not done, or failed")
}

/// Builds the error for a key that has no run-once record.
pub(super) fn unknown(name: &str) -> ErrorBody {
    let subject = Subject { lock: Some(name), ..Subject::default() };
    error::not_found(format!("{subject}: there is no run-once record for this key"))
}
