//! Deletes run-once records that have outlived their retention.
//!
//! By default, etcd resets every lease to its full TTL after a restart or an election. A 15-day
//! lease then never expires if that happens every two weeks. Clients therefore sweep a few records
//! when they start a run.
//!
//! A client's wall clock only selects candidates, because a wrong clock must not make a job run
//! twice. A record is deleted when it is also old enough on the [`Clock`], which counts on etcd's
//! monotonic timers. The clock is created when a record is overdue, or when there are more records
//! than one sweep examines.

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::client::Client;
use super::records::{self, CLOCK_NAME};
use super::requests::{delete, put, unchanged};
use crate::backends::once::Record;
use crate::backends::{BackendError, RecordPage, Stored};

/// The ID and the TTL in seconds of the lease that the clock uses as its timer.
const TIMER: (i64, i64) = (0x6c6b_6f6e_6365, 400 * 86_400);
/// The range of the interval between clock updates, which is 1/16 of the retention.
const TICK_MS: (u64, u64) = (5_000, 3_600_000);
const CHECKPOINTS_MAX: usize = 128;
/// The number of records that one sweep examines.
pub(super) const RECORDS_PER_SWEEP: u32 = 32;

/// A lower bound on elapsed time that survives elections. It is stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Clock {
    /// Pairs of a time in seconds and a revision that existed at that time, oldest first.
    checkpoints: Vec<(u64, u64)>,
    /// The wall-clock time of the last checkpoint. It only schedules the next one.
    stamp_ms: u64,
    /// The name of the last record that was examined.
    cursor: String,
}

impl Clock {
    fn now(&self) -> u64 {
        self.checkpoints.last().map_or(0, |(time, _)| *time)
    }

    /// Returns the minimum age in seconds of a key that was written at `revision`.
    fn age(&self, revision: u64) -> u64 {
        let checkpoint = self.checkpoints.iter().find(|(_, known)| *known >= revision);
        checkpoint.map_or(0, |(time, _)| self.now().saturating_sub(*time))
    }

    /// Adds a checkpoint. If there are too many, drops the one whose loss delays deletions least,
    /// relative to its age.
    fn advance(&mut self, seconds: u64, revision: u64) {
        let now = self.now().saturating_add(seconds);
        self.checkpoints.push((now, revision));
        if self.checkpoints.len() > CHECKPOINTS_MAX {
            let delay = |at: &usize| {
                let [before, after] = [at - 1, at + 1].map(|at| self.checkpoints[at].0);
                after.saturating_sub(before).saturating_mul(1_000)
                    / now.saturating_sub(before).max(1)
            };
            if let Some(at) = (1..self.checkpoints.len() - 1).min_by_key(delay) {
                self.checkpoints.remove(at);
            }
        }
    }
}

/// Examines the next records. While there is no clock, examines the first records. Being
/// interrupted at any point only delays deletions.
pub(super) async fn sweep(client: &Client, now_ms: u64) -> Result<(), BackendError> {
    let key = records::key(CLOCK_NAME);
    let (stored, revision) = client.get(key.clone()).await?;
    let old: Option<Clock> =
        stored.as_ref().map(|kv| serde_json::from_slice(&kv.value).unwrap_or_default());
    let range = ("", old.as_ref().map_or("", |clock| &clock.cursor));
    let page = records::page(client, range, RECORDS_PER_SWEEP.into()).await?;
    remove_leftover_pauses(client, &page).await?;

    let retentions = || page.records.iter().filter_map(|it| Some((it, retention(&it.1)?)));
    let overdue: Vec<_> = retentions().filter(|(_, (_, expiry_ms))| *expiry_ms < now_ms).collect();
    if old.is_none() && overdue.is_empty() && !page.has_more {
        return Ok(());
    }
    let mut clock = old.clone().unwrap_or_default();
    let tick_ms = retentions().map(|(_, (keep_ms, _))| keep_ms / 16).min().unwrap_or(TICK_MS.1);
    let wall_ms = now_ms.abs_diff(clock.stamp_ms);
    if old.is_none() || wall_ms >= tick_ms.clamp(TICK_MS.0, TICK_MS.1) {
        let seconds = restart_timer(client, old.is_none()).await?;
        clock.advance(seconds.min(wall_ms / 1_000), revision.cast_unsigned());
        clock.stamp_ms = now_ms;
    }
    let last = page.records.last().filter(|_| page.has_more);
    clock.cursor = last.map(|(name, _)| name.clone()).unwrap_or_default();
    if old.as_ref() != Some(&clock) {
        let is_unchanged = unchanged(key.clone(), stored.map_or(0, |kv| kv.mod_revision));
        let value = serde_json::to_vec(&clock).unwrap_or_default();
        if !client.txn(vec![is_unchanged], [put(key, value, TIMER.0)]).await?.succeeded {
            return Ok(());
        }
    }
    let expired =
        overdue.iter().filter(|((_, it), (keep_ms, _))| clock.age(it.version) > keep_ms / 1_000);
    let removals: Vec<_> = expired.map(|((name, it), _)| remove(client, name, it)).collect();
    join_all(removals).await.into_iter().collect()
}

/// Deletes the pauses whose records have expired, or were deleted by release 0.5.0.
async fn remove_leftover_pauses(client: &Client, page: &RecordPage) -> Result<(), BackendError> {
    for (name, stored) in &page.records {
        if stored.value.is_none() && stored.pauses.value.is_some() {
            records::write_pauses(client, name, stored, None).await?;
        }
    }
    Ok(())
}

/// Deletes a record unless it has been written again.
async fn remove(client: &Client, name: &str, stored: &Stored) -> Result<(), BackendError> {
    if stored.lease != 0 {
        // Each new value has a new lease, so this cannot delete a newer one.
        return client.revoke(stored.lease).await;
    }
    let key = records::key(name);
    let is_unchanged = unchanged(key.clone(), stored.version.cast_signed());
    client.txn(vec![is_unchanged], [delete(key)]).await.map(drop)
}

/// Returns the retention and the wall-clock expiry of a completed record.
fn retention(stored: &Stored) -> Option<(u64, u64)> {
    let record = Record::parse(stored.value.as_deref()).ok()?;
    record.kept_ms().zip(record.expiry_ms())
}

/// Restarts the timer, and returns the whole seconds that it had counted. The restart precedes the
/// update of the clock, so that no time is counted twice.
async fn restart_timer(client: &Client, is_new: bool) -> Result<u64, BackendError> {
    let mut seconds = 0;
    if is_new {
        client.grant(TIMER.0, TIMER.1).await?;
    } else {
        let timer = client.lease(TIMER.0).await?;
        // etcd rounds the remaining time down.
        seconds = u64::try_from(timer.granted_ttl - timer.ttl - 1).unwrap_or(0);
    }
    client.renew(TIMER.0, records::key(CLOCK_NAME)).await?;
    Ok(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_never_overestimates_an_age_and_stays_small() {
        let mut clock = Clock::default();
        for hour in 1..=10_000 {
            clock.advance(3_600, 10 * hour);
        }
        assert_eq!(clock.checkpoints.len(), CHECKPOINTS_MAX);
        for hour in 1..=10_000 {
            let (age, exact) = (clock.age(10 * hour - 5), (10_000 - hour) * 3_600);
            assert!(age <= exact && age >= exact * 3 / 4, "{hour}: {age} of {exact}");
        }
        assert_eq!(clock.age(100_001), 0);
    }
}
