//! Revokes all sessions of an identity, one batch per request.
//!
//! Each session gets the same command as for `session end`, so it keeps its locks until its client
//! releases them or a full TTL has passed, unless the operator asked to end it immediately.

use futures_util::future::join_all;
use lockkeeper_core::{Command, EndReason, Lease, Refusal, Reply, Right, SessionId, StateMachine};
use lockkeeper_node::{ClientConnection, Unavailable};
use lockkeeper_wire::native::{self as wire, response::Body};

use super::access::parse_owner;
use super::error::{self, ErrorBody};
use super::requests::Requests;
use crate::auth::Need;

/// Maximum number of sessions plus their locks, ephemeral znodes and keys in one batch. A batch may
/// become a single log entry, which must be applied in a fraction of the election timeout. A
/// session with more items forms its own batch.
const BATCH_ITEMS_MAX: usize = 1_000;

impl Requests {
    pub(super) fn revoke_sessions_of(
        &self,
        id: u64,
        request: wire::RevokeSessionsOf,
    ) -> Result<(), ErrorBody> {
        let (this, now) = (self.clone(), request.now);
        self.spawn_responder(id, async move {
            let query = move |state: &StateMachine, _| select(state, &request);
            let (selected, _permit) = this.queries.query(|_| true, query).await?;
            let (batch, response) = selected?;
            this.revoke_batch(&batch, now).await?;
            this.outbox.respond(id, Body::RevokedSessions(response));
            Ok(())
        })
    }

    async fn revoke_batch(&self, batch: &[SessionId], now: bool) -> Result<(), ErrorBody> {
        let (connection, caller) = (ClientConnection::new(self.node.clone()), self.outbox.caller());
        let principal = caller.principal();
        let (connection, principal) = (&connection, &principal);
        let revoke = |&session: &SessionId| async move {
            let command = match now {
                true => Command::EndSession { session, reason: EndReason::Forced },
                false => Command::RevokeSession { session },
            };
            if !caller.is_checked() {
                return connection.execute(&command).await;
            }
            let mut inner = Vec::new();
            command.encode(&mut inner);
            connection.execute(&Command::Checked { ids: principal.ids(), command: &inner }).await
        };
        let revocations: Vec<_> = batch.iter().map(revoke).collect();
        let replies = join_all(revocations).await;
        let may_have_effect = replies
            .iter()
            .any(|reply| matches!(reply, Ok(Reply::Done) | Err(Unavailable::Unknown)));
        for reply in replies {
            match reply {
                Ok(Reply::Refused(Refusal::NotAllowed { .. })) => {
                    let need = Need::Everywhere(Right::Operate);
                    return Err(error::not_allowed(caller.denial_message(need)));
                }
                // The only other rejection means that the session has already ended.
                Ok(_) => {}
                Err(_) if may_have_effect => return Err(error::unavailable(&Unavailable::Unknown)),
                Err(why) => return Err(error::unavailable(&why)),
            }
        }
        Ok(())
    }
}

/// Returns the sessions to revoke for a request, and the response to send afterwards.
fn select(
    state: &StateMachine,
    request: &wire::RevokeSessionsOf,
) -> Result<(Vec<SessionId>, wire::RevokedSessions), ErrorBody> {
    let sessions = state.sessions_of(parse_owner(&request.id)?, request.after.map(SessionId));
    let (mut batch, mut response, mut items) = (Vec::new(), wire::RevokedSessions::default(), 0);
    for Lease { session, ttl_ms, item_count, .. } in sessions {
        items += 1 + item_count;
        if items > BATCH_ITEMS_MAX
            && let Some(&SessionId(last)) = batch.last()
        {
            response.next = Some(last);
            break;
        }
        if !request.dry_run {
            batch.push(session);
        }
        response.count += 1;
        response.longest_ttl_ms = response.longest_ttl_ms.max(ttl_ms);
    }
    Ok((batch, response))
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{AccessOp, IdRef, KeyOp, KeyPut, KeyTxn, OwnerRef, SUPER_SCHEME, Stamp};

    use super::*;

    #[test]
    fn batches_are_limited_by_the_items_of_their_sessions() {
        let mut state = StateMachine::default();
        let mut apply = |command: &Command<'_>| {
            let reply = state.apply(Stamp(0), command, &mut Vec::new());
            assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
        };
        let id = IdRef::parse("ci").unwrap();
        let ops = vec![AccessOp::Allow { id, right: Right::Read, name: "*" }];
        let by = vec![IdRef { scheme: SUPER_SCHEME, id: "" }];
        apply(&Command::SetAccess { by, ops, if_version: None });
        for (lease, key_count) in [(1, 1_500), (2, 499), (3, 499), (4, 0)] {
            let (lease, mut grant) = (SessionId(lease), Vec::new());
            Command::GrantLease { lease, seconds: 9, owner: OwnerRef::default() }
                .encode(&mut grant);
            apply(&Command::Checked { ids: vec![id], command: &grant });
            for key in (0..key_count).map(|number| format!("{lease}/{number}")) {
                let (key, lease) = (key.as_bytes(), Some(lease));
                let put = KeyPut { key, value: Some(b""), lease, wants_previous: false };
                apply(&Command::Keys(KeyTxn { then: vec![KeyOp::Put(put)], ..KeyTxn::default() }));
            }
        }
        let mut request = wire::RevokeSessionsOf { id: "ci".to_owned(), ..Default::default() };
        for (expected, next) in [(&[1][..], Some(1)), (&[2, 3], Some(3)), (&[4], None)] {
            let (batch, response) = select(&state, &request).unwrap();
            assert_eq!(batch.iter().map(|session| session.0).collect::<Vec<_>>(), expected);
            assert_eq!(response.next, next);
            request.after = next;
        }
    }
}
