//! Imports a real etcd with `lockkeeper etcd import`, and checks the result with `etcdctl`.

use std::fs::{self, File};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use lockkeeper_test_support::etcd::{Etcd, program};
use lockkeeper_test_support::pki::{CertSpec, Pki};
use lockkeeper_test_support::ports::free_ports;
use serde_json::Value;

use crate::home::{Finished, Home, Running, wait_for};

/// A source etcd, and the address of the server that is started on the imported data.
struct Migration {
    home: Home,
    etcd: Etcd,
    old: String,
    new: String,
}

impl Migration {
    fn new(home: Home, etcd: Etcd) -> Self {
        let [port] = free_ports();
        Self { old: etcd.address(), new: format!("127.0.0.1:{port}"), home, etcd }
    }

    fn etcdctl(&self, endpoint: &str, line: &str) -> Command {
        let mut command = Command::new(program("etcdctl"));
        command.args(["--command-timeout=60s", "--dial-timeout=60s", "--endpoints", endpoint]);
        command.current_dir(self.home.path("")).args(line.split_whitespace());
        command
    }

    fn run(&self, endpoint: &str, line: &str) -> String {
        let finished = Finished::run(&mut self.etcdctl(endpoint, line));
        finished.assert(0, &[]);
        finished.stdout
    }

    fn json(&self, endpoint: &str, line: &str) -> Value {
        serde_json::from_str(&self.run(endpoint, &format!("-w json {line}"))).unwrap()
    }

    fn lockkeeper(&self, line: &str) -> Finished {
        Finished::run(&mut self.home.command(&line.split_whitespace().collect::<Vec<_>>()))
    }

    fn import(&self, more: &str) -> Finished {
        self.lockkeeper(&format!("etcd import {} --data-dir new {more}", self.old))
    }

    /// Asserts that an import fails and writes nothing.
    fn assert_rejected(&self, more: &str, code: i32, parts: &[&str]) {
        self.import(more).assert(code, parts);
        assert!(!self.home.path("new").exists());
    }

    fn start(&self) -> Running {
        let [peer] = free_ports();
        let line = format!(
            "--as etcd --data-dir new --listen-client-urls http://{} --listen-peer-urls \
             http://127.0.0.1:{peer} --initial-advertise-peer-urls http://127.0.0.1:{peer}",
            self.new
        );
        let server = self.home.spawn(&line.split_whitespace().collect::<Vec<_>>());
        wait_for("the server is ready", || server.output_text().find("ready to serve client"));
        server
    }

    fn grant(&self, seconds: u32) -> String {
        let granted = self.run(&self.old, &format!("lease grant {seconds}"));
        granted.split_whitespace().nth(1).unwrap().to_owned()
    }
}

fn assert_printed(finished: &Finished, parts: &[&str]) {
    finished.assert(0, &[]);
    assert!(parts.iter().all(|part| finished.stdout.contains(part)), "{finished:?}");
}

#[test]
fn keys_are_copied_watchers_resynchronise_and_fencing_tokens_grow() {
    let it = Migration::new(Home::new(), Etcd::start());
    // This is more than one page.
    let puts: String = (0..100).map(|number| format!("put key{number} {number}\n")).collect();
    fs::write(it.home.path("txn"), format!("\n{puts}\n\n")).unwrap();
    let txn = File::open(it.home.path("txn")).unwrap();
    Finished::run(it.etcdctl(&it.old, "txn").stdin(txn)).assert(0, &[]);
    it.run(&it.old, "put key7 again");
    it.run(&it.old, "del key8");
    let token = |endpoint: &str| {
        let line =
            format!("--url {} lock job -- printenv LOCKKEEPER_TOKEN", Etcd::url_at(endpoint));
        it.lockkeeper(&line).stdout.trim().parse::<u64>().unwrap()
    };
    let old_token = token(&it.old);
    let old = it.json(&it.old, "get --prefix key");

    assert_printed(&it.import(""), &["Copied 99 keys, 0 leases", "Authentication is disabled"]);
    it.import("").assert(78, &["already contains data"]);
    let _server = it.start();
    assert_eq!(it.json(&it.new, "get --prefix key")["kvs"], old["kvs"]);
    let next = old["header"]["revision"].as_i64().unwrap() + 1;
    let watch = Finished::run(&mut it.etcdctl(&it.new, &format!("watch key7 --rev {next}")));
    assert!(watch.stderr.contains("has been compacted"), "{watch:?}");
    assert!(token(&it.new) > old_token);
}

#[test]
fn leases_need_confirmation_and_once_records_keep_their_remaining_retention() {
    let it = Migration::new(Home::new(), Etcd::start());
    let once = |endpoint: &str| {
        let ran = it.lockkeeper(&format!(
            "--url {} once job --keep 1d -- mkdir ran",
            Etcd::url_at(endpoint)
        ));
        ran.assert(0, &[]);
    };
    once(&it.old);
    let (held, timer) = (it.grant(900), it.grant(800));
    it.run(&it.old, &format!("put lock/holder x --lease {held}"));
    it.run(&it.old, &format!("put lockkeeper-once/other x --lease {timer}"));
    let ttl = |endpoint: &str, lease: &str, field: &str| {
        it.json(endpoint, &format!("lease timetolive {lease}"))[field].as_i64().unwrap()
    };
    wait_for("the leases age", || (ttl(&it.old, &timer, "ttl") < 798).then_some(()));

    it.assert_rejected("", 75, &["live leases", "with key lock/holder", "--clients-are-stopped"]);
    assert_printed(&it.import("--clients-are-stopped"), &["2 run-once records"]);
    let remaining = ttl(&it.old, &timer, "ttl");
    let _server = it.start();
    assert!((remaining..=798).contains(&ttl(&it.new, &timer, "granted-ttl")));
    assert_eq!(ttl(&it.new, &held, "granted-ttl"), 900);
    // A second `mkdir` would fail.
    once(&it.new);
    assert_eq!(it.run(&it.new, "get lock/holder"), "lock/holder\nx\n");
    it.run(&it.new, &format!("lease revoke {held}"));
    assert_eq!(it.run(&it.new, "get lock/holder"), "");
}

