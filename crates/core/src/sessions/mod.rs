//! Client sessions: their lifecycle, their numbered requests and the deduplication of retries.

mod commands;
mod dedup;
mod numbered;
mod requests;
mod session;
mod view;

pub(crate) use dedup::{CachedReply, ReplyCache, RequestKind};
pub use session::Owner;
pub(crate) use session::{Handle, Live, QueueEntry, Session};
pub use view::{Lease, SessionView, ZOOKEEPER_PROGRAM};
