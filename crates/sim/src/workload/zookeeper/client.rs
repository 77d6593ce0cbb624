//! A minimal ZooKeeper client with pings, reconnects and one-shot watches. After a reconnect, it
//! randomly restores or discards its watches.
//!
//! The client runs one operation at a time. While it waits, it keeps reading frames and sending
//! pings. In read-only mode it sends reads instead of pings, like an application that is never
//! idle. Read responses are then its only evidence that the session is alive.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use lockkeeper::network::{Connection, Network};
use lockkeeper_core::SessionId;
use lockkeeper_wire::jute::{
    ConnectRequest, ConnectResponse, ErrorCode, EventType, FRAME_BYTES_MAX, Frames, Hidden, Op,
    OpResult, Read, Reply, ReplyHeader, Request, SetWatches, Strings, WatcherEvent, decode_reply,
    encode_request, xids,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::machine::Machine;
use crate::history::{Change, TreeObservation, Watch};
use crate::rng::Rng;
use crate::{ClientId, Nanos, Observation};

/// How long a client tries to reconnect before it abandons its session.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(12);

/// How often a waiting client checks whether it should stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A ZooKeeper client with one session.
pub struct Client {
    id: ClientId,
    pub(super) machine: Arc<dyn Machine>,
    rng: Rng,
    network: Arc<dyn Network>,
    servers: Vec<(String, u16)>,
    session: i64,
    password: Vec<u8>,
    timeout: Duration,
    last_zxid: i64,
    /// A local time after which the session is guaranteed to stay alive for one session timeout. A
    /// ping response proves that the session was confirmed no more than 1/3 of the timeout before
    /// the request was sent. A read response proves the same for 2/3 of the timeout.
    confirmed_at: u64,
    link: Option<Link>,
    watches: BTreeMap<(String, Watch), bool>,
    /// Whether a watch has fired or been discarded since this flag was last cleared.
    pub(super) has_notification: bool,
}

struct Link {
    reader: Box<dyn AsyncRead + Send + Unpin>,
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    frames: Frames,
    next_xid: i32,
    /// The xid of each pending ping, and the local time at which it was sent. Reads that are sent
    /// instead of pings are included.
    pings: VecDeque<(i32, u64)>,
    ping_at: Instant,
    last_received: Instant,
}

/// The reason why an operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientError {
    /// The connection was lost. The request may or may not have been executed.
    Connection,
    /// The session has ended.
    Session,
}

/// The reply to a request.
pub struct Response {
    /// The reply header, with the error code and the zxid.
    pub header: ReplyHeader,
    pub(super) frame: Bytes,
}

/// A received frame other than a ping response.
enum Incoming {
    Reply(Response),
    Notification,
}

impl Client {
    /// Opens a session on one of `servers`, or returns `None` if none responds in time. The server
    /// may negotiate a different session timeout.
    pub async fn open(
        machine: Arc<dyn Machine>,
        network: Arc<dyn Network>,
        servers: Vec<(String, u16)>,
        timeout: Duration,
        rng: Rng,
    ) -> Option<Self> {
        let (id, confirmed_at) = (machine.client(), machine.local());
        let mut client = Self {
            id,
            machine,
            rng,
            network,
            servers,
            session: 0,
            password: vec![0; 16],
            timeout,
            last_zxid: 0,
            confirmed_at,
            link: None,
            watches: BTreeMap::new(),
            has_notification: false,
        };
        client.connect().await.ok()?;
        Some(client)
    }

    pub(super) fn record(&self, observed: Observation) {
        self.machine.record(self.machine.now(), observed);
    }

    fn record_tree(&self, received: TreeObservation) {
        self.record(Observation::Tree { client: self.id, received });
    }

    pub(super) fn id(&self) -> ClientId {
        self.id
    }

    /// Returns the earliest local time at which the session may expire, with a margin for clock
    /// drift.
    fn deadline(&self) -> u64 {
        let lease = self.timeout - self.timeout / 50 - Duration::from_millis(10);
        self.confirmed_at + lease.as_nanos() as u64
    }

    /// Returns the session deadline on the global clock.
    pub(super) fn global_deadline(&self) -> Nanos {
        self.machine.to_global(self.deadline())
    }

    pub(super) fn is_before_deadline(&self) -> bool {
        self.machine.local() < self.deadline()
    }

    /// Returns the time left until the current session deadline.
    pub(super) fn time_to_deadline(&self) -> Duration {
        Duration::from_nanos(self.deadline().saturating_sub(self.machine.local()))
    }

    /// Drops the connection without closing the session.
    pub fn drop_link(&mut self) {
        self.link = None;
    }

    // Operations

    /// Sends a request and waits for the response, reconnecting first if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the connection or the session is lost before the response arrives.
    pub async fn call(&mut self, request: Request<'_>) -> Result<Response, ClientError> {
        if self.link.is_none() {
            self.connect().await?;
        }
        self.round_trip(&request).await
    }

