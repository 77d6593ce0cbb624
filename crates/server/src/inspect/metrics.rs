//! Exports the number of problems, and the state of the history.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;

use super::graph::Cause;
use super::{Inspector, Scope};
use crate::telemetry::metrics::Writer;

/// How old the analysis behind a scrape may be.
const AGE_MAX: Duration = Duration::from_secs(5);

/// The metrics that come from the inspector. Clones share their values.
#[derive(Clone)]
pub(crate) struct ProblemMetrics {
    inspector: Arc<Inspector>,
    counts: Arc<Mutex<[u64; Cause::ALL.len()]>>,
}

impl ProblemMetrics {
    pub(crate) fn new(inspector: &Arc<Inspector>) -> Self {
        Self { inspector: Arc::clone(inspector), counts: Arc::default() }
    }

    /// Counts the problems for the next scrape.
    pub(crate) async fn refresh(&self) {
        let is_ready = self.inspector.node.status().is_ready;
        let scope =
            Scope { age_max: AGE_MAX, ..self.inspector.local_scope(Arc::default(), is_ready) };
        let Ok(causes) = scope.causes().await else { return };
        let mut counts = [0; Cause::ALL.len()];
        causes.into_iter().for_each(|cause| counts[cause as usize] += 1);
        *self.counts.lock() = counts;
    }
}

impl fmt::Debug for ProblemMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProblemMetrics")
    }
}

impl Collector for ProblemMetrics {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (mut writer, counts) = (Writer(encoder), *self.counts.lock());
        let causes = Cause::ALL.iter().map(|(_, name)| (*name).to_owned());
        let help = "Problems that `lockkeeper explain` reports";
        writer.gauges("problems", help, "cause", causes.zip(counts))?;
        let dropped = self.inspector.history.as_ref().map_or(0, |history| history.dropped());
        writer.counter("history_dropped", "History records that could not be written", dropped)
    }
}
