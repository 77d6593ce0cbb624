//! The restore grace period, during which a restored cluster grants no locks.
//!
//! For up to one TTL, clients of the old cluster may still rely on locks that the backup does not
//! contain. The leader measures this period with its monotonic clock, periodically records the
//! elapsed time in the Raft log, and finally ends the period. A new leader resumes from the last
//! recorded value, so a leader change extends the period by at most one recording interval.
//!
//! While the old cluster is running ([`old_clusters`]), the timer is suspended. It restarts from
//! zero once the old cluster has stopped.

use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{Command, Silence};
use tokio::time::sleep;

use crate::Unavailable;
use crate::admission::{Admission, Event};
use crate::commands::RETRY;
use crate::members::{ClusterAdmin, old_clusters};

/// The bounds on the interval at which progress is written to the Raft log. Within these bounds,
/// the interval is 10% of the elapsed time.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The progress of the restore grace period when this leader's term began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Count {
    /// The part of the grace period that elapsed under earlier leaders.
    before: Duration,
    total: Duration,
}

impl Count {
    /// Computes the elapsed and total length of the grace period. The total defaults to `ttl_max`,
    /// and is never shorter than `least` or the longest TTL in the backup.
    fn new(grace: &Silence, ttl_max: Duration, least: Duration) -> Self {
        let ms = Duration::from_millis;
        let before = ms(grace.passed_ms);
        let total = grace.left_ms.map_or(ttl_max, |left| before + ms(left));
        Self { before, total: total.max(least).max(ms(grace.lease_ms_max.into())) }
    }
}

/// Runs the timer for the restore grace period on the leader, and ends the period when the timer
/// expires. Restarts the period whenever the old cluster is found to be running.
pub(crate) async fn keep(admin: Arc<ClusterAdmin>, term: u64) {
    {
        let state = &admin.consensus.replica.lock().state;
        if state.silence().is_none() && state.old_clusters().is_empty() {
            return;
        }
    }
    let gate = admin.gate();
    while admin.tracker.expiry.term() == Some(term) {
        if gate.read(Admission::must_suspend_grace) {
            suspend(&admin, term).await;
            sleep(RETRY).await;
            continue;
        }
        wait_for_old_cluster(&admin, term).await;
        let grace = admin.consensus.replica.lock().state.silence().copied();
        tokio::select! {
            biased;
            () = await_end_of_term(&admin, term) => {}
            () = gate.wait_until(Admission::must_suspend_grace) => {}
            () = count(&admin, term, grace) => {}
            old = old_clusters::await_running(&admin) => {
                gate.handle(Event::OldClusterRan(old.cluster));
            }
        }
    }
}

async fn await_end_of_term(admin: &ClusterAdmin, term: u64) {
    while admin.tracker.expiry.term() == Some(term) {
        sleep(INTERVAL_MIN).await;
    }
}

/// Whether the grace period's timer has been reset because the old cluster was running.
fn is_suspended(admin: &ClusterAdmin) -> bool {
    admin.consensus.replica.lock().state.silence().is_some_and(Silence::is_rivalled)
}

/// Restarts the grace period with the longest lease of the old clusters that were seen running.
async fn suspend(admin: &ClusterAdmin, term: u64) {
    if is_suspended(admin) {
        return;
    }
    let (all, sighted) = (old_clusters::all(admin), admin.gate().read(|it| it.sighted().to_vec()));
    let leases = all.iter().filter(|old| sighted.contains(&old.cluster)).map(|old| old.lease_ms);
    let left_ms = leases.max_by_key(|lease_ms| lease_ms.unwrap_or(u64::MAX)).flatten();
    // No compatibility check is needed: any member that has the state of a restored cluster
    // supports this command.
    admin.proposer.propose_and_wait(term, &Command::RenewSilence { left_ms }).await;
}

