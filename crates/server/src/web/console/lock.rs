//! The page of one name: its problems, its holders and waiters, its job and its history.

use askama::Template;
use lockkeeper_api::{Explanation, Kind, Lock, Once, text};

use super::paging::{Address, Pager};
use super::past::Past;
use super::{Frame, PAGE_ROWS, grid, revoke, show};
use crate::inspect::{Result, Scope};
use crate::web::{Response, html};

#[derive(Template)]
#[template(path = "lock.html")]
struct LockPage {
    frame: Frame,
    lock: Lock,
    holders: Pager,
    waiters: Pager,
    explanation: Explanation,
    job: Option<Once>,
    /// What became of the hold that the viewer has just revoked.
    result: Option<String>,
    /// `None` in a refresh, which replaces only the rest of the page.
    past: Option<Past>,
}

pub(super) async fn respond(scope: &Scope, frame: Frame, address: &Address) -> Result<Response> {
    let (fields, name) = (&address.fields, address.fields.required("name")?);
    let (held, queued) = (fields.window("holders", PAGE_ROWS)?, fields.window("queue", PAGE_ROWS)?);
    let lock = scope.lock(name, held, queued).await?;
    let holders = address.pager("holders", held, lock.holders.len(), lock.holder_count as usize);
    let waiters = address.pager("queue", queued, lock.waiters.len(), lock.waiter_count as usize);
    let (explanation, job) = (scope.explain(name).await?, scope.job(name).await?);
    let result = match fields.value("revoked", "a fencing token")? {
        Some(token) => Some(revoke::hold_result(scope, &lock, token).await),
        None => None,
    };
    let past = match address.is_refresh() {
        true => None,
        false => Some(Past::load(scope, address, Some(name), PAGE_ROWS).await?),
    };
    let frame = if job.is_some() { Frame { section: "jobs", ..frame } } else { frame };
    show(&LockPage { frame, lock, holders, waiters, explanation, job, result, past })
}
