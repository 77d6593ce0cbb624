//! The operating system calls that differ between Linux and other systems.
//!
//! `build.rs` sets `cfg(linux)`. Without it, the program also omits the commands that hold a lock
//! with a supervisor, and rejects those that run a production server.

#[cfg(linux)]
mod linux;
#[cfg(not(linux))]
mod portable;
#[cfg(linux)]
pub(crate) mod proc;

#[cfg(linux)]
pub(crate) use self::linux::*;
#[cfg(not(linux))]
pub(crate) use self::portable::*;
