//! The backends in which the payment test stores its run-once records: Lockkeeper, etcd or
//! ZooKeeper.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lockkeeper::Client;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::etcd_server::Etcd;
use crate::harness::Harness;
use crate::proxy::{Endpoint, Link, Net};
use crate::rng::TestRng;
use crate::servers::{INITIAL_SERVERS, client_proxy, operator, url_for};
use crate::zookeeper_server::ZooKeeper;

/// The backend servers for one test run.
pub(crate) enum Store {
    Lockkeeper(Arc<Harness>),
    Etcd(Etcd, Site),
    ZooKeeper(ZooKeeper, Site),
}

/// The proxies and the log directory for a third-party backend.
pub(crate) struct Site {
    net: Arc<Net>,
    directory: PathBuf,
}

impl Site {
    fn new(name: &str) -> Self {
        let directory = std::env::temp_dir().join(format!("{name}-{}", std::process::id()));
        std::fs::create_dir_all(&directory).expect("failed to create the run directory");
        Self { net: Arc::default(), directory }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("logs are kept in {}", self.directory.display());
        } else {
            drop(std::fs::remove_dir_all(&self.directory));
        }
    }
}

impl Store {
    pub(crate) async fn lockkeeper(rng: &mut TestRng) -> Self {
        Self::Lockkeeper(Harness::start("payments", &[], rng).await)
    }

    pub(crate) fn etcd() -> Self {
        Self::Etcd(Etcd::start(), Site::new("payments-etcd"))
    }

    pub(crate) fn zookeeper() -> Self {
        let server = ZooKeeper::start("", "");
        Self::ZooKeeper(server, Site::new("payments-zookeeper"))
    }

    fn net(&self) -> &Arc<Net> {
        match self {
            Self::Lockkeeper(harness) => &harness.net,
            Self::Etcd(_, site) | Self::ZooKeeper(_, site) => &site.net,
        }
    }

    /// Returns the directory for the payers' logs.
    pub(crate) fn directory(&self) -> &Path {
        match self {
            Self::Lockkeeper(harness) => &harness.directory,
            Self::Etcd(_, site) | Self::ZooKeeper(_, site) => &site.directory,
        }
    }

    fn direct_url(&self) -> String {
        match self {
            Self::Lockkeeper(_) => String::new(),
            Self::Etcd(server, _) => server.url(),
            Self::ZooKeeper(server, _) => server.url(),
        }
    }

    /// Starts proxies for one payer and returns its URL.
    pub(crate) async fn url(&self, payer: Endpoint) -> String {
        if let Self::Lockkeeper(harness) = self {
            return url_for(&harness.net, payer).await;
        }
        let url = self.direct_url();
        let host = url.split(['/', '?']).nth(2).expect("invalid URL");
        let target: SocketAddr = host.parse().expect("invalid address");
        let at = client_proxy(payer, INITIAL_SERVERS[0]);
        self.net()
            .client(at, payer, INITIAL_SERVERS[0], target)
            .await
            .expect("failed to bind the proxy");
        url.replace(host, &at.to_string())
    }

    /// Disconnects a payer for the given duration.
    pub(crate) async fn cut_off(&self, payer: Endpoint, duration: Duration) {
        for id in INITIAL_SERVERS {
            self.net().set_link(payer, id, Link::Cut);
        }
        sleep(duration).await;
        self.net().heal();
    }

    /// Disrupts the backend for the given duration. For Lockkeeper, kills and restarts the leader.
    /// For etcd and ZooKeeper, pauses the only server.
    pub(crate) async fn disrupt(&self, duration: Duration) {
        let signal = |signal| match self {
            Self::Lockkeeper(_) => {}
            Self::Etcd(server, _) => server.signal(signal),
            Self::ZooKeeper(server, _) => server.signal(signal),
        };
        if let Self::Lockkeeper(harness) = self {
            let leader = harness.wait_for_leader().await.expect("no leader was elected");
            harness.servers.lock().kill(leader);
            harness.servers.lock().start(leader);
        } else {
            signal(Signal::STOP);
            sleep(duration).await;
            signal(Signal::CONT);
        }
    }

    pub(crate) async fn operator(&self) -> Client {
        match self {
            Self::Lockkeeper(_) => operator(&INITIAL_SERVERS).await.expect("failed to connect"),
            _ => {
                Client::builder().url(self.direct_url()).connect().await.expect("failed to connect")
            }
        }
    }

    /// Stops the servers before their directories and proxies are removed.
    pub(crate) fn stop(&self) {
        if let Self::Lockkeeper(harness) = self {
            harness.stop_servers();
        }
    }
}
