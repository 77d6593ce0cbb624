//! The clients. Each protocol has the same jobs, which run at a bounded rate.
//!
//! Most jobs use each name only once, so that state that a server keeps for a name shows up as
//! growth. A job fails on a safety violation or on an error that a leader's crash does not explain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lockkeeper::{Begun, Client, Error, Guard, Lease, RefusedCode};
use lockkeeper_test_support::wait::TIMEOUT;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::cluster::{Deployment, PROTOCOLS};

/// The running jobs.
pub(crate) struct Traffic {
    tenants: Vec<Arc<Tenant>>,
    workers: JoinSet<Result<()>>,
    runtime: Runtime,
}

/// The state that the jobs of one protocol share.
struct Tenant {
    protocol: &'static str,
    url: String,
    clients: [Client; 3],
    /// A lock that must survive every leader change.
    permanent: Guard,
    /// The latest grant of the contended lock, and whether its holder has started to release it.
    contended: Mutex<Option<(Lease, bool)>>,
    /// The rounds that each job has completed since the last check.
    completed: Mutex<BTreeMap<Job, u64>>,
    retried: AtomicU64,
    next_name: AtomicU64,
    is_stopping: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Contend,
    ShortHold,
    /// The history has a separate limit for holds of 1 s or more.
    LongHold,
    Once,
    /// A new client is turned away from two locks, acquires a third, and closes.
    Visit,
    /// A new client disappears while it holds a lock, so its session must expire.
    Crash,
}

impl Job {
    const ALL: [Self; 6] =
        [Self::Contend, Self::ShortHold, Self::LongHold, Self::Once, Self::Visit, Self::Crash];

    /// Returns the number of workers, and each worker's interval between rounds in milliseconds.
    fn pace(self, protocol: &str) -> (usize, u64) {
        match (self, protocol) {
            (Self::Contend, _) => (3, 300),
            (Self::ShortHold, "lockkeeper") => (6, 100),
            (Self::ShortHold, _) => (3, 200),
            (Self::LongHold, "lockkeeper") => (180, 1_100),
            (Self::LongHold, _) => (3, 1_100),
            // The Consul backend does not support `once`.
            (Self::Once, "consul") => (0, 0),
            (Self::Once, _) => (1, 200),
            (Self::Visit, _) => (1, 1_000),
            (Self::Crash, _) => (1, 5_000),
        }
    }
}

impl Traffic {
    pub(crate) fn start(cluster: &Deployment) -> Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (mut tenants, mut workers) = (Vec::new(), JoinSet::new());
        for protocol in PROTOCOLS {
            let tenant = runtime.block_on(Tenant::connect(protocol, cluster.url(protocol)?));
            let tenant = Arc::new(tenant.context(protocol)?);
            for job in Job::ALL.into_iter().filter(|job| job.pace(protocol).0 > 0) {
                tenant.completed.lock().insert(job, 0);
                for worker in 0..job.pace(protocol).0 {
                    workers.spawn_on(Arc::clone(&tenant).repeat(job, worker), runtime.handle());
                }
            }
            tenants.push(tenant);
        }
        Ok(Self { tenants, workers, runtime })
    }

    /// Checks that no job has failed, and that every job has completed a round since the previous
    /// call. Returns a summary of the rounds.
    pub(crate) fn check_progress(&mut self) -> Result<String> {
        if let Some(result) = self.workers.try_join_next() {
            result??;
        }
        let mut summary = Vec::new();
        for tenant in &self.tenants {
            let protocol = tenant.protocol;
            tenant.permanent.check().with_context(|| format!("{protocol}: the permanent lock"))?;
            let mut rounds = 0;
            for (job, completed) in tenant.completed.lock().iter_mut() {
                ensure!(*completed > 0, "{protocol}: {job:?} has made no progress");
                rounds += std::mem::take(completed);
            }
            let retried = tenant.retried.swap(0, Ordering::Relaxed);
            summary.push(format!("{protocol} {rounds} ({retried} failed)"));
        }
        Ok(summary.join(", "))
    }

    /// Lets every worker finish its round, and closes the clients.
    pub(crate) fn stop(mut self) -> Result<()> {
        self.tenants.iter().for_each(|tenant| tenant.is_stopping.store(true, Ordering::Relaxed));
        self.runtime.block_on(async {
            while let Some(result) = self.workers.join_next().await {
                result??;
            }
            for client in self.tenants.iter().flat_map(|tenant| &tenant.clients) {
                client.close().await;
            }
            Ok(())
        })
    }
}

