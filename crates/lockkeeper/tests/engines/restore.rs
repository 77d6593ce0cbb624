//! Follows the manual's restore procedure for each backend, and checks the fencing tokens.

use std::process::Command;
use std::time::Duration;

use lockkeeper::{Begun, Client};
use lockkeeper_test_support::wait::soon;
use lockkeeper_test_support::zookeeper::ZooKeeper;
use serde_json::json;

use crate::consul_server::Consul;
use crate::etcd_cluster::Etcd;

async fn connect(url: &str) -> Client {
    soon("a client", Client::builder().url(url).ttl(Duration::from_secs(10)).connect())
        .await
        .unwrap()
}

/// Acquires and releases a lock `count` times, and returns the last fencing token.
async fn last_token(url: &str, count: usize) -> u64 {
    let (client, mut token) = (connect(url).await, 0);
    for _ in 0..count {
        let guard = soon("a lock", client.lock("x").acquire()).await.unwrap();
        token = guard.token();
        guard.release().await.unwrap();
    }
    client.close().await;
    token
}

/// Runs a run-once job, and returns whether it was executed rather than replayed.
async fn run_job(url: &str, key: &str) -> bool {
    let client = connect(url).await;
    let begun =
        soon("a decision", client.once(key).keep(Duration::MAX).begin::<u8>()).await.unwrap();
    let Begun::Now(attempt) = begun else { return false };
    attempt.done(&1).await.unwrap();
    true
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_tokens_increase_after_a_restore_only_with_a_revision_bump() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let old = Etcd::start(1, &[], &[]).await;
    let url = old.urls(0).all;
    assert!(run_job(&url, "before").await);
    run(&mut old.etcdctl(&["snapshot", "save", &path("backup")]));
    assert!(run_job(&url, "after").await);
    let last = last_token(&url, 20).await;
    drop(old);

    for (name, flags) in
        [("plain", &[][..]), ("bumped", &["--bump-revision=1000", "--mark-compacted"])]
    {
        let restore = ["snapshot", "restore", &path("backup"), "--data-dir", &path(name)];
        run(Command::new("etcdutl").args(restore).args(flags));
        // The last `--data-dir` flag takes precedence.
        let new = Etcd::start(1, &["--data-dir".to_owned(), path(name)], &[]).await;
        let url = new.urls(0).all;
        let token = last_token(&url, 1).await;
        assert_eq!(token > last, name == "bumped", "{name}: {token} after {last}");
        assert!(!run_job(&url, "before").await, "{name}: the backup contains this record");
        assert!(run_job(&url, "after").await, "{name}: the backup lacks this record");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consul_tokens_increase_after_a_restore_only_in_the_same_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup").display().to_string();
    let old = Consul::start(json!({})).await;
    run(&mut old.cli(&["snapshot", "save", &backup]));
    let last = last_token(&old.url(), 50).await;

    run(&mut old.cli(&["snapshot", "restore", &backup]));
    let token = last_token(&old.url(), 1).await;
    assert!(token > last, "{token} after {last}");

    let new = Consul::start(json!({})).await;
    run(&mut new.cli(&["snapshot", "restore", &backup]));
    let token = last_token(&new.url(), 1).await;
    assert!(token < last, "{token} after {last}");
}

#[tokio::test(flavor = "multi_thread")]
async fn zookeeper_tokens_continue_from_the_backup_after_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let ttl_nodes = "-Dzookeeper.extendedTypesEnabled=true";
    // The last `dataDir` line takes precedence.
    let start = |name: &str| ZooKeeper::start(&format!("dataDir={}", path(name)), ttl_nodes);
    let old = start("data");
    assert!(run_job(&old.url(), "before").await);
    let backed_up = last_token(&old.url(), 1).await;
    run(Command::new("cp").args(["-r", &path("data"), &path("backup")]));
    assert!(run_job(&old.url(), "after").await);
    let last = last_token(&old.url(), 20).await;
    drop(old);

    let new = start("backup");
    let token = last_token(&new.url(), 1).await;
    assert!(backed_up < token && token < last, "{token} after {backed_up} and {last}");
    assert!(!run_job(&new.url(), "before").await, "the backup contains this record");
    assert!(run_job(&new.url(), "after").await, "the backup lacks this record");
}
