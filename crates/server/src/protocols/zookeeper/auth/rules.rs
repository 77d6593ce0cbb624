//! Applies the cluster's access rules to ZooKeeper clients, in addition to znode ACLs.
//!
//! The state machine authorizes writes, and this module authorizes reads and notifications. A
//! client may check that the ancestors of its permitted znodes exist, as most clients do at
//! startup.

use std::sync::Arc;

use lockkeeper_core::{
    Access, Command, ENSEMBLE_PATH, IdRef, Right, SessionId, StateMachine, TOKEN_SCHEME, TokenSum,
    TreeOp,
};
use lockkeeper_node::Sink;
use lockkeeper_tls::Token;
use parking_lot::Mutex;

use crate::auth::identity::Identity;
use crate::auth::{ADDRESS_SCHEME, Enforcement, INVALID_TOKEN, Need, denial_message, until_denied};
use crate::config::zookeeper::four_letter::FourLetterCommand;
use crate::lock_view::znodes;
use crate::protocols::zookeeper::Shared;
use crate::protocols::zookeeper::connection::outbox::Outbox;

impl Shared {
    /// Whether the access rules allow a client to read or write the znode at `path`.
    pub(crate) fn allows(
        &self,
        access: &Access,
        ids: &[Identity],
        right: Right,
        path: &str,
    ) -> bool {
        // Curator always reads the ensemble configuration, whichever paths the application uses.
        let is_known = path == ENSEMBLE_PATH && right == Right::Read && access.knows(refs(ids));
        if self.enforcement == Enforcement::Off || is_known || access.allows(refs(ids), right, path)
        {
            return true;
        }
        self.record_denial(ids, right, path);
        self.enforcement != Enforcement::On
    }

    fn record_denial(&self, ids: &[Identity], right: Right, path: &str) {
        let denial = denial_message(name(ids).as_deref(), Need::On(right, path));
        self.access_log.refused(&denial, address(ids), self.enforcement == Enforcement::On);
    }

