//! The public API of a node, used by the front ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lockkeeper_core::{Command, Refusal, Secret, SessionId, SessionView, Stamp, StateMachine};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::commands::link::request_leader;
use crate::commands::reads::ReadError;
use crate::members::listing::{self, OwnListing};
use crate::members::{
    ensemble, joining, leadership_transfer, membership, own_address, restore_grace,
};
use crate::raft::peer::message::{LeaderRequest, LeaderResponse};
use crate::sessions::renewals::Confirmation;
use crate::sink::{Sink, WatchId};
use crate::storage::disk_space;
use crate::storage::snapshot::write_image;
use crate::{
    Clock, ClusterMember, Defect, Ensemble, Environment, Fault, Member, MembershipError,
    NodeConfig, NodeId, Readiness, ReconfigureError, Role, StartError, StateListener, Unavailable,
};

mod backup;
mod client_connection;
mod compaction;
mod follower;
mod leader;
mod leader_tasks;
mod leadership;
mod lock_delays;
mod once_retention;
mod probe;
mod remaining_work;
pub(crate) mod start;
mod state;
mod status;
mod terms;
mod time_correction;
mod tokens;
mod watchdog;

pub use self::backup::BackupStream;
pub use self::client_connection::{ClientConnection, Events, ObservedEvent};
pub use self::state::KeyNews;
pub(crate) use self::state::Node;
pub use self::status::{LeaseMargins, MemberStatus, ServerHealth, Status};

/// A handle to a running node. Cheap to clone and usable from any thread.
#[derive(Clone)]
pub struct NodeHandle {
    node: Arc<Node>,
}

/// The result of [`NodeHandle::attach`].
#[derive(Clone, Debug)]
pub struct Attached {
    /// The session's state at the log index from which the sink receives events.
    pub session: SessionView,
    /// The state machine's revision when the session was attached.
    pub revision: u64,
}

impl NodeHandle {
    /// Starts a node on the current tokio runtime, which should be a dedicated `current_thread`
    /// runtime.
    ///
    /// Recovers the log and starts the peer listener. Returns once the node accepts commands, which
    /// may be before a leader is elected.
    ///
    /// # Errors
    ///
    /// Returns a [`StartError`] if the configuration, data directory or peer address is unusable.
    pub async fn start(config: NodeConfig, environment: Environment) -> Result<Self, StartError> {
        Ok(Self { node: start::start(config, environment, None).await? })
    }

    /// Like [`NodeHandle::start`], and reports every change of the state to `listener`.
    ///
    /// # Errors
    ///
    /// The same errors as [`NodeHandle::start`].
    pub async fn start_with_listener(
        config: NodeConfig,
        environment: Environment,
        listener: Box<dyn StateListener>,
    ) -> Result<Self, StartError> {
        Ok(Self { node: start::start(config, environment, Some(listener)).await? })
    }

    /// Queues a command for replication without blocking. The result is passed to [`Sink::reply`]
    /// with `id`.
    ///
    /// If a [`Command::OpenSession`], [`Command::ResumeSession`] or [`Command::MoveSession`]
    /// succeeds, the session is attached to `sink` as part of applying that command.
    pub fn propose(&self, command: &Command<'_>, id: u64, sink: &Arc<dyn Sink>) {
        if let Err(why) = self.try_propose(command, id, sink) {
            let mut replica = self.node.consensus.replica.lock();
            replica.fail_request(sink, id, &why);
            replica.flush();
        }
    }

    fn try_propose(
        &self,
        command: &Command<'_>,
        id: u64,
        sink: &Arc<dyn Sink>,
    ) -> Result<(), Unavailable> {
        let node = &*self.node;
        if node.context.is_stopping.load(Ordering::Relaxed) {
            return Err(Unavailable::Stopping);
        }
        node.storage.disk_space.admits(command)?;
        node.proposer.batcher.push(
            command,
            id,
            sink,
            node.context.now(),
            disk_space::frees(command),
        )
    }

    /// Returns the error with which new lock requests are rejected during the restore grace period.
    /// Returns `None` if the grace period is not active.
    #[must_use]
    pub fn silence(&self) -> Option<Unavailable> {
        restore_grace::grant_error(&self.node.admin)
    }

