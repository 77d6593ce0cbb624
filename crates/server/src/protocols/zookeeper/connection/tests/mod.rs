//! Tests of ZooKeeper connections against a single node.

mod long_reads;
mod read_order;
mod resume;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::auth::Enforcement;
use lockkeeper_core::{
    AclRef, Command, IdRef, NodeKind, OwnerRef, Reply, Revision, Secret, SessionId, Stamp,
    StateMachine, TreeOp, TreeReply, perms,
};
use lockkeeper_node::{
    Clock, Environment, Monotonic, NodeConfig, NodeHandle, Unavailable, WatchId,
};
use lockkeeper_wire::jute::{ErrorCode, Hidden, OpCode, Read, Request, encode_request};
use tokio::io::{AsyncReadExt, DuplexStream, duplex};
use tokio::sync::Notify;

use super::outbox::{HANDSHAKE, OPENING, Offer};
use super::*;
use crate::config::zookeeper::four_letter::Whitelist;
use crate::net::client_memory::ClientMemory;
use crate::protocols::zookeeper::requests::descendant_count;
use crate::protocols::zookeeper::requests::writes::WriteKind;
use crate::protocols::zookeeper::{Client, ZooKeeper, ZooKeeperSettings, watch_table};

const LONG: usize = 300_000;

/// A timeout longer than any of these tests should take.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a test on a single thread with a temporary directory.
fn run(steps: impl AsyncFnOnce(&Path)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let data_dir = tempfile::tempdir().unwrap();
    runtime.block_on(async { timeout(TEST_TIMEOUT, steps(data_dir.path())).await.unwrap() });
}

/// Lets a test wait for the node's replies, one at a time.
#[derive(Default)]
struct WaitForReply(Notify);

