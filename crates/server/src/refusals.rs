//! The codes and messages for the state machine's rejections of native requests.
//!
//! Client-supplied names are quoted, with control characters escaped.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use lockkeeper_core::{Limit, Refusal, SessionId, Stamp, StateMachine};
use lockkeeper_wire::native::{self as wire, refused::Code};

use crate::lock_view::convert::{hold, wire_mode};

/// The session, lock or request number that an error refers to.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Subject<'a> {
    /// The session that sent the request, or the session that the request refers to.
    pub(crate) session: Option<SessionId>,
    /// The lock's name.
    pub(crate) lock: Option<&'a str>,
    /// The sequence number of the request.
    pub(crate) number: u64,
}

impl fmt::Display for Subject<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.lock, self.session) {
            (Some(lock), _) => write!(f, "lock {lock:?}"),
            (None, Some(session)) => write!(f, "session {session}"),
            (None, None) => write!(f, "request {}", self.number),
        }
    }
}

/// Converts a state machine rejection to an error response.
pub(crate) fn refused(
    refusal: &Refusal,
    subject: Subject<'_>,
    state: &StateMachine,
    now: Stamp,
) -> wire::Refused {
    let (code, text) = code_and_text(refusal);
    let context = match refusal {
        Refusal::UnknownSession | Refusal::WrongSecret | Refusal::Revoked => {
            Subject { lock: None, ..subject }
        }
        Refusal::TooOld | Refusal::NumberReused | Refusal::AlreadyCancelled => {
            Subject { lock: None, session: None, ..subject }
        }
        _ => subject,
    };
    let mut refused = rejection_with(code, format!("{context}: {text}"));
    match refusal {
        Refusal::Busy => {
            let lock = subject.lock.and_then(|name| state.lock(name, 1));
            refused.holder = lock.and_then(|lock| Some(hold(lock.holds.first()?, state, now)));
        }
        Refusal::StaleToken { current } => {
            refused.current_token = current.map_or(0, |token| token.0);
        }
        Refusal::LimitReached { limit, max } => {
            refused.limit = limit_name(*limit).to_owned();
            refused.limit_max = *max;
        }
        Refusal::ModeConflict { current } => refused.current_mode = Some(wire_mode(*current)),
        _ => {}
    }
    refused
}

