//! Node startup: locks the data directory, recovers the snapshot and log, and starts openraft.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use crate::commands::batcher::Batcher;
use crate::commands::{Proposer, group_commit, reads};
use crate::context::Context;
use crate::members::bootstrap::{self, KnownMembers};
use crate::members::minimum_level;
use crate::members::own_address::warn_if_name_is_loopback;
use crate::members::{ClusterAdmin, announcement, expected, own_address, preferred_leader};
use crate::node::{
    Node, compaction, leader, leader_tasks, leadership, lock_delays, remaining_work, terms,
    watchdog,
};
use crate::raft::applier::{Applier, ApplyHooks};
use crate::raft::consensus::Consensus;
use crate::raft::log_store::LogStore;
use crate::raft::peer::{self, network::Network};
use crate::raft::replica::Replica;
use crate::raft::{Raft, runtime, timer_advice};
use crate::sessions::{SessionTracker, cut_off, expiry, heartbeats, readiness};
use crate::storage::Storage;
use crate::storage::dir_lock::DirLock;
use crate::storage::disk_space::DiskSpace;
use crate::storage::identity::Identity;
use crate::storage::log::{Log, LogOptions};
use crate::storage::lost_log::open_unless_lost;
use crate::storage::snapshot::SnapshotStore;
use crate::storage::snapshots::Snapshots;
use crate::{
    BoxFuture, DirectoryGuard, Environment, Fault, NodeConfig, NodeId, Start, StartError,
    StateListener, Timers, TransportListener,
};

/// The size of the log's internal read cache, in bytes.
const LOG_CACHE_BYTES: usize = 256 << 10;

/// Starts a node on the current runtime.
///
/// The future is boxed because the body of an async function is compiled where it is awaited.
/// Without the box, every program that starts a node would recompile this function, including the
/// openraft code that it uses.
pub(crate) fn start(
    config: NodeConfig,
    environment: Environment,
    state_listener: Option<Box<dyn StateListener>>,
) -> BoxFuture<'static, Result<Arc<Node>, StartError>> {
    Box::pin(start_inner(config, environment, state_listener))
}

async fn start_inner(
    config: NodeConfig,
    environment: Environment,
    state_listener: Option<Box<dyn StateListener>>,
) -> Result<Arc<Node>, StartError> {
    check(&config)?;
    let dir_lock = DirLock::new(take_directory(&config, &environment)?);
    let identity = Identity::open(
        &config.data_dir,
        config.id,
        environment.disk.clone(),
        &*environment.random,
    )?;
    let listener = listen(&config, &environment).await?;
    let (node, store) = open(config, environment, identity, dir_lock)?;
    node.consensus.replica.lock().listener = state_listener;
    node.consensus.replica.lock().reset_listener();
    if let Some(listener) = &listener {
        warn_if_name_is_loopback(&node.admin.context.config, &listener.local_address());
        let _ = node.admin.peer_address.set(listener.local_address());
    }
    let snapshot = node.storage.snapshots.newest().map(|snapshot| snapshot.meta.index());
    let is_fresh = store.is_fresh() && snapshot.is_none();
    let last_index = store.last_index().max(snapshot);
    let recovered = async {
        bootstrap::load_markers(&node.admin)?;
        run_raft(&node, store).await
    };
    match recovered.await {
        Ok(known) => {
            run_tasks(&node, listener);
            bootstrap::participate(&node.admin, known.with_log(last_index), is_fresh).await;
            Ok(node)
        }
        Err(error) => {
            // Unlock the data directory so that startup can be retried.
            if let Some(raft) = node.consensus.raft.get() {
                let _ = raft.shutdown().await;
            }
            release(&node).await;
            Err(error)
        }
    }
}

fn check(config: &NodeConfig) -> Result<(), StartError> {
    let fail = |why: String| Err(StartError::Config(why));
    if config.id == 0 {
        return fail("the server ID must be 1 or more".to_owned());
    }
    if let Start::Together(members) = &config.start {
        let ids: BTreeMap<NodeId, &str> =
            members.iter().map(|member| (member.id, &*member.peer_address)).collect();
        if ids.len() < members.len() {
            return fail("the member list contains a duplicate server ID".to_owned());
        }
        if !ids.contains_key(&config.id) {
            return fail(format!("server {} is not in the member list", config.id));
        }
    }
    let Timers { heartbeat, election_min, election_max } = config.timers;
    if !(heartbeat < election_min && election_min < election_max) {
        return fail(
            "invalid Raft timers: the heartbeat interval must be less than the minimum election \
             timeout, which must be less than the maximum"
                .to_owned(),
        );
    }
    Ok(())
}

