//! Serves many calls with one request.

use futures_util::future::join_all;
use hyper::StatusCode;
use lockkeeper_api::detached::{Batch, BatchCall, BatchResult, BatchResults};

use super::{Call, Failure, Result, Route};
use crate::inspect::Error;

const CALLS_MAX: usize = 256;

/// The memory that is counted for each call, including its response.
const CALL_BYTES: usize = 8 << 10;

impl Call<'_> {
    /// The calls run concurrently, so that they share their commits and quorum rounds.
    pub(super) async fn batch(&self, Batch { calls }: &Batch) -> Result<BatchResults> {
        if calls.len() > CALLS_MAX {
            let message = format!("a batch can have at most {CALLS_MAX} calls");
            return Err(Error::new(StatusCode::BAD_REQUEST, "LK-LIMIT", message).into());
        }
        // Like a single renewal, a small batch must work while other clients use all the memory.
        let memory = self.server.memory.reserve(calls.len() * CALL_BYTES, false);
        let concurrency = if memory.is_some() { CALLS_MAX } else { 8 };
        let mut results = Vec::with_capacity(calls.len());
        for part in calls.chunks(concurrency) {
            results.extend(join_all(part.iter().map(|call| self.result_of(call))).await);
        }
        Ok(BatchResults { results })
    }

    async fn result_of(&self, call: &BatchCall) -> BatchResult {
        let body = match Route::of(&call.route) {
            Some(route) => self.serve_lock(route, call.body.get().as_bytes()).await,
            None => Err(other_route()),
        };
        body.map_or_else(Failure::into_result, |body| BatchResult { status: 200, body })
    }
}

pub(super) fn other_route() -> Failure {
    Error::bad_request("a batch can contain only open, acquire, renew, release and status").into()
}
