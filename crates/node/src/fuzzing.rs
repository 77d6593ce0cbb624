//! Fuzz targets for this crate's decoders. `fuzz/` runs them, and unit tests run them briefly.
//!
//! Inputs that contain a checksum are also tested with the checksum corrected. A fuzzer is unlikely
//! to guess a valid CRC, but a peer can compute one.

use bytes::Bytes;
use lockkeeper_core::{ClusterId, Command, OwnerRef, Secret, SessionId, Stamp, StateMachine};
use openraft::raft::VoteRequest;

use crate::raft::Types;
use crate::raft::codec::{self, Appended, AppendedOnce, StoredVote, Transfer, VoteCall, VoteReply};
use crate::raft::entry::{self, BatchId};
use crate::raft::peer::frame::{self, Frames};
use crate::raft::peer::handshake;
use crate::raft::peer::message::{
    Call, CallResponse, FromLeader, SnapshotHeader, SnapshotResult, ToLeader,
};
use crate::storage::log;
use crate::storage::meta::{Id, Meta};
use crate::storage::snapshot::{read_image, write_image};

/// A fuzz target. Mirrors `Target` in `fuzz/src/harness.rs`.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the fields are documented in fuzz/src/harness.rs")]
pub struct Target {
    pub name: &'static str,
    pub run: fn(&[u8]),
    pub seeds: fn() -> Vec<Vec<u8>>,
    pub bytes_flat: usize,
    pub bytes_each: usize,
}

/// Fuzzes the peer frame decoder. The first input byte sets the read size.
pub const FRAMES: Target = Target {
    name: "frames",
    run: frames,
    seeds: frame_seeds,
    // One frame with a valid length, on a trusted connection.
    bytes_flat: frame::FRAME_BYTES_MAX + (64 << 10),
    bytes_each: 16,
};

/// Fuzzes peer messages: handshakes, calls, appends, forwarded requests and log entries.
pub const MESSAGES: Target = Target {
    name: "messages",
    run: messages,
    seeds: message_seeds,
    // A nearly empty state machine plus one entry.
    bytes_flat: 256 << 10,
    bytes_each: 512,
};

/// Fuzzes the snapshot decoder.
pub const IMAGE: Target = Target {
    name: "image",
    run: image,
    seeds: image_seeds,
    // One block plus the state machine's shards.
    bytes_flat: (1 << 20) + (768 << 10),
    bytes_each: 512,
};

/// Fuzzes log recovery with arbitrary segment files.
pub const LOG: Target = Target {
    name: "log",
    run: log::fuzzing::recover,
    seeds: log::fuzzing::seeds,
    // Twice the read buffer, because the log is reopened after its repair.
    bytes_flat: 4 << 20,
    bytes_each: 4 << 10,
};

// -------------------------------------------------------------------------------------- frames

fn frames(bytes: &[u8]) {
    let Some((&how, bytes)) = bytes.split_first() else { return };
    let chunk = usize::from(how) + 1;
    read_frames(Frames::untrusted(), bytes, chunk);
    let mut trusted = Frames::untrusted();
    trusted.trust();
    read_frames(trusted, bytes, chunk);
    // Wrap the input in one frame with a valid checksum.
    let mut valid = Vec::new();
    frame::put(&mut valid, |out| out.extend_from_slice(bytes));
    let mut trusted = Frames::untrusted();
    trusted.trust();
    trusted.input.extend_from_slice(&valid);
    let payload = trusted.next().expect("the frame is valid").expect("the frame is complete");
    assert_eq!(payload, bytes);
}

