//! Large replies, which wait for memory or are built on another thread.

use futures_util::FutureExt;
use lockkeeper_wire::jute::{self, Multi, ReadOp, decode_reply, xids};

use super::resume::{DELETE, read_header};
use super::*;
use crate::protocols::zookeeper::requests::reads;

const CHILDREN: usize = 140_000;

#[test]
fn long_read_delays_no_other_client_and_does_not_see_a_later_write() {
    run(async |data_dir| {
        let (node, zookeeper) = front_end(data_dir, &Arc::default()).await;
        let mut stream = join(&zookeeper).await;
        let busy = zookeeper.shared.long_reads.turn().await;
        let read = || ReadOp::GetData(Read { path: Some("/long"), watch: false });
        send(&mut stream, &Request::MultiRead(Multi::of((0..8).map(|_| read())))).await;
        send(&mut stream, &DELETE).await;
        assert!(frame(&mut send_request(&zookeeper, "/long").await).await > LONG);
        assert!(stream.read_u8().now_or_never().is_none());
        drop(busy);
        assert!(frame(&mut stream).await > 8 * LONG);
        assert_eq!(read_header(&mut stream).await.err, ErrorCode::OK);
        node.stop().await;
    });
}

#[test]
fn long_names_and_many_operations_make_a_read_long() {
    run(async |data_dir| {
        let (node, _zookeeper) = front_end(data_dir, &Arc::default()).await;
        let paths: Vec<_> = (0..5_000).map(|number| format!("/long/{number:01000}")).collect();
        for batch in paths.chunks(500) {
            change(&node, batch.iter().map(|path| create(path, None)).collect()).await;
        }
        let is_long = |op, request: Request<'_>| {
            let mut frame = BytesMut::new();
            encode_request(7, &request, &mut frame).unwrap();
            node.query(|state, _| reads::is_long(op, &frame[4..], None, state))
        };
        let read = |path| Read { path: Some(path), watch: false };
        assert!(is_long(OpCode::GET_CHILDREN, Request::GetChildren(read("/long"))));
        assert!(!is_long(OpCode::GET_CHILDREN, Request::GetChildren(read("/"))));
        for (count, expected) in [(100, false), (10_000, true)] {
            let parts = Multi::of((0..count).map(|_| ReadOp::GetData(read("/"))));
            assert_eq!(is_long(OpCode::MULTI_READ, Request::MultiRead(parts)), expected);
        }
        node.stop().await;
    });
}

#[test]
fn write_behind_a_read_that_waits_for_memory_does_not_block_the_thread() {
    run(async |data_dir| {
        let memory = Arc::new(ClientMemory::new(2 * LONG));
        let (node, zookeeper) = front_end(data_dir, &memory).await;
        memory.take(2 * LONG);
        let mut stream = send_request(&zookeeper, "/long").await;
        send(&mut stream, &DELETE).await;
        assert!(frame(&mut send_request(&zookeeper, "/").await).await < 200);
        memory.release(2 * LONG);
        assert!(frame(&mut stream).await > LONG);
        assert_eq!(read_header(&mut stream).await.err, ErrorCode::OK);
        node.stop().await;
    });
}

#[test]
fn long_child_list_precedes_the_notification_of_a_change_during_its_encoding() {
    run(async |data_dir| {
        let (node, zookeeper) = front_end(data_dir, &Arc::default()).await;
        let paths: Vec<_> = (0..CHILDREN).map(|number| format!("/long/{number}")).collect();
        for batch in paths.chunks(10_000) {
            change(&node, batch.iter().map(|path| create(path, None)).collect()).await;
        }
        let shared = &zookeeper.shared;
        let client = Client { address: ([127, 0, 0, 1], 1).into(), ids: Vec::new() };
        let Connection { outbox, .. } = &Connection::join(shared, client, false);
        let (id, password) = (SessionId(2), [1; 16]);
        let session =
            Session { id, timeout: 2 * TEST_TIMEOUT, connection: OPENING, is_local: false };
        outbox.begin(Offer { session, password, read_only: None });
        node.query(|state, _| outbox.reply(HANDSHAKE, Ok(&Reply::Done), state, Stamp(0)));
        outbox.take(&mut BytesMut::new(), &shared.memory).await;

        let (mut request, mut output) = (BytesMut::new(), Frames::new(16 << 20));
        let read = Request::GetChildren2(Read { path: Some("/long"), watch: true });
        encode_request(7, &read, &mut request).unwrap();
        outbox.add_read(7, OpCode::GET_CHILDREN2, request.freeze().slice(4..));
        node.query(|state, _| outbox.reply_to_ready(state));
        let step = outbox.take(output.input(), &shared.memory).await;
        assert!(matches!(step, WriteStep::BuildLongReply));
        let reply = outbox.reply_to_long_read(shared).shared();
        reply.clone().now_or_never();
        change(&node, vec![create("/long/later", None)]).await;
        reply.await;

        outbox.take(output.input(), &shared.memory).await;
        let frames = [(); 2].map(|()| output.next_frame().unwrap().unwrap());
        let [(first, body), (second, _)] = frames.each_ref().map(|it| decode_reply(it).unwrap());
        assert_eq!((first.xid, second.xid), (7, xids::NOTIFICATION));
        assert!(first.zxid < second.zxid);
        let body = jute::Reply::decode(OpCode::GET_CHILDREN2, &first, body);
        assert!(matches!(body, Ok(jute::Reply::StringsStat(names, _)) if names.len() == CHILDREN));
        node.stop().await;
    });
}
