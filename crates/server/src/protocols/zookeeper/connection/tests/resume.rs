//! Resuming a session while the disk is stalled.

use std::io;
use std::path::PathBuf;
use std::sync::RwLock;

use lockkeeper_core::FeatureLevel;
use lockkeeper_node::{Disk, DiskFile};
use lockkeeper_wire::jute::{Auth, ConnectResponse, Delete, ReplyHeader, decode_reply};

use super::*;

/// A disk on which `fsync` blocks for as long as the test holds the write lock on the gate.
struct Gated<T> {
    inner: T,
    gate: Arc<RwLock<()>>,
}

impl Disk for Gated<Arc<dyn Disk>> {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(Gated { inner: self.inner.open(path, create)?, gate: Arc::clone(&self.gate) }))
    }
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        self.inner.list(directory)
    }
    fn create_dir(&self, directory: &Path) -> io::Result<()> {
        self.inner.create_dir(directory)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }
    fn sync_dir(&self, directory: &Path) -> io::Result<()> {
        self.inner.sync_dir(directory)
    }
    fn free_bytes(&self, directory: &Path) -> io::Result<u64> {
        self.inner.free_bytes(directory)
    }
}

impl DiskFile for Gated<Box<dyn DiskFile>> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_at(buffer, offset)
    }
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.inner.write_all_at(bytes, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        drop(self.gate.read());
        self.inner.sync_data()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }
}

/// Starts a server whose disk can be stalled through `gate`. Its feature level allows the server to
/// respond to a resuming client before the commit.
pub(super) async fn gated_server(
    data_dir: &Path,
    gate: &Arc<RwLock<()>>,
) -> (NodeHandle, ZooKeeper) {
    let mut environment = Environment::system();
    environment.disk = Arc::new(Gated { inner: environment.disk, gate: Arc::clone(gate) });
    let (clock, random) = (Arc::clone(&environment.clock), Arc::clone(&environment.random));
    let node = node(environment, data_dir).await;
    propose(&node, &Command::RaiseFeatureLevel { to: FeatureLevel::CONDITIONAL_RESUME }).await;
    let zookeeper = ZooKeeper::new(node.clone(), ZooKeeperSettings::default(), clock, random);
    (node, zookeeper)
}

pub(super) async fn read_frame(stream: &mut DuplexStream) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(stream.read_i32().await.unwrap()).unwrap()];
    stream.read_exact(&mut bytes).await.unwrap();
    bytes
}

pub(super) async fn read_header(stream: &mut DuplexStream) -> ReplyHeader {
    decode_reply(&read_frame(stream).await).unwrap().0
}

/// A session ID and password. ID 0 opens a new session.
type Credentials = (i64, Vec<u8>);

pub(super) async fn handshake_as(
    zookeeper: &ZooKeeper,
    client: &Credentials,
) -> (DuplexStream, Credentials) {
    let (mut stream, mut bytes) = (connect(zookeeper), BytesMut::new());
    let request = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms: 6_000,
        session_id: client.0,
        password: Hidden(Some(&client.1)),
        read_only: None,
    };
    request.encode(&mut bytes).unwrap();
    stream.write_all(&bytes).await.unwrap();
    let frame = read_frame(&mut stream).await;
    let response = ConnectResponse::decode(&frame).unwrap();
    (stream, (response.session_id, response.password.0.unwrap().to_vec()))
}

/// Sends a request, and returns once the server has read it but not yet replied. To detect that,
/// the function also sends an auth request. The reply to an auth request bypasses the pipeline, so
/// it shows that all earlier requests have been read.
pub(super) async fn send_pending(stream: &mut DuplexStream, request: &Request<'_>) {
    send(stream, request).await;
    let auth = Auth { kind: 0, scheme: Some("digest"), credentials: Hidden(Some(b"a:b")) };
    let mut bytes = BytesMut::new();
    encode_request(-4, &Request::Auth(auth), &mut bytes).unwrap();
    stream.write_all(&bytes).await.unwrap();
    assert_eq!(read_header(stream).await.xid, -4, "the request was answered before the commit");
}

pub(super) const DELETE: Request<'_> = Request::Delete(Delete { path: Some("/long"), version: -1 });

#[test]
#[expect(clippy::await_holding_lock, reason = "the guard stalls only the log thread")]
fn session_resumes_despite_a_stalled_disk_but_reads_wait_for_earlier_writes() {
    let exists = Request::Exists(Read { path: Some("/long"), watch: false });
    for read in [exists, Request::GetAllChildrenNumber(Some("/long"))] {
        run(async |data_dir| {
            let gate = Arc::default();
            let (node, zookeeper) = gated_server(data_dir, &gate).await;
            let (mut old, client) = handshake_as(&zookeeper, &(0, vec![0; 16])).await;
            let stalled = gate.write().unwrap();
            send_pending(&mut old, &DELETE).await;
            let (mut new, resumed) = handshake_as(&zookeeper, &client).await;
            assert_eq!(resumed, client);
            send_pending(&mut new, &read).await;
            drop(stalled);
            assert_eq!(read_header(&mut new).await.err, ErrorCode::NO_NODE, "{read:?}");
            drop((old, new, zookeeper));
            node.stop().await;
        });
    }
}

#[test]
#[expect(clippy::await_holding_lock, reason = "the guard stalls only the log thread")]
fn reads_that_wait_for_a_move_do_not_see_later_writes() {
    const READS: usize = 300;

    run(async |data_dir| {
        let gate = Arc::default();
        let (node, zookeeper) = gated_server(data_dir, &gate).await;
        let (old, client) = handshake_as(&zookeeper, &(0, vec![0; 16])).await;
        let stalled = gate.write().unwrap();
        // The log thread blocks on this write, so it syncs all later entries together.
        let earlier = Command::RaiseRevision { to: Revision(0) };
        node.propose(&earlier, 0, &(Arc::new(WaitForReply::default()) as Arc<dyn Sink>));
        let (mut new, _) = handshake_as(&zookeeper, &client).await;
        for _ in 0..READS {
            send(&mut new, &Request::Exists(Read { path: Some("/long"), watch: false })).await;
        }
        send_pending(&mut new, &DELETE).await;
        drop(stalled);
        for request in 0..=READS {
            assert_eq!(read_header(&mut new).await.err, ErrorCode::OK, "request {request}");
        }
        drop((old, new, zookeeper));
        node.stop().await;
    });
}

#[test]
#[expect(clippy::await_holding_lock, reason = "the guard stalls only the log thread")]
fn connection_that_fails_to_take_over_a_session_closes_without_executing_writes() {
    run(async |data_dir| {
        let gate = Arc::default();
        let (node, zookeeper) = gated_server(data_dir, &gate).await;
        let (old, client) = handshake_as(&zookeeper, &(0, vec![0; 16])).await;
        let stalled = gate.write().unwrap();
        let (mut first, _) = handshake_as(&zookeeper, &client).await;
        let (mut second, _) = handshake_as(&zookeeper, &client).await;
        send_pending(&mut second, &DELETE).await;
        drop(stalled);
        assert_eq!(second.read(&mut [0]).await.unwrap(), 0, "the connection stayed open");
        // The delete succeeds here only if the rejected connection did not execute it.
        send(&mut first, &DELETE).await;
        assert_eq!(read_header(&mut first).await.err, ErrorCode::OK);
        drop((old, first, second, zookeeper));
        node.stop().await;
    });
}
