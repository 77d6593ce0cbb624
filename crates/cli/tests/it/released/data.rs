//! Tests that locks and znodes can be read from the data directory and the backup of each release.

use std::path::Path;
use std::sync::Arc;

use lockkeeper::network::SystemNetwork;
use lockkeeper_core::FeatureLevel;
use lockkeeper_sim::workload::zookeeper::{self as zk, Znode};
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_wire::jute::{Auth, Hidden, Reply, Request};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::znodes::{SEQUENTIAL, create, session};
use super::{CLOCK_REVISION_MIN, RELEASES, cli, runtime, stdout, zookeeper_address};
use crate::home::{LOCKKEEPER, wait_for};

#[test]
fn data_directories_from_earlier_releases_load_with_their_locks_and_znodes() {
    for release in RELEASES {
        release.assert_recorded("data.txt", |program| {
            describe(release.unpack(program, "data.tar.gz"), false)
        });
    }
}

#[test]
fn restoring_a_backup_from_an_earlier_release_keeps_znodes_and_ends_sessions() {
    for release in RELEASES {
        release.assert_recorded("backup.txt", |program| {
            describe(release.restore(program, "backup"), true)
        });
    }
}

/// Starts the server and lists its holders, waiters and znodes.
fn describe(mut server: Cluster, is_restored: bool) -> Vec<String> {
    server.start(1, &[]);
    server.leader();
    let mut lines = runtime().block_on(describe_tree(zookeeper_address(&server, 1), is_restored));
    for lock in ["deploy/prod", "licences", "config", "used/1"] {
        lines.extend(describe_lock(&server, lock));
    }
    if is_restored {
        let acquire = "lock used/1 -- printenv LOCKKEEPER_TOKEN";
        let token = stdout(&cli(&server.program, &server.url_of(&[1]), acquire));
        assert!(token.parse::<u64>().expect("a fencing token") > CLOCK_REVISION_MIN);
    }
    if server.program == Path::new(LOCKKEEPER) {
        assert_is_upgraded(&server);
    }
    lines
}

fn assert_is_upgraded(server: &Cluster) {
    cli(LOCKKEEPER, &server.url_of(&[1]), "cluster once-limit 2GiB").assert(0, &[]);
    let supported = FeatureLevel::SUPPORTED.get();
    wait_for("the highest level", || {
        (server.status(1)?["feature_level"] == supported).then_some(())
    });
}

/// Describes a lock's holders and waiters, omitting the fields that depend on the current time.
fn describe_lock(server: &Cluster, lock: &str) -> Vec<String> {
    let who = cli(&server.program, &server.url_of(&[1]), &format!("who {lock} -o json"));
    let queue: Value = serde_json::from_str(&who.stdout).expect("JSON");
    let fields = ["token", "place", "session", "mode", "owner", "purpose", "since", "ttl_ms"];
    let mut lines = vec![format!("lock {lock}")];
    for list in ["holders", "waiters"] {
        for entry in queue[list].as_array().expect("a list") {
            let values = fields.map(|field| format!("{field}={}", entry[field]));
            lines.push(format!("  {list}: {}", values.join(" ")));
        }
    }
    lines
}

async fn describe_tree(address: (String, u16), is_restored: bool) -> Vec<String> {
    let tree = zk::dump_tree(Arc::new(SystemNetwork), address.clone()).await.expect("the tree");
    let mut client = session(vec![address]).await;
    let credentials = Hidden(Some(b"ann:secret"));
    let login = Request::Auth(Auth { kind: 0, scheme: Some("digest"), credentials });
    client.call(login).await.expect("a response");
    let mut lines = Vec::new();
    for (path, Znode { data, mut stat }) in tree {
        let request = Request::GetAcl(Some(&path));
        let op = request.op();
        let response = client.call(request).await.expect("a response");
        let Some(Reply::AclStat(acls, _)) = response.reply(op) else {
            panic!("cannot read the ACL of {path}: {:?}", response.header)
        };
        let acls: Vec<_> = acls.iter().map(|acl| (acl.id.scheme, acl.id.id, acl.perms)).collect();
        if is_restored && path == "/app/locks/job" {
            // The restore deleted its ephemeral children at a revision based on the current time.
            stat.pzxid = 0;
        }
        let data = match data.len() {
            0..64 => format!("\"{}\"", data.escape_ascii()),
            _ => format!("sha256:{}", hex::encode(Sha256::digest(&data))),
        };
        lines.push(format!("{path} {data} {stat:?} {acls:?}"));
    }
    lines.push(format!("next {}", create(&mut client, "/app/seq/n-", SEQUENTIAL).await));
    client.close().await;
    lines
}
