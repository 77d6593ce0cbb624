//! Group commit: delays a proposal until most active clients have sent their next request.
//!
//! Each commit has a fixed cost on every node: a disk write, messages and several event loop
//! iterations. Clients in the same commit get their replies together and send their next requests
//! soon afterwards. Under load, the leader therefore collects batches from all nodes until they
//! cover most active clients, so that one large commit replaces many small ones.
//!
//! The number of active clients is estimated as the recent maximum of pending commands. If too few
//! requests arrive within [`WAIT_MAX`], the next few commits are not delayed. Commits are never
//! delayed while fewer than [`ACTIVE_MIN`] commands are active.
//!
//! The wait also ends with the first batch that arrives after the time of one commit. Otherwise, a
//! steady stream of requests would multiply the latency of a cluster with fast disks.
//!
//! Batches are proposed in arrival order.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{Command, Stamp};
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::commands::Proposer;
use crate::raft::{Batch, Callback, Types, committed_leader, entry};

/// Commits are not delayed while fewer than this many commands are active.
const ACTIVE_MIN: usize = 16;

/// A commit with this many commands is not delayed further, because its fixed cost is negligible.
const COMMANDS_TARGET: usize = 512;

/// The longest wait for more requests. The timer's resolution adds up to 1 ms.
const WAIT_MAX: Duration = Duration::from_millis(2);

/// The maximum number of consecutive commits that are not delayed after a wait in which too few
/// requests arrived.
const SKIP_MAX: u32 = 4;

/// The pending proposals and the number of commands in flight.
#[derive(Default)]
pub(crate) struct GroupCommit {
    state: Mutex<State>,
    /// Notified when a proposal was added.
    arrived: Notify,
    /// Notified when enough commands are pending.
    due: Notify,
}

#[derive(Default)]
struct State {
    /// Pending proposals in arrival order. Bounded by each node's limit on in-flight batches.
    waiting: Vec<Proposal>,
    /// The number of pending commands, and of proposed commands whose outcome is not yet known.
    waiting_count: usize,
    in_flight_count: usize,
    /// The recent maximum of `waiting_count + in_flight_count`.
    active: usize,
    /// When the oldest pending proposal arrived.
    waiting_since: Option<Instant>,
    /// The moving average of the time from a proposal to its outcome.
    commit_time: Option<Duration>,
    /// Whether the pending proposals have waited for that long.
    is_late: bool,
    /// Whether the node has stopped accepting proposals.
    is_closed: bool,
}

struct Proposal {
    /// The only term in which the batch may be proposed.
    term: u64,
    batch: Bytes,
    /// The number of commands in the batch, capped at [`COMMANDS_TARGET`].
    count: usize,
    refused: Box<dyn FnOnce(ForwardReason) + Send>,
}

/// A guard that counts a proposal's commands as in flight until it is dropped.
struct InFlight {
    group_commit: Arc<GroupCommit>,
    count: usize,
}

impl InFlight {
    fn finish(self, took: Duration) {
        let mut state = self.group_commit.state.lock();
        state.commit_time =
            Some(state.commit_time.map_or(took, |average| (7 * average + took) / 8));
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.group_commit.state.lock().in_flight_count -= self.count;
    }
}

impl State {
    /// Returns whether to commit now instead of waiting for more commands.
    fn is_due(&self) -> bool {
        let most = self.active - self.active / 4;
        self.is_late || self.active < ACTIVE_MIN || self.waiting_count >= most.min(COMMANDS_TARGET)
    }

    fn take_all(&mut self) -> Vec<Proposal> {
        // Decay the estimate, so that departed clients stop counting after a few commits.
        self.active -= self.active.div_ceil(16);
        self.in_flight_count += mem::take(&mut self.waiting_count);
        self.waiting_since = None;
        self.is_late = false;
        mem::take(&mut self.waiting)
    }
}

