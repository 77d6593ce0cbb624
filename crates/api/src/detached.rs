//! The requests and responses of detached locks and jobs, whose sessions have no connection.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::{ErrorDetails, Holder};

/// The start of every handle.
pub const HANDLE_PREFIX: &str = "lkh1_";

/// The response header with the start of a handle that a client may create itself.
pub const HANDLE_START_HEADER: &str = "lockkeeper-handle-start";

/// A request for a handle. The fields describe the client to operators and waiters.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Open {
    /// The host name.
    pub host: String,
    /// The process ID.
    pub pid: u32,
    /// The user name.
    pub user: String,
    /// The program name.
    pub program: String,
    /// At most 15 custom labels.
    pub labels: BTreeMap<String, String>,
    /// The TTL that the lock will have, of at least 1,000. Set it if the caller keeps running and
    /// renews the lock. The handle is then *attended*: only the arrival of a request renews it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

/// A handle, which serves one acquisition.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Handle {
    /// A secret. Keep it out of URLs and logs.
    pub handle: String,
}

/// A request to release a lock or leave its queue. It ends the handle.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Release {
    /// The handle from `open`.
    pub handle: String,
    /// The caller has not started the work, so a job that this handle has begun is undone.
    pub undo: Option<bool>,
}

/// A request for a lock. Repeating it is safe, and keeps its queue position.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Acquire {
    /// The handle from `open`, or one that the client has created.
    pub handle: String,
    /// Opens a handle that the client has created, in the commit that acquires the lock.
    pub open: Option<Open>,
    /// The lock name.
    pub name: String,
    /// How long the lock stays held without a renewal, up to the servers' `ttl_max`. The minimum is
    /// 10,000, or the `ttl_ms` of `open` if that is less.
    pub ttl_ms: u64,
    /// How long this call waits in the queue. A call waits for at most 25,000, and 0 never queues.
    #[serde(default)]
    pub wait_ms: u64,
    /// A description of the work, of at most 256 bytes.
    #[serde(default)]
    pub purpose: String,
    /// Default: `exclusive`.
    #[serde(default)]
    pub mode: Mode,
    /// Acquire permits of a semaphore. It cannot be combined with the mode `shared`.
    pub permits: Option<Permits>,
}

/// A share of a semaphore.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Permits {
    /// The number of permits to acquire.
    pub take: u32,
    /// The total number of permits.
    pub of: u32,
}

/// How a lock is held.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Mode {
    /// By one client.
    #[default]
    Exclusive,
    /// Together with other readers.
    Shared,
}

/// A lock that is held.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Granted {
    /// The lock name.
    pub name: String,
    /// The fencing token.
    pub token: u64,
    /// The lock is held until this long after the request was sent.
    pub valid_ms: u64,
}

/// The result of a release.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Released {
    /// False if the lock was never granted, had been lost, or had been released before.
    pub was_held: bool,
}

/// What a handle is used for.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Status {
    /// False if the handle has been released or has expired.
    pub is_live: bool,
    /// The lock that the handle holds or waits for.
    pub name: Option<String>,
    /// The fencing token, if the lock is held.
    pub token: Option<u64>,
}

/// A request for the result of a one-time job, or else for a handle.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OpenJob {
    /// The job's key.
    pub name: String,
    /// The job's input, as in `once/begin`.
    #[serde(default, deserialize_with = "present")]
    pub input: Option<Value>,
    /// The request of `open`.
    #[serde(default)]
    pub open: Open,
}

/// The result of a completed job, or a handle for `once/begin`.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OpenedJob {
    /// The last 8 digits of the cluster's ID.
    pub cluster: String,
    /// A new handle, unless the job has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handle: Option<String>,
    /// What `once/begin` would return, if the job has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed: Option<JobState>,
}

/// A request for the oldest holder of a native lock, such as the leader of an election.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Observe {
    /// The lock name.
    pub name: String,
    /// The fencing token of the holder that the caller knows, or 0 for none.
    #[serde(default)]
    pub token: u64,
    /// How long to wait until `token` is outdated. A call waits for at most 25,000.
    #[serde(default)]
    pub wait_ms: u64,
}

/// The oldest holder of a lock.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Observed {
    /// The last 8 digits of the cluster's ID.
    pub cluster: String,
    /// Omitted if the lock is free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<Holder>,
}

