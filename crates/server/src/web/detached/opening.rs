//! Opens the session of a handle that its client has created, in the commit of its acquire.

use lockkeeper_api::detached as api;
use lockkeeper_core::{Command, Opening, Reply, SessionView};
use tokio::time::Instant;

use super::handle::Handle;
use super::queue::{Grant, Wanted};
use super::{ACQUIRE, Call, Failure, Result};
use crate::auth::Need;
use crate::inspect::Error;

/// The state of a handle after the commit that has opened it.
enum Opened {
    /// This call has opened the handle, and has received the lock with a full TTL.
    Granted(Grant),
    /// The call continues as if the handle had been open before.
    Earlier(SessionView),
}

impl Call<'_> {
    /// Returns the session of a handle, unless it does not exist. With `open`, only the commit of
    /// the opening can tell whether a missing session has ended, so no read is needed.
    pub(super) async fn session_unless_new(
        &self,
        handle: &Handle,
        open: Option<&api::Open>,
    ) -> Result<Option<SessionView>> {
        if open.is_some() && handle.seen.is_none() {
            let error = Error::bad_request("open requires a handle that the client has created");
            return Err(error.into());
        }
        match open.is_some() && self.state(|state| handle.is_of(state)) {
            true => self.state(|state| self.verify(state, handle)),
            false => self.session(handle).await,
        }
    }

    async fn open_and_enqueue(
        &self,
        handle: &Handle,
        open: &api::Open,
        wanted: &Wanted<'_>,
    ) -> Result<Opened> {
        let seen = handle.seen.filter(|_| self.state(|state| handle.is_of(state)));
        let seen = seen.ok_or_else(Failure::lost)?;
        let (owner, waiter_ttl_ms) = self.describe(open)?;
        let ttl_ms = self.check_ttl(wanted.ttl_ms, waiter_ttl_ms)?;
        let (session, secret) = (handle.session, handle.secret);
        let opening = Opening { session, secret, ttl_ms, waiter_ttl_ms, owner, seen };

        let request = self.first_request(wanted)?;
        let command = Command::OpenAndRequest { opening, number: ACQUIRE, request };
        let (is_new, first) = match self.execute_checked(&command).await? {
            Reply::Opened { is_new, first } => (is_new, *first),
            Reply::Refused(refusal) => return Err(self.refused(&refusal, None)),
            _ => return Err(Failure::lost()),
        };

        let begun = self.accept_first_reply(handle, wanted, first.clone()).await?;
        match first {
            // The leader has started the lease after this call arrived.
            Reply::Granted { token } | Reply::GrantedAndBegun { token, .. } if is_new => {
                Ok(Opened::Granted(Grant::fresh(token, ttl_ms, begun)))
            }
            Reply::Queued { place }
                if is_new && Instant::now() >= self.arrived + self.wait(wanted.wait_ms) =>
            {
                Err(Failure::busy(wanted.name, Some(place), self.holder(wanted.name)))
            }
            _ => self.session(handle).await?.map(Opened::Earlier).ok_or_else(Failure::lost),
        }
    }

    /// Returns when the lock is granted. A handle without a session is opened if there is `open`.
    pub(super) async fn obtain(
        &self,
        handle: &Handle,
        session: Option<SessionView>,
        open: Option<&api::Open>,
        wanted: &Wanted<'_>,
    ) -> Result<Grant> {
        let opened = match (session, open) {
            (Some(session), _) => Opened::Earlier(session),
            (None, Some(open)) => self.open_and_enqueue(handle, open, wanted).await?,
            (None, None) => return Err(Failure::lost()),
        };
        match opened {
            Opened::Granted(grant) => Ok(grant),
            Opened::Earlier(session) => self.wait_for_grant(handle, session, wanted).await,
        }
    }

    /// Keeps a delayed call from opening a handle that has no session. If one has just done so,
    /// this ends the session. Returns whether the lock was held.
    pub(super) async fn abandon(&self, handle: &Handle) -> Result<bool> {
        let is_spent =
            |seen| self.state(|state| !handle.is_of(state) || state.is_spent(handle.session, seen));
        if handle.seen.is_none_or(is_spent) {
            return Ok(false);
        }

        // Like an opening, this makes the servers remember an ID.
        self.authorize(Need::AnyRight).await?;
        let (session, secret) = (handle.session, handle.secret);
        let command = Command::AbandonOpening { session, secret, acquire: ACQUIRE };
        Ok(matches!(self.execute_checked(&command).await?, Reply::Released { .. }))
    }
}
