//! An etcd cluster of one or three servers on free loopback ports.
//!
//! Each server reaches its peers through a dedicated HTTP proxy in the test process. A test can
//! therefore freeze the links of one server in both directions.

use std::collections::HashMap;
use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_test_support::ensemble::Urls;
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::ports::free_port;
use lockkeeper_test_support::wait::{TIMEOUT, soon};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

/// A proxy for each link between two servers. The key is the source and target server index.
type Links = HashMap<(usize, usize), FaultyProxy>;

/// The running etcd servers, which are killed on drop.
pub(crate) struct Etcd {
    servers: Vec<Child>,
    ports: Vec<u16>,
    links: Arc<Links>,
    data: TempDir,
    /// Authentication flags for `etcdctl`.
    login: Vec<String>,
}

impl Etcd {
    /// Starts `count` servers with the extra flags `arguments`. `login` is passed to `etcdctl`.
    pub(crate) async fn start(count: usize, arguments: &[String], login: &[String]) -> Self {
        let (ports, peers): (Vec<_>, Vec<_>) =
            (0..count).map(|_| (free_port(), free_port())).unzip();
        let mut links = Links::new();
        for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
            links.insert((from, to), FaultyProxy::start(peers[to]).await);
        }
        let links = Arc::new(links);
        let data = tempfile::tempdir().unwrap();
        let mut etcd = Self { servers: Vec::new(), ports, links, data, login: login.to_vec() };
        // Linux routes 0.0.0.0 to this machine. Go's HTTP client does not treat it as loopback, so
        // it uses the proxy.
        let at = |peer: u16| format!("https://0.0.0.0:{peer}");
        let all = peers.iter().enumerate().map(|(id, peer)| format!("n{id}={}", at(*peer)));
        let all = all.collect::<Vec<_>>().join(",");
        for id in 0..count {
            let proxy = proxy(id, peers.clone(), Arc::clone(&etcd.links)).await;
            let scheme =
                if arguments.iter().any(|it| it == "--cert-file") { "https" } else { "http" };
            let clients = format!("{scheme}://127.0.0.1:{}", etcd.ports[id]);
            let log = File::create(etcd.data.path().join(format!("log{id}"))).unwrap();
            let server = Command::new("etcd")
                .env("HTTPS_PROXY", format!("http://127.0.0.1:{proxy}"))
                .args(["--name", &format!("n{id}"), "--data-dir"])
                .arg(etcd.data.path().join(format!("data{id}")))
                .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
                .args(["--listen-peer-urls", &format!("https://127.0.0.1:{}", peers[id])])
                .args(["--initial-advertise-peer-urls", &at(peers[id]), "--peer-auto-tls"])
                .args(["--initial-cluster", &all, "--unsafe-no-fsync"])
                .args(arguments)
                .stdin(Stdio::null())
                .stdout(log.try_clone().unwrap())
                .stderr(log)
                .spawn()
                .expect("etcd is on the path: make engines");
            etcd.servers.push(server);
        }
        let serves = async {
            while !etcd.etcdctl(&["get", "x"]).output().is_ok_and(|it| it.status.success()) {
                let is_over = etcd.servers.iter_mut().any(|it| it.try_wait().unwrap().is_some());
                assert!(!is_over, "etcd failed to start: {}", etcd.log());
                sleep(Duration::from_millis(50)).await;
            }
        };
        if timeout(TIMEOUT, serves).await.is_err() {
            panic!("etcd did not become ready: {}", etcd.log());
        }
        etcd
    }

    fn log(&self) -> String {
        fs::read_to_string(self.data.path().join("log0")).unwrap_or_default()
    }

    /// Builds an `etcdctl` command with all servers as endpoints.
    pub(crate) fn etcdctl(&self, arguments: &[&str]) -> Command {
        let hosts: Vec<_> = self.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let mut command = Command::new("etcdctl");
        command.arg("--endpoints").arg(hosts.join(",")).args(&self.login).args(arguments);
        command.stdin(Stdio::null()).stderr(Stdio::null());
        command
    }

    /// Returns the URLs for a test that partitions the server at index `first`.
    pub(crate) fn urls(&self, first: usize) -> Urls {
        let mut ports = self.ports.clone();
        ports.rotate_left(first);
        let url = |ports: &[u16]| {
            let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
            format!("etcd://{}", hosts.join(","))
        };
        Urls { alone: url(&ports[..1]), all: url(&ports), others: url(&ports[1..]) }
    }

    /// Waits for a leader and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        let look = async {
            loop {
                let output = self.etcdctl(&["endpoint", "status", "-w", "json"]).output().unwrap();
                let output: serde_json::Value =
                    serde_json::from_slice(&output.stdout).unwrap_or_default();
                let leads = |one: &serde_json::Value| {
                    let status = &one["Status"];
                    let leader = &status["leader"];
                    leader.is_u64() && *leader == status["header"]["member_id"]
                };
                let found = output.as_array().and_then(|all| all.iter().find(|one| leads(one)));
                let endpoint = found.and_then(|one| one["Endpoint"].as_str());
                let port = endpoint.and_then(|it| it.rsplit(':').next()?.parse::<u16>().ok());
                if let Some(at) = port.and_then(|port| self.ports.iter().position(|it| *it == port))
                {
                    return at;
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        soon("a leader", look).await
    }

    /// Freezes or unfreezes the links between one server and the others.
    pub(crate) fn freeze(&self, server: usize, is_frozen: bool) {
        for ((from, to), link) in &*self.links {
            if *from == server || *to == server {
                link.freeze(is_frozen);
            }
        }
    }

    pub(crate) fn signal(&self, server: usize, signal: Signal) {
        kill_process(Pid::from_child(&self.servers[server]), signal).unwrap();
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

/// Starts the HTTP proxy for server `from`. It connects only to the peer ports.
async fn proxy(from: usize, peers: Vec<u16>, links: Arc<Links>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let (peers, links) = (peers.clone(), Arc::clone(&links));
            tokio::spawn(async move {
                let wanted = read_connect_port(&mut near).await;
                let to = peers.iter().position(|peer| Some(*peer) == wanted);
                let Some(to) = to else { return };
                if near.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.is_ok() {
                    links[&(from, to)].forward(near).await;
                }
            });
        }
    });
    port
}

/// Reads an HTTP CONNECT request and returns its target port.
async fn read_connect_port(stream: &mut TcpStream) -> Option<u16> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    let head = String::from_utf8(head).ok()?;
    let host = head.strip_prefix("CONNECT ")?.split(' ').next()?;
    host.rsplit(':').next()?.parse().ok()
}
