//! The etcd Election service. The first candidate in the queue is the leader. The value that the
//! leader proclaims is stored as the value of its key.

use std::iter::successors;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use lockkeeper_core::{KeyOp, KeyVersion, Keys, Right};
use lockkeeper_wire::etcd as wire;
use tonic::Status;

use super::kv;
use super::queue_entry::{
    KeyReuse, Queue, QueueEntry, created_at, delete, only_if, put, still_queued,
};
use crate::protocols::etcd::auth::permissions::Need;
use crate::protocols::etcd::convert;
use crate::protocols::etcd::transport::call::{Call, Requests, Responses};

/// Maximum number of proclamations that an observer catches up on. An observer that is further
/// behind misses the oldest ones.
const BACKLOG_MAX: usize = 1_000;

/// Responds once the candidate has become the leader. Cancelling the call removes the candidate
/// from the queue.
pub(crate) async fn campaign(
    call: Call,
    request: wire::CampaignRequest,
) -> Result<wire::CampaignResponse, Status> {
    kv::check_size(&call, &request)?;
    let wire::CampaignRequest { name, lease, value } = request;
    let entry =
        QueueEntry::take(call.clone(), name.clone(), lease, value, KeyReuse::SameKey).await?;
    let (rev, lease, revision) = (entry.created, entry.lease, entry.revision);
    entry.wait_until_first().await?;
    let leader = wire::LeaderKey { name, key: Bytes::from(entry.keep()), rev, lease };
    Ok(wire::CampaignResponse { header: call.header(revision), leader: Some(leader) })
}

fn leader_of(leader: Option<wire::LeaderKey>) -> Result<wire::LeaderKey, Status> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

pub(crate) async fn proclaim(
    call: Call,
    request: wire::ProclaimRequest,
) -> Result<wire::ProclaimResponse, Status> {
    kv::check_size(&call, &request)?;
    let leader = leader_of(request.leader)?;
    let reply =
        run_if_leader(&call, &leader, put(&leader.key, &request.value, leader.lease)).await?;
    if !reply.has_held {
        return Err(Status::unknown("election: not leader"));
    }
    Ok(wire::ProclaimResponse { header: call.header(reply.revision) })
}

pub(crate) async fn resign(
    call: Call,
    request: wire::ResignRequest,
) -> Result<wire::ResignResponse, Status> {
    let leader = leader_of(request.leader)?;
    let reply = run_if_leader(&call, &leader, delete(&leader.key)).await?;
    Ok(wire::ResignResponse { header: call.header(reply.revision) })
}

async fn run_if_leader(
    call: &Call,
    leader: &wire::LeaderKey,
    op: KeyOp<'_>,
) -> Result<lockkeeper_core::KeyTxnReply, Status> {
    call.change(only_if(vec![created_at(&leader.key, leader.rev)], op)).await
}

pub(crate) async fn leader(
    call: Call,
    request: wire::LeaderRequest,
) -> Result<wire::LeaderResponse, Status> {
    let queue = Queue::of(&request.name);
    call.query(Need::Read(queue.range()), |_| ()).await?;
    let (first, keys) = queue.first(&call).await?;
    let first = first.ok_or_else(|| Status::unknown("election: no leader"))?;
    Ok(response(&call, keys.revision(), &first))
}

fn response(call: &Call, revision: i64, leader: &KeyVersion) -> wire::LeaderResponse {
    wire::LeaderResponse { header: call.header(revision), kv: Some(convert::key_value(leader)) }
}

/// Streams leader changes and proclamations.
pub(crate) async fn observe(
    call: Call,
    mut requests: Requests<wire::LeaderRequest>,
    responses: Responses<wire::LeaderResponse>,
) {
    use futures_util::StreamExt;
    let Some(request) = requests.next().await else { return };
    if let Err(status) = report_leaders(&call, &Queue::of(&request.name), &responses).await {
        let _ = responses.send(Err(status)).await;
    }
}

/// Sends the leader's values until the client disconnects or loses its access.
async fn report_leaders(
    call: &Call,
    queue: &Queue,
    responses: &Responses<wire::LeaderResponse>,
) -> Result<(), Status> {
    let mut seen = call.keys(false, Need::Read(queue.range())).await?.revision();
    let mut denied = pin!(call.loses(Right::Read, queue.range()));
    let (mut leader, mut is_first) = (None::<Arc<KeyVersion>>, true);
    loop {
        let (values, revision) = {
            let keys = call.local_keys();
            let (first, keys) = match leader.as_deref().and_then(|it| still_queued(&keys, it)) {
                Some(unchanged) => (Some(unchanged), keys),
                None => queue.first(call).await?,
            };
            let values = match std::mem::take(&mut is_first) {
                true => Vec::from_iter(first.clone()),
                false => unreported(&keys, leader.as_ref(), first.as_ref(), seen),
            };
            leader = first;
            (values, keys.revision())
        };
        call.still_has(Right::Read, queue.range())?;
        let count = values.len();
        for (value, number) in values.into_iter().zip(1..) {
            let at = if number == count { revision } else { value.place.revision };
            if responses.send(Ok(response(call, at, &value))).await.is_err() {
                return Ok(());
            }
        }
        seen = revision;
        tokio::select! {
            () = call.etcd.wakeups.changed(queue.range(), seen) => {}
            status = &mut denied => return Err(status),
        }
    }
}

/// Returns the values that an observer has not received, oldest first. `old` was the leader at
/// revision `seen`, and `new` is the current leader.
fn unreported(
    keys: &Keys,
    old: Option<&Arc<KeyVersion>>,
    new: Option<&Arc<KeyVersion>>,
    seen: i64,
) -> Vec<Arc<KeyVersion>> {
    let since_seen = |key: &Arc<KeyVersion>| {
        let versions = successors(keys.newest(&key.key), |version| keys.before(version));
        let recent = versions.take_while(|it| it.place.revision > seen).take(BACKLOG_MAX);
        let mut values: Vec<_> = recent.filter(|it| it.created == key.created).cloned().collect();
        values.reverse();
        values
    };
    let Some(old) = old else { return new.map(since_seen).unwrap_or_default() };
    let mut values = since_seen(old);
    // A successor's earlier values may date from the time when it was only a candidate.
    values.extend(new.filter(|new| (&new.key, new.created) != (&old.key, old.created)).cloned());
    values
}
