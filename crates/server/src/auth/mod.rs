//! Client authentication and authorization.
//!
//! The state machine authorizes commands in log order, so a lagging server cannot grant a
//! permission that was withdrawn. [`Caller::propose`] attaches the client's identities to each
//! command. Queries and other requests that bypass the log are authorized here, after a
//! linearizable read ([`Caller::authorize`]). Watches, waiters and connections outlive their
//! authorization, so they also wait for [`until_denied`].
//!
//! A front end reports each denied request to the [`AccessLog`] exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockkeeper_core::{
    Access, Command, EVERY_NAME, IdRef, Right, RuleView, SUPER_SCHEME, StateMachine, TOKEN_SCHEME,
    TokenSum,
};
use lockkeeper_node::{NodeHandle, Sink};
use parking_lot::Mutex;

use identity::Identity;

pub(crate) mod denial;
pub(crate) mod identity;
pub(crate) mod log;
pub(crate) mod native;

pub(crate) use denial::{INVALID_TOKEN, UNVERIFIED, denial_message};
pub(crate) use log::{AccessLog, AccessMetrics};
pub(crate) use native::{AuthorizationPoint, need, operator_action};

/// The identity scheme for client IP addresses. Access rules cannot refer to it.
pub(crate) const ADDRESS_SCHEME: &str = "ip";

/// How a server enforces the access rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Enforcement {
    /// Access rules are not checked.
    #[default]
    Off,
    /// Requests that the access rules would deny are logged and counted, but still served.
    Report,
    /// Requests that no access rule allows are denied.
    On,
}

/// The permission that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need<'a> {
    /// No permission is required.
    Nothing,
    /// The request requires at least one permission, on any name. Lists in the response contain
    /// only the names that the client may read.
    AnyRight,
    /// The request may only release or renew what the client already holds. The client must be
    /// authenticated, or have at least one permission.
    Identity,
    /// The request requires the given permission on the given name.
    On(Right, &'a str),
    /// The request requires the given permission on all names.
    Everywhere(Right),
}

/// The authentication state of one client connection.
pub(crate) struct Caller {
    enforcement: Enforcement,
    log: Arc<AccessLog>,
    principal: Mutex<Arc<Principal>>,
    /// For the caller of a single request, whether a denial was reported without being enforced.
    /// The request continues after such a denial, and may fail further checks.
    has_reported: Option<AtomicBool>,
}

impl Default for Caller {
    /// Creates a caller that is exempt from access checks.
    fn default() -> Self {
        Self::new(Enforcement::Off, &Arc::default(), Vec::new())
    }
}

/// The identities that a client has authenticated as.
#[derive(Clone, Debug, Default)]
pub(crate) struct Principal {
    ids: Vec<Identity>,
    /// The hash of the access token that the client presented.
    token: Option<TokenSum>,
}

/// The access token is unknown or has been invalidated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InvalidToken;

impl Principal {
    pub(crate) fn ids(&self) -> Vec<IdRef<'_>> {
        self.iter().collect()
    }

    fn iter(&self) -> impl Iterator<Item = IdRef<'_>> + Clone {
        self.ids.iter().filter(|id| id.scheme != ADDRESS_SCHEME).map(Identity::as_ref)
    }

    /// Returns the client's IP address. It is used for logging only, never for authorization.
    fn address(&self) -> Option<&str> {
        self.ids.iter().find(|id| id.scheme == ADDRESS_SCHEME).map(|id| &*id.id)
    }

    /// Returns the client's name for messages, or `None` if the client is anonymous.
    pub(crate) fn name(&self) -> Option<String> {
        let is_named = |id: &IdRef<'_>| !matches!(id.scheme, "ip" | SUPER_SCHEME);
        self.iter().find(is_named).or_else(|| self.iter().next()).map(|id| id.to_string())
    }

    /// Whether the access token, if the client presented one, is still valid.
    fn has_valid_token(&self, access: &Access) -> bool {
        self.token.is_none_or(|token| access.token_name(&token).is_some())
    }

    /// Iterates over the rules that apply to the client. It visits the rules of all clients.
    pub(crate) fn rules<'a>(&'a self, access: &'a Access) -> impl Iterator<Item = RuleView<'a>> {
        const ANYONE: IdRef<'_> = IdRef { scheme: "world", id: "anyone" };
        access.rules().filter(|rule| rule.id == ANYONE || self.iter().any(|id| id == rule.id))
    }

    pub(crate) fn has(&self, access: &Access, need: Need<'_>) -> bool {
        match need {
            Need::Nothing => true,
            Need::AnyRight => access.knows(self.iter()),
            Need::Identity => self.iter().next().is_some() || access.knows(self.iter()),
            Need::On(right, name) => access.allows(self.iter(), right, name),
            Need::Everywhere(right) => access.allows(self.iter(), right, EVERY_NAME),
        }
    }
}

