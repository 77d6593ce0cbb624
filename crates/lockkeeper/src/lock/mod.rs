//! Locks: building a request, waiting for the grant, and running work under the guard.

pub(crate) mod acquire;
pub(crate) mod all;
pub(crate) mod any;
pub(crate) mod guard;
mod leader;
pub(crate) mod request;
pub(crate) mod run;
