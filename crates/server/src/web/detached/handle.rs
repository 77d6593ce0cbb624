//! Creates, verifies and ends handles.

use std::collections::BTreeMap;

use hyper::StatusCode;
use lockkeeper_api::DETACHED_LABEL;
use lockkeeper_api::detached::{self as api, HANDLE_PREFIX};
use lockkeeper_core::{
    ClusterId, Command, End, LABELS_MAX, Limit, Number, OldCluster, OwnerRef, Refusal, Reply,
    Request, Revision, Secret, Seen, SessionId, SessionView, StateMachine,
};

use super::{ACQUIRE, Call, Result, UNDO, WAITER_TTL_MS};
use crate::auth::Need;
use crate::inspect::Error;

/// The label that the session of an attended handle has instead of [`DETACHED_LABEL`].
const ATTENDED_LABEL: &str = "attended";

/// The shortest TTL of an attended handle.
const TTL_MS_MIN: u32 = 1_000;

/// The credentials of a session. It has no `Debug`, so that it cannot be logged.
pub(super) struct Handle {
    /// The low bits of the cluster's ID. Another cluster would take the handle for an ended one.
    /// The Go and TypeScript clients read this part of the text.
    cluster: u32,
    pub(super) session: SessionId,
    pub(super) secret: Secret,
    /// What the client had read when it created the handle itself.
    pub(super) seen: Option<Seen>,
}

/// Returns the text to which a client appends a random session ID and secret.
pub(super) fn start_text(Seen { cluster, revision }: Seen) -> String {
    format!("{HANDLE_PREFIX}{:08x}{:024x}{:016x}", cluster.0 as u32, cluster.0 >> 32, revision.0)
}

impl Handle {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let parse = || {
            let bytes = hex::decode(text.trim().strip_prefix(HANDLE_PREFIX)?).ok()?;
            let (cluster, rest) = bytes.split_first_chunk()?;
            let (rest, secret) = rest.split_last_chunk()?;
            let (rest, session) = rest.split_last_chunk()?;
            let seen = match rest.split_last_chunk() {
                Some((high, revision)) => {
                    let id = u128::from_be_bytes([high, cluster].concat().try_into().ok()?);
                    let revision = Revision(u64::from_be_bytes(*revision));
                    Some(Seen { cluster: ClusterId(id), revision })
                }
                None => rest.is_empty().then_some(None)?,
            };

            let session = Some(SessionId(u64::from_be_bytes(*session)))
                .filter(|id| id.0 != 0 || seen.is_none())?;
            Some(Self {
                cluster: u32::from_be_bytes(*cluster),
                session,
                secret: Secret(*secret),
                seen,
            })
        };
        Ok(parse()
            .ok_or_else(|| Error::bad_request("the handle is not one that `open` returned"))?)
    }

    fn text(&self) -> String {
        let Self { cluster, session, secret, .. } = self;
        format!("{HANDLE_PREFIX}{cluster:08x}{:016x}{}", session.0, hex::encode(secret.0))
    }

    /// Returns whether the client has created this handle for the cluster of `state`.
    pub(super) fn is_of(&self, state: &StateMachine) -> bool {
        self.seen.zip(state.seen()).is_some_and(|(own, now)| own.cluster == now.cluster)
    }

    /// Builds a request. The constant floor keeps all replies for as long as the session lives.
    pub(super) const fn request<'a>(&self, number: Number, request: Request<'a>) -> Command<'a> {
        Command::Request { session: self.session, number, floor: ACQUIRE, request }
    }
}

/// Returns the name of the lock that a session holds or waits for.
pub(super) fn lock_of(session: &SessionView) -> Option<&str> {
    let held = session.holds.first().map(|(_, hold)| &*hold.lock);
    held.or_else(|| session.waits.first().map(|waiter| &*waiter.lock))
}

/// Returns whether the session of a verified handle was opened with a TTL.
pub(super) fn is_attended(state: &StateMachine, handle: &Handle) -> bool {
    !has_label(state, handle, DETACHED_LABEL)
}

fn has_label(state: &StateMachine, handle: &Handle, label: &str) -> bool {
    state.owner(handle.session).is_some_and(|it| it.labels.iter().any(|(key, _)| key == label))
}

fn cluster_of(state: &StateMachine) -> u32 {
    state.cluster().map_or(0, |cluster| cluster.0 as u32)
}

