//! The `contended` workload: many workers compete for one lock, to measure handover latency and
//! check FIFO order.
//!
//! A handover lasts from the holder's call to `release` until the next holder's `acquire` returns.
//! A FIFO inversion occurs when request B is sent after request A was confirmed as queued, but B is
//! granted first. Clients can observe this without trusting the server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use hdrhistogram::Histogram;
use lockkeeper::Client;
use parking_lot::Mutex;

use super::processes::{Processes, cpu_between};
use super::report::{Report, new_histogram, record};
use crate::args::Bench;

const NAME: &str = "bench/contended";

/// The measurements shared by all workers. The mutex that protects them is never held across an
/// `await`.
struct Measurements {
    begin: Instant,
    end: Instant,
    /// The time at which the last holder called `release`, or `None` while the lock is held.
    released: Option<Instant>,
    newest_token: u64,
    /// The queued workers, ordered by the time at which they were confirmed as queued.
    queued: BTreeSet<(Instant, usize)>,
    handovers: Histogram<u64>,
    inversions: u64,
    token_violations: u64,
    errors: u64,
    last_error: Option<String>,
}

pub(crate) async fn run(bench: &Bench, url: &str, processes: &Processes) -> Result<Report> {
    let clients = bench.connect(url).await?;
    let is_fair = clients.iter().all(|client| client.promises().is_fair);
    let begin = Instant::now() + bench.warm_up;
    let end = begin + bench.duration;
    let measurements = Arc::new(Mutex::new(Measurements::new(begin, end)));
    let workers: Vec<_> = (0..bench.workers)
        .map(|worker| {
            let client = clients[worker % clients.len()].clone();
            tokio::spawn(work(client, worker, measurements.clone(), bench.hold_time))
        })
        .collect();

    tokio::time::sleep_until(begin.into()).await;
    let cpu_before = processes.cpu()?;
    tokio::time::sleep_until(end.into()).await;
    let cpu = cpu_between(&cpu_before, &processes.cpu()?);
    // Thousands of workers may still be queued. Aborting a task removes its request from the queue.
    for worker in &workers {
        worker.abort();
    }
    for client in clients {
        client.close().await;
    }

    let measurements = measurements.lock();
    let count = measurements.handovers.len();
    let mut report = bench.report();
    report.fraction("pairs_per_s", count as f64 / bench.duration.as_secs_f64());
    report.latency("", &measurements.handovers);
    if !processes.is_empty() {
        report.server_cpu(cpu, 2 * count);
    }
    report.figure("fifo_inversions", measurements.inversions);
    report.figure("token_violations", measurements.token_violations);
    report.figure("errors", measurements.errors);
    if let Some(error) = &measurements.last_error {
        report.figure("last_error", error.clone());
    }
    let is_in_order = !is_fair || measurements.inversions == 0;
    anyhow::ensure!(
        is_in_order,
        "{} requests were granted out of FIFO order",
        measurements.inversions
    );
    anyhow::ensure!(measurements.token_violations == 0, "a fencing token did not increase");
    Ok(report)
}

async fn work(
    client: Client,
    worker: usize,
    measurements: Arc<Mutex<Measurements>>,
    hold_time: std::time::Duration,
) {
    while Instant::now() < measurements.lock().end {
        let sent = Instant::now();
        let queued = Arc::new(Mutex::new(None));
        let on_wait = {
            let (measurements, queued) = (measurements.clone(), queued.clone());
            move |_: &lockkeeper::QueueView| {
                let now = Instant::now();
                // The callback runs again after a reconnect.
                let since = *queued.lock().get_or_insert(now);
                measurements.lock().queued.insert((since, worker));
            }
        };
        let result = client.lock(NAME).on_wait(on_wait).acquire().await;
        let queued = *queued.lock();
        match result {
            Ok(guard) => {
                measurements.lock().granted(worker, sent, queued, guard.token());
                if !hold_time.is_zero() {
                    tokio::time::sleep(hold_time).await;
                }
                measurements.lock().released = Some(Instant::now());
                if let Err(error) = guard.release().await {
                    measurements.lock().failed(&error);
                }
            }
            Err(error) => {
                let mut measurements = measurements.lock();
                measurements.queued.retain(|&(_, other)| other != worker);
                measurements.failed(&error);
            }
        }
    }
}

impl Measurements {
    fn new(begin: Instant, end: Instant) -> Self {
        Self {
            begin,
            end,
            released: None,
            newest_token: 0,
            queued: BTreeSet::new(),
            handovers: new_histogram(),
            inversions: 0,
            token_violations: 0,
            errors: 0,
            last_error: None,
        }
    }

    /// Checks the fencing token and FIFO order of a grant, and records the handover latency.
    fn granted(&mut self, worker: usize, sent: Instant, queued: Option<Instant>, token: u64) {
        let now = Instant::now();
        if let Some(queued) = queued {
            self.queued.remove(&(queued, worker));
        }
        if token <= self.newest_token {
            self.token_violations += 1;
        }
        self.newest_token = self.newest_token.max(token);
        if self.queued.first().is_some_and(|&(queued, _)| queued < sent) {
            self.inversions += 1;
        }
        let Some(released) = self.released.take() else { return };
        if released >= self.begin && now <= self.end {
            record(&mut self.handovers, now - released);
        }
    }

    fn failed(&mut self, error: &lockkeeper::Error) {
        self.errors += 1;
        self.last_error = Some(error.to_string());
    }
}