    /// Reads `path` and sets a watch on it.
    pub(super) async fn watch(
        &mut self,
        path: &str,
        watch: Watch,
    ) -> Result<Response, ClientError> {
        let read = Read { path: Some(path), watch: true };
        let request = match watch {
            Watch::Data => Request::GetData(read),
            Watch::Exists => Request::Exists(read),
            Watch::Children => Request::GetChildren(read),
        };
        self.call(request).await
    }

    /// Keeps the session alive for `time`. If `until_notified` is set, returns early when a watch
    /// fires.
    ///
    /// # Errors
    ///
    /// Fails if the session ends. If `until_notified` is set, also fails if the connection is lost.
    pub async fn idle(&mut self, time: Duration, until_notified: bool) -> Result<(), ClientError> {
        let until = Instant::now() + time;
        loop {
            let now = Instant::now();
            let is_notified =
                until_notified && (self.has_notification || self.machine.is_stopped());
            if now >= until || is_notified {
                return Ok(());
            }
            if self.link.is_none() {
                self.connect().await?;
            }
            // A stop request does not wake the client, so poll for it.
            if let Err(gone) = self.pump(until.min(now + STOP_POLL_INTERVAL)).await
                && (gone == ClientError::Session || until_notified)
            {
                return Err(gone);
            }
        }
    }

    /// Closes the session on a best-effort basis.
    pub async fn close(mut self) {
        self.record(Observation::Ended { client: self.id });
        if self.link.is_some() {
            let _ = timeout(self.timeout, self.round_trip(&Request::CloseSession)).await;
        }
    }

    // Connection handling

    async fn round_trip(&mut self, request: &Request<'_>) -> Result<Response, ClientError> {
        let Some(link) = &mut self.link else { return Err(ClientError::Connection) };
        let xid = link.next_xid;
        link.next_xid += 1;
        let watch = watched(request);
        self.send(xid, request).await?;
        loop {
            let far = Instant::now() + Duration::from_secs(3_600);
            let Some(Incoming::Reply(response)) = self.pump(far).await? else { continue };
            if response.header.xid != xid {
                self.protocol_error(format_args!(
                    "received reply xid {}, expected {xid}",
                    response.header.xid
                ));
                self.link = None;
                return Err(ClientError::Connection);
            }
            if let Some((path, watch)) = watch {
                self.watching(path, watch, response.header);
            }
            let zxid = response.header.zxid as u64;
            for (path, change) in changed(request, &response) {
                self.record_tree(TreeObservation::Changed { path, change, zxid });
            }
            return Ok(response);
        }
    }

    fn watching(&mut self, path: &str, watch: Watch, header: ReplyHeader) {
        let exists = header.err == ErrorCode::OK;
        let watch = match (watch, exists) {
            (Watch::Exists, false) => Watch::Exists,
            (Watch::Exists | Watch::Data, true) => Watch::Data,
            (Watch::Children, true) => Watch::Children,
            (Watch::Data | Watch::Children, false) => return,
        };
        self.watches.insert((path.to_owned(), watch), true);
        let path = path.to_owned();
        self.record_tree(TreeObservation::Watching { path, watch, zxid: header.zxid as u64 });
    }

    async fn send(&mut self, xid: i32, request: &Request<'_>) -> Result<(), ClientError> {
        let mut out = BytesMut::new();
        encode_request(xid, request, &mut out).expect("the request fits in a frame");
        let Some(link) = &mut self.link else { return Err(ClientError::Connection) };
        if link.writer.write_all(&out).await.is_err() {
            self.link = None;
            return Err(ClientError::Connection);
        }
        Ok(())
    }

