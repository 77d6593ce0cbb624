//! Deliberate bugs, which tests use to verify that the simulator's checkers detect violations.
//!
//! Each mutation breaks one guarantee at one marked place in the code. This module is compiled only
//! with the `mutations` feature, which only the workspace's tests enable. Even then, a mutation has
//! no effect until a thread activates it.

use std::cell::Cell;

/// A deliberate bug that tests can activate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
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
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Self; 11] = [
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

    /// Runs `work` with this mutation active on the current thread.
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

/// Returns whether `mutation` is active on the current thread.
pub(crate) fn mutated(mutation: Mutation) -> bool {
    CHOSEN.get() == Some(mutation)
}

thread_local! {
    static CHOSEN: Cell<Option<Mutation>> = const { Cell::new(None) };
}
