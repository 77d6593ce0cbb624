//! Selects the session TTL, and the grace period that the command is given to stop.

use std::time::Duration;

use lockkeeper::{ClientBuilder, Error};
use tokio::time::Instant;

use crate::args::{HoldOptions, Ttl};
use crate::output::exit::{Failure, Reason};
use crate::output::text;

/// The default session TTL.
pub(super) const TTL: Duration = Duration::from_secs(20);

/// The minimum TTL that `--ttl auto` selects.
const AUTO_TTL_MIN: Duration = Duration::from_secs(10);

/// The timeout of the latency measurement for `--ttl auto`. It is also the largest latency that the
/// measurement can report.
const LATENCY_MAX: Duration = Duration::from_secs(6);

/// The upper bound on the default `--grace`.
const GRACE_MAX: Duration = Duration::from_secs(5);

/// The minimum ratio of the TTL to the grace period. A regularly renewed lease always has more than
/// half of its TTL left, so this ratio prevents a command from being stopped unnecessarily.
const GRACE_PER_TTL: u32 = 4;

/// Returns the time between heartbeats. The grace period already uses a quarter of the lease, so
/// with the library's interval, an outage of 40% of the TTL could stop the command.
pub(super) fn heartbeat_interval(ttl: Duration) -> Duration {
    (ttl / 20).max(Duration::from_secs(1))
}

/// Returns the configured TTL. With `--ttl auto`, returns the lowest TTL that can be selected.
pub(super) fn min_ttl(holding: &HoldOptions) -> Duration {
    match holding.ttl {
        Some(Ttl::Fixed(ttl)) => ttl,
        Some(Ttl::Auto) => AUTO_TTL_MIN,
        None => TTL,
    }
}

/// Measures the latency of a query that requires a quorum. If connecting is slow, the result is
/// raised so that the handshake timeout, a quarter of the TTL, covers the connection setup.
pub(super) async fn latency(builder: &ClientBuilder, lock: &str) -> Duration {
    let builder = builder.clone().connect_timeout(LATENCY_MAX);
    let Ok(client) = builder.connect_lazy() else { return Duration::ZERO };
    let query = async || {
        let sent = Instant::now();
        let is_ok = client.admin().lock(lock, 0).await.is_ok();
        (sent.elapsed().min(LATENCY_MAX), is_ok)
    };
    let (with_setup, is_ok) = query().await;
    if is_ok { query().await.0.max(with_setup * 4 / 5) } else { with_setup }
}

/// Returns a TTL that leaves enough time to confirm a heartbeat. Starting from the minimum, the TTL
/// grows in steps of 20% until it is at least 5× the latency.
pub(super) fn ttl_for_latency(latency: Duration) -> Duration {
    let mut ttl = AUTO_TTL_MIN;
    while ttl < 5 * latency {
        ttl = ttl * 6 / 5;
    }
    ttl
}

/// Returns the servers' `ttl_max` if the request was rejected for exceeding that limit.
pub(super) fn rejected_ttl_max(error: &Error) -> Option<Duration> {
    let Error::Refused(refused) = error else { return None };
    let (limit, max_ms) = refused.limit.as_ref()?;
    (limit == "ttl_max").then(|| Duration::from_millis(*max_ms))
}

/// Returns the grace period to use with the given TTL.
///
/// # Errors
///
/// Fails if `--grace` exceeds 25% of the TTL.
pub(super) fn grace(holding: &HoldOptions, ttl: Duration) -> Result<Duration, Failure> {
    let max = ttl / GRACE_PER_TTL;
    match holding.grace {
        None => Ok(GRACE_MAX.min(max)),
        Some(grace) if grace <= max => Ok(grace),
        Some(grace) => {
            let needed = grace.saturating_mul(GRACE_PER_TTL);
            let [grace, ttl, max, needed] = [grace, ttl, max, needed].map(text::duration);
            let what = format!(
                "--grace {grace} is too long for a TTL of {ttl}: the command must stop before the \
                 session expires, so the maximum is 25% of the TTL ({max})"
            );
            let advice = format!("Use --ttl {needed} or more, or --grace {max} or less.");
            Err(Failure::new(Reason::Usage, what).advise(advice))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args;

    fn holding(options: &[&str]) -> HoldOptions {
        let line = ["lockkeeper", "lock", "x"].iter().chain(options);
        match args::Cli::parse_from(line).command {
            args::Command::Lock(lock) => lock.holding,
            _ => panic!("lock"),
        }
    }

    #[test]
    fn auto_ttl_grows_with_server_latency() {
        let lease = |latency_ms| ttl_for_latency(Duration::from_millis(latency_ms)).as_millis();
        assert_eq!(
            [0, 80, 2_000, 2_001, 2_500].map(lease),
            [10_000, 10_000, 10_000, 12_000, 14_400]
        );
        assert!(lease(5_000) > 25_000);
    }

    #[test]
    fn default_grace_period_is_a_quarter_of_the_ttl_and_at_most_five_seconds() {
        let grace = |options: &[&str]| {
            let holding = holding(options);
            grace(&holding, min_ttl(&holding)).map_err(|error| error.to_string())
        };
        assert_eq!(grace(&[]), Ok(Duration::from_secs(5)));
        assert_eq!(grace(&["--ttl", "auto"]), Ok(Duration::from_millis(2_500)));
        assert_eq!(grace(&["--ttl", "2s"]), Ok(Duration::from_millis(500)));
        assert_eq!(grace(&["--ttl", "5min"]), Ok(Duration::from_secs(5)));
        assert_eq!(grace(&["--ttl", "60s", "--grace", "15s"]), Ok(Duration::from_secs(15)));
        let message = grace(&["--grace", "6s"]).unwrap_err();
        for part in ["--grace 6s", "TTL of 20s", "(5s)", "--ttl 24s", "[LK-USAGE]"] {
            assert!(message.contains(part), "{part}: {message}");
        }
    }
}
