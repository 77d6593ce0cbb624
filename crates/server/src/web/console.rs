//! The console's pages. They work without scripts. With scripts, a page requests itself again every
//! 2 s, with the parameter `live`.

use std::time::Duration;

use askama::Template;
use hyper::StatusCode;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use lockkeeper_api::text::{self, Printable};
use lockkeeper_api::{
    Cluster, EndSession, ErrorDetails, Explanation, History, HistoryEntry, Holder, Kind, Link,
    Lock, Locks, Once, Onces, PastRun, Preview, Problem, Session, Sessions, Time, Unlock,
};
use lockkeeper_types::views::LockInfo;

use super::durations::{Durations, duration_ms};
use super::html::{self, link};
use super::timeline::Timeline;
use super::{Fields, Request, Response, wrong_method};
use crate::history::Query;
use crate::inspect::{Error, Filter, Result, Scope};

/// The paths of the pages.
pub(super) const PAGES: [&str; 8] =
    ["", "locks", "lock", "jobs", "sessions", "session", "cluster", "revoke"];

/// How often a page refreshes. All viewers share one analysis for this long.
const REFRESH: Duration = Duration::from_secs(2);

/// The number of rows on a page, and in each short list of the overview.
const PAGE_ROWS: usize = 50;
const SHORT_ROWS: usize = 10;

const DAY_MS: u64 = 86_400_000;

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
}

impl Frame {
    fn is_old(&self) -> bool {
        self.scope.as_ref().is_some_and(|scope| !scope.is_current)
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
}

/// Returns the hold that a problem's command would revoke.
fn suspect(problem: &Problem) -> Option<&Link> {
    problem.chain.get(problem.suspect?)
}

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    frame: Frame,
    explanation: Explanation,
    cluster: Cluster,
    queues: Vec<Link>,
    incidents: Vec<HistoryEntry>,
}

#[derive(Template)]
#[template(path = "locks.html")]
struct LocksPage {
    frame: Frame,
    page: Locks,
    /// The recurring jobs that match the search.
    jobs: Option<Onces>,
    queues: Vec<Link>,
    next: Option<String>,
}

#[derive(Template)]
#[template(path = "lock.html")]
struct LockPage {
    frame: Frame,
    lock: Lock,
    explanation: Explanation,
    job: Option<Once>,
    durations: Option<Durations>,
    now_ms: u64,
    /// `None` in a refresh, which replaces only the rest of the page.
    past: Option<Past>,
}

impl LockPage {
    fn took(&self, run: &PastRun) -> String {
        html::span(&duration_ms(run, self.now_ms))
    }
}

/// The history section of a lock's page.
struct Past {
    history: std::result::Result<(History, Timeline), String>,
    /// The requested minute, or empty for the last 24 hours.
    at: String,
    url: String,
    older: Option<String>,
}

#[derive(Template)]
#[template(path = "jobs.html")]
struct JobsPage {
    frame: Frame,
    /// `None` on the further pages of one-time jobs.
    recurring: Option<Onces>,
    next: Option<String>,
    others: Onces,
    more_others: Option<String>,
}

#[derive(Template)]
#[template(path = "sessions.html")]
struct SessionsPage {
    frame: Frame,
    page: Sessions,
    next: Option<String>,
}

#[derive(Template)]
#[template(path = "session.html")]
struct SessionPage {
    frame: Frame,
    session: Session,
}

#[derive(Template)]
#[template(path = "cluster.html")]
struct ClusterPage {
    frame: Frame,
    cluster: Cluster,
}

