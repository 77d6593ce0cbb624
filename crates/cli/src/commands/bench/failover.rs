//! The `failover` workload: kills the leader while the cluster is under load. It measures the
//! longest period in which no lock is granted, and checks that no held lock is lost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lockkeeper::Client;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use super::hold;
use super::processes::Processes;
use super::report::Report;
use crate::args::Bench;

/// How long workers keep waiting for a grant after the planned end of the measurement.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Tracks the time of the last grant and the longest gap between grants.
struct Grants {
    last: Instant,
    longest_gap: Duration,
    /// The longest time that one worker needed for a cycle, including retries.
    longest_cycle: Duration,
    /// The time at which the leader was killed, or `None` before that.
    killed: Option<Instant>,
    /// Whether the cluster has granted a request that was sent after the leader was killed.
    is_over: bool,
    count: u64,
    errors: u64,
}

pub(crate) async fn run(bench: &Bench, url: &str, _: &Processes) -> Result<Report> {
    let leader =
        bench.kill.context("the failover workload requires --kill with the leader's process ID")?;
    let pid = i32::try_from(leader)
        .ok()
        .and_then(Pid::from_raw)
        .context("--kill is not a valid process ID")?;
    let clients = bench.connect(url).await?;
    let held =
        hold::acquire_many(bench.locks.min(1_000), bench.workers, &clients, "bench/kept").await?;

    let begin = Instant::now() + bench.warm_up;
    let end = begin + bench.duration;
    let grants = Grants {
        last: Instant::now(),
        longest_gap: Duration::ZERO,
        longest_cycle: Duration::ZERO,
        killed: None,
        is_over: false,
        count: 0,
        errors: 0,
    };
    let grants = Arc::new(Mutex::new(grants));
    let workers: Vec<_> = (0..bench.workers)
        .map(|worker| {
            let client = clients[worker % clients.len()].clone();
            tokio::spawn(work(client, format!("bench/own/{worker:014}"), end, grants.clone()))
        })
        .collect();

    tokio::time::sleep_until(begin.into()).await;
    kill_process(pid, Signal::KILL).with_context(|| format!("cannot kill process {leader}"))?;
    let baseline = {
        let mut grants = grants.lock();
        grants.killed = Some(Instant::now());
        grants.longest_cycle = Duration::ZERO;
        std::mem::take(&mut grants.longest_gap)
    };
    for worker in workers {
        worker.await?;
    }
    anyhow::ensure!(grants.lock().is_over, "no lock was granted after the leader was killed");
    let mut kept = 0_usize;
    for guard in &held {
        kept += usize::from(guard.confirm().await.is_ok());
    }

    let mut report = bench.report();
    {
        let grants = grants.lock();
        report.fraction("longest_gap_ms", grants.longest_gap.as_secs_f64() * 1e3);
        report.fraction("longest_gap_before_ms", baseline.as_secs_f64() * 1e3);
        report.fraction("longest_cycle_ms", grants.longest_cycle.as_secs_f64() * 1e3);
        report.figure("grants", grants.count);
        report.figure("errors", grants.errors);
    }
    report.figure("held", held.len());
    report.figure("kept", kept);
    anyhow::ensure!(kept == held.len(), "{} held locks were lost", held.len() - kept);
    drop(held);
    for client in clients {
        client.close().await;
    }
    Ok(report)
}

async fn work(client: Client, name: String, end: Instant, grants: Arc<Mutex<Grants>>) {
    // Continue until the outage is over, even if the configured duration has elapsed.
    let at_the_latest = end + TIMEOUT;
    let mut cycle_start = Instant::now();
    while Instant::now() < end || !grants.lock().is_over && Instant::now() < at_the_latest {
        let sent = Instant::now();
        let result = client.lock(&name).acquire().await;
        let is_granted = result.is_ok();
        match result {
            Ok(guard) => {
                grants.lock().granted(sent);
                if guard.release().await.is_err() {
                    grants.lock().errors += 1;
                }
            }
            Err(_) => {
                grants.lock().errors += 1;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        let longest = &mut grants.lock().longest_cycle;
        *longest = cycle_start.elapsed().max(*longest);
        if is_granted {
            cycle_start = Instant::now();
        }
    }
}

impl Grants {
    fn granted(&mut self, sent: Instant) {
        let now = Instant::now();
        self.longest_gap = self.longest_gap.max(now - self.last);
        self.last = now;
        self.is_over |= self.killed.is_some_and(|killed| sent >= killed);
        self.count += 1;
    }
}
