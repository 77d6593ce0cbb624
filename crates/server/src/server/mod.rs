//! Starts and stops a node and its front ends.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::future::join_all;
use lockkeeper_node::{BoxFuture, Environment, Fault, NodeHandle};
use lockkeeper_tls::Pin;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::accept::{Acceptor, Plain, Route};
use self::bind::BoundListener;
use self::start_error::StartError;
use crate::auth::{AccessLog, AccessMetrics};
use crate::config::etcd::as_etcd::Certificates;
use crate::config::{ConfigError, ServerConfig};
use crate::frontend::{Context, Frontend};
use crate::history::History;
use crate::inspect::{Inspector, ProblemMetrics};
use crate::lock_stream::LockStream;
use crate::net::connections::Connections;
use crate::net::file_limit;
use crate::net::limits::{CLOSE_TIMEOUT, CONNECTIONS_MAX, DRAIN_TIMEOUT, HANDOVER_TIMEOUT};
use crate::net::listeners::{Addresses, ListenerSpec};
use crate::net::peers::TlsPeerTransport;
use crate::net::tls::{
    self, CertificateMetrics, ClusterTls, Handshakes, PeerSource, Source, TlsThread, self_signed,
};
use crate::protocols::PROTOCOLS;
use crate::telemetry::lock_events;
use crate::telemetry::lock_metrics::LockMetrics;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::stalls::Stalls;
use crate::web::detached::Detached;
use crate::web::{self, Web};
use crate::{boot_id, http};

mod accept;
mod bind;
pub(crate) mod start_error;

/// A running node with its front ends.
///
/// The server runs on the tokio runtime that started it, which should be a dedicated
/// `current_thread` runtime. Dropping it without calling [`Server::stop`] is like a crash: it is
/// safe, but clients are not notified.
pub struct Server {
    node: NodeHandle,
    frontends: Vec<Arc<dyn Frontend>>,
    acceptor: Arc<Acceptor>,
    accept_tasks: Mutex<Vec<JoinHandle<()>>>,
    http_ended: Mutex<Option<oneshot::Receiver<()>>>,
    /// The certificates configured by the `tls` setting.
    tls: Option<Arc<ClusterTls>>,
    history: Option<Arc<History>>,
    /// Stops the HTTP thread, the lock event log and the stall measurement.
    stopping: watch::Sender<bool>,
    addresses: Addresses,
    ends_when_idle_for: Option<Duration>,
}

impl Server {
    /// Binds the listeners, starts the node, and begins accepting clients.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] that describes the fix. Nothing is left running after an error.
    pub async fn start(config: ServerConfig, environment: Environment) -> Result<Self, StartError> {
        Self::start_boxed(config, environment).await
    }