fn read_frames(mut frames: Frames, bytes: &[u8], chunk: usize) {
    for chunk in bytes.chunks(chunk) {
        frames.input.extend_from_slice(chunk);
        loop {
            match frames.next() {
                Ok(Some(payload)) => drop(payload),
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

fn frame_seeds() -> Vec<Vec<u8>> {
    let mut valid = vec![7];
    for payload in [&b""[..], b"1", &[9; 100]] {
        frame::put(&mut valid, |out| out.extend_from_slice(payload));
    }
    let lengths = [u32::MAX, 0, 0x7fff_ffff, 4 << 20, (4 << 20) + 1];
    let lengths = lengths.map(|length| [&[0][..], &length.to_le_bytes(), &[0; 4]].concat());
    std::iter::once(valid).chain(lengths).collect()
}

// ------------------------------------------------------------------------------------ messages

/// Decodes the input as every message type, and runs the receiver's first processing step.
fn messages(bytes: &[u8]) {
    let shared = Bytes::copy_from_slice(bytes);
    handshake::decodes(bytes);
    if let Some(request) = codec::decode_append(&shared) {
        let mut out = Vec::new();
        codec::encode_append(&request, &mut out);
        let again = codec::decode_append(&out.into()).expect("an encoded request decodes");
        assert_eq!(format!("{again:?}"), format!("{request:?}"));
    }
    if let Some(entry) = codec::decode_entry(&shared) {
        assert_eq!(codec::decode_entry(&codec::encode_entry(&entry)).as_ref(), Some(&entry));
        if let openraft::EntryPayload::Normal(batch) = &entry.payload {
            commands(&batch.0);
        }
    }
    commands(bytes);
    if let Ok(ToLeader::Batch { bytes, .. }) = postcard::from_bytes(bytes) {
        commands(bytes);
    }
    let _ = codec::decode::<FromLeader>(bytes);
    match codec::decode::<Call>(bytes) {
        Some(Call::Vote(call) | Call::PreVote(call)) => {
            let own = crate::raft::VoteOf::new_committed(1, 1);
            let request: VoteRequest<Types> = call.into_request(own);
            assert_eq!(VoteCall::from(request.clone()).into_request(own), request);
        }
        Some(Call::TransferLeader(transfer)) => {
            let request = openraft::raft::TransferLeaderRequest::<Types>::from(transfer);
            let _ = Transfer::from(request);
        }
        Some(
            Call::HearsLeader
            | Call::Priority
            | Call::RoundTrips
            | Call::CanTakeOver
            | Call::Health
            | Call::Moved(_)
            | Call::Padding(_),
        )
        | None => {}
    }
    let _ = codec::decode::<CallResponse>(bytes);
    let _ = codec::decode::<Appended>(bytes);
    let _ = codec::decode::<AppendedOnce>(bytes);
    let _ = codec::decode::<codec::Hint>(bytes);
    let _ = codec::decode::<VoteReply>(bytes);
    let _ = codec::decode::<StoredVote>(bytes);
    let _ = codec::decode::<Id>(bytes);
    let _ = codec::decode::<SnapshotResult>(bytes);
    if let Some(SnapshotHeader { meta, .. }) = codec::decode(bytes) {
        let _ = meta.to_snapshot_meta();
    }
    if let Some(meta) = codec::decode::<Meta>(bytes)
        && let Some(raft_meta) = meta.to_snapshot_meta()
    {
        let again = Meta::from(&raft_meta).to_snapshot_meta();
        assert_eq!(again.as_ref(), Some(&raft_meta));
    }
}

/// Applies an entry's commands to an empty state machine and checks its invariants.
fn commands(bytes: &[u8]) {
    let Some(view) = entry::decode(bytes) else { return };
    let mut state = StateMachine::default();
    let mut rest = view.commands;
    while let Some(decoded) = Command::decode(rest) {
        rest = decoded.rest;
        state.apply(view.timestamp, &decoded.command, &mut Vec::new());
    }
    assert_eq!(state.check(), Ok(()));
}

fn message_seeds() -> Vec<Vec<u8>> {
    let owner = OwnerRef { labels: vec![("team", "blue")], ..OwnerRef::default() };
    let session = SessionId(9);
    let open = Command::OpenSession { session, secret: Secret([7; 16]), ttl_ms: 10_000, owner };
    let mut batch = entry::begin();
    open.encode(&mut batch);
    let batch = entry::seal(batch, BatchId { origin: 3, incarnation: 7, number: 11 });
    let batch = entry::set_timestamp(batch, Stamp(42));
    let samples = codec::samples(&batch);
    let request =
        ToLeader::Ask { id: 3, request: crate::raft::peer::message::LeaderRequest::ReadIndex };
    let heartbeats = ToLeader::Heartbeats { term: 1, number: 2, sessions: vec![session; 3] };
    let ours = [&request, &heartbeats].map(codec::encode);
    samples.into_iter().chain(ours).chain([batch.to_vec()]).collect()
}

// -------------------------------------------------------------------------------------- images

/// Decodes the input as a snapshot. The first byte selects whether the remaining bytes are a
/// complete snapshot or a sequence of blocks, each prefixed with a `u16` length.
fn image(bytes: &[u8]) {
    let Some((&how, bytes)) = bytes.split_first() else { return };
    let image = if how % 2 == 0 { bytes.to_vec() } else { with_checksums(bytes) };
    let Ok((meta, state)) = read_image(&mut &image[..]) else { return };
    assert_eq!(state.check(), Ok(()));
    assert!(meta.to_snapshot_meta().is_some());
    let mut again = Vec::new();
    write_image(&mut again, &meta, &state).expect("writing to memory cannot fail");
    let (meta_again, state_again) =
        read_image(&mut &again[..]).expect("freshly encoded bytes decode");
    assert_eq!((meta_again, state_again.counts()), (meta, state.counts()));
}

fn with_checksums(mut blocks: &[u8]) -> Vec<u8> {
    let mut image = b"LKIMAGE\n\x01".to_vec();
    let mut check = 0;
    while let Some((length, rest)) = blocks.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes(*length)).min(rest.len());
        let (block, rest) = rest.split_at(length);
        check = crc32c::crc32c_append(check, block);
        image.extend_from_slice(&(length as u32).to_le_bytes());
        image.extend_from_slice(&check.to_le_bytes());
        image.extend_from_slice(block);
        blocks = rest;
    }
    image
}

fn image_seeds() -> Vec<Vec<u8>> {
    let mut state = StateMachine::default();
    let owner = OwnerRef::default();
    let session = SessionId(9);
    let open = Command::OpenSession { session, secret: Secret([7; 16]), ttl_ms: 10_000, owner };
    for command in [Command::FoundCluster { cluster: ClusterId(7) }, open] {
        state.apply(Stamp(1), &command, &mut Vec::new());
    }
    let mut whole = vec![0];
    write_image(&mut whole, &Meta::default(), &state).expect("writing to memory cannot fail");
    let mut written = Vec::new();
    state.write_snapshot(&mut written).expect("writing to memory cannot fail");
    let mut blocks = vec![1];
    for block in [&codec::encode(&Meta::default())[..], &written, &[]] {
        blocks.extend_from_slice(&(block.len() as u16).to_le_bytes());
        blocks.extend_from_slice(block);
    }
    vec![whole, blocks]
}

#[cfg(test)]
#[path = "../../../fuzz/src/harness.rs"]
#[expect(unreachable_pub, reason = "`fuzz/` exports it")]
mod harness;

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn check(target: Target, rounds: usize) {
        let Target { name, run, seeds, bytes_flat, bytes_each } = target;
        let target = harness::Target { name, run, seeds, bytes_flat, bytes_each };
        let corpora = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/corpus");
        target.check_short(Path::new(corpora), rounds);
    }

    #[test]
    fn frame_decoder_handles_fuzzed_input() {
        check(FRAMES, 20_000);
    }

    #[test]
    fn message_decoders_handle_fuzzed_input() {
        check(MESSAGES, 10_000);
    }

    #[test]
    fn snapshot_decoder_handles_fuzzed_input() {
        check(IMAGE, 5_000);
    }

    #[test]
    fn log_recovery_handles_fuzzed_input() {
        check(LOG, 5_000);
    }
}
