//! The `uncontended` workload: each worker repeatedly acquires and releases its own lock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use hdrhistogram::Histogram;
use lockkeeper::Client;
use parking_lot::Mutex;

use super::processes::{Processes, cpu_between};
use super::report::{Report, new_histogram, record};
use crate::args::Bench;

/// The results within the measurement window. The workers share them, because a histogram for each
/// worker would not fit in the CPU cache.
struct WorkerStats {
    /// The latency of each acquire and each release.
    operations: Histogram<u64>,
    /// The number of successful acquire-release cycles.
    pairs: u64,
    /// The number of failed calls.
    errors: u64,
    last_error: Option<String>,
}

pub(crate) async fn run(bench: &Bench, url: &str, processes: &Processes) -> Result<Report> {
    let clients = bench.connect(url).await?;
    let begin = Instant::now() + bench.warm_up;
    let end = begin + bench.duration;
    let all = Arc::<Mutex<WorkerStats>>::default();
    let workers: Vec<_> = (0..bench.workers)
        .map(|worker| {
            let client = clients[worker % clients.len()].clone();
            let name = format!("bench/own/{worker:014}");
            tokio::spawn(work(client, name, begin, end, Arc::clone(&all)))
        })
        .collect();

    tokio::time::sleep_until(begin.into()).await;
    let cpu_before = processes.cpu()?;
    tokio::time::sleep_until(end.into()).await;
    let cpu = cpu_between(&cpu_before, &processes.cpu()?);

    for worker in workers {
        worker.await?;
    }
    let all = std::mem::take(&mut *all.lock());
    let mut report = bench.report();
    report.fraction("pairs_per_s", all.pairs as f64 / bench.duration.as_secs_f64());
    report.latency("", &all.operations);
    if !processes.is_empty() {
        report.server_cpu(cpu, all.operations.len());
    }
    report.figure("errors", all.errors);
    if let Some(error) = all.last_error {
        report.figure("last_error", error);
    }
    for client in clients {
        client.close().await;
    }
    Ok(report)
}

/// Repeatedly acquires and releases the lock `name` until the time `end`. Only cycles that finish
/// after `begin` are recorded.
async fn work(
    client: Client,
    name: String,
    begin: Instant,
    end: Instant,
    all: Arc<Mutex<WorkerStats>>,
) {
    while let Some(sent) = Some(Instant::now()).filter(|now| *now < end) {
        let result = client.lock(&name).acquire().await;
        let granted = Instant::now();
        let result = match result {
            Ok(guard) => guard.release().await.map(drop),
            Err(error) => Err(error),
        };
        let released = Instant::now();
        let is_counted = (begin..=end).contains(&released);
        match result {
            Ok(()) if is_counted => {
                let seen = &mut *all.lock();
                record(&mut seen.operations, granted - sent);
                record(&mut seen.operations, released - granted);
                seen.pairs += 1;
            }
            Ok(()) => {}
            Err(error) => {
                all.lock().errors += 1;
                all.lock().last_error = Some(error.to_string());
                // Back off to avoid flooding a failing server. The result is already invalid.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}

impl Default for WorkerStats {
    fn default() -> Self {
        Self { operations: new_histogram(), pairs: 0, errors: 0, last_error: None }
    }
}
