//! A real store, and the commands that use it. libfaketime gives the commands and the Lockkeeper
//! server one wall clock. The backends have no clock that concerns a job.

use std::ffi::OsString;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use jiff::Timestamp;
use lockkeeper_test_support::etcd::Etcd;
use lockkeeper_test_support::ports::free_ports;
use lockkeeper_test_support::zookeeper::ZooKeeper;
use rustix::process::Signal;

use super::schedule::{Time, seconds};
use crate::home::{Finished, Home, LOCKKEEPER, Running, TIMEOUT, wait_for};

/// The kinds of stores that support `once`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Server,
    Etcd,
    ZooKeeper,
}

enum Store {
    Server { process: Running, address: String },
    Etcd(Etcd),
    ZooKeeper(ZooKeeper),
}

pub(super) struct Site {
    /// Precedes `home`, so that it stops before its files are deleted.
    store: Option<Store>,
    pub(super) home: Home,
    kind: Kind,
    program: OsString,
}

impl Site {
    pub(super) fn start(kind: Kind, now: Time) -> Self {
        let program = std::env::var_os("LOCKKEEPER_BIN").unwrap_or_else(|| LOCKKEEPER.into());
        let mut site = Self { store: None, home: Home::new(), kind, program };
        site.set_clock(now);
        fs::create_dir(site.home.path("data")).unwrap();

        site.start_store();
        site
    }

    fn start_store(&mut self) {
        let data = self.home.path("data").display().to_string();
        self.store = Some(match self.kind {
            Kind::Server => self.spawn_server(&data),
            Kind::Etcd => Store::Etcd(Etcd::start_with(|_| vec![format!("--data-dir={data}/e")])),
            Kind::ZooKeeper => {
                let variables = [("SRV_DIR", &*data), ("SRV_CFG", "preAllocSize=64")];
                let mut server = ZooKeeper::begin(&variables);
                server.wait();
                Store::ZooKeeper(server)
            }
        });

        if self.kind == Kind::Server {
            // The server counts runs from its first scan of the jobs.
            let is_ready = |metrics: &String| {
                metrics.contains("lockkeeper_job_metrics_stale 0")
                    && self.run(&["cluster", "status"]).stdout.lines().any(has_feature_level)
            };
            wait_for("the server is ready", || self.get("/metrics").filter(is_ready));
        }
    }

    fn spawn_server(&self, data: &str) -> Store {
        let [address, peer] = free_ports::<2>().map(|port| format!("127.0.0.1:{port}"));
        let mut command = self.command(&["server", "--insecure", "--data-dir", data]);
        command.args(["--listen", &address, "--listen-peer", &peer]);

        Store::Server { process: self.home.spawn_command(&mut command), address }
    }

    /// Sets the wall clock, which then keeps running.
    pub(super) fn set_clock(&self, now: Time) {
        let offset = seconds(now) - Timestamp::now().as_second();
        fs::write(self.home.path("clock.new"), format!("{offset:+}\n")).unwrap();
        fs::rename(self.home.path("clock.new"), self.home.path("clock")).unwrap();
    }

    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let url = self.store.as_ref().map(|store| match store {
            Store::Server { address, .. } => format!("lockkeeper://{address}"),
            Store::Etcd(server) => server.url(),
            Store::ZooKeeper(server) => server.url(),
        });

        let mut command = Command::new(&self.program);
        command
            .args(arguments)
            .current_dir(self.home.path(""))
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .envs(url.map(|url| ("LOCKKEEPER_URL", url)))
            .envs(["HOME", "TMPDIR"].map(|name| (name, self.home.path(""))))
            .envs([("LOCKKEEPER_CLIENT_CONFIG", "/dev/null"), ("TZ", "UTC")])
            .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
            .env("FAKETIME_TIMESTAMP_FILE", self.home.path("clock"))
            .envs([("FAKETIME_NO_CACHE", "1"), ("DONT_FAKE_MONOTONIC", "1")]);
        command
    }

    pub(super) fn run(&self, arguments: &[&str]) -> Finished {
        Finished::run(&mut self.command(arguments))
    }

    /// Returns the body of a successful response from the Lockkeeper server.
    pub(super) fn get(&self, path: &str) -> Option<String> {
        let Some(Store::Server { address, .. }) = &self.store else { return None };
        let mut stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).ok()?;

        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        (head.split(' ').nth(1) == Some("200")).then(|| body.to_owned())
    }

    /// Saves a snapshot of a server, or of the files of a backend while it is suspended.
    pub(super) fn back_up(&self) {
        self.shell("rm -rf backup");
        if self.kind == Kind::Server {
            return self.run(&["cluster", "snapshot", "backup"]).assert(0, &[]);
        }

        self.signal(Signal::STOP);
        self.shell("cp -a data backup");
        self.signal(Signal::CONT);
    }

    /// Destroys the store, and starts a new one from the backup.
    pub(super) fn restore(&mut self) {
        self.store = None;
        self.shell("rm -r data");

        if self.kind == Kind::Server {
            let options = ["--drill", "--data-dir=data", "--clients-are-stopped"];
            self.run(&[&["cluster", "restore", "backup"], &options[..]].concat()).assert(0, &[]);
        } else {
            self.shell("cp -a backup data");
        }
        self.start_store();
    }

    fn signal(&self, signal: Signal) {
        match self.store.as_ref().unwrap() {
            Store::Server { process, .. } => process.signal(signal),
            Store::Etcd(server) => server.signal(signal),
            Store::ZooKeeper(server) => server.signal(signal),
        }
    }

    fn shell(&self, script: &str) {
        Finished::run(self.home.shell().args(["-c", script])).assert(0, &[]);
    }
}

/// A new cluster has the level 0 until its leader has raised it.
fn has_feature_level(line: &str) -> bool {
    let level = line.rsplit_once("feature level ").and_then(|(_, it)| it.parse::<u32>().ok());
    level.is_some_and(|level| level > 0)
}
