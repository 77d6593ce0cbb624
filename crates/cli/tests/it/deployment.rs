//! Tests the features that packages, images and charts rely on.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use lockkeeper_test_support::cluster::Cluster;
use rustix::process::Signal;

use crate::home::{Home, LOCKKEEPER, Running, wait_for};

/// Starts a server of a two-server cluster without `--id`.
fn start(home: &Home, group: &Cluster, id: u64, flags: &[&str]) -> Running {
    let list = format!("{},{}", group.member(1), group.member(2));
    let mut command = home.command(&["server", "--listen", "127.0.0.1:0", "--cluster", &list]);
    command.args(["--listen-peer", &group.peer(id)]).args(flags);
    std::fs::create_dir_all(group.data_dir(id)).unwrap();
    command.env("LOCKKEEPER_DATA_DIR", group.data_dir(id));
    command.env("LOCKKEEPER_LISTEN_UNIX", home.path(&format!("{id}.sock")));
    home.spawn_command(command.env("NOTIFY_SOCKET", home.path(&format!("{id}.notify"))))
}

#[test]
fn systemd_learns_of_startup_before_the_quorum_and_of_shutdown() {
    let (home, group) = (Home::new(), Cluster::new(LOCKKEEPER));
    let systemd = UnixDatagram::bind(home.path("1.notify")).unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let next = || {
        let mut buffer = [0; 256];
        let length = systemd.recv(&mut buffer).expect("a notification");
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let mut first = start(&home, &group, 1, &["--insecure"]);
    assert_eq!([next(), next()], ["READY=1", "STATUS=waiting for a quorum"]);
    let _second = start(&home, &group, 2, &["--insecure"]);
    while next() != "STATUS=serving" {}
    first.signal(Signal::TERM);
    while next() != "STOPPING=1" {}
    assert_eq!(first.wait(), Some(0));
}

#[test]
fn health_reports_readiness_without_any_permission() {
    let (home, group) = (Home::new(), Cluster::new(LOCKKEEPER));
    let tls = home.path("cluster.pem").display().to_string();
    home.run(&["cert", "new", &tls]).assert(0, &[]);
    let url = format!("unix:{}", home.path("1.sock").display());
    let health = || group.run_at(&url, &["health"]);
    let _first = start(&home, &group, 1, &["--tls", &tls]);
    wait_for("the server listens", || home.path("1.sock").exists().then_some(()));
    health().assert(69, &["the server is not ready", "[LK-UNAVAILABLE]"]);
    let _second = start(&home, &group, 2, &["--tls", &tls]);
    wait_for("the server is ready", || (health().code == Some(0)).then_some(()));
    assert_eq!(group.run_at(&url, &["status"]).code, Some(77));
}

#[test]
fn server_that_cannot_find_its_id_writes_nothing() {
    let (home, group) = (Home::new(), Cluster::new(LOCKKEEPER));
    let all_local = format!("{},{}", group.member(1), group.member(2));
    let data = home.path("data").display().to_string();
    let run = |list| home.run(&["server", "--data-dir", &data, "--cluster", list]);
    run(&all_local).assert(78, &["cannot find this server", "--id"]);
    run("0=lk-0.lk:2380").assert(64, &["server IDs start at 1"]);
    assert!(!home.path("data").exists());
}

#[test]
fn server_with_data_keeps_its_id_if_no_entry_matches() {
    let (home, mut group) = (Home::new(), Cluster::grown_to(LOCKKEEPER, 1));
    // A server reports itself as the leader before it has completed the bootstrap.
    group.assert_lock_works();
    group.kill(1);
    let list = format!("{},{}", group.member(1), group.member(2));
    let data = group.data_dir(1).display().to_string();
    home.run(&["server", "--check", "--insecure", "--data-dir", &data, "--cluster", &list])
        .assert(0, &[]);
}

#[test]
fn server_that_never_joined_a_cluster_does_not_reuse_its_id() {
    let (home, mut group) = (Home::new(), Cluster::new(LOCKKEEPER));
    let list = format!("{},{}", group.member(1), group.member(2));
    group.start(1, &["--cluster", &list]);
    let data = group.data_dir(1);
    wait_for("the server has stored its ID", || data.join("identity").exists().then_some(()));
    group.kill(1);
    // With ID 1, this machine would bootstrap a second cluster beside the listed server's.
    let data = data.display().to_string();
    home.run(&["server", "--check", "--data-dir", &data, "--cluster", "1=240.0.0.1:2380"])
        .assert(78, &["cannot find this server"]);
}

#[test]
fn restore_does_not_advise_listening_on_a_host_name() {
    let (home, mut group) = (Home::new(), Cluster::new(LOCKKEEPER));
    let name = format!("localhost:{}", lockkeeper_test_support::ports::free_port());
    group.start(1, &["--listen-peer", &name]);
    group.assert_lock_works();
    let [backup, data] = ["backup", "data"].map(|it| home.path(it).display().to_string());
    group.run(&["cluster", "snapshot", &backup]).assert(0, &[]);
    group.kill(1);
    let restored = home.run(&["cluster", "restore", "--drill", &backup, "--data-dir", &data]);
    assert!(restored.stdout.contains(&format!("--advertise-peer {name}`")), "{restored:?}");
}

#[test]
fn version_names_the_commit() {
    let printed = Home::new().run(&["--version"]).stdout;
    let commit = printed.strip_prefix(concat!("lockkeeper ", env!("CARGO_PKG_VERSION"), " ("));
    let commit = commit.and_then(|rest| rest.strip_suffix(")\n")).expect(&printed);
    let is_hash = commit.len() == 12 && commit.chars().all(|c| c.is_ascii_hexdigit());
    assert!(is_hash || commit == "unknown", "{printed}");
}

#[test]
fn man_writes_a_page_for_each_visible_command() {
    let home = Home::new();
    home.run(&["man", &home.path("man").display().to_string()]).assert(0, &[]);
    assert!(home.read("man/lockkeeper-server.1").contains("listen\\-peer"));
    assert!(home.read("man/lockkeeper-cluster-add.1").contains("learner"));
    assert!(home.read("man/lockkeeper-once-retry.1").contains(".SH EXAMPLES\n.TP\n"));
    assert!(!home.path("man/lockkeeper-embedded-node.1").exists());
}
