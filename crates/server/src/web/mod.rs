//! The HTTP API (`/api/v1`) and the console (`/`).
//!
//! Both are a function from a request and its client to a response. [`http`] serves it on the
//! client port. The native protocol serves it too, for the command line and for `lockkeeper ui`.
//! The console therefore uses only relative links.
//!
//! # Guarantees
//!
//! - Only `POST` changes anything.
//! - Pages have no inline script or style, and their policy allows none.

use std::borrow::Cow;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use hyper::{Method, StatusCode};
use lockkeeper_node::Unavailable;
use lockkeeper_wire::native as wire;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use self::detached::{Detached, Route};
use crate::auth::Caller;
use crate::inspect::{Error, Inspector, Result, Window};

mod api;
mod console;
pub(crate) mod detached;
pub(crate) mod html;
pub(crate) mod http;

/// The maximum size of a request body, in bytes.
const BODY_BYTES_MAX: usize = 16 << 10;

/// The maximum size of a response body over the native protocol, in bytes.
const NATIVE_BYTES_MAX: usize = wire::RESPONSE_BYTES_MAX - (16 << 10);

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// Serves the HTTP API and the console.
pub(crate) struct Web {
    inspector: Arc<Inspector>,
    detached: Arc<Detached>,
    /// The HTTP thread's runtime. Building a large response must not block the node's thread.
    runtime: OnceLock<Handle>,
}

/// A request, independent of its transport.
pub(crate) struct Request {
    method: Option<Method>,
    /// The path without its leading slash.
    path: String,
    query: String,
    body: Vec<u8>,
    /// Whether the client authenticated with the console's cookie.
    has_cookie: bool,
    /// Whether the request came over the native protocol, and so not from a link on another site.
    is_native: bool,
}

/// A response, independent of its transport.
pub(crate) struct Response {
    status: StatusCode,
    headers: Vec<(&'static str, String)>,
    body: Cow<'static, [u8]>,
}

/// The fields of a query string or a form.
struct Fields(Vec<(String, String)>);

impl Web {
    pub(crate) fn new(inspector: Arc<Inspector>, detached: Detached) -> Arc<Self> {
        Arc::new(Self { inspector, detached: Arc::new(detached), runtime: OnceLock::new() })
    }

    pub(crate) fn inspector(&self) -> &Inspector {
        &self.inspector
    }

    pub(crate) fn set_runtime(&self, runtime: Handle) {
        self.runtime.get_or_init(|| runtime);
    }

    /// Serves a request on the HTTP thread. Dropping the future cancels it.
    pub(crate) async fn respond(&self, caller: Arc<Caller>, request: Request) -> Response {
        if let Some(file) = file(&request.path) {
            return file;
        }
        if request.path == "readyz" {
            let (status, text) = crate::http::readiness(&self.inspector, None);
            return Response::new(status, "text/plain; charset=utf-8", text.into_bytes());
        }
        let (inspector, detached) = (Arc::clone(&self.inspector), Arc::clone(&self.detached));
        let respond = async move {
            // These routes never use a state that may be stale, as a scope would.
            if let Some(route) = request.lock_route() {
                return detached.respond(caller, route, &request).await;
            }
            let mut is_current = true;
            let responded = async {
                let scope = inspector.scope(caller).await?;
                request.check_encoding()?;
                is_current = scope.is_current;
                match request.path.strip_prefix(api::PREFIX) {
                    Some(route) => api::respond(&scope, route, &request).await,
                    None => console::respond(scope, &request).await,
                }
            };
            let response = responded.await.unwrap_or_else(|error| request.failure(error));
            match is_current && response.status != StatusCode::SERVICE_UNAVAILABLE {
                true => response,
                false => response.with(wire::STALE_HEADER, "true"),
            }
        };
        let mut task = JoinSet::new();
        let runtime = self.runtime.get().cloned().unwrap_or_else(Handle::current);
        task.spawn_on(Box::pin(respond), &runtime);
        // The task fails only if the server is stopping, possibly after it proposed an action.
        let response = task.join_next().await.and_then(|response| response.ok());
        response.unwrap_or_else(|| api::failure(Unavailable::Unknown.into()))
    }
}

/// Returns a file that is the same for every client.
fn file(path: &str) -> Option<Response> {
    let (kind, text) = match path {
        "assets/console.css" => ("text/css; charset=utf-8", include_str!("assets/console.css")),
        "assets/console.js" => {
            ("text/javascript; charset=utf-8", include_str!("assets/console.js"))
        }
        "assets/htmx.min.js" => {
            ("text/javascript; charset=utf-8", include_str!("assets/htmx.min.js"))
        }
        "assets/icon.svg" => ("image/svg+xml", include_str!("assets/icon.svg")),
        "api/v1/openapi.json" => ("application/json", lockkeeper_api::OPENAPI),
        _ => return None,
    };
    Some(Response::new(StatusCode::OK, kind, text.as_bytes()))
}

impl Request {
    pub(crate) fn new(method: &str, target: &str, body: Vec<u8>) -> Self {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (path, query) = (path.strip_prefix('/').unwrap_or(path).to_owned(), query.to_owned());
        Self { method: method.parse().ok(), path, query, body, has_cookie: false, is_native: true }
    }

    fn lock_route(&self) -> Option<Route> {
        self.path.strip_prefix(api::PREFIX).and_then(Route::of)
    }