impl GroupCommit {
    /// Queues a batch to be proposed in `term` only. If the batch is not appended to the log,
    /// `refused` is called with the reason and the batch is not retried.
    pub(crate) fn push(
        &self,
        term: u64,
        batch: Bytes,
        refused: impl FnOnce(ForwardReason) + Send + 'static,
    ) {
        let count = count(&batch);
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        state.waiting.push(Proposal { term, batch, count, refused: Box::new(refused) });
        state.waiting_count += count;
        state.active = state.active.max(state.waiting_count + state.in_flight_count);
        let now = Instant::now();
        let waited = now - *state.waiting_since.get_or_insert(now);
        state.is_late = state.commit_time.is_some_and(|limit| waited > limit);

        if state.waiting.len() == 1 {
            self.arrived.notify_one();
        } else if state.is_due() {
            self.due.notify_waiters();
        }
    }

    /// Waits for more commands after the first proposal. Returns whether enough arrived in time.
    async fn collect(&self) -> bool {
        let due = self.due.notified();
        if self.is_due() || timeout(WAIT_MAX, due).await.is_ok() {
            return true;
        }
        // The missing clients have probably left, so the others must not wait for them again.
        let mut state = self.state.lock();
        state.active = state.active.min(2 * (state.waiting_count + state.in_flight_count));
        false
    }

    fn is_due(&self) -> bool {
        self.state.lock().is_due()
    }
}

/// The number of commands in a batch, counted up to [`COMMANDS_TARGET`]. A command that ends a
/// session does not count, because no further request follows it.
fn count(batch: &[u8]) -> usize {
    let mut rest = entry::decode(batch).map_or(&[][..], |view| view.commands);
    let commands = std::iter::from_fn(|| {
        let decoded = Command::decode(rest)?;
        rest = decoded.rest;
        let inner = decoded.command.inner();
        Some(matches!(inner.unwrap_or(decoded.command), Command::EndSession { .. }))
    });
    commands.take(COMMANDS_TARGET).filter(|is_end| !is_end).count()
}

/// Proposes the batches until the node stops.
pub(crate) async fn run(proposer: Arc<Proposer>) {
    let group_commit = &*proposer.group_commit;
    let _closing = Closing(group_commit);
    // The remaining commits that skip the delay, and the count to use after the next failed wait.
    let (mut skipping, mut skip) = (0, 1);
    loop {
        group_commit.arrived.notified().await;
        if skipping > 0 {
            skipping -= 1;
        } else if !group_commit.is_due() && !proposer.consensus.is_single_voter() {
            // A single voter's commit is so short that waiting would only add latency.
            if group_commit.collect().await {
                skip = 1;
            } else {
                skipping = skip;
                skip = (2 * skip).min(SKIP_MAX);
            }
        }
        let all = group_commit.state.lock().take_all();
        for proposal in all {
            propose(&proposer, proposal).await;
        }
    }
}

async fn propose(proposer: &Proposer, Proposal { term, batch, count, refused }: Proposal) {
    let in_flight = InFlight { group_commit: Arc::clone(&proposer.group_commit), count };
    let proposed = Instant::now();
    let outcome = Callback::new(move |result: ClientWriteResult<Types>| {
        in_flight.finish(proposed.elapsed());
        // Any other outcome means that the batch was appended. Replies are sent on apply.
        if let Err(ClientWriteError::ForwardToLeader(forward)) = result {
            refused(forward.reason);
        }
    });
    let timestamp = Stamp(proposer.context.wall_ms());
    let write = proposer.consensus.raft().write(Batch(entry::set_timestamp(batch, timestamp)));
    #[cfg(feature = "mutations")]
    let term = if mutated(Mutation::ExpireInAnyTerm) {
        proposer.consensus.leadership().term
    } else {
        term
    };
    let write = write.with_leader(committed_leader(term)).responder(outcome);
    if let Err(fatal) = write.await {
        proposer.consensus.fail_raft(&fatal);
    }
}

