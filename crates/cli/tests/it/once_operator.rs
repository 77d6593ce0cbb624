//! Tests how an operator handles a full run-once store and many interrupted keys.

use lockkeeper::views::Output;
use lockkeeper::{Begun, Client};
use lockkeeper_test_support::cluster::Cluster;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::home::{Finished, LOCKKEEPER, wait_for};

struct Store(Cluster);

impl Store {
    /// Starts a server whose run-once store is limited to 1 MiB.
    fn start() -> Self {
        let mut cluster = Cluster::new(LOCKKEEPER);
        cluster.start(1, &[]);
        let store = Self(cluster);
        wait_for("the limit is set", || {
            (store.run("cluster once-limit 1MiB").code == Some(0)).then_some(())
        });
        store
    }

    fn run(&self, command: &str) -> Finished {
        self.0.run_at(&self.0.url_of(&[1]), &command.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    fn expect(&self, command: &str, parts: &[&str]) -> String {
        let finished = self.run(command);
        finished.assert(0, &[]);
        for part in parts {
            assert!(finished.stdout.contains(part), "{part:?} is not in {finished:?}");
        }
        finished.stdout
    }

    fn json(&self, command: &str) -> Value {
        serde_json::from_str(&self.expect(&format!("{command} -o json"), &[])).unwrap()
    }

    fn count(&self, command: &str, list: &str) -> usize {
        self.json(command)[list].as_array().unwrap().len()
    }

    /// Fails jobs named `pay/WORKER/N` until the store is full.
    fn fill_with_failures(&self) {
        let work = async |client: Client, worker| {
            for number in 0.. {
                let begun = client.once(format!("pay/{worker}/{number}")).begin_record().await;
                let Ok(Begun::Now(attempt)) = begun else { return };
                let output = Output { result: Vec::new(), errors: b"gateway timeout".to_vec() };
                attempt.failed(1, output).await.unwrap();
            }
        };
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let client = Client::builder().url(self.0.url_of(&[1])).connect().await.unwrap();
            let workers = (0..8).map(|worker| work(client.clone(), worker));
            workers.collect::<JoinSet<_>>().join_all().await;
            client.close().await;
        });
    }
}

#[test]
fn store_that_is_full_of_failures_is_reported_and_resolved_in_bulk() {
    let store = Store::start();
    store.run("once pay/nightly --every 1h -- false").assert(1, &[]);
    store.expect("once report --every 1s --input report -- echo ran", &["ran"]);
    store.expect("once paid --keep forever --input paid -- echo receipt", &[]);
    assert!(!store.run("explain").stdout.contains("run-once store"));
    store.fill_with_failures();
    let failed = store.count("once ls pay/ --interrupted", "onces") - 1;
    assert!(failed > 2_500, "only {failed} failures fit");

    store.run("once new --keep forever -- true").assert(69, &["cluster once-limit", "LK-FULL"]);
    store.expect("cluster status", &["run-once store: ", "FULL: new keys are rejected"]);
    assert!(store.run("explain").stdout.contains("The run-once store is full"));
    let metrics = store.0.get(1, "/metrics").unwrap();
    assert!(metrics.contains("\nlockkeeper_once_bytes_max 1048576\n"), "{metrics}");
    store.expect("once paid --keep forever --input paid -- echo again", &["receipt"]);
    wait_for("the next run", || {
        (store.expect("once report --every 1s --input report -- echo next", &[]) == "next\n")
            .then_some(())
    });

    let first = store.count("once ls pay/0/ --interrupted", "onces");
    assert_eq!(store.count("once ls pay/ --interrupted --older-than 1h", "onces"), 0);
    store.expect("once forget --prefix pay/ --older-than 1h", &["no interrupted keys match"]);
    store.run("once mark-completed --prefix pay/0/").assert(64, &["--yes"]);
    assert_eq!(store.count("once mark-completed --prefix pay/0/ --dry-run", "selected"), first);
    let marked = store.count("once mark-completed --prefix pay/0/ --result paid --yes", "changed");
    assert_eq!(marked, first);
    assert_eq!(store.expect("once pay/0/1 --keep forever -- echo again", &[]), "paid");

    let forgotten = format!("forgotten: {0} of {0} interrupted keys", failed - first);
    store.expect("once forget --prefix pay/ --yes", &["skipping 1 recurring key", &forgotten]);
    assert_eq!(store.json("once ls pay/")["onces"][0]["key"], "pay/nightly");
    assert_eq!(store.expect("once pay/1/1 --keep forever -- echo again", &[]), "again\n");
    assert_eq!(store.expect("once pay/0/1 --keep forever -- echo again", &[]), "paid");
}

#[test]
fn limit_changes_online_and_survives_a_restart() {
    let mut store = Store::start();
    store.run("cluster once-limit 1KiB").assert(64, &["at least 1 MiB"]);
    store.expect("cluster once-limit 1TiB", &[]);
    store.expect("cluster once-limit 4GiB", &["of 4096 MiB"]);
    store.0.stop(1);
    store.0.start(1, &[]);
    store.expect("once x --keep forever --input x -- true", &[]);
    assert_eq!(store.json("cluster status")["once_store"]["bytes_max"], 4_u64 << 30);
}

