//! The console's pages. They work without scripts. With scripts, a page requests itself again every
//! 2 s, with the parameter `live`.
//!
//! The pages only lay out what `lockkeeper_api` computes.

use std::time::Duration;

use askama::Template;
use hyper::StatusCode;
use lockkeeper_api::text::{self, span_ms};
use lockkeeper_api::{ErrorDetails, Holder, Kind};

use self::paging::Address;
use super::{Fields, Request, Response, wrong_method};
use crate::inspect::{Error, Result, Scope};

mod grid;
mod lists;
mod lock;
mod overview;
mod paging;
mod past;
mod revoke;
mod timeline;

/// The paths of the pages.
pub(super) const PAGES: [&str; 9] =
    ["", "locks", "lock", "jobs", "sessions", "session", "history", "cluster", "revoke"];

/// How often a page refreshes. All viewers share one analysis for this long.
const REFRESH: Duration = Duration::from_secs(2);

/// The number of rows of a page's main list, and of its other lists.
const PAGE_ROWS: usize = 50;
const SHORT_ROWS: usize = 10;

/// What every page shows around its content.
#[derive(Default)]
struct Frame {
    /// The page that the navigation marks.
    section: &'static str,
    search: String,
    /// The URL from which the page refreshes itself, or empty.
    live: String,
    /// `None` if the client is not signed in.
    scope: Option<Scope>,
    has_cookie: bool,
    /// The options with which `lockkeeper ui` has selected the cluster.
    servers: Vec<String>,
}

impl Frame {
    /// Returns the age of the state if the server has no quorum.
    fn stale_age(&self) -> Option<String> {
        self.scope.as_ref().filter(|it| !it.is_current).map(|it| span_ms(it.state_age_ms()))
    }

    fn may_see_all(&self) -> bool {
        self.scope.as_ref().is_some_and(Scope::may_see_all)
    }

    fn user(&self) -> Option<String> {
        self.scope.as_ref()?.caller.principal().name()
    }

    /// Returns whether to offer taking a lock from its holder.
    fn may_revoke(&self, kind: &Kind, holder: &Holder) -> bool {
        let name = (*kind == Kind::Native).then_some(&*holder.lock);
        self.scope.as_ref().is_some_and(|scope| scope.is_current && scope.may_operate(name))
    }

    fn may_end_sessions(&self) -> bool {
        self.scope.as_ref().is_some_and(|scope| scope.is_current && scope.may_operate(None))
    }

    fn command(&self, arguments: &[String]) -> String {
        text::command(arguments, &self.servers)
    }

    /// Turns off the refresh of a page that is costly, or has a form.
    fn still(self) -> Self {
        Self { live: String::new(), ..self }
    }
}

#[derive(Template)]
#[template(path = "error.html")]
struct ErrorPage {
    frame: Frame,
    error: ErrorDetails,
    /// The page to return to after signing in, if the client should sign in.
    sign_in: Option<String>,
    is_rejected: bool,
}

fn render(status: StatusCode, page: &impl Template) -> Result<Response> {
    let html = page.render().map_err(|error| Error::unavailable(error.to_string()))?;
    Ok(Response::new(status, "text/html; charset=utf-8", html.into_bytes()))
}

fn show(page: &impl Template) -> Result<Response> {
    render(StatusCode::OK, page)
}

pub(super) fn failure(request: &Request, Error { status, details }: Error) -> Response {
    let is_rejected = request.path == "sign-in";
    let next = match is_rejected {
        true => Fields::parse(&request.body).text("next"),
        false => Address::of(request).with(&[]).trim_start_matches("./").to_owned(),
    };
    let sign_in = (status == StatusCode::UNAUTHORIZED).then_some(next);
    let has_cookie = request.has_cookie && sign_in.is_none();
    let frame = Frame { has_cookie, ..Frame::default() };
    let page = ErrorPage { frame, error: details, sign_in, is_rejected };
    render(status, &page).unwrap_or_else(super::api::failure)
}

pub(super) async fn respond(mut scope: Scope, request: &Request) -> Result<Response> {
    let address = &Address::of(request);
    scope.age_max = if address.is_refresh() { REFRESH } else { Duration::ZERO };
    let scope = &scope;
    let frame = |section| Frame {
        section,
        search: address.fields.text("q").trim().to_owned(),
        live: address.with(&[("live", "1")]),
        scope: Some(scope.clone()),
        has_cookie: request.has_cookie,
        servers: if request.is_native { address.servers() } else { Vec::new() },
    };
    match (&*request.path, request.is_post()?) {
        ("revoke", is_post) => {
            let form = is_post.then(|| Fields::parse(&request.body));
            revoke::respond(scope, frame("").still(), &address.fields, form).await
        }
        (_, true) => Err(wrong_method()),
        ("", _) => overview::problems(scope, frame(""), address).await,
        ("cluster", _) => overview::cluster(scope, frame("cluster")).await,
        ("locks", _) => lists::locks(scope, frame("locks").still(), address).await,
        ("jobs", _) => lists::jobs(scope, frame("jobs"), address).await,
        ("sessions", _) => lists::sessions(scope, frame("sessions"), address).await,
        ("session", _) => lists::session(scope, frame("sessions"), address).await,
        ("history", _) => lists::history(scope, frame("history").still(), address).await,
        ("lock", _) => lock::respond(scope, frame("locks"), address).await,
        ("sign-in" | "sign-out", _) => Ok(Response::see_other("")),
        _ => Err(Error::not_found("there is no such page")),
    }
}
