//! The routes of `/api/v1`, which `docs/reference/openapi.json` describes.

use hyper::StatusCode;
use lockkeeper_api::{Explanation, Time};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Fields, Request, Response, wrong_method};
use crate::history::Query;
use crate::inspect::{Error, Filter, Result, Scope, Selection};

pub(super) const PREFIX: &str = "api/v1/";

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;

pub(super) async fn respond(scope: &Scope, route: &str, request: &Request) -> Result<Response> {
    if request.is_post()? != is_action(route) {
        return Err(wrong_method());
    }
    let fields = |known: &[&str]| Fields::parse(&request.query).only(known);
    let mut body = match route {
        "explain" => json!(explain(scope, &fields(&["name", "scope", "skip"])?).await?),
        "lock" => {
            let fields = fields(&["name", "skip"])?;
            let window = fields.window("skip", LIMIT_DEFAULT)?;
            json!(scope.lock(fields.required("name")?, window, window).await?)
        }
        "job" => {
            let job = scope.job(fields(&["name"])?.required("name")?).await?;
            json!(job.ok_or_else(|| Error::not_found("no record exists for this key"))?)
        }
        "locks" => {
            let page =
                scope.locks(filter(&fields(&["prefix", "contains", "after", "limit"])?)?).await?;
            with_next(&page, page.locks.last().filter(|_| page.more).map(|it| &it.lock))
        }
        "jobs" => {
            let page = scope.jobs(filter(&fields(&["prefix", "after", "limit"])?)?).await?;
            with_next(&page, page.onces.last().filter(|_| page.more).map(|it| &it.key))
        }
        "sessions" => {
            let page = scope.sessions(filter(&fields(&["after", "limit"])?)?).await?;
            with_next(&page, page.sessions.last().filter(|_| page.more).map(|it| &it.session))
        }
        "history" => {
            let fields = fields(&["name", "at", "since", "until", "after", "limit"])?;
            let query = history_query(&fields)?;
            json!(scope.history(fields.get("name"), query, Selection::default()).await?)
        }
        "session" => {
            let fields = fields(&["id", "skip"])?;
            json!(
                scope.session(fields.required("id")?, fields.window("skip", usize::MAX)?).await?.0
            )
        }
        "cluster" => json!(fields(&[]).map(|_| scope.cluster(true))?.await),
        // A parameter such as `dry_run` in the query must not be ignored.
        "unlock" => json!(scope.unlock(&fields(&[]).and_then(|_| body(request))?).await?),
        "end-session" => json!(scope.end_session(&fields(&[]).and_then(|_| body(request))?).await?),
        _ => return Err(Error::not_found("no such route; see /api/v1/openapi.json")),
    };
    body["server"] = scope.server().into();
    body["is_current"] = scope.is_current.into();
    if body.get("revision").is_none() {
        body["revision"] = scope.revision.into();
    }
    Ok(document(StatusCode::OK, &body))
}

async fn explain(scope: &Scope, fields: &Fields) -> Result<Explanation> {
    match (fields.get("name"), fields.get("scope")) {
        (Some(name), None) => scope.explain(name).await,
        (None, None) => scope.explain_all(fields.window("skip", 0)?.skip).await,
        (None, Some("server")) => Ok(scope.explain_server()),
        _ => Err(Error::bad_request("the parameter scope must be server, without a name")),
    }
}

pub(super) fn is_action(route: &str) -> bool {
    matches!(route, "unlock" | "end-session")
}

pub(super) fn failure(Error { status, details }: Error) -> Response {
    document(status, &json!(lockkeeper_api::Error { error: details }))
}

fn document(status: StatusCode, body: &Value) -> Response {
    Response::new(status, "application/json", format!("{body}\n").into_bytes())
}

fn with_next(page: &impl Serialize, next: Option<&String>) -> Value {
    let mut page = json!(page);
    page["next"] = json!(next);
    page
}

pub(super) fn body<T: DeserializeOwned>(request: &Request) -> Result<T> {
    parse(&request.body)
}

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    serde_json::from_slice(body)
        .map_err(|it| Error::bad_request(format!("invalid JSON body: {it}")))
}

fn limit(fields: &Fields) -> Result<usize> {
    let expected = "a number from 1 to 1,000";
    match fields.value("limit", expected)?.unwrap_or(LIMIT_DEFAULT) {
        limit @ 1..=LIMIT_MAX => Ok(limit),
        _ => Err(Error::bad_request(format!("the parameter limit must be {expected}"))),
    }
}

fn filter(fields: &Fields) -> Result<Filter> {
    let [prefix, contains, after] = ["prefix", "contains", "after"].map(|name| fields.text(name));
    Ok(Filter { prefix, contains, after, count_max: limit(fields)?, is_always_counted: false })
}

fn history_query(fields: &Fields) -> Result<Query> {
    let time = |name| {
        let expected = "an RFC 3339 time, such as 2026-01-31T03:00:00Z (write + as %2B)";
        Ok::<_, Error>(fields.value::<Time>(name, expected)?.map(|time| time.0))
    };
    let (since, until) = match (time("at")?, time("since")?, time("until")?) {
        (Some(at), None, None) => (at, at),
        (None, since, until) => (since.unwrap_or(0), until.unwrap_or(u64::MAX)),
        _ => return Err(Error::bad_request("at cannot be combined with since or until")),
    };
    if since > until {
        return Err(Error::bad_request("since is later than until"));
    }
    let after = fields.value("after", "the next field of a previous response")?;
    Ok(Query { since, until, after, ..Query::latest(limit(fields)?) })
}
