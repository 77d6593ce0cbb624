//! The liveness and readiness checks.

use axum::extract::{RawQuery, State};
use axum::http::StatusCode;
use axum::response::Response;
use lockkeeper_node::{Defect, Unavailable};

use super::routes::{AppState, json};
use crate::inspect::Inspector;

pub(super) async fn livez(RawQuery(query): RawQuery) -> String {
    ok(query.as_deref(), &["serializable_read"])
}

/// Formats a successful health response. As in etcd, `?verbose` adds one line per check.
fn ok(query: Option<&str>, checks: &[&str]) -> String {
    let is_verbose = query.is_some_and(|query| query.split('&').any(|it| it == "verbose"));
    let checks = checks.iter().filter(|_| is_verbose);
    checks.map(|check| format!("[+]{check} ok\n")).chain(["ok\n".to_owned()]).collect()
}

/// Handles `/readyz`: reports whether clients can be served, and the reason if not.
pub(super) async fn readyz(
    State(state): State<AppState>,
    RawQuery(query): RawQuery,
) -> (StatusCode, String) {
    readiness(state.problems.inspector(), query.as_deref())
}

/// Returns the status and body of a `/readyz` response.
pub(crate) fn readiness(inspector: &Inspector, query: Option<&str>) -> (StatusCode, String) {
    let (node, status) = (inspector.node(), inspector.node().status());
    if let Some(what) = inspector.expired_certificate() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{what}\n"));
    }
    // Holders can still renew and release while the disks of a majority are low on space.
    let ignores_space = query.is_some_and(|it| it.split('&').any(|it| it == "exclude=disk_space"));
    let refusal = match status.refusal {
        Some(Unavailable::DiskFull { .. }) if ignores_space => node.silence(),
        refusal => refusal,
    };
    if let Some(reason) = refusal {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"));
    }
    if status.is_ready {
        let counts = |it: &Defect| !(ignores_space && *it == Defect::LowSpace);
        return match node.defect().filter(|it| it.prevents_readiness() && counts(it)) {
            Some(defect) => {
                (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", defect.description()))
            }
            None => (StatusCode::OK, ok(query, &["linearizable_read"])),
        };
    }
    if let Some(what) = status.waits_for {
        let reason = Unavailable::Waiting { what };
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"));
    }
    if *node.cut_off().borrow() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", Unavailable::CutOff));
    }
    let voters = status.members.iter().filter(|member| member.is_voter).count();
    let of = u32::try_from(voters).unwrap_or(u32::MAX);
    let reason = Unavailable::NoQuorum { reached: status.voters_reached, of };
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

/// Handles `/health`: reports readiness in etcd's JSON format.
pub(super) async fn health_json(
    State(state): State<AppState>,
    RawQuery(query): RawQuery,
) -> Response {
    let has = |option| query.as_ref().is_some_and(|query| query.split('&').any(|it| it == option));
    let has_alarm = state.node.query(|state, _| state.keys().alarms().next().is_some());
    if has_alarm && !has("exclude=NOSPACE") {
        let response = "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n";
        return json(StatusCode::SERVICE_UNAVAILABLE, response.to_owned());
    }
    let is_fit = state.node.defect().is_none_or(|defect| !defect.prevents_readiness());
    // Liveness probes pass this parameter, because a restart would not restore the quorum.
    let is_ready = has("serializable=true") || (is_fit && state.node.status().takes_locks());
    let code = if is_ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json(code, format!("{{\"health\":\"{is_ready}\"}}\n"))
}