    /// Boxes the startup future, so that it is compiled once here instead of in every dependent
    /// crate.
    fn start_boxed(
        config: ServerConfig,
        environment: Environment,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_inner(config, environment))
    }

    async fn start_inner(
        config: ServerConfig,
        environment: Environment,
    ) -> Result<Self, StartError> {
        config.check().and_then(|()| config.check_data_dir())?;
        let tls = config.cluster_tls().map(ClusterTls::load).transpose();
        let tls = tls.map_err(ConfigError::from)?.map(Arc::new);
        let mut listeners = bind::bind(&config, tls.as_ref()).await?;
        let addresses = Addresses::of(listeners.iter().map(|it| (&it.spec, &*it.sockets)));
        let random = Arc::clone(&environment.random);
        let tls_handshakes = Arc::new(Handshakes::default());
        let peer_tls = peer_tls(&config, tls.as_ref())?;
        let has_tls = peer_tls.is_some() || listeners.iter().any(|it| it.tls.is_some());
        let tls_thread =
            has_tls.then(|| start_tls_thread(tls.as_ref(), &tls_handshakes)).transpose()?;
        let environment = with_peer_tls(environment, peer_tls.zip(tls_thread.clone()), &config);
        let metrics = Arc::new(LockMetrics::new(config.client_bytes_max));
        let (node, inspector, history) = start_node(&config, environment, &metrics, &tls).await?;
        bind::bind_admin(&mut listeners).await?;
        if config.ends_sessions_of_earlier_boots {
            end_earlier_sessions(&node, &config.node.data_dir).await?;
        }
        let detached = Detached::new(&node, (&node.clock(), &random), &metrics.memory, &config);
        let (stopping, access_log) = (watch::Sender::new(false), Arc::new(AccessLog::default()));
        inspector.start_job_log(stopping.subscribe());
        let (problems, web) = (ProblemMetrics::new(&inspector), Web::new(inspector, detached));
        lock_events::start(&node, &metrics, &node.clock(), stopping.subscribe());
        let context = Context {
            config: &config,
            node: &node,
            clock: &node.clock(),
            random: &random,
            metrics: &metrics,
            access_log: &access_log,
            addresses: &addresses,
            tls: tls.as_ref(),
            tls_handshakes: &tls_handshakes,
            web: &web,
        };
        let frontends: Vec<_> = PROTOCOLS.iter().map(|it| (it.start)(&context)).collect();
        let connections = Arc::new(Connections::new(connection_limit(config.connections_max)));
        let (mut collectors, pages) = collect_from_frontends(&frontends, &listeners, &context);
        collectors.push(Box::new(Stalls::start(stopping.subscribe())));
        let (open, memory) = (Arc::clone(&connections), Arc::clone(&metrics.memory));
        let counts = Box::new(problems.clone());
        let metrics = Arc::new(Metrics::new(node.clone(), open, metrics, counts, collectors));
        let (frame_timeout, is_stopping) = (config.frame_timeout, stopping.subscribe());
        let rules = http::Rules::new(&node, config.enforcement(), &access_log);
        let http = http::start(rules, metrics, problems, memory, pages, frame_timeout, is_stopping);
        let (http, http_ended, pages) = http.map_err(StartError::Http)?;
        web.set_runtime(http.runtime.clone());
        frontends.iter().for_each(|frontend| frontend.set_pages(&pages));
        let acceptor = Arc::new(Acceptor::new(connections, http, config.handshake_timeout));
        tracing::info!(node = node.status().id, %addresses, "serving clients");
        let plain = if config.insecure { Plain::Allowed } else { Plain::Loopback };
        let (tls_thread, plain) = (tls_thread.as_ref(), (plain, &access_log));
        let accept_tasks = accept_from(listeners, &frontends, tls_thread, plain, &acceptor);
        Ok(Self {
            node,
            frontends,
            acceptor,
            accept_tasks: Mutex::new(accept_tasks),
            http_ended: Mutex::new(Some(http_ended)),
            tls,
            history,
            stopping,
            addresses,
            ends_when_idle_for: config.ends_when_idle_for,
        })
    }

    /// Returns a handle to the server's node.
    #[must_use]
    pub fn node(&self) -> &NodeHandle {
        &self.node
    }

    /// Returns the native protocol addresses, each as `host:port` or `unix:PATH`.
    #[must_use]
    pub fn addresses(&self) -> Vec<&str> {
        self.addresses.own().collect()
    }

    /// Returns the bound address of the `listen` setting, including the OS-assigned port if port 0
    /// was requested. Returns `None` if there is no such listener.
    #[must_use]
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        self.address_of("listen")
    }

    /// Returns the address of the listener that is configured by `setting`, such as
    /// `zookeeper_listen`. Returns `None` if there is no such listener.
    #[must_use]
    pub fn address_of(&self, setting: &str) -> Option<SocketAddr> {
        self.addresses.tcp(setting)
    }

    /// Returns the CA fingerprint for access tokens, and whether clients must also verify the host
    /// name. Returns `None` if `tls` is not set.
    #[must_use]
    pub fn pin(&self) -> Option<(Pin, bool)> {
        self.tls.as_ref()?.now().pin()
    }

    /// Completes when the node has a fatal error. The process should log the error and exit.
    pub async fn fault(&self) -> Fault {
        self.node.fault().await
    }

    /// Completes shortly after this server is removed from its cluster. The delay leaves time to
    /// respond to the removal request.
    pub async fn removed(&self) {
        const INTERVAL: Duration = Duration::from_secs(1);

        while !self.node.is_removed() {
            sleep(INTERVAL).await;
        }
        sleep(INTERVAL).await;
    }

    /// Completes once no connection has been open for the configured time and no session remains.
    /// Never completes if idle shutdown is disabled.
    pub async fn idle(&self) {
        let Some(idle_for) = self.ends_when_idle_for else { return std::future::pending().await };
        let mut open = self.acceptor.connections.watch();
        loop {
            let _ = open.wait_for(|count| *count == 0).await;
            tokio::select! {
                _ = open.wait_for(|count| *count > 0) => {}
                () = sleep(idle_for) => {
                    // A session without a connection stays alive until it is resumed or expires.
                    let sessions = self.node.query(|state, _| state.counts().sessions);
                    if sessions == 0 {
                        return;
                    }
                }
            }
        }
    }

    /// Stops gracefully: closes the listeners, transfers leadership, completes requests in flight,
    /// and directs clients to another server, where they keep their locks. This takes at most a few
    /// seconds.
    pub async fn stop(&self) {
        self.acceptor.is_accepting.send_replace(false);
        let accept_tasks = std::mem::take(&mut *self.accept_tasks.lock());
        for task in accept_tasks {
            let _ = task.await;
        }
        let status = self.node.status();
        let voters = status.members.iter().filter(|member| member.is_voter).count();
        if status.leader == Some(status.id) && voters > 1 {
            match timeout(HANDOVER_TIMEOUT, self.node.transfer_leadership(None)).await {
                Ok(Ok(to)) => tracing::info!(to, "transferred leadership"),
                Ok(Err(error)) => tracing::warn!(%error, "leadership transfer failed"),
                Err(_) => tracing::warn!("leadership transfer timed out"),
            }
        }
        let drained = join_all(self.frontends.iter().map(|frontend| frontend.drain()));
        let _ = timeout(DRAIN_TIMEOUT, drained).await;
        // The node still holds the lock on the data directory, which contains the history.
        if let Some(writer) = self.history.as_ref().and_then(|history| history.close()) {
            let _ = timeout(CLOSE_TIMEOUT, self.node.run_blocking(|| writer.join().is_ok())).await;
        }
        self.node.stop().await;
        self.stopping.send_replace(true);
        self.frontends.iter().for_each(|frontend| frontend.stop());
        let mut open = self.acceptor.connections.watch();
        let _ = timeout(2 * CLOSE_TIMEOUT, open.wait_for(|count| *count == 0)).await;
        let http_ended = self.http_ended.lock().take();
        if let Some(http_ended) = http_ended {
            let _ = http_ended.await;
        }
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("addresses", &self.addresses()).finish_non_exhaustive()
    }
}

