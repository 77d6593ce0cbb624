//! The requests that open a session with its first acquire, and end it with its last release.

use std::time::Duration;

use lockkeeper_core::{
    ClusterId, Command, Number, Opening, Refusal, Revision, Secret, Seen, SessionId,
};
use lockkeeper_node::{ClientConnection, NodeHandle, Unavailable};
use lockkeeper_types::once::conversions;
use lockkeeper_wire::native::{self as wire, response::Body};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::error::{self, ErrorBody};
use super::outbox::Target;
use super::requests::{Requests, acquire_request, check_acquire, secret, session_id};
use super::{once, replays};
use crate::auth::Need;

/// Limits the openings that this process is abandoning. Further ones expire instead.
static ABANDONING: Semaphore = Semaphore::const_new(4_096);

/// How long the server tries to abandon an opening during an outage.
const OUTAGE_MAX: Duration = Duration::from_hours(1);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// An opening whose client has not been told of its session.
#[derive(Clone, Copy)]
pub(crate) struct Unanswered {
    session: SessionId,
    secret: Secret,
    acquire: Number,
}

impl Unanswered {
    const fn abandonment(self) -> Command<'static> {
        let Self { session, secret, acquire } = self;
        Command::AbandonOpening { session, secret, acquire }
    }

    /// Reverses the opening of a closed connection. Its client never repeats it, and may have
    /// exited. After an outage, it could still commit and leave a job interrupted that never ran.
    pub(super) fn abandon(self, node: NodeHandle) {
        let Ok(permit) = ABANDONING.try_acquire() else { return };
        let retry = async move {
            let _permit = permit;
            let connection = ClientConnection::new(node);
            while let Err(why) = connection.execute(&self.abandonment()).await
                && !matches!(why, Unavailable::Stopping)
            {
                sleep(RETRY_PAUSE).await;
            }
        };
        tokio::spawn(timeout(OUTAGE_MAX, retry));
    }
}

impl Requests {
    /// Clients send this request on every connection, so it records no denial.
    pub(super) fn opening(&self) -> Body {
        let seen = self.node.query(|state, _| {
            state.seen().filter(|_| self.outbox.caller().check(state, Need::AnyRight).is_ok())
        });
        seen.map_or(Body::Done(wire::Done {}), |Seen { cluster, revision }| {
            let cluster = cluster.0.to_be_bytes().to_vec();
            Body::Opening(wire::Opening { cluster, revision: revision.0 })
        })
    }

    pub(super) fn open_and_acquire(
        &self,
        id: u64,
        request: &wire::OpenAndAcquire,
    ) -> Result<(), ErrorBody> {
        let wire::OpenAndAcquire {
            open: Some(open),
            opening: Some(seen),
            acquire: Some(acquire),
            ..
        } = request
        else {
            return Err(error::bad_request("the request needs `open`, `opening` and `acquire`"));
        };
        let (session, secret, owner) = self.check_open(id, open)?;
        let cluster = seen.cluster[..].try_into().map(u128::from_be_bytes).map(ClusterId);
        let cluster = cluster.map_err(|_| error::bad_request("a cluster ID has 16 bytes"))?;

        // Separate requests tell the client what is wrong with its acquire, and keep the session.
        let is_acceptable = self.node.query(|state, _| state.seen().is_some())
            && check_acquire(request.id, acquire)
                .and_then(|()| replays::check_job(acquire))
                .is_ok()
            && self.check_grace_period(request.id, acquire).is_ok();
        let number = Number(request.id);
        let unanswered = Unanswered { session, secret, acquire: number };
        if !is_acceptable || !self.outbox.begin_opening(unanswered) {
            return Err(error::session_refused(&Refusal::UnknownSession, session));
        }

        let seen = Seen { cluster, revision: Revision(seen.revision) };
        let ttl_ms = open.ttl_ms;
        let opening = Opening { session, secret, ttl_ms, waiter_ttl_ms: ttl_ms, owner, seen };
        let command =
            Command::OpenAndRequest { opening, number, request: acquire_request(acquire) };
        let first = Some((request.id, acquire.lock.as_str().into()));
        self.propose(id, Target::Open(session, first), &command)
    }

    pub(super) fn abandon_opening(
        &self,
        id: u64,
        request: &wire::AbandonOpening,
    ) -> Result<(), ErrorBody> {
        let (session, secret) = (session_id(request.session)?, secret(&request.secret)?);
        if self.node.query(|state, _| state.seen().is_none()) {
            return Err(error::not_supported_by_all("an opening"));
        }
        self.require_few_locks(session, 1)?;

        let opening = Unanswered { session, secret, acquire: Number(request.acquire) };
        self.propose(id, Target::Session(session), &opening.abandonment())
    }

    pub(super) fn release_and_close(
        &self,
        id: u64,
        request: &wire::ReleaseAndClose,
    ) -> Result<(), ErrorBody> {
        let session = self.bound_session()?;
        let end =
            request.end.as_ref().map(|end| conversions::end(end).ok_or_else(once::no_outcome));
        let end = end.transpose()?;
        // The releases of a set's other locks may not be applied yet.
        self.require_few_locks(session, 1 + self.outbox.pending_count())?;

        let command = Command::ReleaseAndClose { session, acquire: Number(request.acquire), end };
        self.propose(id, Target::Close(session), &command)
    }

    /// Only `EndSession` is paced by the number of a session's locks.
    fn require_few_locks(&self, session: SessionId, count_max: usize) -> Result<(), ErrorBody> {
        let count = self.node.query(|state, _| state.lease(session).map_or(0, |it| it.item_count));
        if count > count_max {
            return Err(error::bad_request("the session has other locks; use EndSession"));
        }
        Ok(())
    }
}
