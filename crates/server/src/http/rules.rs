//! HTTP authorization. Routes that are not public require `read` permission on all names.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use lockkeeper_core::{METRICS_NAME, Right};
use lockkeeper_node::NodeHandle;
use lockkeeper_tls::Token;
use tokio::time::timeout;

use crate::auth::identity::Identity;
use crate::auth::{ADDRESS_SCHEME, AccessLog, Caller, Enforcement, Need, UNVERIFIED};

/// Timeout for reading the latest access rules. It is short because metrics must remain available
/// without a quorum.
const READ_INDEX_TIMEOUT: Duration = Duration::from_millis(500);

/// The state needed to authorize HTTP requests.
#[derive(Clone)]
pub(crate) struct Rules {
    pub(super) node: NodeHandle,
    enforcement: Enforcement,
    log: Arc<AccessLog>,
}

impl Rules {
    pub(crate) fn new(node: &NodeHandle, enforcement: Enforcement, log: &Arc<AccessLog>) -> Self {
        Self { node: node.clone(), enforcement, log: Arc::clone(log) }
    }
}

/// The client identities that were authenticated by the connection's transport layer.
#[derive(Clone)]
pub(crate) struct Client(pub(super) Arc<[Identity]>);

impl Client {
    pub(crate) fn new(identities: &[Identity]) -> Self {
        Self(identities.into())
    }

    pub(crate) fn identities(&self) -> Vec<Identity> {
        self.0.to_vec()
    }

    /// Returns the client's address, for log lines.
    pub(crate) fn address(&self) -> Arc<str> {
        let address = self.0.iter().find(|identity| identity.scheme == ADDRESS_SCHEME);
        address.map_or("local", |identity| &identity.id).into()
    }
}

/// Middleware that authorizes a request by its client certificate or by the access token in its
/// `Authorization: Bearer` header. It adds the [`Caller`] to the request's extensions.
pub(super) async fn check(
    State(rules): State<Rules>,
    Extension(Client(identities)): Extension<Client>,
    mut request: Request,
    next: Next,
) -> Response {
    let Rules { node, enforcement, log } = &rules;
    if *enforcement == Enforcement::Off {
        request.extensions_mut().insert(Arc::<Caller>::default());
        return next.run(request).await;
    }
    let shown = request.headers().get(header::AUTHORIZATION);
    let shown = shown.map(|value| value.to_str().ok().and_then(bearer));
    let caller = Caller::new(*enforcement, log, identities.to_vec());
    let is_metrics = request.uri().path() == "/metrics";
    let is_current = matches!(timeout(READ_INDEX_TIMEOUT, node.read_index()).await, Ok(Ok(())));
    let has_credentials = matches!(shown, Some(Some(_))) || caller.principal().name().is_some();
    let authorization = node.query(|state, _| {
        match shown {
            None => {}
            Some(Some(token))
                if caller.authenticate_token(token.secret_sum(), state.access()).is_ok() => {}
            Some(_) if caller.is_checked() => {
                let denial = "the access token is not valid: ask an administrator for a new one";
                return Err(denial.to_owned());
            }
            Some(_) => {}
        }
        let may_scrape =
            || caller.principal().has(state.access(), Need::On(Right::Read, METRICS_NAME));
        if is_metrics && may_scrape() {
            return Ok(());
        }
        caller.check(state, Need::Everywhere(Right::Read))
    });
    match authorization {
        Ok(()) => {
            request.extensions_mut().insert(Arc::new(caller));
            next.run(request).await
        }
        Err(_) if has_credentials && !is_current => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("{UNVERIFIED}\n")).into_response()
        }
        Err(denial) => {
            caller.record_denial(&denial);
            let code = match caller.principal().name() {
                Some(_) => StatusCode::FORBIDDEN,
                None => StatusCode::UNAUTHORIZED,
            };
            (code, [(header::WWW_AUTHENTICATE, "Bearer")], format!("{denial}\n")).into_response()
        }
    }
}

fn bearer(value: &str) -> Option<Token> {
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().parse().ok())?
}