/// Starts the node together with the stream of lock events and its consumers.
async fn start_node(
    config: &ServerConfig,
    environment: Environment,
    metrics: &Arc<LockMetrics>,
    tls: &Option<Arc<ClusterTls>>,
) -> Result<(NodeHandle, Arc<Inspector>, Option<Arc<History>>), StartError> {
    let (directory, bytes_max) = (config.node.data_dir.join("history"), config.history_bytes_max);
    let history = (bytes_max > 0).then(|| Arc::new(History::new(directory, bytes_max)));
    let (queues, clock) = (Arc::default(), Arc::clone(&environment.clock));
    let stream = Box::new(LockStream::new(&queues, history.as_ref(), metrics, clock.wall_ms()));
    let node = NodeHandle::start_with_listener(config.node.clone(), environment, stream).await?;
    let inspector =
        Inspector::new(&node, &node.clock(), (queues, history.clone(), tls.clone()), config);
    Ok((node, Arc::new(inspector), history))
}

/// Wraps the environment's peer transport in TLS, if `tls` is given.
fn with_peer_tls(
    environment: Environment,
    tls: Option<(PeerSource, Arc<TlsThread>)>,
    config: &ServerConfig,
) -> Environment {
    let Some((tls, thread)) = tls else { return environment };
    let is_changing_over = config.insecure && config.tls.is_some();
    let peers = TlsPeerTransport::new(environment.transport, tls, thread, is_changing_over);
    Environment { transport: Arc::new(peers), ..environment }
}

/// Returns the source of the certificates for connections between servers.
fn peer_tls(
    config: &ServerConfig,
    tls: Option<&Arc<ClusterTls>>,
) -> Result<Option<PeerSource>, StartError> {
    let source = match config.as_etcd.as_ref().and_then(|it| it.peer_tls.as_ref()) {
        Some(Certificates::Files(files)) => files.load().map(Box::new).map(PeerSource::Files),
        Some(Certificates::SelfSigned) => self_signed::for_peers().map(PeerSource::SelfSigned),
        None => return Ok(tls.cloned().map(PeerSource::Cluster)),
    };
    source.map(Some).map_err(|reason| StartError::tls("listen_peer", reason))
}

