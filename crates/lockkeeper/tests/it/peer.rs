//! A scripted server that sends exactly the responses a test specifies. It has no lock logic.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use lockkeeper::clock::{Alarm, Boottime, Clock, SystemClock};
use lockkeeper::{Client, ClientBuilder, Error, Guard};
pub(crate) use lockkeeper_test_support::wait::{TIMEOUT, soon};
use lockkeeper_wire::native::{self, Frames, Request, Response, request, response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A TTL that does not expire during a test.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(60);

/// The status of a server that has joined its cluster.
pub(crate) fn cluster_status(is_ready: bool) -> response::Body {
    let cluster_id = "1".repeat(32);
    response::Body::Cluster(native::Cluster { cluster_id, is_ready, ..Default::default() })
}

/// The scripted server's listener on loopback.
pub(crate) struct Peer {
    listener: TcpListener,
    pub(crate) address: String,
}

/// One accepted connection.
pub(crate) struct Link {
    stream: TcpStream,
    frames: Frames<Request>,
    /// Whether heartbeats are confirmed automatically. Otherwise they are discarded.
    pub(crate) confirms: bool,
    /// What the handshake offers for a combined open.
    pub(crate) opening: Option<native::Opening>,
    /// Requests that have already been read from the socket, but not yet returned to the test.
    put_back: VecDeque<Request>,
}

impl Peer {
    pub(crate) async fn listen() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        Self { listener, address }
    }

    /// Returns a client builder whose URL lists `peers`.
    pub(crate) fn builder(peers: &[&Self]) -> ClientBuilder {
        let addresses: Vec<_> = peers.iter().map(|peer| peer.address.as_str()).collect();
        Client::builder().url(format!("lockkeeper://{}", addresses.join(","))).ttl(LONG_TTL)
    }

    /// Connects a client to the first of `peers`, then closes that connection.
    pub(crate) async fn client(peers: &[&Self], builder: ClientBuilder) -> Client {
        let (client, link) = tokio::join!(builder.connect(), Self::accept_first(peers));
        drop(link);
        client.unwrap()
    }

    /// Accepts a client's first connection on the first of `peers`, and its survey on the others.
    pub(crate) async fn accept_first(peers: &[&Self]) -> Link {
        let link = peers[0].accept().await;
        for peer in &peers[1..] {
            peer.accept().await;
        }
        link
    }

    /// Closes all connections in the listen backlog.
    pub(crate) async fn close_waiting(&self) {
        while tokio::time::timeout(Duration::ZERO, self.listener.accept()).await.is_ok() {}
    }

    /// Accepts the next connection and completes the protocol handshake.
    pub(crate) async fn accept(&self) -> Link {
        self.accept_with_status(cluster_status(true)).await
    }

    /// Like [`Self::accept`], with the response to the handshake's status query, if it has one.
    pub(crate) async fn accept_with_status(&self, status: response::Body) -> Link {
        let mut link = self.accept_without_handshake().await;
        link.send_handshake_with(status).await;
        link
    }

    /// Accepts the next connection and reads the client's handshake without responding.
    pub(crate) async fn accept_without_handshake(&self) -> Link {
        let accepted = soon("a connection", self.listener.accept()).await;
        let mut stream = accepted.unwrap().0;
        stream.set_nodelay(true).unwrap();
        let mut input = BytesMut::new();
        while native::take_greeting(&mut input).unwrap().is_none() {
            assert!(
                stream.read_buf(&mut input).await.unwrap() > 0,
                "the connection closed before the handshake"
            );
        }
        let frames = Frames::of_requests(input);
        Link { stream, frames, confirms: true, opening: None, put_back: VecDeque::new() }
    }

    /// Accepts the next connection, and opens or resumes its session with no held locks or queued
    /// requests.
    pub(crate) async fn accept_session(&self) -> Link {
        let mut link = self.accept().await;
        link.confirm_session(native::SessionState::default()).await;
        link
    }
}

impl Link {
    pub(crate) async fn send_handshake(&mut self) {
        self.send_handshake_with(cluster_status(true)).await;
    }