impl Caller {
    /// Creates a caller with the identities that were authenticated by the transport layer.
    pub(crate) fn new(enforcement: Enforcement, log: &Arc<AccessLog>, ids: Vec<Identity>) -> Self {
        let principal = Mutex::new(Arc::new(Principal { ids, token: None }));
        Self { enforcement, log: Arc::clone(log), principal, has_reported: None }
    }

    /// Copies the caller for a single request. Credentials added to the copy do not affect the
    /// original.
    pub(crate) fn fork(&self) -> Self {
        let (log, principal) = (Arc::clone(&self.log), Mutex::new(self.principal()));
        let has_reported = Some(AtomicBool::new(false));
        Self { enforcement: self.enforcement, log, principal, has_reported }
    }

    /// Whether the client connected over the network.
    pub(crate) fn is_remote(&self) -> bool {
        self.principal().address().is_some()
    }

    pub(crate) fn principal(&self) -> Arc<Principal> {
        Arc::clone(&self.principal.lock())
    }

    pub(crate) fn log(&self) -> &AccessLog {
        &self.log
    }

    /// Whether the access rules are enforced for this client.
    pub(crate) fn is_checked(&self) -> bool {
        self.enforcement == Enforcement::On
    }

    /// Whether the access rules are evaluated for this client, to enforce them or only to report.
    pub(crate) fn has_rules(&self) -> bool {
        self.enforcement != Enforcement::Off
    }

    /// Authenticates the client with an access token.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidToken`] if this replica does not know the token.
    pub(crate) fn authenticate_token(
        &self,
        hash: TokenSum,
        access: &Access,
    ) -> Result<(), InvalidToken> {
        let name = access.token_name(&hash).ok_or(InvalidToken)?;
        let mut principal = self.principal.lock();
        let mut ids: Vec<_> = principal.ids.iter().filter(|id| id.scheme != TOKEN_SCHEME).collect();
        let own = Identity::new(TOKEN_SCHEME, name);
        ids.insert(0, &own);
        let ids = ids.into_iter().cloned().collect();
        *principal = Arc::new(Principal { ids, token: Some(hash) });
        Ok(())
    }

    /// Whether the client's access token is still valid. The check is cheap.
    pub(crate) fn has_valid_token(&self, node: &NodeHandle) -> bool {
        let Some(token) = self.principal.lock().token else { return true };
        node.query(|state, _| state.access().token_name(&token).is_some())
    }

    /// Completes when the client's access token is no longer valid. The client may authenticate
    /// while this future is pending.
    pub(crate) async fn token_invalidated(&self, node: &NodeHandle) {
        let is_invalid = |state: &StateMachine| !self.principal().has_valid_token(state.access());
        until_denied(node, |state| is_invalid(state).then_some(())).await;
    }

    /// Checks `need` against this replica's access rules, and records a denial. In
    /// [`Enforcement::Report`] mode, the request is allowed in either case.
    ///
    /// # Errors
    ///
    /// Returns the denial message for the client.
    pub(crate) fn authorize(&self, state: &StateMachine, need: Need<'_>) -> Result<(), String> {
        self.check(state, need).inspect_err(|denial| self.record_denial(denial))
    }

