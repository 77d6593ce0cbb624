//! An in-process server on a dedicated thread, and clients that exchange raw messages with it.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use lockkeeper_node::{Environment, Member, Start, Timers};
use lockkeeper_server::{Server, ServerConfig, StartError};
use lockkeeper_test_support::ports::free_addresses;
pub(crate) use lockkeeper_test_support::wait::{TIMEOUT, eventually};
use lockkeeper_wire::native::{
    self as wire, Acquire, Frames, OpenSession, REQUEST_BYTES_MAX, Release, Request, Response,
    SessionState, request::Body as RequestBody, response::Body,
};
use tempfile::TempDir;
use tokio::sync::oneshot;

/// A TTL long enough that sessions without heartbeats do not expire during a test.
pub(crate) const LONG_TTL_MS: u32 = 600_000;

pub(crate) const SECRET: [u8; 16] = *b"sixteen letters!";

/// A running server, which stops on drop.
pub(crate) struct Running {
    pub(crate) address: SocketAddr,
    /// The address of the ZooKeeper listener, if enabled.
    pub(crate) zookeeper: Option<SocketAddr>,
    /// The address of the ZooKeeper TLS listener, if enabled.
    pub(crate) zookeeper_tls: Option<SocketAddr>,
    /// The address of the Consul listener, if enabled.
    pub(crate) consul: Option<SocketAddr>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
    data_dir: Option<TempDir>,
}

impl Running {
    pub(crate) fn start() -> Self {
        Self::start_with(|_| {})
    }

    /// Starts a server after applying `change` to the default configuration.
    pub(crate) fn start_with(change: impl FnOnce(&mut ServerConfig)) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), change)
    }

    pub(crate) fn start_in(data_dir: TempDir, change: impl FnOnce(&mut ServerConfig)) -> Self {
        let mut config = ServerConfig::loopback(1, data_dir.path().to_owned());
        config.node.free_space_bytes_min = 0;
        // The test clients do not retry. The timers also determine how long a node waits for its
        // disk before it reports an unknown outcome: 10 s with WAN timers, 1 s by default.
        config.node.timers = Timers::WAN;
        change(&mut config);
        let (started, has_started) = mpsc::channel();
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            runtime().block_on(async {
                let server = Server::start(config, Environment::system()).await.unwrap();
                let zookeeper = (
                    server.address_of("zookeeper_listen"),
                    server.address_of("zookeeper_tls_listen"),
                );
                let consul = server.address_of("consul_listen");
                started.send((server.tcp_address(), zookeeper, consul)).unwrap();
                let _ = stopped.await;
                server.stop().await;
            });
        });
        let (address, (zookeeper, zookeeper_tls), consul) =
            has_started.recv_timeout(TIMEOUT).expect("the server starts");
        Self {
            zookeeper,
            zookeeper_tls,
            consul,
            address: address.unwrap_or_else(|| ([127, 0, 0, 1], 0).into()),
            stop: Some(stop),
            thread: Some(thread),
            data_dir: Some(data_dir),
        }
    }

    /// Stops gracefully, and returns the data directory.
    pub(crate) fn stop(mut self) -> TempDir {
        self.end();
        self.data_dir.take().unwrap()
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.data_dir.as_ref().unwrap().path()
    }

    pub(crate) fn connect(&self) -> Client {
        Client::new(self.connect_raw())
    }

    pub(crate) fn connect_raw(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        stream
    }

    /// Asserts that a new client can still acquire and release a lock.
    pub(crate) fn assert_serves(&self) {
        let mut client = self.connect();
        client.open(fresh_id());
        let token = client.acquire(2, "somebody-else");
        client.request(3, RequestBody::Release(Release { acquire: 2 }));
        let released = client.response(3);
        assert_eq!(released, Body::Released(wire::Released { token, remaining: 0 }));
    }

    fn end(&mut self) {
        if let Some(stop) = self.stop.take() {
            let _ = stop.send(());
        }
        if let Some(thread) = self.thread.take() {
            let result = thread.join();
            assert!(result.is_ok() || std::thread::panicking(), "the server panicked");
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.end();
    }
}

/// The members of a test cluster, which use a loopback address of their own. Their ports must be
/// chosen before they start. On a shared address, another test could take one of those ports in the
/// meantime.
pub(crate) struct Members(Vec<Member>);

impl Members {
    pub(crate) fn three() -> Self {
        let addresses: [String; 3] = free_addresses();
        let members = (1..).zip(addresses).map(|(id, peer_address)| Member { id, peer_address });
        Self(members.collect())
    }

    /// Starts the member `id` after applying `change` to the default configuration.
    pub(crate) fn start(&self, id: u64, change: impl FnOnce(&mut ServerConfig)) -> Running {
        self.start_in(tempfile::tempdir().unwrap(), id, change)
    }

    /// Starts the member `id` with the data of an earlier run.
    pub(crate) fn start_in(
        &self,
        data_dir: TempDir,
        id: u64,
        change: impl FnOnce(&mut ServerConfig),
    ) -> Running {
        let member = self.0.iter().find(|member| member.id == id).unwrap();
        Running::start_in(data_dir, |config| {
            config.node.id = id;
            config.node.listen_peer = Some(member.peer_address.clone());
            config.node.start = Start::Together(self.0.clone());
            // These timers keep elections short but rarely trigger one on a busy machine.
            config.node.timers = Timers {
                heartbeat: Duration::from_millis(100),
                election_min: Duration::from_millis(500),
                election_max: Duration::from_secs(1),
            };
            change(config);
        })
    }
}