fn take_directory(
    config: &NodeConfig,
    environment: &Environment,
) -> Result<DirectoryGuard, StartError> {
    let directory = config.data_dir.display().to_string();
    let taken = environment.disk.take_dir(&config.data_dir).map_err(|error| {
        StartError::Io(format!("cannot use the data directory {directory}: {error}"))
    })?;
    taken.ok_or(StartError::InUse(directory))
}

async fn listen(
    config: &NodeConfig,
    environment: &Environment,
) -> Result<Option<Box<dyn TransportListener>>, StartError> {
    let Some(address) = &config.listen_peer else { return Ok(None) };
    let listener = environment.transport.listen(address).await;
    listener
        .map(Some)
        .map_err(|error| StartError::Listen { address: address.clone(), reason: error.to_string() })
}

/// Reads the latest snapshot and opens the log.
fn open(
    config: NodeConfig,
    environment: Environment,
    identity: Identity,
    dir_lock: DirLock,
) -> Result<(Arc<Node>, LogStore), Fault> {
    let snapshots = SnapshotStore::new(config.data_dir.join("snapshots"), &environment);
    let (newest, state) = snapshots.load()?.unzip();
    // The log store caches the latest entries.
    let options = LogOptions { segment_bytes: config.segment_bytes, cache_bytes: LOG_CACHE_BYTES };
    let (log, recovered) = open_unless_lost(
        &config.data_dir,
        &*environment.disk,
        identity.cluster(),
        newest.as_ref().map(|snapshot| &snapshot.meta),
        |directory| Log::open(directory, options, &environment, dir_lock.share()),
    )?;
    let purged = recovered.purged.as_ref().map(|(purged, _)| *purged);
    check_for_gap(&config, purged, newest.as_ref().map_or(0, |snapshot| snapshot.meta.index()))?;
    let store = LogStore::new(log.clone(), &recovered, &environment)?;
    let restored = newest.as_ref().zip(state);
    let replica = restored.map(|(snapshot, state)| Replica::of(state, &snapshot.meta));
    let incarnation = environment.random.next_u64();
    // If this fails, the watchdog checks again later.
    let free_bytes = environment.disk.free_bytes(&config.data_dir).unwrap_or(u64::MAX);
    let context = Arc::new(Context::new(config, environment));
    let config = &context.config;
    let batcher = Batcher::new(config.id, incarnation, config.queue_bytes_max);
    let storage = Arc::new(Storage {
        identity,
        log,
        snapshots: Snapshots::new(snapshots, newest, config.snapshot_log_bytes),
        receiving_snapshot: tokio::sync::Mutex::new(()),
        disk_space: DiskSpace::new(config, free_bytes),
        write_test: Arc::default(),
        dir_lock,
        context,
    });
    let consensus = Arc::new(Consensus::new(storage, replica.unwrap_or_default()));
    let proposer = Arc::new(Proposer::new(consensus, batcher));
    let tracker = Arc::new(SessionTracker::new(proposer));
    let node = Node::new(Arc::new(ClusterAdmin::new(tracker)));
    Ok((Arc::new(node), store))
}

/// Checks that the snapshot covers all entries that were purged from the log.
fn check_for_gap(
    config: &NodeConfig,
    purged: Option<u64>,
    snapshot_index: u64,
) -> Result<(), Fault> {
    let Some(purged) = purged.filter(|purged| *purged > snapshot_index) else { return Ok(()) };
    Err(Fault::Corrupted {
        what: format!("the data directory {}", config.data_dir.display()),
        detail: format!(
            "the log was purged up to entry {purged}, but the latest snapshot ends at entry \
             {snapshot_index}"
        ),
    })
}

/// Starts openraft with votes and elections disabled. Returns the membership from the log.
async fn run_raft(node: &Arc<Node>, mut store: LogStore) -> Result<KnownMembers, StartError> {
    let network = Network { consensus: Arc::clone(&node.consensus) };
    store.set_node(&node.consensus);
    let applier =
        Applier::new(Arc::clone(&node.consensus), Arc::clone(node) as Arc<dyn ApplyHooks>);
    let raft_config = raft_config(&node.context.config.timers)?;
    runtime::seed(node.context.environment.random.next_u64());
    let raft =
        Raft::build(node.context.config.id, Arc::new(raft_config), network, store, applier).await;
    let raft = raft.map_err(|fatal| {
        let detail = fatal.to_string();
        node.storage.cause(|| Fault::Corrupted { what: "the log".to_owned(), detail })
    })?;
    let _ = node.consensus.raft.set(raft);
    crate::raft::roles::forward(&node.consensus);
    node.consensus.raft().run();
    let known = KnownMembers::of(&node.admin).await;
    known.ok_or_else(|| {
        node.storage.cause(|| Fault::Internal("openraft stopped unexpectedly".to_owned())).into()
    })
}

