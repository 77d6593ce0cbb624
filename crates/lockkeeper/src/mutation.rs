//! Deliberate bugs, which are used to verify that the simulator detects violations.
//!
//! Each mutation breaks one guarantee at one marked location. This module is compiled only with the
//! `mutations` feature, which only the workspace's tests enable. Even then, a mutation has no
//! effect until a thread activates it.

use std::cell::Cell;

/// A deliberate bug in the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Starts the lease when a heartbeat is confirmed, instead of when the heartbeat was sent.
    CountFromReceipt,
    /// Reports a run-once result as stored although the lock had been lost.
    StoreWhenLost,
    /// Treats a ZooKeeper session as renewed as soon as a ping succeeds, without waiting for a
    /// majority to confirm a write.
    TrustPings,
}

impl Mutation {
    /// All client mutations.
    pub const ALL: [Self; 3] = [Self::CountFromReceipt, Self::StoreWhenLost, Self::TrustPings];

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

/// Whether `mutation` is active on the current thread.
pub(crate) fn mutated(mutation: Mutation) -> bool {
    CHOSEN.get() == Some(mutation)
}

thread_local! {
    static CHOSEN: Cell<Option<Mutation>> = const { Cell::new(None) };
}