/// Keeps a suspended grace period suspended while the old cluster is running, and for at least one
/// probe interval. Followers that have also seen the old cluster need that time to catch up. Once
/// the timer runs, they cannot tell whether it began after their sighting, and restart it again.
async fn wait_for_old_cluster(admin: &ClusterAdmin, term: u64) {
    let (mut has_waited, mut is_logged) = (false, false);
    while admin.tracker.expiry.term() == Some(term) && is_suspended(admin) {
        match old_clusters::find_running(admin).await {
            #[cfg(feature = "mutations")]
            None if mutated(Mutation::EndSuspensionAtOnce) => return,
            None if has_waited => {
                return tracing::warn!(
                    "most of the original cluster's addresses do not respond: check that its \
                     servers have stopped"
                );
            }
            Some(old) if !is_logged => {
                is_logged = true;
                tracing::error!(
                    cluster = %old.cluster,
                    servers = old_clusters::running_servers(admin),
                    "this cluster was restored from a backup, but the original cluster is still \
                     running: no locks are granted until its servers are stopped"
                );
            }
            _ => {}
        }
        sleep(old_clusters::INTERVAL).await;
        has_waited = true;
    }
}

/// Waits for the restore grace period to elapse, and then ends it. Never completes if no grace
/// period is active.
async fn count(admin: &Arc<ClusterAdmin>, term: u64, grace: Option<Silence>) {
    let Some(grace) = grace else { return std::future::pending().await };
    let config = &admin.context.config;
    let count = Count::new(&grace, config.ttl_max.max(config.protection_max), config.silence_min);
    let begun = admin.context.now();
    tracing::warn!(
        left_s = (count.total - count.before.min(count.total)).as_secs(),
        "restored from a backup: no lock is granted until the old clients' leases have expired"
    );
    tokio::select! {
        () = end(admin, term, count.total.saturating_sub(count.before)) => {}
        () = write_progress(admin, term, count, begun) => {}
    }
}

/// Periodically writes the grace period's progress to the log.
async fn write_progress(
    admin: &Arc<ClusterAdmin>,
    term: u64,
    count: Count,
    begun: crate::Monotonic,
) {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    admin.proposer.opened().await;
    loop {
        let passed = count.before + admin.context.now().since(begun);
        let left_ms = ms(count.total.saturating_sub(passed));
        let command = Command::NoteSilence { passed_ms: ms(passed), left_ms };
        admin.proposer.propose_and_wait(term, &command).await;
        sleep((passed / 10).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
    }
}

/// Ends the restore grace period once the duration `left` has elapsed, unless an operator ends it
/// first.
async fn end(admin: &Arc<ClusterAdmin>, term: u64, left: Duration) {
    let begun = admin.context.now();
    while admin.tracker.expiry.term() == Some(term)
        && admin.consensus.replica.lock().state.is_silent()
    {
        let left = left.saturating_sub(admin.context.now().since(begun));
        if left.is_zero() {
            tracing::info!("restore grace period ended: granting locks again");
            admin.proposer.propose_and_wait(term, &Command::EndSilence).await;
        } else {
            sleep(left.min(INTERVAL_MIN)).await;
        }
    }
}

/// Returns the error for new lock requests during the restore grace period, if it is active.
pub(crate) fn grant_error(admin: &ClusterAdmin) -> Option<Unavailable> {
    let grace = admin.consensus.replica.lock().state.silence().copied()?;
    if grace.is_rivalled() {
        return Some(Unavailable::OldCluster { servers: old_clusters::running_servers(admin) });
    }
    Some(Unavailable::Restored { until_ms: grace.until.map(|until| until.0) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_grace_period_covers_the_longest_possible_ttl() {
        let seconds = Duration::from_secs;
        let count = |passed: u64, left: Option<u64>, lease: u32, least: u64| {
            let grace = Silence {
                passed_ms: passed * 1_000,
                left_ms: left.map(|left| left * 1_000),
                lease_ms_max: lease * 1_000,
                ..Silence::default()
            };
            let Count { before, total } = Count::new(&grace, seconds(100), seconds(least));
            assert_eq!(before, seconds(passed));
            total.as_secs()
        };
        assert_eq!(count(0, None, 20, 0), 100);
        assert_eq!(count(0, None, 200, 0), 200, "the old cluster allowed longer TTLs");
        assert_eq!(count(0, Some(30), 20, 40), 40);
        assert_eq!(count(10, Some(90), 20, 40), 100);
        assert_eq!(count(90, Some(10), 20, 40), 100);
    }
}
