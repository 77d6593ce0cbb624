//! The routes that every HTTP port serves: health, metrics and the version.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use lockkeeper_node::NodeHandle;
use prometheus_client::encoding::prometheus_text;
use tokio::time::timeout;

use super::health::{health_json, livez, readyz};
use super::{Pages, Rules, rules};
use crate::auth::Caller;
use crate::inspect::{JobMetrics, ProblemMetrics};
use crate::scans::ScanQueue;
use crate::telemetry::metrics::Metrics;

/// How long a scrape waits for the number of problems.
const ANALYSIS_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of the request handlers.
#[derive(Clone)]
pub(super) struct AppState {
    pub(super) node: NodeHandle,
    pub(super) metrics: Arc<Metrics>,
    pub(super) problems: ProblemMetrics,
    pub(super) jobs: Arc<JobMetrics>,
    /// Serializes metric scrapes on a blocking thread, so that they do not delay health checks.
    pub(super) scrapes: ScanQueue,
    /// The HTTP thread's runtime. The handlers of HTTP/2 requests run on the node's thread.
    pub(super) runtime: tokio::runtime::Handle,
}

/// Builds the HTTP router. Routes require read permission unless they are listed as public.
pub(super) fn router(state: AppState, pages: Pages, rules: Rules) -> Router {
    let version = version_json(&pages.versions);
    let open = Router::new()
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/livez/serializable_read", get(livez))
        .route("/readyz/linearizable_read", get(readyz))
        .route("/health", get(health_json))
        .route("/version", get(async || json(StatusCode::OK, version)))
        .fallback(not_found);
    let checked = Router::new().route("/metrics", get(metrics)).with_state(state.clone());
    let checked = checked.merge(pages.checked).route_layer(from_fn_with_state(rules, rules::check));
    open.with_state(state).merge(checked)
}

fn version_json(others: &[(&str, &str)]) -> String {
    let versions = [("lockkeeper", env!("CARGO_PKG_VERSION"))];
    let versions = versions.iter().chain(others);
    let versions: Vec<_> = versions.map(|(of, it)| format!("\"{of}\":\"{it}\"")).collect();
    format!("{{{}}}\n", versions.join(","))
}

async fn metrics(
    State(state): State<AppState>,
    Extension(caller): Extension<Arc<Caller>>,
    headers: HeaderMap,
) -> Response {
    const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    let accepted = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let is_openmetrics =
        accepted.into_iter().any(|types| types.contains("application/openmetrics-text"));
    // A slow analysis must not fail the scrape, which then has the previous counts.
    let problems = state.problems.clone();
    let jobs = Arc::clone(&state.jobs);
    let analysis = state.runtime.spawn(async move {
        tokio::join!(problems.refresh(), jobs.refresh(problems.inspector()));
    });
    let _ = timeout(ANALYSIS_TIMEOUT, analysis).await;
    let jobs = state.jobs.series(state.problems.inspector(), caller);
    let scrape = state.scrapes.run(move || match is_openmetrics {
        true => state.metrics.encode(jobs),
        false => state.metrics.encode_prometheus(jobs),
    });
    let kind = if is_openmetrics { OPENMETRICS } else { prometheus_text::CONTENT_TYPE };
    ([(header::CONTENT_TYPE, kind)], scrape.await).into_response()
}

async fn not_found() -> (StatusCode, &'static str) {
    const PATHS: &str = "not found; available paths: /livez, /readyz, /health, /metrics and \
                         /version. Client ports also serve the console at / and /api/v1\n";
    (StatusCode::NOT_FOUND, PATHS)
}

/// Builds a JSON response.
pub(crate) fn json(code: StatusCode, text: String) -> Response {
    (code, [(header::CONTENT_TYPE, "application/json")], text).into_response()
}
