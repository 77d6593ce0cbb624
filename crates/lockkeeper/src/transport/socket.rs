//! Connection setup, the protocol handshake and framing.

use std::io;

use bytes::BytesMut;
use lockkeeper_wire::native::{
    self, Frames, Request, Response, TLS_REQUIRED_HINT, refused, request, response,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::embedded;
use crate::error::Error;
use crate::network::Connection;
use crate::settings::Settings;
use crate::transport::servers::{Kind, Server, connect_noting_distance};
use crate::transport::tls::{self, Unproved};
use crate::transport::url::Endpoint;

/// The buffer space that is reserved for each read. It is enough for many small responses, or for
/// most of a large one.
const READ_BYTES: usize = 64 << 10;

/// The maximum size of a string in a request. It exceeds the servers' own limits, but keeps the
/// request within one frame.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// The ID of the authentication request, which the server processes first.
const LOGIN: u64 = 1;

/// The ID of the cluster status query that can accompany the handshake.
pub(crate) const CLUSTER_QUERY_ID: u64 = 3;

const OPENING_QUERY_ID: u64 = 2;

/// The ID of a query that accompanies the handshake, but does not delay it.
pub(crate) const EARLY_QUERY_ID: u64 = u64::MAX;

/// The requests that accompany a handshake.
pub(crate) struct Greeting {
    pub(crate) token: Option<String>,
    pub(crate) asks_opening: bool,
    pub(crate) asks_cluster: bool,
    pub(crate) early_query: Option<request::Body>,
}

/// What a server has reported in its handshake.
#[derive(Default)]
pub(crate) struct Welcome {
    /// It is missing unless the cluster can open a session with its first request.
    pub(crate) opening: Option<native::Opening>,
    /// It is missing if the client has no access rule.
    pub(crate) status: Option<Box<native::Cluster>>,
}

/// A connection that carries the native protocol.
pub(crate) type Socket = Connection;

impl Socket {
    /// Connects to one address before the deadline `until`, starting the embedded node if
    /// necessary. Notifies `far` if the address appears to be in another data centre.
    ///
    /// # Errors
    ///
    /// Returns the failure kind and a human-readable message.
    pub(crate) async fn dial(
        settings: &Settings,
        server: &Server,
        until: Instant,
        far: &Notify,
    ) -> Result<Self, (Kind, String)> {
        let unreachable = |why| (Kind::Unreachable, why);
        let first = Self::connect(settings, server, until, far).await;
        match (first, &settings.starter) {
            (Err(_), Some(starter)) if settings.target.is_embedded => {
                starter.start().await.map_err(unreachable)?;
                let until = Instant::now() + settings.dial_limit();
                Self::connect(settings, server, until, far).await
            }
            (Err((_, why)), None) if settings.target.is_embedded => Err(unreachable(format!(
                "{why} (the embedded server is not running; the `lockkeeper` command starts it)"
            ))),
            (first, _) => first,
        }
    }

    async fn connect(
        settings: &Settings,
        server: &Server,
        until: Instant,
        far: &Notify,
    ) -> Result<Self, (Kind, String)> {
        let begun = Instant::now();
        let unreachable = |error: io::Error| (Kind::Unreachable, error.to_string());
        let attempt = async {
            match &server.address {
                Endpoint::Tcp(address, port) => {
                    let connecting = settings.network.connect(address, *port);
                    let connected = connect_noting_distance(connecting, far).await;
                    let connected = connected.map_err(|error| match error.kind() {
                        io::ErrorKind::InvalidInput => (Kind::Unverified, error.to_string()),
                        // The system network reports this kind if a firewall blocks the address.
                        io::ErrorKind::PermissionDenied if settings.sessions.is_some() => {
                            (Kind::Denied, error.to_string())
                        }
                        _ => unreachable(error),
                    })?;
                    match (&settings.target.now().credentials, &server.endpoint) {
                        (Some(credentials), Endpoint::Tcp(host, _)) => {
                            let secured = tls::secure(credentials, host, connected).await;
                            secured.map_err(|Unproved { reason, is_final }| {
                                (
                                    if is_final { Kind::Unverified } else { Kind::Unreachable },
                                    reason,
                                )
                            })
                        }
                        _ => Ok(connected),
                    }
                }
                Endpoint::Unix(path) => {
                    if settings.target.is_embedded {
                        embedded::check_owner(path).map_err(|why| (Kind::Unreachable, why))?;
                    }
                    let short = embedded::ShortPath::new(path).map_err(unreachable)?;
                    let stream = UnixStream::connect(&short.path).await.map_err(|error| {
                        if error.kind() != io::ErrorKind::PermissionDenied {
                            return unreachable(error);
                        }
                        // A starting server may not have set the socket's mode yet.
                        let why = "permission denied; connect as root or as the server's user";
                        (Kind::Unreachable, why.to_owned())
                    })?;
                    let (reader, writer) = stream.into_split();
                    Ok(Self { reader: Box::new(reader), writer: Box::new(writer) })
                }
            }
        };
        match timeout_at(until, attempt).await {
            Ok(done) => done,
            Err(_) => {
                let why = format!(
                    "the connection attempt timed out after {} ms",
                    begun.elapsed().as_millis()
                );
                Err((Kind::Unreachable, why))
            }
        }
    }

    /// Performs the protocol handshake, and authenticates if there is an access token.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks, the peer uses another protocol, or authentication fails.
    pub(crate) async fn perform_handshake(
        &mut self,
        input: &mut Input,
        Greeting { token, asks_opening, asks_cluster, early_query }: Greeting,
    ) -> Result<Welcome, (Kind, String)> {
        let broken = |error: io::Error| (Kind::Unreachable, error.to_string());
        let mut handshake = BytesMut::new();
        native::greet(&mut handshake);
        let has_token = token.is_some();
        if let Some(token) = token {
            let body = request::Body::Authenticate(native::Authenticate { token });
            let request = Request { id: LOGIN, floor: 0, body: Some(body) };
            try_write_frame(&request, &mut handshake)
                .map_err(|error| (Kind::Unverified, error.to_string()))?;
        }
        let opening = asks_opening.then_some(request::Body::GetOpening(native::GetOpening {}));
        let cluster = asks_cluster.then(|| request::Body::ClusterStatus(Default::default()));
        let queries = [
            (OPENING_QUERY_ID, opening),
            (CLUSTER_QUERY_ID, cluster),
            (EARLY_QUERY_ID, early_query),
        ];
        for (id, body) in queries.into_iter().filter(|(_, body)| body.is_some()) {
            write_frame(&Request { id, floor: 0, body }, &mut handshake);
        }

        self.writer.write_all(&handshake).await.map_err(broken)?;
        self.writer.flush().await.map_err(broken)?;
        while !input.is_handshake_done().map_err(|why| (Kind::WrongProtocol, why))? {
            if self.reader.read_buf(input.read_buffer()).await.map_err(broken)? == 0 {
                let why = "the server closed the connection during the handshake";
                return Err((Kind::Unreachable, why.to_owned()));
            }
        }
        if has_token {
            if let response::Body::Refused(rejection) = self.response_to(LOGIN, input).await? {
                return Err((Kind::Denied, rejection.message));
            }
        } else if let Some(response::Body::Goodbye(why)) =
            input.peek_response().map_err(|why| (Kind::WrongProtocol, why))?
            // A server that requires TLS sends its rejection together with its handshake.
            && why.message.contains(TLS_REQUIRED_HINT)
        {
            return Err((Kind::Denied, why.message.clone()));
        }

        let mut welcome = Welcome::default();
        if asks_opening
            && let response::Body::Opening(opening) =
                self.response_to(OPENING_QUERY_ID, input).await?
        {
            welcome.opening = Some(opening);
        }
        if asks_cluster {
            welcome.status = match self.response_to(CLUSTER_QUERY_ID, input).await? {
                response::Body::Cluster(status) => Some(Box::new(status)),
                response::Body::Refused(why) if why.code() == refused::Code::NotAllowed => None,
                _ => {
                    return Err((
                        Kind::Unreachable,
                        "the server did not report its cluster".to_owned(),
                    ));
                }
            };
        }
        Ok(welcome)
    }

    /// Waits for the response to a request that was sent with the handshake.
    async fn response_to(
        &mut self,
        id: u64,
        input: &mut Input,
    ) -> Result<response::Body, (Kind, String)> {
        loop {
            let response = input.next_response().map_err(|why| (Kind::WrongProtocol, why))?;
            match response.map(|it| (it.id, it.body)) {
                Some((_, Some(response::Body::Unavailable(why)))) => {
                    return Err((Kind::Unreachable, why.message));
                }
                Some((_, Some(response::Body::Goodbye(why)))) => {
                    return Err((Kind::Unreachable, why.message));
                }
                Some((to, Some(body))) if to == id => return Ok(body),
                // The server sends no other messages before a session is opened.
                Some(_) => {}
                None => {
                    let read = self.reader.read_buf(input.read_buffer()).await;
                    if read.map_err(|error| (Kind::Unreachable, error.to_string()))? == 0 {
                        let why = "the server closed the connection during the handshake";
                        return Err((Kind::Unreachable, why.to_owned()));
                    }
                }
            }
        }
    }
}

/// Encodes a request as one frame.
///
/// # Errors
///
/// [`Error::Config`] if the request exceeds the frame size limit.
pub(crate) fn try_write_frame(request: &Request, out: &mut BytesMut) -> Result<(), Error> {
    native::encode(request, native::REQUEST_BYTES_MAX, out)
        .map_err(|error| Error::Config(format!("the request is too long: {error}")))
}

/// Encodes a request as one frame. Its strings must have passed [`check_length`].
pub(crate) fn write_frame(request: &Request, out: &mut BytesMut) {
    if let Err(error) = try_write_frame(request, out) {
        // Skip this request rather than fail the other requests too.
        tracing::error!(%error, id = request.id, "cannot encode a request; skipping it");
    }
}

/// Checks that a caller-supplied string fits in a request. The servers apply stricter limits.
pub(crate) fn check_length(what: &str, bytes: usize) -> Result<(), Error> {
    if bytes <= TEXT_BYTES_MAX {
        return Ok(());
    }
    Err(Error::Config(format!("{what} has {bytes} bytes; at most {TEXT_BYTES_MAX} can be sent")))
}

/// The first bytes that a server sends on its peer port.
const PEERS_MAGIC: &[u8] = b"LKPEER";

/// Buffers and decodes the server's handshake and responses.
pub(crate) struct Input {
    frames: Frames<Response>,
    is_handshake_done: bool,
    /// A response that was decoded but not consumed.
    peeked: Option<Response>,
    /// The response with [`EARLY_QUERY_ID`], which no other reader of the connection sees.
    pub(crate) early_response: Option<Box<response::Body>>,
}

impl Input {
    pub(crate) fn new() -> Self {
        Self {
            frames: Frames::of_responses(BytesMut::new()),
            is_handshake_done: false,
            peeked: None,
            early_response: None,
        }
    }

    /// Reserves space in the input buffer and returns the buffer.
    pub(crate) fn read_buffer(&mut self) -> &mut BytesMut {
        let input = self.frames.input();
        input.reserve(READ_BYTES);
        input
    }

    /// Returns whether the server's handshake has been received.
    ///
    /// # Errors
    ///
    /// Fails if the peer uses a different protocol or protocol version.
    pub(crate) fn is_handshake_done(&mut self) -> Result<bool, String> {
        if self.is_handshake_done {
            return Ok(true);
        }
        if self.frames.input().starts_with(PEERS_MAGIC) {
            let why = "this is the peer port (--listen-peer); use the client port (--listen, 2379 \
                       by default)";
            return Err(why.to_owned());
        }
        match native::take_greeting(self.frames.input()).map_err(|error| error.to_string())? {
            None => {}
            Some(native::VERSION) => self.is_handshake_done = true,
            Some(version) => {
                let ours = native::VERSION;
                return Err(format!(
                    "the server uses protocol version {version}, but this client \
                     uses version {ours}"
                ));
            }
        }
        Ok(self.is_handshake_done)
    }

    /// Decodes the next response, or returns `None` if it is incomplete.
    ///
    /// # Errors
    ///
    /// Fails if the input is malformed. The connection must then be closed.
    pub(crate) fn next_response(&mut self) -> Result<Option<Response>, String> {
        if !self.is_handshake_done()? {
            return Ok(None);
        }
        if self.peeked.is_some() {
            return Ok(self.peeked.take());
        }
        loop {
            match self.frames.next_message().map_err(|error| error.to_string())? {
                Some(Response { id: EARLY_QUERY_ID, body }) => {
                    self.early_response = body.map(Box::new)
                }
                response => return Ok(response),
            }
        }
    }

    /// Like [`Input::next_response`], but does not consume the response.
    pub(crate) fn peek_response(&mut self) -> Result<Option<&response::Body>, String> {
        self.peeked = self.next_response()?;
        Ok(self.peeked.as_ref().and_then(|response| response.body.as_ref()))
    }
}
