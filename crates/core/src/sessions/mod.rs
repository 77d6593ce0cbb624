//! Client sessions: their lifecycle, their numbered requests and the deduplication of retries.

mod commands;
mod dedup;
mod numbered;
mod opening;
mod requests;
mod session;
mod view;

pub(crate) use dedup::{CachedReply, ReplyCache, RequestKind};
pub(crate) use opening::SpentIds;
pub use opening::{Opening, Seen};
pub use session::Owner;
pub(crate) use session::{Handle, Live, QueueEntry, Session};
pub use view::{Lease, SessionView, ZOOKEEPER_PROGRAM};