/// Starts a server that is expected to fail, and returns the error.
pub(crate) fn start_error(config: ServerConfig) -> StartError {
    runtime().block_on(async { Server::start(config, Environment::system()).await }).unwrap_err()
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

pub(crate) fn fresh_id() -> u64 {
    use std::sync::atomic::{AtomicU64, Ordering};
    static NEXT: AtomicU64 = AtomicU64::new(1_000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// A raw native protocol client, with no retries or heartbeats.
pub(crate) struct Client<S = TcpStream> {
    pub(crate) stream: S,
    frames: Frames<Response>,
    is_handshake_done: bool,
}

impl<S: Read + Write> Client<S> {
    /// Sends the handshake without waiting for the response.
    pub(crate) fn new(mut stream: S) -> Self {
        let mut handshake = BytesMut::new();
        wire::greet(&mut handshake);
        stream.write_all(&handshake).unwrap();
        Self::after_handshake(stream)
    }

    /// Wraps a connection on which the handshake has already been sent.
    pub(crate) fn after_handshake(stream: S) -> Self {
        Self { stream, frames: Frames::of_responses(BytesMut::new()), is_handshake_done: false }
    }

    pub(crate) fn request(&mut self, id: u64, body: RequestBody) {
        self.send(&Request { id, floor: 1, body: Some(body) });
    }

    pub(crate) fn send(&mut self, request: &Request) {
        let mut bytes = BytesMut::new();
        wire::encode(request, REQUEST_BYTES_MAX, &mut bytes).unwrap();
        self.stream.write_all(&bytes).unwrap();
    }

    /// Returns the next message, or `None` if the server has closed the connection.
    pub(crate) fn receive(&mut self) -> Option<Response> {
        loop {
            if !self.is_handshake_done {
                let version = wire::take_greeting(self.frames.input()).unwrap();
                self.is_handshake_done =
                    version.inspect(|v| assert_eq!(*v, wire::VERSION)).is_some();
            }
            if self.is_handshake_done
                && let Some(response) = self.frames.next_message().unwrap()
            {
                return Some(response);
            }
            let mut bytes = [0; 16 << 10];
            match self.stream.read(&mut bytes) {
                Ok(0) => return None,
                Ok(read) => self.frames.input().put_slice(&bytes[..read]),
                // Closing a connection with unread input causes a reset.
                Err(error) if error.kind() == ErrorKind::ConnectionReset => return None,
                // A read with a timeout is interrupted when the process is suspended and resumed.
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => panic!("cannot read a response: {error}"),
            }
        }
    }

    /// Returns the response to request `id`, which must be the next message.
    #[track_caller]
    pub(crate) fn response(&mut self, id: u64) -> Body {
        let response = self.receive().expect("the connection is open");
        assert_eq!(response.id, id, "{response:?}");
        response.body.expect("a body")
    }

    /// Sends a request, and retries it with the same sequence number while the cluster is
    /// unavailable. That can happen during a leader change or a disk stall.
    pub(crate) fn call_with_retry(&mut self, id: u64, body: &RequestBody) -> Body {
        let mut served = None;
        eventually("the server is available", || {
            self.request(id, body.clone());
            served = Some(self.response(id)).filter(|body| !matches!(body, Body::Unavailable(_)));
            served.is_some()
        });
        served.expect("the request was served")
    }

    /// Returns the rejection of request `id`, which must be the next message.
    #[track_caller]
    pub(crate) fn rejection(&mut self, id: u64) -> wire::Refused {
        match self.response(id) {
            Body::Refused(refused) => refused,
            other => panic!("expected a rejection: {other:?}"),
        }
    }

    /// Returns the text of the `Goodbye` message, which must be the last message.
    #[track_caller]
    pub(crate) fn goodbye(&mut self) -> String {
        let Body::Goodbye(goodbye) = self.response(0) else { panic!("no goodbye") };
        assert_eq!(self.receive(), None);
        goodbye.message
    }

    #[track_caller]
    pub(crate) fn open(&mut self, session: u64) -> SessionState {
        self.request(1, open(session, LONG_TTL_MS));
        self.session_state(1)
    }

    #[track_caller]
    pub(crate) fn session_state(&mut self, id: u64) -> SessionState {
        match self.response(id) {
            Body::SessionState(state) => state,
            other => panic!("no session: {other:?}"),
        }
    }

    /// Acquires a free lock.
    #[track_caller]
    pub(crate) fn acquire(&mut self, id: u64, lock: &str) -> u64 {
        self.request(id, acquire(lock));
        match self.response(id) {
            Body::Granted(granted) => granted.token,
            other => panic!("{lock} isn't free: {other:?}"),
        }
    }
}

pub(crate) fn open(session: u64, ttl_ms: u32) -> RequestBody {
    let secret = SECRET.to_vec();
    RequestBody::OpenSession(OpenSession { session, secret, ttl_ms, ..Default::default() })
}

pub(crate) fn resume(session: u64, secret: &[u8]) -> RequestBody {
    RequestBody::ResumeSession(wire::ResumeSession { session, secret: secret.to_vec() })
}

/// Builds an acquire request that waits if the lock is held.
pub(crate) fn acquire(lock: &str) -> RequestBody {
    RequestBody::Acquire(Acquire { lock: lock.to_owned(), wait: true, ..Acquire::default() })
}

/// Sends an HTTP request on a new connection, and returns the response.
pub(crate) fn http(server: &Running, request: &str) -> String {
    let mut stream = server.connect_raw();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}
