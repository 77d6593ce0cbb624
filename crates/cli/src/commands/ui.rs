//! The `ui` command, which serves the console on a loopback port.
//!
//! Requests are forwarded over the native protocol with the user's credentials, so the browser
//! needs neither an access token nor the cluster's CA. Other users of the machine can connect to
//! the port, so every path starts with a secret. It is not a cookie, because browsers would send
//! that to every port of the host.

use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use lockkeeper::{Client, HttpResponse};
use subtle::ConstantTimeEq;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::args::{Global, Ui};
use crate::connect::target::Target;
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::{hints, stderr_line};
use crate::platform;
use crate::process::signals::Signals;

/// The maximum number of requests that are forwarded at the same time.
const FORWARDED_MAX: usize = 6;

const BODY_BYTES_MAX: usize = 16 << 10;

struct Forwarder {
    client: Client,
    secret: String,
    permits: Semaphore,
}

pub(crate) async fn run(global: &Global, flags: Ui) -> Result<u8, Failure> {
    let mut signals = Signals::for_viewer()?;
    let client = Target::of(global)?.connect_for_query(global).await?;
    // Fail here if the server has no console, or the user may not use it.
    super::inspect::api::get::<serde_json::Value>(&client, "/api/v1/jobs?limit=1").await?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, flags.port)).await.map_err(|error| {
        Failure::new(Reason::Listen, format!("cannot listen on port {}: {error}", flags.port))
    })?;
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(|error| io::Error::other(error.to_string()))?;
    let secret = format!("{:032x}", u128::from_le_bytes(random));
    let url = format!("http://{}/{secret}/", listener.local_addr()?);
    output::line(&url)?;
    if !global.quiet {
        stderr_line("lockkeeper: this link has your permissions. Press Ctrl-C to stop.");
    }
    let _redirect = if flags.no_open { None } else { open_browser(&url) };
    let forwarder = Arc::new(Forwarder { client, secret, permits: Semaphore::new(FORWARDED_MAX) });
    let router = Router::new().fallback(forward).layer(DefaultBodyLimit::max(BODY_BYTES_MAX));
    tokio::select! {
        served = axum::serve(listener, router.with_state(forwarder)) => served?,
        _ = signals.next_termination() => {}
    }
    Ok(0)
}

/// Opens a browser if there is a desktop. Other users can read a command line, so the browser gets
/// a private file that redirects to `url`. Returns that file.
fn open_browser(url: &str) -> Option<NamedTempFile> {
    let browser = platform::browser()?;
    let mut file =
        tempfile::Builder::new().prefix("lockkeeper-").suffix(".html").tempfile().ok()?;
    writeln!(file, "<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={url}\">").ok()?;
    let mut open = tokio::process::Command::new(browser);
    open.arg(file.path()).env_remove("LOCKKEEPER_URL");
    open.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()?;
    Some(file)
}

async fn forward(
    State(it): State<Arc<Forwarder>>,
    method: Method,
    uri: Uri,
    body: Bytes,
) -> Response {
    let path = uri.path_and_query().map_or("", |path| path.as_str());
    let (secret, target) = path.split_at_checked(1 + it.secret.len()).unwrap_or_default();
    let is_known = secret.as_bytes().get(1..).unwrap_or_default().ct_eq(it.secret.as_bytes());
    if bool::from(is_known) && target.is_empty() {
        return Redirect::temporary(&format!("{secret}/")).into_response();
    }
    if !bool::from(is_known) || !target.starts_with('/') {
        return (StatusCode::FORBIDDEN, "Open the link that `lockkeeper ui` printed.\n")
            .into_response();
    }
    let (_permit, admin) = (it.permits.acquire().await, it.client.admin());
    let forwarded = match method {
        Method::GET | Method::HEAD => admin.http_get(&with_servers(target)).await,
        Method::POST => admin.http_post(target, &body).await,
        _ => return StatusCode::METHOD_NOT_ALLOWED.into_response(),
    };
    match forwarded {
        Ok(HttpResponse { status, headers, body, .. }) => {
            let headers = headers.into_iter();
            let head = headers.fold(Response::builder(), |head, (name, it)| head.header(name, it));
            let response = head.status(status).body(body.into());
            response.unwrap_or_else(|_| StatusCode::BAD_GATEWAY.into_response())
        }
        Err(error) => {
            let failure = Failure::from(error);
            let is_denied = failure.reason == Reason::Denied;
            let status = if is_denied { StatusCode::FORBIDDEN } else { StatusCode::BAD_GATEWAY };
            (status, format!("{failure}\n")).into_response()
        }
    }
}

/// Tells a page which options its suggested commands need to reach the same servers.
fn with_servers(target: &str) -> String {
    if target.starts_with("/api/") {
        return target.to_owned();
    }
    let mut query = form_urlencoded::Serializer::new(String::new());
    let query = query.extend_pairs(hints::servers().iter().map(|word| ("servers", word))).finish();
    format!("{target}{}{query}", if target.contains('?') { '&' } else { '?' })
}
