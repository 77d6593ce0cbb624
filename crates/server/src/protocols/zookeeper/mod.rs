//! The ZooKeeper protocol front end.
//!
//! A ZooKeeper session is a state machine session, the znode tree is part of the state machine, and
//! a zxid is a revision. This module keeps only per-connection state: watches, authenticated
//! identities and pending requests.
//!
//! # Guarantees
//!
//! - A connection's replies are sent in request order, and a notification precedes any reply that
//!   reflects the change.
//! - If the outcome of a request is unknown, the connection is closed instead of sending a reply.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use axum::Router;
use bytes::BytesMut;
use lockkeeper_node::{BoxFuture, Clock, NodeHandle, Random, Sink};
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::auth::identity::Identity;
use crate::auth::{AccessLog, Enforcement};
use crate::config::listeners::Service;
use crate::config::zookeeper::ZooKeeperSettings;
use crate::frontend::{Connection, Context, Frontend, Protocol};
use crate::net::client_memory::ClientMemory;
use crate::net::limits::ZOOKEEPER_FRAME_BYTES_MAX;
use crate::net::socket::Stream;
use crate::scans::ScanQueue;

mod admin;
pub(crate) mod auth;
mod connection;
mod import;
mod maintenance;
mod requests;
mod watch_table;

use admin::admin_server;
use admin::metrics::{Counters, ZooKeeperMetrics};
use admin::stats::StatsSource;
use admin::stats_source::ServerInfo;
use connection::traffic::Latency;
pub use import::{ImportError, Imported, import};
use watch_table::WatchTable;

/// The ZooKeeper protocol's entry in [`PROTOCOLS`](crate::protocols::PROTOCOLS).
pub(crate) const PROTOCOL: Protocol = Protocol { service: Some(Service::ZooKeeper), start };

fn start(context: &Context<'_>) -> Arc<dyn Frontend> {
    let Context { config, node, clock, random, metrics, access_log, addresses, .. } = context;
    let zookeeper = ZooKeeper::with_memory(
        (*node).clone(),
        config.zookeeper.clone(),
        Arc::clone(clock),
        Arc::clone(random),
        Arc::clone(&metrics.memory),
        (config.enforcement(), Arc::clone(access_log)),
    );
    zookeeper.set_server_info(ServerInfo {
        client_address: addresses.tcp("zookeeper_listen"),
        secure_client_port: addresses.tcp("zookeeper_tls_listen").map(|address| address.port()),
        data_dir: config.node.data_dir.display().to_string(),
        peer_timeout: config.node.timers.peer_timeout(),
        tls_handshakes: Arc::clone(context.tls_handshakes),
    });
    Arc::new(zookeeper)
}

/// The ZooKeeper protocol front end. It serves connections that a listener has accepted.
///
/// Cloning is cheap.
#[derive(Clone)]
pub struct ZooKeeper {
    shared: Arc<Shared>,
    /// Dropped together with the last clone of the front end. The node's thread never drops it.
    _registration: Arc<Registration>,
}

/// The watch table's subscription to node events. The table and the node reference each other, so
/// the subscription must be cancelled explicitly when the last clone of the front end is dropped.
struct Registration {
    node: NodeHandle,
    watch_sink: Arc<dyn Sink>,
}

/// State shared by all connections.
struct Shared {
    node: NodeHandle,
    settings: ZooKeeperSettings,
    clock: Arc<dyn Clock>,
    random: Arc<dyn Random>,
    watch_table: Arc<WatchTable>,
    /// The watch table, as the sink to which the node delivers events.
    watch_sink: Arc<dyn Sink>,
    /// Whether the server has no quorum and serves only read-only clients.
    is_read_only: AtomicBool,
    stopping: watch::Sender<bool>,
    memory: Arc<ClientMemory>,
    scans: ScanQueue,
    /// The queue for reads with large replies.
    long_reads: ScanQueue,
    /// The queue for `mntr`, which counts the open files but must not wait for long scans.
    monitors: ScanQueue,
    /// Latency statistics for all requests.
    latency: Mutex<Latency>,
    counters: Arc<Counters>,
    started: Instant,
    /// When the server last warned about a client whose zxid is ahead of the cluster's.
    ahead_logged: Mutex<Option<Instant>>,
    /// How the access rules are enforced.
    enforcement: Enforcement,
    access_log: Arc<AccessLog>,
    /// A mutex that is held while a long write is being proposed, so that only one long write runs
    /// at a time.
    long_write: tokio::sync::Mutex<()>,
    /// Addresses and data directory, set once the server has started.
    server_info: OnceLock<ServerInfo>,
}

