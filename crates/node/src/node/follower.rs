//! The follower's end of the forwarding connection (*link*) to the leader.
//!
//! Batches are sent in order, each tagged with the only term in which it may be proposed. After a
//! reconnect, the follower resends its unapplied batches and the leader discards duplicates. Within
//! a term, each batch is therefore proposed at most once and in order. `batcher.rs` decides when a
//! batch may be proposed again in a later term.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::errors::ForwardReason;
use tokio::time::sleep;

use crate::commands::link::{PING, Route};
use crate::node::{Node, terms};
use crate::raft::codec;
use crate::raft::peer::dial::{self, Backoff};
use crate::raft::peer::frame::{self, Connection, FrameReader, FrameWriter, invalid};
use crate::raft::peer::message::{FromLeader, LeaderRequest, ToLeader};
use crate::{NodeId, Timers};

/// How long the connection may be idle before the follower pings the leader. This does not depend
/// on the timers, because a leader that receives nothing considers itself unreachable.
const IDLE_MAX: Duration = Duration::from_millis(250);

/// Connects to the leader of `term` and forwards requests until the connection breaks.
pub(super) async fn keep_link(
    node: &Arc<Node>,
    leader: NodeId,
    term: u64,
    backoff: &mut Backoff,
) -> io::Result<()> {
    let address = node
        .consensus
        .address_of(leader)
        .ok_or_else(|| io::Error::other("the leader's address is unknown"))?;
    let connection = dial::connect_to_leader(&node.consensus, leader, &address).await?;
    let Connection { reader, writer } = connection;
    backoff.reach(&node.consensus);
    let received = AtomicU64::new(0);
    node.proposer.link.open();
    node.proposer.batcher.resend(term);
    node.proposer.route.send_replace(Route::Remote(term));
    tokio::select! {
        result = read_from_leader(node, leader, reader, &received) => result,
        result = write_to_leader(node, term, writer) => result,
        error = ping_leader(node, &received) => Err(error),
        never = request_heartbeats(node, leader) => match never {},
        never = report_disk_space(node) => match never {},
    }
}

/// Pings the leader and returns when it stops responding. Without pings, a connection broken by a
/// network partition would linger for up to 2 minutes, until TCP retransmits.
async fn ping_leader(node: &Node, received: &AtomicU64) -> io::Error {
    let limit = 5 * IDLE_MAX.max(node.context.config.timers.election_min / 2);
    let (mut last, mut missed) = (0, 0_u32);
    loop {
        sleep(IDLE_MAX).await;
        let now = received.load(Ordering::Relaxed);
        missed = if now == last { missed + 1 } else { 0 };
        last = now;
        if missed * IDLE_MAX >= limit {
            node.proposer.link.has_timed_out.store(true, Ordering::Relaxed);
            return io::ErrorKind::TimedOut.into();
        }
        if missed > 0 {
            // Every release responds to this request immediately. The response is ignored.
            let request = LeaderRequest::Leases(Vec::new());
            node.proposer.link.send(&ToLeader::Ask { id: PING, request });
        }
    }
}

/// Requests a heartbeat whenever the leader's interval is too long for this node's timers.
async fn request_heartbeats(node: &Node, leader: NodeId) -> Infallible {
    let Timers { heartbeat, election_min, .. } = node.context.config.timers;
    let gap_max = (2 * heartbeat).clamp(election_min / 4, election_min / 2);
    let mut requested_after = None;
    loop {
        let last = node.consensus.presence.last_followed(leader);
        let gap = last.map_or(Duration::ZERO, |last| node.context.now().since(last));
        if gap >= gap_max && std::mem::replace(&mut requested_after, last) != last {
            // Every release confirms a read with an immediate round of heartbeats.
            node.proposer.link.send(&ToLeader::Ask { id: PING, request: LeaderRequest::ReadIndex });
        }
        sleep(if gap < gap_max { gap_max - gap } else { gap_max }).await;
    }
}

/// Reports this node's disk space status to the leader, initially and after every change.
async fn report_disk_space(node: &Node) -> Infallible {
    let mut own = node.storage.disk_space.own();
    loop {
        let free_bytes = own.borrow_and_update().map(|shortage| shortage.free_bytes);
        node.proposer.link.send(&ToLeader::Space { free_bytes });
        if own.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn write_to_leader(node: &Node, term: u64, mut writer: FrameWriter) -> io::Result<()> {
    loop {
        let mut output = node.proposer.link.take_output();
        while let Some(batch) = node.proposer.next_batch(term) {
            frame::put_message(&mut output, &ToLeader::Batch { term, bytes: &batch });
        }
        if output.is_empty() {
            tokio::select! {
                () = node.proposer.batcher.ready.notified() => {}
                () = node.proposer.link.filled.notified() => {}
            }
        } else {
            frame::send(&mut writer, &output).await?;
        }
    }
}

async fn read_from_leader(
    node: &Arc<Node>,
    leader: NodeId,
    mut reader: FrameReader,
    received: &AtomicU64,
) -> io::Result<()> {
    loop {
        let frame = reader.next().await?;
        received.fetch_add(1, Ordering::Relaxed);
        node.consensus.record_contact(leader);
        let message = codec::decode(&frame);
        // The leader sends its disk space status without having read anything.
        if !matches!(message, Some(FromLeader::Space(_))) {
            node.proposer.link.has_timed_out.store(false, Ordering::Relaxed);
        }
        match message.ok_or_else(|| invalid("malformed message from the leader"))? {
            FromLeader::Refused { number } => {
                terms::refuse(node, number, ForwardReason::LeaseExpired)
            }
            FromLeader::Confirmed { number, mut except } => {
                except.sort_unstable();
                node.tracker.heartbeats.settle(number, Some(&except));
            }
            FromLeader::Unconfirmed { number } => node.tracker.heartbeats.settle(number, None),
            FromLeader::Answer { id, answer: response } => {
                node.proposer.link.complete(id, response)
            }
            FromLeader::Space(shortage) => {
                let voters = || node.consensus.voters();
                node.storage.disk_space.set_from_leader(shortage, &voters);
            }
        }
    }
}
