//! The `paced` workload: acquire latency at a fixed arrival rate.
//!
//! Latency is measured from the time at which a request was due, even if its worker was still busy.
//! A stall therefore counts for every request that it delays, which avoids coordinated omission.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use lockkeeper::Client;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::task::{JoinSet, spawn_blocking};

use super::report::{Report, merge, new_histogram, record};
use crate::args::Bench;

/// The number of overdue requests per worker at which the run fails.
const BACKLOG_MAX: usize = 10_000;

pub(crate) async fn run(bench: &Bench, url: &str) -> Result<Report> {
    let clients = bench.connect(url).await?;
    let start = Instant::now();
    let begin = start + bench.warm_up;
    let (mut workers, mut queues) = (JoinSet::new(), Vec::new());
    for (worker, client) in (0..bench.workers).zip(clients.iter().cycle()) {
        let (queue, arrivals) = channel(BACKLOG_MAX);
        workers.spawn(work(client.clone(), format!("bench/own/{worker:014}"), arrivals, begin));
        queues.push(queue);
    }
    let (rate, end) = (bench.rate, begin + bench.duration);
    let acquires = match spawn_blocking(move || pace(&queues, rate, start, end)).await? {
        Ok(()) => merge(workers).await,
        Err(error) => Err(error),
    };
    for client in clients {
        client.close().await;
    }
    let (acquires, mut report) = (acquires?, bench.report());
    report.figure("rate", rate);
    report.figure("pairs", acquires.len());
    report.latency("", &acquires);
    report.figure("errors", 0);
    Ok(report)
}

/// Sends each arrival time to the next worker when it is due. This needs a thread, because tokio's
/// timers would add up to 1 ms to every sample.
fn pace(queues: &[Sender<Instant>], rate: u32, start: Instant, end: Instant) -> Result<()> {
    let arrivals = (0..).map(|number| start + Duration::from_secs(number) / rate);
    for (due, queue) in arrivals.take_while(|due| *due < end).zip(queues.iter().cycle()) {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        match queue.try_send(due) {
            Ok(()) => {}
            // The worker reports its own error.
            Err(TrySendError::Closed(_)) => break,
            Err(TrySendError::Full(_)) => {
                bail!("cannot sustain {rate} pairs per second; lower --rate or raise --workers")
            }
        }
    }
    Ok(())
}

/// Returns the latencies of the acquire requests that were due from `begin` on.
async fn work(
    client: Client,
    name: String,
    mut arrivals: Receiver<Instant>,
    begin: Instant,
) -> Result<Histogram<u64>> {
    let mut acquires = new_histogram();
    while let Some(due) = arrivals.recv().await {
        let guard = client.lock(&name).acquire().await.context("cannot acquire a lock")?;
        if due >= begin {
            record(&mut acquires, due.elapsed());
        }
        guard.release().await.context("cannot release a lock")?;
    }
    Ok(acquires)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrivals_keep_their_schedule_until_the_backlog_is_full() {
        let start = Instant::now();
        let (queue, mut arrivals) = channel(3);
        let error = pace(&[queue], 1_000, start, start + Duration::from_secs(60)).unwrap_err();
        assert!(error.to_string().contains("lower --rate"), "{error}");
        let offsets = [(); 3].map(|()| (arrivals.try_recv().unwrap() - start).as_micros());
        assert_eq!(offsets, [0, 1_000, 2_000]);
    }
}