    /// Records a write that the access rules do not allow. The write is still proposed, because the
    /// state machine decides. Its reply does not distinguish access rules from znode ACLs.
    pub(crate) fn audit_write(&self, session: SessionId, ids: &[Identity], ops: &[TreeOp<'_>]) {
        if self.enforcement == Enforcement::Off {
            return;
        }
        let own = authenticated_ids(ids);
        let missing = self.node.query(|state, _| state.missing_tree_right(&own, session, ops));
        if let Some((right, path)) = missing {
            self.record_denial(ids, right, path);
        }
    }

    /// Completes when a change of the access rules or access tokens requires closing a connection.
    ///
    /// Besides a client with an invalid token, this applies to a client that waits for a lock that
    /// it may no longer read. That client would never be notified of its turn, and would block the
    /// queue. Its session survives. Lock recipes read the queue again after reconnecting, fail with
    /// `NoAuth`, and delete their znode.
    pub(crate) async fn access_lost(
        &self,
        session: SessionId,
        outbox: &Outbox,
        tokens: &Mutex<Vec<TokenSum>>,
    ) {
        let mut before = self.node.query(|state, _| state.access().clone());
        let is_lost = |state: &StateMachine| {
            let (access, ids) = (state.access(), outbox.ids());
            let before = std::mem::replace(&mut before, access.clone());
            if tokens.lock().iter().any(|hash| access.token_name(hash).is_none()) {
                self.access_log.refused(INVALID_TOKEN, address(&ids), true);
                return Some(());
            }
            let is_hidden =
                |path: &str| self.may_see(&before, &ids, path) && !self.may_see(access, &ids, path);
            // Finding queue positions is expensive, and most changes do not affect this client.
            let is_changed = before.version() != access.version();
            if !is_changed || !state.tree().ephemerals(session).any(|path| is_hidden(path)) {
                return None;
            }
            let entries = znodes::session_entries(state.tree(), session);
            let waiting = entries.iter().find(|it| it.position.is_some() && is_hidden(it.path))?;
            self.record_denial(&ids, Right::Write, waiting.path);
            Some(())
        };
        until_denied(&self.node, is_lost).await;
    }

    /// Checks read permission without logging a denial. This is used for data that the client did
    /// not request.
    pub(crate) fn may_see(&self, access: &Access, ids: &[Identity], path: &str) -> bool {
        self.enforcement != Enforcement::On || access.allows(refs(ids), Right::Read, path)
    }

    /// Whether a client may learn that the znode at `path` exists.
    pub(crate) fn may_find(&self, access: &Access, ids: &[Identity], path: &str) -> bool {
        access.leads_below(refs(ids), path) || self.allows(access, ids, Right::Read, path)
    }

    /// Whether the access rules allow a client to bypass the ACL of the znode at `path`.
    pub(crate) fn is_operator(&self, access: &Access, ids: &[Identity], path: &str) -> bool {
        self.enforcement == Enforcement::On && access.allows(refs(ids), Right::Operate, path)
    }

    /// Encodes a client's command, attaching its identities if access rules are enforced.
    pub(crate) fn encode(&self, command: &Command<'_>, ids: &[Identity], out: &mut Vec<u8>) {
        if self.enforcement != Enforcement::On {
            return command.encode(out);
        }
        let mut inner = Vec::new();
        command.encode(&mut inner);
        Command::Checked { ids: authenticated_ids(ids), command: &inner }.encode(out);
    }

    /// Proposes a client's command, attaching its identities if access rules are enforced.
    pub(crate) fn propose(
        &self,
        command: &Command<'_>,
        ids: &[Identity],
        id: u64,
        sink: &Arc<dyn Sink>,
    ) {
        if self.enforcement != Enforcement::On {
            return self.node.propose(command, id, sink);
        }
        let mut inner = Vec::new();
        command.encode(&mut inner);
        self.node.propose(
            &Command::Checked { ids: authenticated_ids(ids), command: &inner },
            id,
            sink,
        );
    }

    /// Returns the error for a four-letter command that is not allowed. These commands are
    /// unauthenticated, so they require an access rule for `anyone`.
    pub(crate) fn refuse_command(&self, command: FourLetterCommand) -> Option<String> {
        let is_open = matches!(command, FourLetterCommand::Ruok | FourLetterCommand::Isro);
        if is_open || self.enforcement == Enforcement::Off {
            return None;
        }
        let need = Need::Everywhere(Right::Read);
        let is_allowed = self
            .node
            .query(|state, _| state.access().allows([], Right::Read, lockkeeper_core::EVERY_NAME));
        if is_allowed {
            return None;
        }
        let is_enforced = self.enforcement == Enforcement::On;
        self.access_log.refused(&denial_message(None, need), None, is_enforced);
        let name = command.name();
        is_enforced.then(|| {
            format!(
                "{name} is not executed because four-letter commands cannot be authenticated. \
                     Request /commands/{name} over HTTP with an access token, or allow all \
                     clients: lockkeeper access allow anyone read '*'\n"
            )
        })
    }

    /// Whether all the given access tokens are still valid. The check is cheap if the list is
    /// empty.
    pub(crate) fn are_valid(&self, tokens: &[TokenSum]) -> bool {
        let is_known =
            |access: &Access| tokens.iter().all(|hash| access.token_name(hash).is_some());
        tokens.is_empty() || self.node.query(|state, _| is_known(state.access()))
    }

    /// Authenticates an access token sent as a `digest` password and returns its identity. Returns
    /// `None` if the password is not a valid access token.
    pub(crate) fn log_in_by_token(
        &self,
        credentials: &[u8],
    ) -> Option<Result<(Identity, TokenSum), ()>> {
        let (user, password) = std::str::from_utf8(credentials).ok()?.split_once(':')?;
        let token: Token = password.parse().ok()?;
        let hash = token.secret_sum();
        let is_own = self.node.query(|state, _| state.access().token_name(&hash) == Some(user));
        if !is_own {
            self.access_log.refused("the access token is not valid for this user name", None, true);
        }
        Some(if is_own { Ok((Identity::new(TOKEN_SCHEME, user), hash)) } else { Err(()) })
    }
}

fn refs(ids: &[Identity]) -> impl Iterator<Item = IdRef<'_>> {
    ids.iter().map(Identity::as_ref)
}

/// Returns the identities to store with a command. IP addresses are excluded.
fn authenticated_ids(ids: &[Identity]) -> Vec<IdRef<'_>> {
    refs(ids).filter(|id| id.scheme != "ip").collect()
}

fn address(ids: &[Identity]) -> Option<&str> {
    ids.iter().find(|id| id.scheme == ADDRESS_SCHEME).map(|id| &*id.id)
}

fn name(ids: &[Identity]) -> Option<String> {
    refs(ids).find(|id| !matches!(id.scheme, "ip" | "super")).map(|id| id.to_string())
}
