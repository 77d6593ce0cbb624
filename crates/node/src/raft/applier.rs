//! openraft's state machine trait, implemented over [`Replica`](crate::raft::replica::Replica).

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{Event, StateMachine};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use tokio::task::yield_now;

use crate::raft::consensus::Consensus;
use crate::raft::entry::BatchId;
use crate::raft::replica::ApplyContext;
use crate::raft::{
    Batch, EntryOf, LogId, Membership, SnapshotMeta, SnapshotOf, StoredMembership, Types, term_of,
};
use crate::sink::Waiters;
use crate::storage::cluster_id;
use crate::storage::lost_log::started_marker;
use crate::storage::meta::Meta;
use crate::storage::snapshot::{FileReader, SnapshotFile, SnapshotStore, read_image};
use crate::{Applied, Fault, Monotonic};

/// After an entry that takes this long to apply, the applier yields to other tasks.
const LONG: Duration = Duration::from_millis(5);
const TURNS_AFTER_LONG: usize = 8;

/// Callbacks to the higher layers while entries are applied. All except `term_began` are called
/// with the replica locked.
pub(crate) trait ApplyHooks: Send + Sync + 'static {
    /// Takes the requests waiting for a batch, with the arrival time of the oldest request.
    fn take_waiters(&self, batch: BatchId, now: Monotonic) -> Option<(Waiters, Monotonic)>;
    /// Takes the requests of all in-flight batches, whose outcome is unknown after a snapshot is
    /// installed.
    fn take_all_waiters(&self) -> Vec<Waiters>;
    /// Called with a command's events, the resulting state and the index of its log entry.
    fn on_events(&self, events: &[Event], state: &StateMachine, index: u64, now: Monotonic);
    /// Called after each entry is applied. `was_in_grace_period` indicates whether the restore
    /// grace period was active before the entry.
    fn on_entry_applied(&self, state: &StateMachine, was_in_grace_period: bool);
    /// Called after the first entry of a new term is applied.
    fn term_began(&self, term: u64);
}

/// Applies committed entries on the node's thread. Only snapshot file I/O runs on other threads.
pub(crate) struct Applier {
    consensus: Arc<Consensus>,
    hooks: Arc<dyn ApplyHooks>,
    /// The term of the latest applied entry.
    term: u64,
    /// When the current series of slow entries began, and their total apply time.
    busy: (Monotonic, Duration),
    /// Whether the cluster ID has been written to the data directory.
    is_marked: bool,
    #[cfg(feature = "mutations")]
    is_restarted: bool,
}

impl Applier {
    pub(crate) fn new(consensus: Arc<Consensus>, hooks: Arc<dyn ApplyHooks>) -> Self {
        let term = consensus.replica.lock().applied.map_or(0, |id| term_of(&id));
        Self {
            consensus,
            hooks,
            term,
            busy: (Monotonic(0), Duration::ZERO),
            is_marked: false,
            #[cfg(feature = "mutations")]
            is_restarted: term > 0,
        }
    }

    /// Writes the cluster's ID into the data directory, once it is known.
    async fn mark(&mut self) -> io::Result<()> {
        let Some(cluster) = self.consensus.replica.lock().state.cluster() else { return Ok(()) };
        let identity = self.consensus.storage.identity.clone();
        if identity.cluster().is_some_and(|known| !cluster_id::is_same_cluster(known, cluster)) {
            let detail = format!("it contains the state of cluster {cluster}");
            let what = "the data directory".to_owned();
            self.consensus.context.fail(Fault::Corrupted { what, detail: detail.clone() });
            return Err(io::Error::new(io::ErrorKind::InvalidData, detail));
        }
        self.consensus.storage.run_locked(move || identity.set_cluster(cluster)).await?;
        self.is_marked = true;
        Ok(())
    }

    /// Adds up the time spent applying slow entries within one election timeout. Several
    /// consecutive slow entries delay heartbeats as much as a single longer entry would.
    fn record_busy_time(&mut self, begun: Monotonic, took: Duration) {
        let (since, busy) = &mut self.busy;
        if begun.since(*since) > self.consensus.context.config.timers.election_min {
            (*since, *busy) = (begun, Duration::ZERO);
        }
        *busy += took;
        self.consensus.record_apply_time(*busy);
    }

    fn apply_entry(&mut self, entry: &EntryOf) -> io::Result<()> {
        let id = entry.log_id();
        let consensus = &*self.consensus;
        let context = ApplyContext {
            hooks: &*self.hooks,
            now: consensus.context.now(),
            is_observed: consensus.context.environment.observer.is_some(),
            index: id.index(),
            is_leader: consensus.leading().is_some(),
        };
        let mut replica = consensus.replica.lock();
        let was_in_grace_period = replica.state.is_silent();
        let (mut applied, mut events): (&[u8], _) = (&[], Vec::new());
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(Batch(bytes)) => {
                #[cfg(feature = "mutations")]
                if std::mem::take(&mut self.is_restarted)
                    && mutated(Mutation::ApplyTwiceAfterRestart)
                {
                    let _ = replica.apply(bytes, &context);
                }
                events = replica.apply(bytes, &context).map_err(|fault| {
                    consensus.context.fail(fault.clone());
                    io::Error::new(io::ErrorKind::InvalidData, fault.to_string())
                })?;
                applied = bytes;
            }
            EntryPayload::Membership(members) => {
                replica.membership = StoredMembership::new(Some(id), members.clone());
                // Clients never see the intermediate joint configuration.
                if members.get_joint_config().len() == 1 {
                    if consensus.leading().is_some() {
                        log_members(members);
                    }
                    events = replica.show_members(&context);
                }
            }
        }
        replica.advance(id);
        self.hooks.on_entry_applied(&replica.state, was_in_grace_period);
        if let Some(observer) = &consensus.context.environment.observer {
            let (index, term) = (id.index(), term_of(&id));
            let (bytes, state) = (applied, &replica.state);
            observer.applied(Applied { index, term, bytes, events: &events, state });
        }
        drop(replica);
        if term_of(&id) > self.term {
            self.term = term_of(&id);
            self.hooks.term_began(self.term);
        }
        Ok(())
    }
}