/// A request to start a run-once job. Repeating it is safe, and keeps its queue position.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BeginJob {
    /// The handle from `open`, or one that the client has created.
    pub handle: String,
    /// Opens a handle that the client has created, in the commit that starts a one-time job.
    pub open: Option<Open>,
    /// The job's key, which is also the name of its lock.
    pub name: String,
    /// How long the lock stays held without a renewal, up to the servers' `ttl_max`. The minimum is
    /// 10,000, or the `ttl_ms` of `open` if that is less.
    pub ttl_ms: u64,
    /// How long this call waits in the queue. A call waits for at most 25,000, and 0 never queues.
    #[serde(default)]
    pub wait_ms: u64,
    /// A description of the work, of at most 256 bytes.
    #[serde(default)]
    pub purpose: String,
    /// Any JSON value, including null. A later call with a different input is rejected.
    #[serde(default, deserialize_with = "present")]
    pub input: Option<Value>,
    /// Run the job once per interval.
    pub every_ms: Option<u64>,
    /// Run the job once for each time of this crontab schedule. Requires `tz`.
    pub schedule: Option<String>,
    /// The schedule's time zone, such as `Europe/Berlin`.
    pub tz: Option<String>,
    /// The longest delay between a scheduled time and the call. The job becomes overdue this much
    /// later. Requires `schedule`. The default is the key's stored delay.
    pub start_delay_ms: Option<u64>,
    /// Declares that a completed run repairs all earlier failed and missed times. Requires
    /// `schedule`.
    #[serde(default)]
    pub self_repairing: bool,
    /// How long to keep a one-time key and its result, or the result of a recurring job. By
    /// default, the record lasts, and its result is kept for at least 24 hours. 9007199254740991
    /// keeps both forever.
    pub keep_ms: Option<u64>,
    /// Run the job even if an earlier attempt was interrupted.
    #[serde(default)]
    pub again: bool,
    /// If an earlier attempt was interrupted, keep the lock and return `must_resolve`.
    pub resolve: Option<bool>,
    /// The answer to `must_resolve`.
    pub resolution: Option<Resolution>,
    /// At most 64 earlier handles of this call, under which no work started.
    pub replaces: Option<Vec<String>>,
    /// When the job was triggered, in milliseconds since 1970. Requires `sent_at_ms`. The default
    /// is the time at which the handle was opened.
    pub called_at_ms: Option<u64>,
    /// When this request was sent, on the same clock.
    pub sent_at_ms: Option<u64>,
}

/// What the caller has found out about an interrupted run.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Resolution {
    /// The fencing token of the response that had `must_resolve`.
    pub token: u64,
    /// `completed`, or `undone` to run the job.
    pub outcome: Outcome,
    /// With `completed`: any JSON value of at most 32 KiB.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schemars(with = "Option<Value>"))]
    pub result: Option<Box<RawValue>>,
}

/// Whether the caller must run a job.
#[derive(Clone, Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct JobState {
    /// True if the caller must run the job, and then call `once/end`. If this and `must_resolve`
    /// are false, the job has completed.
    pub run: bool,
    /// True if the caller holds the lock, and must repeat the call with a `resolution`. Only calls
    /// with `resolve` receive this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_resolve: bool,
    /// The fencing token of the caller's attempt, or of the one that completed the job.
    pub token: u64,
    /// Unless completed: the lock is held until this long after the request was sent.
    pub valid_ms: Option<u64>,
    /// Unless completed: the fencing tokens of earlier attempts whose outcome is unknown.
    pub interrupted: Vec<u64>,
    /// The scheduled time that the run belongs to.
    pub scheduled_at: Option<String>,
    /// Whether `result` is set. It is not if it has expired, was never stored, or is not JSON.
    pub has_result: bool,
    /// The stored result.
    #[cfg_attr(test, schemars(with = "Option<Value>"))]
    pub result: Option<Box<RawValue>>,
    /// Signs that the scheduler uses another schedule, zone or dialect. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The outcome of an attempt. Repeating the request is safe.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct EndJob {
    /// The handle that started the job.
    pub handle: String,
    /// The job's key.
    pub name: String,
    /// The fencing token of the attempt.
    pub token: u64,
    /// How the attempt ended.
    pub outcome: Outcome,
    /// Any JSON value of at most 32 KiB.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schemars(with = "Option<Value>"))]
    pub result: Option<Box<RawValue>>,
}

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub enum Outcome {
    /// The work is done.
    Completed,
    /// The work may have had effects. The job runs again only with `again`.
    Failed,
    /// The work had no effect, so the next caller runs it.
    Undone,
}

/// The confirmation of an attempt's outcome.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Recorded {
    /// The outcome that the cluster has stored.
    pub outcome: Outcome,
}

/// Calls that run concurrently. None of them waits for a lock.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Batch {
    /// At most 256 calls.
    pub calls: Vec<BatchCall>,
}

/// One call of a batch.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BatchCall {
    /// Any route of locks and jobs, except `batch`.
    pub route: String,
    /// The route's request.
    #[cfg_attr(test, schemars(with = "Value"))]
    pub body: Box<RawValue>,
}

/// The response to a batch.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BatchResults {
    /// One result for each call, in the same order.
    pub results: Vec<BatchResult>,
}

/// The result of one call of a batch.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BatchResult {
    /// The route's HTTP status.
    pub status: u16,
    /// The route's response.
    #[cfg_attr(test, schemars(with = "Value"))]
    pub body: Box<RawValue>,
}

/// The body of an error response of these routes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Rejection {
    /// The error.
    pub error: ErrorDetails,
    /// With `LK-BUSY`: the queue position, if the request is queued and can be repeated. At 0, the
    /// repetition receives the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<u32>,
    /// With `LK-BUSY`: the oldest holder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<Holder>,
    /// With `LK-ONCE-INTERRUPTED`: the fencing tokens of the attempts whose outcome is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interrupted: Option<Vec<u64>>,
}

/// Distinguishes a null value from an absent field.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    value: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(value).map(Some)
}
