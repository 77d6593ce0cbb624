//! Serves the HTTP API and the console on the client port: authentication, the sign-in cookie, and
//! the defences against other sites.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Extension, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, Version, header};
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use axum::routing::any;
use lockkeeper_tls::Token;
use tokio::time::timeout;

use super::{Fields, Request, Response, Web, console, file, too_large};
use crate::auth::{AccessLog, Caller, Enforcement, INVALID_TOKEN, Need, UNVERIFIED};
use crate::config::ServerConfig;
use crate::http::host_names::{HostNames, host};
use crate::http::{Client, TimeoutExemptions};
use crate::inspect::{Error, Result};
use crate::net::limits::FRAME_TIMEOUT;

/// The cookie holds the access token itself, so servers keep no sign-in state.
const COOKIE: &str = "__Host-lockkeeper";
const COOKIE_RULES: &str = "Path=/; Secure; HttpOnly; SameSite=Strict";

/// Shows that the client is not a web page, which cannot set a header that starts with `Sec-`.
const CLIENT_HEADER: &str = "sec-lockkeeper-client";

struct Site {
    web: Arc<Web>,
    enforcement: Enforcement,
    log: Arc<AccessLog>,
    names: HostNames,
    /// Whether the server runs as etcd, whose own authentication is then the only access control.
    defers_to_etcd_auth: bool,
}

/// Returns the routes of the HTTP API and the console.
pub(crate) fn routes(web: &Arc<Web>, config: &ServerConfig, log: &Arc<AccessLog>) -> Router {
    let site = Site {
        web: Arc::clone(web),
        enforcement: config.enforcement(),
        log: Arc::clone(log),
        names: HostNames::of(config),
        defers_to_etcd_auth: config.as_etcd.is_some(),
    };
    let others = ["sign-in", "sign-out", "assets/{file}", "api/v1/", "api/v1/{*route}"];
    let pages = console::PAGES.iter().chain(&others);
    let router =
        pages.fold(Router::new(), |router, page| router.route(&format!("/{page}"), any(serve)));
    router.with_state(Arc::new(site))
}

async fn serve(
    State(site): State<Arc<Site>>,
    Extension(client): Extension<Client>,
    request: axum::extract::Request,
) -> Response {
    let is_http2 = request.version() == Version::HTTP_2;
    let mut response = respond(&site, client, request).await;
    // RFC 9113, section 8.2.2: a client must reject a response with this header.
    response.headers.retain(|(name, _)| !is_http2 || *name != "connection");
    response
}

async fn respond(site: &Site, client: Client, request: axum::extract::Request) -> Response {
    let (head, body) = request.into_parts();
    let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
    let request = Request::new(head.method.as_str(), target, Vec::new());
    let mut request = Request { is_native: false, ..request };
    // RFC 9112, section 3.2.
    if head.version == Version::HTTP_11 && head.headers.get_all(header::HOST).iter().count() != 1 {
        return request.failure(Error::bad_request("HTTP/1.1 requires exactly one Host header"));
    }
    if let Some(file) = file(&request.path) {
        return file;
    }
    let caller = Caller::new(site.enforcement, &site.log, client.identities()).fork();
    let admitted = async {
        request.body = read(body, request.body_bytes_max()).await?;
        match (&*request.path, &head.method) {
            ("sign-in", &Method::POST) => site.sign_in(&caller, &request).await.map(Some),
            ("sign-out", &Method::POST) => Ok(Some(with_cookie("", "; Max-Age=0", ""))),
            _ => {
                request.has_cookie = site.authenticate(&caller, &head).await?;
                Ok(None)
            }
        }
    };
    match admitted.await {
        Ok(Some(response)) => response,
        Ok(None) => {
            // A call that waits for a lock has its own timeout.
            let exemptions = head.extensions.get().filter(|_| request.lock_route().is_some());
            let _exemption = exemptions.map(TimeoutExemptions::wait);
            site.web.respond(Arc::new(caller), request).await
        }
        Err(error) => request.failure(error),
    }
}

async fn read(body: Body, bytes_max: usize) -> Result<Vec<u8>> {
    let read = timeout(FRAME_TIMEOUT, to_bytes(body, bytes_max)).await;
    read.ok().and_then(|read| read.ok()).map(Into::into).ok_or_else(|| too_large(bytes_max))
}

fn with_cookie(value: &str, lifetime: &str, next: &str) -> Response {
    Response::see_other(next)
        .with("set-cookie", format!("{COOKIE}={value}; {COOKIE_RULES}{lifetime}"))
}

