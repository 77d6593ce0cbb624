//! Exports the latest scan of the jobs to one scraper.
//!
//! Every scraper sees which recurring jobs have a problem, because the alerts name them. The other
//! series would reveal all recurring jobs, so they cover only those that the scraper may read.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use tokio::time::Instant;

use super::cache::Cache;
use super::job_metrics::{JobScan, RecurringJob, Subject};
use super::{Inspector, Result, Scan, Scope};
use crate::auth::Caller;
use crate::lock_view::Locks;
use crate::telemetry::job_runs::JobRuns;
use crate::telemetry::metrics::{Writer, encode_gauge};

/// Scrapes share a scan for this many times its duration, up to [`SHARED_MAX`].
const SHARED_FACTOR: u32 = 20;

const SHARED_MAX: Duration = Duration::from_secs(5);

/// The age from which a scan is stale. A scrape that cannot wait for its own scan has that of the
/// previous scrape, so this exceeds the longest supported scrape interval.
const STALE_AFTER: Duration = Duration::from_secs(90);

/// The job metrics of a server.
pub(crate) struct JobMetrics {
    runs: Arc<JobRuns>,
    /// Lets concurrent scrapes share a scan.
    scans: Cache<()>,
    latest: Mutex<Latest>,
}

/// The latest scan, which remains available while the next one runs.
#[derive(Clone, Default)]
struct Latest {
    scan: Arc<JobScan>,
    /// When the scan ended, or `None` before the first scan.
    ended: Option<Instant>,
    took: Duration,
}

impl JobMetrics {
    pub(crate) fn new(runs: &Arc<JobRuns>) -> Self {
        Self { runs: Arc::clone(runs), scans: Cache::default(), latest: Mutex::default() }
    }

    /// Scans the jobs for the next scrape, if this server's state is current. An older state, such
    /// as that of a restarted server, would raise alerts for repaired jobs and resolve others.
    pub(crate) async fn refresh(&self, inspector: &Inspector) {
        if !(inspector.node.status().is_ready && inspector.catch_up().await) {
            return;
        }
        self.runs.start();

        let age_max = SHARED_MAX.min(self.latest.lock().took * SHARED_FACTOR);
        // After a failure, the previous scan remains and becomes stale.
        let _ = self.scans.get(age_max, |_| self.scan(inspector)).await;
    }

    async fn scan(&self, inspector: &Inspector) -> Result<()> {
        let begun = Instant::now();
        let runs = Arc::clone(&self.runs);
        let expected = inspector.long_holds_expected.clone();
        let previous = Arc::clone(&self.latest.lock().scan);
        // The keys are read before the state, so a job that is created meanwhile is not removed.
        let known = runs.keys();

        let scan = move |locks: Locks<'_>| {
            let scan = JobScan::of(locks, &expected, &runs, &previous);
            let found: HashSet<_> = scan.recurring.iter().map(|job| &job.key).collect();
            known.iter().filter(|key| !found.contains(key)).for_each(|key| runs.remove(key));
            scan
        };
        let scan = Arc::new(inspector.scan(Scan::JobMetrics, scan).await?);

        *self.latest.lock() = Latest { scan, ended: Some(Instant::now()), took: begun.elapsed() };
        Ok(())
    }

    /// Returns the series that `caller` may see.
    pub(crate) fn series(&self, inspector: &Arc<Inspector>, caller: Arc<Caller>) -> JobSeries {
        let Latest { scan, ended, .. } = self.latest.lock().clone();
        let is_stale = ended.is_none_or(|ended| ended.elapsed() > STALE_AFTER);
        JobSeries { scan, is_stale, scope: inspector.local_scope(caller, !is_stale) }
    }
}

/// The job metrics of one scrape.
pub(crate) struct JobSeries {
    scan: Arc<JobScan>,
    is_stale: bool,
    scope: Scope,
}

impl fmt::Debug for JobSeries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JobSeries")
    }
}

impl Collector for JobSeries {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut writer = Writer(encoder);
        let help = "1 if this server has no recent scan of the cluster's current jobs";
        encode_gauge(&mut writer.0, "job_metrics_stale", help, u64::from(self.is_stale))?;
        let help = "Recurring jobs that have no series of their own, because of the limit";
        encode_gauge(&mut writer.0, "job_metrics_omitted", help, self.scan.omitted)?;
        self.encode_problems(&mut writer)?;

        let readable = self.scan.recurring.iter().filter(|job| self.scope.may_see(&job.key));
        let readable: Vec<_> = readable.collect();
        encode_times(&readable, &mut writer)?;
        encode_pauses(&readable, &mut writer)?;
        encode_runs(&readable, &mut writer)
    }
}

impl JobSeries {
    fn encode_problems(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let help = "Jobs that need attention: recurring jobs by key, and one-time keys by prefix";
        let mut family =
            writer.0.encode_descriptor("job_problems", help, None, MetricType::Gauge)?;
        for ((subject, cause), count) in &self.scan.problems {
            let label = match subject {
                Subject::Recurring(key) => ("key", &**key),
                Subject::OtherRecurring => ("key", ""),
                Subject::OneTime(prefix) => ("prefix", &**prefix),
            };
            family.encode_family(&[label, ("cause", cause.name())])?.encode_gauge(count)?;
        }
        Ok(())
    }
}

fn encode_times(jobs: &[&RecurringJob], writer: &mut Writer<'_>) -> fmt::Result {
    let mut encode = |name, help, ms_of: fn(&RecurringJob) -> Option<u64>| {
        let seconds = |job| Some(ms_of(job)? as f64 / 1_000.0);
        let values = jobs.iter().filter_map(|job| Some((job.key.to_string(), seconds(job)?)));
        writer.gauges(name, help, "key", values)
    };

    let help = "When a run of a recurring job last completed";
    encode("job_last_success_timestamp_seconds", help, |job| job.last_success_ms)?;
    let help = "Duration of a recurring job's latest attempt that completed or failed";
    encode("job_last_duration_seconds", help, |job| job.last_duration_ms)?;
    let help = "When the next run of a recurring job is due";
    encode("job_next_run_timestamp_seconds", help, |job| Some(job.next_run_ms))
}

fn encode_pauses(jobs: &[&RecurringJob], writer: &mut Writer<'_>) -> fmt::Result {
    let values = jobs.iter().map(|job| (job.key.to_string(), u64::from(job.is_paused)));
    writer.gauges("job_paused", "1 if a recurring job is paused", "key", values)
}

fn encode_runs(jobs: &[&RecurringJob], writer: &mut Writer<'_>) -> fmt::Result {
    let help = "Runs of a recurring job that ended since this server was first scraped";
    let mut family = writer.0.encode_descriptor("job_runs", help, None, MetricType::Counter)?;
    for job in jobs {
        for (outcome, count) in job.runs.by_outcome() {
            let labels = [("key", &*job.key), ("outcome", outcome)];
            family.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&count, None)?;
        }
    }
    Ok(())
}