    /// Reports a heartbeat for an attached session. Calls `sink.confirmed(id)` once a quorum has
    /// confirmed it. Heartbeats of ended or revoked sessions are never confirmed.
    pub fn heartbeat(&self, session: SessionId, id: u64, sink: &Arc<dyn Sink>) {
        self.node.tracker.heartbeats.add(session, id, sink);
    }

    /// Renews a session in a quorum round that starts immediately, and returns whether the round
    /// confirmed it. After a confirmation, this node's state is at least as recent as the leader's
    /// state was at that time.
    ///
    /// Returns `false` if the session is revoked or ending, if no leader responds in time, or if
    /// this node is cut off. Use [`NodeHandle::heartbeat`] in those cases.
    pub async fn renew(&self, session: SessionId) -> bool {
        self.renew_then_apply(session, |confirmed| Some(confirmed.leader_index)).await
    }

    /// Like [`NodeHandle::renew`], but does not wait for unrelated log entries. Only the session,
    /// its native locks and the access rules are known to be current afterwards.
    pub async fn renew_promptly(&self, session: SessionId) -> bool {
        self.renew_then_apply(session, |confirmed| Some(confirmed.session_index)).await
    }

    /// Like [`NodeHandle::renew_promptly`], but also returns `false` if the leader has applied
    /// fewer entries than this node. The leader could then still use a TTL that has since been
    /// raised.
    pub async fn renew_with_current_ttl(&self, session: SessionId) -> bool {
        let applied = self.node.consensus.replica.lock().applied.map_or(0, |applied| applied.index);
        let index = |it: Confirmation| (it.leader_index >= applied).then_some(it.session_index);
        self.renew_then_apply(session, index).await
    }

    /// Renews a session. `index` selects the log index to wait for, or rejects the confirmation.
    async fn renew_then_apply(
        &self,
        session: SessionId,
        index: impl FnOnce(Confirmation) -> Option<u64>,
    ) -> bool {
        let renewed = async {
            let confirmed = self.node.tracker.renewals.renew(session).await;
            let Some(index) = confirmed.and_then(index) else { return false };
            // Wait here, so that a lagging node does not delay the next round.
            self.node.consensus.applied(index).await;
            true
        };
        tokio::select! {
            biased;
            is_renewed = renewed => is_renewed,
            () = self.await_cut_off() => false,
        }
    }

    /// Waits until the flag of [`NodeHandle::cut_off`] is set.
    pub async fn await_cut_off(&self) {
        // The sender lives as long as the node.
        let _ = self.cut_off().wait_for(|is_cut_off| *is_cut_off).await;
    }

    /// Records activity on a session, to be included in the next heartbeat report to the leader.
    pub fn heard(&self, session: SessionId) {
        self.node.tracker.heartbeats.record_activity(session);
    }

    /// Attaches a live session to `sink` after a linearizable read. The sink receives all later
    /// events of the session, and the session's previous sink is closed.
    ///
    /// # Errors
    ///
    /// Returns `Ok(Err(..))` for an unknown session or a wrong secret, and `Err(..)` if the node is
    /// unavailable.
    pub async fn attach(
        &self,
        session: SessionId,
        secret: &Secret,
        sink: &Arc<dyn Sink>,
    ) -> Result<Result<Attached, Refusal>, Unavailable> {
        self.read_index().await?;
        let mut replica = self.node.consensus.replica.lock();
        match replica.state.authenticate(session, secret) {
            None => return Ok(Err(Refusal::UnknownSession)),
            Some(false) => return Ok(Err(Refusal::WrongSecret)),
            Some(true) => {}
        }
        let Some(view) = replica.state.session(session) else {
            return Ok(Err(Refusal::UnknownSession));
        };
        replica.subscribers.attach(session, sink);
        Ok(Ok(Attached { session: view, revision: replica.state.revision().0 }))
    }

    /// Detaches a sink and cancels its watches. Its sessions stay alive until their leases expire.
    /// Replies to pending requests may still be delivered.
    pub fn detach(&self, sink: &Arc<dyn Sink>) {
        self.node.consensus.replica.lock().subscribers.detach(sink);
    }

