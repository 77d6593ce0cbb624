//! Tests the metrics of jobs and backups on a real server.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use lockkeeper::views::Output;
use lockkeeper::{Begun, Client};
use lockkeeper_api::text::rfc3339;
use lockkeeper_test_support::cluster::Cluster;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

const LAST_SUCCESS: &str = r#"job_last_success_timestamp_seconds{key="sync"}"#;
const LAST_DURATION: &str = r#"job_last_duration_seconds{key="sync"}"#;
const NEXT_RUN: &str = r#"job_next_run_timestamp_seconds{key="sync"}"#;

/// Starts a server, and scrapes it until it counts runs.
fn start_server() -> Cluster {
    let mut server = Cluster::new(LOCKKEEPER);
    server.start(1, &[]);
    wait_for_value(&server, "job_metrics_stale", 0.0);
    server
}

fn run(server: &Cluster, line: &str) -> Finished {
    server.run(&Vec::from_iter(line.split(' ')))
}

fn value(metrics: &str, series: &str) -> Option<f64> {
    let start = format!("lockkeeper_{series} ");
    metrics.lines().find_map(|line| line.strip_prefix(&start)?.parse().ok())
}

/// Returns the first scrape in which `series` has the value `expected`.
fn wait_for_value(server: &Cluster, series: &str, expected: f64) -> String {
    wait_for(&format!("{series} is {expected}"), || {
        server.get(1, "/metrics").filter(|metrics| value(metrics, series) == Some(expected))
    })
}

