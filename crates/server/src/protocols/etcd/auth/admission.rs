//! Authenticates a call, and submits its commands under the caller's identity.

use std::sync::Arc;

use hyper::HeaderMap;
use lockkeeper_core::{Command, Reply, StateMachine, UserError};
use lockkeeper_node::{COMMAND_BYTES_MAX, Unavailable};
use lockkeeper_tls::Token;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::permissions::{Denied, Need};
use crate::auth::INVALID_TOKEN;
use crate::protocols::etcd::transport::call::{Call, needs_leader};
use crate::protocols::etcd::{Etcd, errors};

impl Call {
    /// Authenticates a call and checks the permission that its method always requires.
    pub(crate) async fn admit(
        mut self,
        need: Need<'_>,
        headers: &HeaderMap,
    ) -> Result<Self, Status> {
        if needs_leader(headers) && !self.etcd.node.readiness().borrow().is_ready {
            return Err(errors::no_leader());
        }
        if self.caller.has_rules() {
            // A token applies to one call only, because a proxy multiplexes many clients on a
            // connection.
            self.caller = Arc::new(self.caller.fork());
        }
        let check = |call: &mut Self| {
            call.identify(headers)?;
            call.etcd.node.query(|state, _| need.check(call, state))
        };
        let mut authorization = check(&mut self);
        self.limit_if_anonymous()?;
        // This server may not have applied a recent change to the access tokens or rules yet.
        if authorization.is_err() || matches!(need, Need::Admin) {
            self.read_index().await?;
            authorization = check(&mut self);
        }
        authorization.map_err(|denied| self.deny(denied))?;
        self.limit_if_anonymous()?;
        Ok(self)
    }

    /// Checks `need` against this server's local state.
    pub(crate) fn authorize(&self, need: &Need<'_>) -> Result<(), Status> {
        self.etcd.node.query(|state, _| need.authorize(self, state))
    }

    /// Identifies the client by the call's token, or otherwise by its certificate.
    pub(crate) fn identify(&mut self, headers: &HeaderMap) -> Result<(), Denied> {
        if let Some(token) = token(headers) {
            return self.authenticate(token);
        }
        if let Some(name) = &self.certified_user {
            let changed =
                self.etcd.node.query(|state, _| Some(state.key_users().password(name)?.1));
            self.user = changed.map(|changed| (name.to_string(), changed));
        }
        Ok(())
    }

    /// Authenticates the call with a Lockkeeper access token or an etcd auth token.
    fn authenticate(&mut self, token: &str) -> Result<(), Denied> {
        let Etcd { node, tokens, clock, settings, .. } = &*self.etcd;
        let invalid = |reason| Denied {
            status: errors::status(Code::Unauthenticated, "invalid auth token"),
            reason,
        };
        if let Ok(token) = token.parse::<Token>() {
            let authenticate = |state: &StateMachine, _| {
                self.caller.authenticate_token(token.secret_sum(), state.access())
            };
            if !self.caller.has_rules() || node.query(authenticate).is_ok() {
                return Ok(());
            }
            return self.caller.enforce(INVALID_TOKEN.to_owned()).map_err(invalid);
        }
        if token.starts_with("lk1_") {
            return Err(invalid("the access token is truncated or mistyped".to_owned()));
        }
        let users = node.query(|state, _| state.key_users().clone());
        if users.are_checked() {
            self.user = tokens.user(users.secret(), token, clock.wall_ms(), settings.token_ttl);
            self.has_old_token = self.user.is_none();
        }
        Ok(())
    }

    /// Converts an etcd user authorization error to the status returned to the client.
    pub(crate) fn refused(&self, error: UserError) -> Status {
        errors::of_user(match error {
            UserError::NoUser if self.has_old_token => UserError::OldUser,
            UserError::NoUser if self.certified_user.is_some() => UserError::NotAllowed,
            error => error,
        })
    }

    /// Executes a command. The state machine authorizes it.
    pub(crate) async fn execute(&self, command: &Command<'_>) -> Result<Reply, Status> {
        self.ready().await?;
        self.audit(command);
        let requested = command;
        let mut of_user = Vec::new();
        let as_user = self.user.as_ref().map(|(user, changed)| {
            command.encode(&mut of_user);
            Command::AsKeyUser { user, changed: *changed, command: &of_user }
        });
        let command = as_user.as_ref().unwrap_or(command);
        let (principal, mut inner) = (self.caller.principal(), Vec::new());
        let checked = self.caller.is_checked().then(|| {
            command.encode(&mut inner);
            Command::Checked { ids: principal.ids(), command: &inner }
        });
        let (command, since) = (checked.as_ref().unwrap_or(command), Instant::now());
        let reply = loop {
            match self.connection.execute(command).await {
                Ok(reply) => break reply,
                Err(Unavailable::Overloaded { .. }) if is_too_long(command) => {
                    return Err(errors::invalid("request is too large"));
                }
                Err(why) => self.try_again(why, since).await?,
            }
        };
        match reply {
            Reply::Refused(refusal) => Err(self.rejected(requested, &refusal)),
            reply => Ok(reply),
        }
    }
}

/// Whether a command is too large for a log entry. A command can be larger than its request.
fn is_too_long(command: &Command<'_>) -> bool {
    let mut bytes = Vec::new();
    command.encode(&mut bytes);
    bytes.len() > COMMAND_BYTES_MAX
}

/// Extracts the token from the request headers. etcd clients send it in the `token` header, and
/// gateway clients send it in the `authorization` or `grpc-metadata-token` header.
fn token(headers: &HeaderMap) -> Option<&str> {
    let names = ["token", "grpc-metadata-token", "authorization"];
    let value = names.into_iter().find_map(|name| headers.get(name))?.to_str().ok()?;
    Some(value.strip_prefix("Bearer ").unwrap_or(value))
}
