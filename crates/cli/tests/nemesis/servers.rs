//! The servers under test: their configuration, and their process, disk and clock faults.
//!
//! Peers and workers know only the address of a server's proxy, not the address on which it
//! listens.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use lockkeeper::Client;
use lockkeeper::views;
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::ports::Subnet;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::proxy::{Endpoint, Net, WORKERS, ZOOKEEPER_WORKERS};
use crate::{backend, sites};

pub(crate) const LOCKKEEPER: &str = env!("CARGO_BIN_EXE_lockkeeper");

/// The path of Debian's libfaketime, which offsets a process's wall clock.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// How long strace may take to detach from a killed process.
const TRACER_TIMEOUT: Duration = Duration::from_secs(5);

/// The IDs of the servers that bootstrap the cluster.
pub(crate) const INITIAL_SERVERS: [Endpoint; 3] = [1, 2, 3];

/// All servers of a run.
pub(crate) struct Servers {
    /// Additional environment variables for each server, applied at its next start.
    pub(crate) variables: BTreeMap<Endpoint, Vec<(&'static str, &'static str)>>,
    pub(crate) cluster: Cluster,
    /// Whether server 2 keeps its data on a small file system that the test can fill.
    pub(crate) has_small_disk: bool,
    /// Whether the test can offset the wall clock of server 3.
    pub(crate) has_fake_clock: bool,
    /// Whether the servers use the `wan` timers, with server 1 preferred and server 3 as a witness.
    pub(crate) is_wan: bool,
    ids: BTreeSet<Endpoint>,
    /// The servers that have received `SIGTERM` since their last start.
    stopping: BTreeSet<Endpoint>,
}

/// The ID of the server with the small file system.
pub(crate) const SMALL_DISK: Endpoint = 2;
/// The ID of the server whose wall clock can be offset.
pub(crate) const FAKE_CLOCK: Endpoint = 3;

impl Servers {
    /// Prepares the environment without starting any server.
    pub(crate) fn new(name: &str) -> Self {
        let directory = TempDir::with_prefix(format!("{name}-")).expect("a temporary directory");
        let mut cluster = Cluster::new_in(LOCKKEEPER, directory);
        // Use the default Raft timers.
        cluster.variables.clear();
        let servers = Self {
            variables: BTreeMap::new(),
            cluster,
            has_small_disk: rustix::process::geteuid().is_root() && backend::selected().is_none(),
            // With data centres, libfaketime would also affect the `nsenter` wrapper.
            has_fake_clock: Path::new(FAKETIME).exists() && !sites::are_used(),
            is_wan: false,
            ids: BTreeSet::new(),
            stopping: BTreeSet::new(),
        };
        if servers.has_small_disk {
            let at = servers.cluster.data_dir(SMALL_DISK.into());
            fs::create_dir_all(&at).expect("failed to create the data directory");
            run("mount", &["-t", "tmpfs", "-o", "size=96m", "lockkeeper-nemesis", path(&at)])
                .expect("failed to mount the small file system");
        }
        servers
    }

    /// Starts or restarts a server. Does nothing if it is already running. A server that is not one
    /// of the [`INITIAL_SERVERS`] waits to be added to the cluster.
    pub(crate) fn start(&mut self, id: Endpoint) {
        if self.pid(id).is_some() {
            return;
        }
        let command = match backend::selected() {
            Some(backend) => backend.command(id, &self.cluster.data_dir(id.into())),
            None => self.command(id),
        };
        self.cluster.spawn(id.into(), command);
        self.ids.insert(id);
        self.stopping.remove(&id);
    }

