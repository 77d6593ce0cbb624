//! Three server processes with a production configuration, and the operator's commands.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::wait::TIMEOUT;
use serde_json::Value;
use tempfile::TempDir;

/// The URL schemes of the four protocols. Each is also the name of an access token, which may use
/// only the locks under `SCHEME-team`.
pub(crate) const PROTOCOLS: [&str; 4] = ["lockkeeper", "etcd", "zookeeper", "consul"];

/// The permanent lease with which the etcd backend measures the age of run-once records.
const RETENTION_TIMER: &str = "00006c6b6f6e6365";

/// A cluster with TLS and an access token for each protocol.
pub(crate) struct Deployment {
    pub(crate) servers: Cluster,
}

impl Deployment {
    /// Starts the servers for a run of `minutes`, and creates the access tokens.
    pub(crate) fn start(binary: &Path, minutes: usize) -> Result<Self> {
        // The system's temporary directory may be in memory.
        let directory = TempDir::with_prefix_in("endurance-", env!("CARGO_TARGET_TMPDIR"))?;
        let mut cluster = Self { servers: Cluster::new_in(binary, directory) };
        cluster.admin("cert new cluster.pem")?;
        fs::write(cluster.path("ca.pem"), cluster.admin("cert authority cluster.pem")?)?;
        for id in 1..=3 {
            fs::create_dir(cluster.servers.data_dir(id))?;
            fs::write(cluster.path(&format!("{id}.toml")), cluster.config(id, minutes))?;
            cluster.servers.spawn(id, cluster.command(&format!("server --config {id}.toml")));
        }
        for name in PROTOCOLS {
            let root = if name == "zookeeper" { "/" } else { "" };
            let issue = format!("access token {name} write {root}{name}-team");
            let printed = retry(|| cluster.admin(&issue))?;
            let url = printed.split_once("lockkeeper://").context("no URL was printed")?.1;
            fs::write(cluster.path(name), url.split_once('@').context("no access token")?.0)?;
            cluster.admin(&format!("access allow {name} write {root}lockkeeper-once"))?;
        }
        Ok(cluster)
    }

    fn config(&self, id: u64, minutes: usize) -> String {
        let servers = &self.servers;
        let (client, peer) = (servers.client_address(id), servers.peer(id));
        let (zookeeper, consul) = (servers.zookeeper_address(id), servers.consul_address(id));
        let members = [1, 2, 3].map(|id| servers.member(id));
        let limit_mib = limit_mib(minutes);
        // The manual recommends an `etcd_retention` of one hour, which must have passed as well.
        let retention_minutes = (minutes / 6).min(60);
        let data_dir = self.path(&format!("data-{id}")).display().to_string();
        format!(
            "cluster = {members:?}
             data_dir = '{data_dir}'
             listen = '{client}'
             listen_peer = '{peer}'
             zookeeper_listen = '{zookeeper}'
             consul_listen = '{consul}'
             tls = 'cluster.pem'
             etcd = true
             etcd_retention = '{retention_minutes}m'
             history_bytes_max = '{limit_mib}MiB'
             snapshot_log_bytes = '{limit_mib}MiB'"
        )
    }

    /// Returns a client URL that lists all servers, with TLS and the protocol's access token.
    pub(crate) fn url(&self, protocol: &str) -> Result<String> {
        let hosts = |address: fn(&Cluster, u64) -> String| {
            [1, 2, 3].map(|id| address(&self.servers, id)).join(",")
        };
        let [ca, token] = ["ca.pem", protocol].map(|name| self.path(name).display().to_string());
        let login = format!("tls={ca}&user={protocol}&password_file={token}");
        Ok(match protocol {
            "etcd" => format!("etcd://{}?{login}", hosts(Cluster::client_address)),
            "zookeeper" => format!("zookeeper://{}?{login}", hosts(Cluster::zookeeper_address)),
            "consul" => {
                format!("consul://{}?tls={ca}&token_file={token}", hosts(Cluster::consul_address))
            }
            _ => format!(
                "lockkeeper://{}@{}",
                fs::read_to_string(token)?,
                hosts(Cluster::client_address)
            ),
        })
    }

    pub(crate) fn transfer_leadership(&self, id: u64) -> Result<()> {
        retry(|| self.admin(&format!("cluster transfer {id}"))).map(drop)
    }

    /// Kills a server while it is the leader.
    pub(crate) fn kill_leader(&mut self, id: u64) -> Result<()> {
        // The leadership may have moved since the last transfer.
        self.transfer_leadership(id)?;
        self.servers.kill(id);
        Ok(())
    }

    /// Runs the queries that an operator's tools would run.
    pub(crate) fn run_operator_queries(&self) -> Result<()> {
        for query in ["status", "ls", "session ls", "once ls", "history etcd-team/contended"] {
            ensure!(!retry(|| self.admin(query))?.is_empty(), "`{query}` printed nothing");
        }
        Ok(())
    }

    /// Waits until the sessions of the closed and the crashed clients have ended.
    pub(crate) fn wait_for_no_sessions(&self) -> Result<()> {
        retry(|| {
            let list: Value = serde_json::from_str(&self.admin("session ls -o json")?)?;
            let sessions = list["sessions"].as_array().context("no list of sessions")?;
            let remaining = sessions.iter().find(|it| it["session"] != RETENTION_TIMER);
            ensure!(remaining.is_none(), "a session remains without a client: {remaining:?}");
            Ok(())
        })
    }

    /// Runs a command on the admin socket of the server that is never killed.
    fn admin(&self, line: &str) -> Result<String> {
        let url = self.servers.administrator(crate::SURVIVOR);
        let output = self.command(line).env("LOCKKEEPER_URL", url).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`lockkeeper {line}` failed: {errors}");
        Ok(String::from_utf8(output.stdout)?)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.servers.program);
        command.args(line.split(' ')).current_dir(self.servers.directory()).env_clear();
        command
    }

    fn path(&self, name: &str) -> PathBuf {
        self.servers.directory().join(name)
    }
}

/// Returns `history_bytes_max` and `snapshot_log_bytes`, in MiB, for a run of `minutes`. The
/// default of both is 64 MiB, which a run shorter than an hour would not reach in time.
pub(crate) fn limit_mib(minutes: usize) -> u64 {
    64 * minutes.min(60) as u64 / 60
}

/// Repeats `attempt` until it succeeds, for at most [`TIMEOUT`].
fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < TIMEOUT => sleep(Duration::from_millis(200)),
            result => return result,
        }
    }
}
