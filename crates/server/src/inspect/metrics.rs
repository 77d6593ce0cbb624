//! Exports the number of problems, and the state of the history.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_api::Cause;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use tokio::time::Instant;

use super::{Inspector, Scope};
use crate::telemetry::metrics::{Writer, encode_gauge};

/// How old the analysis behind a scrape may be.
const AGE_MAX: Duration = Duration::from_secs(5);

/// The metrics that come from the inspector. Clones share their values.
#[derive(Clone)]
pub(crate) struct ProblemMetrics {
    inspector: Arc<Inspector>,
    latest: Arc<Mutex<Counts>>,
}

/// The result of the latest analysis.
#[derive(Clone, Default)]
struct Counts {
    causes: [u64; Cause::ALL.len()],
    overdue: u64,
    /// When the analysis ended, unless it was truncated.
    complete_at: Option<Instant>,
}

impl ProblemMetrics {
    pub(crate) fn new(inspector: &Arc<Inspector>) -> Self {
        Self { inspector: Arc::clone(inspector), latest: Arc::default() }
    }

    pub(crate) const fn inspector(&self) -> &Arc<Inspector> {
        &self.inspector
    }

    /// Counts the problems for the next scrape.
    pub(crate) async fn refresh(&self) {
        let is_ready = self.inspector.node.status().is_ready;
        let scope =
            Scope { age_max: AGE_MAX, ..self.inspector.local_scope(Arc::default(), is_ready) };
        let Ok(tally) = scope.tally().await else { return };
        let complete_at = (!tally.is_truncated).then(Instant::now);
        let mut counts = Counts { complete_at, overdue: tally.overdue_count, ..Counts::default() };
        tally.causes.into_iter().for_each(|cause| counts.causes[cause as usize] += 1);
        *self.latest.lock() = counts;
    }
}

impl fmt::Debug for ProblemMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProblemMetrics")
    }
}

impl Collector for ProblemMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (mut writer, counts) = (Writer(encoder), self.latest.lock().clone());
        let causes = Cause::ALL.iter().filter(|cause| cause.occurs_on_servers());
        let causes = causes.map(|&cause| (cause.to_string(), counts.causes[cause as usize]));
        let help = "Problems that `lockkeeper explain` reports";
        writer.gauges("problems", help, "cause", causes)?;
        let is_partial = counts.complete_at.is_none_or(|at| at.elapsed() > AGE_MAX);
        let help = "1 if the analysis behind the problem counts is incomplete or out of date";
        encode_gauge(&mut writer.0, "problems_partial", help, u64::from(is_partial))?;
        let help = "Periodic run-once keys whose next run is overdue";
        encode_gauge(&mut writer.0, "once_overdue", help, counts.overdue)?;
        let dropped = self.inspector.history.as_ref().map_or(0, |history| history.dropped());
        writer.counter("history_dropped", "History records that could not be written", dropped)
    }
}
