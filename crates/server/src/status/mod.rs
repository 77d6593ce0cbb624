//! The status of the cluster and of run-once jobs, for the front ends and the HTTP API.

pub(crate) mod cluster;
pub(crate) mod jobs;
pub(crate) mod key_space;
pub(crate) mod stores;
