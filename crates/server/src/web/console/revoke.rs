//! Previews and performs a revocation, and describes its result.
//!
//! The result is read from the state and the history, so it is also true if the form is sent twice.

use askama::Template;
use hyper::StatusCode;
use lockkeeper_api::text::Printable;
use lockkeeper_api::{EndSession, HistoryEntry, Lock, Preview, Unlock};

use super::{Frame, PAGE_ROWS, render};
use crate::history::Query;
use crate::inspect::{Result, Scope, Selection, Window};
use crate::web::html::{self, link};
use crate::web::{Fields, Response};

#[derive(Template)]
#[template(path = "revoke.html")]
struct RevokePage {
    frame: Frame,
    action: Action,
    preview: Preview,
    /// Whether the form was sent with a wrong confirmation.
    is_rejected: bool,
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

    /// Returns the arguments of the same action on the command line.
    fn arguments(&self) -> Vec<String> {
        let token = self.token.to_string();
        let now = if self.now { &["--now"][..] } else { &[] };
        let words = match self.id.is_empty() {
            true => [&["unlock", "--if-token", &token], now, &["--", &self.name]].concat(),
            false => [&["session", "end", &self.id], now].concat(),
        };
        words.into_iter().map(str::to_owned).collect()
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

    /// Returns the page that shows the result.
    fn result(&self) -> String {
        match self.id.is_empty() {
            true => link("lock", &[("name", &self.name), ("revoked", &self.token.to_string())]),
            false => link("sessions", &[("ended", &self.id)]),
        }
    }
}

/// Shows the preview of a revocation, or performs it.
pub(super) async fn respond(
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
        let has_ended = |status| matches!(status, StatusCode::CONFLICT | StatusCode::NOT_FOUND);
        return match action.run(scope, false).await {
            Err(error) if !has_ended(error.status) => Err(error),
            _ => Ok(Response::see_other(action.result().trim_start_matches("./"))),
        };
    }
    let (preview, is_rejected) = (action.run(scope, true).await?, form.is_some());
    let status = if is_rejected { StatusCode::BAD_REQUEST } else { StatusCode::OK };
    render(status, &RevokePage { frame, action, preview, is_rejected })
}

/// Describes what became of the native hold with the fencing token `token`.
pub(super) async fn hold_result(scope: &Scope, lock: &Lock, token: u64) -> String {
    let subject = format!("The hold with fencing token {token}");
    if let Some(holder) = lock.holders.iter().find(|it| it.token == token && it.is_revoked) {
        return format!("{subject} is {}.", holder.lease());
    }
    let query = Query { only_incidents: true, ..Query::latest(PAGE_ROWS) };
    let Ok(history) = scope.history(Some(&lock.lock), query, Selection::default()).await else {
        return format!("{subject} is not listed below, and this server has no history of it.");
    };
    let is_own = |it: &&HistoryEntry| it.token == Some(token);
    match history.entries.iter().find(is_own) {
        Some(entry) => format!("{subject}: {}.", entry.outcome()),
        None => format!("{subject} has ended, and the history has no revocation of it."),
    }
}

/// Describes what became of a session.
pub(super) async fn session_result(scope: &Scope, id: &str) -> Result<String> {
    match scope.session(id, Window { skip: 0, size: 0 }).await {
        Ok((session, _)) => {
            Ok(format!("Session {id} of {}: {}.", session.client(), session.lease()))
        }
        Err(error) if error.status == StatusCode::NOT_FOUND => {
            Ok(format!("Session {id} has ended."))
        }
        Err(error) => Err(error),
    }
}