/// Returns the error code and message for a state machine rejection.
pub(crate) fn code_and_text(refusal: &Refusal) -> (Code, String) {
    // A table.
    let (code, text) = match refusal {
        Refusal::UnknownSession => (
            Code::UnknownSession,
            "the session has ended or never existed; open a new session and acquire again",
        ),
        Refusal::WrongSecret => (
            Code::WrongSecret,
            "the session secret does not match; only the client that opened a session may use it, \
             and a new client must choose a new random ID",
        ),
        Refusal::TooOld => (
            Code::TooOld,
            "the request number is below the client's low watermark, so its response is no longer \
             stored; the request was not executed. A client must not retry a request after \
             receiving its response",
        ),
        Refusal::NumberReused => (
            Code::NumberReused,
            "the request number was already used for another request, or is below the request's \
             own low watermark; this is a client bug, as request numbers must increase from 1",
        ),
        Refusal::AlreadyCancelled => {
            (Code::AlreadyCancelled, "the request was cancelled before it arrived; acquire again")
        }
        Refusal::InvalidName => (
            Code::InvalidName,
            "invalid lock name; a name must not be empty, start or end with a slash, or contain \
             consecutive slashes, the segments `.` and `..`, or control characters",
        ),
        Refusal::LimitReached { limit, max } => return (Code::LimitReached, beyond(*limit, *max)),
        Refusal::Busy => {
            (Code::Busy, "the lock is busy and the request was non-blocking; try again later")
        }
        Refusal::ModeConflict { .. } => (
            Code::ModeConflict,
            "the lock is in use with an incompatible mode or permit count; request it with the \
             same settings, or wait until it is free",
        ),
        Refusal::BadPermits => {
            (Code::BadPermits, "request at least 1 permit, and no more than the semaphore's total")
        }
        Refusal::NotHeld => (
            Code::NotHeld,
            "the session does not hold the lock under that request number; stop the work that the \
             lock protects",
        ),
        Refusal::StaleToken { .. } => (
            Code::StaleToken,
            "the hold with that fencing token has ended; check the current holder before you retry",
        ),
        Refusal::Revoked => (
            Code::Revoked,
            "an operator has revoked the session, so it cannot acquire new locks; release its \
             locks and open a new session",
        ),
        Refusal::OtherInput => (
            Code::OtherInput,
            "this key was already used with a different input; use a different key for a different \
             job",
        ),
        Refusal::ClocksDiffer { own, other, is_leaders } => {
            return (Code::ClocksDiffer, clocks_differ(*own, *other, *is_leaders));
        }
        Refusal::BadSchedule => (
            Code::BadRequest,
            "the schedule needs four increasing times and an expression, which may have at most \
             512 bytes together with the zone",
        ),
        Refusal::OtherSchedule => {
            (Code::OtherSchedule, "the key has a different schedule or interval than this call")
        }
        Refusal::Superseded => {
            (Code::Superseded, "the key already has a run for a later scheduled time")
        }
        Refusal::Paused { until } => {
            let text = format!("not run: an operator has paused the job until {}", utc(*until));
            return (Code::Paused, text);
        }
        Refusal::BadPause(why) => return (Code::BadRequest, why.describe()),
        Refusal::TimeCompleted => {
            (Code::NotMissed, "the run for that scheduled time has already completed")
        }
        Refusal::TimeObscured => (
            Code::NotMissed,
            "that scheduled time is not known to be unrepaired, and precedes the key's record, a \
             restore or a schedule change",
        ),
        Refusal::NotInterrupted => (
            Code::StaleToken,
            "the attempt with that fencing token has completed, or a later attempt has started; \
             see `once show`",
        ),
        Refusal::FeatureLevelTooLow => {
            (Code::Unsupported, "the cluster's feature level is too low; upgrade all servers")
        }
        Refusal::NotBegun => (
            Code::NotBegun,
            "this session has no run in progress for the key, or the key has no record; see `once \
             ls`",
        ),
        Refusal::NotAllowed { .. } => {
            (Code::NotAllowed, "no rule allows it; `lockkeeper access` shows and changes the rules")
        }
        Refusal::NoSuchRule => {
            (Code::NoSuchRule, "no such rule or access token; `lockkeeper access ls` lists them")
        }
        Refusal::AccessChanged => (
            Code::AccessChanged,
            "the access rules were changed concurrently, so nothing was changed; review them and \
             retry",
        ),
        Refusal::Tree { .. } | Refusal::Keys(_) | Refusal::KeyUser(_) => {
            (Code::InvalidName, "the native protocol does not support znode or key requests")
        }
    };
    (code, text.to_owned())
}

fn clocks_differ(own: Stamp, other: Stamp, is_leaders: bool) -> String {
    let whose =
        if is_leaders { "the leader's clock reads" } else { "the latest run was requested at" };
    format!(
        "the job was not run: this machine's clock reads {}, but {whose} {}; the times differ by \
         more than 10% of the interval, so check the clocks",
        utc(own),
        utc(other)
    )
}

/// Formats a timestamp as RFC 3339, with second precision.
fn utc(Stamp(ms): Stamp) -> String {
    // RFC 3339 cannot represent years after 9999.
    let moment = UNIX_EPOCH + Duration::from_millis(ms.min(253_402_300_799_000));
    humantime::format_rfc3339_seconds(moment).to_string()
}