    /// Like [`Self::authorize`], but leaves it to the front end to [record](Self::record_denial) an
    /// enforced denial. The front end may first repeat the check against a newer state.
    pub(crate) fn check(&self, state: &StateMachine, need: Need<'_>) -> Result<(), String> {
        self.check_with(state, |principal| {
            (!principal.has(state.access(), need))
                .then(|| denial_message(principal.name().as_deref(), need))
        })
    }

    /// Like [`Self::check`], for a protocol-specific condition. `denial` returns the reason if the
    /// client is not allowed.
    pub(crate) fn check_with(
        &self,
        state: &StateMachine,
        denial: impl FnOnce(&Principal) -> Option<String>,
    ) -> Result<(), String> {
        if !self.has_rules() {
            return Ok(());
        }
        let principal = self.principal();
        let denial = match principal.has_valid_token(state.access()) {
            true => denial(&principal),
            false => Some(INVALID_TOKEN.to_owned()),
        };
        denial.map_or(Ok(()), |denial| self.enforce(denial))
    }

    /// Returns `denial` as an error if the access rules are enforced. In [`Enforcement::Report`]
    /// mode, records it instead.
    pub(crate) fn enforce(&self, denial: String) -> Result<(), String> {
        let is_repeated = |reported: &AtomicBool| reported.swap(true, Ordering::Relaxed);
        match self.enforcement {
            Enforcement::On => return Err(denial),
            Enforcement::Report if !self.has_reported.as_ref().is_some_and(is_repeated) => {
                self.log.refused(&denial, self.principal().address(), false);
            }
            Enforcement::Report | Enforcement::Off => {}
        }
        Ok(())
    }

    /// Logs and counts a request that was denied.
    pub(crate) fn record_denial(&self, denial: &str) {
        self.log.refused(denial, self.principal().address(), true);
    }

    /// Records that the state machine denied a command, and returns the error message.
    pub(crate) fn denial_message(&self, need: Need<'_>) -> String {
        let denial = denial_message(self.principal().name().as_deref(), need);
        self.record_denial(&denial);
        denial
    }

    /// Whether `name` may appear in the lists and watch events that are sent to this client.
    pub(crate) fn may_see(&self, state: &StateMachine, name: &str) -> bool {
        self.may(state, Right::Read, name)
    }

    /// Whether the client has `right` on `name`. A missing permission is not logged as a denial.
    pub(crate) fn may(&self, state: &StateMachine, right: Right, name: &str) -> bool {
        if !self.is_checked() {
            return true;
        }
        let (principal, access) = (self.principal(), state.access());
        principal.has_valid_token(access) && principal.has(access, Need::On(right, name))
    }

    /// Whether the client may read all names.
    pub(crate) fn may_see_all(&self, state: &StateMachine) -> bool {
        self.may_see(state, EVERY_NAME)
    }

    /// Proposes a client's command, attaching the client's identities if access rules are enforced.
    pub(crate) fn propose(
        &self,
        node: &NodeHandle,
        command: &Command<'_>,
        id: u64,
        sink: &Arc<dyn Sink>,
    ) {
        if !self.is_checked() || matches!(command, Command::SetAccess { .. }) {
            return node.propose(command, id, sink);
        }
        let principal = self.principal();
        let mut inner = Vec::new();
        command.encode(&mut inner);
        node.propose(&Command::Checked { ids: principal.ids(), command: &inner }, id, sink);
    }
}

/// Evaluates `denial` now and after each change of the access rules or access tokens, until it
/// returns a value. This function is cancel-safe.
pub(crate) async fn until_denied<T>(
    node: &NodeHandle,
    mut denial: impl FnMut(&StateMachine) -> Option<T>,
) -> T {
    let mut changes = node.access_changes();
    loop {
        if let Some(denial) = node.query(|state, _| denial(state)) {
            return denial;
        }
        // The sender lives as long as `node`.
        let _ = changes.changed().await;
    }
}