    /// Waits for the next reply or notification, but no longer than the deadline `until`. Sends
    /// pings when they are due.
    async fn pump(&mut self, until: Instant) -> Result<Option<Incoming>, ClientError> {
        loop {
            let read_timeout = self.timeout * 2 / 3;
            let Some(link) = &mut self.link else { return Err(ClientError::Connection) };
            match link.frames.next_frame() {
                Ok(None) => {}
                Ok(Some(frame)) => match self.handle_frame(frame) {
                    Some(incoming) => return Ok(Some(incoming)),
                    None => continue,
                },
                Err(_) => {
                    self.protocol_error(format_args!("received a frame with an invalid length"));
                    self.link = None;
                    return Err(ClientError::Connection);
                }
            }
            let Some(link) = &mut self.link else { return Err(ClientError::Connection) };
            let (ping_at, timeout_at) = (link.ping_at, link.last_received + read_timeout);
            let mut buffer = [0; 4_096];
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(timeout_at) => {
                    self.link = None;
                    return Err(ClientError::Connection);
                }
                read = link.reader.read(&mut buffer) => match read {
                    Ok(count) if count > 0 => {
                        link.frames.input().extend_from_slice(&buffer[..count]);
                        link.last_received = Instant::now();
                    }
                    _ => {
                        self.link = None;
                        return Err(ClientError::Connection);
                    }
                },
                () = tokio::time::sleep_until(ping_at) => self.ping().await?,
                () = tokio::time::sleep_until(until) => return Ok(None),
            }
        }
    }

    async fn ping(&mut self) -> Result<(), ClientError> {
        let (now, only_reads) = (self.machine.local(), self.machine.only_reads());
        let Some(link) = &mut self.link else { return Err(ClientError::Connection) };
        let (xid, request, interval) = if only_reads {
            link.next_xid += 1;
            let read = Read { path: Some("/"), watch: false };
            (link.next_xid - 1, Request::Exists(read), self.timeout / 10)
        } else {
            (xids::PING, Request::Ping, self.timeout / 3)
        };
        link.pings.push_back((xid, now));
        link.ping_at = Instant::now() + interval;
        self.send(xid, &request).await
    }

    /// Processes one received frame.
    fn handle_frame(&mut self, frame: Bytes) -> Option<Incoming> {
        let Ok((header, mut body)) = decode_reply(&frame) else {
            self.protocol_error(format_args!("received a frame without a header"));
            self.link = None;
            return None;
        };
        if header.xid == xids::NOTIFICATION {
            let Ok(event) = body.read::<WatcherEvent<'_>>() else {
                self.protocol_error(format_args!("received a malformed notification"));
                self.link = None;
                return None;
            };
            self.notified(&event, header.zxid);
            return Some(Incoming::Notification);
        }
        self.observe_zxid(header.zxid);
        let is_ping = header.xid == xids::PING;
        let pings = &mut self.link.as_mut()?.pings;
        if let Some((_, sent)) = pings.pop_front_if(|(xid, _)| *xid == header.xid) {
            // The server confirmed the session at most this long before it responded.
            let before = if is_ping { self.timeout / 3 } else { self.timeout * 2 / 3 };
            self.confirmed_at =
                self.confirmed_at.max(sent.saturating_sub(before.as_nanos() as u64));
            self.machine.record_deadline(SessionId(self.session as u64), self.global_deadline());
            return None;
        }
        if is_ping {
            self.protocol_error(format_args!("received an unexpected ping response"));
            return None;
        }
        Some(Incoming::Reply(Response { header, frame }))
    }

    fn observe_zxid(&mut self, zxid: i64) {
        self.last_zxid = self.last_zxid.max(zxid);
        self.record_tree(TreeObservation::Revision { zxid: zxid as u64 });
    }

    fn notified(&mut self, event: &WatcherEvent<'_>, zxid: i64) {
        let path = event.path.unwrap_or_default().to_owned();
        let (change, gone): (_, &[Watch]) = match event.kind {
            EventType::NodeCreated => (Change::Created, &[Watch::Exists, Watch::Data]),
            EventType::NodeDeleted => {
                (Change::Deleted, &[Watch::Exists, Watch::Data, Watch::Children])
            }
            EventType::NodeDataChanged => (Change::DataChanged, &[Watch::Exists, Watch::Data]),
            EventType::NodeChildrenChanged => (Change::ChildrenChanged, &[Watch::Children]),
        };
        for &watch in gone {
            self.watches.remove(&(path.clone(), watch));
        }
        self.has_notification = true;
        self.last_zxid = self.last_zxid.max(zxid);
        self.record_tree(TreeObservation::Notified { path, change, zxid: zxid as u64 });
    }

    /// Records a protocol violation by the server.
    fn protocol_error(&self, message: std::fmt::Arguments<'_>) {
        self.record_tree(TreeObservation::ProtocolError { message: message.to_string() });
    }

    // Reconnection

    /// Connects to a random server, and opens or resumes the session.
    async fn connect(&mut self) -> Result<(), ClientError> {
        let began = Instant::now();
        loop {
            let server = self.rng.below(self.servers.len() as u64) as usize;
            let (host, port) = self.servers[server].clone();
            let limit = (self.timeout / 3).max(Duration::from_millis(200));
            if let Ok(Some(link)) = timeout(limit, self.handshake(&host, port)).await {
                self.link = Some(link?);
                // Sometimes discard the watches instead of restoring them.
                if self.rng.one_in(2) {
                    self.watches.clear();
                    self.has_notification = true;
                }
                if self.watches.is_empty() || self.restore_watches().await.is_ok() {
                    return Ok(());
                }
                continue;
            }
            if began.elapsed() > RECONNECT_TIMEOUT {
                return Err(ClientError::Session);
            }
            let pause = self.rng.between(5, 100);
            sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn handshake(&mut self, host: &str, port: u16) -> Option<Result<Link, ClientError>> {
        let Connection { mut reader, mut writer } = self.network.connect(host, port).await.ok()?;
        let request = ConnectRequest {
            protocol_version: 0,
            last_zxid_seen: self.last_zxid,
            timeout_ms: self.timeout.as_millis() as i32,
            session_id: self.session,
            password: Hidden(Some(&self.password)),
            read_only: Some(false),
        };
        let mut out = BytesMut::new();
        request.encode(&mut out).ok()?;
        let sent = self.machine.local();
        writer.write_all(&out).await.ok()?;
        let mut frames = Frames::new(FRAME_BYTES_MAX);
        let frame = loop {
            if let Some(frame) = frames.next_frame().ok()? {
                break frame;
            }
            if reader.read_buf(frames.input()).await.ok()? == 0 {
                return None;
            }
        };
        let response = ConnectResponse::decode(&frame).ok()?;
        if response.session_id == 0 || response.timeout_ms <= 0 {
            return (self.session != 0).then_some(Err(ClientError::Session));
        }
        if self.session == 0 {
            self.session = response.session_id;
            self.confirmed_at = sent;
            let session = Some(SessionId(response.session_id as u64));
            self.record(Observation::Opened { client: self.id, session });
        } else if self.session != response.session_id {
            self.protocol_error(format_args!(
                "the server resumed a different session than requested"
            ));
            return Some(Err(ClientError::Session));
        }
        self.password = response.password.0.unwrap_or_default().to_vec();
        self.timeout = Duration::from_millis(response.timeout_ms as u64);
        self.record_tree(TreeObservation::Connected { zxid: self.last_zxid as u64 });
        let now = Instant::now();
        let pings = VecDeque::new();
        Some(Ok(Link {
            reader,
            writer,
            frames,
            next_xid: 1,
            pings,
            ping_at: now,
            last_received: now,
        }))
    }

    /// Restores the previous connection's watches with `setWatches`.
    async fn restore_watches(&mut self) -> Result<(), ClientError> {
        let since = self.last_zxid as u64;
        let watches: Vec<(String, Watch)> = self.watches.keys().cloned().collect();
        let of = |kind: Watch| {
            let paths = watches.iter().filter(move |(_, watch)| *watch == kind);
            Strings::of(paths.map(|(path, _)| Some(path.as_str())))
        };
        let request = Request::SetWatches(SetWatches {
            relative_zxid: self.last_zxid,
            data: of(Watch::Data),
            exist: of(Watch::Exists),
            child: of(Watch::Children),
        });
        self.record_tree(TreeObservation::Rewatching { since, watches: watches.clone() });
        let response = self.round_trip(&request).await?;
        if response.header.err != ErrorCode::OK {
            self.protocol_error(format_args!("setWatches failed: {:?}", response.header.err));
        }
        self.record_tree(TreeObservation::Rewatched { zxid: response.header.zxid as u64 });
        Ok(())
    }
}

/// Returns the path and type of the watch that `request` sets, if any.
fn watched<'a>(request: &Request<'a>) -> Option<(&'a str, Watch)> {
    let (read, watch) = match request {
        Request::GetData(read) => (read, Watch::Data),
        Request::Exists(read) => (read, Watch::Exists),
        Request::GetChildren(read) => (read, Watch::Children),
        _ => return None,
    };
    read.path.filter(|_| read.watch).map(|path| (path, watch))
}

