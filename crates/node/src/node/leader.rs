//! The leader's end of the forwarding connections, which carry followers' batches and requests.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use openraft::errors::ForwardReason;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use crate::NodeId;
use crate::commands::proposed_batches::BatchStatus;
use crate::commands::reads;
use crate::members::membership;
use crate::members::own_address::{self, OpenLink};
use crate::node::Node;
use crate::raft::entry;
use crate::raft::pair::Attestation;
use crate::raft::peer::frame::{self, Connection, FrameReader, FrameWriter, invalid};
use crate::raft::peer::message::{FromLeader, LeaderRequest, LeaderResponse, ToLeader};
use crate::raft::quorum::Round;
use crate::sessions::{heartbeats, renewals};

/// The maximum number of concurrent requests per follower. Further requests are not read.
const REQUESTS_MAX: usize = 64;

/// The outgoing message buffer for one follower.
#[derive(Default)]
struct FollowerOutput {
    output: Mutex<Vec<u8>>,
    filled: Notify,
}

impl FollowerOutput {
    fn send(&self, message: &FromLeader) {
        frame::put_message(&mut self.output.lock(), message);
        self.filled.notify_one();
    }

    async fn write(&self, mut writer: FrameWriter) -> io::Result<()> {
        loop {
            let output = std::mem::take(&mut *self.output.lock());
            if output.is_empty() {
                self.filled.notified().await;
            } else {
                frame::send(&mut writer, &output).await?;
            }
        }
    }
}

/// Serves a follower's forwarding connection until it breaks.
pub(crate) async fn serve(
    node: &Arc<Node>,
    origin: NodeId,
    connection: Connection,
) -> io::Result<()> {
    let Connection { reader, writer } = connection;
    let _linked = OpenLink::new(&node.admin);
    let follower = Arc::new(FollowerOutput::default());
    tokio::select! {
        result = read_from_follower(node, origin, reader, &follower) => result,
        result = follower.write(writer) => result,
        never = send_disk_shortage(node, &follower) => match never {},
    }
}

async fn read_from_follower(
    node: &Arc<Node>,
    origin: NodeId,
    mut reader: FrameReader,
    follower: &Arc<FollowerOutput>,
) -> io::Result<()> {
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    loop {
        let frame = reader.next().await?;
        node.consensus.record_contact(origin);
        let (message, rest) = postcard::take_from_bytes::<ToLeader<'_>>(&frame)
            .map_err(|_| invalid("malformed message from a follower"))?;
        if !rest.is_empty() {
            return Err(invalid("trailing bytes in a follower's message"));
        }
        // Even a connection that is about to stall delivers the initial disk space status.
        if !matches!(message, ToLeader::Space { .. }) {
            node.forwarded_at.lock().insert(origin, node.context.now());
        }
        match message {
            ToLeader::Batch { term, bytes } => {
                // Wait before recording the batch as proposed, since the connection may break here.
                node.consensus.await_quorum().await;
                propose_for(node, origin, term, frame.slice_ref(bytes), follower).await?;
            }
            ToLeader::Heartbeats { term, number, sessions } => {
                handle_heartbeat_report(node, term, number, sessions, follower);
            }
            ToLeader::Space { free_bytes } => {
                let voters = || node.consensus.voters();
                node.storage.disk_space.set_follower(origin, free_bytes, &voters);
            }
            ToLeader::Ask { id, request } => {
                let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { continue };
                let (handler, follower) = (Arc::clone(node), Arc::clone(follower));
                node.context.spawn(async move {
                    let response =
                        match own_address::reject_non_member(&handler.admin, origin, &request) {
                            Some(rejection) => rejection,
                            None => handle_request(&handler, request).await,
                        };
                    if matches!(
                        response,
                        LeaderResponse::ReadIndex(Some(_)) | LeaderResponse::AttestedIndex { .. }
                    ) {
                        handler.consensus.commit_awaited.send_replace(());
                    }
                    follower.send(&FromLeader::Answer { id, answer: response });
                    drop(permit);
                });
            }
        }
    }
}

