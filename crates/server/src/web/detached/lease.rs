//! Starts and renews the lease of a granted lock.

use lockkeeper_api::detached as api;
use lockkeeper_core::{Command, HoldView, Reply, SessionView};
use lockkeeper_types::once::millis;

use super::handle::Handle;
use super::queue::Grant;
use super::{Call, Failure, Result};
use crate::inspect::Error;

/// A renewal is not confirmed while the leader lags behind this server, which is brief.
const RENEWAL_ATTEMPTS: usize = 2;

impl Call<'_> {
    /// Gives a granted lock its TTL and a confirmed validity.
    pub(super) async fn start_lease(&self, handle: &Handle, grant: &Grant) -> Result<api::Granted> {
        let view = self.local_session(handle)?;
        // A longer TTL would also postpone the end of a revoked hold.
        let hold = hold_of(&view)?;
        if let Some(valid_ms) = grant.valid_ms {
            return Ok(granted(hold, valid_ms));
        }
        grant.require_live_caller()?;
        if view.ttl_ms < grant.ttl_ms {
            let (session, secret, ttl_ms) = (handle.session, handle.secret, grant.ttl_ms);
            let raise = Command::ResumeSession { session, secret, ttl_ms, connection: 0 };
            if let Reply::Refused(refusal) = self.connection.execute(&raise).await? {
                return Err(self.refused(&refusal, None));
            }
        }
        self.confirm(handle).await
    }

    pub(super) async fn renew(&self, request: &api::Handle) -> Result<api::Granted> {
        let handle = Handle::parse(&request.handle)?;
        if self.session(&handle).await?.is_some_and(|session| session.holds.is_empty()) {
            // The grant may be recent. Otherwise, a renewal would only prolong an empty session.
            self.node.read_index().await?;
            if let Some(waiter) = self.local_session(&handle)?.waits.first() {
                return Err(Failure::busy(&waiter.lock, Some(waiter.place), None));
            }
        }
        self.confirm(&handle).await
    }

    async fn confirm(&self, handle: &Handle) -> Result<api::Granted> {
        for _ in 0..RENEWAL_ATTEMPTS {
            let session = self.local_session(handle)?;
            hold_of(&session)?;
            if let Some(valid_ms) = self.renew_session(handle, session.ttl_ms).await {
                // The session outlives a hold that an operator has force-released.
                return Ok(granted(hold_of(&self.local_session(handle)?)?, valid_ms));
            }
            self.node.read_index().await?;
        }
        hold_of(&self.local_session(handle)?)?;
        let error = Error::unavailable("no quorum has confirmed the renewal");
        Err(error.advise("Repeat the request. The previous deadline still applies.").into())
    }

    /// Renews a session whose TTL is `ttl_ms` in this server's state. If a quorum confirms that,
    /// returns how long the session lives after the call's arrival, in milliseconds.
    pub(super) async fn renew_session(&self, handle: &Handle, ttl_ms: u32) -> Option<u64> {
        let valid_ms = millis(self.arrived.elapsed()) + validity_ms(ttl_ms);
        self.node.renew_with_current_ttl(handle.session).await.then_some(valid_ms)
    }
}

/// Subtracts the margin for clock drift, which the native clients have too.
pub(super) fn validity_ms(ttl_ms: u32) -> u64 {
    u64::from(ttl_ms.saturating_sub(ttl_ms / 50 + 10))
}

fn granted(hold: &HoldView, valid_ms: u64) -> api::Granted {
    api::Granted { name: hold.lock.to_string(), token: hold.token.0, valid_ms }
}

/// Returns the session's hold, unless it is lost or revoked.
fn hold_of(session: &SessionView) -> Result<&HoldView> {
    match session.holds.first() {
        Some((_, hold)) if hold.is_revoked || session.is_revoked => Err(Failure::revoked()),
        Some((_, hold)) => Ok(hold),
        None => Err(Failure::lost()),
    }
}