    /// Returns the maximum size of the body, in bytes.
    fn body_bytes_max(&self) -> usize {
        self.lock_route().map_or(BODY_BYTES_MAX, Route::body_bytes_max)
    }

    /// Returns whether the method is `POST`. Fails unless it is that, `GET` or `HEAD`.
    fn is_post(&self) -> Result<bool> {
        match self.method {
            Some(Method::POST) => Ok(true),
            Some(Method::GET | Method::HEAD) => Ok(false),
            _ => Err(wrong_method()),
        }
    }

    /// Rejects a query that is not UTF-8. Lossy decoding would make it refer to another name.
    fn check_encoding(&self) -> Result<()> {
        let decoded = percent_encoding::percent_decode_str(&self.query).decode_utf8();
        decoded.map(drop).map_err(|_| Error::bad_request("the query is not percent-encoded UTF-8"))
    }

    /// Reports an error as JSON or as a page, depending on the path.
    fn failure(&self, error: Error) -> Response {
        let response = match self.path.starts_with(api::PREFIX) {
            true => api::failure(error),
            false => console::failure(self, error),
        };
        match response.status {
            StatusCode::UNAUTHORIZED => response.with("www-authenticate", "Bearer"),
            StatusCode::SERVICE_UNAVAILABLE => response.closing(),
            StatusCode::METHOD_NOT_ALLOWED => response.with("allow", self.allowed_methods()),
            _ => response,
        }
    }

    fn allowed_methods(&self) -> &'static str {
        match &*self.path {
            "revoke" => "GET, HEAD, POST",
            "sign-in" | "sign-out" => "POST",
            _ if self.lock_route().is_some() => "POST",
            path if path.strip_prefix(api::PREFIX).is_some_and(api::is_action) => "POST",
            _ => "GET, HEAD",
        }
    }
}

fn too_large(bytes_max: usize) -> Error {
    let message = format!("the request body is incomplete, or larger than {} KiB", bytes_max >> 10);
    Error::new(StatusCode::PAYLOAD_TOO_LARGE, "LK-LIMIT", message)
}

fn wrong_method() -> Error {
    let message = "wrong method: queries use GET, and actions use POST";
    Error::new(StatusCode::METHOD_NOT_ALLOWED, "LK-BAD-REQUEST", message)
}

impl Response {
    fn new(status: StatusCode, kind: &str, body: impl Into<Cow<'static, [u8]>>) -> Self {
        let headers = [
            ("content-type", kind),
            ("content-security-policy", POLICY),
            ("x-content-type-options", "nosniff"),
            ("referrer-policy", "same-origin"),
            ("cache-control", "no-store"),
        ];
        Self {
            status,
            headers: headers.map(|(key, it)| (key, it.to_owned())).into(),
            body: body.into(),
        }
    }

    /// Redirects to a page. The prefix keeps any `target` on this site.
    fn see_other(target: &str) -> Self {
        Self::new(StatusCode::SEE_OTHER, "text/plain", Vec::new())
            .with("location", format!("./{target}"))
    }

    /// Ends the connection, so that a load balancer can send the next request to another server.
    fn closing(self) -> Self {
        self.with("connection", "close")
    }

    fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

impl From<Response> for wire::HttpResponse {
    fn from(response: Response) -> Self {
        if response.body.len() > NATIVE_BYTES_MAX {
            let error = Error::bad_request("the response would exceed 1 MB");
            return api::failure(error.advise("Ask for fewer entries.")).into();
        }
        let header = |(key, value): (&str, String)| wire::Label { key: key.to_owned(), value };
        Self {
            status: response.status.as_u16().into(),
            headers: response.headers.into_iter().map(header).collect(),
            body: response.body.into_owned(),
        }
    }
}

impl Fields {
    fn parse(encoded: impl AsRef<[u8]>) -> Self {
        Self(form_urlencoded::parse(encoded.as_ref()).into_owned().collect())
    }

    /// Fails on a field that is not in `known`, so that a typing error does not widen a query.
    fn only(self, known: &[&str]) -> Result<Self> {
        match self.0.iter().find(|(name, _)| !known.contains(&&**name)) {
            Some((name, _)) => Err(Error::bad_request(format!(
                "unknown parameter {name:.64?}; this route accepts: {}",
                known.join(", ")
            ))),
            None => Ok(self),
        }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(own, _)| own == name).map(|(_, value)| &**value)
    }

    fn text(&self, name: &str) -> String {
        self.get(name).unwrap_or_default().to_owned()
    }

    fn required(&self, name: &str) -> Result<&str> {
        self.get(name).ok_or_else(|| Error::bad_request(format!("the parameter {name} is missing")))
    }

    /// Selects `size` entries of a list. The field `name` has the number of entries to skip.
    fn window(&self, name: &str, size: usize) -> Result<Window> {
        let skip: u32 = self.value(name, "a number")?.unwrap_or(0);
        Ok(Window { skip: skip as usize, size })
    }

    /// Parses an optional field. `expected` describes its format.
    fn value<T: FromStr>(&self, name: &str, expected: &str) -> Result<Option<T>> {
        let invalid = |_| Error::bad_request(format!("the parameter {name} must be {expected}"));
        self.get(name).map(|text| text.parse().map_err(invalid)).transpose()
    }
}
