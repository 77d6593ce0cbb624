//! A minimal ZooKeeper client for copying znodes.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use lockkeeper_wire::HostPort;
use lockkeeper_wire::jute::{
    Auth, ConnectRequest, ConnectResponse, ErrorCode, Frames, Hidden, PASSWORD_BYTES, Request,
    decode_reply, encode_request, xids,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::ImportError;

/// ZooKeeper's default client port.
const PORT: u16 = 2181;

/// Timeout for a reply. It is well below the session timeout.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

const SESSION_TIMEOUT_MS: i32 = 40_000;

/// Maximum reply size in bytes, chosen to exceed any ensemble's limit.
const REPLY_BYTES_MAX: usize = 256 << 20;

/// A connection to one server of an ensemble.
pub(super) struct Client {
    address: String,
    /// The prefix that is added to every path. It is empty if the connection string has no chroot.
    chroot: String,
    stream: TcpStream,
    frames: Frames,
}

impl Client {
    /// Connects to the first server in `ensemble` that grants a session, and authenticates with
    /// `credentials`. `ensemble` has the form `HOST:PORT,HOST:PORT/CHROOT`, and each credential has
    /// the form `SCHEME:TEXT`.
    pub(super) async fn open(ensemble: &str, credentials: &[String]) -> Result<Self, ImportError> {
        let (servers, chroot) = match ensemble.find('/') {
            Some(at) => ensemble.split_at(at),
            None => (ensemble, ""),
        };
        let mut reason = io::Error::from(io::ErrorKind::InvalidInput);
        for server in servers.split(',').map(str::trim).filter(|server| !server.is_empty()) {
            let address = with_port(server);
            match timeout(REPLY_TIMEOUT, connect(&address))
                .await
                .unwrap_or_else(|late| Err(late.into()))
            {
                Ok((stream, frames)) => {
                    let chroot = chroot.trim_end_matches('/').to_owned();
                    let mut client = Self { address, chroot, stream, frames };
                    for credentials in credentials {
                        client.authenticate(credentials).await?;
                    }
                    return Ok(client);
                }
                Err(error) => reason = error,
            }
        }
        Err(ImportError::Unreachable { ensemble: ensemble.to_owned(), reason })
    }

    async fn authenticate(&mut self, credentials: &str) -> Result<(), ImportError> {
        let (scheme, text) = credentials.split_once(':').unwrap_or((credentials, ""));
        let credentials = Hidden(Some(text.as_bytes()));
        let auth = Auth { kind: 0, scheme: Some(scheme), credentials };
        match self.call(&[Request::Auth(auth)]).await?.first() {
            Some((ErrorCode::OK, _)) => Ok(()),
            _ => Err(ImportError::Credentials { address: self.address.clone() }),
        }
    }

    /// Returns `path` with the chroot prepended.
    pub(super) fn path(&self, path: &str) -> String {
        match (self.chroot.as_str(), path) {
            ("", path) => path.to_owned(),
            (chroot, "/") => chroot.to_owned(),
            (chroot, path) => format!("{chroot}{path}"),
        }
    }

    /// Sends the requests as one pipelined batch, and returns each reply's error code and frame.
    pub(super) async fn call(
        &mut self,
        requests: &[Request<'_>],
    ) -> Result<Vec<(ErrorCode, Bytes)>, ImportError> {
        let lost =
            |address: &str, reason| ImportError::Lost { address: address.to_owned(), reason };
        let mut packet = BytesMut::new();
        let mut expected = VecDeque::new();
        for (request, number) in requests.iter().zip(1..) {
            let xid = match request {
                Request::Auth(_) => xids::AUTH,
                Request::Ping => xids::PING,
                _ => number,
            };
            encode_request(xid, request, &mut packet)
                .map_err(|error| lost(&self.address, io::Error::other(error)))?;
            expected.push_back(xid);
        }
        let (mut reader, mut writer) = self.stream.split();
        let frames = &mut self.frames;
        let reading = async {
            let mut replies = Vec::with_capacity(requests.len());
            while let Some(xid) = expected.front() {
                let frame = next_frame(&mut reader, frames).await?;
                let (header, _) = decode_reply(&frame).map_err(io::Error::other)?;
                if header.xid == *xid {
                    expected.pop_front();
                    replies.push((header.err, frame));
                }
            }
            Ok(replies)
        };
        // Writes and reads at the same time, because a server stops reading while its replies
        // aren't read.
        let exchange = async { tokio::try_join!(writer.write_all(&packet), reading) };
        let exchanged =
            timeout(REPLY_TIMEOUT, exchange).await.unwrap_or_else(|late| Err(late.into()));
        exchanged.map(|((), replies)| replies).map_err(|reason| lost(&self.address, reason))
    }

    /// Ends the session.
    pub(super) async fn close(mut self) {
        // If this fails, the session expires.
        let _ = self.call(&[Request::CloseSession]).await;
    }
}

fn with_port(server: &str) -> String {
    // An invalid address is reported when the connection fails.
    HostPort::parse_or(server, PORT).map_or_else(|_| server.to_owned(), |it| it.to_string())
}

async fn connect(address: &str) -> io::Result<(TcpStream, Frames)> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let request = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms: SESSION_TIMEOUT_MS,
        session_id: 0,
        password: Hidden(Some(&[0; PASSWORD_BYTES])),
        read_only: Some(false),
    };
    let mut bytes = BytesMut::new();
    request.encode(&mut bytes).map_err(io::Error::other)?;
    stream.write_all(&bytes).await?;
    let mut frames = Frames::new(REPLY_BYTES_MAX);
    let frame = next_frame(&mut stream, &mut frames).await?;
    match ConnectResponse::decode(&frame).map_err(io::Error::other)? {
        ConnectResponse { session_id: 0, .. } => {
            Err(io::Error::other("the server did not grant a session"))
        }
        _ => Ok((stream, frames)),
    }
}

async fn next_frame(
    stream: &mut (impl AsyncRead + Unpin),
    frames: &mut Frames,
) -> io::Result<Bytes> {
    loop {
        if let Some(frame) = frames.next_frame().map_err(io::Error::other)? {
            return Ok(frame);
        }
        if stream.read_buf(frames.input()).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