    fn command(&self, id: Endpoint) -> Command {
        let members = INITIAL_SERVERS.map(|id| format!("{id}={}", peer_proxy(id)));
        let [client, peer] = [listener(id), peer_listener(id)].map(|it| it.to_string());
        let mut command =
            self.cluster.command(id.into(), &["--listen", &client, "--listen-peer", &peer]);
        if sites::are_used() {
            let server = std::mem::replace(&mut command, Command::new("nsenter"));
            command.arg(format!("--net=/run/netns/{}", sites::namespace(id)));
            command.arg(server.get_program()).args(server.get_args());
            command.env("LOCKKEEPER_NETWORK", "wan");
        }
        if self.is_wan {
            let priority = match id {
                1 => "10",
                3 => "0",
                _ => "5",
            };
            command.env("LOCKKEEPER_NETWORK", "wan").env("LOCKKEEPER_LEADER_PRIORITY", priority);
        }
        command
            // A server that cannot reach its own proxy would otherwise register its listen address,
            // and later faults would not affect it.
            .env("LOCKKEEPER_ADVERTISE_PEER", peer_proxy(id).to_string())
            // Force frequent snapshots and log purges.
            .env("LOCKKEEPER_SNAPSHOT_LOG_BYTES", "256KiB")
            .env("LOCKKEEPER_FREE_SPACE_BYTES_MIN", "1MiB")
            .env("LOCKKEEPER_ZOOKEEPER_LISTEN", zookeeper_listener(id).to_string())
            // All clients connect from the same address, so disable the per-address limit.
            .env("LOCKKEEPER_ZOOKEEPER_MAX_CLIENT_CONNECTIONS", "0")
            // Allow session timeouts about as short as native leases.
            .env("LOCKKEEPER_ZOOKEEPER_MIN_SESSION_TIMEOUT", session_timeout_min());
        match INITIAL_SERVERS.contains(&id) {
            true => command.args(["--cluster", &members.join(",")]),
            false => command.arg("--join"),
        };
        if self.has_fake_clock && id == FAKE_CLOCK {
            self.set_clock("+0").expect("failed to write the clock file");
            command
                .env("LD_PRELOAD", FAKETIME)
                .env("FAKETIME_TIMESTAMP_FILE", self.clock_file())
                .env("FAKETIME_NO_CACHE", "1")
                .env("DONT_FAKE_MONOTONIC", "1");
        }
        command.envs(self.variables.get(&id).into_iter().flatten().copied());
        command
    }

    /// Kills a server with `SIGKILL` and waits for it to exit. If strace was attaching to the
    /// process, strace can block one of its threads indefinitely, and is killed after a timeout.
    pub(crate) fn kill(&mut self, id: Endpoint) {
        let Some(pid) = self.pid(id) else { return };
        self.signal(id, Signal::KILL);
        let begin = Instant::now();
        while self.reap(id).is_none() {
            std::thread::sleep(Duration::from_millis(5));
            if begin.elapsed() > TRACER_TIMEOUT
                && let Some(tracer) = tracer_of(pid)
            {
                // The tracer may have exited already.
                let _ = kill_process(tracer, Signal::KILL);
            }
        }
    }

    /// Sends `SIGTERM` to a server. Returns whether it has exited.
    pub(crate) fn stop(&mut self, id: Endpoint) -> bool {
        self.stopping.insert(id);
        self.signal(id, Signal::TERM);
        self.pid(id).is_none() || self.reap(id).is_some()
    }

    /// Kills a server and removes it permanently.
    pub(crate) fn forget(&mut self, id: Endpoint) {
        self.kill(id);
        self.ids.remove(&id);
    }

    pub(crate) fn pause(&self, id: Endpoint) {
        self.signal(id, Signal::STOP);
    }

    pub(crate) fn resume(&self, id: Endpoint) {
        self.signal(id, Signal::CONT);
    }

    /// Does nothing if a concurrent fault has stopped the server.
    fn signal(&self, id: Endpoint, signal: Signal) {
        if self.pid(id).is_some() {
            self.cluster.signal(id.into(), signal);
        }
    }

    /// Returns the exit statuses of the servers that have exited, and restarts these servers unless
    /// the test is stopping them.
    pub(crate) fn supervise(&mut self) -> Vec<(Endpoint, ExitStatus)> {
        let mut ended = Vec::new();
        for id in self.ids() {
            let Some(status) = self.reap(id) else { continue };
            ended.push((id, status));
            if !self.stopping.contains(&id) {
                self.start(id);
            }
        }
        ended
    }