/// Collects the metrics and HTTP routes of the front ends that have a listener.
fn collect_from_frontends(
    frontends: &[Arc<dyn Frontend>],
    listeners: &[BoundListener],
    context: &Context<'_>,
) -> (Vec<Box<dyn Collector>>, http::Pages) {
    let is_served = |protocol| listeners.iter().any(|listener| listener.protocol == protocol);
    let served = frontends.iter().enumerate().filter(|(protocol, _)| is_served(*protocol));
    let served: Vec<_> = served.map(|(_, frontend)| frontend).collect();
    let collectors = served.iter().filter_map(|frontend| frontend.metrics());
    let own = frontends.iter().filter_map(|frontend| Arc::clone(frontend).own_metrics());
    let security = security_metrics(context.access_log, context.tls);
    let collectors = collectors.chain(own).chain(security).collect();
    let checked = served.iter().fold(Router::new(), |all, it| all.merge(it.http_pages()));
    let api = frontends.iter().map(|it| Arc::clone(it).http_api());
    let api = api.fold(Router::new(), Router::merge);
    let versions = frontends.iter().flat_map(|it| it.versions()).copied().collect();
    let web = web::http::routes(context.web, context.config, context.access_log);
    (collectors, http::Pages { checked, api, web, guard: web::http::guard, versions })
}

/// Returns the collectors for access control and certificate expiry metrics.
fn security_metrics(
    log: &Arc<AccessLog>,
    tls: Option<&Arc<ClusterTls>>,
) -> impl Iterator<Item = Box<dyn Collector>> + use<> {
    let denials: Box<dyn Collector> = Box::new(AccessMetrics(Arc::clone(log)));
    let certificates = tls.cloned().map(|tls| Box::new(CertificateMetrics(tls)) as _);
    [denials].into_iter().chain(certificates)
}

/// Starts the TLS handshake thread. Also starts the task that reloads the certificate files of the
/// `tls` setting.
fn start_tls_thread(
    tls: Option<&Arc<ClusterTls>>,
    handshakes: &Arc<Handshakes>,
) -> Result<Arc<TlsThread>, StartError> {
    let thread = TlsThread::start(Arc::clone(handshakes)).map_err(StartError::TlsThread)?;
    if let Some(tls) = tls {
        thread.spawn(Arc::clone(tls).watch());
    }
    Ok(Arc::new(thread))
}

/// Starts an accept task for each listening socket. `plain` selects which plaintext clients are
/// accepted on listeners that use the `tls` setting.
fn accept_from(
    listeners: Vec<BoundListener>,
    frontends: &[Arc<dyn Frontend>],
    tls_thread: Option<&Arc<TlsThread>>,
    (plain, access_log): (Plain, &Arc<AccessLog>),
    acceptor: &Arc<Acceptor>,
) -> Vec<JoinHandle<()>> {
    let http2 = frontends.iter().find(|frontend| frontend.serves_http2()).cloned();
    let mut tasks = Vec::new();
    for BoundListener { protocol, spec, sockets, tls } in listeners {
        let frontend = Arc::clone(&frontends[protocol]);
        let plain = match &tls {
            None => Plain::Allowed,
            Some(Source::Cluster(..)) => plain,
            Some(_) if spec.allows_plaintext => Plain::Allowed,
            Some(Source::Listener(_) | Source::SelfSigned(_)) => Plain::Denied,
        };
        let tls = tls.zip(tls_thread.cloned());
        let tls = tls.map(|(source, thread)| tls::Acceptor { source, thread });
        let ListenerSpec { has_http, has_api, is_admin, address_limit, .. } = spec;
        let (log, http2) = (Arc::clone(access_log), http2.clone());
        let route =
            Route { frontend, has_http, has_api, http2, is_admin, tls, plain, log, address_limit };
        let route = Arc::new(route);
        for socket in sockets {
            tasks.push(tokio::spawn(accept::run(socket, Arc::clone(&route), Arc::clone(acceptor))));
        }
    }
    tasks
}

/// Returns the connection limit. This is `wanted`, unless the file descriptor limit requires a
/// lower value.
fn connection_limit(wanted: usize) -> usize {
    let connections_max = file_limit::connection_limit(wanted);
    if connections_max < wanted && wanted == CONNECTIONS_MAX {
        tracing::info!(connections_max, "connection limit lowered to fit the open file limit");
    } else if connections_max < wanted {
        tracing::warn!(
            connections_max,
            wanted,
            "connections_max exceeds the open file limit: raise that limit (ulimit -n, \
             LimitNOFILE=)"
        );
    }
    connections_max
}

async fn end_earlier_sessions(node: &NodeHandle, data_dir: &Path) -> Result<(), StartError> {
    let ended = boot_id::end_earlier_sessions(node, data_dir).await;
    let ended = ended.map_err(|error| StartError::Boot(error.to_string()))?;
    if ended > 0 {
        tracing::info!(ended, "ended sessions from a previous boot of this machine");
    }
    Ok(())
}
