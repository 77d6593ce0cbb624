//! A connection to one listener, and frames on it.

use std::io;

use bytes::BytesMut;
use lockkeeper_wire::native::{self, Frames, Request, Response, request, response};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::embedded;
use crate::error::Error;
use crate::network::Connection;
use crate::servers::{Kind, Server, connect_noting_distance};
use crate::settings::Settings;
use crate::tls::{self, Unproved};
use crate::url::Endpoint;

/// Room made for each read: many small replies, or most of a large one.
const READ_BYTES: usize = 64 << 10;

/// Bytes of one text in a request: room for any that a server would take, and little enough that
/// the request fits into a frame.
const TEXT_BYTES_MAX: usize = 16 << 10;

/// The number of the request that shows the token: it is answered before any other.
const LOGIN: u64 = 1;

/// The number of the question that goes with the greeting.
pub(crate) const FIRST_QUESTION: u64 = 2;

/// What a client sends before it has heard the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Greeting {
    /// The greeting, and its token.
    Alone,
    /// Also the question for the server's cluster, if there are several servers: it then costs no
    /// round trip of its own.
    AsksForCluster,
}

/// Sends what is in `output`, as far as the connection takes it. Cancel-safe: what was taken is no
/// longer in `output`, and `is_flushed` says whether the connection may still keep some of it, as
/// TLS does.
///
/// # Errors
///
/// The connection broke.
pub(crate) async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    output: &mut BytesMut,
    is_flushed: &mut bool,
) -> io::Result<()> {
    if !output.is_empty() {
        if writer.write_buf(output).await? == 0 {
            return Err(io::Error::other("the server closed the connection"));
        }
        *is_flushed = false;
    }
    if output.is_empty() {
        writer.flush().await?;
        *is_flushed = true;
    }
    Ok(())
}

/// A connection on which the protocol is spoken.
pub(crate) type Socket = Connection;

