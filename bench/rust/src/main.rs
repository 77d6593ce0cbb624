//! The matrix generator for the Rust client. See `bench/README.md`.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use lockkeeper::{Begun, Client, Guard};
use tokio::runtime::Runtime;

const PERMITS: u32 = 4;
const PAGE_MAX: u32 = 10_000;
/// A session can hold at most 10,000 locks.
const LOCKS_PER_CLIENT: usize = 5_000;

static JOBS: AtomicU64 = AtomicU64::new(0);

struct Request {
    url: String,
    feature: String,
    size: usize,
    prefix: String,
}

fn main() -> Result<()> {
    let url = std::env::args().nth(2).context("usage: lockkeeper-load lockkeeper URL")?;
    let runtime = Runtime::new()?;
    let client = runtime.block_on(Client::connect(&url))?;
    let mut held = Vec::new();
    for line in io::stdin().lines() {
        let line = line?;
        let words: Vec<_> = line.split(' ').collect();
        let [command, feature, workers, size, prefix, seconds] = words[..] else {
            bail!("invalid request: {line}");
        };
        let (feature, prefix) = (feature.into(), prefix.into());
        let request = Request { url: url.clone(), feature, size: size.parse()?, prefix };
        if command == "fill" {
            held.extend(runtime.block_on(request.fill())?);
            writeln!(io::stdout())?;
        } else {
            let duration = Duration::from_secs_f64(seconds.parse()?);
            let start = Instant::now();
            let count =
                runtime.block_on(request.run(&client, workers.parse()?, start + duration))?;
            writeln!(io::stdout(), "{count} {}", start.elapsed().as_secs_f64())?;
        }
    }
    Ok(())
}

impl Request {
    async fn run(self, client: &Client, workers: usize, end: Instant) -> Result<u64> {
        let request = Arc::new(self);
        let tasks = (0..workers).map(|worker| {
            let (request, client) = (Arc::clone(&request), client.clone());
            tokio::spawn(async move {
                let mut count = 0;
                while Instant::now() < end {
                    request.operate(&client, worker).await?;
                    count += 1;
                }
                Ok(count)
            })
        });
        try_join_all(tasks).await?.into_iter().sum()
    }

    async fn operate(&self, client: &Client, worker: usize) -> Result<()> {
        let lock = match &*self.feature {
            "connects" => {
                let client = Client::connect(&self.url).await?;
                client.lock(self.name(worker)).acquire().await?.release().await?;
                client.close().await;
                return Ok(());
            }
            "locks" => client.lock(self.name(worker)),
            "handovers" => client.lock(&self.prefix),
            "readers" => client.lock(&self.prefix).shared(),
            "semaphores" => client.lock(&self.prefix).permits(1, PERMITS),
            "sets" => {
                let guards = client.lock_all(self.names()).acquire().await?;
                return Ok(try_join_all(guards.into_iter().map(Guard::release)).await.map(drop)?);
            }
            "jobs" => {
                let key = format!("{}/{}", self.prefix, JOBS.fetch_add(1, Ordering::Relaxed));
                return once(client, &key, self.size).await;
            }
            "replays" => return once(client, &self.prefix, self.size).await,
            "listings" => return self.expect(self.count_locks(client).await?),
            "history" => return self.expect(self.count_holds(client).await?),
            other => bail!("unknown feature {other}"),
        };
        lock.acquire().await?.release().await?;
        Ok(())
    }

    async fn count_locks(&self, client: &Client) -> Result<usize> {
        let (mut count, mut after) = (0, None);
        loop {
            let page = client.admin().locks(&self.prefix, after.as_deref(), PAGE_MAX).await?;
            count += page.items.len();
            after = page.items.last().map(|lock| lock.name.clone());
            if !page.more {
                return Ok(count);
            }
        }
    }

    async fn count_holds(&self, client: &Client) -> Result<usize> {
        let target = format!("/api/v1/history?name={}&limit={}", self.prefix, self.size);
        let response = client.admin().http_get(&target).await?;
        let history: serde_json::Value = serde_json::from_slice(&response.body)?;
        Ok(history["entries"].as_array().map_or(0, Vec::len))
    }

    /// Returns the locks that must stay held.
    async fn fill(&self) -> Result<Vec<Guard>> {
        let mut held = Vec::new();
        for names in self.names().chunks(LOCKS_PER_CLIENT) {
            let client = Client::connect(&self.url).await?;
            if self.feature == "listings" {
                held.extend(client.lock_all(names).acquire().await?);
                continue;
            }
            for _ in names {
                client.lock(&self.prefix).acquire().await?.release().await?;
            }
        }
        Ok(held)
    }

    fn name(&self, number: usize) -> String {
        format!("{}/{number}", self.prefix)
    }

    fn names(&self) -> Vec<String> {
        (0..self.size).map(|number| self.name(number)).collect()
    }

    fn expect(&self, count: usize) -> Result<()> {
        ensure!(count == self.size, "{} has {count} entries instead of {}", self.prefix, self.size);
        Ok(())
    }
}

async fn once(client: &Client, key: &str, size: usize) -> Result<()> {
    match client.once(key).begin::<String>().await? {
        Begun::Now(attempt) => attempt.done(&"x".repeat(size)).await?,
        Begun::Done(result) => ensure!(result.len() == size, "{key} has another result"),
        Begun::Interrupted { .. } => bail!("{key} was interrupted"),
    }
    Ok(())
}