/// Sends the cluster's disk space status to a follower, initially and after every change.
async fn send_disk_shortage(node: &Node, follower: &FollowerOutput) -> Infallible {
    let mut reason = node.storage.disk_space.reason();
    loop {
        let shortage = *reason.borrow_and_update();
        follower.send(&FromLeader::Space(shortage));
        if reason.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn propose_for(
    node: &Arc<Node>,
    origin: NodeId,
    term: u64,
    bytes: Bytes,
    follower: &Arc<FollowerOutput>,
) -> io::Result<()> {
    let id = entry::decode(&bytes)
        .map(|view| view.id)
        .filter(|id| id.origin == origin)
        .ok_or_else(|| invalid("forwarded batch is malformed or has the wrong origin"))?;
    match node.proposer.proposed_batches.lock().check(term, id) {
        BatchStatus::New => {}
        BatchStatus::Known => return Ok(()),
        BatchStatus::Refused => {
            follower.send(&FromLeader::Refused { number: id.number });
            return Ok(());
        }
    }
    let (follower, refusing) = (Arc::clone(follower), Arc::clone(node));
    let refused = move |reason| {
        if reason == ForwardReason::LeaseExpired {
            refusing.proposer.proposed_batches.lock().refuse(term, id);
            follower.send(&FromLeader::Refused { number: id.number });
        }
    };
    node.proposer.group_commit.push(term, bytes, refused);
    Ok(())
}

fn handle_heartbeat_report(
    node: &Arc<Node>,
    term: u64,
    number: u64,
    sessions: Vec<lockkeeper_core::SessionId>,
    follower: &Arc<FollowerOutput>,
) {
    if node.consensus.leading() != Some(term) {
        follower.send(&FromLeader::Unconfirmed { number });
        return;
    }
    node.tracker.expiry.renew(&sessions, node.context.now());
    let (confirming, follower) = (Arc::clone(node), Arc::clone(follower));
    node.context.spawn(async move {
        let message = match heartbeats::confirm(&confirming.tracker, &sessions, Round::Next).await {
            Some(except) => FromLeader::Confirmed { number, except },
            None => FromLeader::Unconfirmed { number },
        };
        follower.send(&message);
    });
}

/// Handles a leader request. This node may no longer be the leader.
pub(super) async fn handle_request(node: &Arc<Node>, request: LeaderRequest) -> LeaderResponse {
    match request {
        LeaderRequest::ReadIndex => LeaderResponse::ReadIndex(reads::index(&node.proposer).await),
        LeaderRequest::Leases(sessions) => {
            LeaderResponse::Leases(node.tracker.expiry.left_ms(&sessions, node.context.now()))
        }
        LeaderRequest::RenewIndexed(sessions) => {
            LeaderResponse::RenewedIndexed(renewals::handle(&node.tracker, &sessions).await)
        }
        LeaderRequest::WitnessedRead(witness) => match node.consensus.attest(witness) {
            Some(Attestation { term, index }) => LeaderResponse::AttestedIndex { term, index },
            None => LeaderResponse::ReadIndex(reads::index(&node.proposer).await),
        },
        LeaderRequest::WitnessedRenewal(witness, sessions) => {
            renewals::handle_witnessed(&node.tracker, witness, &sessions).await
        }
        LeaderRequest::AddMember { .. }
        | LeaderRequest::RemoveMember { .. }
        | LeaderRequest::TransferLeadership { .. }
        | LeaderRequest::Reconfigure { .. }
        | LeaderRequest::Expect { .. }
        | LeaderRequest::List { .. }
        | LeaderRequest::AddLearner { .. } => {
            LeaderResponse::Change(membership::change(&node.admin, request).await)
        }
    }
}