#[derive(Template)]
#[template(path = "revoke.html")]
struct RevokePage {
    frame: Frame,
    action: Action,
    preview: Preview,
    /// Why the form was not accepted, or empty.
    complaint: String,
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

pub(super) fn failure(request: &Request, Error { status, details }: Error) -> Response {
    let is_rejected = request.path == "sign-in";
    let next = match is_rejected {
        true => Fields::parse(&request.body).text("next"),
        false => format!("{}?{}", request.path, request.query.replace("live=1", "")),
    };
    let sign_in = (status == StatusCode::UNAUTHORIZED).then_some(next);
    let frame = Frame { has_cookie: request.has_cookie, ..Frame::default() };
    let page = ErrorPage { frame, error: details, sign_in, is_rejected };
    render(status, &page).unwrap_or_else(super::api::failure)
}

pub(super) async fn respond(mut scope: Scope, request: &Request) -> Result<Response> {
    let (fields, path) = (Fields::parse(&request.query), &*request.path);
    let is_refresh = fields.get("live").is_some();
    scope.age_max = if is_refresh { REFRESH } else { Duration::ZERO };
    let (scope, has_cookie) = (&scope, request.has_cookie);
    let [name, id, after] = ["name", "id", "after"].map(|field| fields.text(field));
    let live = link(path, &[("name", &name), ("id", &id), ("after", &after), ("live", "1")]);
    let frame = |section| Frame {
        section,
        live,
        scope: Some(scope.clone()),
        has_cookie,
        ..Frame::default()
    };
    let filter = Filter { after, count_max: PAGE_ROWS, ..Filter::default() };
    let next = |last: Option<&String>| last.map(|last| link(path, &[("after", last)]));
    match (path, request.is_post()?) {
        ("revoke", is_post) => {
            let form = is_post.then(|| Fields::parse(&request.body));
            revoke(scope, Frame { live: String::new(), ..frame("") }, &fields, form).await
        }
        (_, true) => Err(wrong_method()),
        ("", _) => overview(scope, frame("")).await,
        ("locks", _) => {
            let search = fields.text("q").trim().to_owned();
            locks(scope, Frame { search, live: String::new(), ..frame("locks") }, filter).await
        }
        ("lock", _) => lock(scope, frame("locks"), &fields, is_refresh).await,
        ("jobs", _) => jobs(scope, frame("jobs"), &fields, filter).await,
        ("sessions", _) => {
            let page = scope.sessions(filter).await?;
            let next = next(page.sessions.last().filter(|_| page.more).map(|it| &it.session));
            render(StatusCode::OK, &SessionsPage { frame: frame("sessions"), page, next })
        }
        ("session", _) => {
            let session = scope.session(&id).await?;
            render(StatusCode::OK, &SessionPage { frame: frame("sessions"), session })
        }
        ("cluster", _) => {
            let cluster = scope.cluster(true).await;
            render(StatusCode::OK, &ClusterPage { frame: frame("cluster"), cluster })
        }
        ("sign-in" | "sign-out", _) => Ok(Response::see_other("")),
        _ => Err(Error::not_found("there is no such page")),
    }
}

async fn overview(scope: &Scope, frame: Frame) -> Result<Response> {
    let explanation = scope.explain_all().await?;
    let incidents = scope.incidents(SHORT_ROWS).await.unwrap_or_default();
    // The analysis has just been made, or was recent enough.
    let mut scope = scope.clone();
    scope.age_max = REFRESH;
    let mut queues = scope.longest_queues(PAGE_ROWS + SHORT_ROWS).await?;
    let shown = || explanation.problems.iter().flat_map(|it| it.chain.iter().chain(&it.blocked));
    queues.retain(|queue| {
        !shown().any(|it| (it.kind, &it.holder.lock) == (queue.kind, &queue.holder.lock))
    });
    queues.truncate(SHORT_ROWS);
    let cluster = scope.cluster(false).await;
    render(StatusCode::OK, &OverviewPage { frame, explanation, cluster, queues, incidents })
}

async fn locks(scope: &Scope, frame: Frame, filter: Filter) -> Result<Response> {
    let is_start = frame.search.is_empty() && filter.after.is_empty();
    let queues = if is_start { scope.longest_queues(SHORT_ROWS).await? } else { Vec::new() };
    let filter = Filter { contains: frame.search.clone(), ..filter };
    let jobs = match !frame.search.is_empty() && filter.after.is_empty() {
        true => {
            Some(scope.job_rows(Filter { count_max: SHORT_ROWS, ..filter.clone() }, true).await?)
        }
        false => None,
    };
    let page = scope.locks(filter).await?;
    let last = page.locks.last().filter(|_| page.more);
    let next = last.map(|last| link("locks", &[("q", &frame.search), ("after", &last.lock)]));
    render(StatusCode::OK, &LocksPage { frame, page, jobs, queues, next })
}

async fn jobs(scope: &Scope, frame: Frame, fields: &Fields, filter: Filter) -> Result<Response> {
    let [search, kind, after] = ["q", "kind", "after"].map(|field| fields.text(field));
    let live = link("jobs", &[("q", &search), ("kind", &kind), ("after", &after), ("live", "1")]);
    let filter = Filter { contains: search.clone(), ..filter };
    let (recurring, others) = match kind.is_empty() {
        true => {
            let first = Filter { after: String::new(), count_max: SHORT_ROWS, ..filter.clone() };
            (Some(scope.job_rows(filter, true).await?), first)
        }
        false => (None, filter),
    };
    let others = scope.job_rows(others, false).await?;
    let next = |page: &Onces, kind| {
        let last = page.onces.last().filter(|_| page.more)?;
        Some(link("jobs", &[("q", &search), ("kind", kind), ("after", &last.key)]))
    };
    let (next, more_others) =
        (recurring.as_ref().and_then(|it| next(it, "")), next(&others, "once"));
    let frame = Frame { live, search, ..frame };
    render(StatusCode::OK, &JobsPage { frame, recurring, next, others, more_others })
}

async fn lock(scope: &Scope, frame: Frame, fields: &Fields, is_refresh: bool) -> Result<Response> {
    let name = fields.required("name")?;
    let locks = scope.locks_named(name, PAGE_ROWS).await?;
    let lock = Lock::named(name, &locks.iter().cloned().map(LockInfo::from).collect::<Vec<_>>());
    let explanation = scope.explain_locks(name, locks).await?;
    let past = if is_refresh { None } else { Some(past(scope, name, fields).await?) };
    let (job, now_ms) = (scope.job(name).await?, scope.now_ms());
    let durations = job.as_ref().and_then(|job| Durations::new(job, now_ms));
    let frame = if job.is_some() { Frame { section: "jobs", ..frame } } else { frame };
    render(StatusCode::OK, &LockPage { frame, lock, explanation, job, durations, now_ms, past })
}

async fn past(scope: &Scope, name: &str, fields: &Fields) -> Result<Past> {
    let (at, now) = (fields.text("at"), scope.now_ms());
    let (since, until) =
        match at.parse::<DateTime>().and_then(|at| at.to_zoned_datetime(TimeZone::UTC)) {
            Ok(at) => (Time::from(at.timestamp()).0, Time::from(at.timestamp()).0 + 59_999),
            Err(_) if at.is_empty() => (now.saturating_sub(DAY_MS), u64::MAX),
            Err(_) => return Err(Error::bad_request("the time must look like 2026-01-31T03:00")),
        };
    let before = fields.text("before");
    let query = Query { since, until, after: before.parse().ok(), ..Query::latest(PAGE_ROWS) };
    let page = |before: &str| link("lock", &[("name", name), ("at", &at), ("before", before)]);
    let history = scope.history(Some(name), query).await;
    let older = history.as_ref().ok().and_then(|it| it.next.as_deref()).map(page);
    let with_timeline = |history| {
        let timeline = Timeline::new(&history, since.min(now.saturating_sub(DAY_MS)), now);
        (history, timeline)
    };
    let history = history.map(with_timeline).map_err(|error| error.details.message);
    Ok(Past { history, url: page(&before), older, at })
}

/// A revocation of a hold, or of the session `id` if that is not empty.
struct Action {
    name: String,
    token: u64,
    id: String,
    now: bool,
    reason: String,
}

impl Action {
    /// Returns what the user must type to confirm an immediate release.
    fn confirmation(&self) -> String {
        if self.id.is_empty() { Printable(&self.name).to_string() } else { self.id.clone() }
    }

