//! Deliberately injected bugs that verify the simulator's checkers.
//!
//! Each mutation breaks one guarantee, and the simulator's tests require it to be detected. This
//! module is compiled only with the `mutations` feature, which no release binary enables. A
//! mutation is active only on the thread that selects it.

use std::cell::Cell;

/// A deliberately injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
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
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Self; 19] = [
        Self::AcknowledgeBeforeSync,
        Self::ReadWithoutQuorum,
        Self::ExpireInAnyTerm,
        Self::ConfirmWithoutQuorum,
        Self::ApplyTwiceAfterRestart,
        Self::FoundThoughCalled,
        Self::ForgetSuccessor,
        Self::SkipOldClusterProbe,
        Self::ForgetSighting,
        Self::DropSightingAsFollower,
        Self::EndSuspensionAtOnce,
        Self::CountReplayedRestart,
        Self::JoinWithoutStartMarker,
        Self::ForgetRetirement,
        Self::IgnoreRetiredWork,
        Self::CountDelayedAcks,
        Self::RetryClusterIdAtOnce,
        Self::RestartLeaderTasks,
        Self::StepDownAfterRecovery,
    ];

    /// Runs `work` with this mutation, on this thread only.
    pub fn during<T>(self, work: impl FnOnce() -> T) -> T {
        struct Restore(Option<Mutation>);
        impl Drop for Restore {
            fn drop(&mut self) {
                CHOSEN.set(self.0);
            }
        }
        let _restore = Restore(CHOSEN.replace(Some(self)));
        work()
    }
}

/// Returns whether `mutation` is active on this thread.
pub(crate) fn mutated(mutation: Mutation) -> bool {
    CHOSEN.get() == Some(mutation)
}

thread_local! {
    static CHOSEN: Cell<Option<Mutation>> = const { Cell::new(None) };
}