    /// Waits until this node has applied every entry committed before the call. Concurrent calls
    /// share one request to the leader.
    ///
    /// # Errors
    ///
    /// [`Unavailable::NoQuorum`], [`Unavailable::CutOff`], [`Unavailable::Stopping`].
    pub async fn read_index(&self) -> Result<(), Unavailable> {
        if self.node.context.is_stopping.load(Ordering::Relaxed) {
            return Err(Unavailable::Stopping);
        }
        let read = tokio::select! {
            biased;
            () = self.await_cut_off() => return Err(Unavailable::CutOff),
            read = self.node.proposer.reads.wait() => read,
        };
        read.map_err(|error| match error {
            ReadError::NoQuorum => self.node.admin.no_quorum(),
            ReadError::Stopping => Unavailable::Stopping,
        })
    }

    /// Calls `read_state` with the state machine and its latest timestamp. The read is linearizable
    /// only after [`NodeHandle::read_index`]. `read_state` blocks the node's thread, so it must be
    /// fast.
    pub fn query<R>(&self, read_state: impl FnOnce(&StateMachine, Stamp) -> R) -> R {
        let replica = self.node.consensus.replica.lock();
        read_state(&replica.state, replica.state.stamp())
    }

    /// Runs expensive work on a separate thread, typically on a cheap clone of the state machine
    /// obtained from [`NodeHandle::query`].
    ///
    /// # Errors
    ///
    /// [`Unavailable::Stopping`].
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        let done = self.node.context.environment.run(move || Ok(work())).await;
        // This fails only if the runtime is shutting down or `work` panicked.
        done.map_err(|_| Unavailable::Stopping)
    }

    /// Subscribes to changes of the etcd key-value store, including ended leases.
    #[must_use]
    pub fn key_news(&self) -> watch::Receiver<KeyNews> {
        self.node.key_news.subscribe()
    }

    /// Subscribes to changes of the access rules and access tokens.
    #[must_use]
    pub fn access_changes(&self) -> watch::Receiver<u64> {
        self.node.access_version.subscribe()
    }

    /// Returns whether this server knows that it was removed from the cluster.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        own_address::removal(&self.node.admin).is_some()
    }

    /// Queries the leader for each session's remaining TTL in milliseconds. An element is `None` if
    /// the session is unknown or the leader does not respond.
    pub async fn leases_left(&self, sessions: &[SessionId]) -> Vec<Option<u64>> {
        let request = LeaderRequest::Leases(sessions.to_vec());
        match timeout(
            self.node.context.request_timeout(),
            request_leader(&self.node.proposer, request),
        )
        .await
        {
            Ok(Some(LeaderResponse::Leases(left))) if left.len() == sessions.len() => left,
            _ => vec![None; sessions.len()],
        }
    }

    /// Sends the events of all locks whose name starts with `prefix` to `sink`, from the next entry
    /// on, until [`NodeHandle::unwatch`] or [`NodeHandle::detach`].
    pub fn watch(&self, prefix: &str, id: WatchId, sink: &Arc<dyn Sink>) {
        self.node.consensus.replica.lock().subscribers.watch(prefix, id, sink);
    }

    /// Notifies `sink` of every znode change and every ended session, from the next log entry until
    /// [`NodeHandle::detach`]. When a session ends, the resulting znode changes are delivered
    /// first. Events are delivered before the reply to the command that caused them.
    pub fn watch_tree(&self, sink: &Arc<dyn Sink>) {
        self.node.consensus.replica.lock().subscribers.watch_tree(sink);
    }

    /// Cancels a watch.
    pub fn unwatch(&self, id: WatchId, sink: &Arc<dyn Sink>) {
        self.node.consensus.replica.lock().subscribers.unwatch(id, sink);
    }

    /// Returns whether this node believes that it is the leader. Safe to call from a [`Sink`].
    #[must_use]
    pub fn leads(&self) -> bool {
        self.node.consensus.leading().is_some()
    }

    /// Returns a clock whose wall time is the median of the voters' clocks.
    #[must_use]
    pub fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.node.context.cluster_clock) as _
    }

    /// Returns the latest Raft term known to this node.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.node.consensus.leadership().term
    }

    /// Returns this node's local view of itself and the cluster.
    #[must_use]
    pub fn status(&self) -> Status {
        status::status(&self.node)
    }

    /// Returns the reason why this server is unfit, if it is.
    #[must_use]
    pub fn defect(&self) -> Option<Defect> {
        self.node.consensus.fitness().defect()
    }

    /// Returns the health of this server first, and then of each other voter that reports it.
    #[must_use]
    pub fn health(&self) -> Vec<ServerHealth> {
        status::health(&self.node)
    }

    /// Returns how long writes have made no progress on this node's disk, or have not been
    /// committed although there is a leader.
    #[must_use]
    pub fn write_stall(&self) -> Duration {
        let forwarded = self.node.proposer.batcher.oldest_in_flight();
        let uncommitted = self.node.consensus.with_policy(|policy| policy.uncommitted_since());
        let since = uncommitted.or(forwarded).filter(|_| self.node.tracker.is_served());
        let uncommitted = since.map(|since| self.node.context.now().since(since));
        self.node.storage.sync_age().max(uncommitted.unwrap_or_default())
    }

    /// Subscribes to changes of this node's readiness and of the cluster membership.
    #[must_use]
    pub fn readiness(&self) -> watch::Receiver<Readiness> {
        self.node.tracker.readiness.subscribe()
    }

    /// Subscribes to a flag that is set while this node is partitioned from a leader that other
    /// nodes can reach, or has stopped applying the entries that they commit. While the flag is
    /// set, clients should switch to another server.
    #[must_use]
    pub fn cut_off(&self) -> watch::Receiver<bool> {
        self.node.tracker.cut_off.subscribe()
    }

    /// Adds a node that was started with [`crate::Start::Join`] as a learner, and promotes it to
    /// voter once it has caught up. Can be called on any node.
    ///
    /// # Errors
    ///
    /// [`MembershipError`].
    pub async fn add_member(&self, member: Member) -> Result<(), MembershipError> {
        membership::request_change(&self.node.admin, member.into()).await.map(|_| ())
    }

    /// Adds several nodes and promotes them to voters in one step. This avoids an intermediate
    /// two-voter cluster, which cannot tolerate a failure.
    ///
    /// # Errors
    ///
    /// [`MembershipError`].
    pub async fn add_members(&self, members: Vec<Member>) -> Result<(), MembershipError> {
        joining::add_together(&self.node.admin, members).await
    }

    /// Adds a node as a permanent learner, which serves reads and forwards writes to the leader.
    ///
    /// # Errors
    ///
    /// [`MembershipError`].
    pub async fn add_learner(&self, member: Member) -> Result<(), MembershipError> {
        let Member { id, peer_address } = member;
        let request = LeaderRequest::AddLearner { id, peer_address };
        membership::request_change(&self.node.admin, request).await.map(|_| ())
    }

    /// Adds a learner that may not be running yet, or changes a learner's address. With
    /// [`Role::Voter`], the learner is promoted once it has caught up.
    ///
    /// # Errors
    ///
    /// [`MembershipError`].
    pub async fn expect_member(&self, member: Member, role: Role) -> Result<(), MembershipError> {
        let Member { id, peer_address } = member;
        let request = LeaderRequest::Expect { id, peer_address, votes: role == Role::Voter };
        membership::request_change(&self.node.admin, request).await.map(|_| ())
    }

    /// Returns the voters in this node's log, including a change that is not committed yet.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        self.node.consensus.voters().unwrap_or_default()
    }

    /// Returns the membership applied on this node, with the version that ZooKeeper clients see.
    #[must_use]
    pub fn ensemble(&self) -> Ensemble {
        ensemble::applied(&self.node.admin)
    }

    /// Replaces the membership in one step, provided that its version is still `base`. Reachable
    /// new voters catch up with the log first. Can be called on any node. Dropping the future does
    /// not cancel the change.
    ///
    /// # Errors
    ///
    /// [`ReconfigureError`].
    pub async fn reconfigure(
        &self,
        base: u64,
        members: Vec<ClusterMember>,
    ) -> Result<(), ReconfigureError> {
        let (done, outcome) = oneshot::channel();
        let node = Arc::clone(&self.node);
        self.node.context.spawn(async move {
            // The receiver may have been dropped.
            let _ = done.send(ensemble::request_reconfigure(&node.admin, base, &members).await);
        });
        outcome.await.unwrap_or(Err(ReconfigureError::Unknown))
    }

    /// Publishes this node to ZooKeeper clients once it is a voter, with `advertised` as its client
    /// address.
    ///
    /// Set `reconfig` if clients may change the membership. In that case, the node is published
    /// even if it is the only member, and an address that a client has set is kept unless
    /// `advertised` is given. Call this method once, on the node's runtime.
    pub fn keep_listed(&self, advertised: Option<String>, reconfig: bool) {
        let own = OwnListing { advertised, reconfig };
        self.node.context.spawn(listing::keep_listed(Arc::clone(&self.node.admin), own));
    }

    /// Removes a member. If the member is the leader, it transfers leadership first. Can be called
    /// on any node.
    ///
    /// # Errors
    ///
    /// [`MembershipError`].
    pub async fn remove_member(&self, node: NodeId) -> Result<(), MembershipError> {
        membership::request_change(
            &self.node.admin,
            LeaderRequest::RemoveMember { id: node, again: false },
        )
        .await
        .map(|_| ())
    }

    /// Transfers leadership to `to`, or to the best up-to-date voter. Can be called on any node.
    ///
    /// # Errors
    ///
    /// [`MembershipError`].
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, MembershipError> {
        let request = leadership_transfer::transfer_request(&self.node.admin, to);
        membership::request_change(&self.node.admin, request).await
    }

    /// Takes a snapshot now, and purges the log before it.
    ///
    /// # Errors
    ///
    /// [`Unavailable::Stopping`].
    pub async fn snapshot(&self) -> Result<(), Unavailable> {
        let stopping = |_| Unavailable::Stopping;
        let raft = self.node.consensus.raft();
        let applied = self.node.consensus.replica.lock().applied;
        let mut metrics = raft.data_metrics();
        raft.trigger().snapshot().await.map_err(stopping)?;
        while metrics.borrow_watched().snapshot < applied {
            metrics.changed().await.map_err(|_| Unavailable::Stopping)?;
        }
        let Some(applied) = applied else { return Ok(()) };
        raft.trigger().purge_log(applied.index).await.map_err(stopping)
    }

    /// Returns a linearizable backup of the state machine in the snapshot format.
    ///
    /// # Errors
    ///
    /// [`Unavailable`].
    pub async fn backup(&self) -> Result<Vec<u8>, Unavailable> {
        self.read_index().await?;
        let (meta, state) = {
            let replica = self.node.consensus.replica.lock();
            (replica.meta(), replica.state.clone())
        };
        let image = self.node.context.environment.run_low_priority("backup", move || {
            let mut image = Vec::new();
            write_image(&mut image, &meta, &state)?;
            Ok(image)
        });
        // Writing to memory cannot fail, so an error means that the node is stopping.
        image.await.map_err(|_| Unavailable::Stopping)
    }

    /// Stops the node. Transfers leadership, waits briefly for in-flight commands, and then closes
    /// the sinks and the log.
    pub async fn stop(&self) {
        let node = &self.node;
        if node.consensus.leading().is_some() && !node.consensus.is_single_voter() {
            // If the transfer fails, the remaining voters elect a leader after this node stops.
            let transfer = self.transfer_leadership(None);
            let _ = timeout(Duration::from_secs(2), transfer).await;
        }
        node.context.is_stopping.store(true, Ordering::Relaxed);
        let drained = async {
            while node.proposer.batcher.queued_bytes() > 0 {
                sleep(Duration::from_millis(5)).await;
            }
        };
        let _ = timeout(Duration::from_secs(1), drained).await;
        node.consensus.fail_all(&node.proposer.batcher.take_queued(), &Unavailable::Stopping);
        node.consensus.fail_all(&node.proposer.batcher.take_in_flight(), &Unavailable::Unknown);
        node.consensus.replica.lock().subscribers.close_all("this server is stopping");
        // openraft is stopped regardless of the result.
        let _ = node.consensus.raft().shutdown().await;
        let mut tasks = std::mem::take(&mut *node.context.tasks.lock());
        tasks.shutdown().await;
        start::release(node).await;
    }

    /// Waits for a fatal error. The caller should log it and exit the process.
    pub async fn fault(&self) -> Fault {
        let mut fault = self.node.context.fault.subscribe();
        loop {
            if let Some(fault) = &*fault.borrow_and_update() {
                return fault.clone();
            }
            if fault.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