pub(crate) fn beyond(limit: Limit, max: u64) -> String {
    // A table.
    match limit {
        Limit::LockNameBytes => format!("a lock name can be at most {max} bytes"),
        Limit::WaitersPerLock => format!("the lock already has {max} waiters; try again later"),
        Limit::HoldsPerLock => format!("the lock already has {max} holders; try again later"),
        Limit::ItemsPerSession => {
            format!(
                "the session already holds or waits for {max} locks; release some, or open \
                     another session"
            )
        }
        Limit::Sessions => format!("the cluster already has {max} sessions; try again later"),
        Limit::OpenRequests => {
            format!(
                "the request is {max} or more requests ahead of the client's oldest pending \
                 request; wait for responses first"
            )
        }
        Limit::Permits => format!("a semaphore can have at most {max} permits"),
        Limit::TtlMin => format!("the minimum TTL is {max} ms"),
        Limit::TtlMax => format!("the maximum TTL is {max} ms"),
        Limit::OwnerFieldBytes => {
            format!("a session's host, user, program and purpose can be at most {max} bytes each")
        }
        Limit::Labels => format!("a session can have at most {max} labels"),
        Limit::LabelBytes => format!("a label's key and value can be at most {max} bytes each"),
        Limit::PurposeBytes => {
            format!("the purpose of an acquire request can be at most {max} bytes")
        }
        Limit::UploadedBytes => {
            format!("multi-part commands in progress can total at most {max} bytes")
        }
        Limit::OnceInputBytes => format!("the input digest can be at most {max} bytes"),
        Limit::OnceResultBytes => format!("a result can be at most {max} bytes"),
        Limit::OnceAttempts => {
            format!(
                "{max} attempts were interrupted with unknown outcomes; determine what \
                     happened, then delete the record with `lockkeeper once forget`"
            )
        }
        Limit::OnceBytes => {
            format!(
                "the run-once store has reached its limit of {max} bytes; raise the limit with \
                 `lockkeeper cluster once-limit`, or delete old keys with `lockkeeper once forget \
                 --completed` and give new ones a retention"
            )
        }
        Limit::OnceLimitMin => {
            format!("the limit must be at least 1 MiB and cover the usage: at least {max} bytes")
        }
        Limit::OnceLimitMax => format!("the limit can be at most {max} bytes"),
        Limit::OnceIntervalMin => format!("the minimum interval is {max} ms"),
        Limit::OnceIntervalMax => format!("the maximum interval is {} days", max / 86_400_000),
        Limit::OnceKeep => {
            format!("the maximum retention is {} days, or forever", max / 86_400_000)
        }
        Limit::AccessRules => format!("the cluster already has {max} access rules; withdraw some"),
        Limit::AccessTokens => format!("{max} clients already have access tokens; withdraw some"),
        Limit::LeaseSeconds => format!("the maximum etcd lease TTL is {max} s"),
        Limit::AccessQuotas => format!("{max} identities already have quotas; remove some"),
        Limit::SessionQuota => format!(
            "the client's identity has reached its quota of {max} sessions; close a session, or \
             ask an administrator to raise the quota with `lockkeeper access quota`"
        ),
        Limit::ByteQuota => format!(
            "the client's identity has reached its quota of {max} stored bytes; delete data, or \
             ask an administrator to raise the quota with `lockkeeper access quota`"
        ),
    }
}

pub(crate) fn limit_name(limit: Limit) -> &'static str {
    match limit {
        Limit::LockNameBytes => "lock_name_bytes",
        Limit::WaitersPerLock => "waiters_per_lock",
        Limit::HoldsPerLock => "holds_per_lock",
        Limit::ItemsPerSession => "items_per_session",
        Limit::Sessions => "sessions",
        Limit::OpenRequests => "open_requests",
        Limit::Permits => "permits",
        Limit::TtlMin => "ttl_min",
        Limit::TtlMax => "ttl_max",
        Limit::OwnerFieldBytes => "owner_field_bytes",
        Limit::Labels => "labels",
        Limit::LabelBytes => "label_bytes",
        Limit::PurposeBytes => "purpose_bytes",
        Limit::UploadedBytes => "uploaded_bytes",
        Limit::OnceInputBytes => "once_input_bytes",
        Limit::OnceResultBytes => "once_result_bytes",
        Limit::OnceAttempts => "once_attempts",
        Limit::OnceBytes => "once_bytes",
        Limit::OnceLimitMin => "once_limit_min",
        Limit::OnceLimitMax => "once_limit_max",
        Limit::OnceIntervalMin => "once_interval_min",
        Limit::OnceIntervalMax => "once_interval_max",
        Limit::OnceKeep => "once_keep",
        Limit::AccessRules => "access_rules",
        Limit::AccessTokens => "access_tokens",
        Limit::LeaseSeconds => "lease_seconds",
        Limit::AccessQuotas => "access_quotas",
        Limit::SessionQuota => "session_quota",
        Limit::ByteQuota => "byte_quota",
    }
}

pub(crate) fn rejection_with(code: Code, message: impl Into<String>) -> wire::Refused {
    wire::Refused { code: code.into(), message: message.into(), ..wire::Refused::default() }
}
