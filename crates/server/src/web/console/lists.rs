//! The pages that list locks, jobs, sessions and past holds. The list of locks is also the search.

use askama::Template;
use lockkeeper_api::{Locks, Once, Onces, Session};

use super::overview::Queues;
use super::paging::{Address, Pager};
use super::past::Past;
use super::{Frame, PAGE_ROWS, SHORT_ROWS, grid, revoke, show};
use crate::inspect::{Filter, Result, Scope};
use crate::web::{Response, html};

#[derive(Template)]
#[template(path = "locks.html")]
struct LocksPage {
    frame: Frame,
    queues: Queues,
    page: Locks,
    pager: Pager,
    /// The other results of a search.
    found: Option<(Jobs, Sessions, Past)>,
}

#[derive(Template)]
#[template(path = "jobs.html")]
struct JobsPage {
    frame: Frame,
    jobs: Jobs,
}

#[derive(Template)]
#[template(path = "sessions.html")]
struct SessionsPage {
    frame: Frame,
    sessions: Sessions,
    /// The ID of a session that the viewer has just ended, and what became of it.
    result: Option<(String, String)>,
}

#[derive(Template)]
#[template(path = "session.html")]
struct SessionPage {
    frame: Frame,
    session: Session,
    pager: Pager,
}

#[derive(Template)]
#[template(path = "history.html")]
struct HistoryPage {
    frame: Frame,
    past: Past,
}

struct Jobs {
    recurring: Onces,
    recurring_pager: Pager,
    one_time: Vec<Once>,
    one_time_pager: Pager,
}

impl Jobs {
    async fn load(scope: &Scope, address: &Address, search: &str, size: usize) -> Result<Self> {
        let list = async |name, is_recurring| -> Result<_> {
            let window = address.fields.window(name, size)?;
            let page = scope.job_rows(search, is_recurring, window).await?;
            Ok((address.pager(name, window, page.onces.len(), page.total.unwrap_or(0)), page))
        };
        let (recurring_pager, recurring) = list("recurring", true).await?;
        let (one_time_pager, one_time) = list("one_time", false).await?;
        Ok(Self { recurring, recurring_pager, one_time: one_time.onces, one_time_pager })
    }
}

#[derive(Default)]
struct Sessions {
    rows: Vec<Session>,
    pager: Pager,
}

impl Sessions {
    async fn load(scope: &Scope, address: &Address, search: &str, size: usize) -> Result<Self> {
        let window = address.fields.window("sessions", size)?;
        let page = scope.session_rows(search, window).await?;
        let pager = address.pager("sessions", window, page.sessions.len(), page.total.unwrap_or(0));
        Ok(Self { rows: page.sessions, pager })
    }
}

pub(super) async fn locks(scope: &Scope, frame: Frame, address: &Address) -> Result<Response> {
    let (search, after) = (&frame.search, address.fields.text("after"));
    let queues = match search.is_empty() && after.is_empty() {
        true => Queues::load(scope, address).await?,
        false => Queues::default(),
    };
    let (contains, window) = (search.clone(), address.fields.window("skip", PAGE_ROWS)?);
    let filter = Filter { contains, after, count_max: PAGE_ROWS, ..Filter::default() };
    let page = scope.locks(Filter { is_always_counted: true, ..filter }).await?;
    // Names select the pages, because locks come and go. The position is only displayed.
    let end = (window.skip + page.locks.len()).to_string();
    let last = page.locks.last().filter(|_| page.more);
    let pager = Pager {
        first: (window.skip > 0).then(|| address.with(&[("after", ""), ("skip", "")])),
        next: last.map(|last| address.with(&[("after", &last.lock), ("skip", &end)])),
        ..address.pager("skip", window, page.locks.len(), page.total.unwrap_or(0))
    };
    let mut found = None;
    if !search.is_empty() {
        let sessions = match scope.may_see_all() {
            true => Sessions::load(scope, address, search, SHORT_ROWS).await?,
            false => Sessions::default(),
        };
        let jobs = Jobs::load(scope, address, search, SHORT_ROWS).await?;
        found = Some((jobs, sessions, Past::load(scope, address, None, SHORT_ROWS).await?));
    }
    show(&LocksPage { frame, queues, page, pager, found })
}

pub(super) async fn jobs(scope: &Scope, frame: Frame, address: &Address) -> Result<Response> {
    let jobs = Jobs::load(scope, address, &frame.search, PAGE_ROWS).await?;
    // A search visits every completed key.
    let frame = if frame.search.is_empty() { frame } else { frame.still() };
    show(&JobsPage { frame, jobs })
}

pub(super) async fn sessions(scope: &Scope, frame: Frame, address: &Address) -> Result<Response> {
    let sessions = Sessions::load(scope, address, &frame.search, PAGE_ROWS).await?;
    let result = match address.fields.get("ended") {
        Some(id) => Some((id.to_owned(), revoke::session_result(scope, id).await?)),
        None => None,
    };
    show(&SessionsPage { frame, sessions, result })
}

pub(super) async fn session(scope: &Scope, frame: Frame, address: &Address) -> Result<Response> {
    let window = address.fields.window("skip", PAGE_ROWS)?;
    let (session, total) = scope.session(&address.fields.text("id"), window).await?;
    let pager = address.pager("skip", window, session.waits.len() + session.holds.len(), total);
    show(&SessionPage { frame, session, pager })
}

pub(super) async fn history(scope: &Scope, frame: Frame, address: &Address) -> Result<Response> {
    show(&HistoryPage { frame, past: Past::load(scope, address, None, PAGE_ROWS).await? })
}
