//! A pipelined read sees the earlier writes of its connection, and none of the later ones.

use lockkeeper_wire::jute::SetData;

use super::resume::{DELETE, gated_server, handshake_as, read_frame, read_header, send_pending};
use super::*;

const LONG_ZNODE: Read<'_> = Read { path: Some("/long"), watch: false };

fn set<'a>(path: &'a str, data: &'a [u8]) -> Request<'a> {
    Request::SetData(SetData { path: Some(path), data: Some(data), version: -1 })
}

/// Pipelines a write, `count` reads of `/long` and its deletion while the disk is stalled. Reads
/// the replies only after the first write has been applied.
#[expect(clippy::await_holding_lock, reason = "the guard stalls only the log thread")]
fn reads_between_two_writes_succeed(read: &Request<'_>, count: usize) {
    run(async |data_dir| {
        let gate = Arc::default();
        let (node, zookeeper) = gated_server(data_dir, &gate).await;
        let (mut stream, _) = handshake_as(&zookeeper, &(0, vec![0; 16])).await;
        let stalled = gate.write().unwrap();
        // The log thread blocks on this write, so it syncs all later entries together.
        send_pending(&mut stream, &set("/", b"0")).await;
        send(&mut stream, &set("/", b"1")).await;
        for _ in 0..count {
            send(&mut stream, read).await;
        }
        send_pending(&mut stream, &DELETE).await;
        drop(stalled);
        propose(&node, &Command::RaiseRevision { to: Revision(0) }).await;
        for request in 0..count + 3 {
            let error = read_header(&mut stream).await.err;
            assert_eq!(error, ErrorCode::OK, "request {request} of {count} times {read:?}");
        }
        drop((stream, zookeeper));
        node.stop().await;
    });
}

#[test]
fn many_reads_do_not_see_a_later_write() {
    for count in [1, 127, 128, 129, 900] {
        reads_between_two_writes_succeed(&Request::Exists(LONG_ZNODE), count);
    }
}

#[test]
fn reads_behind_unread_replies_do_not_see_a_later_write() {
    for count in [3, 4, 70] {
        reads_between_two_writes_succeed(&Request::GetData(LONG_ZNODE), count);
    }
}

#[test]
fn descendant_count_does_not_see_a_later_write() {
    reads_between_two_writes_succeed(&Request::GetAllChildrenNumber(Some("/long")), 2);
}

#[test]
#[expect(clippy::await_holding_lock, reason = "the guard stalls only the log thread")]
fn each_read_sees_exactly_the_preceding_write() {
    const WRITES: u8 = 200;

    run(async |data_dir| {
        let gate = Arc::default();
        let (node, zookeeper) = gated_server(data_dir, &gate).await;
        let (mut stream, _) = handshake_as(&zookeeper, &(0, vec![0; 16])).await;
        let stalled = gate.write().unwrap();
        for value in 1..=WRITES {
            send(&mut stream, &set("/", &[value])).await;
            send_pending(&mut stream, &Request::GetData(Read { path: Some("/"), watch: false }))
                .await;
        }
        drop(stalled);
        for value in 1..=WRITES {
            assert_eq!(read_header(&mut stream).await.err, ErrorCode::OK);
            // The data follows the 16-byte header and its own length.
            assert_eq!(read_frame(&mut stream).await[20], value);
        }
        drop((stream, zookeeper));
        node.stop().await;
    });
}

#[test]
#[expect(clippy::await_holding_lock, reason = "the guard stalls only the log thread")]
fn connection_closes_if_urgent_replies_outgrow_the_output_limit() {
    run(async |data_dir| {
        let gate = Arc::default();
        let (node, zookeeper) = gated_server(data_dir, &gate).await;
        let (mut stream, _) = handshake_as(&zookeeper, &(0, vec![0; 16])).await;
        let stalled = gate.write().unwrap();
        send(&mut stream, &set("/", &[1; LONG])).await;
        for _ in 0..100 {
            send(&mut stream, &Request::GetData(Read { path: Some("/"), watch: false })).await;
        }
        send_pending(&mut stream, &set("/", b"")).await;
        drop(stalled);
        propose(&node, &Command::RaiseRevision { to: Revision(0) }).await;
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        let mut frames = Frames::new(2 * LONG);
        frames.input().extend_from_slice(&received);
        let replies: Vec<_> = std::iter::from_fn(|| frames.next_frame().unwrap()).collect();
        assert!(replies.len() < 100, "the replies were all buffered");
        assert!(replies.iter().skip(1).all(|it| it.len() > LONG), "a read saw the later write");
        drop((stream, zookeeper));
        node.stop().await;
    });
}

#[test]
fn small_reads_do_not_hold_back_a_write() {
    run(async |data_dir| {
        let (node, zookeeper) = front_end(data_dir, &Arc::default()).await;
        let outbox = Outbox::new(&zookeeper.shared, ([127, 0, 0, 1], 1).into(), false, Vec::new());
        let mut request = BytesMut::new();
        encode_request(1, &Request::Exists(LONG_ZNODE), &mut request).unwrap();
        let request = request.freeze().slice(4..);
        for _ in 0..300 {
            outbox.begin_write(1, OpCode::DELETE, WriteKind::One(OpCode::DELETE), 0);
            outbox.add_read(1, OpCode::EXISTS, request.clone());
            assert_eq!(node.query(|state, _| outbox.order_reads(state)), None);
        }
        drop((outbox, zookeeper));
        node.stop().await;
    });
}

/// Pipelines `first`, a read of `/` and a write, and exhausts the memory for clients before they
/// commit. Returns the number of replies that the client receives.
#[expect(clippy::await_holding_lock, reason = "the guard stalls only the log thread")]
async fn replies_when_memory_runs_out(data_dir: &Path, first: &Request<'_>) -> usize {
    let gate = Arc::default();
    let (node, zookeeper) = gated_server(data_dir, &gate).await;
    let (mut stream, _) = handshake_as(&zookeeper, &(0, vec![0; 16])).await;
    let stalled = gate.write().unwrap();
    send(&mut stream, first).await;
    send(&mut stream, &Request::GetData(Read { path: Some("/"), watch: false })).await;
    send_pending(&mut stream, &Request::CloseSession).await;
    zookeeper.shared.memory.take(1 << 30);
    drop(stalled);
    let mut frames = Frames::new(2 * LONG);
    while stream.read_buf(frames.input()).await.unwrap() > 0 {}
    drop((stream, zookeeper));
    node.stop().await;
    std::iter::from_fn(|| frames.next_frame().unwrap()).count()
}

#[test]
fn low_memory_closes_a_connection_only_if_an_urgent_reply_has_grown() {
    run(async |dir| assert_eq!(replies_when_memory_runs_out(dir, &set("/", b"1")).await, 3));
    run(async |dir| assert!(replies_when_memory_runs_out(dir, &set("/", &[1; LONG])).await < 2));
}