impl Call<'_> {
    pub(super) async fn open(&self, open: api::Open) -> Result<api::Handle> {
        self.authorize(Need::AnyRight).await?;
        let [id, high, low] = [(); 3].map(|()| self.server.random.next_u64());
        let secret = Secret((u128::from(high) << 64 | u128::from(low)).to_be_bytes());
        let session = SessionId(id.max(1));
        let (owner, ttl_ms) = self.describe(&open)?;
        match self.execute_checked(&Command::OpenSession { session, secret, ttl_ms, owner }).await?
        {
            Reply::Refused(refusal) => Err(self.refused(&refusal, None)),
            _ => {
                let cluster = self.state(cluster_of);
                Ok(api::Handle { handle: Handle { cluster, session, secret, seen: None }.text() })
            }
        }
    }

    /// Returns the owner of a new session, and its TTL until its lock is granted.
    pub(super) fn describe<'a>(&self, open: &'a api::Open) -> Result<(OwnerRef<'a>, u32)> {
        let api::Open { ref host, pid, ref user, ref program, ref labels, ttl_ms } = *open;
        let (label, ttl_ms) = match ttl_ms {
            Some(ttl_ms) => (ATTENDED_LABEL, self.check_ttl(ttl_ms, TTL_MS_MIN)?),
            None => (DETACHED_LABEL, self.server.ttl_ms_max),
        };

        let mut labels: BTreeMap<_, _> =
            labels.iter().map(|(key, value)| (&**key, &**value)).collect();
        labels.remove(DETACHED_LABEL);
        labels.insert(label, "true");
        if labels.len() > LABELS_MAX {
            let limit = Refusal::LimitReached { limit: Limit::Labels, max: LABELS_MAX as u64 - 1 };
            return Err(self.refused(&limit, None));
        }

        let labels = labels.into_iter().collect();
        Ok((OwnerRef { host, pid, user, program, purpose: "", labels }, ttl_ms.min(WAITER_TTL_MS)))
    }

    /// Checks a TTL against the server's maximum and `min`.
    pub(super) fn check_ttl(&self, ttl_ms: u64, min: u32) -> Result<u32> {
        let max = self.server.ttl_ms_max;
        let (limit, bound) = match u32::try_from(ttl_ms) {
            Ok(ttl_ms) if ttl_ms < min.min(max) => (Limit::TtlMin, min.min(max)),
            Ok(ttl_ms) if ttl_ms <= max => return Ok(ttl_ms),
            _ => (Limit::TtlMax, max),
        };
        Err(self.refused(&Refusal::LimitReached { limit, max: bound.into() }, None))
    }

    pub(super) async fn status(&self, request: &api::Handle) -> Result<api::Status> {
        let session = self.current_session(&Handle::parse(&request.handle)?).await?;
        Ok(api::Status {
            is_live: session.is_some(),
            name: session.as_ref().and_then(lock_of).map(str::to_owned),
            token: session.and_then(|session| Some(session.holds.first()?.1.token.0)),
        })
    }

    pub(super) async fn release(&self, request: &api::Release) -> Result<api::Released> {
        let handle = Handle::parse(&request.handle)?;
        if self.session(&handle).await?.is_none() {
            return Ok(api::Released { was_held: self.abandon(&handle).await? });
        }
        let was_held = request.undo == Some(true) && self.undo(&handle).await?;
        Ok(api::Released { was_held: self.close(&handle).await? || was_held })
    }

    /// Undoes the handle's attempt, if any, and gives up its lock in the same log entry, so that a
    /// delayed call cannot start another. Returns whether the lock was held.
    async fn undo(&self, handle: &Handle) -> Result<bool> {
        let undo = handle.request(UNDO, Request::UndoAndCancel { acquire: ACQUIRE });
        Ok(matches!(self.connection.execute(&undo).await?, Reply::Released { .. }))
    }

    /// Returns the part of the cluster's ID that its handles contain.
    pub(super) fn cluster(&self) -> String {
        format!("{:08x}", self.state(cluster_of))
    }

    /// Releases a verified handle's lock and ends its session. Returns whether the lock was held.
    pub(super) async fn close(&self, handle: &Handle) -> Result<bool> {
        Ok(matches!(self.close_with(handle, None).await?, Reply::Released { .. }))
    }

    /// Like [`Self::close`], but first records the attempt's outcome, if any, in the same commit.
    pub(super) async fn close_with(&self, handle: &Handle, end: Option<End<'_>>) -> Result<Reply> {
        let command = Command::ReleaseAndClose { session: handle.session, acquire: ACQUIRE, end };
        Ok(self.connection.execute(&command).await?)
    }

    /// Verifies a handle, and returns its session unless it has ended. The view may be stale, but
    /// the absence of a session is not.
    pub(super) async fn session(&self, handle: &Handle) -> Result<Option<SessionView>> {
        match self.state(|state| self.verify(state, handle))? {
            None => self.current_session(handle).await,
            found => Ok(found),
        }
    }

    /// Like [`Self::session`], with a linearizable read.
    pub(super) async fn current_session(&self, handle: &Handle) -> Result<Option<SessionView>> {
        if self.connection.read(|state, _| cluster_of(state)).await? == handle.cluster {
            return self.state(|state| self.verify(state, handle));
        }
        // A restore ends all sessions.
        let is_origin = |old: &OldCluster| old.cluster.0 as u32 == handle.cluster;
        if self.state(|state| state.old_clusters().iter().any(is_origin)) {
            return Ok(None);
        }
        let what = "the handle belongs to another cluster";
        let advice = "Use the servers that opened it. If they no longer exist, delete the handle.";
        Err(Error::bad_request(what).advise(advice).into())
    }

    pub(super) fn verify(
        &self,
        state: &StateMachine,
        handle: &Handle,
    ) -> Result<Option<SessionView>> {
        let id = handle.session;
        let Some(has_secret) = state.authenticate(id, &handle.secret) else { return Ok(None) };
        let is_handle =
            [DETACHED_LABEL, ATTENDED_LABEL].iter().any(|it| has_label(state, handle, it));
        let is_own =
            !self.caller.is_checked() || state.can_be_client(id, &self.caller.principal().ids());
        if has_secret && is_own && is_handle {
            return Ok(state.session(id));
        }
        let denial = "the handle is wrong, or was opened with other credentials";
        self.caller.record_denial(denial);
        Err(Error::new(StatusCode::FORBIDDEN, "LK-DENIED", denial).into())
    }
}
