//! Clients that hold locks unrelated to the load: one for each protocol on each server.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::{FutureExt, try_join_all};
use lockkeeper::{Client, Guard};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Addresses;
use crate::{consul, etcd, zookeeper};

/// The holders. They have their own thread, so the load generator cannot delay their renewals.
pub(crate) struct Holders {
    holders: Vec<Holder>,
    timeout: Duration,
    runtime: Runtime,
}

struct Holder {
    name: String,
    hold: Hold,
}

/// A held lock. Each `keeper` task returns when its lock is lost.
///
/// The library's etcd and ZooKeeper backends are not used, because their response timeouts are much
/// shorter than the TTL.
enum Hold {
    Native { guard: Guard, client: Client },
    Etcd { keeper: JoinHandle<anyhow::Error>, address: String },
    ZooKeeper { keeper: JoinHandle<anyhow::Error>, address: String },
    Consul { keeper: JoinHandle<anyhow::Error>, address: String },
}

impl Holders {
    /// Connects new clients and acquires their locks. Waits up to `timeout` for the servers.
    pub(crate) fn acquire(servers: &[Addresses], ttl: Duration, timeout: Duration) -> Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let holders = (1..).zip(servers).flat_map(|(id, server)| {
            let Addresses { client, zookeeper, consul, .. } = server;
            [("lockkeeper", client), ("etcd", client), ("zookeeper", zookeeper), ("consul", consul)]
                .map(|(scheme, address)| {
                    let name = format!("the {scheme} holder on server {id}");
                    Holder::acquire(
                        name,
                        async move || Hold::acquire(scheme, address, ttl).await,
                        timeout,
                    )
                })
        });
        let holders = runtime.block_on(try_join_all(holders))?;
        Ok(Self { holders, timeout, runtime })
    }

    /// Fails unless every holder still has its lock, and can acquire and release another one.
    pub(crate) fn check(&mut self) -> Result<()> {
        let probes = self.holders.iter().map(async |holder| {
            let probe = timeout(self.timeout, holder.hold.probe()).await;
            probe
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
                .with_context(|| format!("{} cannot acquire and release another lock", holder.name))
        });
        let probed = self.runtime.block_on(try_join_all(probes));
        let lost = self.holders.iter_mut().filter_map(|holder| {
            holder.hold.loss().map(|error| format!("{} ({error:#})", holder.name))
        });
        let lost: Vec<_> = lost.collect();
        ensure!(lost.is_empty(), "locks were lost by {}", lost.join(", "));
        probed.map(drop)
    }
}

impl Holder {
    /// Repeats `attempt` until the server is ready.
    async fn acquire(
        name: String,
        attempt: impl AsyncFn() -> Result<Hold>,
        limit: Duration,
    ) -> Result<Self> {
        let deadline = Instant::now() + limit;
        loop {
            match timeout(limit, attempt()).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(hold) => return Ok(Self { name, hold }),
                Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(50)).await,
                Err(error) => return Err(error.context(format!("{name} cannot acquire its lock"))),
            }
        }
    }
}

impl Hold {
    async fn acquire(scheme: &str, address: &str, ttl: Duration) -> Result<Self> {
        if scheme == "etcd" {
            let keeper = tokio::spawn(etcd::hold(address, &unique_lock_name(), ttl).await?);
            return Ok(Self::Etcd { keeper, address: address.to_owned() });
        }
        if scheme == "zookeeper" {
            let keeper = tokio::spawn(zookeeper::hold(address, &unique_lock_name(), ttl).await?);
            return Ok(Self::ZooKeeper { keeper, address: address.to_owned() });
        }
        if scheme == "consul" {
            let keeper = tokio::spawn(consul::hold(address, &unique_lock_name(), ttl).await?);
            return Ok(Self::Consul { keeper, address: address.to_owned() });
        }
        let url = format!("{scheme}://{address}");
        let client = Client::builder().url(url).ttl(ttl).connect().await?;
        Ok(Self::Native { guard: client.lock(unique_lock_name()).acquire().await?, client })
    }

    async fn probe(&self) -> Result<()> {
        match self {
            Self::Native { client, .. } => {
                client.lock(unique_lock_name()).acquire().await?.release().await?;
                Ok(())
            }
            Self::Etcd { address, .. } => etcd::probe(address, &unique_lock_name()).await,
            Self::ZooKeeper { address, .. } => zookeeper::probe(address, &unique_lock_name()).await,
            Self::Consul { address, .. } => consul::probe(address, &unique_lock_name()).await,
        }
    }

    fn loss(&mut self) -> Option<anyhow::Error> {
        match self {
            Self::Native { guard, .. } => guard.check().err().map(Into::into),
            Self::Etcd { keeper, .. }
            | Self::ZooKeeper { keeper, .. }
            | Self::Consul { keeper, .. } => {
                Some(keeper.now_or_never()?.unwrap_or_else(Into::into))
            }
        }
    }
}

fn unique_lock_name() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("holder-{}", NEXT.fetch_add(1, Ordering::Relaxed))
}
