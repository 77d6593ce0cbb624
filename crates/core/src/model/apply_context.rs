//! The context and result types that command handlers share.

use crate::{Event, Refusal, Reply, Revision, Stamp, Token};

/// The result of executing a command.
pub(crate) type Outcome = Result<Reply, Refusal>;

/// The context for applying one log entry.
pub(crate) struct ApplyContext<'a> {
    /// The entry's timestamp, or the replicated time if that is later.
    pub(crate) at: Stamp,
    /// The leader's timestamp before clamping.
    pub(crate) leader_time: Stamp,
    pub(crate) events: &'a mut Vec<Event>,
    /// Whether this command has already used its own revision as the fencing token of a grant.
    has_granted: bool,
    /// The amount of work that counts towards the grant limit. It is the number of grants made to
    /// waiters, plus the number of pending locks that were visited.
    pub(crate) granted: usize,
    /// Whether a client on this replica waits for the reply. This must not affect the state.
    pub(crate) wants_reply: bool,
}

impl<'a> ApplyContext<'a> {
    pub(crate) fn new(at: Stamp, leader_time: Stamp, events: &'a mut Vec<Event>) -> Self {
        Self { at, leader_time, events, has_granted: false, granted: 0, wants_reply: true }
    }

    /// Returns the time since `start`, or 0 if the time has been set back beyond it.
    pub(crate) const fn ms_since(&self, start: Stamp) -> u64 {
        self.at.0.saturating_sub(start.0)
    }

    pub(crate) fn push(&mut self, event: Event) {
        self.events.push(event);
    }

    /// Allocates a fencing token. The first grant uses the command's revision, and each further
    /// grant advances the revision.
    pub(crate) fn next_token(&mut self, revision: &mut Revision) -> Token {
        if std::mem::replace(&mut self.has_granted, true) {
            revision.0 += 1;
        }
        Token(revision.0)
    }
}
