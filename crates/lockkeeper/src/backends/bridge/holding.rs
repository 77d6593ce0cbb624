//! Monitors a held lock, from its grant until it is released or reported as lost.
//!
//! This module never removes a queue entry. A failed read does not mean that the lock is lost,
//! because the lock stays held as long as its session is renewed. After a loss, the client may
//! still be stopping its work. Any keys or znodes that remain of the entry therefore stay until the
//! client releases the lock.

use std::time::Duration;

use lockkeeper_wire::native::{self, refused::Code, response::Body};
use tokio::time::sleep;

use super::responses::{error_response, lost, rejection};
use super::{Phase, Session, Shared};
use crate::backends::{Backend, BackendError, EntrySpec};

/// The pause before each check of a held lock. A short hold therefore needs no check, and a watch
/// that keeps returning cannot cause a busy loop.
const CHECK_PAUSE: Duration = Duration::from_millis(100);

/// Watches the entry that received `token`. If the entry disappears, reports the lock as lost.
pub(super) async fn monitor<E: Backend>(
    shared: &Shared<E>,
    session: &Session,
    spec: &EntrySpec,
    token: u64,
) {
    let (mut backoff, mut has_warned) = (shared.backoff(), false);
    while shared.knows(spec.session) {
        sleep(CHECK_PAUSE).await;
        match shared.backend.watch_hold(spec, token).await {
            Ok(true) => backoff.reset(),
            Ok(false) => return report_loss(session, spec.number),
            Err(BackendError::SessionGone) => return shared.ended(session),
            Err(error) => {
                if !error.is_transient() && !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        lock = spec.lock,
                        error = error.to_string(),
                        "cannot check the lock's state; the lock is still held, but this client \
                         cannot detect its deletion"
                    );
                }
                backoff.pause().await;
            }
        }
    }
}

/// Reports the loss of a lock to each of its handles, including those created by re-entry.
fn report_loss(session: &Session, number: u64) {
    let mut state = session.state.lock();
    let mut handles = Vec::new();
    for (id, item) in state.items.iter_mut().filter(|(_, item)| item.spec.number == number) {
        item.phase = Phase::Lost;
        handles.push(*id);
    }
    for id in handles {
        state.send(0, lost(id));
    }
}

impl<E: Backend> Shared<E> {
    /// Checks with the backend that the session still holds a lock.
    pub(super) async fn confirm(&self, session: &Session, acquire: u64) -> Body {
        let held = {
            let state = session.state.lock();
            state.items.get(&acquire).and_then(|item| Some((item.spec.clone(), item.token()?)))
        };
        let not_held = || rejection(Code::NotHeld, "the session no longer holds the lock");
        let Some((spec, token)) = held else { return not_held() };
        match self.retry_for(self.ttl / 3, || self.backend.is_held(&spec, token)).await {
            Ok(true) => Body::Granted(native::Granted { token, begun: None }),
            Ok(false) => {
                self.check_session(session).await;
                not_held()
            }
            Err(why) => error_response(why),
        }
    }
}