    /// Cleans up after a server's process if it has exited, and returns its status.
    fn reap(&mut self, id: Endpoint) -> Option<ExitStatus> {
        let status = self.cluster.exit_status(id.into())?;
        remove_faketime_files(self.pid(id)?);
        self.cluster.kill(id.into());
        Some(status)
    }

    pub(crate) fn ids(&self) -> Vec<Endpoint> {
        self.ids.iter().copied().collect()
    }

    pub(crate) fn pid(&self, id: Endpoint) -> Option<Pid> {
        self.cluster.is_started(id.into()).then(|| self.cluster.pid(id.into()))
    }

    /// Returns the `State` and `TracerPid` lines of the server's `/proc` status.
    pub(crate) fn process_state(&self, id: Endpoint) -> String {
        let Some(pid) = self.pid(id) else { return "no process".to_owned() };
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let is_relevant =
            |line: &&str| line.starts_with("State:") || line.starts_with("TracerPid:");
        status.lines().filter(is_relevant).collect::<Vec<_>>().join(", ")
    }

    /// Fills the small file system completely, or frees the space again.
    pub(crate) fn fill_disk(&self, full: bool) -> io::Result<()> {
        let filler = self.cluster.data_dir(SMALL_DISK.into()).join("filler");
        if !full {
            return fs::remove_file(filler);
        }
        let mut file = File::create(filler)?;
        let zeros = vec![0; 1 << 16];
        while io::Write::write(&mut file, &zeros).is_ok_and(|written| written > 0) {}
        Ok(())
    }

    /// Sets the wall clock offset in libfaketime's format. For example, `+3600` is one hour ahead.
    pub(crate) fn set_clock(&self, offset: &str) -> io::Result<()> {
        fs::write(self.clock_file(), format!("{offset}\n"))
    }

    /// Returns the panic messages in the run's log files.
    pub(crate) fn logged_panics(&self) -> Vec<String> {
        let entries =
            fs::read_dir(self.cluster.directory()).expect("failed to list the run directory");
        let logs = entries.flatten().map(|entry| entry.path());
        let logs = logs.filter(|path| path.extension().is_some_and(|ending| ending == "log"));
        let mut found = Vec::new();
        for path in logs {
            let text = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let lines = text.lines().filter(|line| line.contains("panicked at"));
            found.extend(lines.map(|line| format!("{}: {line}", path.display())));
        }
        found
    }

    fn clock_file(&self) -> PathBuf {
        self.cluster.directory().join("clock")
    }
}

fn tracer_of(pid: Pid) -> Option<Pid> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("TracerPid:"))?;
    Pid::from_raw(line.trim().parse().ok()?)
}

/// Removes the shared memory files that libfaketime leaves behind when a process is killed.
fn remove_faketime_files(pid: Pid) {
    for kind in ["faketime_shm", "sem.faketime_sem"] {
        // The files do not exist for servers that run without libfaketime.
        let _ = fs::remove_file(format!("/dev/shm/{kind}_{pid}"));
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for id in self.ids() {
            self.kill(id);
        }
        if KEEP.load(Ordering::Relaxed) {
            println!("logs and data are kept in {}", self.cluster.keep_files().display());
        }
        if self.has_small_disk {
            // Unmount lazily, because a test process that is still exiting may hold files open.
            drop(run("umount", &["-l", path(&self.cluster.data_dir(SMALL_DISK.into()))]));
        }
    }
}

/// Set when the current run fails, so that its files are kept.
pub(crate) static KEEP: AtomicBool = AtomicBool::new(false);

/// Runs an external program and returns its standard output.
pub(crate) fn run(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let output = String::from_utf8_lossy(&output.stderr);
    Err(format!("{program} {}: {}", arguments.join(" "), output.trim()))
}

fn path(path: &Path) -> &str {
    path.to_str().expect("the temporary path should be UTF-8")
}

