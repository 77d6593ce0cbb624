//! Opens a session together with its first request.
//!
//! A delayed copy of that command must not open a session again that has ended, because it would
//! acquire a lock or start a job for a client that is gone. The state therefore remembers the
//! latest such IDs. Each command carries a revision that its client has read before its first copy.
//! A session that any copy has opened ends after that revision, so either its ID is still
//! remembered, or the [horizon](SpentIds::horizon) has passed the revision.

use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::Ids;
use crate::collections::Shards;
use crate::model::{ApplyContext, Outcome};
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::{
    ClusterId, EndReason, FeatureLevel, IdRef, Number, OwnerRef, Refusal, Reply, Request, Revision,
    Right, Secret, SessionId, StateMachine,
};

/// The state remembers at least this many IDs.
const SPENT_IDS_MIN: usize = 65_536;

/// IDs are forgotten in groups of this size, which clones of the state share.
const GROUP_LEN: usize = 256;

/// What a client has read before it sends [`Command::OpenAndRequest`](crate::Command).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// The cluster's ID. A restore forgets the sessions that have ended, and changes this ID.
    pub cluster: ClusterId,
    /// The server's revision, which may be stale.
    pub revision: Revision,
}

/// A session to open with its first request. Its ID must never be used for a plain
/// [`Command::OpenSession`](crate::Command), whose delayed copy could recreate the session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opening<'a> {
    /// A random ID.
    pub session: SessionId,
    /// The session secret.
    pub secret: Secret,
    /// The TTL in milliseconds.
    pub ttl_ms: u32,
    /// The TTL instead, if it is shorter and the first request is queued.
    pub waiter_ttl_ms: u32,
    /// The client's metadata.
    #[serde(borrow)]
    pub owner: OwnerRef<'a>,
    /// The same for all copies of the command.
    pub seen: Seen,
}

/// The latest IDs of openings that were refused or abandoned, or whose sessions have ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct SpentIds {
    ids: Shards<SessionId, (), 1_024>,
    /// Each ID with the revision at which it was added, oldest first.
    groups: VecDeque<Arc<Vec<(SessionId, Revision)>>>,
    /// The revision of the newest ID that has been forgotten.
    pub(crate) horizon: Revision,
}

impl SpentIds {
    pub(crate) fn add(&mut self, id: SessionId, revision: Revision) {
        if !self.ids.insert(id, ()) {
            return;
        }
        match self.groups.back_mut().filter(|group| group.len() < GROUP_LEN) {
            Some(group) => Arc::make_mut(group).push((id, revision)),
            None => self.groups.push_back(Arc::new(vec![(id, revision)])),
        }

        if self.ids.len() >= SPENT_IDS_MIN + GROUP_LEN
            && let Some(oldest) = self.groups.pop_front()
        {
            for (id, revision) in oldest.iter() {
                self.ids.remove(id);
                self.horizon = self.horizon.max(*revision);
            }
        }
    }

    /// Iterates in the order of insertion.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, Revision)> {
        self.groups.iter().flat_map(|group| group.iter().copied())
    }
}

impl StateMachine {
    /// Returns what a client needs to open a session with its first request, or `None` if the
    /// cluster does not support that yet.
    #[must_use]
    pub fn seen(&self) -> Option<Seen> {
        let cluster = self.cluster.filter(|_| self.feature_level >= FeatureLevel::COMBINED_OPEN)?;
        Some(Seen { cluster, revision: self.revision })
    }

    /// Returns whether no opening with this ID and `seen` can create a session any more.
    #[must_use]
    pub fn is_spent(&self, session: SessionId, seen: Seen) -> bool {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::ReopenSpentSession) {
            return false;
        }
        self.cluster != Some(seen.cluster)
            || seen.revision < self.spent_ids.horizon
            || self.spent_ids.ids.get(&session).is_some()
    }

    pub(crate) fn open_and_request(
        &mut self,
        opening: &Opening<'_>,
        number: Number,
        request: &Request<'_>,
        ids: Option<&[IdRef<'_>]>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        if self.feature_level < FeatureLevel::COMBINED_OPEN {
            return Err(Refusal::FeatureLevelTooLow);
        }
        let session = opening.session;
        let is_new = !self.is_opened_with(session, &opening.secret);
        if is_new && let Err(refusal) = self.open_once(opening, ids, context) {
            // A later copy could succeed, after the client has moved on.
            self.spent_ids.add(session, self.revision);
            return Err(refusal);
        }

        let first = self.request(session, (number, number), request, ids, context);
        let first = first.unwrap_or_else(Reply::Refused);
        if is_new && matches!(first, Reply::Queued { .. }) {
            self.client(session).ttl_ms = opening.ttl_ms.min(opening.waiter_ttl_ms);
        }
        Ok(Reply::Opened { is_new, first: Box::new(first) })
    }

    /// Ends the session of an opening, and undoes the job that it has started. If no copy has
    /// arrived yet, none will open the session.
    pub(crate) fn abandon_opening(
        &mut self,
        session: SessionId,
        secret: &Secret,
        acquire: Number,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        if self.feature_level < FeatureLevel::COMBINED_OPEN {
            return Err(Refusal::FeatureLevelTooLow);
        }
        if !self.is_opened_with(session, secret) {
            self.spent_ids.add(session, self.revision);
            return Ok(Reply::Done);
        }

        let released = self.undo_and_cancel(session, acquire, context).unwrap_or(Reply::Done);
        self.end_session(session, EndReason::Closed, context).map(|_| released)
    }

    fn is_opened_with(&self, session: SessionId, secret: &Secret) -> bool {
        self.sessions.get(&session).is_some_and(|it| it.has_opening && it.has_secret(secret))
    }

    fn open_once(
        &mut self,
        opening: &Opening<'_>,
        ids: Option<&[IdRef<'_>]>,
        context: &mut ApplyContext<'_>,
    ) -> Result<(), Refusal> {
        let Opening { session, ref secret, ttl_ms, waiter_ttl_ms, ref owner, seen } = *opening;
        if ids.is_some_and(|ids| !self.knows(ids)) {
            return Err(Refusal::NotAllowed { right: Right::Read });
        }
        // The revision of this command itself cannot have been read before it.
        if self.is_spent(session, seen)
            || seen.revision >= self.revision
            || self.sessions.get(&session).is_some()
        {
            return Err(Refusal::UnknownSession);
        }
        super::session::check_ttl(waiter_ttl_ms)?;

        self.open_session(session, secret, ttl_ms, owner, ids.map(Ids::new), context)?;
        self.client(session).has_opening = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
