//! Limits the size of the key history by means of a storage quota and automatic compaction.

use std::collections::VecDeque;
use std::time::Duration;

use lockkeeper_core::{Command, KeyError, KeyOp, KeyTxn};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::auth::permissions::Need;
use super::transport::call::Call;
use super::{Etcd, errors};

/// Lower bound for the compaction interval, which is normally 10% of the retention period.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(300);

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
    let interval = time.map_or(INTERVAL_MAX, |time| (time / 10).clamp(INTERVAL_MIN, INTERVAL_MAX));
    // Followers also sample revisions, because any of them may become the leader.
    let mut samples = VecDeque::new();
    loop {
        sleep(interval).await;
        let key_state = *etcd.node.key_news().borrow();
        samples.push_back((Instant::now(), key_state.revision));
        let old = samples.partition_point(|(at, _)| at.elapsed() >= time.unwrap_or_default());
        let Some((_, by_time)) = samples.drain(..old).next_back() else { continue };
        let revision = by_time.min(key_state.revision - count.map_or(0, i64::from));
        if etcd.node.leads()
            && revision > key_state.compacted.max(1)
            && etcd.execute_as_root(&Command::CompactKeys { revision }).await
        {
            tracing::info!(revision, "compacted the etcd key history");
        }
    }
}
