//! Details of what the latest command removed. Its events refer to sessions, holds and waiters that
//! are no longer in the state. These details are not stored, and no command reads them.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::sessions::Session;
use crate::{EndReason, Event, Number, Owner, SessionId, StateMachine, Token};

/// What the latest command removed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Departed {
    pub(crate) session: Option<(SessionId, EndReason, Arc<Session>)>,
    /// The purposes of the holds that ended. Empty purposes are omitted.
    pub(crate) holds: BTreeMap<Token, Box<str>>,
    /// The purposes of the waiters that left their queue without a grant.
    pub(crate) waiters: BTreeMap<(SessionId, Number), Box<str>>,
}

impl Departed {
    /// Forgets the previous command. This is cheap if there is nothing to forget.
    pub(crate) fn clear(&mut self) {
        if self.session.is_some() || !self.holds.is_empty() || !self.waiters.is_empty() {
            *self = Self::default();
        }
    }
}

impl StateMachine {
    /// Returns a session that is live, or that the latest command ended.
    pub(crate) fn recent_session(&self, id: SessionId) -> Option<&Session> {
        match &self.departed.session {
            Some((ended, _, session)) if *ended == id => Some(session),
            _ => self.sessions.get(&id),
        }
    }

    /// Returns the client metadata of a session that is live, or that the latest command ended.
    #[must_use]
    pub fn recent_owner(&self, id: SessionId) -> Option<&Owner> {
        self.recent_session(id).map(|session| &session.owner)
    }

    /// Returns the session that the latest command ended, if any, and the reason.
    #[must_use]
    pub fn ended_session(&self) -> Option<(SessionId, EndReason)> {
        self.departed.session.as_ref().map(|(id, reason, _)| (*id, *reason))
    }

    /// Returns the purpose of the hold or the wait that ended with `event`, which must be an event
    /// of the latest command. The purpose is empty for other events.
    #[must_use]
    pub fn ended_purpose(&self, event: &Event) -> &str {
        let purpose = match event {
            Event::Released { token, .. } | Event::Lost { token, .. } => {
                self.departed.holds.get(token)
            }
            Event::Cancelled { session, number, .. } => {
                self.departed.waiters.get(&(*session, *number))
            }
            _ => None,
        };
        purpose.map_or("", |purpose| purpose)
    }
}
