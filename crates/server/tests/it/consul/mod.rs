//! The Consul API. `crates/cli/tests/backends/consul_api` compares its responses with Consul's.

mod bad_requests;
mod blocking;
mod cluster;
mod sessions;

use std::time::Duration;

use lockkeeper_server::ServerConfig;
use lockkeeper_test_support::consul::Client;

use crate::harness::{Running, eventually};

fn enable(config: &mut ServerConfig) {
    config.consul.listen = Some("127.0.0.1:0".to_owned());
    config.consul.session_ttl_min = Duration::from_millis(100);
}

fn connect(server: &Running) -> Client {
    Client::connect(server.consul.unwrap())
}

/// Connects to a server once it accepts writes.
fn connect_when_ready(server: &Running) -> Client {
    let mut client = connect(server);
    eventually("the server accepts writes", || client.call("DELETE", "kv/ready", "").status == 200);
    client
}

fn start() -> (Running, Client) {
    let server = Running::start_with(enable);
    let client = connect_when_ready(&server);
    (server, client)
}
