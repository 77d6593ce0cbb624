//! Acquires a lock, and waits in its queue.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use hyper::StatusCode;
use lockkeeper_api::Holder;
use lockkeeper_api::detached as api;
use lockkeeper_core::{
    Begin, Begun, Limit, Mode, PERMITS_MAX, PURPOSE_BYTES_MAX, Refusal, Reply, Request, Right,
    SessionView, Stamp, Token, check_lock_name,
};
use lockkeeper_types::views::HolderInfo;
use tokio::time::{Instant, sleep_until};

use super::handle::{Handle, is_attended, lock_of};
use super::lease::validity_ms;
use super::{ACQUIRE, Call, Failure, Result, WAITER_TTL_MS};
use crate::auth::Need;
use crate::inspect::Error;
use crate::lock_view::convert;

/// The memory that is counted for a waiting call, besides its connection and its body.
pub(super) const WAIT_BYTES: usize = 16 << 10;

/// How often a waiting call renews a detached handle.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The lock that a call asks for.
#[derive(Clone, Copy)]
pub(super) struct Wanted<'a> {
    pub(super) name: &'a str,
    pub(super) mode: Mode,
    pub(super) purpose: &'a str,
    pub(super) ttl_ms: u64,
    pub(super) wait_ms: u64,
    /// The job to start in the same commit, if the lock is free.
    pub(super) begin: Option<Begin<'a>>,
}

/// A lock that has been granted to a handle.
pub(super) struct Grant {
    pub(super) token: Token,
    /// The TTL that the call asks for.
    pub(super) ttl_ms: u32,
    /// The validity, if a renewal with that TTL was confirmed when the call arrived.
    pub(super) valid_ms: Option<u64>,
    /// The reply to [`Wanted::begin`], if this call has executed it.
    pub(super) begun: Option<Begun>,
    may_be_abandoned: bool,
}

impl Grant {
    /// Describes a lock whose lease has started after the call arrived.
    pub(super) fn fresh(token: Token, ttl_ms: u32, begun: Option<Begun>) -> Self {
        Self { token, ttl_ms, valid_ms: Some(validity_ms(ttl_ms)), begun, may_be_abandoned: false }
    }

    /// Fails if the caller may have died while the call was waiting.
    pub(super) fn require_live_caller(&self) -> Result<()> {
        if self.may_be_abandoned { Err(Failure::turn_has_come()) } else { Ok(()) }
    }
}

