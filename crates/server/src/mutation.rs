//! Deliberate bugs in the front ends, used to verify that the simulator detects such bugs.
//!
//! Each mutation breaks one guarantee at one marked location. Only the workspace's tests enable the
//! `mutations` feature. Even then, a mutation is inactive until a thread selects it.

use std::cell::Cell;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Responds to ZooKeeper clients whose session has not been confirmed recently.
    AnswerUnconfirmed,
    /// Serves etcd and Consul reads without a read index.
    ReadKeysLocally,
    /// Starts etcd watches one revision late.
    SkipFirstRevision,
    /// Reports an etcd lease or Consul session as renewed without contacting the leader.
    RenewLocally,
}

impl Mutation {
    /// All mutations.
    pub const ALL: [Self; 4] = [
        Self::AnswerUnconfirmed,
        Self::ReadKeysLocally,
        Self::SkipFirstRevision,
        Self::RenewLocally,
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

/// Whether `mutation` is active on the current thread.
pub(crate) fn mutated(mutation: Mutation) -> bool {
    CHOSEN.get() == Some(mutation)
}

thread_local! {
    static CHOSEN: Cell<Option<Mutation>> = const { Cell::new(None) };
}
