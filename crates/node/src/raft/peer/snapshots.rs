//! Sends a snapshot from the leader to a peer that lags behind the log.
//!
//! The snapshot file is sent unchanged, in frames of 256 KiB. The receiver verifies the checksums
//! and decodes the state before it changes anything.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::Snapshot;
use tokio::time::timeout;

use super::frame::{self, Connection, invalid};
use super::handshake::{self, Caller, Purpose};
use super::message::{SnapshotHeader, SnapshotResult};
use crate::raft::consensus::Consensus;
use crate::raft::{VoteOf, codec};
use crate::storage::snapshot::{FileReader, SYNC_BYTES, SnapshotFile, read_image, verify_image};
use crate::storage::snapshots::{SnapshotProgress, install_timeout};
use crate::{DiskFile, NodeId};

const CHUNK_BYTES: usize = 256 << 10;

/// The time limit for transferring one snapshot chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a snapshot, and returns the receiver's vote.
pub(super) async fn send(
    consensus: &Consensus,
    peer: NodeId,
    address: &str,
    vote: VoteOf,
    snapshot: &SnapshotFile,
) -> io::Result<VoteOf> {
    let sent = send_chunks(consensus, peer, address, vote, snapshot).await;
    let failed = |error: &io::Error| {
        let sending = consensus.storage.snapshots.progress(peer).unwrap_or_default();
        SnapshotProgress { failure: Some(error.to_string()), ..sending }
    };
    consensus.storage.snapshots.record_progress(peer, sent.as_ref().err().map(failed));
    sent
}

async fn send_chunks(
    consensus: &Consensus,
    peer: NodeId,
    address: &str,
    vote: VoteOf,
    snapshot: &SnapshotFile,
) -> io::Result<VoteOf> {
    let mut connection = handshake::connect(consensus, peer, address, Purpose::Snapshot).await?;
    let SnapshotFile { meta, file, len, .. } = snapshot;
    let head = SnapshotHeader { vote: vote.into(), meta: meta.clone(), len: *len };
    connection.send(&head).await?;
    let mut offset = 0;
    let mut out = Vec::new();
    while offset < *len {
        let file = file.clone();
        let chunk = consensus.context.environment.run(move || read_chunk(&*file, offset)).await;
        let chunk = chunk.inspect_err(|error| replace(consensus, snapshot, error))?;
        offset += chunk.len() as u64;
        out.clear();
        frame::put(&mut out, |out| out.extend_from_slice(&chunk));
        within(CHUNK_TIMEOUT, frame::send(&mut connection.writer, &out)).await?;
        let sending = SnapshotProgress { sent: offset, len: *len, failure: None };
        consensus.storage.snapshots.record_progress(peer, Some(sending));
    }
    let result = within(install_timeout(*len), connection.reader.next()).await?;
    consensus.record_contact(peer);
    match codec::decode(&result).ok_or_else(|| invalid("malformed snapshot response"))? {
        SnapshotResult::Vote(vote) => Ok(vote.into()),
        SnapshotResult::Refused(why) => {
            // The refusal is only text, and the fault may be the receiver's.
            let file = file.clone();
            let verify = move || verify_image(&mut FileReader::new(&*file));
            let verified = consensus.context.environment.run(verify).await;
            verified.inspect_err(|error| replace(consensus, snapshot, error))?;
            Err(io::Error::other(why))
        }
    }
}

/// Requests a snapshot of the state in memory, in place of a file that cannot be read.
fn replace(consensus: &Consensus, damaged: &SnapshotFile, error: &io::Error) {
    let path = damaged.path.display();
    tracing::error!(%path, %error, "this server's snapshot is damaged, so it takes a new one");
    consensus.storage.snapshots.due.notify_one();
}

fn read_chunk(file: &dyn DiskFile, offset: u64) -> io::Result<Vec<u8>> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let count = file.read_at(&mut chunk, offset)?;
    if count == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    chunk.truncate(count);
    Ok(chunk)
}

/// Receives a snapshot, checks it, and hands it to openraft.
pub(super) async fn receive(
    consensus: &Arc<Consensus>,
    caller: Caller,
    mut connection: Connection,
) -> io::Result<()> {
    let peer = caller.node;
    let result = match receive_and_install(consensus, caller, &mut connection).await {
        Ok(vote) => SnapshotResult::Vote(vote.into()),
        Err(error) => {
            tracing::warn!(peer, %error, "failed to receive a snapshot");
            SnapshotResult::Refused(error.to_string())
        }
    };
    connection.send(&result).await
}

async fn receive_and_install(
    consensus: &Arc<Consensus>,
    caller: Caller,
    connection: &mut Connection,
) -> io::Result<VoteOf> {
    // Receive one snapshot at a time: only the latest matters, and several would compete for I/O.
    let Ok(_turn) = consensus.storage.receiving_snapshot.try_lock() else {
        return Err(io::Error::other("the server is already receiving a snapshot"));
    };
    let head = within(CHUNK_TIMEOUT, connection.reader.next()).await?;
    let head = codec::decode(&head).ok_or_else(|| invalid("malformed snapshot header"))?;
    let SnapshotHeader { vote, meta, len } = head;
    let Some(openraft_meta) = meta.to_snapshot_meta() else {
        return Err(invalid("the snapshot has an inconsistent membership"));
    };
    consensus.storage.adopt_cluster(caller.cluster).await?;
    let store = consensus.storage.snapshots.store.clone();
    let free_bytes = consensus.storage.disk_space.free_bytes();
    if len > free_bytes {
        return Err(io::Error::new(
            io::ErrorKind::StorageFull,
            "not enough disk space for the snapshot",
        ));
    }
    let path = store.receiving(caller.node);
    let made = path.clone();
    let file = consensus.storage.run_locked(move || store.create(&made)).await?;
    let mut offset = 0;
    while offset < len {
        let chunk = within(CHUNK_TIMEOUT, connection.reader.next()).await?;
        consensus.record_contact(caller.node);
        if chunk.is_empty() || chunk.len() as u64 > len - offset {
            return Err(invalid("snapshot chunks do not match the declared length"));
        }
        let (file, count) = (file.clone(), chunk.len() as u64);
        let write = move || {
            file.write_all_at(&chunk, offset)?;
            // One large writeback would delay every other fsync on the disk.
            if offset % SYNC_BYTES + count >= SYNC_BYTES { file.sync_data() } else { Ok(()) }
        };
        consensus.storage.run_locked(write).await?;
        offset += count;
    }
    let checked = file.clone();
    let (read_meta, state) = consensus
        .context
        .environment
        .run(move || read_image(&mut FileReader::new(&*checked)))
        .await?;
    if read_meta != meta {
        return Err(invalid("the snapshot header does not match the snapshot data"));
    }
    let snapshot = SnapshotFile { meta, path, file, len, state: Some(state) };
    let snapshot = Snapshot { meta: openraft_meta, snapshot };
    let installed = consensus.raft().install_full_snapshot(vote.into(), snapshot).await;
    installed.map(|response| response.vote).map_err(|fatal| {
        consensus.fail_raft(&fatal);
        io::Error::other("this server has stopped")
    })
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
