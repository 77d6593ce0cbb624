//! Deliberate faults in the front ends, which prove that the simulator finds them.
//!
//! Each mutation breaks one promise in one place, marked there. The feature `mutations` is for the
//! simulator's tests; no program of the product enables it. With it, nothing is broken until a
//! thread chooses a mutation for itself.

use std::cell::Cell;

/// One deliberate fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// ZooKeeper's clients are answered although their session hasn't been confirmed lately.
    AnswerUnconfirmed,
    /// etcd's clients read keys without a read index.
    ReadKeysLocally,
    /// A watch of etcd's clients begins one revision late.
    SkipFirstRevision,
    /// A lease of etcd's clients is said to be renewed without a word to the leader.
    RenewLocally,
}

impl Mutation {
    /// All of them.
    pub const ALL: [Self; 4] = [
        Self::AnswerUnconfirmed,
        Self::ReadKeysLocally,
        Self::SkipFirstRevision,
        Self::RenewLocally,
    ];

    /// Runs `work` with this mutation, on this thread alone.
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

/// Whether this thread has chosen `mutation`.
pub(crate) fn mutated(mutation: Mutation) -> bool {
    CHOSEN.get() == Some(mutation)
}

thread_local! {
    static CHOSEN: Cell<Option<Mutation>> = const { Cell::new(None) };
}
