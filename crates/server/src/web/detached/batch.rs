//! Serves many calls with one request.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::join_all;
use hyper::StatusCode;
use lockkeeper_api::detached::{Batch, BatchCall, BatchResult, BatchResults};

use super::{Call, Failure, Response, Result, Route, document, json};
use crate::inspect::Error;

const CALLS_MAX: usize = 256;

/// The memory that is counted for each call, including its response.
const CALL_BYTES: usize = 8 << 10;

/// The total size of a batch's responses that exceed [`SMALL_BYTES_MAX`], such as jobs' results.
const LARGE_BYTES_MAX: usize = 512 << 10;
const SMALL_BYTES_MAX: usize = 1 << 10;

impl Call<'_> {
    /// The calls run concurrently, so that they share their commits and quorum rounds.
    pub(super) async fn batch(&self, Batch { calls }: &Batch) -> Result<Response> {
        if calls.len() > CALLS_MAX {
            let message = format!("a batch can have at most {CALLS_MAX} calls");
            return Err(Error::new(StatusCode::BAD_REQUEST, "LK-LIMIT", message).into());
        }
        // Like a single renewal, a small batch must work while other clients use all the memory.
        let memory = self.server.memory.reserve(calls.len() * CALL_BYTES, false);
        let concurrency = if memory.is_some() { CALLS_MAX } else { 8 };
        let (mut results, large_bytes) = (Vec::with_capacity(calls.len()), AtomicUsize::new(0));
        for part in calls.chunks(concurrency) {
            results.extend(join_all(part.iter().map(|it| self.result_of(it, &large_bytes))).await);
        }
        let is_unavailable = results.iter().any(|it| it.status == StatusCode::SERVICE_UNAVAILABLE);
        let response = document(StatusCode::OK, &json(&BatchResults { results }));
        Ok(if is_unavailable { response.closing() } else { response })
    }

    async fn result_of(&self, call: &BatchCall, large_bytes: &AtomicUsize) -> BatchResult {
        let served = async {
            let route = Route::of(&call.route).ok_or_else(other_route)?;
            let body = self.serve_one(route, call.body.get().as_bytes()).await?;
            let bytes = body.get().len();
            let has_result = matches!(route, Route::OpenJob | Route::Begin | Route::Observe);
            if has_result
                && bytes > SMALL_BYTES_MAX
                && large_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > LARGE_BYTES_MAX
            {
                let message = "the response does not fit into this batch";
                let error = Error::new(StatusCode::PAYLOAD_TOO_LARGE, "LK-LIMIT", message);
                return Err(error.advise("Repeat the call outside a batch.").into());
            }
            Ok(BatchResult { status: 200, body })
        };
        served.await.unwrap_or_else(Failure::into_result)
    }
}

pub(super) fn other_route() -> Failure {
    Error::bad_request("a batch can contain only the other routes of locks and jobs").into()
}
