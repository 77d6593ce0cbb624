//! The `once` workload: each worker repeatedly runs an empty job under a new key.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use lockkeeper::{Begun, Client};
use tokio::task::JoinSet;

use super::report::{Report, merge, new_histogram, record};
use crate::args::Bench;

/// The retention of the records. The default would fill the cluster's storage for days.
const KEEP: Duration = Duration::from_secs(10);

pub(crate) async fn run(bench: &Bench, url: &str) -> Result<Report> {
    let clients = bench.connect(url).await?;
    let run = SystemTime::UNIX_EPOCH.elapsed()?.as_nanos();
    let begin = Instant::now() + bench.warm_up;
    let mut workers = JoinSet::new();
    for (worker, client) in (0..bench.workers).zip(clients.iter().cycle()) {
        let prefix = format!("bench/once/{run:x}-{worker}");
        workers.spawn(work(client.clone(), prefix, begin, begin + bench.duration));
    }
    let jobs = merge(workers).await;
    for client in clients {
        client.close().await;
    }
    let (jobs, mut report) = (jobs?, bench.report());
    report.fraction("jobs_per_s", jobs.len() as f64 / bench.duration.as_secs_f64());
    report.latency("", &jobs);
    report.figure("errors", 0);
    Ok(report)
}

/// Returns the latencies of the jobs that complete between `begin` and `end`.
async fn work(
    client: Client,
    prefix: String,
    begin: Instant,
    end: Instant,
) -> Result<Histogram<u64>> {
    let mut jobs = new_histogram();
    for number in 0_u64.. {
        let (key, sent) = (format!("{prefix}-{number}"), Instant::now());
        let begun = client.once(&key).keep(KEEP).begin_record().await;
        let Begun::Now(attempt) = begun.with_context(|| format!("cannot start job {key}"))? else {
            bail!("the new key {key} already has a record");
        };
        attempt.done(&number).await.with_context(|| format!("cannot complete job {key}"))?;
        match Instant::now() {
            now if now > end => break,
            now if now >= begin => record(&mut jobs, now - sent),
            _ => {}
        }
    }
    Ok(jobs)
}
