//! Selects the servers to connect to, and starts the embedded server on demand.

mod config;
pub(crate) mod embedded;
pub(crate) mod secrets;
pub(crate) mod state_home;
pub(crate) mod target;
