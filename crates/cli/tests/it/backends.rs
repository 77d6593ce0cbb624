//! Tests the CLI with the etcd and Consul backends.

mod pauses;

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::process::Stdio;
use std::time::Duration;

use lockkeeper_test_support::etcd::Etcd;
use lockkeeper_test_support::znodes::Znodes;
use lockkeeper_test_support::zookeeper::ZooKeeper;
use rustix::process::Signal;

use crate::home::{Finished, Home, wait_for, wait_until_dead};

#[test]
fn killing_lockkeeper_stops_the_command_and_releases_the_etcd_lock() {
    let (home, etcd) = (Home::new(), Etcd::start());
    let url = etcd.url();
    let script = "echo $$ > pid; sleep 60";
    let lock = ["lock", "x", "--url", &url, "--ttl", "10s", "--", "sh", "-c"];
    let first = home.spawn(&[&lock[..], &[script]].concat());
    let command = home.wait_for_number("pid");
    let mut second = home.spawn(&[&lock[..], &["echo token $LOCKKEEPER_TOKEN"]].concat());
    wait_for("the second client is queued", || {
        let who = Finished::run(&mut home.command(&["who", "x", "--url", &url]));
        who.stdout.contains("1 waiter").then_some(())
    });
    first.signal(Signal::KILL);
    wait_until_dead(command);
    second.assert(0, &["x: queue position 1; held by", "token "]);
    let ls = Finished::run(&mut home.command(&["ls", "--url", &url]));
    ls.assert(64, &["etcd backend does not support listing", "[LK-UNSUPPORTED]"]);
    let unlock = Finished::run(&mut home.command(&["unlock", "x", "--url", &url]));
    unlock.assert(64, &["cannot revoke a lock on etcd", "[LK-UNSUPPORTED]"]);
}

#[test]
fn command_is_stopped_before_its_etcd_lease_can_expire() {
    let (home, etcd) = (Home::new(), Etcd::start());
    let lock = ["lock", "x", "--url", &etcd.url(), "--ttl", "4s", "--", "sh", "-c"];
    let mut held = home.spawn(&[&lock[..], &["echo $$ > pid; exec sleep 60"]].concat());
    let command = home.wait_for_number("pid");
    etcd.signal(Signal::STOP);
    held.assert(76, &["x: LOST: ", "Stopped the command", "[LK-LOST]"]);
    wait_until_dead(command);
}

/// Other etcd clients store no value in their lock keys, so the holder's details are unknown.
#[test]
fn who_omits_unknown_fields_for_a_lock_held_by_etcdctl() {
    let (home, etcd) = (Home::new(), Etcd::start());
    let url = etcd.url();
    let mut theirs = etcd.etcdctl(&["lock", "x"]).spawn().expect("etcdctl starts");
    let who = |how: &[&str]| {
        Finished::run(&mut home.command(&[&["who", "x", "--url", &url], how].concat()))
    };
    let shown = wait_for("etcdctl holds the lock", || {
        let who = who(&[]);
        who.stdout.contains("is held by an unknown client").then_some(who.stdout)
    });
    for part in ["since", "session", "lease", "0000", "1970"] {
        assert!(!shown.contains(part), "{part:?} is in {shown}");
    }
    let json = who(&["-o", "json"]).stdout;
    assert!(json.contains("null") && !json.contains("1970"), "{json}");
    let wait = Finished::run(
        &mut home.command(&["lock", "x", "--url", &url, "--wait", "1s", "--", "true"]),
    );
    assert!(!wait.stderr.contains(" 0:0"), "{wait:?}");
    theirs.kill().expect("the command runs");
    theirs.wait().expect("the task or process finishes");
}

#[test]
fn invalid_port_in_etcd_url_is_rejected() {
    let who =
        Finished::run(&mut Home::new().command(&["who", "x", "--url", "etcd://127.0.0.1:99999"]));
    who.assert(78, &["\"99999\" is not a valid port (1 to 65535)", "[LK-CONFIG]"]);
}

#[test]
fn secret_in_a_rejected_url_option_is_not_printed() {
    for url in ["etcd://a?password=hunter2", "consul://a?token=x@hunter2"] {
        let who = Finished::run(&mut Home::new().command(&["who", "x", "--url", url]));
        who.assert(78, &["unknown or empty URL option"]);
        assert!(!who.stderr.contains("hunter2"), "{who:?}");
    }
}

