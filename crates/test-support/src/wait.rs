//! Waits for a future or a condition, and fails the test instead of hanging.
//!
//! Every function takes a description of the expected event, which appears in the panic message.

use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

/// The default timeout for waiting. Its only purpose is to detect hangs, so it is set long enough
/// for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Awaits `future`, and panics if it does not complete within [`TIMEOUT`].
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.unwrap_or_else(|_| timed_out(TIMEOUT, what))
}

/// Checks `condition` every 5 ms until it is true, and panics after [`TIMEOUT`].
pub fn eventually(what: &str, condition: impl FnMut() -> bool) {
    Poller { timeout: TIMEOUT, interval: Duration::from_millis(5) }.until(what, condition);
}

/// Calls `poll` every 20 ms until it returns a value. Panics after twice [`TIMEOUT`], which leaves
/// time for polls that run a command.
pub fn wait_for<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    let poller = Poller { timeout: 2 * TIMEOUT, interval: Duration::from_millis(20) };
    poller.until_some(|| what.to_owned(), poll)
}

/// Polls a condition at a fixed interval, and panics when the timeout expires.
#[derive(Clone, Copy)]
pub struct Poller {
    /// The total time to wait.
    pub timeout: Duration,
    /// The pause between two checks.
    pub interval: Duration,
}

impl Poller {
    /// Blocks until `condition` returns true.
    pub fn until(self, what: &str, mut condition: impl FnMut() -> bool) {
        self.until_some(|| what.to_owned(), || condition().then_some(()));
    }

    /// Blocks until `poll` returns a value. `describe` is called only after a timeout, so it can
    /// report the final state.
    pub fn until_some<T>(
        self,
        describe: impl FnOnce() -> String,
        mut poll: impl FnMut() -> Option<T>,
    ) -> T {
        let deadline = Instant::now() + self.timeout;
        loop {
            if let Some(value) = poll() {
                return value;
            }
            if Instant::now() >= deadline {
                timed_out(self.timeout, &describe());
            }
            std::thread::sleep(self.interval);
        }
    }

    /// Waits until `condition` returns true. The timeout also interrupts a check that hangs.
    pub async fn until_async(self, what: &str, condition: impl AsyncFn() -> bool) {
        let poll = async {
            while !condition().await {
                sleep(self.interval).await;
            }
        };
        timeout(self.timeout, poll).await.unwrap_or_else(|_| timed_out(self.timeout, what));
    }
}

fn timed_out(timeout: Duration, what: &str) -> ! {
    panic!("timed out after {timeout:?} waiting for: {what}")
}
