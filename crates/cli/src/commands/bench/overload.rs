//! The `overload` workload: measures the latency of an unrelated lock during three kinds of
//! overload.
//!
//! - Many sessions end at the same time.
//! - Many sessions that are waiting for a lock end at the same time.
//! - Clients send more requests than the servers can handle.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lockkeeper::{Client, Guard};
use rustix::process::setpriority_process;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::bystander::Bystander;
use super::processes::Processes;
use super::report::Report;
use crate::args::Bench;

/// The timeout for each step of the workload.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

/// The `nice` value of the load generator, which gives it the lowest scheduling priority. The load
/// generator is single-threaded, so the value applies to all of its work.
pub(super) const LOAD_NICENESS: i32 = 19;

/// The lock that all waiters queue for.
const QUEUE: &str = "bench/overload/queue";

pub(crate) async fn run(bench: &Bench, url: &str, _: &Processes) -> Result<Report> {
    let mut bystander = Bystander::start(url, bench.ttl).await?;
    // In production, the load comes from other machines, so the load generator must not take CPU
    // time from the servers or the probe. If lowering the priority fails, the results are only
    // worse.
    let _ = setpriority_process(None, LOAD_NICENESS);
    let mut report = bench.report();
    bystander.measure_during(sleep(bench.warm_up)).await?;
    let (baseline, ()) = bystander.measure_during(sleep(bench.duration)).await?;
    report.latency("calm_", &baseline);
    report.figure("calm_pairs", baseline.len());

    let clients = bench.connect(url).await?;
    let guards = hold_one_each(&clients).await?;
    let begun = Instant::now();
    let (seen, ()) = bystander.measure_during(close_all(&clients)).await?;
    report.latency("ending_", &seen);
    report.figure("ending_pairs", seen.len());
    report.fraction("ending_s", begun.elapsed().as_secs_f64());
    drop(guards);

    let first = Client::builder().url(url).ttl(bench.ttl).connect().await?;
    let holder = first.lock(QUEUE).try_acquire().await?;
    let clients = bench.connect(url).await?;
    let waiters = queue_up(bench.locks, &clients).await?;
    let begun = Instant::now();
    let (seen, ()) = bystander.measure_during(close_all(&clients)).await?;
    report.latency("waiters_ending_", &seen);
    report.figure("waiters_ending_pairs", seen.len());
    report.fraction("waiters_ending_s", begun.elapsed().as_secs_f64());
    report.figure("waiters", bench.locks);
    let granted = count_granted(waiters).await?;
    holder.release().await?;
    // Verify that no ended session is still queued or holds the lock.
    let next = first.lock(QUEUE).try_acquire().await.context("the queue is not empty")?;
    next.release().await?;
    first.close().await;

    let clients = bench.connect(url).await?;
    let (seen, flood) = bystander.measure_during(flood(bench, &clients)).await?;
    report.latency("flood_", &seen);
    report.figure("flood_pairs", seen.len());
    report.fraction("flood_load_pairs_per_s", flood.pairs as f64 / bench.duration.as_secs_f64());
    close_all(&clients).await;
    report.figure("errors", flood.errors + granted);
    Ok(report)
}

async fn hold_one_each(clients: &[Client]) -> Result<Vec<Guard>> {
    let mut guards = Vec::with_capacity(clients.len());
    for (session, client) in clients.iter().enumerate() {
        guards.push(client.lock(format!("bench/overload/{session}")).try_acquire().await?);
    }
    Ok(guards)
}

/// Ends all sessions concurrently, together with the locks that they hold.
pub(super) async fn close_all(clients: &[Client]) {
    let mut closing = JoinSet::new();
    for client in clients {
        let client = client.clone();
        closing.spawn(async move { client.close_with_unused_guards().await });
    }
    closing.join_all().await;
}

/// Queues `count` requests for one lock and waits until all are queued. Each task returns whether
/// its request was granted.
async fn queue_up(count: usize, clients: &[Client]) -> Result<JoinSet<bool>> {
    let queued = Arc::new(AtomicUsize::new(0));
    let mut waiters = JoinSet::new();
    for number in 0..count {
        let (client, queued) = (clients[number % clients.len()].clone(), Arc::clone(&queued));
        let is_queued = AtomicBool::new(false);
        waiters.spawn(async move {
            let on_wait = move |_: &lockkeeper::QueueView| {
                if !is_queued.swap(true, Ordering::Relaxed) {
                    queued.fetch_add(1, Ordering::Relaxed);
                }
            };
            client.lock(QUEUE).on_wait(on_wait).acquire().await.is_ok()
        });
    }
    let all_queued = async {
        while queued.load(Ordering::Relaxed) < count {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, all_queued)
        .await
        .context("timed out waiting for all waiters to join the queue")?;
    Ok(waiters)
}

/// Waits for all waiters to finish, and returns how many were wrongly granted the lock.
async fn count_granted(waiters: JoinSet<bool>) -> Result<u64> {
    let ended = timeout(TIMEOUT, waiters.join_all()).await;
    let ended =
        ended.context("timed out waiting for all waiters to detect that their sessions ended")?;
    Ok(ended.into_iter().filter(|was_granted| *was_granted).count() as u64)
}

struct Flood {
    pairs: u64,
    errors: u64,
}

/// Makes every worker acquire and release locks for the configured duration. The client retries
/// automatically when a server reports overload.
async fn flood(bench: &Bench, clients: &[Client]) -> Flood {
    let end = Instant::now() + bench.duration;
    let (pairs, errors) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let mut workers = JoinSet::new();
    for worker in 0..bench.workers {
        let client = clients[worker % clients.len()].clone();
        let (pairs, errors) = (Arc::clone(&pairs), Arc::clone(&errors));
        workers.spawn(async move {
            let name = format!("bench/overload/flood/{worker}");
            while Instant::now() < end {
                let pair = async { client.lock(&name).acquire().await?.release().await };
                let count = if pair.await.is_ok() { &pairs } else { &errors };
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    workers.join_all().await;
    Flood { pairs: pairs.load(Ordering::Relaxed), errors: errors.load(Ordering::Relaxed) }
}
