//! Runs a command under a lock, and stops the command before the lock expires.
//!
//! Two processes share this work: the [`supervisor`], which the user starts, and its child, the
//! [`guardian`], which holds the lock. They communicate over a [`channel`]. [`inbox`] states the
//! rule for forwarding signals. Only [`signals`] exists on systems other than Linux.

#[cfg(linux)]
pub(crate) mod channel;
#[cfg(linux)]
pub(crate) mod command_url;
#[cfg(linux)]
mod daemons;
#[cfg(linux)]
pub(crate) mod guardian;
#[cfg(linux)]
mod inbox;
#[cfg(linux)]
mod output_file;
#[cfg(linux)]
pub(crate) mod process_tree;
#[cfg(linux)]
pub(crate) mod recorder;
#[cfg(linux)]
pub(crate) mod relay;
pub(crate) mod signals;
#[cfg(linux)]
mod stdout_sharing;
#[cfg(linux)]
pub(crate) mod supervisor;
#[cfg(linux)]
pub(crate) mod witness;
#[cfg(linux)]
pub(crate) mod workers;
