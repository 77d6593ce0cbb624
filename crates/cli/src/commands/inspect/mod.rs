//! The commands that show locks and sessions: `ls`, `who`, `watch` and `session`.

pub(crate) mod api;
pub(crate) mod explain;
pub(crate) mod history;
pub(crate) mod ls;
pub(crate) mod session;
pub(crate) mod watch;
pub(crate) mod who;
