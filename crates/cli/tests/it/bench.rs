//! Checks that `bench` reports its metrics and no errors. These tests do not measure performance.

use std::process::{Command, Stdio};

use lockkeeper_test_support::cluster::Cluster;
use serde_json::Value;

use crate::home::LOCKKEEPER;

/// Runs a workload repeatedly, each time for longer, until all results named in `figures` are
/// positive. A stalled machine may complete no operations in a short run.
fn bench(servers: &Cluster, arguments: &[&str], figures: &[&str]) -> Value {
    let has = |report: &Value, figure: &str| report[figure].as_f64().is_some_and(|it| it > 0.0);
    let mut report = Value::Null;
    for duration in ["300ms", "3s", "20s"] {
        report = bench_for(duration, servers, arguments);
        if figures.iter().all(|figure| has(&report, figure)) {
            break;
        }
    }
    for figure in figures {
        assert!(has(&report, figure), "{figure}: {report}");
    }
    report
}

fn bench_for(duration: &str, servers: &Cluster, arguments: &[&str]) -> Value {
    let pids: Vec<_> = (1..=3).map(|id| servers.pid(id).to_string()).collect();
    let output = Command::new(LOCKKEEPER)
        .arg("bench")
        .args(arguments)
        .args(["--workers", "4", "--sessions", "2", "--duration", duration, "--warm-up", "100ms"])
        .args(["--locks", "200", "--pids", &pids.join(","), "--url", &servers.url(), "-o", "json"])
        .stdin(Stdio::null())
        .output()
        .expect("the program runs");
    let stderr_text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {stderr_text}");
    let report: Value = serde_json::from_slice(&output.stdout).expect("one JSON object");
    assert_eq!(report["workload"], arguments[0]);
    assert_eq!(report["errors"], 0, "{report}");
    report
}

#[test]
fn every_bench_workload_reports_its_metrics() {
    let servers = Cluster::of_three(LOCKKEEPER);
    let rates = ["pairs_per_s", "p50_ms", "p99_ms", "p999_ms", "server_cpu_us_per_op"];
    bench(&servers, &["uncontended"], &rates);
    assert_eq!(bench(&servers, &["contended"], &rates)["fifo_inversions"], 0);
    assert_eq!(bench(&servers, &["paced", "--rate", "100"], &["p99_ms"])["pairs"], 30);
    bench(&servers, &["once"], &["jobs_per_s", "p99_ms"]);
    assert_eq!(bench(&servers, &["hold"], &[])["locks"], 200);
    assert_eq!(bench(&servers, &["idle"], &[])["lost"], 0);
    let times = ["calm_p50_ms", "ending_p99_ms", "waiters_ending_p99_ms", "flood_p99_ms"];
    bench(&servers, &["overload"], &times);
    let leader = servers.pid(servers.leader()).to_string();
    // Run only once, because this workload kills a server.
    let report = bench_for("300ms", &servers, &["failover", "--kill", &leader]);
    assert_eq!(
        (&report["held"], &report["kept"]),
        (&Value::from(200), &Value::from(200)),
        "{report}"
    );
    assert!(report["longest_gap_ms"].as_f64().is_some_and(|gap| gap > 0.0), "{report}");
    assert!(report["longest_cycle_ms"].as_f64().is_some_and(|time| time > 0.0), "{report}");
}
