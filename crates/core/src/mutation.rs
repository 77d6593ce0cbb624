//! Deliberate bugs, which tests use to verify that the simulator's checkers detect violations.
//!
//! Each mutation breaks one guarantee at one marked place, in this crate or one above it. This
//! module is compiled only with the `mutations` feature, which only the workspace's tests enable.
//! Even then, a mutation has no effect until a thread activates it.

use std::cell::Cell;

/// A deliberate bug that tests can activate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    // The state machine.
    /// A lock that was removed and is created again reuses an old fencing token.
    ReuseTokens,
    /// The lock is granted to the second waiter in its queue before the first.
    SkipWaiter,
    /// Cancelling a waiter does not grant the lock to the next eligible waiter.
    LoseWakeUp,
    /// A retried request misses the reply cache and is executed again.
    ForgetAnswers,
    /// Snapshots omit the reply cache, so retried requests are executed again after a restart.
    LoseAnswersInSnapshot,
    /// Sequential znodes are numbered by the current child count, so numbers are reused.
    ReuseNumbers,
    /// One ephemeral znode survives the end of its session.
    KeepEphemeral,
    /// A failed `multi` request does not roll back its earlier operations.
    KeepHalfOfMulti,
    /// A run-once attempt is allowed to start without being recorded.
    BeginUnrecorded,
    /// A run-once result is accepted from a holder that did not start the attempt.
    TakeAnyResult,
    /// Non-blocking acquire requests skip authorization.
    ForgetToAsk,
    /// A delayed copy of a combined open creates its session again.
    ReopenSpentSession,

    // The node.
    /// The log reports a batch as durable without an fsync.
    AcknowledgeBeforeSync,
    /// A leader serves reads without confirming its leadership.
    ReadWithoutQuorum,
    /// A leader keeps the session leases from an earlier term, and proposes to end sessions
    /// regardless of the term.
    ExpireInAnyTerm,
    /// A leader confirms heartbeats without checking that it still leads.
    ConfirmWithoutQuorum,
    /// The first entry after a restart is applied twice.
    ApplyTwiceAfterRestart,
    /// Server 1 bootstraps a cluster even though a member of an existing cluster has contacted it.
    FoundThoughCalled,
    /// An old server stops waiting when its successor no longer responds.
    ForgetSuccessor,
    /// A restored server grants locks before it has probed the old cluster.
    SkipOldClusterProbe,
    /// A restart discards the fact that the old cluster was running.
    ForgetSighting,
    /// A follower discards the fact that the old cluster was running.
    DropSightingAsFollower,
    /// The leader restarts the grace period's timer before its followers can catch up.
    EndSuspensionAtOnce,
    /// A follower accepts a restart of the grace period from the entries that it had missed.
    CountReplayedRestart,
    /// A server that joins a restored cluster does not record that it has a log.
    JoinWithoutStartMarker,
    /// A restart discards the fact that the cluster was retired.
    ForgetRetirement,
    /// A successor ignores the work that a retired server reports.
    IgnoreRetiredWork,
    /// A leader mistakes a response to an old message for a response to a new one.
    CountDelayedAcks,
    /// A leader retries a rejected cluster ID without a pause.
    RetryClusterIdAtOnce,
    /// A leader starts its tasks again whenever it retries the cluster ID.
    RestartLeaderTasks,
    /// A leader steps down although its obstacle ended during the successor's proof.
    StepDownAfterRecovery,
    /// A leader confirms a follower's request alone, although it has voted in a later term.
    IgnoreLeaderVote,
    /// A follower accepts a leader's confirmation, although it has voted in a later term.
    IgnoreFollowerVote,
    /// The leader and any one follower count as a quorum.
    CountAnyPair,
    /// The leader and a follower count as a quorum during a membership change.
    IgnorePendingMembership,
    /// A follower counts as a voter without the entry that made it one.
    CountStaleMember,
    /// A leader confirms a follower's request before it has applied an entry of its term.
    ConfirmBeforeFirstEntry,
    /// A read joins a request to the leader that was sent before it arrived.
    JoinSentRead,

    // The front ends.
    /// Responds to ZooKeeper clients whose session has not been confirmed recently.
    AnswerUnconfirmed,
    /// Serves etcd and Consul reads without a read index.
    ReadKeysLocally,
    /// Starts etcd watches one revision late.
    SkipFirstRevision,
    /// Reports an etcd lease or Consul session as renewed without contacting the leader.
    RenewLocally,

    // The client.
    /// Starts the lease when a heartbeat is confirmed, instead of when the heartbeat was sent.
    CountFromReceipt,
    /// Reports a run-once result as stored although the lock had been lost.
    StoreWhenLost,
    /// Treats a ZooKeeper session as renewed as soon as a ping succeeds, without waiting for a
    /// majority to confirm a write.
    TrustPings,
}

impl Mutation {
    /// The mutations of the state machine.
    pub const OF_CORE: [Self; 11] = [
        Self::ReuseTokens,
        Self::SkipWaiter,
        Self::LoseWakeUp,
        Self::ForgetAnswers,
        Self::LoseAnswersInSnapshot,
        Self::ReuseNumbers,
        Self::KeepEphemeral,
        Self::KeepHalfOfMulti,
        Self::BeginUnrecorded,
        Self::TakeAnyResult,
        Self::ForgetToAsk,
    ];

    /// Runs `work` with this mutation active on the current thread, in addition to any others.
    pub fn during<T>(self, work: impl FnOnce() -> T) -> T {
        struct Restore(u64);
        impl Drop for Restore {
            fn drop(&mut self) {
                ACTIVE.set(self.0);
            }
        }
        let _restore = Restore(ACTIVE.replace(ACTIVE.get() | self.bit()));
        work()
    }

    const fn bit(self) -> u64 {
        1 << self as u8
    }
}

/// Returns whether `mutation` is active on the current thread.
#[must_use]
pub fn mutated(mutation: Mutation) -> bool {
    ACTIVE.get() & mutation.bit() != 0
}

thread_local! {
    static ACTIVE: Cell<u64> = const { Cell::new(0) };
}
