//! Limits the size of the key history by means of a storage quota and automatic compaction.

use std::collections::VecDeque;
use std::time::Duration;

use lockkeeper_core::{Command, KeyError, KeyOp, KeyTxn};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::auth::permissions::Need;
use super::transport::call::Call;
use super::{Etcd, errors};

/// Lower bound for the compaction interval, which is normally 10% of the retention period.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(300);

/// How often a node checks whether it has become the leader, while a compaction is due.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Rejects a transaction that could exceed this server's quota, and raises the NOSPACE alarm.
pub(super) async fn check_quota(call: &Call, txn: &KeyTxn<'_>) -> Result<(), Status> {
    let etcd = &call.etcd;
    let Some(quota) = etcd.settings.quota_bytes else { return Ok(()) };
    let bytes = written_bytes(txn) as u64;
    if bytes == 0 || etcd.node.query(|state, _| state.keys().bytes()) + bytes <= quota {
        return Ok(());
    }
    // Check again: a compaction may have freed space, and only authorized writers may raise the
    // alarm.
    let keys = call.keys(false, Need::Txn(txn)).await?;
    if keys.bytes() + bytes <= quota {
        return Ok(());
    }
    if keys.alarms().next().is_none() {
        tracing::warn!(
            quota,
            "etcd storage quota exceeded: compact, then run `etcdctl alarm disarm`"
        );
        let alarm = Command::SetKeyAlarm { server: etcd.member_id(etcd.id), is_on: true };
        // If this fails, the next write raises the alarm.
        etcd.execute_as_root(&alarm).await;
    }
    Err(errors::of_keys(KeyError::Full))
}

/// Returns the total size of the keys and values that a transaction writes, for whichever branch
/// writes more.
fn written_bytes(txn: &KeyTxn<'_>) -> usize {
    let of_op = |op: &KeyOp<'_>| match op {
        KeyOp::Put(put) => put.key.len() + put.value.map_or(0, <[u8]>::len),
        KeyOp::Txn(inner) => written_bytes(inner),
        KeyOp::Select(_) | KeyOp::Delete { .. } => 0,
    };
    usize::max(txn.then.iter().map(of_op).sum(), txn.otherwise.iter().map(of_op).sum())
}

/// Periodically compacts the key history while this node is the leader. A revision is kept if
/// either retention setting requires it. Returns immediately if no retention is configured.
pub(super) async fn compact_by_age(etcd: &Etcd) {
    let (time, count) = (etcd.settings.retention, etcd.settings.retention_revisions);
    if time.is_none() && count.is_none() {
        return;
    }
    let compact = |revision| async move {
        if etcd.node.leads() && etcd.execute_as_root(&Command::CompactKeys { revision }).await {
            tracing::info!(revision, "compacted the etcd key history");
        }
    };
    let revisions = || {
        let news = *etcd.node.key_news().borrow();
        (news.revision, news.compacted)
    };
    schedule_compactions(time, count.map_or(0, i64::from), revisions, compact).await;
}

/// Calls `compact` until the history contains only the last `time` and the last `count` revisions.
/// `revisions` returns the current and the compacted revision.
async fn schedule_compactions<F: Future<Output = ()>>(
    time: Option<Duration>,
    count: i64,
    revisions: impl Fn() -> (i64, i64),
    compact: impl Fn(i64) -> F,
) {
    let interval = time.map_or(INTERVAL_MAX, |time| (time / 10).clamp(INTERVAL_MIN, INTERVAL_MAX));
    // Followers also sample revisions, because any of them may become the leader.
    let (mut samples, mut next_sample) = (VecDeque::new(), Instant::now() + interval);
    loop {
        sleep_until(next_sample).await;
        next_sample = Instant::now() + interval;
        let (current, _) = revisions();
        samples.push_back((Instant::now(), current));
        let old = samples.partition_point(|(at, _)| at.elapsed() >= time.unwrap_or_default());
        let Some((_, by_time)) = samples.drain(..old).next_back() else { continue };
        let revision = by_time.min(current - count);
        // The leader may have restarted and lost its samples. This node may lead only briefly, and
        // never at the moment of a sample.
        while revision > revisions().1.max(1) && Instant::now() < next_sample {
            compact(revision).await;
            sleep_until(next_sample.min(Instant::now() + RETRY_INTERVAL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn node_that_leads_only_between_its_samples_compacts() {
        let (started, compacted) = (Instant::now(), &Cell::new(0));
        // There is one revision per second, and one sample per minute.
        let second = || i64::try_from(started.elapsed().as_secs()).unwrap();
        let compact = |revision| async move {
            assert!(revision <= second() - 600);
            if (20..40).contains(&(second() % 60)) {
                compacted.set(revision);
            }
        };
        let time = Some(Duration::from_mins(10));
        let run = schedule_compactions(time, 0, || (second(), compacted.get()), compact);
        timeout(Duration::from_secs(3_650), run).await.unwrap_err();
        assert_eq!(compacted.get(), 3_000);
    }
}
