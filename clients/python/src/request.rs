//! Builds the library's requests from the option dictionaries that Python passes.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper::{Client, Error, Guard, LockRequest, OnceRequest, QueueView, Schedule};
use pyo3::prelude::*;
use serde_json::Value;

use crate::call::Position;
use crate::lock;

/// Converts a non-negative number of seconds. A number that is too large means "forever".
pub(crate) fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct LockOptions {
    name: String,
    /// The names of a lock set, for which `name` is only a description.
    names: Vec<String>,
    shared: bool,
    /// The number of permits to acquire, and the semaphore's total.
    permits: Option<(u32, u32)>,
    timeout: Option<f64>,
    pub(crate) max_hold: Option<f64>,
    purpose: String,
}

impl LockOptions {
    /// Acquires the named lock, or any one of `names`.
    pub(crate) async fn acquire(
        self,
        client: &Client,
        position: Option<&Position>,
    ) -> Result<Guard, Error> {
        if self.names.is_empty() {
            return self.build(client, position).acquire().await;
        }
        let mut request = client.lock_any(self.names).purpose(self.purpose);
        if let Some(position) = position {
            request = request.on_wait(store_in(position));
        }
        request.wait_at_most(self.timeout.map_or(Duration::MAX, duration)).acquire().await
    }

    pub(crate) async fn acquire_all(
        self,
        client: &Client,
        position: Option<&Position>,
    ) -> Result<Vec<Guard>, Error> {
        let mut request = client.lock_all(self.names).purpose(self.purpose);
        if let Some(position) = position {
            request = request.on_wait(store_in(position));
        }
        request.wait_at_most(self.timeout.map_or(Duration::MAX, duration)).acquire().await
    }

    fn build(self, client: &Client, position: Option<&Position>) -> LockRequest {
        let mut request = client.lock(self.name).purpose(self.purpose);
        if self.shared {
            request = request.shared();
        }
        if let Some((take, of)) = self.permits {
            request = request.permits(take, of);
        }
        if let Some(timeout) = self.timeout {
            request = request.wait_at_most(duration(timeout));
        }
        if let Some(position) = position {
            request = request.on_wait(store_in(position));
        }
        request
    }
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct OnceOptions {
    key: String,
    /// A list that contains the input, or an empty list. No input differs from the input `None`.
    #[pyo3(from_py_with = crate::input::to_json)]
    input: Value,
    every: Option<f64>,
    keep: Option<f64>,
    schedule: Option<String>,
    tz: Option<String>,
    start_delay: Option<f64>,
    self_repairing: bool,
    change_schedule: bool,
    force: bool,
    repeat_interrupted: bool,
    timeout: Option<f64>,
    pub(crate) max_hold: Option<f64>,
    purpose: String,
}

impl OnceOptions {
    pub(crate) fn build(
        self,
        client: &Client,
        position: Option<&Position>,
    ) -> Result<OnceRequest, Error> {
        let mut request = client.once(self.key).purpose(self.purpose);
        if let Some(input) = self.input.get(0) {
            request = request.input(input);
        }
        if let Some(every) = self.every {
            request = request.every(duration(every));
        }
        if let Some(keep) = self.keep {
            request = request.keep(duration(keep));
        }
        if let Some(expression) = &self.schedule {
            let schedule = match &self.tz {
                Some(zone) => Schedule::in_zone(expression, zone)?,
                None => Schedule::new(expression)?,
            };
            let delay = self.start_delay.map_or(Duration::ZERO, duration);
            let schedule = schedule.with_self_repair(self.self_repairing);
            request = request.schedule(schedule.with_start_delay(delay));
        }
        if self.change_schedule {
            request = request.change_schedule();
        }
        if self.force {
            request = request.force();
        }
        if self.repeat_interrupted {
            request = request.repeat_interrupted();
        }
        if let Some(timeout) = self.timeout {
            request = request.wait_at_most(duration(timeout));
        }
        if let Some(position) = position {
            request = request.on_wait(store_in(position));
        }
        Ok(request)
    }
}

fn store_in(position: &Position) -> impl Fn(&QueueView) + Send + Sync + use<> {
    let position = Arc::clone(position);
    move |view| *lock(&position) = Some(view.clone())
}
