//! Tests of the ZooKeeper protocol, using raw frames.

pub(crate) mod acls;
mod bad_requests;
mod cases;
pub(crate) mod client;
mod handshake;
mod import;
mod locks;
mod long_writes;
mod members;
mod multi;
mod operators;
mod ops;
mod pipeline;
mod session_confirmation;
mod tls;
mod watches;

use client::{Zk, fresh};
use lockkeeper_server::ServerConfig;

use crate::harness::{Running, eventually};

/// Starts a server with a ZooKeeper listener.
fn start() -> Running {
    start_with(|_| {})
}

fn start_with(change: impl FnOnce(&mut ServerConfig)) -> Running {
    let server = Running::start_with(|config| {
        config.zookeeper.listen = Some("127.0.0.1:0".to_owned());
        config.zookeeper.min_session_timeout = std::time::Duration::from_millis(500);
        change(config);
    });
    connect(&server).close();
    server
}

/// Opens a session. Retries on failure, because the server closes connections until a leader is
/// known.
fn connect(server: &Running) -> Zk {
    let mut connected = None;
    eventually("a session", || {
        let mut zk = Zk::raw(server);
        let has_session = zk.handshake(&fresh()).is_some();
        connected = has_session.then_some(zk);
        has_session
    });
    connected.unwrap()
}
