//! Handles operator requests for membership changes, leadership transfers and backups.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_node::{Member, MembershipError, NodeHandle, Unavailable};
use lockkeeper_wire::native::{self as wire, response::Body};
use tokio::time::sleep;

use super::error::{self, ErrorBody};
use super::outbox::Outbox;
use crate::backups;
use crate::net::limits::RESPONSE_BACKLOG_BYTES_MAX;

type ResponseResult = Result<Body, ErrorBody>;

pub(super) async fn add_member(node: NodeHandle, add: wire::AddMember) -> ResponseResult {
    let learner = add.learner;
    let member = member(add)?;
    let added = match learner {
        true => node.add_learner(member).await,
        false => node.add_member(member).await,
    };
    done(added)
}

pub(super) async fn add_members(node: NodeHandle, add: wire::AddMembers) -> ResponseResult {
    let members = add.members.into_iter().map(member).collect::<Result<_, _>>()?;
    done(node.add_members(members).await)
}

fn member(add: wire::AddMember) -> Result<Member, ErrorBody> {
    if add.node == 0 || add.peer_address.is_empty() {
        return Err(error::bad_request(
            "a new member needs an ID of 1 or more and the host:port of its peer listener",
        ));
    }
    Ok(Member { id: add.node, peer_address: add.peer_address })
}

fn done(changed: Result<(), MembershipError>) -> ResponseResult {
    match changed {
        Ok(()) => Ok(Body::Done(wire::Done {})),
        Err(error) => Err(error::membership(&error)),
    }
}

pub(super) async fn remove_member(node: NodeHandle, remove: wire::RemoveMember) -> ResponseResult {
    done(node.remove_member(remove.node).await)
}

pub(super) async fn transfer_leadership(
    node: NodeHandle,
    transfer: wire::TransferLeadership,
) -> ResponseResult {
    let to = (transfer.to != 0).then_some(transfer.to);
    done(node.transfer_leadership(to).await.map(|_| ()))
}

/// Sends a backup. Empty chunks keep the client waiting while a large state is measured or another
/// backup is in progress.
pub(super) async fn take_backup(node: NodeHandle, outbox: Arc<Outbox>, id: u64) -> ResponseResult {
    const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

    // After the first chunk, the client no longer tries another server.
    node.read_index().await.map_err(|error| error::unavailable(&error))?;
    let keepalive = async {
        loop {
            sleep(KEEPALIVE_INTERVAL).await;
            if outbox.has_capacity(RESPONSE_BACKLOG_BYTES_MAX).await {
                outbox.respond(id, chunk_of(Vec::new(), false));
            }
        }
    };
    tokio::select! {
        biased;
        last = stream_backup(&node, &outbox, id) => last,
        never = keepalive => never,
    }
}

/// Streams a backup in chunks at the client's pace, and returns the last chunk as the response.
async fn stream_backup(node: &NodeHandle, outbox: &Outbox, id: u64) -> ResponseResult {
    let mut backup = backups::take(node).await.map_err(|error| error::unavailable(&error))?;
    loop {
        let chunk = backup.stream.next().await.map_err(|error| error::unavailable(&error))?;
        let chunk = chunk.unwrap_or_default();
        if backup.stream.remaining_bytes() == 0 {
            outbox.metrics.last_backup.record(node);
            return Ok(chunk_of(chunk, true));
        }
        if !outbox.has_capacity(RESPONSE_BACKLOG_BYTES_MAX).await {
            // The connection has closed.
            return Err(error::unavailable(&Unavailable::Stopping));
        }
        outbox.respond(id, chunk_of(chunk, false));
    }
}

fn chunk_of(data: Vec<u8>, last: bool) -> Body {
    Body::BackupChunk(wire::BackupChunk { data, last })
}