/// A ZooKeeper client's address and transport-level identities.
#[derive(Clone, Debug)]
pub struct Client {
    /// The remote address.
    pub address: SocketAddr,
    /// Identities that the transport has authenticated.
    pub ids: Vec<Identity>,
}

impl ZooKeeper {
    /// Creates the front end of a node. Must be called on the node's runtime, with the clock and
    /// the random source of the node's environment.
    #[must_use]
    pub fn new(
        node: NodeHandle,
        settings: ZooKeeperSettings,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Random>,
    ) -> Self {
        let unchecked = (Enforcement::Off, Arc::default());
        Self::with_memory(node, settings, clock, random, Arc::default(), unchecked)
    }

    /// Creates the front end with a memory limit that it shares with other front ends.
    pub(crate) fn with_memory(
        node: NodeHandle,
        mut settings: ZooKeeperSettings,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Random>,
        memory: Arc<ClientMemory>,
        (enforcement, access_log): (Enforcement, Arc<AccessLog>),
    ) -> Self {
        settings.max_buffer = settings.max_buffer.min(ZOOKEEPER_FRAME_BYTES_MAX);
        let counters = Arc::new(Counters::default());
        let watch_table = Arc::new(WatchTable::new(Arc::clone(&counters), Arc::clone(&memory)));
        let watch_sink: Arc<dyn Sink> = watch_table.clone();
        let shared = Arc::new(Shared {
            node,
            settings,
            clock,
            random,
            watch_table,
            watch_sink,
            is_read_only: AtomicBool::new(false),
            stopping: watch::Sender::new(false),
            memory,
            scans: ScanQueue::default(),
            long_reads: ScanQueue::default(),
            monitors: ScanQueue::default(),
            latency: Mutex::default(),
            counters,
            started: Instant::now(),
            ahead_logged: Mutex::default(),
            enforcement,
            access_log,
            long_write: tokio::sync::Mutex::default(),
            server_info: OnceLock::new(),
        });
        tokio::spawn(maintenance::watch_quorum(Arc::downgrade(&shared), shared.node.readiness()));
        tokio::spawn(maintenance::delete_expired_nodes(Arc::downgrade(&shared)));
        let registration =
            Registration { node: shared.node.clone(), watch_sink: Arc::clone(&shared.watch_sink) };
        Self { shared, _registration: Arc::new(registration) }
    }

    /// Serves a client connection. Dropping the future closes the connection.
    pub async fn serve<S>(&self, stream: S, client: Client)
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        connection::serve(&self.shared, stream, client, false).await;
    }

    /// Sets the addresses and data directory reported to operators. A server with a ZooKeeper
    /// listener also publishes its advertised address in the member list.
    fn set_server_info(&self, server_info: ServerInfo) {
        if server_info.client_address.is_some() || server_info.secure_client_port.is_some() {
            let ZooKeeperSettings { advertise, reconfig, .. } = &self.shared.settings;
            self.shared.node.keep_listed(advertise.clone(), *reconfig);
        }
        // Set only once.
        let _ = self.shared.server_info.set(server_info);
    }

    /// Returns the source of the statistics that are reported to operators.
    fn source(&self) -> Arc<dyn StatsSource> {
        Arc::clone(&self.shared) as Arc<dyn StatsSource>
    }

    /// Closes all connections, so that clients reconnect to another server.
    pub fn stop(&self) {
        self.shared.stopping.send_replace(true);
    }
}

impl Frontend for ZooKeeper {
    fn serve(self: Arc<Self>, connection: Connection) -> BoxFuture<'static, ()> {
        let Connection { stream, address, identities, .. } = connection;
        Box::pin(async move {
            let Some(address) = address else { return };
            let is_secure = matches!(stream, Stream::Tls(_));
            let client = Client { address, ids: identities };
            connection::serve(&self.shared, stream, client, is_secure).await;
        })
    }

    fn stop(&self) {
        Self::stop(self);
    }

    /// Encodes a rejection message if the client sent a four-letter command, because the output of
    /// those commands is human-readable. Other clients get no message.
    fn rejection(&self, reason: &str, input: &[u8]) -> BytesMut {
        match input.first() {
            Some(b'a'..=b'z') => BytesMut::from(&*format!("{reason}\n")),
            _ => BytesMut::new(),
        }
    }

    fn metrics(&self) -> Option<Box<dyn Collector>> {
        let counters = Arc::clone(&self.shared.counters);
        Some(Box::new(ZooKeeperMetrics::new(counters, self.source())))
    }

    fn http_pages(&self) -> Router {
        admin_server::pages(self.source())
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.node.detach(&self.watch_sink);
    }
}

impl std::fmt::Debug for ZooKeeper {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ZooKeeper")
    }
}