/// Drops pending proposals when the task ends, to break their reference cycle with the node.
struct Closing<'a>(&'a GroupCommit);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        let waiting = {
            let mut state = self.0.state.lock();
            state.is_closed = true;
            mem::take(&mut state.waiting)
        };
        drop(waiting);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a batch with the given number of commands.
    fn batch(commands: usize) -> Bytes {
        let mut batch = entry::begin();
        (0..commands).for_each(|_| Command::EndSilence.encode(&mut batch));
        entry::seal(batch, entry::BatchId::INTERNAL)
    }

    fn take_all(group_commit: &GroupCommit) -> usize {
        let all = group_commit.state.lock().take_all();
        all.iter().map(|proposal| proposal.count).sum()
    }

    #[test]
    fn group_commit_waits_only_for_recently_active_clients() {
        let group_commit = Arc::new(GroupCommit::default());
        let push = |commands| group_commit.push(1, batch(commands), |_| {});
        let land = |count| drop(InFlight { group_commit: Arc::clone(&group_commit), count });
        // A few commands aren't delayed.
        push(3);
        assert!(group_commit.is_due());
        assert_eq!(take_all(&group_commit), 3);
        // New commands and in-flight commands both count as active.
        push(37);
        assert_eq!(take_all(&group_commit), 37);
        land(40);
        push(20);
        assert!(!group_commit.is_due(), "20 more clients are expected");
        push(10);
        assert!(group_commit.is_due());
        assert_eq!(take_all(&group_commit), 30);
        land(30);
        // Now there is a single client.
        let alone = (0..).find(|_| {
            push(1);
            let is_due = group_commit.is_due();
            take_all(&group_commit);
            land(1);
            is_due
        });
        assert!(alone.is_some_and(|commits| commits < 30), "{alone:?}");
    }

    #[test]
    fn group_commit_does_not_wait_once_the_target_command_count_is_reached() {
        let group_commit = GroupCommit::default();
        (0..4).for_each(|_| group_commit.push(1, batch(3_000), |_| {}));
        assert_eq!(take_all(&group_commit), 4 * COMMANDS_TARGET);
        group_commit.push(1, batch(COMMANDS_TARGET - 1), |_| {});
        assert!(!group_commit.is_due());
        group_commit.push(1, batch(1), |_| {});
        assert!(group_commit.is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn steady_stream_of_requests_waits_for_the_time_of_one_commit() {
        let group_commit = Arc::new(GroupCommit::default());
        let push = |commands| group_commit.push(1, batch(commands), |_| {});
        let commit_time = Duration::from_micros(300);
        push(400);
        let count = take_all(&group_commit);
        InFlight { group_commit: Arc::clone(&group_commit), count }.finish(commit_time);

        for _ in 0..3 {
            let started = Instant::now();
            push(1);
            while !group_commit.is_due() {
                tokio::time::advance(Duration::from_micros(100)).await;
                push(1);
            }
            assert_eq!(started.elapsed(), commit_time + Duration::from_micros(100));
            take_all(&group_commit);
        }
    }

    #[test]
    fn proposals_are_dropped_when_the_node_stops() {
        let group_commit = GroupCommit::default();
        let held = Arc::new(());
        let refused = |held: Arc<()>| move |_| drop(held);
        group_commit.push(1, batch(1), refused(Arc::clone(&held)));
        drop(Closing(&group_commit));
        group_commit.push(1, batch(1), refused(Arc::clone(&held)));
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn single_client_waits_only_once_after_a_burst() {
        let group_commit = Arc::new(GroupCommit::default());
        for (commands, is_in_time) in [(500, true), (1, false), (1, true)] {
            group_commit.push(1, batch(commands), |_| {});
            assert_eq!(group_commit.collect().await, is_in_time);
            let count = take_all(&group_commit);
            drop(InFlight { group_commit: Arc::clone(&group_commit), count });
        }
    }

    #[test]
    fn ending_sessions_do_not_count_as_active_clients() {
        use lockkeeper_core::{EndReason, SessionId};
        let mut batch = entry::begin();
        Command::EndSession { session: SessionId(1), reason: EndReason::Closed }.encode(&mut batch);
        Command::EndSilence.encode(&mut batch);
        assert_eq!(count(&entry::seal(batch, entry::BatchId::INTERNAL)), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_when_enough_commands_arrive_or_at_the_time_limit() {
        let group_commit = GroupCommit::default();
        let push = |commands| group_commit.push(1, batch(commands), |_| {});
        push(40);
        take_all(&group_commit);
        push(1);
        let start = Instant::now();
        assert!(!tokio::join!(group_commit.collect(), async { push(1) }).0);
        assert_eq!(start.elapsed(), WAIT_MAX);
        assert!(tokio::join!(group_commit.collect(), async { push(200) }).0);
        assert_eq!(start.elapsed(), WAIT_MAX);
    }
}