/// Returns a loopback address that is unique to this test run. `last` determines the last byte of
/// the IP address.
fn address(last: Endpoint, port: u16) -> SocketAddr {
    static SUBNET: LazyLock<Subnet> = LazyLock::new(Subnet::reserve);
    (SUBNET.host(last.into()), port).into()
}

/// Returns the address on which a server listens for native clients.
pub(crate) fn listener(id: Endpoint) -> SocketAddr {
    server_address(id, 2_379)
}

/// Returns the minimum ZooKeeper session timeout. An election across data centres takes more than 1
/// s.
fn session_timeout_min() -> &'static str {
    if sites::are_used() { "3s" } else { "1s" }
}

/// Returns the address on which a server listens for ZooKeeper clients.
pub(crate) fn zookeeper_listener(id: Endpoint) -> SocketAddr {
    server_address(id, 2_181)
}

/// Returns the address on which a server listens for peers.
pub(crate) fn peer_listener(id: Endpoint) -> SocketAddr {
    server_address(id, 2_380)
}

fn server_address(id: Endpoint, port: u16) -> SocketAddr {
    match sites::are_used() {
        true => SocketAddr::new(sites::server(id), port),
        false => address(id, port),
    }
}

/// Returns the proxy address through which peers reach a server.
pub(crate) fn peer_proxy(id: Endpoint) -> SocketAddr {
    match sites::are_used() {
        true => SocketAddr::new(sites::proxy(id), 12_380),
        false => address(id, 12_380),
    }
}

/// Returns the proxy address through which `worker` reaches a server.
pub(crate) fn client_proxy(worker: Endpoint, id: Endpoint) -> SocketAddr {
    address(id, 20_000 + u16::try_from(worker - WORKERS).unwrap_or(0))
}

/// Starts the proxies from a worker to the initial servers, and returns a URL that lists these
/// proxies. The URL's scheme selects the worker's protocol.
pub(crate) async fn url_for(net: &Arc<Net>, worker: Endpoint) -> String {
    let is_zookeeper = worker >= ZOOKEEPER_WORKERS;
    let mut hosts = Vec::new();
    for id in INITIAL_SERVERS {
        let at = client_proxy(worker, id);
        let target = if is_zookeeper { zookeeper_listener(id) } else { listener(id) };
        net.client(at, worker, id, target).await.expect("failed to bind the proxy");
        hosts.push(at.to_string());
    }
    let scheme = if is_zookeeper { "zookeeper" } else { backend::scheme() };
    format!("{scheme}://{}", hosts.join(","))
}

/// Connects an operator client directly to the given servers, bypassing the proxies.
pub(crate) async fn operator(ids: &[Endpoint]) -> Option<Client> {
    let hosts: Vec<_> = ids.iter().map(|&id| listener(id).to_string()).collect();
    let url = format!("{}://{}", backend::scheme(), hosts.join(","));
    let limit = Duration::from_millis(800);
    Client::builder().url(url).connect_timeout(limit).connect().await.ok()
}

/// Returns the cluster status according to one server.
pub(crate) async fn status(id: Endpoint) -> Option<views::Cluster> {
    operator(&[id]).await?.admin().cluster_status().await.ok()
}

/// Returns the first server in `ids` that reports itself as the leader.
pub(crate) async fn leader(ids: &[Endpoint]) -> Option<Endpoint> {
    for &id in ids {
        let is_leader = |status: views::Cluster| status.leader == Some(u64::from(id));
        let leads = match backend::selected() {
            Some(backend) => backend.is_leader(id).await,
            None => status(id).await.is_some_and(is_leader),
        };
        if leads {
            return Some(id);
        }
    }
    None
}

/// Requests an HTTP health endpoint, and returns the raw response or the error text.
pub(crate) async fn health(id: Endpoint, path: &str) -> String {
    let mut response = String::new();
    let requesting = async {
        let mut stream = TcpStream::connect(listener(id)).await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_string(&mut response).await
    };
    match requesting.await {
        Ok(_) => response,
        Err(error) => error.to_string(),
    }
}