#[test]
fn named_key_is_marked_only_for_its_latest_attempt() {
    let store = Store::start();
    store.run("once x --keep forever --input x -- false").assert(1, &[]);
    let token = store.json("once show x")["attempts"][0].to_string();
    store.run("once x --keep forever --input x --again -- false").assert(1, &[]);
    let stale = store.run(&format!("once mark-completed x --if-token {token} --yes"));
    assert!(stale.stderr.contains("LK-STALE-TOKEN"), "{stale:?}");
    store.expect("once mark-completed x --dry-run", &["Nothing was changed"]);
    let partial = store.run("once mark-completed typo x --yes");
    partial.assert(75, &["cannot change 1 key"]);
    assert!(partial.stdout.contains("marked as completed: 1 of 1"), "{partial:?}");
    assert!(partial.stdout.contains("typo: not changed: it has no record"), "{partial:?}");
    store.expect("once mark-completed x --yes", &["x: already completed"]);
    assert_eq!(
        store.expect("once x --keep forever --input x --truncated-exit-code 0 -- echo again", &[]),
        ""
    );
}

#[test]
fn dry_run_prints_a_cutoff_that_excludes_later_failures() {
    let store = Store::start();
    store.run("once pay/old --keep forever -- false").assert(1, &[]);
    let plan = wait_for("the key is old enough", || {
        let plan = store.expect("once forget --prefix pay/ --older-than 1s --dry-run", &[]);
        Some(plan.split_once("Use --before ")?.1.lines().next()?.trim_end_matches('.').to_owned())
    });
    store.run("once pay/new --keep forever -- false").assert(1, &[]);
    let forgotten = store.json(&format!("once forget --prefix pay/ --before {plan} --yes"));
    assert_eq!(forgotten["changed"], json!(["pay/old"]));

    store.expect("once pay/done --keep forever -- true", &[]);
    store.run("once forget pay/new pay/done --yes").assert(64, &["--interrupted"]);
    let forgotten = store.json("once forget --interrupted pay/new pay/done --yes");
    assert_eq!(forgotten["changed"], json!(["pay/new"]));
}

#[test]
fn key_that_was_retried_after_it_was_listed_is_left_unchanged() {
    let (store, home) = (Store::start(), crate::home::Home::new());
    for action in ["forget", "mark-completed"] {
        for form in ["file", "before"] {
            let [kept, listed] = ["a", "b"].map(|it| format!("{action}/{form}/{it}"));
            for key in [&kept, &listed] {
                store.run(&format!("once {key} --keep forever -- false")).assert(1, &[]);
            }
            let list = store.expect(&format!("once ls {action}/{form}/ --tokens"), &[]);
            let list = format!("\u{feff}{}\r\n", list.replace('\n', "\r\n"));
            std::fs::write(home.path("list"), &list).unwrap();
            let keys = match form {
                "file" => format!("--keys-from {}", home.path("list").display()),
                _ => format!("{listed} {kept} --before {}", jiff::Timestamp::now()),
            };
            store.run(&format!("once retry {kept} -- false")).assert(1, &[]);
            let resolved = store.run(&format!("once {action} --yes -o json {keys}"));
            resolved.assert(75, &[]);
            let expected = json!({ "selected": [listed], "changed": [listed], "rejected": [kept] });
            assert_eq!(serde_json::from_str::<Value>(&resolved.stdout).unwrap(), expected);
            store.run(&format!("once {kept} --keep forever -- false")).assert(65, &[]);
        }
    }
}

#[test]
fn faketime_old_keys_are_selected_by_cluster_time_and_retention() {
    let store = Store::start();
    store.expect("once pay/kept --keep 90d -- true", &[]);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::builder().url(store.0.url_of(&[1])).connect().await.unwrap();
        let Ok(Begun::Now(attempt)) = client.once("pay/default").begin_record().await else {
            panic!("the key is not new");
        };
        attempt.done_with_command_output(Output::default()).await.unwrap();
        client.close().await;
    });
    let forget = "once forget --completed --prefix pay/ --yes --older-than";

    let home = crate::home::Home::new();
    let mut fast = home.command(&Vec::from_iter(forget.split(' ').chain(["30d"])));
    fast.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1");
    fast.envs([("FAKETIME", "+31d"), ("DONT_FAKE_MONOTONIC", "1")]);
    let fast = Finished::run(fast.args(["--url", &store.0.url_of(&[1])]));
    assert_eq!(fast.stdout, "no completed keys match\n", "{fast:?}");

    assert_eq!(store.json(&format!("{forget} 0s"))["changed"], json!(["pay/default"]));
}

#[test]
fn check_fails_for_a_filling_store_until_old_keys_are_forgotten() {
    let store = Store::start();
    store.expect("once kept --keep forever -- true", &[]);
    store.expect("once pay/hourly --every 1h -- true", &[]);
    for key in 0..27 {
        store.expect("once check --all", &[]);
        store.expect(&format!("once pay/{key} --keep forever -- head -c 31000 /dev/zero"), &[]);
    }
    store.run("once check --all").assert(65, &["80%", "once forget --completed", "--keep"]);
    store.run("once pay/failed --keep forever -- false").assert(1, &[]);

    store
        .run("once forget --completed --prefix pay/ --older-than 0s --yes")
        .assert(0, &["skipping 27 keys", "--ignore-retention"]);
    let forget = "once forget --completed --ignore-retention --prefix pay/";
    store.run(&format!("{forget} --yes")).assert(64, &["--older-than"]);
    store.expect(&format!("{forget} --older-than 1h --yes"), &["no completed keys match"]);
    store.expect(&format!("{forget} --older-than 0s --dry-run"), &["27 completed keys will be"]);
    store.expect(&format!("{forget} --older-than 0s --yes"), &["27 of 27"]);
    let left = store.json("once ls --all");
    let left = Vec::from_iter(left["onces"].as_array().unwrap().iter().map(|it| &it["key"]));
    assert_eq!(left, ["kept", "pay/failed", "pay/hourly"]);
    store.expect("once check --all kept", &[]);
}
