//! A lock event of any protocol.

use bytes::Bytes;
use lockkeeper_core::{Event, SessionId, StateMachine};
use lockkeeper_wire::native::{self as wire, Response, lock::Kind, response::Body};
use prost::Message;

use crate::lock_view::convert::{end_reason, loss_reason, owner_of};

/// What happened to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Queued,
    Granted,
    Released,
    Cancelled,
    Revoked,
    Lost,
}

impl Step {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Granted => "granted",
            Self::Released => "released",
            Self::Cancelled => "cancelled",
            Self::Revoked => "revoked",
            Self::Lost => "lost",
        }
    }
}

/// One step of one request for a lock. It is valid only with the state right after its command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockEvent<'a> {
    pub(crate) kind: Kind,
    pub(crate) step: Step,
    pub(crate) lock: &'a str,
    pub(crate) session: SessionId,
    /// The request number of a native request, and otherwise 0.
    pub(crate) number: u64,
    /// The fencing token, or 0 for a request that was not granted.
    pub(crate) token: u64,
    /// The queue position of a request that was just queued.
    pub(crate) place: u32,
    /// The time in the queue, if known. The end of a native hold does not have it.
    pub(crate) waited_ms: Option<u64>,
    /// The duration of a hold that ended, if known.
    pub(crate) held_ms: Option<u64>,
    /// Whether the request was queued or granted by the command that made it.
    pub(crate) is_first: bool,
    /// Why a hold was lost, or why a waiter's session ended. Otherwise empty.
    pub(crate) reason: &'static str,
    /// The purpose of a native hold or wait that ended.
    pub(crate) purpose: &'a str,
    /// The path of the contender's znode, or empty.
    pub(crate) znode: &'a str,
    /// The client's description in its znode or key, which replaces that of its session.
    pub(crate) described: Option<&'a wire::Owner>,
}

impl<'a> LockEvent<'a> {
    pub(crate) const fn new(kind: Kind, step: Step, lock: &'a str, session: SessionId) -> Self {
        Self {
            kind,
            step,
            lock,
            session,
            number: 0,
            token: 0,
            place: 0,
            waited_ms: None,
            held_ms: None,
            is_first: false,
            reason: "",
            purpose: "",
            znode: "",
            described: None,
        }
    }

    /// Converts an event of the latest command. Returns `None` if it is not about a native lock.
    pub(crate) fn native(event: &'a Event, state: &'a StateMachine) -> Option<Self> {
        let (lock, session) = (event.lock()?, event.session()?);
        let new = |step, number: lockkeeper_core::Number| Self {
            number: number.0,
            purpose: state.ended_purpose(event),
            ..Self::new(Kind::Native, step, lock, session)
        };
        Some(match *event {
            Event::Queued { number, place, .. } => {
                Self { place, is_first: true, ..new(Step::Queued, number) }
            }
            Event::Granted { number, token, waited_ms, .. } => Self {
                token: token.0,
                waited_ms: Some(waited_ms.unwrap_or(0)),
                is_first: waited_ms.is_none(),
                ..new(Step::Granted, number)
            },
            Event::Released { number, token, held_ms, .. } => {
                Self { token: token.0, held_ms: Some(held_ms), ..new(Step::Released, number) }
            }
            Event::Cancelled { number, waited_ms, ended, .. } => Self {
                waited_ms: Some(waited_ms),
                reason: ended.map_or("", end_reason),
                ..new(Step::Cancelled, number)
            },
            Event::Revoked { number, token, .. } => {
                Self { token: token.0, ..new(Step::Revoked, number) }
            }
            Event::Lost { number, token, held_ms, reason, .. } => Self {
                token: token.0,
                held_ms: Some(held_ms),
                reason: loss_reason(reason),
                ..new(Step::Lost, number)
            },
            _ => return None,
        })
    }

    pub(crate) fn owner(&self, state: &StateMachine) -> Option<wire::Owner> {
        self.described.cloned().or_else(|| owner_of(state, self.session))
    }

    pub(crate) fn to_wire(self, state: &StateMachine) -> wire::WatchEvent {
        let ends_wait = matches!(self.step, Step::Granted | Step::Cancelled);
        wire::WatchEvent {
            event: self.step.name().to_owned(),
            lock: self.lock.to_owned(),
            kind: self.kind.into(),
            session: self.session.0,
            acquire: self.number,
            token: self.token,
            stamp_ms: state.stamp().0,
            waited_ms: self.waited_ms.filter(|_| ends_wait).unwrap_or(0),
            held_ms: self.held_ms.unwrap_or(0),
            place: self.place,
            reason: self.reason.to_owned(),
            owner: self.owner(state),
            proven: state.proved_id(self.session).unwrap_or_default(),
        }
    }
}

/// Encodes a watch's event without the watch's id.
pub(crate) fn event_body(event: wire::WatchEvent) -> Bytes {
    Response { id: 0, body: Some(Body::WatchEvent(event)) }.encode_to_vec().into()
}
