//! Arguments of `bench`.

use std::time::Duration;

use clap::{Args, ValueEnum};

use super::values::duration;

/// The flags of `bench`.
#[derive(Args, Clone, Debug)]
pub(crate) struct Bench {
    /// Workload to run
    pub(crate) workload: Workload,

    /// Number of concurrent workers
    #[arg(long, default_value_t = 64)]
    pub(crate) workers: usize,

    /// Number of sessions that the workers share, each with its own connection
    #[arg(long, default_value_t = 16)]
    pub(crate) sessions: usize,

    /// Duration of the measurement, excluding the warm-up
    #[arg(long, default_value = "10s", value_parser = duration)]
    pub(crate) duration: Duration,

    /// Duration of the warm-up
    #[arg(long, default_value = "2s", value_parser = duration)]
    pub(crate) warm_up: Duration,

    /// How long each worker holds the lock in the `contended` workload
    #[arg(long, default_value = "0ms", value_parser = duration)]
    pub(crate) hold_time: Duration,

    /// Acquire requests per second in the `paced` workload
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: u32,

    /// Number of locks in the `hold`, `crowd` and `failover` workloads, and number of waiters in
    /// the `overload` and `crowd` workloads
    #[arg(long, default_value_t = 100_000)]
    pub(crate) locks: usize,

    /// Number of records that the `once-fill` workload stores
    #[arg(long, default_value_t = 100_000)]
    pub(crate) records: usize,

    /// Retention of the records in the `once` and `once-fill` workloads
    #[arg(long, default_value = "10s", value_parser = duration)]
    pub(crate) keep: Duration,

    /// Size of each result in the `once` and `once-fill` workloads
    #[arg(long, default_value_t = 0)]
    pub(crate) result_bytes: usize,

    /// TTL of each session
    #[arg(long, default_value = "10s", value_parser = duration)]
    pub(crate) ttl: Duration,

    /// Process IDs of the servers, to report their CPU and memory use
    #[arg(long, value_delimiter = ',')]
    pub(crate) pids: Vec<u32>,

    /// URL of another cluster to benchmark for comparison; it may use a different backend
    #[arg(long, value_name = "URL")]
    pub(crate) against: Vec<String>,

    /// Process ID of the leader, which the `failover` workload kills with SIGKILL
    #[arg(long)]
    pub(crate) kill: Option<u32>,
}

/// The benchmark workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Workload {
    /// Throughput: each worker repeatedly acquires and releases its own lock
    Uncontended,
    /// Handover rate and FIFO order: all workers compete for one lock
    Contended,
    /// Acquire latency at a fixed arrival rate
    Paced,
    /// Throughput of run-once jobs, each with a new key
    Once,
    /// Throughput of calls that replay a completed job
    Replay,
    /// Like `once`, but stops after a number of jobs
    OnceFill,
    /// Server memory per held lock
    Hold,
    /// Server CPU use for sessions that only renew their leases
    Idle,
    /// Downtime and number of lost locks when the leader is killed under load
    Failover,
    /// Latency of an unrelated lock under overload: many sessions ending, or a flood of requests
    Overload,
    /// Latency of an unrelated lock during bulk operations: listing many locks, ending large
    /// sessions and granting many read locks
    Crowd,
    /// The child process that measures the unrelated lock for `overload` and `crowd`
    #[value(hide = true)]
    Bystander,
}
