//! The front end for the etcd v3 API (`docs/reference/etcd-api.md`).
//!
//! Each call runs as a task of its connection. A write goes through the log as one command. A read
//! uses a cheap copy of the key space, taken after a linearizable read. Leases are sessions and
//! watches follow the key history, so the front end stores no lease or event data.
//!
//! # Guarantees
//!
//! - A response is sent only after its command has committed. Errors use etcd's messages and codes.
//! - An active watcher receives every change to its keys exactly once, in order.
//! - Open calls, received requests and unread responses count toward `client_bytes_max`. When
//!   memory is short, calls whose clients have stopped reading are ended.

use std::io::Cursor;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures_util::future::join4;
use hyper::service::Service;
use hyper::{Request, Response};
use hyper_util::service::TowerToHyperService;
use lockkeeper_core::{Command, KeyServer, Reply};
use lockkeeper_node::{BoxFuture, ClientConnection, Clock, NodeConfig, NodeHandle, Random};
use lockkeeper_wire::etcd as wire;
use prometheus_client::collector::Collector;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::Semaphore;

use crate::auth::identity::Identity;
use crate::auth::{ADDRESS_SCHEME, AccessLog, Enforcement};
use crate::config::etcd::EtcdSettings;
use crate::frontend::{Connection, Context, Frontend, Protocol};
use crate::http::host_names::HostNames;
use crate::http::{Client, TimeoutExemptions, http2};
use crate::net::call_memory::ConnectionMemory;
use crate::net::client_memory::ClientMemory;
use crate::scans::SizedQueues;
use crate::telemetry::last_backup::LastBackup;

mod auth;
mod convert;
mod errors;
pub(crate) mod import;
mod key_space;
mod metrics;
mod profile;
mod retention;
mod services;
pub(crate) mod transport;
mod watch;
mod writes;

use auth::tokens::Tokens;
use metrics::{EtcdMetrics, ResponseCounts};
use services::maintenance;
use transport::call::{Call, Peer};
pub use transport::methods::ETCD_METHODS;
use transport::{gateway, methods};
use watch::wakeups::Wakeups;

/// The etcd API's entry in [`PROTOCOLS`](crate::protocols::PROTOCOLS).
pub(crate) const PROTOCOL: Protocol = Protocol { service: None, start };

fn start(context: &Context<'_>) -> Arc<dyn Frontend> {
    let Context { config, node, clock, random, access_log, .. } = context;
    let settings = config.etcd.clone().unwrap_or_default();
    let as_etcd = config.as_etcd.as_ref();
    let etcd = Etcd {
        is_on: config.etcd.is_some(),
        certificates_are_users: as_etcd.is_some_and(|it| it.certificates_are_users),
        has_peer_tls: config.tls.is_some() || as_etcd.is_some_and(|it| it.peer_tls.is_some()),
        profile: config.profile(context.addresses.tcp("listen").map(|it| it.port())),
        enforcement: config.enforcement(),
        host_names: HostNames::of(config),
        access_log: Arc::clone(access_log),
        memory: Arc::clone(&context.metrics.memory),
        last_backup: context.metrics.last_backup.clone(),
        ..Etcd::new((*node).clone(), &config.node, settings, Arc::clone(clock), Arc::clone(random))
    };
    etcd.start()
}

/// Maximum concurrent password hash computations, so that logins cannot occupy all blocking
/// threads.
const HASHES_MAX: usize = 4;

/// The etcd front end. It has no listener, because it shares the native protocol's port.
pub struct Etcd {
    is_on: bool,
    /// Whether the common name in a client certificate identifies an etcd user.
    certificates_are_users: bool,
    has_peer_tls: bool,
    profile: Option<KeyServer>,
    wakeups: Wakeups,
    /// The node's id.
    id: u64,
    settings: EtcdSettings,
    node: NodeHandle,
    random: Arc<dyn Random>,
    clock: Arc<dyn Clock>,
    tokens: Tokens,
    hashing: Arc<Semaphore>,
    work_limits: writes::WorkLimits,
    converting: SizedQueues,
    /// Has one receiver for each `Lock` or `Campaign` call whose key may have to be deleted.
    queue_entries: tokio::sync::watch::Sender<()>,
    memory: Arc<ClientMemory>,
    response_counts: ResponseCounts,
    last_backup: LastBackup,
    enforcement: Enforcement,
    host_names: HostNames,
    access_log: Arc<AccessLog>,
    stopping: tokio::sync::watch::Sender<bool>,
    /// The server's HTTP/1 routes, which are also served over HTTP/2.
    pages: OnceLock<Router>,
    /// How long a stream that requires a leader stays open after the cluster loses its leader.
    leader_loss_timeout: Duration,
}

impl Etcd {
    /// Creates an etcd front end for a node, with access control disabled.
    #[must_use]
    pub fn new(
        node: NodeHandle,
        config: &NodeConfig,
        settings: EtcdSettings,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Random>,
    ) -> Self {
        Self {
            is_on: true,
            certificates_are_users: false,
            has_peer_tls: false,
            profile: None,
            wakeups: Wakeups::default(),
            id: config.id,
            settings,
            node,
            random,
            clock,
            tokens: Tokens::default(),
            hashing: Arc::new(Semaphore::new(HASHES_MAX)),
            work_limits: writes::WorkLimits::default(),
            converting: SizedQueues::default(),
            queue_entries: tokio::sync::watch::Sender::new(()),
            memory: Arc::default(),
            response_counts: ResponseCounts::default(),
            last_backup: LastBackup::default(),
            enforcement: Enforcement::Off,
            host_names: HostNames::default(),
            access_log: Arc::default(),
            stopping: tokio::sync::watch::Sender::new(false),
            pages: OnceLock::new(),
            leader_loss_timeout: config.timers.peer_timeout(),
        }
    }

