//! Runs the conformance tests on three etcd or ZooKeeper servers instead of Lockkeeper servers, if
//! `CONFORMANCE_BACKEND` names one of them.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::proxy::Endpoint;
use crate::servers::{INITIAL_SERVERS, health, listener, peer_listener};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    Etcd,
    ZooKeeper,
}

pub(crate) fn selected() -> Option<Backend> {
    match &*std::env::var("CONFORMANCE_BACKEND").ok()? {
        "etcd" => Some(Backend::Etcd),
        "zookeeper" => Some(Backend::ZooKeeper),
        other => panic!("unknown CONFORMANCE_BACKEND {other:?}"),
    }
}

/// Returns the URL scheme of the servers.
pub(crate) fn scheme() -> &'static str {
    match selected() {
        None => "lockkeeper",
        Some(Backend::Etcd) => "etcd",
        Some(Backend::ZooKeeper) => "zookeeper",
    }
}

impl Backend {
    /// Returns the command that runs one server.
    pub(crate) fn command(self, id: Endpoint, data: &Path) -> Command {
        let (client, peer) = (listener(id), peer_listener(id));
        let members = |member: fn(Endpoint, SocketAddr) -> String| {
            INITIAL_SERVERS.map(|id| member(id, peer_listener(id)))
        };
        if self == Self::Etcd {
            let mut etcd = Command::new("etcd");
            let cluster = members(|id, peer| format!("{id}=http://{peer}")).join(",");
            etcd.arg(format!("--name={id}")).arg(format!("--initial-cluster={cluster}"));
            for flag in ["listen-client", "advertise-client"] {
                etcd.arg(format!("--{flag}-urls=http://{client}"));
            }
            for flag in ["listen-peer", "initial-advertise-peer"] {
                etcd.arg(format!("--{flag}-urls=http://{peer}"));
            }
            etcd.arg("--data-dir").arg(data);
            return etcd;
        }
        let script = "../../compat/zookeeper/servers/zookeeper.sh";
        let mut server = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join(script));
        let peers = members(|id, peer| format!("server.{id}={peer}:{}", peer.port() + 1));
        let (host, port) = (client.ip(), client.port());
        // The tests use a TTL that they do not outlast.
        let lines =
            format!("clientPortAddress={host}\nclientPort={port}\nmaxSessionTimeout=120000");
        server.env("SRV_ID", id.to_string()).env("SRV_DIR", data);
        server.env("SRV_PEERS", peers.join("\n")).env("SRV_CFG", lines);
        server
    }

    pub(crate) async fn is_leader(self, id: Endpoint) -> bool {
        let query = async {
            if self == Self::Etcd {
                return Some(health(id, "/metrics").await.contains("\netcd_server_is_leader 1"));
            }
            let mut stream = TcpStream::connect(listener(id)).await.ok()?;
            let mut status = String::new();
            stream.write_all(b"srvr").await.ok()?;
            stream.read_to_string(&mut status).await.ok()?;
            Some(status.contains("Mode: leader"))
        };
        timeout(Duration::from_secs(2), query).await == Ok(Some(true))
    }
}