#[test]
fn import_fails_while_a_client_writes() {
    let it = Migration::new(Home::new(), Etcd::start());
    let is_done = AtomicBool::new(false);
    let failed = std::thread::scope(|scope| {
        scope.spawn(|| {
            // The limit ends the thread if the test panics.
            for _ in (0..5_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                assert!(it.etcd.etcdctl(&["put", "a", "b"]).output().unwrap().status.success());
            }
        });
        let failed = wait_for("a write overlaps an import", || {
            let _ = fs::remove_dir_all(it.home.path("new"));
            Some(it.import("")).filter(|import| import.code != Some(0))
        });
        is_done.store(true, Ordering::Relaxed);
        failed
    });
    failed.assert(75, &["etcd changed during the import: its revision went from"]);
    assert!(!it.home.path("new").exists());
}

#[test]
fn large_keys_are_named_and_skipped_only_on_request() {
    let etcd = Etcd::start_with(|_| vec!["--max-request-bytes=8000000".to_owned()]);
    let it = Migration::new(Home::new(), etcd);
    // `etcdctl` cannot send values this large. The keys are `big` and `max` in base64.
    for (key, bytes) in [("Ymln", 1_800_000), ("bWF4", 3_300_000)] {
        use std::io::{Read, Write};
        let body = format!(r#"{{"key":"{key}","value":"{}"}}"#, "eHh4".repeat(bytes / 3));
        let (mut stream, length) = (std::net::TcpStream::connect(&it.old).unwrap(), body.len());
        write!(stream, "POST /v3/kv/put HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}")
            .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.contains("200 OK"), "{response}");
    }
    it.assert_rejected("", 64, &["max: it has 3300003 bytes", "--skip-uncopyable-keys"]);
    let parts = ["Not copied: max", "too large to write again: big"];
    assert_printed(&it.import("--skip-uncopyable-keys"), &parts);
    let _server = it.start();
    assert_eq!(it.run(&it.new, "get big --print-value-only").len(), 1_800_001);
}

#[test]
fn authentication_stays_enabled_with_the_same_roles() {
    let (home, pki, [port]) = (Home::new(), Pki::new(), free_ports());
    pki.write(&home.path("server"), CertSpec::SERVER);
    pki.write(&home.path("root"), CertSpec { names: &["root"], ..CertSpec::CLIENT });
    let (files, secure) = (home.path("server"), format!("https://127.0.0.1:{port}"));
    let etcd = Etcd::start_with(|plain| {
        let files = files.display();
        let flags = format!(
            "--listen-client-urls={plain},{secure} --cert-file={files}/tls.crt --bcrypt-cost=4 \
             --key-file={files}/tls.key --trusted-ca-file={files}/ca.crt --client-cert-auth"
        );
        flags.split_whitespace().map(str::to_owned).collect()
    });
    let it = Migration::new(home, etcd);
    let setup = "user add root:r,user add ann:a,user add bob:b,role add app,\
        role grant-permission app readwrite app/ --prefix,user grant-role ann app,auth enable";
    setup.split(',').for_each(|line| drop(it.run(&it.old, line)));
    for (name, text) in [("right", "root:r\nann:a\n"), ("wrong", "root:r\nann:typo\n")] {
        fs::write(it.home.path(name), text).unwrap();
    }

    it.assert_rejected("", 77, &["root role"]);
    it.assert_rejected("--user ann --passwords right", 77, &["permission denied"]);
    it.assert_rejected("--user root --passwords wrong", 78, &["the password of \"ann\""]);
    let tls = "--cacert root/ca.crt --cert root/tls.crt --key root/tls.key";
    let by_certificate = it.lockkeeper(&format!("etcd import {secure} --data-dir other {tls}"));
    assert_printed(&by_certificate, &["Authentication is enabled", "copied for root"]);
    let as_json = it.lockkeeper(&format!("etcd import {secure} --data-dir json -o json {tls}"));
    let report: Value = serde_json::from_str(&as_json.stdout).unwrap();
    assert!(report["has_auth"] == true && report["users"] == 3, "{report}");
    let parts = ["3 users", "Authentication is enabled", "No password was copied for bob"];
    assert_printed(&it.import("--user root --passwords right"), &parts);

    let _server = it.start();
    it.run(&it.new, "--user ann:a put app/x 1");
    for (line, error) in [
        ("get app/x", "user name is empty"),
        ("--user ann:a put other 1", "permission denied"),
        ("--user bob:b get app/x", "authentication failed"),
    ] {
        let denied = Finished::run(&mut it.etcdctl(&it.new, line));
        assert!(denied.stderr.contains(error), "{denied:?}");
    }
    let role = "--user root:r role get app";
    assert_eq!(it.run(&it.new, role), it.run(&it.old, role));
}
