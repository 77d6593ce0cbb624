//! The `once` workloads: each worker repeatedly runs an empty job under a new key, or replays one.

use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use lockkeeper::views::Output;
use lockkeeper::{Begun, Client};
use tokio::task::JoinSet;

use super::report::{Report, merge, new_histogram, record};
use crate::args::Bench;

pub(crate) async fn run(bench: &Bench, url: &str) -> Result<Report> {
    let clients = bench.connect(url).await?;
    let begin = Instant::now() + bench.warm_up;
    let jobs = run_workers(bench, clients, usize::MAX, begin..begin + bench.duration).await?;
    Ok(report(bench, &jobs, bench.duration))
}

pub(crate) async fn fill(bench: &Bench, url: &str) -> Result<Report> {
    let clients = bench.connect(url).await?;
    let (begin, week) = (Instant::now(), Duration::from_secs(7 * 86_400));
    let jobs = run_workers(bench, clients, bench.records, begin..begin + week).await?;
    Ok(report(bench, &jobs, begin.elapsed()))
}

/// Runs one job, and then lets each worker repeat its call.
pub(crate) async fn replay(bench: &Bench, url: &str) -> Result<Report> {
    let clients = bench.connect(url).await?;
    let key = format!("bench/replay/{:016x}", RandomState::new().hash_one(0));
    let result = "0".repeat(bench.result_bytes);
    if let Begun::Now(attempt) = clients[0].once(&key).keep(bench.keep).begin::<String>().await? {
        attempt.done(&result).await?;
    }
    let (begin, mut workers) = (Instant::now() + bench.warm_up, JoinSet::new());
    for client in clients.iter().cycle().take(bench.workers) {
        let (client, key) = (client.clone(), key.clone());
        let (keep, end) = (bench.keep, begin + bench.duration);
        workers.spawn(async move {
            let (mut calls, mut sent) = (new_histogram(), Instant::now());
            while sent < end {
                let Begun::Done(_) = client.once(&key).keep(keep).begin::<String>().await? else {
                    bail!("the record of {key} has expired; raise --keep");
                };
                if sent >= begin {
                    record(&mut calls, sent.elapsed());
                }
                sent = Instant::now();
            }
            Ok(calls)
        });
    }
    let calls = merge(workers).await;
    for client in clients {
        client.close().await;
    }
    Ok(report(bench, &calls?, bench.duration))
}

fn report(bench: &Bench, jobs: &Histogram<u64>, duration: Duration) -> Report {
    let mut report = bench.report();
    report.fraction("jobs_per_s", jobs.len() as f64 / duration.as_secs_f64());
    report.latency("", jobs);
    report.figure("errors", 0);
    report
}

/// Runs up to `count` jobs, and returns the latencies of those that complete within `period`.
async fn run_workers(
    bench: &Bench,
    clients: Vec<Client>,
    count: usize,
    period: Range<Instant>,
) -> Result<Histogram<u64>> {
    let mut workers = JoinSet::new();
    for (worker, client) in (0..bench.workers).zip(clients.iter().cycle()) {
        let numbers = (worker..count).step_by(bench.workers);
        workers.spawn(work(client.clone(), bench.clone(), numbers, period.clone()));
    }
    let jobs = merge(workers).await;
    for client in clients {
        client.close().await;
    }
    jobs
}

async fn work(
    client: Client,
    bench: Bench,
    numbers: impl Iterator<Item = usize>,
    period: Range<Instant>,
) -> Result<Histogram<u64>> {
    let (mut jobs, high, low) = (new_histogram(), RandomState::new(), RandomState::new());
    for number in numbers {
        // 43 bytes in random order, like a payment's UUID with a prefix.
        let key = format!("bench/once/{:016x}{:016x}", high.hash_one(number), low.hash_one(number));
        let sent = Instant::now();
        let begun = client.once(&key).input(&number).keep(bench.keep).begin_record().await;
        let Begun::Now(attempt) = begun.with_context(|| format!("cannot start job {key}"))? else {
            bail!("the new key {key} already has a record");
        };
        let output = Output { result: vec![b'0'; bench.result_bytes], errors: Vec::new() };
        attempt.done_with(output).await.with_context(|| format!("cannot complete job {key}"))?;
        match Instant::now() {
            now if now > period.end => break,
            now if now >= period.start => record(&mut jobs, now - sent),
            _ => {}
        }
    }
    Ok(jobs)
}
