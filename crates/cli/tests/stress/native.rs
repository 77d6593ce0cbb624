//! The workload for the native protocol.

use std::iter::repeat_n;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, bail, ensure};
use bytes::BytesMut;
use futures_util::future::try_join_all;
use lockkeeper_wire::native::request::Body;
use lockkeeper_wire::native::response::Body as Reply;
use lockkeeper_wire::native::{self as wire, Frames, Request, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::runner::{Load, Workload, phase};
use crate::sockets::{self, Pending, abandon, allow_disconnect, overtakes, stall};

const STORED_LOCKS: usize = 5_000;

/// A TTL that outlasts the test, so that sessions need no heartbeats.
const LONG_TTL_MS: u32 = 3_600_000;

pub(crate) fn workload() -> Workload {
    let phases = vec![
        phase!(large_responses),
        phase!(incomplete_requests),
        phase!(parallel_requests),
        phase!(cancelled_requests),
        phase!(unread_responses),
        phase!(unread_watches),
        phase!(many_sessions),
        phase!(expensive_queue),
        phase!(scraped_periodic_keys),
        phase!(diagnosis_among_lists),
    ];
    Workload { name: "native", fill: phase!(fill), phases, verify: phase!(verify) }
}

async fn fill(load: &Load) -> Result<()> {
    let mut session = Connection::with_session(load, LONG_TTL_MS).await?;
    let locks = (0..STORED_LOCKS).map(|index| acquire(long_name("stored", index)));
    session.expect(locks, is_granted).await
}

async fn verify(load: &Load) -> Result<()> {
    for server in &load.servers {
        let count = Connection::open(&server.client).await?.count_locks("stored/").await?;
        ensure!(count == STORED_LOCKS, "{} lists {count} locks", server.client);
    }
    Ok(())
}

/// Clients read pages of about 1 MB and backups.
async fn large_responses(load: &Load) -> Result<()> {
    let clients = (0..load.between(8, 16)).map(async |_| {
        let mut connection = Connection::open(&load.target.client).await?;
        let pages = repeat_n(list("stored/", ""), 4);
        connection.expect(pages, |reply| matches!(reply, Reply::Locks(_))).await?;
        allow_disconnect(connection.exchange([Body::TakeBackup(wire::TakeBackup {})]).await)
    });
    try_join_all(clients).await.map(drop)
}

/// Clients send all but the last byte of a large request. Together they exceed the memory budget.
async fn incomplete_requests(load: &Load) -> Result<()> {
    let mut connections = Vec::new();
    for _ in 0..load.between(600, 800) {
        let connection = Connection::open(&load.target.client).await?;
        let (socket, mut bytes) = connection.prepare([list(&"x".repeat(65_000), "")]);
        bytes.truncate(bytes.len() - 1);
        connections.push((socket, bytes));
    }
    stall(connections).await;
    Ok(())
}

async fn parallel_requests(load: &Load) -> Result<()> {
    let clients = (0..64).map(async |client| {
        let mut session = Connection::with_session(load, LONG_TTL_MS).await?;
        let (first, count) = (session.next_id, load.between(200, 400));
        let locks = (0..count).map(|index| acquire(format!("parallel/{client}/{index}")));
        session.expect(locks, is_granted).await?;
        let releases = (first..).take(count).map(|acquire| wire::Release { acquire });
        session.expect(releases.map(Body::Release), |it| matches!(it, Reply::Released(_))).await
    });
    try_join_all(clients).await.map(drop)
}

/// Clients cancel queued requests, and then disconnect in the middle of a batch.
async fn cancelled_requests(load: &Load) -> Result<()> {
    let clients = (0..32).map(async |_| {
        let mut session = Connection::with_session(load, LONG_TTL_MS).await?;
        let (first, count) = (session.next_id, load.between(100, 200));
        let waits = (0..count).map(|index| acquire(long_name("stored", index)));
        let cancels = (first..)
            .take(count)
            .map(|acquire| Body::Cancel(wire::Cancel { acquire, undo: false }));
        let is_expected = |reply: &Reply| matches!(reply, Reply::Queued(_) | Reply::Done(_));
        session.expect(waits.chain(cancels), is_expected).await?;
        let batch = (0..20).flat_map(|_| [acquire("cancelled".to_owned()), list("stored/", "")]);
        anyhow::Ok(session.prepare(batch))
    });
    abandon(load, try_join_all(clients).await?).await;
    Ok(())
}

async fn unread_responses(load: &Load) -> Result<()> {
    let mut connections = Vec::new();
    for client in 0..load.between(500, 600) {
        let backup = Body::TakeBackup(wire::TakeBackup {});
        let request = if client % 4 == 0 { backup } else { list("stored/", "") };
        connections
            .push(Connection::open(&load.target.client).await?.prepare(repeat_n(request, 60)));
    }
    stall(connections).await;
    Ok(())
}

/// Each of 1,000 events of 1 kB matches at least 1,200 watches that are never read.
async fn unread_watches(load: &Load) -> Result<()> {
    let mut watchers = Vec::new();
    for _ in 0..load.between(20, 30) {
        let mut watcher = Connection::open(&load.target.client).await?;
        watcher.expect(repeat_n(watch("watched/"), 60), |it| matches!(it, Reply::Done(_))).await?;
        watchers.push(watcher.prepare([]));
    }
    let mut session = Connection::with_session(load, LONG_TTL_MS).await?;
    let locks = (0..1_000).map(|index| acquire(long_name("watched", index)));
    session.expect(locks, is_granted).await?;
    stall(watchers).await;
    Ok(())
}

/// Sessions with 10 locks each expire at about the same time.
async fn many_sessions(load: &Load) -> Result<()> {
    let mut sessions = Vec::new();
    for _ in 0..load.between(5, 8) {
        let batch = (0..100).map(async |_| {
            let mut session = Connection::with_session(load, 3_000).await?;
            let locks = (0..10).map(|_| acquire(format!("expiring/{}", load.id())));
            session.expect(locks, is_granted).await.map(|()| session)
        });
        sessions.extend(try_join_all(batch).await?);
    }
    drop(sessions);
    let mut connection = Connection::open(&load.target.client).await?;
    while connection.count_locks("expiring/").await? > 0 {
        sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}

/// Thousands of waiters join and leave the queue of a watched lock.
async fn expensive_queue(load: &Load) -> Result<()> {
    let mut watcher = Connection::open(&load.target.client).await?;
    watcher.exchange([watch("queue")]).await?;
    let mut session = Connection::with_session(load, LONG_TTL_MS).await?;
    let waits = repeat_n(acquire("queue".to_owned()), load.between(6_000, 8_000));
    session.expect(waits, |reply| matches!(reply, Reply::Granted(_) | Reply::Queued(_))).await?;
    let get = Body::GetLock(wire::GetLock {
        lock: "queue".to_owned(),
        list_max: 1_000,
        with_same_name: false,
    });
    session.expect(repeat_n(get, 60), |reply| matches!(reply, Reply::Lock(_))).await?;
    let end = Body::EndSession(wire::EndSession::default());
    session.expect([end], |reply| matches!(reply, Reply::Done(_))).await
}

/// Each scrape examines 100,000 periodic run-once keys.
async fn scraped_periodic_keys(load: &Load) -> Result<()> {
    let mut session = Connection::with_session(load, LONG_TTL_MS).await?;
    for _ in 0..200 {
        let now = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?;
        let run = |id: u64| {
            let begin = wire::BeginOnce {
                acquire: id,
                asked_stamp_ms: now,
                now_stamp_ms: now,
                every_ms: 86_400_000,
                ..wire::BeginOnce::default()
            };
            let end = Some(wire::end_once::End::Done(wire::Output::default()));
            [
                acquire(format!("daily/{id}")),
                Body::BeginOnce(begin),
                Body::EndOnce(wire::EndOnce { acquire: id, end, ..Default::default() }),
                Body::Release(wire::Release { acquire: id }),
            ]
        };
        session.exchange((session.next_id..).step_by(4).take(500).flat_map(run)).await?;
    }
    for _ in 0..10 {
        let metrics = get(load, "/metrics").await?;
        ensure!(metrics.contains("\nlockkeeper_once_keys 100000\n"), "not all keys were stored");
    }
    Ok(())
}

async fn diagnosis_among_lists(load: &Load) -> Result<()> {
    let read = async |path| get(load, path).await.map(drop);
    let lists = (0..600).map(|_| read("/api/v1/locks?prefix=stored/&limit=200"));
    overtakes(read("/api/v1/explain"), lists).await
}

async fn get(load: &Load, path: &str) -> Result<String> {
    let (mut socket, mut response) = (sockets::connect(&load.target.client).await?, String::new());
    socket.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
    socket.read_to_string(&mut response).await?;
    ensure!(response.starts_with("HTTP/1.0 200"), "{path}: {response:.300}");
    Ok(response)
}

fn long_name(prefix: &str, index: usize) -> String {
    format!("{prefix}/{index:0900}")
}

fn acquire(lock: String) -> Body {
    Body::Acquire(wire::Acquire { lock, wait: true, ..wire::Acquire::default() })
}

fn list(prefix: &str, after: &str) -> Body {
    let (prefix, after) = (prefix.to_owned(), after.to_owned());
    Body::ListLocks(wire::ListLocks { prefix, after, count_max: 10_000, ..Default::default() })
}

pub(crate) fn watch(prefix: &str) -> Body {
    Body::Watch(wire::Watch { prefix: prefix.to_owned() })
}

fn is_granted(reply: &Reply) -> bool {
    matches!(reply, Reply::Granted(_))
}

/// A connection that pipelines requests without any of the client library's limits.
pub(crate) struct Connection {
    socket: TcpStream,
    frames: Frames<Response>,
    next_id: u64,
}

impl Connection {
    pub(crate) async fn open(address: &str) -> Result<Self> {
        let mut socket = sockets::connect(address).await?;
        let mut handshake = BytesMut::new();
        wire::greet(&mut handshake);
        socket.write_all(&handshake).await?;
        socket.read_exact(&mut handshake).await?;
        wire::take_greeting(&mut handshake)?;
        Ok(Self { socket, frames: Frames::of_responses(BytesMut::new()), next_id: 1 })
    }

    async fn with_session(load: &Load, ttl_ms: u32) -> Result<Self> {
        let mut connection = Self::open(&load.target.client).await?;
        let secret = vec![1; 16];
        let open = wire::OpenSession { session: load.id(), secret, ttl_ms, ..Default::default() };
        let is_open = |reply: &Reply| matches!(reply, Reply::SessionState(_));
        connection.expect([Body::OpenSession(open)], is_open).await?;
        Ok(connection)
    }

    fn encode(&mut self, bodies: impl IntoIterator<Item = Body>) -> BytesMut {
        let (mut bytes, floor) = (BytesMut::new(), self.next_id);
        for body in bodies {
            let request = Request { id: self.next_id, floor, body: Some(body) };
            wire::encode(&request, wire::REQUEST_BYTES_MAX, &mut bytes).unwrap();
            self.next_id += 1;
        }
        bytes
    }

    fn prepare(mut self, bodies: impl IntoIterator<Item = Body>) -> Pending {
        let bytes = self.encode(bodies);
        (self.socket, bytes)
    }

    /// Sends all requests at once and returns their final replies.
    pub(crate) async fn exchange(
        &mut self,
        bodies: impl IntoIterator<Item = Body>,
    ) -> Result<Vec<Reply>> {
        let first = self.next_id;
        let bytes = self.encode(bodies);
        let count = (self.next_id - first) as usize;
        let (mut reader, mut writer) = self.socket.split();
        let read = async {
            let mut replies = Vec::new();
            while replies.len() < count {
                match self.frames.next_message()? {
                    Some(Response { body: Some(Reply::BackupChunk(it)), .. }) if !it.last => {}
                    Some(Response { id, body: Some(reply) }) if id >= first => replies.push(reply),
                    Some(_event) => {}
                    None if reader.read_buf(self.frames.input()).await? > 0 => {}
                    None => return Err(sockets::closed()),
                }
            }
            Ok(replies)
        };
        Ok(tokio::try_join!(read, async { Ok(writer.write_all(&bytes).await?) })?.0)
    }

    async fn expect(
        &mut self,
        bodies: impl IntoIterator<Item = Body>,
        is_expected: fn(&Reply) -> bool,
    ) -> Result<()> {
        match self.exchange(bodies).await?.iter().find(|reply| !is_expected(reply)) {
            Some(reply) => bail!("unexpected reply: {:.300}", format!("{reply:?}")),
            None => Ok(()),
        }
    }

    async fn count_locks(&mut self, prefix: &str) -> Result<usize> {
        let (mut count, mut after) = (0, String::new());
        loop {
            let mut page = match self.exchange([list(prefix, &after)]).await?.pop() {
                Some(Reply::Locks(page)) => page,
                other => bail!("unexpected reply: {other:?}"),
            };
            count += page.locks.len();
            match page.locks.pop() {
                Some(last) if page.more => after = last.name,
                _ => return Ok(count),
            }
        }
    }
}