#[test]
fn consul_connection_starts_with_a_tls_handshake_when_the_environment_requests_tls() {
    let (home, directory) = (Home::new(), tempfile::tempdir().unwrap());
    let ca = directory.path().join("ca.crt");
    fs::write(&ca, rcgen::generate_simple_self_signed([]).unwrap().cert.pem()).unwrap();
    for (url, address, ssl) in [
        ("consul://", "AGENT", "true"),
        ("consul://", "http://AGENT", "1"),
        ("consul://", "https://AGENT", "false"),
        ("consul://AGENT", "", "true"),
        ("consul://AGENT", "https://AGENT", ""),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let agent = listener.local_addr().unwrap().to_string();
        let mut child = home
            .command(&["who", "x", "--url", &url.replace("AGENT", &agent)])
            .env("CONSUL_HTTP_ADDR", address.replace("AGENT", &agent))
            .envs([("CONSUL_HTTP_SSL", ssl), ("CONSUL_HTTP_TOKEN", "secret")])
            .env("CONSUL_CACERT", &ca)
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let (mut stream, _) = wait_for("a connection", || listener.accept().ok());
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let mut header = [0; 2];
        let read = stream.read_exact(&mut header);
        child.kill().unwrap();
        child.wait().unwrap();
        read.unwrap();
        assert_eq!(header, [0x16, 0x03], "no TLS handshake: {url} {address} {ssl}");
    }
}

#[test]
fn backend_warnings_are_printed_when_the_url_is_in_a_configuration_file() {
    let (home, directory) = (Home::new(), tempfile::tempdir().unwrap());
    // This agent never responds.
    let agent = TcpListener::bind("127.0.0.1:0").unwrap();
    let file = directory.path().join("client.toml");
    fs::write(&file, format!("url = \"consul://{}\"", agent.local_addr().unwrap())).unwrap();
    let mut lock = home.command(&["lock", "x", "--wait", "1s", "--", "true"]);
    lock.env("LOCKKEEPER_CLIENT_CONFIG", file).env_remove("LOCKKEEPER_URL");
    lock.envs([("CONSUL_HTTP_SSL", "true"), ("CONSUL_HTTP_SSL_VERIFY", "false")]);
    Finished::run(&mut lock).assert(69, &["certificate is not verified"]);
}

#[test]
fn jobs_on_etcd_can_be_registered_checked_resolved_and_paused() {
    let etcd = Etcd::start();
    check_operator_commands(&etcd.url());

    let etcdctl = |line: &str| {
        let finished = Finished::run(&mut etcd.etcdctl(&Vec::from_iter(line.split(' '))));
        finished.assert(0, &[]);
        finished.stdout
    };
    pauses::check(&pauses::Store {
        url: &etcd.url(),
        address: &etcd.address(),
        count: &|| etcdctl("get --prefix --keys-only lockkeeper-once/").matches("\tpauses").count(),
        damage: &|key| drop(etcdctl(&format!("put lockkeeper-once/{key}\tpauses x"))),
        delete_record: &|key| drop(etcdctl(&format!("del lockkeeper-once/{key}"))),
    });
}

#[test]
fn jobs_on_zookeeper_can_be_registered_checked_resolved_and_paused() {
    let server = ZooKeeper::start("", "");
    check_operator_commands(&server.url());

    let znodes = || Znodes::connect(server.port());
    pauses::check(&pauses::Store {
        url: &server.url(),
        address: &format!("127.0.0.1:{}", server.port()),
        count: &|| znodes().children("/lockkeeper-once").concat().matches("%pauses-").count(),
        damage: &|key| znodes().set(&format!("/lockkeeper-once/%pauses-{key}"), b"x"),
        // Release 0.5.0 would delete the znode, and a tombstone is equivalent.
        delete_record: &|key| {
            znodes().set(&format!("/lockkeeper-once/{key}"), br#"{"deleted":true}"#);
        },
    });
}

fn check_operator_commands(url: &str) {
    let home = Home::new();
    let run = |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        Finished::run(home.command(&words).env("LOCKKEEPER_URL", url))
    };
    run("once set-schedule new --schedule @yearly").assert(0, &[]);
    run("once check new").assert(0, &[]);
    run("once new --keep 1d -- true").assert(65, &["[LK-OTHER-SCHEDULE]"]);
    run("once forget new --yes").assert(0, &[]);
    run("once check new").assert(65, &["[LK-CHECK-FAILED]"]);
    for key in ["paid/1", "paid/2", "unpaid/1", "unpaid/2"] {
        run(&format!("once {key} --keep 1d -- false")).assert(1, &[]);
    }
    run("once mark-completed --prefix paid/ --yes").assert(0, &[]);
    run("once forget --prefix unpaid/ --yes").assert(0, &[]);
    run("once paid/2 --keep 1d -- false").assert(65, &["marked as completed without a result"]);
    run("once unpaid/2 --keep 1d -- false").assert(1, &[]);
    run("once check job").assert(65, &["[LK-CHECK-FAILED]"]);
    run("once job --input a --schedule @yearly --replayed-exit-code 0 -- false").assert(1, &[]);
    run("once check job").assert(65, &["[LK-CHECK-FAILED]"]);
    run("once mark-completed job --yes --if-token 1").assert(75, &[]);
    run("once mark-completed job --yes").assert(0, &[]);
    run("once check job").assert(0, &[]);
    run("once job --input a --schedule @yearly --replayed-exit-code 0 --no-store-output -- false")
        .assert(0, &["completed at"]);
    run("once set-schedule job --schedule @daily").assert(0, &[]);
    assert!(run("once show job").stdout.contains("@daily"));
}