impl Site {
    /// Identifies the client. Returns whether it used the cookie.
    async fn authenticate(&self, caller: &Caller, head: &Parts) -> Result<bool> {
        let node = self.web.inspector.node();
        let forbidden = |message: &str| Error::new(StatusCode::FORBIDDEN, "LK-DENIED", message);
        if self.defers_to_etcd_auth && node.query(|state, _| state.key_users().are_checked()) {
            let denial = "this server runs as etcd with `auth enable`, and cannot authenticate \
                          etcd users here; use `lockkeeper ui` with its Unix socket";
            caller.record_denial(denial);
            return Err(forbidden(denial));
        }
        let (bearer, cookie) = (bearer(head), cookie(head));
        if let Some(token) = bearer.or(cookie).filter(|_| caller.has_rules()) {
            self.check_token(caller, token).await?;
        }
        // Another site could point its own name at this server, and would then be its origin.
        let is_anonymous = caller.principal().name().is_none();
        let is_open =
            || node.query(|state, _| caller.principal().has(state.access(), Need::AnyRight));
        let is_known = || head.headers.contains_key(CLIENT_HEADER) || self.names.accept(head);
        if is_anonymous && (!caller.is_checked() || is_open()) && !is_known() {
            return Err(forbidden("this server is not known under the requested host name")
                .advise("Use its IP address, or add the name to the setting http_names."));
        }
        Ok(bearer.is_none() && cookie.is_some() && !is_anonymous)
    }

    async fn check_token(&self, caller: &Caller, text: &str) -> Result<()> {
        let (inspector, token) = (&self.web.inspector, text.trim().parse::<Token>());
        let is_valid = || {
            let Ok(token) = &token else { return false };
            let check = |access: &_| caller.authenticate_token(token.secret_sum(), access).is_ok();
            inspector.node().query(|state, _| check(state.access()))
        };
        if is_valid() {
            return Ok(());
        }
        // The token may have just been created through another server.
        let is_stale = token.is_ok() && !inspector.catch_up().await;
        if is_valid() {
            return Ok(());
        }
        if is_stale && caller.is_checked() {
            return Err(Error::unavailable(UNVERIFIED));
        }
        caller.enforce(INVALID_TOKEN.to_owned()).map_err(|denial| {
            caller.record_denial(&denial);
            Error::new(StatusCode::UNAUTHORIZED, "LK-DENIED", denial)
        })
    }

    async fn sign_in(&self, caller: &Caller, request: &Request) -> Result<Response> {
        let fields = Fields::parse(&request.body);
        // Users often have the token only as part of their URL.
        let text = fields.required("token")?.trim();
        let text =
            text.rsplit("://").next().and_then(|rest| rest.split('@').next()).unwrap_or(text);
        self.check_token(caller, text).await?;
        let token = text.parse::<Token>().map_err(|_| Error::bad_request(INVALID_TOKEN))?;
        Ok(with_cookie(&token.reveal(), "", &fields.text("next")))
    }
}

fn text(head: &Parts, name: impl header::AsHeaderName) -> Option<&str> {
    head.headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

fn bearer(head: &Parts) -> Option<&str> {
    let (scheme, token) = text(head, header::AUTHORIZATION)?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token)
}

fn cookie(head: &Parts) -> Option<&str> {
    let headers = head.headers.get_all(header::COOKIE).iter().filter_map(|it| it.to_str().ok());
    let mut cookies = headers.flat_map(|header| header.split(';'));
    cookies.find_map(|cookie| cookie.trim().strip_prefix(COOKIE)?.strip_prefix('='))
}

/// Protects all routes of a client port, including those of other modules, from other sites.
pub(crate) fn guard(router: Router) -> Router {
    router.layer(from_fn(same_origin))
}

/// Middleware that rejects a changing request if a browser sent it on behalf of another site.
async fn same_origin(request: axum::extract::Request, next: Next) -> axum::response::Response {
    let (head, body) = request.into_parts();
    // `Sec-Fetch-Site` is right even behind a proxy that rewrites `Host`, but browsers send it only
    // to trusted origins. Clients other than browsers send neither header.
    let is_own = match (text(&head, "sec-fetch-site"), text(&head, header::ORIGIN)) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => {
            origin.split_once("://").is_some_and(|(_, it)| Some(it) == host(&head))
        }
        (None, None) => true,
    };
    if is_own || matches!(head.method, Method::GET | Method::HEAD) {
        return next.run(axum::extract::Request::from_parts(head, body)).await;
    }
    let error =
        Error::new(StatusCode::FORBIDDEN, "LK-DENIED", "cross-site requests change nothing");
    super::api::failure(error).into_response()
}

impl IntoResponse for Response {
    fn into_response(self) -> axum::response::Response {
        let mut response = (self.status, Body::from(self.body)).into_response();
        for (name, value) in self.headers {
            let value =
                HeaderValue::try_from(value).unwrap_or_else(|_| HeaderValue::from_static("./"));
            response.headers_mut().append(name, value);
        }
        response
    }
}
