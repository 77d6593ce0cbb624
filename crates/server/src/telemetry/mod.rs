//! Prometheus metrics and the lock event log.

pub(crate) mod histogram;
pub(crate) mod job_runs;
pub(crate) mod last_backup;
pub(crate) mod lock_events;
pub(crate) mod lock_metrics;
pub(crate) mod metrics;
pub(crate) mod stalls;
