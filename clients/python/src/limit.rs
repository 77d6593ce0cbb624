//! The hold limit, after which the holder sees a loss but the lock stays held until its work ends.

use std::future::pending;
use std::time::{Duration, Instant};

use crate::error::Details;
use crate::process::Background;
use crate::request::duration;

/// When a hold's work must stop. The default is no limit.
#[derive(Clone, Copy, Default)]
pub(crate) struct Limit {
    end: Option<Instant>,
    length: Duration,
}

impl Limit {
    /// Starts a limit of `seconds`, if any.
    pub(crate) fn after(seconds: Option<f64>) -> Self {
        let length = seconds.map_or(Duration::MAX, duration);
        Self { end: Instant::now().checked_add(length), length }
    }

    pub(crate) fn has_passed(self) -> bool {
        self.end.is_some_and(|end| Instant::now() >= end)
    }

    /// Waits until [`Self::has_passed`] is true.
    pub(crate) async fn passed(self, background: &Background) {
        let Some(end) = self.end else { return pending().await };
        while !self.has_passed() {
            let left = end.saturating_duration_since(Instant::now());
            let _ = background.timeout(left, pending::<()>()).await;
        }
    }

    pub(crate) fn error(self, lock: &str) -> Details {
        Details::over_limit(format!("{lock} was held for longer than max_hold ({:?})", self.length))
    }
}
