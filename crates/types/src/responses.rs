//! Converts the failures that a server reports into errors.

use std::collections::HashMap;
use std::time::Duration;

use lockkeeper_wire::native::{self, refused};

use crate::error::{Error, LossReason, Refused, RefusedCode};

/// Adds what the holds of a compact page omit.
pub fn expand_holds(locks: &mut [native::Lock]) {
    let mut first_holds = HashMap::new();
    for native::Lock { name, holds, .. } in locks {
        for hold in holds {
            if !hold.lock.is_empty() {
                first_holds.entry(hold.session).or_insert(&*hold);
                continue;
            }

            hold.lock.clone_from(name);
            if let Some(first) = first_holds.get(&hold.session) {
                hold.owner.clone_from(&first.owner);
                hold.proven.clone_from(&first.proven);
            }
        }
    }
}

/// Converts a server's rejection into an [`Error`]. `lock` is the requested lock name, if any.
pub fn refused(mut refused: native::Refused, lock: String) -> Error {
    if refused.code() == refused::Code::BadRequest && refused.message == native::UNKNOWN_REQUEST {
        refused.set_code(refused::Code::Unsupported);
        "this server version does not support the request; upgrade the server"
            .clone_into(&mut refused.message);
    }
    let code = match refused.code() {
        refused::Code::Busy => {
            let holder = refused.holder.map(|hold| Box::new(hold.into()));
            return Error::Busy { lock, holder };
        }
        refused::Code::Overloaded => return Error::Unavailable { message: refused.message },
        refused::Code::UnknownSession => RefusedCode::UnknownSession,
        refused::Code::WrongSecret => RefusedCode::WrongSecret,
        refused::Code::InvalidName => RefusedCode::InvalidName,
        refused::Code::LimitReached => RefusedCode::LimitReached,
        refused::Code::ModeConflict => RefusedCode::ModeConflict,
        refused::Code::BadPermits => RefusedCode::BadPermits,
        refused::Code::NotHeld => RefusedCode::NotHeld,
        refused::Code::StaleToken => RefusedCode::StaleToken,
        refused::Code::Revoked => RefusedCode::Revoked,
        refused::Code::BadRequest => RefusedCode::BadRequest,
        refused::Code::NotFound => RefusedCode::NotFound,
        refused::Code::Membership => RefusedCode::Membership,
        refused::Code::Silent => RefusedCode::Silent,
        refused::Code::OtherInput => RefusedCode::OtherInput,
        refused::Code::ClocksDiffer => RefusedCode::ClocksDiffer,
        refused::Code::NotMissed => RefusedCode::NotMissed,
        refused::Code::Paused => RefusedCode::Paused,
        refused::Code::Damaged => RefusedCode::Damaged,
        refused::Code::OtherSchedule => RefusedCode::OtherSchedule,
        refused::Code::Superseded => RefusedCode::Superseded,
        refused::Code::NotBegun => RefusedCode::NotBegun,
        refused::Code::NotAllowed => RefusedCode::NotAllowed,
        refused::Code::NoSuchRule => RefusedCode::NotFound,
        refused::Code::AccessChanged => RefusedCode::Changed,
        refused::Code::Unsupported => RefusedCode::Unsupported,
        refused::Code::Unspecified
        | refused::Code::TooOld
        | refused::Code::NumberReused
        | refused::Code::AlreadyCancelled => RefusedCode::Other,
    };
    let has_limit = code == RefusedCode::LimitReached;
    Error::Refused(Box::new(Refused {
        code,
        message: refused.message,
        current_token: Some(refused.current_token).filter(|token| *token != 0),
        limit: has_limit.then_some((refused.limit, refused.limit_max)),
        current_mode: refused.current_mode.map(Into::into),
    }))
}

/// Converts an `Unavailable` response into an [`Error`].
pub fn unavailable(why: &native::Unavailable) -> Error {
    let (reached, of) = (why.reached, why.of);
    // Integer division rounds down, so a majority is more than `of / 2`.
    if of > 0 && reached <= of / 2 {
        Error::NoQuorum { reached, of }
    } else {
        Error::Unavailable { message: why.message.clone() }
    }
}

/// Parses the loss reason that a server reports.
pub fn loss_reason(reason: &str, since_last_renewal: Duration) -> LossReason {
    match reason {
        "revoked" => LossReason::Revoked,
        "forced" => LossReason::Forced,
        "rebooted" => LossReason::Rebooted,
        "closed" => LossReason::Released,
        _ => LossReason::SessionEnded { since_last_renewal },
    }
}
