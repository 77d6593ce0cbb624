//! Rolling upgrades from each release, including a partial rollback, under load. These tests need
//! the released binaries, so `make soak` runs them and `make test` does not.

use std::path::Path;

use lockkeeper::Client;
use lockkeeper_core::FeatureLevel;
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::consul;
use serde_json::{Value, json};

use super::workloads::{ROLE, Workloads, distant_schedule};
use super::znodes::ZnodeLock;
use super::{
    CLOCK_REVISION_MIN, Release, cli, enable_records, etcdctl, prepare, replicas, runtime, stdout,
    zookeeper_address,
};
use crate::cluster::{holder_token, start_program};
use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

#[test]
fn from_d30e6e2() {
    upgrade(Release("d30e6e2"));
}

#[test]
fn from_51a58a4() {
    upgrade(Release("51a58a4"));
}

#[test]
fn from_d56ea9f() {
    upgrade(Release("d56ea9f"));
}

#[test]
fn from_9ad02a4() {
    upgrade(Release("9ad02a4"));
}

#[test]
fn from_24d416c() {
    upgrade(Release("24d416c"));
}

/// Checks that a released client leaves the upgraded embedded server running, and uses it. Only a
/// higher version replaces an embedded server, so the workspace version must exceed every release.
fn use_upgraded_embedded_server(old: &Path) {
    let home = Home::new();
    let lock_with_old = || {
        let mut shell = home.shell();
        Finished::run(shell.args(["-c", r#""$0" lock x --local -- true"#]).arg(old)).assert(0, &[]);
    };
    lock_with_old();
    home.lock(&[], &["true"]).assert(0, &[]);
    let node = home.node().expect("the current release has replaced the server");
    lock_with_old();
    assert_eq!(home.node(), Some(node));
}

/// Upgrades a cluster from `release`. Clients of both versions and a ZooKeeper session hold a lock
/// throughout. In each step, the restarted server becomes the leader, so each version replicates to
/// the other.
fn upgrade(release: Release) {
    let released = release.binary();
    let (old, new) = (released.as_path(), Path::new(LOCKKEEPER));
    use_upgraded_embedded_server(old);
    let mut servers = start_cluster(release, old);
    let url = servers.url();
    let mut holders = [("old", old), ("new", new)].map(|(lock, program)| {
        let line = ["lock", lock, "--url", &url, "--ttl", "60s", "--", "sleep", "3600"];
        let holder = start_program(program, &line);
        (lock, holder, wait_for("the lock is held", || holder_token(&url, lock)))
    });
    let znode_lock = ZnodeLock::acquire((1..=3).map(|id| zookeeper_address(&servers, id)));
    for (step, (program, id)) in restarts(release, old, new).into_iter().enumerate() {
        eprintln!("step {step}: restarting server {id} with {}", program.display());
        let workloads = Workloads::start(&servers, release, step);
        workloads.wait_for_progress();
        servers.stop(id);
        workloads.wait_for_progress();
        // The last old member still counts while it is down.
        assert_new_features_disabled(&servers, release);
        program.clone_into(&mut servers.program);
        servers.start_member(id, &[]);
        wait_for("the restarted server is the leader", || {
            let transfer = cli(new, &url, &format!("cluster transfer {id}"));
            (transfer.code == Some(0)).then_some(())
        });
        workloads.wait_for_progress();
        workloads.verify();

        znode_lock.assert_held_via(zookeeper_address(&servers, id));
        for (lock, holder, token) in &mut holders {
            assert_eq!(holder_token(&url, lock), Some(*token), "the {lock} client lost its lock");
            assert!(!holder.has_exited(), "the command of the {lock} client was stopped");
        }
        if release.has_records() {
            assert_new_user_authenticates(&servers, id, step);
        } else if (program, id) == (new, 2) {
            cli(new, &url, "once x -- true").assert(64, &["upgrade", "[LK-UNSUPPORTED]"]);
        }
        if release.feature_level() >= 1 {
            assert_consul_locks_are_kept(&servers, id, step);
            assert_clients_share_a_schedule(&url, [old, new], step);
            let quota = format!("access quota uid:4242 --sessions 1{step} --bytes 100{step}");
            cli(program, &url, &quota).assert(0, &[]);
        } else if (program, id) == (new, 2) {
            assert_schedules_are_rejected(&servers, id);
        }
        if release.has_records() && (program, id) == (new, 2) {
            // Below feature level 2, a failed run reserves space that the upgrade must free.
            cli(new, &url, &format!("once failed/{step} -- false")).assert(1, &[]);
            assert_once_limit_needs_level_2(&servers, release, id);
        }
        if release.feature_level() >= 3 {
            assert_attended_locks_are_kept(&servers, id, step);
            assert_clients_share_a_marked_run(&url, [old, new], step);
        }
        replicas::assert_identical(&servers);
    }
    assert_new_features_enabled(&servers);
    if release.has_records() {
        let marked = stdout(&cli(new, &url, "once mark-completed --prefix failed/ --yes"));
        assert!(marked.contains("2 of 2 interrupted keys"), "{marked}");
        cli(old, &url, "once failed/1 -- false").assert(0, &[]);
        cli(old, &url, "once by-old-client -- true").assert(0, &[]);
    }
    znode_lock.release();
    replicas::assert_identical(&servers);
}

/// Returns the program and the server ID of each restart.
fn restarts<'a>(release: Release, old: &'a Path, new: &'a Path) -> Vec<(&'a Path, u64)> {
    let mut steps = vec![(new, 1), (new, 2), (old, 1), (old, 2), (new, 3), (new, 2), (new, 1)];
    if release.feature_level() == u64::from(FeatureLevel::SUPPORTED.get()) {
        // Without a new feature level, a complete upgrade can also be rolled back.
        steps.extend([(old, 3), (new, 3)]);
    }
    steps
}

fn assert_once_limit_needs_level_2(servers: &Cluster, release: Release, id: u64) {
    let limit = cli(Path::new(LOCKKEEPER), &servers.url_of(&[id]), "cluster once-limit 2GiB");
    if release.feature_level() < 2 {
        limit.assert(64, &["[LK-UNSUPPORTED]"]);
    } else {
        limit.assert(0, &[]);
    }
}

fn start_cluster(release: Release, program: &Path) -> Cluster {
    let mut servers = prepare(program);
    servers.serves_consul = release.feature_level() >= 1;
    // Frequent snapshots, so that each version also starts from snapshots written by the other.
    servers.variables.insert("LOCKKEEPER_SNAPSHOT_LOG_BYTES", "64KiB".into());
    if release.has_records() {
        enable_records(&mut servers);
    }
    (1..=3).for_each(|id| servers.start_member(id, &[]));
    if release.has_records() {
        wait_for("anonymous clients are allowed", || {
            let allow = cli(program, &servers.administrator(1), "access allow anyone admin *");
            (allow.code == Some(0)).then_some(())
        });
        let role = format!("role add {ROLE}");
        for command in [&role, "role add root", "user add root:root", "user grant-role root root"] {
            etcdctl(&servers.client_address(1), command).assert(0, &[]);
        }
    }
    servers.leader();
    if release.feature_level() >= 1 {
        wait_for("the release's feature level", || {
            (leader_status(&servers, "feature_level") == release.feature_level()).then_some(())
        });
    }
    servers
}

/// Acquires a Consul lock, and checks that the locks from the earlier steps are still held.
fn assert_consul_locks_are_kept(servers: &Cluster, id: u64, step: usize) {
    let mut client = consul::Client::connect(servers.consul_address(id));
    let session = client.create_session(r#"{"TTL":"1h"}"#);
    for lock in 0..=step {
        assert_eq!(client.acquire(&format!("consul/{lock}"), &session), lock == step, "{lock}");
    }
}

/// A client of each version must replay a scheduled run of the other version.
fn assert_clients_share_a_schedule(url: &str, mut programs: [&Path; 2], step: usize) {
    programs.rotate_left(step % 2);
    for (program, output) in programs.into_iter().zip(["first", "second"]) {
        let command = format!("once shared/{step} {} -- echo {output}", distant_schedule());
        assert_eq!(stdout(&cli(program, url, &command)), "first");
    }
}

/// Acquires a lock with an attended handle, as the Go and TypeScript clients do, and checks that
/// the locks from the earlier steps are still held.
fn assert_attended_locks_are_kept(servers: &Cluster, id: u64, step: usize) {
    const TTL_MS: u64 = 3_600_000;
    runtime().block_on(async {
        let client = Client::connect(servers.url_of(&[id])).await.expect("a connection");
        let post = async |route: &str, body: Value| {
            let (path, body) = (format!("/api/v1/{route}"), body.to_string());
            client.admin().http_post(&path, body.as_bytes()).await.expect("a response")
        };
        for lock in 0..=step {
            let opened = post("open", json!({ "ttl_ms": TTL_MS })).await;
            let opened: Value = serde_json::from_slice(&opened.body).expect("JSON");
            let name = format!("attended/{lock}");
            let request = json!({ "handle": opened["handle"], "name": name, "ttl_ms": TTL_MS });
            let expected = if lock == step { 200 } else { 409 };
            assert_eq!(post("acquire", request).await.status, expected, "{name}");
        }
        client.close().await;
    });
}

/// A client of each version must replay a run that the other version marked as completed.
fn assert_clients_share_a_marked_run(url: &str, mut programs: [&Path; 2], step: usize) {
    programs.rotate_left(step % 2);
    let [first, second] = programs;
    let job = format!("once marked/{step} {} -- false", distant_schedule());
    cli(first, url, &job).assert(1, &[]);
    let mark = format!("once mark-completed marked/{step} --result repaired --yes");
    cli(first, url, &mark).assert(0, &[]);
    assert_eq!(stdout(&cli(second, url, &job)), "repaired");
}

/// Every server must accept a password that server `id` hashed.
fn assert_new_user_authenticates(servers: &Cluster, id: u64, step: usize) {
    let run = |id, command: &str| stdout(&etcdctl(&servers.client_address(id), command));
    run(id, &format!("user add user-{step}:secret"));
    run(id, &format!("user grant-role user-{step} root"));
    run(id, "auth enable");
    for server in 1..=3 {
        run(server, &format!("--user user-{step}:secret get key"));
    }
    run(id, "--user root:root auth disable");
}

fn assert_new_features_disabled(servers: &Cluster, release: Release) {
    if !release.has_records() {
        let revision = leader_status(servers, "revision");
        assert!(revision < CLOCK_REVISION_MIN, "revisions became clock-based too early");
    }
    if release.feature_level() >= 1 {
        assert_eq!(leader_status(servers, "feature_level"), release.feature_level());
    }
}

/// The upgraded server `id` must reject schedules and extra runs while a member is older.
fn assert_schedules_are_rejected(servers: &Cluster, id: u64) {
    let url = servers.url_of(&[id]);
    for option in ["--schedule @daily", "--force"] {
        let command = format!("once scheduled {option} -- false");
        cli(LOCKKEEPER, &url, &command).assert(64, &["[LK-UNSUPPORTED]"]);
    }
}

fn assert_new_features_enabled(servers: &Cluster) {
    wait_for("clock-based revisions", || {
        (leader_status(servers, "revision") > CLOCK_REVISION_MIN).then_some(())
    });
    wait_for("the current feature level", || {
        let supported = u64::from(FeatureLevel::SUPPORTED.get());
        (leader_status(servers, "feature_level") == supported).then_some(())
    });
    cli(LOCKKEEPER, &servers.url(), "once x -- true").assert(0, &[]);
    cli(LOCKKEEPER, &servers.url(), "once scheduled --schedule @daily -- true").assert(0, &[]);
}

fn leader_status(servers: &Cluster, field: &str) -> u64 {
    wait_for(field, || servers.status(servers.leader())?[field].as_u64())
}
