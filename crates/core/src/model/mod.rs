//! The types that all data models share: commands, replies, events, identifiers and limits.

mod apply_context;
mod command;
pub(crate) mod encoding;
mod event;
mod ids;
mod limits;
pub(crate) mod octets;
mod reply;

pub(crate) use apply_context::{ApplyContext, Outcome};
pub use command::{Command, Decoded, EndReason, Mode, OwnerRef, Request, Revocation};
pub use encoding::encode_to;
pub use event::{Event, LossReason};
pub use ids::{ClusterId, LockName, Number, Revision, Secret, SessionId, Stamp, Token};
pub use limits::*;
pub use reply::{Refusal, Reply};