impl Sink for WaitForReply {
    fn reply(&self, _: u64, _: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {
        self.0.notify_one();
    }
    fn event(&self, _: Option<WatchId>, _: &lockkeeper_core::Event, _: &StateMachine, _: Stamp) {}
    fn confirmed(&self, _: u64) {}
    fn flush(&self) {}
    fn close(&self, _: &'static str) {}
}

const SESSION: SessionId = SessionId(1);

fn create<'a>(path: &'a str, data: Option<&'a [u8]>) -> TreeOp<'a> {
    let anyone = IdRef { scheme: "world", id: "anyone" };
    let acl = vec![AclRef { perms: perms::ALL, id: anyone }];
    TreeOp::Create { path, data, acl, kind: NodeKind::Persistent, sequential: false }
}

async fn change(node: &NodeHandle, ops: Vec<TreeOp<'_>>) {
    let (session, ids) = (SESSION, Vec::new());
    propose(node, &Command::Tree { session, connection: 0, ids, enforce_quota: false, ops }).await;
}

async fn propose(node: &NodeHandle, command: &Command<'_>) {
    let waiting = Arc::new(WaitForReply::default());
    let sink: Arc<dyn Sink> = waiting.clone();
    node.propose(command, 0, &sink);
    waiting.0.notified().await;
}

/// Starts a node with a large znode at `/long` and a small one at `/`.
async fn node(environment: Environment, data_dir: &Path) -> NodeHandle {
    let mut config = NodeConfig::new(1, data_dir.to_owned());
    config.free_space_bytes_min = 0;
    let node = NodeHandle::start(config, environment).await.unwrap();
    node.readiness().wait_for(|serving| serving.is_ready).await.unwrap();
    let (session, secret) = (SESSION, Secret([1; 16]));
    let owner = OwnerRef::default();
    propose(&node, &Command::OpenSession { session, secret, ttl_ms: 60_000, owner }).await;
    change(&node, vec![create("/long", Some(&[7; LONG]))]).await;
    assert!(node.query(|state, _| state.tree().node("/long").is_some()));
    node
}

/// Starts a test node and its ZooKeeper front end.
async fn front_end(data_dir: &Path, memory: &Arc<ClientMemory>) -> (NodeHandle, ZooKeeper) {
    let settings =
        ZooKeeperSettings { words_whitelist: Whitelist::All, ..ZooKeeperSettings::default() };
    let environment = Environment::system();
    let (clock, random) = (Arc::clone(&environment.clock), Arc::clone(&environment.random));
    let node = node(environment, data_dir).await;
    let memory = Arc::clone(memory);
    let unchecked = (Enforcement::Off, Arc::default());
    let zookeeper =
        ZooKeeper::with_memory(node.clone(), settings, clock, random, memory, unchecked);
    (node, zookeeper)
}

/// Opens a connection without sending a handshake.
fn connect(zookeeper: &ZooKeeper) -> DuplexStream {
    let (stream, other) = duplex(1_024);
    let address: SocketAddr = ([127, 0, 0, 1], 1).into();
    let zookeeper = zookeeper.clone();
    let client = Client { address, ids: Vec::new() };
    tokio::spawn(async move { zookeeper.serve(other, client).await });
    stream
}

/// Connects a client and opens a session.
async fn join(zookeeper: &ZooKeeper) -> DuplexStream {
    let mut stream = connect(zookeeper);
    let mut bytes = BytesMut::new();
    let request = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms: 60_000,
        session_id: 0,
        password: Hidden(None),
        read_only: None,
    };
    request.encode(&mut bytes).unwrap();
    stream.write_all(&bytes).await.unwrap();
    frame(&mut stream).await;
    stream
}

async fn send(stream: &mut DuplexStream, request: &Request<'_>) {
    let mut bytes = BytesMut::new();
    encode_request(1, request, &mut bytes).unwrap();
    stream.write_all(&bytes).await.unwrap();
}

/// Connects a client that requests the data of `path` and does not read the reply.
async fn send_request(zookeeper: &ZooKeeper, path: &str) -> DuplexStream {
    let mut stream = join(zookeeper).await;
    send(&mut stream, &Request::GetData(Read { path: Some(path), watch: false })).await;
    stream
}

async fn frame(stream: &mut DuplexStream) -> usize {
    let length = usize::try_from(stream.read_i32().await.unwrap()).unwrap();
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await.unwrap();
    length
}

/// A clock that advances only when a test simulates suspending the machine.
#[derive(Default)]
struct Suspended(AtomicU64);

impl Suspended {
    fn pass(&self, time: Duration) {
        self.0.fetch_add(u64::try_from(time.as_nanos()).unwrap(), Ordering::Relaxed);
    }
}

impl Clock for Suspended {
    fn monotonic(&self) -> Monotonic {
        Monotonic(self.0.load(Ordering::Relaxed))
    }
    fn wall_ms(&self) -> u64 {
        0
    }
}

#[test]
fn output_is_withheld_after_a_system_suspend_until_the_session_is_confirmed() {
    const TIMEOUT: Duration = Duration::from_secs(6);

    run(async |data_dir| {
        let environment = Environment::system();
        let random = Arc::clone(&environment.random);
        let node = node(environment, data_dir).await;
        let clock = Arc::new(Suspended::default());
        let (settings, own) = (ZooKeeperSettings::default(), clock.clone());
        let zookeeper = ZooKeeper::new(node.clone(), settings, own, random);
        let outbox = Outbox::new(&zookeeper.shared, ([127, 0, 0, 1], 1).into(), false, Vec::new());
        let (id, password) = (SessionId(2), [1; 16]);
        let session = Session { id, timeout: TIMEOUT, connection: OPENING, is_local: false };
        outbox.begin(Offer { session, password, read_only: None });
        node.query(|state, _| outbox.reply(HANDSHAKE, Ok(&Reply::Done), state, Stamp(0)));
        let memory = ClientMemory::default();
        // Whether the output may be sent.
        let sends = || async {
            let mut buffer = BytesMut::new();
            tokio::select! {
                biased;
                _ = outbox.take(&mut buffer, &memory) => !buffer.is_empty(),
                () = std::future::ready(()) => false,
            }
        };
        let respond = || outbox.fail(1, OpCode::EXISTS, ErrorCode::NO_NODE);
        let reply_to_ready = || node.query(|state, _| outbox.reply_to_ready(state));
        assert!(sends().await, "the connect response is sent");
        respond();
        reply_to_ready();
        assert!(sends().await, "the lease is fresh");

        let beat = outbox.next_heartbeat();
        assert_eq!(beat, None, "no confirmation is due yet");
        clock.pass(TIMEOUT);
        respond();
        reply_to_ready();
        assert!(!sends().await, "the session may have expired");
        assert_eq!(outbox.confirmation_time_left(), None, "no heartbeat was sent");
        let write = outbox.begin_write(2, OpCode::DELETE, WriteKind::One(OpCode::DELETE), 0);
        let deleted = Reply::Tree(vec![TreeReply::Deleted]);
        node.query(|state, _| outbox.reply(write, Ok(&deleted), state, Stamp(0)));
        assert!(!sends().await, "only heartbeats confirm a session");
        let beat = outbox.next_heartbeat().unwrap();
        // A confirmation from before a suspension doesn't cover the time after it.
        clock.pass(TIMEOUT);
        outbox.confirmed(beat);
        assert!(!sends().await);
        let (lost, beat) = (outbox.next_heartbeat().unwrap(), outbox.next_heartbeat());
        assert_eq!(beat, None, "a heartbeat is already in flight");
        clock.pass(TIMEOUT);
        assert!(outbox.confirmation_timed_out(), "the confirmation never arrived");
        outbox.confirmed(lost);
        assert!(!sends().await);
        let beat = outbox.next_heartbeat().unwrap();
        outbox.confirmed(beat);
        assert!(sends().await && !outbox.confirmation_timed_out());
        drop(zookeeper);
        node.stop().await;
    });
}

#[test]
fn reply_zxids_never_decrease_when_writes_complete_before_an_earlier_sync() {
    use lockkeeper_wire::jute::{EventType, xids};

    use crate::protocols::zookeeper::watch_table::{Change, notification};

    run(async |data_dir| {
        let (node, zookeeper) = front_end(data_dir, &Arc::default()).await;
        let mut stream = join(&zookeeper).await;
        let outbox = Arc::clone(&zookeeper.shared.watch_table.connections()[0]);
        let mut request = BytesMut::new();
        encode_request(1, &Request::Sync(Some("/")), &mut request).unwrap();
        let sync = outbox.add_waiting(1, OpCode::SYNC, request.freeze().slice(4..));
        let mut applied = StateMachine::default();
        for (xid, zxid) in [(2, 5), (3, 7)] {
            let kind = WriteKind::One(OpCode::DELETE);
            let write = outbox.begin_write(xid, OpCode::DELETE, kind, 0);
            let raise = Command::RaiseRevision { to: Revision(zxid) };
            applied.apply(Stamp(0), &raise, &mut Vec::new());
            outbox.reply(write, Ok(&Reply::Tree(vec![TreeReply::Deleted])), &applied, Stamp(0));
            // Another client changes a watched znode after each write.
            let (kind, path, zxid) = (EventType::NodeDeleted, "/a", zxid.cast_signed() + 1);
            let change =
                Change { kind, path, zxid, acl: &Default::default(), access: applied.access() };
            assert!(outbox.notify(&notification(zxid, kind, path), &change).is_some());
        }
        outbox.mark_done(&[sync]);
        node.query(|state, _| outbox.reply_to_ready(state));
        let mut received = Vec::new();
        for _ in 0..5 {
            let mut frame = vec![0; stream.read_u32().await.unwrap() as usize];
            stream.read_exact(&mut frame).await.unwrap();
            let (header, _) = lockkeeper_wire::jute::decode_reply(&frame).unwrap();
            received.push((header.xid, header.zxid));
        }
        let event = xids::NOTIFICATION;
        assert_eq!(received, [(1, 5), (2, 5), (event, 6), (3, 7), (event, 8)]);
        drop((stream, zookeeper));
        node.stop().await;
    });
}

/// Tests a write that completes while an earlier `sync` request is still pending.
#[test]
fn write_queued_behind_a_sync_keeps_its_own_zxid() {
    run(async |data_dir| {
        let (node, zookeeper) = front_end(data_dir, &Arc::default()).await;
        let mut stream = join(&zookeeper).await;
        let outbox = Arc::clone(&zookeeper.shared.watch_table.connections()[0]);
        let sync = outbox.add_waiting(1, OpCode::SYNC, Bytes::new());
        outbox.add_read(2, OpCode::GET_DATA, Bytes::new());
        let blocking = node.query(|state, _| outbox.order_reads(state));
        assert_eq!(blocking, Some(sync + 1), "a later write would be visible to the read");
        outbox.fail_waiting(sync + 1, ErrorCode::NO_NODE);
        let write = outbox.begin_write(3, OpCode::DELETE, WriteKind::One(OpCode::DELETE), 0);
        let mut applied = StateMachine::default();
        let raise = Command::RaiseRevision { to: Revision(5) };
        applied.apply(Stamp(0), &raise, &mut Vec::new());
        let deleted = Reply::Tree(vec![TreeReply::Deleted]);
        outbox.reply(write, Ok(&deleted), &applied, Stamp(0));
        outbox.fail_waiting(sync, ErrorCode::OK);
        node.query(|state, _| {
            assert!(state.revision() > applied.revision());
            outbox.reply_to_ready(state);
        });
        outbox.flush();
        for xid in 1..=3_i32 {
            let mut reply = [0; 20];
            stream.read_exact(&mut reply).await.unwrap();
            assert_eq!(reply[4..8], xid.to_be_bytes());
            assert_eq!(reply[8..16], 5_i64.to_be_bytes(), "request {xid}");
        }
        drop((stream, zookeeper));
        node.stop().await;
    });
}

#[test]
fn a_write_on_a_full_disk_fails_and_keeps_its_connection() {
    run(async |data_dir| {
        let (node, zookeeper) = front_end(data_dir, &Arc::default()).await;
        let mut stream = join(&zookeeper).await;
        let outbox = Arc::clone(&zookeeper.shared.watch_table.connections()[0]);
        let write = outbox.begin_write(2, OpCode::DELETE, WriteKind::One(OpCode::DELETE), 0);
        let full = Unavailable::DiskFull { node: 1, free_bytes: 0 };
        node.query(|state, _| outbox.reply(write, Err(&full), state, Stamp(0)));
        outbox.flush();
        assert!(outbox.was_queued(), "the write is not retried");
        let mut reply = [0; 20];
        stream.read_exact(&mut reply).await.unwrap();
        assert_eq!(reply[16..], ErrorCode::OPERATION_TIMEOUT.0.to_be_bytes());
        send(&mut stream, &Request::WhoAmI).await;
        frame(&mut stream).await;
        drop((stream, zookeeper));
        node.stop().await;
    });
}

#[test]
fn large_replies_are_deferred_until_memory_is_available() {
    run(async |data_dir| {
        let memory = Arc::new(ClientMemory::new(2 * LONG));
        let (node, zookeeper) = front_end(data_dir, &memory).await;
        let mut slow_clients = Vec::new();
        for _ in 0..10 {
            slow_clients.push(send_request(&zookeeper, "/long").await);
        }
        // Once a short request gets its reply, the earlier requests have been processed.
        let mut quick_client = send_request(&zookeeper, "/").await;
        assert!(frame(&mut quick_client).await < 200);
        assert!(!memory.has_capacity(), "some replies are buffered");
        assert!(memory.bytes() < 3 * LONG + 10_000, "{} bytes wait", memory.bytes());
        // When the first clients disconnect or read, the remaining clients get their replies.
        drop(slow_clients.remove(0));
        for stream in &mut slow_clients {
            assert!(frame(stream).await > LONG);
        }
        drop((slow_clients, quick_client, zookeeper));
        node.stop().await;
    });
}

#[test]
fn large_descendant_count_does_not_delay_other_clients() {
    const BELOW: usize = 20 * descendant_count::YIELD_EVERY;

    run(async |data_dir| {
        let (node, zookeeper) = front_end(data_dir, &Arc::default()).await;
        let paths: Vec<_> = (0..BELOW).map(|at| format!("/long/{at}")).collect();
        let ops = paths.iter().map(|path| create(path, None)).collect();
        change(&node, ops).await;
        let (mut counting, mut other) = (join(&zookeeper).await, join(&zookeeper).await);
        send(&mut counting, &Request::GetAllChildrenNumber(Some("/long"))).await;
        send(&mut other, &Request::WhoAmI).await;
        tokio::select! {
            biased;
            _ = frame(&mut counting) => panic!("the count delayed a short request"),
            _ = frame(&mut other) => {}
        }
        assert_eq!(counting.read_i32().await.unwrap(), 20);
        let mut reply = [0; 20];
        counting.read_exact(&mut reply).await.unwrap();
        assert_eq!(reply[16..], i32::try_from(BELOW).unwrap().to_be_bytes());
        drop((counting, other, zookeeper));
        node.stop().await;
    });
}

#[test]
fn removing_many_watches_does_not_delay_other_clients() {
    const WATCHED: usize = 20 * watch_table::YIELD_EVERY;

    run(async |data_dir| {
        let (node, zookeeper) = front_end(data_dir, &Arc::default()).await;
        let (mut watching, mut other) = (join(&zookeeper).await, join(&zookeeper).await);
        for at in 0..WATCHED {
            let path = format!("/absent-{at}");
            for stream in [&mut watching, &mut other] {
                send(stream, &Request::Exists(Read { path: Some(&path), watch: true })).await;
                frame(stream).await;
            }
        }
        let watch_table = &zookeeper.shared.watch_table;
        let watches = || watch_table.watch_counts().data;
        assert_eq!(watches(), 2 * WATCHED);
        let of = |outbox: &Arc<Outbox>| watch_table.data_watches(outbox.watcher()).len();
        let by_connection = || watch_table.connections().iter().map(of).collect::<Vec<_>>();
        assert_eq!(by_connection(), [WATCHED, WATCHED]);
        drop(watching);
        // Sample the watch count each time this task is scheduled.
        let mut seen = BTreeSet::new();
        while watches() > WATCHED {
            seen.insert(watches());
            yield_now().await;
        }
        assert!(seen.len() > 10, "{seen:?}");
        // Other connections keep their watches.
        assert_eq!(by_connection(), [WATCHED]);
        change(&node, vec![create("/absent-7", None)]).await;
        frame(&mut other).await;
        assert_eq!(watches(), WATCHED - 1);
        drop((other, zookeeper));
        node.stop().await;
    });
}

#[test]
fn four_letter_word_that_scans_state_delays_only_other_scans() {
    run(async |data_dir| {
        let (node, zookeeper) = front_end(data_dir, &Arc::default()).await;
        let send_request = async |command: &[u8]| {
            let mut stream = connect(&zookeeper);
            stream.write_all(command).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            response
        };
        let step = zookeeper.shared.scans.turn().await;
        tokio::select! {
            biased;
            _ = send_request(b"stat") => panic!("two scans ran concurrently"),
            text = send_request(b"srvr") => {
                assert!(text.contains("Mode: standalone"), "{text}");
            }
        }
        drop(step);
        let response = send_request(b"stat").await;
        assert!(response.contains("Clients:\n"), "{response}");
        drop(zookeeper);
        node.stop().await;
    });
}
