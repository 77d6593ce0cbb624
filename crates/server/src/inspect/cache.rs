//! A result that concurrent requests share.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::Result;

/// The latest result, with the time at which its computation began.
pub(super) struct Cache<T>(Mutex<Option<(Instant, Arc<T>)>>);

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Cache<T> {
    /// Returns a result that was begun at most `age_max` before this call. `compute` receives the
    /// previous result. Only one computation runs at a time.
    pub(super) async fn get<F: Future<Output = Result<T>>>(
        &self,
        age_max: Duration,
        compute: impl FnOnce(Option<Arc<T>>) -> F,
    ) -> Result<Arc<T>> {
        let asked = Instant::now();
        let mut latest = self.0.lock().await;
        if let Some((_, result)) = latest.as_ref().filter(|(begun, _)| *begun + age_max > asked) {
            return Ok(Arc::clone(result));
        }
        let (begun, previous) = (Instant::now(), latest.as_ref().map(|(_, it)| Arc::clone(it)));
        let result = Arc::new(compute(previous).await?);
        *latest = Some((begun, Arc::clone(&result)));
        Ok(result)
    }
}