impl Socket {
    /// Connects to one address until then; starts the embedded node if that is what lacks. `far` is
    /// notified if the address is in another data centre.
    ///
    /// # Errors
    ///
    /// What went wrong, for people.
    pub(crate) async fn dial(
        settings: &Settings,
        server: &Server,
        until: Instant,
        far: &Notify,
    ) -> Result<Self, (Kind, String)> {
        let silent = |why| (Kind::Silent, why);
        let first = Self::connect(settings, server, until, far).await;
        match (first, &settings.starter) {
            (Err(_), Some(starter)) if settings.target.is_embedded => {
                starter.start().await.map_err(silent)?;
                let until = Instant::now() + settings.dial_limit();
                Self::connect(settings, server, until, far).await
            }
            (Err((_, why)), None) if settings.target.is_embedded => Err(silent(format!(
                "{why} (the embedded node isn't running; the program `lockkeeper` starts it)"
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
        let silent = |error: io::Error| (Kind::Silent, error.to_string());
        let attempt = async {
            match &server.address {
                Endpoint::Tcp(address, port) => {
                    let connecting = settings.network.connect(address, *port);
                    let connected = connect_noting_distance(connecting, far).await;
                    let connected = connected.map_err(|error| match error.kind() {
                        io::ErrorKind::InvalidInput => (Kind::Unproved, error.to_string()),
                        _ => silent(error),
                    })?;
                    match (&settings.target.now().credentials, &server.endpoint) {
                        (Some(credentials), Endpoint::Tcp(host, _)) => {
                            let secured = tls::secure(credentials, host, connected).await;
                            secured.map_err(|Unproved { reason, is_final }| {
                                (if is_final { Kind::Unproved } else { Kind::Silent }, reason)
                            })
                        }
                        _ => Ok(connected),
                    }
                }
                Endpoint::Unix(path) => {
                    if settings.target.is_embedded {
                        embedded::check_owner(path).map_err(|why| (Kind::Silent, why))?;
                    }
                    let stream = UnixStream::connect(path).await.map_err(silent)?;
                    let (reader, writer) = stream.into_split();
                    Ok(Self { reader: Box::new(reader), writer: Box::new(writer) })
                }
            }
        };
        match timeout_at(until, attempt).await {
            Ok(done) => done,
            Err(_) => {
                let why = format!("no answer within {} ms", begun.elapsed().as_millis());
                Err((Kind::Silent, why))
            }
        }
    }

    /// Says which protocol this is and shows the token, and hears whether the other side speaks it
    /// and knows the client.
    ///
    /// # Errors
    ///
    /// The connection broke, or another program answers; for people.
    pub(crate) async fn exchange_greetings(
        &mut self,
        input: &mut Input,
        token: Option<String>,
        asks_for_cluster: bool,
    ) -> Result<(), (Kind, String)> {
        let broken = |error: io::Error| (Kind::Silent, error.to_string());
        let mut greeting = BytesMut::new();
        native::greet(&mut greeting);
        let shows_token = token.is_some();
        if let Some(token) = token {
            let body = request::Body::Authenticate(native::Authenticate { token });
            let request = Request { id: LOGIN, floor: 0, body: Some(body) };
            try_write_frame(&request, &mut greeting)
                .map_err(|error| (Kind::Unproved, error.to_string()))?;
        }
        if asks_for_cluster {
            let body = Some(request::Body::ClusterStatus(native::ClusterStatus {}));
            write_frame(&Request { id: FIRST_QUESTION, floor: 0, body }, &mut greeting);
        }
        self.writer.write_all(&greeting).await.map_err(broken)?;
        self.writer.flush().await.map_err(broken)?;
        while !input.is_greeted().map_err(|why| (Kind::Stranger, why))? {
            if self.reader.read_buf(input.room()).await.map_err(broken)? == 0 {
                let why = "it closed the connection before its greeting";
                return Err((Kind::Silent, why.to_owned()));
            }
        }
        if shows_token { self.log_in(input).await } else { Ok(()) }
    }

    /// Waits for the answer to the token.
    async fn log_in(&mut self, input: &mut Input) -> Result<(), (Kind, String)> {
        loop {
            match input.next_response().map_err(|why| (Kind::Stranger, why))?.map(|it| it.body) {
                Some(Some(response::Body::Done(_))) => return Ok(()),
                Some(Some(response::Body::Refused(no))) => return Err((Kind::Denied, no.message)),
                Some(Some(response::Body::Unavailable(why))) => {
                    return Err((Kind::Silent, why.message));
                }
                Some(Some(response::Body::Goodbye(why))) => {
                    return Err((Kind::Silent, why.message));
                }
                // Nothing else is said before a session is asked for.
                Some(_) => {}
                None => {
                    let read = self.reader.read_buf(input.room()).await;
                    if read.map_err(|error| (Kind::Silent, error.to_string()))? == 0 {
                        let why = "it closed the connection before it knew the client";
                        return Err((Kind::Silent, why.to_owned()));
                    }
                }
            }
        }
    }
}

/// Appends a request as one frame, if it isn't too long for one.
///
/// # Errors
///
/// [`Error::Config`], with the length.
pub(crate) fn try_write_frame(request: &Request, out: &mut BytesMut) -> Result<(), Error> {
    native::encode(request, native::REQUEST_BYTES_MAX, out)
        .map_err(|error| Error::Config(format!("the request is too long: {error}")))
}

/// Appends a request as one frame. Its texts have passed [`check_length`].
pub(crate) fn write_frame(request: &Request, out: &mut BytesMut) {
    if let Err(error) = try_write_frame(request, out) {
        // Sending the others is better than giving up all of them.
        tracing::error!(%error, id = request.id, "a request can't be sent");
    }
}

/// Whether text given by the caller fits into a request; what the servers refuse is less than this.
pub(crate) fn check_length(what: &str, bytes: usize) -> Result<(), Error> {
    if bytes <= TEXT_BYTES_MAX {
        return Ok(());
    }
    Err(Error::Config(format!("{what} has {bytes} bytes; at most {TEXT_BYTES_MAX} can be sent")))
}

/// What a server says first on the port for its peers.
const PEERS_MAGIC: &[u8] = b"LKPEER";

/// What was read and not yet decoded: the server's greeting, then responses.
pub(crate) struct Input {
    frames: Frames<Response>,
    is_greeted: bool,
}

impl Input {
    pub(crate) fn new() -> Self {
        Self { frames: Frames::of_responses(BytesMut::new()), is_greeted: false }
    }

    /// The buffer to read into, with room in it.
    pub(crate) fn room(&mut self) -> &mut BytesMut {
        let input = self.frames.input();
        input.reserve(READ_BYTES);
        input
    }

    /// Whether the server has said that it speaks this protocol.
    ///
    /// # Errors
    ///
    /// It doesn't, or another version; for people.
    pub(crate) fn is_greeted(&mut self) -> Result<bool, String> {
        if self.is_greeted {
            return Ok(true);
        }
        if self.frames.input().starts_with(PEERS_MAGIC) {
            let why = "that is a port for other servers (--listen-peer); clients have another one, \
                       2379 unless --listen says otherwise";
            return Err(why.to_owned());
        }
        match native::take_greeting(self.frames.input()).map_err(|error| error.to_string())? {
            None => {}
            Some(native::VERSION) => self.is_greeted = true,
            Some(version) => {
                let ours = native::VERSION;
                return Err(format!("it speaks version {version}, this client version {ours}"));
            }
        }
        Ok(self.is_greeted)
    }

    /// The next complete response.
    ///
    /// # Errors
    ///
    /// What is wrong with the bytes, for people. The connection is of no use then.
    pub(crate) fn next_response(&mut self) -> Result<Option<Response>, String> {
        if !self.is_greeted()? {
            return Ok(None);
        }
        self.frames.next_message().map_err(|error| error.to_string())
    }
}
