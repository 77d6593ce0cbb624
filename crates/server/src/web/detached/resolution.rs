//! Resolves an interrupted run with what the caller knows about it.

use lockkeeper_api::detached::{BeginJob, Outcome};
use lockkeeper_core::{Again, Begun, End, Output, Reply, Request, SessionId, StateMachine, Token};

use super::handle::Handle;
use super::once::Start;
use super::outcome::{is_running, output_of};
use super::{ACQUIRE, Call, END, Failure, RESOLVE, Result};
use crate::inspect::Error;

const REPLACED_MAX: usize = 64;

/// What a caller knows about the earlier attempts of its job.
pub(super) enum Knowledge<'a> {
    /// They have done the work.
    Completed(Output<'a>),
    /// None had an effect.
    NoEffect,
    /// No work started in these sessions.
    Unused(Vec<SessionId>),
}

impl<'a> Knowledge<'a> {
    pub(super) fn of(job: &'a BeginJob) -> Result<Self> {
        let invalid = |what: &str| Err(Error::bad_request(what).into());
        let replaced = job.replaces.as_deref().unwrap_or_default();
        if replaced.len() > REPLACED_MAX {
            return invalid(&format!("replaces can list at most {REPLACED_MAX} handles"));
        }
        if job.again && (job.resolve == Some(true) || job.resolution.is_some()) {
            return invalid("a call with again cannot also resolve the job");
        }
        let Some(resolution) = &job.resolution else {
            let sessions = replaced.iter().map(|text| Ok(Handle::parse(text)?.session));
            return sessions.collect::<Result<_>>().map(Self::Unused);
        };
        match resolution.outcome {
            Outcome::Completed => output_of(resolution.result.as_deref()).map(Self::Completed),
            Outcome::Undone => Ok(Self::NoEffect),
            Outcome::Failed => invalid("the outcome of a resolution is completed or undone"),
        }
    }
}

impl Call<'_> {
    /// Accepts a resolution only under the hold that saw the interrupted attempts. Otherwise, it
    /// could also settle later ones.
    pub(super) async fn check_resolver(&self, handle: &Handle, job: &BeginJob) -> Result<()> {
        let Some(resolution) = &job.resolution else { return Ok(()) };
        match self.connection.read(|state, _| state.token(handle.session, ACQUIRE)).await? {
            Some(token) if token.0 == resolution.token => Ok(()),
            Some(_) => Err(Failure::other_use()),
            None => Err(Failure::lost()),
        }
    }

    /// Returns the state of the job after applying `knowledge` to the state in `reply`.
    pub(super) async fn resolve(
        &self,
        start: &Start<'_>,
        knowledge: &Knowledge<'_>,
        reply: Reply,
    ) -> Result<Reply> {
        let Reply::Begun(Begun::Interrupted { attempts, .. }) = &reply else { return Ok(reply) };
        match knowledge {
            Knowledge::Completed(output) => self.mark_completed(start, *output).await,
            Knowledge::Unused(sessions)
                if !self.state(|state| is_settled(state, start, attempts, sessions)) =>
            {
                Ok(reply)
            }
            _ => self.record_start(start, RESOLVE, Again::Settled).await,
        }
    }

    async fn mark_completed(&self, start: &Start<'_>, output: Output<'_>) -> Result<Reply> {
        // The earlier attempts stay unresolved until the result is stored.
        let reply = self.record_start(start, RESOLVE, Again::Repeat).await?;
        if !matches!(reply, Reply::Begun(Begun::Now { .. })) {
            return Ok(reply);
        }
        let end = End::Marked(output);
        let end = start.handle.request(END, Request::EndOnce { acquire: ACQUIRE, end });
        Ok(self.connection.execute(&end).await?)
    }
}

/// Returns whether the only interrupted attempt is that of an unused session, or an earlier request
/// with this handle has already settled the run.
fn is_settled(
    state: &StateMachine,
    start: &Start<'_>,
    attempts: &[Token],
    unused: &[SessionId],
) -> bool {
    let origin = state.once_origin(&start.job.name);
    origin.is_some_and(|it| attempts == [it.token] && unused.contains(&it.session))
        || is_running(state, &start.job.name, start.grant.token)
}