impl Call<'_> {
    pub(super) async fn acquire(&self, request: &api::Acquire) -> Result<api::Granted> {
        let api::Acquire { ref handle, ref name, ttl_ms, wait_ms, ref purpose, .. } = *request;
        let mode = match (request.mode, request.permits) {
            (api::Mode::Exclusive, None) => Mode::Exclusive,
            (api::Mode::Shared, None) => Mode::Shared,
            (api::Mode::Exclusive, Some(api::Permits { take, of })) => Mode::Permits { take, of },
            _ => return Err(Error::bad_request("omit the mode if permits is set").into()),
        };
        let (handle, wanted) =
            (Handle::parse(handle)?, Wanted { name, mode, purpose, ttl_ms, wait_ms, begin: None });
        self.admit(&wanted).await?;
        let session = self.session_unless_new(&handle, request.open.as_ref()).await?;
        let grant = self.obtain(&handle, session, request.open.as_ref(), &wanted).await?;
        self.start_lease(&handle, &grant).await
    }

    /// Validates and authorizes a request before it can use up its handle.
    pub(super) async fn admit(&self, wanted: &Wanted<'_>) -> Result<()> {
        let beyond = |limit, max: u64| Err(Refusal::LimitReached { limit, max });
        let checked = match wanted.mode {
            _ if wanted.purpose.len() > PURPOSE_BYTES_MAX => {
                beyond(Limit::PurposeBytes, PURPOSE_BYTES_MAX as u64)
            }
            Mode::Permits { of, .. } if of > PERMITS_MAX => {
                beyond(Limit::Permits, PERMITS_MAX.into())
            }
            Mode::Permits { take, of } if take == 0 || take > of => Err(Refusal::BadPermits),
            _ => check_lock_name(wanted.name),
        };
        checked.map_err(|refusal| self.refused(&refusal, None))?;
        self.authorize(Need::On(Right::Write, wanted.name)).await
    }

    /// Returns when the lock is granted. After a rejection by the state machine, the handle has
    /// ended.
    pub(super) async fn wait_for_grant(
        &self,
        handle: &Handle,
        session: SessionView,
        wanted: &Wanted<'_>,
    ) -> Result<Grant> {
        let ttl_ms = self.check_ttl(wanted.ttl_ms, session.ttl_ms.min(WAITER_TTL_MS))?;
        let is_attended = self.state(|state| is_attended(state, handle));
        self.node.heard(handle.session);
        // Confirming the renewal now saves a quorum round after the grant.
        let has_ttl = is_attended && session.ttl_ms >= ttl_ms;
        let renewal = has_ttl.then(|| self.renew_session(handle, session.ttl_ms));
        let renewal = async { Ok(OptionFuture::from(renewal).await.flatten()) };
        let granted = self.wait_in_queue(handle, session, wanted, is_attended);
        let ((token, begun, has_waited), valid_ms) = tokio::try_join!(biased; granted, renewal)?;
        Ok(Grant { token, ttl_ms, valid_ms, begun, may_be_abandoned: is_attended && has_waited })
    }

    /// Returns the fencing token, the reply to [`Wanted::begin`], and whether the call waited.
    async fn wait_in_queue(
        &self,
        handle: &Handle,
        mut session: SessionView,
        wanted: &Wanted<'_>,
        is_attended: bool,
    ) -> Result<(Token, Option<Begun>, bool)> {
        // The caller of an attended handle needs time to notice a silent server, and to reach
        // another.
        let limit_ms = if is_attended { (session.ttl_ms / 5).into() } else { u64::MAX };
        let (wait, mut begun) = (self.wait(wanted.wait_ms.min(limit_ms)), None);
        let reserve = || self.server.memory.reserve_wait(WAIT_BYTES + 8 * self.body_bytes);
        let memory = (!wait.is_zero()).then(reserve);
        let lacks_memory = matches!(memory, Some(None));
        let (until, is_new) = (self.arrived + wait, lock_of(&session).is_none());
        if is_new {
            if lacks_memory && self.holder(wanted.name).is_some() {
                return Err(out_of_memory());
            }
            let command = handle.request(ACQUIRE, self.first_request(wanted)?);
            let reply = self.execute_checked(&command).await?;
            begun = self.accept_first_reply(handle, wanted, reply).await?;
            session = self.local_session(handle)?;
        }
        if let Ok(token) = progress(&session, wanted)? {
            return Ok((token, begun, false));
        }
        let mut events = self.connection.session_events();
        // Attaching also brings the state up to date, as the commit of a new request has done.
        if !is_new && wait.is_zero() {
            self.node.read_index().await?;
        } else if !is_new || Instant::now() < until {
            let attached = self.connection.attach(handle.session, &handle.secret).await?;
            attached.map_err(|refusal| self.refused(&refusal, None))?;
        }
        let mut is_over = false;
        loop {
            // The withdrawal of a rule removes the waiter.
            self.authorize(Need::On(Right::Write, wanted.name)).await?;
            let position = match progress(&self.local_session(handle)?, wanted)? {
                Ok(token) => return Ok((token, None, true)),
                Err(position) => position,
            };
            if !is_attended {
                self.node.heard(handle.session);
            }
            if is_over || Instant::now() >= until {
                return Err(Failure::busy(wanted.name, Some(position), self.holder(wanted.name)));
            }
            if lacks_memory {
                return Err(out_of_memory());
            }
            tokio::select! {
                // The stream ends if another call with this handle takes over.
                event = events.next() => is_over = event.is_none(),
                () = sleep_until(until.min(Instant::now() + RENEWAL_INTERVAL)) => {}
                () = self.node.await_cut_off() => {
                    return Err(lockkeeper_node::Unavailable::CutOff.into());
                }
            }
        }
    }

    pub(super) fn first_request<'a>(&self, wanted: &Wanted<'a>) -> Result<Request<'a>> {
        let (Wanted { name: lock, mode, purpose, .. }, wait) = (*wanted, wanted.wait_ms > 0);
        if !wait && let Some(why) = self.node.silence() {
            let status = StatusCode::SERVICE_UNAVAILABLE;
            return Err(Error::new(status, "LK-SILENT", why.to_string()).into());
        }
        Ok(match wanted.begin {
            Some(begin) => Request::AcquireAndBegin { lock, wait, purpose, begin },
            None => Request::Acquire { lock, mode, wait, purpose },
        })
    }

    /// Returns the reply to [`Wanted::begin`], or ends the handle after a rejection.
    pub(super) async fn accept_first_reply(
        &self,
        handle: &Handle,
        wanted: &Wanted<'_>,
        reply: Reply,
    ) -> Result<Option<Begun>> {
        let lock = wanted.name;
        let failure = match reply {
            Reply::GrantedAndBegun { begun, .. } => return Ok(Some(begun)),
            // The job has just completed.
            Reply::Begun(_) => Failure::lost(),
            // A concurrent call has used the handle for another lock, which it may now hold.
            Reply::Refused(Refusal::NumberReused) => return Err(Failure::other_use()),
            Reply::Refused(Refusal::Busy) => Failure::busy(lock, None, self.holder(lock)),
            Reply::Refused(refusal) => self.refused(&refusal, Some(lock)),
            _ => return Ok(None),
        };
        // A repeated call would receive the stored rejection, even after the lock became free.
        self.close(handle).await?;
        Err(failure)
    }

    /// Returns a session that this server's state has contained before.
    pub(super) fn local_session(&self, handle: &Handle) -> Result<SessionView> {
        self.state(|state| state.session(handle.session)).ok_or_else(Failure::lost)
    }

    pub(super) fn holder(&self, name: &str) -> Option<Holder> {
        let wall = Stamp(self.server.clock.wall_ms());
        let hold = self.node.query(|state, newest| {
            Some(convert::hold(state.lock(name, 1)?.holds.first()?, state, newest.max(wall)))
        })?;
        Some((&HolderInfo::from(hold)).into())
    }
}

/// Returns the fencing token of the wanted lock, or else the queue position.
pub(super) fn progress(
    session: &SessionView,
    wanted: &Wanted<'_>,
) -> Result<std::result::Result<Token, u32>> {
    let (lock, mode, progress) = match (session.holds.first(), session.waits.first()) {
        _ if session.is_revoked => return Err(Failure::revoked()),
        (Some((_, hold)), _) if hold.is_revoked => return Err(Failure::revoked()),
        (Some((_, hold)), _) => (&hold.lock, hold.mode, Ok(hold.token)),
        (None, Some(waiter)) => (&waiter.lock, waiter.mode, Err(waiter.place)),
        (None, None) => return Err(Failure::lost()),
    };
    let has_mode = match (mode, wanted.mode) {
        // Below feature level 5, a later request can change the total.
        (Mode::Permits { take, .. }, Mode::Permits { take: wanted, .. }) => take == wanted,
        (mode, wanted) => mode == wanted,
    };
    (has_mode && &**lock == wanted.name).then_some(progress).ok_or_else(Failure::other_use)
}

pub(super) fn out_of_memory() -> Failure {
    let error = Error::unavailable("this server has no memory for another waiting call");
    error.advise("Repeat the request later or on another server, or raise client_bytes_max.").into()
}
