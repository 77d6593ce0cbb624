//! Runs a command under a lock, and stops the command before the lock expires.
//!
//! Two processes share this work: the [`supervisor`], which the user starts, and its child, the
//! [`guardian`], which holds the lock. They communicate over a [`channel`]. [`inbox`] states the
//! rule for forwarding signals.

pub(crate) mod channel;
pub(crate) mod guardian;
mod inbox;
pub(crate) mod process_tree;
pub(crate) mod recorder;
pub(crate) mod relay;
pub(crate) mod signals;
pub(crate) mod supervisor;
pub(crate) mod witness;
