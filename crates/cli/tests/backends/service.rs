//! What the scenarios need from a cluster, and the processes and files that all clusters use.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, mpsc};
use std::time::Duration;

use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::pki::{CertSpec, Pki};
use lockkeeper_test_support::wait::{Poller, TIMEOUT};

use crate::native::LOCKKEEPER;

/// The accounts of a cluster. Each may use the locks under `suite/`, and nothing else.
pub(crate) const ACCOUNTS: [&str; 4] = ["holder", "waiter", "rotated", "restricted"];
pub(crate) const POLL: Poller = Poller { timeout: TIMEOUT, interval: Duration::from_millis(200) };

/// A cluster of three servers.
pub(crate) trait Service: Sync {
    fn servers(&self) -> &Servers;
    /// Returns the URL for an account that reaches the servers at `ports`.
    fn url(&self, account: &str, ports: &[u16]) -> String;
    /// Like [`Self::url`], with the options that make a lock survive the loss of any server.
    fn resilient_url(&self, account: &str, ports: &[u16]) -> String {
        self.url(account, ports)
    }
    /// Replaces an account's password or token, on the servers and in its file.
    fn rotate(&self, account: &str);
    /// Withdraws or restores an account's write permission on `locks`.
    fn allow_writes(&self, account: &str, locks: &[&str], is_allowed: bool);
    /// Waits until a restarted server can vote again.
    fn wait_for_voters(&self) {}
    /// Returns the service's own lock client, if there is one. It prints a line when it holds the
    /// lock.
    fn peer(&self, account: &str, ports: &[u16], lock: &str) -> Option<Command>;
}

/// Three server processes, which are killed on drop, and the credentials of their clients.
pub(crate) struct Servers {
    /// The TLS ports for clients.
    pub(crate) ports: [u16; 3],
    pub(crate) pki: Pki,
    cluster: Mutex<Cluster>,
    directory: PathBuf,
}

impl Servers {
    /// Creates the certificates and passwords. No server runs yet.
    pub(crate) fn new(ports: [u16; 3]) -> Self {
        let cluster = Cluster::new(LOCKKEEPER);
        let (pki, directory) = (Pki::new(), cluster.directory().to_owned());
        let servers = Self { ports, pki, cluster: Mutex::new(cluster), directory };
        servers.pki.write(servers.path("server").as_ref(), CertSpec::SERVER);
        for account in ACCOUNTS {
            servers.issue(account);
            servers.set_secret(account, "first");
        }
        servers
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    /// Writes a new client certificate to the account's directory.
    pub(crate) fn issue(&self, account: &str) {
        let spec = CertSpec { names: &[account], ..CertSpec::CLIENT };
        self.pki.write(self.path(account).as_ref(), spec);
    }

    pub(crate) fn secret(&self, account: &str) -> String {
        fs::read_to_string(self.path(&format!("{account}/secret"))).unwrap().trim().to_owned()
    }

    pub(crate) fn set_secret(&self, account: &str, secret: &str) {
        fs::write(self.path(&format!("{account}/secret")), format!("{secret}\n")).unwrap();
    }

    pub(crate) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock().unwrap()
    }
}

/// A client process that prints a line when it holds a lock. It is killed on drop.
pub(crate) struct Holder {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Holder {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (stdout, (sender, lines)) = (child.stdout.take().unwrap(), mpsc::channel());
        std::thread::spawn(move || {
            BufReader::new(stdout).lines().map_while(Result::ok).try_for_each(|it| sender.send(it))
        });
        Self { child, lines }
    }

    /// Returns whether the process acquires its lock within `limit`.
    pub(crate) fn acquires_within(&self, limit: Duration) -> bool {
        self.lines.recv_timeout(limit).is_ok()
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Makes the process release its lock.
    pub(crate) fn release(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Waits for the process, and returns its exit code.
    pub(crate) fn exit_code(&mut self) -> Option<i32> {
        POLL.until("the holder exits", || !self.is_running());
        self.child.wait().unwrap().code()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Builds a command from a program and arguments that contain no spaces.
pub(crate) fn command(program: impl AsRef<Path>, line: &str) -> Command {
    let mut command = Command::new(program.as_ref());
    command.args(line.split_whitespace());
    command
}

/// Builds a `lockkeeper lock` command that holds the lock until its stdin closes.
pub(crate) fn lock_command(program: impl AsRef<Path>, url: &str, arguments: &str) -> Command {
    let mut command = command(program, &format!("lock --quiet {arguments} -- sh -c"));
    command.arg("echo held; exec cat").env("LOCKKEEPER_URL", url);
    command
}

/// Repeats a command until it succeeds, and returns its output.
pub(crate) fn run(command: &mut Command) -> String {
    let last = Mutex::new(String::new());
    POLL.until_some(
        || last.lock().unwrap().clone(),
        || {
            let output = command.output().unwrap();
            *last.lock().unwrap() = format!("{command:?}: {output:?}");
            output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
        },
    )
}

pub(crate) fn hosts(ports: &[u16]) -> String {
    ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",")
}

/// Returns a path in the repository.
pub(crate) fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}