    /// Starts the front end's background tasks on the node's runtime.
    #[must_use]
    pub fn start(self) -> Arc<Self> {
        let etcd = Arc::new(self);
        tokio::spawn(Arc::clone(&etcd).run_tasks());
        etcd
    }

    async fn run_tasks(self: Arc<Self>) {
        let mut stopping = self.stopping.subscribe();
        let tasks = join4(
            self.wakeups.follow(&self.node),
            retention::compact_by_age(&self),
            key_space::log_usage(&self),
            profile::publish(&self),
        );
        tokio::select! {
            _ = tasks, if self.is_on => {}
            () = profile::publish(&self), if !self.is_on => {}
            _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
        }
    }

    /// Executes a command that the server itself initiated, and returns whether it succeeded. If
    /// etcd authentication is enabled, the state machine accepts such commands only from the `root`
    /// user. That user must exist whenever authentication is enabled.
    async fn execute_as_root(&self, command: &Command<'_>) -> bool {
        let (user, mut bytes) = ("root", Vec::new());
        command.encode(&mut bytes);
        let changed =
            self.node.query(|state, _| state.key_users().password(user).map_or(0, |it| it.1));
        let as_root = Command::AsKeyUser { user, changed, command: &bytes };
        ClientConnection::new(self.node.clone()).execute(&as_root).await == Ok(Reply::Done)
    }

    /// Builds a response header that identifies the cluster and this server.
    fn header(&self) -> wire::ResponseHeader {
        let (cluster_id, member_id) = (self.cluster_id(), self.member_id(self.id));
        wire::ResponseHeader { cluster_id, member_id, ..Default::default() }
    }

    fn cluster_id(&self) -> u64 {
        let cluster = self.node.query(|state, _| state.cluster()).map_or(0, |cluster| cluster.0);
        // The low 64 bits are sufficiently unique.
        u64::try_from(cluster & u128::from(u64::MAX)).unwrap_or(0)
    }

    /// Maps a node ID to an etcd member ID. As in etcd, member IDs are large numbers, so a small
    /// number entered by mistake does not match any member.
    fn member_id(&self, node: u64) -> u64 {
        // The multiplier is odd, so distinct nodes get distinct IDs.
        const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
        self.cluster_id().wrapping_add(node.wrapping_mul(SPREAD))
    }

    /// Serves an HTTP/2 request that is not a gRPC call. Such requests occur because clients such
    /// as curl negotiate HTTP/2 automatically.
    async fn page(call: Call, client: Client, mut request: Request<Body>) -> Response<Body> {
        let Some(pages) = call.etcd.pages.get() else {
            return errors::stopped().into_http();
        };
        if let Err(status) = call.limit_page(request.headers()) {
            return gateway::failure(&status);
        }
        request.extensions_mut().insert(client);
        request.extensions_mut().insert(Arc::<TimeoutExemptions>::default());
        let Ok(response) = TowerToHyperService::new(pages.clone()).call(request).await;
        response
    }

    /// Serves an HTTP/2 connection. `identities` are the client identities that were authenticated
    /// by the transport layer.
    pub async fn serve_stream(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        identities: Vec<Identity>,
    ) {
        let mut stopping = self.stopping.subscribe();
        let client = Client::new(&identities);
        let (address, memory) = (client.address(), ConnectionMemory::new(&self.memory));
        let peer = Peer::new(self, identities);
        let respond = move |request, memory| {
            let (call, client) = (peer.call(memory), client.clone());
            async move {
                match is_grpc(&request) {
                    true => methods::respond(call, request).await,
                    false => Box::pin(Self::page(call, client, request)).await,
                }
            }
        };
        let stopping = async move {
            let _ = stopping.wait_for(|is_stopping| *is_stopping).await;
        };
        http2::serve(stream, address, memory, stopping, methods::urgency, respond).await;
    }
}

fn is_grpc(request: &Request<Body>) -> bool {
    let kind = request.headers().get(hyper::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

impl Frontend for Etcd {
    fn serve(self: Arc<Self>, connection: Connection) -> BoxFuture<'static, ()> {
        let Connection { stream, input, mut identities, address, .. } = connection;
        identities.extend(address.map(|at| Identity::new(ADDRESS_SCHEME, &at.to_string())));
        let (reader, writer) = tokio::io::split(stream);
        let stream = tokio::io::join(Cursor::new(input).chain(reader), writer);
        Box::pin(self.serve_stream(stream, identities))
    }

    fn serves_http2(&self) -> bool {
        self.is_on
    }

    fn set_pages(&self, pages: &Router) {
        // This method is called only once.
        let _ = self.pages.set(pages.clone());
    }

    fn drain(&self) -> BoxFuture<'_, ()> {
        self.stop();
        Box::pin(self.queue_entries.closed())
    }

    fn stop(&self) {
        self.stopping.send_replace(true);
    }

    fn own_metrics(self: Arc<Self>) -> Option<Box<dyn Collector>> {
        self.is_on.then(|| Box::new(EtcdMetrics(self)) as _)
    }

    fn http_api(self: Arc<Self>) -> Router {
        if self.is_on { gateway::pages(&self) } else { Router::new() }
    }

    fn versions(&self) -> &'static [(&'static str, &'static str)] {
        if self.is_on { &maintenance::VERSIONS } else { &[] }
    }
}
