//! Rolling upgrades from the previous release, including a partial rollback under load. These tests
//! need the released binary, so `make soak` runs them and `make test` does not.

use std::path::Path;

use lockkeeper::Client;
use lockkeeper_core::FeatureLevel;
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::{base_level, consul};
use serde_json::{Value, json};

use super::workloads::{ROLE, Workloads, distant_schedule};
use super::znodes::ZnodeLock;
use super::{
    PREVIOUS, cli, enable_records, etcdctl, prepare, replicas, runtime, stdout, zookeeper_address,
};
use crate::cluster::{holder_token, start_program};
use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

#[test]
fn from_a_cluster_that_a_dead_learner_holds_below_the_minimum_level() {
    let mut servers = prepare(&PREVIOUS.binary());
    base_level::create(&[1, 2, 3].map(|id| (servers.peer(id), servers.data_dir(id))));
    (1..=3).for_each(|id| servers.start_member(id, &[]));
    let (url, leader) = (servers.url(), servers.leader());
    let line = ["lock", "kept", "--url", &url, "--ttl", "60s", "--", "sleep", "3600"];
    let mut holder = start_program(&servers.program, &line);
    let token = wait_for("the lock is held", || holder_token(&url, "kept"));
    assert!(leader_status(&servers, "feature_level") < PREVIOUS.feature_level());

    servers.program = LOCKKEEPER.into();
    for id in (1..=3).filter(|id| *id != leader).chain([leader]) {
        servers.stop(id);
        servers.start_member(id, &[]);
        let job = format!("once scheduled/{id} {} -- echo ran", distant_schedule());
        assert_eq!(stdout(&cli(LOCKKEEPER, &servers.url_of(&[id]), &job)), "ran");
        assert_eq!(leader_status(&servers, "feature_level"), PREVIOUS.feature_level());
        assert_eq!(holder_token(&url, "kept"), Some(token));
    }
    assert!(!holder.has_exited(), "the holder's command was stopped");
    cli(LOCKKEEPER, &url, &format!("cluster remove {}", base_level::LEARNER)).assert(0, &[]);
    assert_level_rises(&servers);
    replicas::assert_identical(&servers);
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

/// Clients of both versions and a ZooKeeper session hold a lock throughout. In each step, the
/// restarted server becomes the leader, so each version replicates to the other.
#[test]
fn from_a_cluster_under_load() {
    let released = PREVIOUS.binary();
    let (old, new) = (released.as_path(), Path::new(LOCKKEEPER));
    use_upgraded_embedded_server(old);
    let mut servers = start_cluster(old);
    let url = servers.url();
    let mut holders = [("old", old), ("new", new)].map(|(lock, program)| {
        let line = ["lock", lock, "--url", &url, "--ttl", "60s", "--", "sleep", "3600"];
        let holder = start_program(program, &line);
        (lock, holder, wait_for("the lock is held", || holder_token(&url, lock)))
    });
    let znode_lock = ZnodeLock::acquire((1..=3).map(|id| zookeeper_address(&servers, id)));
    let restarts = [(new, 1), (new, 2), (old, 1), (old, 2), (new, 3), (new, 2), (new, 1)];
    for (step, (program, id)) in restarts.into_iter().enumerate() {
        eprintln!("step {step}: restarting server {id} with {}", program.display());
        let workloads = Workloads::start(&servers, step);
        workloads.wait_for_progress();
        servers.stop(id);
        workloads.wait_for_progress();
        // The last old member still counts while it is down.
        assert_eq!(leader_status(&servers, "feature_level"), PREVIOUS.feature_level());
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
        assert_new_user_authenticates(&servers, id, step);
        assert_consul_locks_are_kept(&servers, id, step);
        assert_clients_share_a_schedule(&url, [old, new], step);
        let quota = format!("access quota uid:4242 --sessions 1{step} --bytes 100{step}");
        cli(program, &url, &quota).assert(0, &[]);
        cli(program, &url, &format!("once failed/{step} --keep 30d -- false")).assert(1, &[]);
        assert_attended_locks_are_kept(&servers, id, step);
        assert_clients_share_a_marked_run(&url, [old, new], step);
        replicas::assert_identical(&servers);
    }
    assert_level_rises(&servers);
    let marked = stdout(&cli(new, &url, "once mark-completed --prefix failed/ --yes"));
    assert!(marked.contains("7 of 7 interrupted keys"), "{marked}");
    cli(old, &url, "once failed/1 --keep 30d --truncated-exit-code 0 -- false").assert(0, &[]);
    cli(old, &url, "once by-old-client --keep 30d -- true").assert(0, &[]);
    znode_lock.release();
    replicas::assert_identical(&servers);
}

fn start_cluster(program: &Path) -> Cluster {
    let mut servers = prepare(program);
    servers.serves_consul = true;
    // Frequent snapshots, so that each version also starts from snapshots written by the other.
    servers.variables.insert("LOCKKEEPER_SNAPSHOT_LOG_BYTES", "64KiB".into());
    enable_records(&mut servers);
    (1..=3).for_each(|id| servers.start_member(id, &[]));
    wait_for("anonymous clients are allowed", || {
        let allow = cli(program, &servers.administrator(1), "access allow anyone admin *");
        (allow.code == Some(0)).then_some(())
    });
    let role = format!("role add {ROLE}");
    for command in [&role, "role add root", "user add root:root", "user grant-role root root"] {
        etcdctl(&servers.client_address(1), command).assert(0, &[]);
    }
    wait_for("the release's feature level", || {
        (leader_status(&servers, "feature_level") == PREVIOUS.feature_level()).then_some(())
    });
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
        let command =
            format!("once shared/{step} --input a {} -- echo {output}", distant_schedule());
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

fn assert_level_rises(servers: &Cluster) {
    wait_for("the current feature level", || {
        let supported = u64::from(FeatureLevel::SUPPORTED.get());
        (leader_status(servers, "feature_level") == supported).then_some(())
    });
    cli(LOCKKEEPER, &servers.url(), "once x --keep 30d -- true").assert(0, &[]);
    let job = format!("once scheduled {} -- true", distant_schedule());
    cli(LOCKKEEPER, &servers.url(), &job).assert(0, &[]);
}

fn leader_status(servers: &Cluster, field: &str) -> u64 {
    wait_for(field, || servers.status(servers.leader())?[field].as_u64())
}