    /// Completes the handshake, and responds to the queries that arrived with it.
    async fn send_handshake_with(&mut self, status: response::Body) {
        let mut handshake = BytesMut::new();
        native::greet(&mut handshake);
        while let Some(query) = self.frames.next_message().unwrap() {
            let body = match (&query.body, &self.opening) {
                (Some(request::Body::ClusterStatus(_)), _) => status.clone(),
                (Some(request::Body::GetOpening(_)), Some(it)) => {
                    response::Body::Opening(it.clone())
                }
                (Some(request::Body::GetOpening(_) | request::Body::Replay(_)), _) => {
                    response::Body::Done(native::Done {})
                }
                _ => panic!("{query:?}"),
            };
            handshake.extend(frame(query.id, body));
        }
        self.stream.write_all(&handshake).await.unwrap();
    }

    /// Returns the next request other than a heartbeat, or `None` when the connection closes.
    pub(crate) async fn try_next(&mut self) -> Option<Request> {
        if let Some(request) = self.put_back.pop_front() {
            return Some(request);
        }
        loop {
            while let Some(request) = self.frames.next_message().unwrap() {
                match request.body {
                    Some(request::Body::Heartbeat(_)) if self.confirms => {
                        let confirmed = native::HeartbeatConfirmed::default();
                        self.send(request.id, response::Body::HeartbeatConfirmed(confirmed)).await;
                    }
                    Some(request::Body::Heartbeat(_)) => {}
                    _ => return Some(request),
                }
            }
            match self.stream.read_buf(self.frames.input()).await {
                Ok(bytes) if bytes > 0 => {}
                _ => return None,
            }
        }
    }

    pub(crate) async fn next(&mut self) -> Request {
        soon("a request", self.try_next()).await.expect("a request before the connection closes")
    }

    pub(crate) fn into_stream(self) -> TcpStream {
        self.stream
    }

    pub(crate) fn put_back(&mut self, request: Request) {
        self.put_back.push_back(request);
    }

    /// Returns whether [`Self::heartbeat`] has skipped a request.
    pub(crate) fn has_read_ahead(&self) -> bool {
        !self.put_back.is_empty()
    }

    /// Waits for the next heartbeat and returns its ID without confirming it.
    pub(crate) async fn heartbeat(&mut self) -> u64 {
        let read = async {
            loop {
                while let Some(request) = self.frames.next_message().unwrap() {
                    match request.body {
                        Some(request::Body::Heartbeat(_)) => return request.id,
                        _ => self.put_back.push_back(request),
                    }
                }
                let read = self.stream.read_buf(self.frames.input()).await;
                assert!(matches!(read, Ok(1..)), "the connection closed before a heartbeat");
            }
        };
        soon("a heartbeat", read).await
    }

    /// Responds to the request that opens or resumes the session, and returns that request.
    pub(crate) async fn confirm_session(&mut self, mut state: native::SessionState) -> Request {
        let handshake = self.next().await;
        state.session = match &handshake.body {
            Some(request::Body::OpenSession(open)) => open.session,
            Some(request::Body::ResumeSession(resume)) => resume.session,
            other => panic!("no handshake: {other:?}"),
        };
        self.send(handshake.id, response::Body::SessionState(state)).await;
        handshake
    }

    pub(crate) async fn acquire(&mut self) -> (u64, native::Acquire) {
        let request = self.next().await;
        match request.body {
            Some(request::Body::Acquire(acquire)) => (request.id, acquire),
            other => panic!("no acquire: {other:?}"),
        }
    }

    pub(crate) async fn cancel(&mut self) -> (u64, u64) {
        let request = self.next().await;
        match request.body {
            Some(request::Body::Cancel(cancel)) => (request.id, cancel.acquire),
            other => panic!("no cancel: {other:?}"),
        }
    }

    pub(crate) async fn release(&mut self) -> (u64, u64) {
        let request = self.next().await;
        match request.body {
            Some(request::Body::Release(release)) => (request.id, release.acquire),
            other => panic!("no release: {other:?}"),
        }
    }

    pub(crate) async fn send(&mut self, id: u64, body: response::Body) {
        self.stream.write_all(&frame(id, body)).await.unwrap();
    }

    pub(crate) async fn send_granted(&mut self, id: u64, token: u64) {
        self.send(id, response::Body::Granted(native::Granted { token, begun: None })).await;
    }

    pub(crate) async fn send_queued(&mut self, id: u64, position: u32) {
        let owner =
            native::Owner { user: "alice".into(), host: "build-7".into(), ..Default::default() };
        let holder = native::Hold { token: 7, owner: Some(owner), ..Default::default() };
        let queued = native::Queued { place: position, holder: Some(holder), hold_count: 1 };
        self.send(id, response::Body::Queued(queued)).await;
    }

