//! Access rules for the Consul API. A rule covers the key with its name, and all keys below it.

use super::{ConsulCommand, ConsulOp, ConsulSession, ConsulVerb};
use crate::{EVERY_NAME, IdRef, Refusal, Right, StateMachine};

/// Returns the longest rule name that covers every key with the given prefix.
fn covering_name(prefix: &str) -> &str {
    let above = prefix.rsplit_once('/').map(|(above, _)| above);
    above.filter(|name| !name.is_empty()).unwrap_or(EVERY_NAME)
}

impl<'a> ConsulOp<'a> {
    /// Returns the right that the operation requires, and the name on which it is required.
    #[must_use]
    pub fn requirement(&self) -> (Right, &'a str) {
        let right = if self.verb.is_read() { Right::Read } else { Right::Write };
        (right, if self.verb.is_tree() { covering_name(self.key) } else { self.key })
    }
}

impl StateMachine {
    /// Returns whether a client may renew or destroy a session, or lock keys with it. A session's
    /// UUID is not a secret, because every reader of a locked key sees it. A missing session is
    /// reported by the request itself.
    #[must_use]
    pub fn may_use_consul_session(&self, ids: &[IdRef<'_>], uuid: u128) -> bool {
        let session = self.consul.session(uuid);
        let Some(session) = session.and_then(|_| self.sessions.get(&ConsulSession::id_of(uuid)))
        else {
            return true;
        };
        let is_owner = match &session.ids {
            Some(owner) => owner.is_same_client(ids),
            // The session was created before access rules were enforced.
            None => self.knows(ids),
        };
        is_owner || self.access.allows(ids.iter().copied(), Right::Operate, EVERY_NAME)
    }

    pub(crate) fn authorize_consul(
        &self,
        ids: &[IdRef<'_>],
        command: &ConsulCommand<'_>,
    ) -> Result<(), Refusal> {
        let allows = |right, name| self.access.allows(ids.iter().copied(), right, name);
        let require =
            |is_allowed: bool, right| is_allowed.then_some(()).ok_or(Refusal::NotAllowed { right });
        match command {
            ConsulCommand::CreateSession(_) => require(self.knows(ids), Right::Read),
            ConsulCommand::DestroySession(uuid) => {
                require(self.may_use_consul_session(ids, *uuid), Right::Operate)
            }
            ConsulCommand::Transaction(ops) => ops.iter().try_for_each(|op| {
                let (right, name) = op.requirement();
                require(allows(right, name), right)?;
                let locker = op.session.filter(|_| op.verb == ConsulVerb::Lock);
                require(
                    locker.is_none_or(|it| self.may_use_consul_session(ids, it)),
                    Right::Operate,
                )
            }),
            ConsulCommand::EndDelays(_) => require(allows(Right::Admin, EVERY_NAME), Right::Admin),
        }
    }
}