    /// Returns the same action on the command line.
    fn command(&self) -> String {
        let token = self.token.to_string();
        let now = if self.now { &["--now"][..] } else { &[] };
        let words = match self.id.is_empty() {
            true => [&["unlock", "--if-token", &token], now, &["--", &self.name]].concat(),
            false => [&["session", "end", &self.id], now].concat(),
        };
        text::command(&words.into_iter().map(str::to_owned).collect::<Vec<_>>())
    }

    async fn run(&self, scope: &Scope, dry_run: bool) -> Result<Preview> {
        let (name, id, now) = (self.name.clone(), self.id.clone(), self.now);
        let reason = if dry_run { String::new() } else { self.reason.clone() };
        match id.is_empty() {
            true => {
                scope.unlock(&Unlock { name, if_token: self.token, now, reason, dry_run }).await
            }
            false => scope.end_session(&EndSession { id, now, reason, dry_run }).await,
        }
    }

    /// Returns the URL that the form is sent to. The name is in the URL, because a form field would
    /// show it with its control characters spelled out.
    fn target(&self) -> String {
        let (token, now) = (self.token.to_string(), if self.now { "true" } else { "" });
        link("revoke", &[("name", &self.name), ("token", &token), ("id", &self.id), ("now", now)])
    }

    /// Returns the page to go back to.
    fn back(&self) -> String {
        if self.name.is_empty() { link("sessions", &[]) } else { html::lock_link(&self.name) }
    }
}

/// Shows the preview of a revocation, or performs it.
async fn revoke(
    scope: &Scope,
    frame: Frame,
    query: &Fields,
    form: Option<Fields>,
) -> Result<Response> {
    let action = Action {
        name: query.text("name"),
        token: query.value("token", "a fencing token")?.unwrap_or(0),
        id: query.text("id"),
        now: query.value("now", "true or false")?.unwrap_or(false),
        reason: form.as_ref().map(|form| form.text("reason")).unwrap_or_default(),
    };
    let is_confirmed =
        |form: &Fields| !action.now || form.text("confirm").trim() == action.confirmation().trim();
    if form.as_ref().is_some_and(is_confirmed) {
        action.run(scope, false).await?;
        return Ok(Response::see_other(action.back().trim_start_matches("./")));
    }
    let preview = action.run(scope, true).await?;
    let (status, complaint) = match form {
        Some(_) => {
            (StatusCode::BAD_REQUEST, "The confirmation does not match. Nothing was changed.")
        }
        None => (StatusCode::OK, ""),
    };
    render(status, &RevokePage { frame, action, preview, complaint: complaint.to_owned() })
}