impl Tenant {
    async fn connect(protocol: &'static str, url: String) -> Result<Self> {
        let connect = || Client::builder().url(&url).connect_timeout(TIMEOUT).connect();
        let clients = [connect().await?, connect().await?, connect().await?];
        Ok(Self {
            permanent: clients[0].lock(format!("{protocol}-team/permanent")).acquire().await?,
            protocol,
            url,
            clients,
            contended: Mutex::default(),
            completed: Mutex::default(),
            retried: AtomicU64::new(0),
            next_name: AtomicU64::new(0),
            is_stopping: AtomicBool::new(false),
        })
    }

    async fn repeat(self: Arc<Self>, job: Job, worker: usize) -> Result<()> {
        let client = &self.clients[worker % self.clients.len()];
        let mut ticks = interval(Duration::from_millis(job.pace(self.protocol).1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let is_transient = |error: &Error| error.is_retryable() || error.outcome_is_unknown();
        while !self.is_stopping.load(Ordering::Relaxed) {
            ticks.tick().await;
            let result = timeout(TIMEOUT, self.round(job, client)).await;
            match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(()) => *self.completed.lock().entry(job).or_default() += 1,
                Err(error) if error.downcast_ref().is_some_and(is_transient) => {
                    println!("  {}: {job:?}: {error}", self.protocol);
                    self.retried.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => return Err(error.context(format!("{}: {job:?}", self.protocol))),
            }
        }
        Ok(())
    }

    async fn round(&self, job: Job, client: &Client) -> Result<()> {
        let number = self.next_name.fetch_add(1, Ordering::Relaxed);
        let name = format!("{}-team/order-{number:09}", self.protocol);
        match job {
            Job::Contend => self.contend(client).await,
            Job::ShortHold => hold(client, &name, Duration::ZERO).await,
            Job::LongHold => hold(client, &name, Duration::from_millis(1_050)).await,
            Job::Once => run_once(client, &name).await,
            Job::Visit => {
                let visitor = Client::connect(&self.url).await?;
                let result = self.visit(&visitor, &name).await;
                visitor.close().await;
                result
            }
            Job::Crash => {
                let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
                let builder = Client::builder().url(&self.url).runtime(runtime.handle().clone());
                let acquire = async move {
                    let client = builder.connect().await?;
                    Ok::<_, Error>((client.lock(name).acquire().await?, client))
                };
                let held = runtime.spawn(acquire).await;
                // Without its runtime, the client can neither release the lock nor renew it.
                tokio::task::spawn_blocking(|| drop(runtime)).await?;
                Ok(held?.map(drop)?)
            }
        }
    }

    async fn contend(&self, client: &Client) -> Result<()> {
        let guard = client.lock(format!("{}-team/contended", self.protocol)).acquire().await?;
        guard.check()?;
        let previous = self.contended.lock().replace((guard.lease(), false));
        if let Some((lease, is_released)) = previous {
            ensure!(is_released || !lease.state().is_held(), "the lock has two holders");
            ensure!(guard.token() > lease.token(), "the fencing token did not increase");
        }
        sleep(Duration::from_millis(50)).await;
        if let Some((lease, is_released)) = &mut *self.contended.lock() {
            *is_released |= lease.token() == guard.token();
        }
        guard.release().await?;
        // Consul has no queue, so a client that acquires again at once can starve the others.
        sleep(Duration::from_millis(200)).await;
        Ok(())
    }

    async fn visit(&self, visitor: &Client, name: &str) -> Result<()> {
        match visitor.lock(self.permanent.name()).try_acquire().await {
            Ok(_) => bail!("the permanent lock was granted to a second client"),
            Err(Error::Busy { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        match visitor.lock("forbidden").try_acquire().await {
            Ok(_) => bail!("a lock was granted without an access rule"),
            Err(Error::Refused(refused)) if refused.code == RefusedCode::NotAllowed => {}
            Err(error) => return Err(error.into()),
        }
        hold(visitor, name, Duration::ZERO).await
    }
}

async fn hold(client: &Client, name: &str, duration: Duration) -> Result<()> {
    let guard = client.lock(name).acquire().await?;
    sleep(duration).await;
    Ok(guard.release().await.map(drop)?)
}

/// Runs a job under a new key, and checks that a second call replays its result.
async fn run_once(client: &Client, key: &str) -> Result<()> {
    let result = key.repeat(100);
    let begin = || client.once(key).keep(Duration::from_secs(30)).begin::<String>();
    match begin().await? {
        Begun::Now(attempt) => attempt.done(&result).await?,
        // The client's first attempt to record the start may have been cut off.
        Begun::Interrupted { attempt, .. } => attempt.done(&result).await?,
        Begun::Done(_) => bail!("the new key {key} already has a result"),
    }
    let is_replayed = matches!(begin().await?, Begun::Done(stored) if stored == result);
    ensure!(is_replayed, "the result of {key} was not replayed");
    Ok(())
}
