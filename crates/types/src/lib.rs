//! Views, errors, schedules and the run-once encoding, below both the client and the server.
//!
//! Programs use these types through the `lockkeeper` crate, which re-exports them. Their public
//! fields, methods and trait implementations are therefore part of its stable API. Operations that
//! only this workspace needs are free functions, which are not re-exported.
//!
//! **Invariant.** Nothing in this crate uses the network or needs an async runtime.

pub mod error;
pub mod once;
pub mod printable;
pub mod queue_entry;
pub mod responses;
#[cfg(feature = "schedule")]
pub mod schedule;
pub mod views;