fn runs(outcome: &str) -> String {
    format!(r#"job_runs_total{{key="sync",outcome="{outcome}"}}"#)
}

fn now_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

#[test]
fn recurring_job_exports_its_times_and_counts_each_run_once() {
    let server = start_server();
    let before = now_seconds();

    // The second call is not due, so it runs nothing.
    for _ in 0..2 {
        run(&server, "once sync --every 1h -- sleep 0.1").assert(0, &[]);
    }
    let metrics = wait_for_value(&server, &runs("completed"), 1.0);
    let time = |series| value(&metrics, series).unwrap();
    assert!((before..now_seconds()).contains(&time(LAST_SUCCESS)), "{metrics}");
    assert!((0.09..now_seconds() - before).contains(&time(LAST_DURATION)), "{metrics}");
    assert!((before - 1.0..now_seconds()).contains(&(time(NEXT_RUN) - 3_600.0)), "{metrics}");

    // The job revokes its own lock, so that it ends without an outcome.
    let revoke = r#""$0" unlock sync --now --yes --if-token "$LOCKKEEPER_TOKEN" && exec sleep 60"#;
    let forced = ["once", "sync", "--every", "1h", "--force", "--", "sh", "-c", revoke, LOCKKEEPER];
    let lost = server.run(&forced);
    assert_ne!(lost.code, Some(0), "{lost:?}");
    let metrics = wait_for_value(&server, &runs("interrupted"), 1.0);
    assert_eq!(value(&metrics, &runs("completed")), Some(1.0));
    assert_eq!(value(&metrics, &runs("failed")), Some(0.0));

    run(&server, "once forget sync --yes").assert(0, &[]);
    wait_for("the series end", || server.get(1, "/metrics").filter(|it| !it.contains("key=\"")));
}

#[test]
fn paused_job_is_healthy_and_every_view_names_its_next_run() {
    const PAUSED: &str = r#"job_paused{key="sync"}"#;
    let server = start_server();
    let schedule = ["once", "set-schedule", "sync", "--schedule", "0 3 * * *", "--tz", "UTC"];
    server.run(&schedule).assert(0, &[]);
    wait_for_value(&server, PAUSED, 0.0);

    let midnight_ms = (now_seconds() as u64 / 86_400 + 3) * 86_400_000;
    let next_ms = midnight_ms + 3 * 3_600_000;
    let [until, next] = [midnight_ms, next_ms].map(rfc3339);
    run(&server, &format!("once pause sync --until {until} --reason \x1b[2Jaudit")).assert(0, &[]);

    let metrics = wait_for_value(&server, PAUSED, 1.0);
    assert_eq!(value(&metrics, NEXT_RUN), Some((next_ms / 1_000) as f64));
    assert!(!metrics.contains("lockkeeper_job_problems{"), "{metrics}");

    let stdout = |line| {
        let finished = run(&server, line);
        assert_eq!(finished.code, Some(0), "{finished:?}");
        finished.stdout
    };
    for line in ["once check sync", "once ls", "once show sync", "explain sync"] {
        assert!(stdout(line).contains(&format!("paused until {until}")), "{line}");
    }
    assert!(stdout("explain sync").contains(&format!("the next run is due at {next}")));
    let shown = stdout("once show sync");
    assert!(shown.contains(&format!("{} 03:00 UTC", &next[..10])), "{shown}");
    assert!(shown.contains(r"00:00 UTC (\u{1b}[2Jaudit)"), "{shown}");

    let job: Value = serde_json::from_str(&stdout("once show sync -o json")).unwrap();
    assert_eq!(job["is_paused"], true);
    assert_eq!(job["schedule"]["next"], next);
    assert_eq!(job["pauses"][0]["until"], until);
    assert_eq!(job["pauses"][0]["reason"], "\x1b[2Jaudit");
    assert_eq!(job["summary"], format!("registered, paused until {until}"));

    run(&server, "once resume sync").assert(0, &[]);
    wait_for_value(&server, PAUSED, 0.0);
    assert!(!stdout("once show sync").contains("pause"));
}

#[test]
fn last_success_outlasts_the_history_and_a_restart_that_resets_the_counters() {
    let mut server = start_server();
    run(&server, "once sync --every 1s -- true").assert(0, &[]);
    let succeeded = value(&wait_for_value(&server, &runs("completed"), 1.0), LAST_SUCCESS);
    assert!(succeeded.is_some());

    wait_for("a failed run", || {
        (run(&server, "once sync --every 1s -- false").code == Some(1)).then_some(())
    });
    for _ in 0..20 {
        run(&server, "once sync --every 1d --again -- false").assert(1, &[]);
    }
    let failing = wait_for_value(&server, &runs("failed"), 21.0);
    assert_eq!(value(&failing, LAST_SUCCESS), succeeded);

    server.kill(1);
    server.respawn(1);
    let restarted = wait_for_value(&server, "job_metrics_stale", 0.0);
    assert_eq!(value(&restarted, &runs("failed")), Some(0.0));
    assert_eq!(value(&restarted, r#"job_problems{key="sync",cause="interrupted"}"#), Some(1.0));
    for series in [LAST_SUCCESS, LAST_DURATION, NEXT_RUN] {
        assert_eq!(value(&restarted, series), value(&failing, series), "{series}");
    }
}

#[test]
fn failed_one_time_keys_share_a_series_and_displace_no_recurring_job() {
    let server = start_server();
    run(&server, "once pay/nightly --every 1d -- false").assert(1, &[]);
    run(&server, "once request-7 --keep 1d -- false").assert(1, &[]);

    let fail = async |client: Client, number| {
        let begun = client.once(format!("pay/order-{number}")).begin_record().await.unwrap();
        let Begun::Now(attempt) = begun else { panic!("order {number} did not start") };
        attempt.failed(1, Output::default()).await.unwrap();
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::builder().url(server.url()).connect().await.unwrap();
        let orders = (0..150).map(|number| fail(client.clone(), number));
        orders.collect::<JoinSet<_>>().join_all().await;
        client.close().await;
    });

    let payments = r#"job_problems{prefix="pay/",cause="interrupted"}"#;
    let metrics = wait_for_value(&server, payments, 150.0);
    let series = metrics.lines().filter_map(|line| line.strip_prefix("lockkeeper_job_problems"));
    let expected = [
        r#"{key="pay/nightly",cause="interrupted"} 1"#,
        r#"{prefix="*",cause="interrupted"} 1"#,
        r#"{prefix="pay/",cause="interrupted"} 150"#,
    ];
    assert_eq!(Vec::from_iter(series), expected);
    assert!(!metrics.contains("order-"), "{metrics}");
}

#[test]
fn scraper_sees_a_healthy_job_only_if_it_may_read_it() {
    let home = Home::new();
    Finished::run(&mut home.command(&["cert", "new", "cluster.pem"])).assert(0, &[]);
    let mut server = Cluster::new(LOCKKEEPER);
    server.start(1, &["--tls", &home.path("cluster.pem").display().to_string()]);
    server.wait_for_readyz(1, "200 OK");
    let admin =
        |line: &str| server.run_at(&server.administrator(1), &Vec::from_iter(line.split(' ')));
    admin("once a/healthy --every 1d -- true").assert(0, &[]);
    admin("once b/healthy --every 1d -- true").assert(0, &[]);
    admin("once b/failed --every 1d -- false").assert(1, &[]);

    let url = admin("access token monitor read @metrics").stdout;
    let token = url.split(['/', '@']).find(|part| part.starts_with("lk1_")).unwrap();
    let header = format!("Authorization: Bearer {token}");
    let endpoint = format!("http://{}/metrics", server.client_address(1));
    let visible = || {
        let metrics = wait_for("a scan", || {
            let scrape =
                Finished::run(Command::new("curl").args(["-sS", "-H", &header, &endpoint]));
            Some(scrape.stdout).filter(|it| value(it, "job_metrics_stale") == Some(0.0))
        });
        ["a/healthy", "b/healthy", "b/failed"].map(|key| metrics.matches(key).count())
    };

    assert_eq!(visible(), [0, 0, 1]);
    admin("access allow monitor read a").assert(0, &[]);
    assert_eq!(visible(), [7, 0, 1]);
}

#[test]
fn last_backup_time_is_zero_until_a_backup_is_sent() {
    const SERIES: &str = "last_backup_timestamp_seconds";
    let server = start_server();
    wait_for_value(&server, SERIES, 0.0);

    let before = now_seconds();
    let file = server.directory().join("backup").display().to_string();
    server.run(&["cluster", "snapshot", &file]).assert(0, &[]);

    let sent = value(&server.get(1, "/metrics").unwrap(), SERIES).unwrap();
    assert!((before - 1.0..now_seconds()).contains(&sent), "{sent}");
}
