//! Measures stalls of the node's thread by how late a timer runs on it. Raft heartbeats are late by
//! the same time. A stall can be longer than its measurement by up to one timer interval.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::histogram::Histogram;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::metrics::encode_gauge;

/// The timer interval while the thread uses more than 10% of a core.
const BUSY_INTERVAL: Duration = Duration::from_millis(5);
const IDLE_INTERVAL: Duration = Duration::from_millis(50);

/// A shorter delay is timer jitter.
const STALL_MIN: Duration = Duration::from_millis(5);

/// How long the longest stall is reported. It covers the longest supported scrape interval.
const WINDOW: Duration = Duration::from_secs(60);

const BUCKET_SECONDS: [f64; 9] = [0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// The stall metrics. Clones share their values.
#[derive(Clone, Debug)]
pub(crate) struct Stalls {
    /// The end and duration of each recent stall that is longer than all later ones.
    recent: Arc<Mutex<VecDeque<(Instant, Duration)>>>,
    all: Histogram,
}

impl Stalls {
    /// Measures the current runtime until `stopping` changes or its sender is dropped.
    pub(crate) fn start(stopping: watch::Receiver<bool>) -> Self {
        let stalls = Self { recent: Arc::default(), all: Histogram::new(BUCKET_SECONDS) };
        tokio::spawn(stalls.clone().measure(stopping));
        stalls
    }

    async fn measure(self, mut stopping: watch::Receiver<bool>) {
        let (mut interval, mut cpu_time) = (IDLE_INTERVAL, thread_cpu_time());
        loop {
            let due = Instant::now() + interval;
            if timeout_at(due, stopping.changed()).await.is_ok() {
                return;
            }
            self.record(due.elapsed());
            let before = std::mem::replace(&mut cpu_time, thread_cpu_time());
            let is_busy = cpu_time.saturating_sub(before) > interval / 10;
            interval = if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL };
        }
    }

    fn record(&self, delay: Duration) {
        let (mut recent, now) = (self.recent.lock(), Instant::now());
        recent.retain(|(ended, stall)| *stall > delay && now < *ended + WINDOW);
        if delay >= STALL_MIN {
            recent.push_back((now, delay));
            self.all.observe(delay.as_secs_f64());
        }
    }

    fn longest(&self) -> Duration {
        self.recent.lock().front().map_or(Duration::ZERO, |(_, stall)| *stall)
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl Collector for Stalls {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (name, help) = ("lockkeeper_stall_seconds", "Stalls of the thread that runs Raft");
        self.all.encode(encoder.encode_descriptor(name, help, None, MetricType::Histogram)?)?;
        let help = "Longest stall of the thread that runs Raft in the last minute";
        let longest = self.longest().as_secs_f64();
        encode_gauge(&mut encoder, "lockkeeper_longest_stall_seconds", help, longest)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn longest_stall_is_reported_for_one_minute() {
        let stopping = watch::Sender::new(false);
        let stalls = Stalls::start(stopping.subscribe());
        sleep(WINDOW).await;
        for (stall_ms, expected_ms) in [(0, 0), (800, 800), (300, 800), (0, 300), (0, 0)] {
            advance(Duration::from_millis(stall_ms)).await;
            sleep(WINDOW * 2 / 5).await;
            let (found, expected) = (stalls.longest(), Duration::from_millis(expected_ms));
            assert!(found <= expected && expected <= found + IDLE_INTERVAL, "{found:?}");
        }
    }
}
