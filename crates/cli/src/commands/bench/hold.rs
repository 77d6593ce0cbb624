//! The `hold` workload: measures how much server memory each held lock uses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, Result};
use lockkeeper::{Client, Guard};

use super::processes::Processes;
use super::report::Report;
use crate::args::Bench;

/// Acquires as many locks as `--locks` specifies, and reports the growth in server memory. Each
/// lock name is 24 bytes long.
pub(crate) async fn run(bench: &Bench, url: &str, processes: &Processes) -> Result<Report> {
    let clients = bench.connect(url).await?;
    let before = processes.resident_bytes()?;
    let begun = Instant::now();
    let guards = acquire_many(bench.locks, bench.workers, &clients, "bench/hold").await?;
    let taken = begun.elapsed();
    // Wait for the servers to free temporary buffers, so that only the locks are measured.
    tokio::time::sleep(bench.duration).await;
    let after = processes.resident_bytes()?;

    let mut report = bench.report();
    report.figure("locks", guards.len());
    report.fraction("locks_per_s", guards.len() as f64 / taken.as_secs_f64());
    for (server, (before, after)) in before.iter().zip(&after).enumerate() {
        let grown = after.saturating_sub(*before) as f64;
        report.fraction(
            &format!("bytes_per_lock_server_{}", server + 1),
            grown / guards.len() as f64,
        );
    }
    report.figure("errors", 0);
    for client in &clients {
        client.close_with_unused_guards().await;
    }
    drop(guards);
    Ok(report)
}

/// Acquires `count` locks concurrently. `workers` is the number of tasks, which are distributed
/// over `clients`.
pub(crate) async fn acquire_many(
    count: usize,
    workers: usize,
    clients: &[Client],
    prefix: &str,
) -> Result<Vec<Guard>> {
    let next = Arc::new(AtomicUsize::new(0));
    let tasks: Vec<_> = (0..workers)
        .map(|_| {
            let (next, clients, prefix) = (next.clone(), clients.to_vec(), prefix.to_owned());
            let width = 23_usize.saturating_sub(prefix.len());
            tokio::spawn(async move {
                let mut guards = Vec::new();
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return Ok::<_, anyhow::Error>(guards);
                    }
                    // Assign consecutive locks to the same session, so that sessions fill up in
                    // order.
                    let client = &clients[number * clients.len() / count];
                    let name = format!("{prefix}/{number:0width$}");
                    let guard = client.lock(&name).try_acquire().await;
                    guards.push(
                        guard
                            .with_context(|| format!("cannot acquire lock {number} of {count}"))?,
                    );
                }
            })
        })
        .collect();
    let mut guards = Vec::with_capacity(count);
    for task in tasks {
        guards.extend(task.await??);
    }
    Ok(guards)
}
