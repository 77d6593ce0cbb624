//! Request deduplication: a per-session cache of replies to requests that may be retried.
//!
//! A client that misses a reply retries with the same request number, on any node. The reply is
//! cached until the client acknowledges it by raising its low watermark (`floor`). The cache tracks
//! individual numbers at or above the low watermark, because the requests of a session can arrive
//! in any order.
//!
//! ```text
//!        floor                          floor + OPEN_REQUESTS_MAX
//!   ───────┼───────────────────────────────────┼──────────────▶ numbers
//!   too old│ cached, granted, queued or new    │ limit reached
//! ```
//!
//! An acquire request that is granted or queued needs no cache entry. The reply to a retry is built
//! from the current state, so it includes any grant that happened in the meantime. Once the request
//! is no longer granted or queued, a reply is cached for late retries. The cache of an idle session
//! therefore contains only unacknowledged replies.
//!
//! If a client uses one number for two different requests, the reuse is detected only if the
//! requests have different [`RequestKind`]s or lock names. Otherwise the client receives the reply
//! to the first request.

use serde::{Deserialize, Serialize};

use super::numbered::Numbered;
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::{Limit, Number, OPEN_REQUESTS_MAX, Refusal, Reply, Request};

/// The cached replies of one session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplyCache {
    /// The lowest request number whose reply the client has not acknowledged. Never decreases.
    floor: Number,
    /// Replies by request number, all at or above the low watermark.
    replies: Numbered<CachedReply>,
}

impl ReplyCache {
    pub(crate) fn new(floor: Number) -> Self {
        Self { floor, replies: Numbered::default() }
    }

    pub(crate) fn floor(&self) -> Number {
        self.floor
    }

    /// Raises the low watermark and discards the replies below it, in amortized constant time.
    pub(crate) fn raise_floor(&mut self, floor: Number) {
        self.floor = self.floor.max(floor);
        self.replies.remove_below(self.floor);
    }

    /// Checks that `number` is within the window of accepted request numbers.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::TooOld`] below the window, and [`Refusal::LimitReached`] above it.
    pub(crate) fn admit(&self, number: Number) -> Result<(), Refusal> {
        match number.0.checked_sub(self.floor.0) {
            None => Err(Refusal::TooOld),
            Some(OPEN_REQUESTS_MAX..) => Err(Refusal::limit(Limit::OpenRequests)),
            Some(_) => Ok(()),
        }
    }

    /// Returns the cached reply to request `number`, or `None` if the request is new, granted or
    /// queued.
    pub(crate) fn get(&self, number: Number) -> Option<&CachedReply> {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::ForgetAnswers) {
            return None;
        }
        self.replies.get(&number)
    }

    /// Caches a reply, unless its request number is below the low watermark.
    pub(crate) fn insert(&mut self, number: Number, kind: RequestKind, reply: Reply) {
        if number >= self.floor {
            self.replies.insert(number, CachedReply { asked: kind, reply });
        }
    }

    /// Caches `refusal` as the reply to an acquire or re-entry request that is no longer granted or
    /// queued. A late retry of the request then receives this error.
    pub(crate) fn settle(&mut self, acquire: Number, refusal: Refusal) {
        self.insert(acquire, RequestKind::Entry, Reply::Refused(refusal));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Number, &CachedReply)> {
        self.replies.iter().map(|(&number, cached)| (number, cached))
    }
}

/// A cached reply and the kind of request that produced it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CachedReply {
    pub(crate) asked: RequestKind,
    pub(crate) reply: Reply,
}

/// A summary of a request, with enough detail to distinguish a retry from a different request that
/// reuses the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RequestKind {
    /// An acquire or re-entry request.
    Entry,
    /// A request to release the lock that was acquired by the request with this number.
    Release(Number),
    /// A request to cancel the acquire request with this number.
    Cancel(Number),
    /// A request to start a run-once attempt. The number identifies the request that acquired the
    /// job's lock.
    BeginOnce(Number),
    /// A request to end a run-once attempt. The number identifies the request that acquired the
    /// job's lock.
    EndOnce(Number),
}

impl From<&Request<'_>> for RequestKind {
    fn from(request: &Request<'_>) -> Self {
        match *request {
            Request::Acquire { .. } | Request::AcquireAndBegin { .. } | Request::Reenter { .. } => {
                Self::Entry
            }
            Request::Release { acquire } => Self::Release(acquire),
            Request::Cancel { acquire } | Request::UndoAndCancel { acquire } => {
                Self::Cancel(acquire)
            }
            Request::BeginOnce { acquire, .. } | Request::BeginRun { acquire, .. } => {
                Self::BeginOnce(acquire)
            }
            Request::EndOnce { acquire, .. } | Request::EndAndRelease { acquire, .. } => {
                Self::EndOnce(acquire)
            }
        }
    }
}
