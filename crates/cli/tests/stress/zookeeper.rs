//! The workload for the ZooKeeper protocol.

use std::iter::repeat_n;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::{Bytes, BytesMut};
use futures_util::future::try_join_all;
use lockkeeper_wire::jute::{
    Acl, Acls, AddWatchMode, Check, ConnectRequest, ConnectResponse, Create, CreateOp, ErrorCode,
    Frames, Hidden, Id, Multi, Op, Read, ReadOp, Request, SetData, decode_reply, encode_request,
    perms, xids,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::runner::{Load, Workload, phase};
use crate::sockets::{self, Pending, abandon, allow_disconnect, stall};

const STORED_CHILDREN: usize = 20_000;
const LARGE_BYTES: usize = 1_000_000;

const PERSISTENT: i32 = 0;
const EPHEMERAL: i32 = 1;
const EPHEMERAL_SEQUENTIAL: i32 = 3;

pub(crate) fn workload() -> Workload {
    let phases = vec![
        phase!(large_requests),
        phase!(incomplete_requests),
        phase!(parallel_requests),
        phase!(cancelled_requests),
        phase!(unread_responses),
        phase!(unread_watches),
        phase!(many_watches),
        phase!(expensive_reads),
        phase!(expensive_writes),
    ];
    Workload { name: "zookeeper", fill: phase!(fill), phases, verify: phase!(verify) }
}

/// Creates an ephemeral znode, and returns a future that keeps its session alive until it is lost.
/// Like the Java client, the future gives up after 2/3 of the timeout without a response.
pub(crate) async fn hold(
    address: &str,
    name: &str,
    ttl: Duration,
) -> Result<impl Future<Output = anyhow::Error> + use<>> {
    let mut session = Session::with_timeout(address, ttl).await?;
    let path = format!("/{name}");
    session.expect_ok([create(&path, b"", EPHEMERAL)]).await?;
    Ok(async move {
        loop {
            match timeout(ttl * 2 / 3, session.expect_ok([Request::Exists(read(&path))])).await {
                Ok(Ok(())) => sleep(ttl / 6).await,
                Ok(Err(error)) => return error,
                Err(elapsed) => return elapsed.into(),
            }
        }
    })
}

/// Creates and removes an ephemeral znode in a new session.
pub(crate) async fn probe(address: &str, name: &str) -> Result<()> {
    let path = format!("/{name}");
    let requests = [create(&path, b"", EPHEMERAL), Request::CloseSession];
    Session::open(address).await?.expect_ok(requests).await
}

async fn fill(load: &Load) -> Result<()> {
    let mut session = Session::open(&load.target.zookeeper).await?;
    let parents = ["/stored", "/parallel", "/watched"].map(|path| create(path, b"", PERSISTENT));
    session.expect_ok(parents).await?;
    session.expect_ok([create("/large", &vec![0; LARGE_BYTES], PERSISTENT)]).await?;
    let paths: Vec<_> = (0..STORED_CHILDREN).map(stored_path).collect();
    session.expect_ok(paths.iter().map(|path| create(path, b"", PERSISTENT))).await
}

async fn verify(load: &Load) -> Result<()> {
    for server in &load.servers {
        let mut session = Session::open(&server.zookeeper).await?;
        let requests = [Request::Sync(Some("/")), Request::GetAllChildrenNumber(Some("/stored"))];
        let replies = session.exchange(requests).await?;
        let count: i32 = decode_reply(&replies[1])?.1.read()?;
        ensure!(count == STORED_CHILDREN as i32, "{} has {count} znodes", server.zookeeper);
    }
    Ok(())
}

async fn large_requests(load: &Load) -> Result<()> {
    let data = vec![1; LARGE_BYTES];
    let clients = (0..load.between(40, 60)).map(async |_| {
        let mut session = Session::open(&load.target.zookeeper).await?;
        session.expect_ok([set("/large", &data), Request::GetData(read("/large"))]).await
    });
    try_join_all(clients).await.map(drop)
}

/// Clients send all but the last byte of a large request. Together they exceed the memory budget.
async fn incomplete_requests(load: &Load) -> Result<()> {
    let data = vec![1; LARGE_BYTES];
    let count = load.between(400, 500);
    let mut connections = prepare_sessions(load, count, &[set("/large", &data)]).await?;
    connections.iter_mut().for_each(|(_, bytes)| bytes.truncate(bytes.len() - 1));
    stall(connections).await;
    Ok(())
}

/// Clients create ephemeral znodes, and then close their sessions at about the same time.
async fn parallel_requests(load: &Load) -> Result<()> {
    let clients = (0..64).map(async |_| {
        let mut session = Session::open(&load.target.zookeeper).await?;
        let request = create("/parallel/n", b"", EPHEMERAL_SEQUENTIAL);
        session.expect_ok(repeat_n(request, load.between(200, 400))).await?;
        session.expect_ok([Request::CloseSession]).await
    });
    try_join_all(clients).await.map(drop)
}

/// Clients disconnect in the middle of a batch.
async fn cancelled_requests(load: &Load) -> Result<()> {
    let data = vec![1; 10_000];
    let batch = [set("/parallel", &data), Request::GetData(read("/large"))];
    let batch: Vec<_> = batch.into_iter().cycle().take(60).collect();
    abandon(load, prepare_sessions(load, load.between(100, 150), &batch).await?).await;
    Ok(())
}

async fn unread_responses(load: &Load) -> Result<()> {
    let batch = [Request::GetData(read("/large")), Request::GetChildren(read("/stored"))];
    let batch: Vec<_> = batch.into_iter().cycle().take(200).collect();
    stall(prepare_sessions(load, load.between(100, 150), &batch).await?).await;
    Ok(())
}

/// Each of 1,000 events of 10 kB matches at least 100 watches that are never read.
async fn unread_watches(load: &Load) -> Result<()> {
    let watchers = (0..load.between(100, 150)).map(async |_| {
        let mut session = Session::open(&load.target.zookeeper).await?;
        let watch = Request::AddWatch(Some("/watched"), AddWatchMode::PersistentRecursive);
        session.expect_ok([watch]).await.map(|()| (session.socket, BytesMut::new()))
    });
    let watchers = try_join_all(watchers).await?;
    let mut session = Session::open(&load.target.zookeeper).await?;
    let path = format!("/watched/{}", "x".repeat(10_000));
    session.expect_ok([create(&path, b"", PERSISTENT)]).await?;
    session.expect_ok(repeat_n(set(&path, b""), 1_000)).await?;
    stall(watchers).await;
    Ok(())
}

/// Clients watch every stored znode, and then disconnect at about the same time.
async fn many_watches(load: &Load) -> Result<()> {
    let paths: Vec<_> = (0..STORED_CHILDREN).map(stored_path).collect();
    let clients = (0..load.between(4, 6)).map(async |_| {
        let mut session = Session::open(&load.target.zookeeper).await?;
        let watches = paths.iter().map(|path| Request::Exists(Read { watch: true, ..read(path) }));
        allow_disconnect(session.exchange(watches).await).map(|()| session)
    });
    try_join_all(clients).await.map(drop)
}

/// Small requests that visit millions of znodes or return gigabytes.
async fn expensive_reads(load: &Load) -> Result<()> {
    let count = load.between(2_000, 4_000);
    let multi = |op| vec![Request::MultiRead(Multi::of(repeat_n(op, count)))];
    let batches = [
        multi(ReadOp::GetData(read("/large"))),
        multi(ReadOp::GetChildren(read("/stored"))),
        vec![Request::GetAllChildrenNumber(Some("/stored")); count / 10],
        vec![Request::GetEphemerals(Some("/")); count],
    ];
    send_each(load, batches).await
}

/// Writes with the most operations and the deepest path that fit in a request.
async fn expensive_writes(load: &Load) -> Result<()> {
    let deep = "/x".repeat(load.between(300_000, 500_000));
    let check = Op::Check(Check { path: Some("/stored"), version: -1 });
    let update = Op::SetData(SetData { path: Some("/parallel"), data: None, version: -1 });
    let batches = [
        vec![Request::Multi(Multi::of(repeat_n(check, 30_000)))],
        vec![Request::Multi(Multi::of(repeat_n(update, 30_000)))],
        vec![create(&deep, b"", PERSISTENT)],
        vec![Request::AddWatch(Some(&deep), AddWatchMode::PersistentRecursive)],
    ];
    send_each(load, batches).await
}

/// Sends each batch in its own session. The server may reject the requests.
async fn send_each(load: &Load, batches: [Vec<Request<'_>>; 4]) -> Result<()> {
    for batch in batches {
        allow_disconnect(Session::open(&load.target.zookeeper).await?.exchange(batch).await)?;
    }
    Ok(())
}

/// Opens `count` sessions that will each send `batch`.
async fn prepare_sessions(
    load: &Load,
    count: usize,
    batch: &[Request<'_>],
) -> Result<Vec<Pending>> {
    let (bytes, _) = encode(batch.iter().cloned());
    let sessions = try_join_all((0..count).map(|_| Session::open(&load.target.zookeeper))).await?;
    Ok(sessions.into_iter().map(|session| (session.socket, bytes.clone())).collect())
}

fn stored_path(index: usize) -> String {
    format!("/stored/{index:040}")
}

fn create<'a>(path: &'a str, data: &'a [u8], flags: i32) -> Request<'a> {
    let anyone = Id { scheme: Some("world"), id: Some("anyone") };
    let acl = Acls::of([Acl { perms: perms::ALL, id: anyone }]);
    let (path, data) = (Some(path), Some(data));
    Request::Create(Create { op: CreateOp::Create, path, data, acl, flags, ttl_ms: -1 })
}

fn set<'a>(path: &'a str, data: &'a [u8]) -> Request<'a> {
    Request::SetData(SetData { path: Some(path), data: Some(data), version: -1 })
}

fn read(path: &str) -> Read<'_> {
    Read { path: Some(path), watch: false }
}

/// Returns the encoded requests and their number.
fn encode<'a>(requests: impl IntoIterator<Item = Request<'a>>) -> (BytesMut, usize) {
    let (mut bytes, mut count) = (BytesMut::new(), 0);
    for request in requests {
        count += 1;
        encode_request(count, &request, &mut bytes).unwrap();
    }
    (bytes, count as usize)
}

/// A session that pipelines requests.
struct Session {
    socket: TcpStream,
    frames: Frames,
}

impl Session {
    /// Opens a session that outlasts the test without pings.
    async fn open(address: &str) -> Result<Self> {
        Self::with_timeout(address, Duration::from_secs(600)).await
    }

    async fn with_timeout(address: &str, timeout: Duration) -> Result<Self> {
        let mut socket = sockets::connect(address).await?;
        let mut bytes = BytesMut::new();
        let request = ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: 0,
            timeout_ms: timeout.as_millis().try_into()?,
            session_id: 0,
            password: Hidden(None),
            read_only: Some(false),
        };
        request.encode(&mut bytes)?;
        socket.write_all(&bytes).await?;
        let mut frames = Frames::new(64 << 20);
        let response = next_frame(&mut socket, &mut frames).await?;
        ensure!(ConnectResponse::decode(&response)?.session_id != 0, "the session was rejected");
        Ok(Self { socket, frames })
    }

    /// Sends all requests at once and returns their replies.
    async fn exchange<'a>(
        &mut self,
        requests: impl IntoIterator<Item = Request<'a>>,
    ) -> Result<Vec<Bytes>> {
        let (bytes, count) = encode(requests);
        let (mut reader, mut writer) = self.socket.split();
        let read = async {
            let mut replies = Vec::new();
            while replies.len() < count {
                let frame = next_frame(&mut reader, &mut self.frames).await?;
                if decode_reply(&frame)?.0.xid != xids::NOTIFICATION {
                    replies.push(frame);
                }
            }
            anyhow::Ok(replies)
        };
        Ok(tokio::try_join!(read, async { Ok(writer.write_all(&bytes).await?) })?.0)
    }

    async fn expect_ok<'a>(&mut self, batch: impl IntoIterator<Item = Request<'a>>) -> Result<()> {
        for reply in self.exchange(batch).await? {
            let (header, _) = decode_reply(&reply)?;
            ensure!(header.err == ErrorCode::OK, "unexpected reply: {header:?}");
        }
        Ok(())
    }
}

async fn next_frame(reader: &mut (impl AsyncRead + Unpin), frames: &mut Frames) -> Result<Bytes> {
    loop {
        if let Some(frame) = frames.next_frame()? {
            return Ok(frame);
        }
        frames.input().reserve(64 << 10);
        if reader.read_buf(frames.input()).await? == 0 {
            return Err(sockets::closed());
        }
    }
}