    pub(crate) async fn send_done(&mut self, id: u64) {
        self.send(id, response::Body::Done(native::Done {})).await;
    }

    pub(crate) async fn send_released(&mut self, id: u64, token: u64) {
        let released = native::Released { token, remaining: 0 };
        self.send(id, response::Body::Released(released)).await;
    }

    /// Keeps reading in a background task and responds only to heartbeats. Heartbeats are confirmed
    /// only while the returned flag is true. When the flag becomes true, the latest unconfirmed
    /// heartbeat is confirmed first.
    pub(crate) fn keep_alive_while(self, confirms: bool) -> watch::Sender<bool> {
        let (flag, mut is_set) = watch::channel(confirms);
        let Self { mut stream, mut frames, .. } = self;
        tokio::spawn(async move {
            let mut unconfirmed = None;
            loop {
                while let Some(request) = frames.next_message().unwrap() {
                    if let Some(request::Body::Heartbeat(_)) = request.body {
                        unconfirmed = Some(request.id);
                    }
                }
                if *is_set.borrow()
                    && let Some(id) = unconfirmed.take()
                {
                    let body =
                        response::Body::HeartbeatConfirmed(native::HeartbeatConfirmed::default());
                    let _ = stream.write_all(&frame(id, body)).await;
                }
                tokio::select! {
                    read = stream.read_buf(frames.input()) => match read {
                        Ok(1..) => {}
                        _ => return,
                    },
                    Ok(()) = is_set.changed() => {}
                }
            }
        });
        flag
    }
}

fn frame(id: u64, body: response::Body) -> BytesMut {
    let mut frame = BytesMut::new();
    let response = Response { id, body: Some(body) };
    native::encode(&response, native::RESPONSE_BYTES_MAX, &mut frame).unwrap();
    frame
}

/// Starts acquiring `name` in a new task.
pub(crate) fn acquire(client: &Client, name: &str) -> JoinHandle<Result<Guard, Error>> {
    tokio::spawn(client.lock(name).acquire())
}

/// Waits for a task that is acquiring a lock, and returns the guard.
pub(crate) async fn granted(acquire: JoinHandle<Result<Guard, Error>>) -> Guard {
    soon("the grant", acquire).await.unwrap().unwrap()
}

/// Returns a client that is connected to `peers[0]` and holds one lock. The lock was acquired by
/// the request with sequence number 1, and has the fencing token 10.
pub(crate) async fn holder(peers: &[&Peer], builder: ClientBuilder) -> (Client, Guard, Link) {
    let client = builder.connect_lazy().unwrap();
    let pending = acquire(&client, "a");
    let mut link = Peer::accept_first(peers).await;
    link.confirm_session(native::SessionState::default()).await;
    let (number, _) = link.acquire().await;
    assert_eq!(number, 1);
    link.send_granted(number, 10).await;
    (client, granted(pending).await, link)
}

/// A clock that a test can advance to simulate a system suspend.
#[derive(Debug, Default)]
pub(crate) struct AdjustableClock {
    ahead_nanos: AtomicU64,
    wall_ahead_nanos: AtomicU64,
}

impl AdjustableClock {
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Advances both the boot-time clock and the wall clock.
    pub(crate) fn advance(&self, by: Duration) {
        let nanos = u64::try_from(by.as_nanos()).unwrap();
        self.ahead_nanos.fetch_add(nanos, Ordering::SeqCst);
        self.advance_wall(by);
    }

    /// Advances only the wall clock.
    pub(crate) fn advance_wall(&self, by: Duration) {
        let nanos = u64::try_from(by.as_nanos()).unwrap();
        self.wall_ahead_nanos.fetch_add(nanos, Ordering::SeqCst);
    }
}

impl Clock for AdjustableClock {
    fn boottime(&self) -> Boottime {
        SystemClock.boottime() + Duration::from_nanos(self.ahead_nanos.load(Ordering::SeqCst))
    }

    fn wall_nanos(&self) -> u64 {
        SystemClock.wall_nanos() + self.wall_ahead_nanos.load(Ordering::SeqCst)
    }

    /// Returns the system alarm, which does not fire early when this clock is advanced.
    fn alarm(&self) -> io::Result<Box<dyn Alarm>> {
        SystemClock.alarm()
    }
}