/// Returns the znode changes that a request made, according to its response.
fn changed(request: &Request<'_>, response: &Response) -> Vec<(String, Change)> {
    let Some(reply) = response.reply(request.op()) else { return Vec::new() };
    let one = |path: Option<&str>, change| {
        path.map(|path| (path.to_owned(), change)).into_iter().collect()
    };
    match (request, reply) {
        (Request::Create(_), Reply::Path(path) | Reply::PathStat(path, _)) => {
            one(path, Change::Created)
        }
        (Request::Delete(delete), _) => one(delete.path, Change::Deleted),
        (Request::SetData(set), _) => one(set.path, Change::DataChanged),
        (Request::Multi(parts), Reply::Multi(results)) => {
            let of = |(part, result)| match (part, result) {
                (
                    Op::Create(_),
                    OpResult::Created { path } | OpResult::CreatedWithStat { path, .. },
                ) => Some((path?.to_owned(), Change::Created)),
                (Op::Delete(delete), OpResult::Deleted) => {
                    Some((delete.path?.to_owned(), Change::Deleted))
                }
                (Op::SetData(set), OpResult::DataSet(_)) => {
                    Some((set.path?.to_owned(), Change::DataChanged))
                }
                _ => None,
            };
            parts.iter().zip(results.iter()).filter_map(of).collect()
        }
        _ => Vec::new(),
    }
}