fn raft_config(timers: &Timers) -> Result<Config, StartError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: "lockkeeper".to_owned(),
        heartbeat_interval: ms(timers.heartbeat),
        election_timeout_min: ms(timers.election_min),
        election_timeout_max: ms(timers.election_max),
        enable_pre_vote: Some(true),
        // A restarted leader needs a new election, or its reads could miss entries that it had
        // committed.
        enable_leader_restore: Some(false),
        // Enabled once this node may start elections.
        enable_elect: false,
        // Snapshots are triggered by log size and apply time, which openraft does not track.
        snapshot_policy: SnapshotPolicy::Never,
        // `compaction::purge_log` purges instead.
        max_in_snapshot_log_to_keep: u64::MAX,
        // A lagging peer receives log entries instead of a snapshot until they are purged.
        replication_lag_threshold: u64::MAX,
        // The log store limits messages by size instead.
        max_payload_entries: 4_096,
        broadcast_submitted_on_append: Some(true),
        backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
        ..Config::default()
    };
    config.validate().map_err(|error| StartError::Config(error.to_string()))
}

fn run_tasks(node: &Arc<Node>, listener: Option<Box<dyn TransportListener>>) {
    let handler = Arc::downgrade(node);
    let local_leader = move |request| {
        let node = handler.upgrade()?;
        Some(Box::pin(async move { leader::handle_request(&node, request).await })
            as BoxFuture<'static, _>)
    };
    let _ = node.proposer.local_leader.set(Box::new(local_leader));
    if let Some(listener) = listener {
        let serving = Arc::clone(node);
        let serve_link = move |follower, connection| {
            let node = Arc::clone(&serving);
            Box::pin(async move { leader::serve(&node, follower, connection).await })
                as BoxFuture<'static, _>
        };
        let consensus = Arc::clone(&node.consensus);
        node.context.spawn(peer::server::run(consensus, listener, Arc::new(serve_link)));
    }
    node.context.spawn(peer::handshake::remember_members(Arc::clone(&node.consensus)));
    node.context.spawn(peer::appends::reset_backoffs(Arc::clone(&node.consensus)));
    node.context.spawn(peer::spares::keep(Arc::clone(&node.consensus)));
    node.context.spawn(peer::health::run(Arc::clone(&node.consensus)));
    node.context.spawn(timer_advice::run(Arc::clone(&node.consensus)));
    node.context.spawn(own_address::keep_listed(Arc::clone(&node.admin)));
    node.context.spawn(announcement::run(Arc::clone(&node.admin)));
    node.context.spawn(terms::run(Arc::clone(node)));
    node.context.spawn(group_commit::run(Arc::clone(&node.proposer)));
    node.context.spawn(heartbeats::run(Arc::clone(&node.tracker)));
    node.context.spawn(crate::sessions::renewals::run(Arc::clone(&node.tracker)));
    node.context.spawn(reads::run(Arc::clone(&node.proposer)));
    node.context.spawn(expiry::run(Arc::clone(&node.tracker)));
    node.context.spawn(readiness::run(Arc::clone(&node.tracker)));
    node.context.spawn(cut_off::run(Arc::clone(&node.tracker)));
    node.context.spawn(remaining_work::run(Arc::clone(node)));
    node.context.spawn(lock_delays::run(Arc::clone(node)));
    node.context.spawn(leadership::run(Arc::clone(node)));
    node.context.spawn(watchdog::run(Arc::clone(node)));
    node.context.spawn(watchdog::watch_disk_space(Arc::clone(node)));
    node.context.spawn(compaction::take_snapshots(Arc::clone(node)));
    node.context.spawn(compaction::purge_log(Arc::clone(node)));
    node.context.spawn(leader_tasks::run(Arc::clone(node)));
    node.context.spawn(minimum_level::reach(Arc::clone(&node.admin)));
    node.context.spawn(expected::promote_pending(Arc::clone(&node.admin)));
    node.context.spawn(preferred_leader::run(Arc::clone(&node.admin)));
}

/// Releases the resources of a stopped node: the log threads, then the data directory.
pub(crate) async fn release(node: &Arc<Node>) {
    // `close` cannot fail. Write errors are reported to the individual operations.
    node.storage.log.close().await;
    node.storage.dir_lock.release().await;
}

/// Opens a node's storage without starting the node.
#[cfg(test)]
pub(crate) fn open_for_test(config: NodeConfig, environment: Environment) -> (Arc<Node>, LogStore) {
    let dir_lock =
        DirLock::new(take_directory(&config, &environment).expect("the directory is not locked"));
    let disk = Arc::clone(&environment.disk);
    let identity = Identity::open(&config.data_dir, config.id, disk, &*environment.random);
    let identity = identity.expect("a new identity");
    open(config, environment, identity, dir_lock).expect("a new data directory opens")
}
