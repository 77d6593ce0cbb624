//! Functions that build the native protocol responses that the bridge sends.

use std::time::SystemTime;

use lockkeeper_wire::native::{
    self, refused::Code, request::Body as RequestBody, response::Body, unavailable,
};

use crate::backends::{Backend, BackendError, EntryMetadata, LockQueue, QueueEntry, queue};

/// Converts the queue entry at index `at` into a description of a lock holder.
pub(super) fn hold(queue: &LockQueue, at: usize) -> native::Hold {
    let QueueEntry { of, mode, token, metadata, .. } = &queue.entries[at];
    let EntryMetadata { owner, since_ms, ttl_ms } = metadata;
    native::Hold {
        lock: queue.lock.clone(),
        session: of.map_or(0, |(session, _)| session),
        token: *token,
        mode: Some((*mode).into()),
        since_stamp_ms: *since_ms,
        held_ms: if *since_ms == 0 { 0 } else { now_ms().saturating_sub(*since_ms) },
        purpose: owner.purpose.clone(),
        owner: Some(owner.clone().into()),
        ttl_ms: *ttl_ms,
        ..native::Hold::default()
    }
}

pub(super) fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Builds the `Queued` response for the entry at index `at`. It contains the entry's queue position
/// and the lock's current holder.
pub(super) fn queued(queue: &LockQueue, at: usize) -> native::Queued {
    let holders: Vec<usize> = queue::holders(&queue.entries, at).collect();
    let holder = holders.first().map(|first| hold(queue, *first));
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    native::Queued {
        place: count(at - holders.len() + 1),
        holder,
        hold_count: count(holders.len()),
    }
}

pub(super) fn text(why: BackendError) -> String {
    match why {
        BackendError::SessionGone => "the session has ended".to_owned(),
        BackendError::Unreachable(why)
        | BackendError::Refused(why)
        | BackendError::Denied(why)
        | BackendError::Unsupported(why) => why,
    }
}

pub(super) fn error_response(why: BackendError) -> Body {
    match why {
        BackendError::SessionGone => session_gone(),
        BackendError::Refused(why) => rejection(Code::BadRequest, why),
        BackendError::Denied(why) => rejection(Code::NotAllowed, why),
        BackendError::Unsupported(why) => rejection(Code::Unsupported, why),
        BackendError::Unreachable(message) => {
            let outcome = unavailable::Outcome::Unknown.into();
            Body::Unavailable(native::Unavailable { outcome, message, ..Default::default() })
        }
    }
}

/// Builds the event that reports the loss of a held lock or a queued request. The session itself
/// stays open.
pub(super) fn lost(acquire: u64) -> Body {
    Body::LostEvent(native::LostEvent { acquire, reason: "forced".to_owned() })
}

pub(super) fn session_gone() -> Body {
    rejection(Code::UnknownSession, "the session has ended")
}

pub(super) fn rejection(code: Code, message: impl Into<String>) -> Body {
    let message = message.into();
    Body::Refused(native::Refused { code: code.into(), message, ..Default::default() })
}

/// Builds the rejection for a request that only Lockkeeper servers support.
pub(super) fn unsupported<E: Backend>(body: &RequestBody) -> Body {
    let what = match body {
        RequestBody::BeginOnce(_)
        | RequestBody::EndOnce(_)
        | RequestBody::GetOnce(_)
        | RequestBody::ListOnces(_)
        | RequestBody::ForgetOnce(_) => "run-once jobs",
        RequestBody::TrustOnces(_) => "`once trust`",
        RequestBody::ListLocks(_) => "listing locks",
        RequestBody::Watch(_) => "watches",
        RequestBody::Revoke(_) => "revoking locks",
        RequestBody::GetSession(_)
        | RequestBody::ListSessions(_)
        | RequestBody::RevokeSession(_)
        | RequestBody::RevokeSessionsOf(_) => "session administration",
        _ => "this request",
    };
    let backend = E::CAPABILITIES.engine;
    let advice = "use a Lockkeeper server instead";
    rejection(Code::Unsupported, format!("the {backend} backend does not support {what}; {advice}"))
}