/// Logs a membership change.
fn log_members(members: &Membership) {
    let learners: Vec<_> = members.non_write_voter_ids().collect();
    let voters: Vec<_> = members.voter_ids().collect();
    tracing::info!(?voters, ?learners, "cluster membership changed");
}

impl RaftStateMachine<Types> for Applier {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let replica = self.consensus.replica.lock();
        Ok((replica.applied, replica.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        // Let the replication tasks send the commit index first, so that all nodes apply slow
        // entries in parallel.
        turn().await;
        turn().await;
        while let Some((entry, responder)) = entries.try_next().await? {
            let begun = self.consensus.context.now();
            self.apply_entry(&entry)?;
            let took = self.consensus.context.now().since(begun);
            if let EntryPayload::Normal(Batch(bytes)) = &entry.payload {
                self.consensus.storage.snapshots.count(bytes.len(), took);
            }
            if took >= LONG {
                self.record_busy_time(begun, took);
                // Handling the heartbeats and messages that arrived in the meantime takes several
                // event loop iterations.
                for _ in 0..TURNS_AFTER_LONG {
                    yield_now().await;
                }
            }
            if !self.is_marked {
                self.mark().await?;
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let replica = &mut *self.consensus.replica.lock();
        let (meta, listener) = (replica.meta(), replica.listener.as_mut());
        Builder {
            prepare: Mutex::new(
                listener.map(|it| it.before_snapshot(meta.index(), &replica.state)),
            ),
            meta,
            state: replica.state.clone(),
            store: self.consensus.storage.snapshots.store.clone(),
            consensus: Arc::clone(&self.consensus),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        mut snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        let state = match snapshot.state.take() {
            // The snapshot was already decoded and validated when it was received.
            Some(state) => state,
            None => {
                let file = snapshot.file.clone();
                let read = move || read_image(&mut FileReader::new(&*file));
                self.consensus.context.environment.run(read).await?.1
            }
        };
        let meta = Meta::from(meta);
        let restored = state.cluster().filter(|_| meta.is_restored());
        #[cfg(feature = "mutations")]
        let restored = restored.filter(|_| !mutated(Mutation::JoinWithoutStartMarker));
        if let Some(cluster) = restored {
            self.consensus.storage.create_marker(&started_marker(cluster)).await?;
        }
        let store = self.consensus.storage.snapshots.store.clone();
        let kept = self.consensus.storage.run_locked(move || store.keep(snapshot)).await?;
        self.consensus.storage.snapshots.set(kept);
        let previous = self.consensus.replica.lock().replace(state, &meta, &*self.hooks);
        self.consensus.context.environment.threads.discard(previous);
        if let Some(id) = meta.last_log_id() {
            self.term = self.term.max(term_of(&id));
            self.hooks.term_began(self.term);
        }
        self.mark().await?;
        tracing::info!(index = meta.index(), "installed a snapshot from the leader");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf>, io::Error> {
        let Some(snapshot) = self.consensus.storage.snapshots.newest() else { return Ok(None) };
        let meta = snapshot.meta.to_snapshot_meta();
        let meta =
            meta.ok_or_else(|| io::Error::other("the stored snapshot has an invalid membership"))?;
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// Yields to tasks that are already runnable. Unlike tokio's `yield_now`, this does not poll for
/// I/O events, which would cost a system call per entry.
async fn turn() {
    let mut is_over = false;
    poll_fn(|context| {
        if std::mem::replace(&mut is_over, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Writes a snapshot from an immutable copy of the state, on a separate thread.
pub(crate) struct Builder {
    /// The listener's work, in a mutex because openraft requires `Sync`.
    prepare: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    meta: Meta,
    state: StateMachine,
    store: SnapshotStore,
    consensus: Arc<Consensus>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf, io::Error> {
        let (store, meta) = (self.store.clone(), self.meta.clone());
        // Take the state, so that it is freed as soon as the snapshot is written.
        let state = std::mem::take(&mut self.state);
        let consensus = Arc::clone(&self.consensus);
        let prepare = self.prepare.get_mut().take();
        let build = move || {
            prepare.into_iter().for_each(|prepare| prepare());
            store.build(meta, &state, || !consensus.storage.dir_lock.is_released())
        };
        let snapshot = self.consensus.storage.run_locked_low_priority("snapshot", build).await?;
        self.consensus.storage.snapshots.set(snapshot.clone());
        tracing::info!(index = snapshot.meta.index(), bytes = snapshot.len, "took a snapshot");
        let meta = snapshot.meta.to_snapshot_meta();
        let meta =
            meta.ok_or_else(|| io::Error::other("the new snapshot has an invalid membership"))?;
        Ok(Snapshot { meta, snapshot })
    }
}
