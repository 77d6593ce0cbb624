//! Three server processes with a production configuration, and the operator's commands.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lockkeeper_test_support::ports::{free_addresses, loopback_host};
use lockkeeper_test_support::wait::TIMEOUT;
use serde_json::Value;
use tempfile::TempDir;

/// The URL schemes of the four protocols. Each is also the name of an access token, which may use
/// only the locks under `SCHEME-team`.
pub(crate) const PROTOCOLS: [&str; 4] = ["lockkeeper", "etcd", "zookeeper", "consul"];

/// The permanent lease with which the etcd backend measures the age of run-once records.
const RETENTION_TIMER: &str = "00006c6b6f6e6365";

/// The servers, which are killed on drop.
pub(crate) struct Cluster {
    binary: PathBuf,
    /// Each server's client, ZooKeeper, Consul and peer address.
    addresses: [[String; 4]; 3],
    processes: [Option<Child>; 3],
    directory: TempDir,
}

impl Cluster {
    /// Starts the servers for a run of `minutes`, and creates the access tokens.
    pub(crate) fn start(binary: PathBuf, minutes: usize) -> Result<Self> {
        let mut cluster = Self {
            binary,
            addresses: [0, 1, 2].map(|index| free_addresses(&loopback_host(index))),
            processes: [None, None, None],
            // The system's temporary directory may be in memory.
            directory: TempDir::with_prefix_in("endurance-", env!("CARGO_TARGET_TMPDIR"))?,
        };
        cluster.admin("cert new cluster.pem")?;
        fs::write(cluster.path("ca.pem"), cluster.admin("cert authority cluster.pem")?)?;
        for index in 0..3 {
            fs::write(cluster.path(&format!("{index}.toml")), cluster.config(index, minutes))?;
            cluster.start_server(index)?;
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

    fn config(&self, index: usize, minutes: usize) -> String {
        let [client, zookeeper, consul, peer] = &self.addresses[index];
        let members: Vec<_> =
            (1..).zip(&self.addresses).map(|(id, [.., peer])| format!("{id}={peer}")).collect();
        let limit_mib = limit_mib(minutes);
        // The manual recommends an `etcd_retention` of one hour, which must have passed as well.
        let retention_minutes = (minutes / 6).min(60);
        format!(
            "cluster = {members:?}
             data_dir = 'data-{index}'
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
        let hosts = |listener: usize| self.addresses.each_ref().map(|it| &*it[listener]).join(",");
        let [ca, token] = ["ca.pem", protocol].map(|name| self.path(name).display().to_string());
        let login = format!("tls={ca}&user={protocol}&password_file={token}");
        Ok(match protocol {
            "etcd" => format!("etcd://{}?{login}", hosts(0)),
            "zookeeper" => format!("zookeeper://{}?{login}", hosts(1)),
            "consul" => format!("consul://{}?tls={ca}&token_file={token}", hosts(2)),
            _ => format!("lockkeeper://{}@{}", fs::read_to_string(token)?, hosts(0)),
        })
    }

    pub(crate) fn start_server(&mut self, index: usize) -> Result<()> {
        let log = File::options().create(true).append(true).open(self.log_file(index))?;
        let mut server = self.command(&format!("server --config {index}.toml"));
        self.processes[index] = Some(server.stdout(log.try_clone()?).stderr(log).spawn()?);
        Ok(())
    }

    /// Returns a server's process ID, or `None` if the test has killed it. Fails if it has exited.
    pub(crate) fn pid(&mut self, index: usize) -> Result<Option<u32>> {
        let Some(process) = &mut self.processes[index] else { return Ok(None) };
        if let Some(status) = process.try_wait()? {
            bail!("server {} exited with {status}", index + 1);
        }
        Ok(Some(process.id()))
    }

    pub(crate) fn transfer_leadership(&self, index: usize) -> Result<()> {
        retry(|| self.admin(&format!("cluster transfer {}", index + 1))).map(drop)
    }

    /// Kills a server while it is the leader.
    pub(crate) fn kill_leader(&mut self, index: usize) -> Result<()> {
        // The leadership may have moved since the last transfer.
        self.transfer_leadership(index)?;
        self.kill(index);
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

    pub(crate) fn data_dir(&self, index: usize) -> PathBuf {
        self.path(&format!("data-{index}"))
    }

    /// Keeps the logs and data after the servers stop, and returns their directory.
    pub(crate) fn keep_files(&mut self) -> &Path {
        self.directory.disable_cleanup(true);
        self.directory.path()
    }

    /// Runs a command on the admin socket of the server that is never killed.
    fn admin(&self, line: &str) -> Result<String> {
        let url = format!("unix:{}/admin.sock", self.data_dir(crate::SURVIVOR).display());
        let output = self.command(line).env("LOCKKEEPER_URL", url).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`lockkeeper {line}` failed: {errors}");
        Ok(String::from_utf8(output.stdout)?)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(line.split(' ')).current_dir(&self.directory).env_clear().stdin(Stdio::null());
        command
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn log_file(&self, index: usize) -> PathBuf {
        self.path(&format!("server-{}.log", index + 1))
    }

    fn kill(&mut self, index: usize) {
        if let Some(mut process) = self.processes[index].take() {
            // The process may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (0..3).for_each(|index| self.kill(index));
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
