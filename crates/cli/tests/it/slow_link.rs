//! Tests the lock command over a link with a round-trip time of several seconds.

use std::time::Duration;

use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use serde_json::Value;

use crate::home::{Finished, Home, wait_for};

/// Runs a command under a lock with `--ttl auto`, and returns the selected TTL in milliseconds.
fn auto_ttl_ms(round_trip: Duration) -> u64 {
    let home = Home::new();
    let server = home.spawn(&["dev", "--listen", "127.0.0.1:0"]);
    let url = home.url_of(&server);
    let port = url.rsplit(':').next().unwrap().parse().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let proxy = runtime.block_on(FaultyProxy::start(port));
    proxy.delay_replies(round_trip);

    let slow_url = format!("lockkeeper://127.0.0.1:{}", proxy.port);
    let script = "touch started; until [ -e go ]; do sleep 0.02; done";
    let mut holder =
        home.spawn(&["lock", "x", "--url", &slow_url, "--ttl", "auto", "--", "sh", "-c", script]);
    wait_for("the command starts", || {
        assert!(!holder.has_exited());
        home.path("started").exists().then_some(())
    });
    let who = Finished::run(&mut home.command(&["who", "x", "--url", &url, "-o", "json"]));
    let lock: Value = serde_json::from_str(&who.stdout).unwrap();
    home.touch("go");
    holder.assert(0, &[]);
    lock["holders"][0]["ttl_ms"].as_u64().unwrap()
}

#[test]
fn client_connects_if_the_handshake_outlasts_its_first_connection_round() {
    let ttl_ms = auto_ttl_ms(Duration::from_secs(3));
    assert!(ttl_ms >= 5 * 3_000, "{ttl_ms}");
}

#[test]
fn auto_ttl_leaves_time_for_the_connection_setup() {
    // The handshake and the first query take one round trip each.
    let ttl_ms = auto_ttl_ms(Duration::from_millis(1_500));
    assert!(ttl_ms >= 4 * 3_000, "{ttl_ms}");
}
