//! State shared by all layers of a node: configuration, environment, tasks and the fatal error.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cluster_clock::ClusterClock;
use crate::{Clock, Environment, Fault, Monotonic, NodeConfig};

/// The configuration and environment of one node, and its tasks.
pub(crate) struct Context {
    pub(crate) config: NodeConfig,
    pub(crate) environment: Environment,
    pub(crate) cluster_clock: Arc<ClusterClock>,
    /// The fatal error that is stopping this node, if any.
    pub(crate) fault: watch::Sender<Option<Fault>>,
    pub(crate) is_stopping: AtomicBool,
    /// The time since which this node has had no leader with a quorum.
    pub(crate) outage_since: Mutex<Option<Monotonic>>,
    pub(crate) tasks: Mutex<JoinSet<()>>,
}

impl Context {
    pub(crate) fn new(config: NodeConfig, environment: Environment) -> Self {
        Self {
            config,
            cluster_clock: Arc::new(ClusterClock::new(Arc::clone(&environment.clock))),
            environment,
            fault: watch::Sender::new(None),
            is_stopping: AtomicBool::new(false),
            outage_since: Mutex::default(),
            tasks: Mutex::new(JoinSet::new()),
        }
    }

    pub(crate) fn now(&self) -> Monotonic {
        self.environment.clock.monotonic()
    }

    /// Returns the cluster's wall clock time, in milliseconds since the Unix epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.cluster_clock.wall_ms()
    }

    /// Spawns a task that is cancelled when the node stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Boxed, because tokio's task code is compiled again for each type of future.
        let task: BoxFuture<'static, ()> = Box::pin(task);
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        if !self.is_stopping.load(Ordering::Relaxed) {
            tasks.spawn(task);
        }
    }

    /// Shuts the node down because of a fatal error. Only the first error is recorded.
    pub(crate) fn fail(&self, fault: Fault) {
        self.fault.send_if_modified(|current| {
            let is_first = current.is_none();
            if is_first {
                tracing::error!(%fault, "fatal error: shutting down");
                *current = Some(fault);
            }
            is_first
        });
    }

    /// See [`Timers::peer_timeout`](crate::Timers::peer_timeout).
    pub(crate) fn peer_timeout(&self) -> Duration {
        self.config.timers.peer_timeout()
    }

    /// How long a request waits for a leader. Once an outage has outlasted a normal election,
    /// requests fail sooner, so that clients with short timeouts also learn the cause.
    pub(crate) fn request_timeout(&self) -> Duration {
        let normal = self.config.timers.request_timeout();
        let outage = self.outage_since.lock().map(|since| self.now().since(since));
        match outage.is_some_and(|outage| outage >= normal / 2) {
            true => (25 * self.config.timers.heartbeat).clamp(Duration::from_secs(1), normal),
            false => normal,
        }
    }
}
