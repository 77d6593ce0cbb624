//! The client's network and RNG interfaces. Simulators provide their own implementations.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};

/// The read and write halves of a connection to a server, over any transport.
pub struct Connection {
    /// The stream of bytes from the server.
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    /// The stream of bytes to the server.
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connection")
    }
}

/// The future returned by [`Network::connect`].
pub type Connecting<'a> = Pin<Box<dyn Future<Output = io::Result<Connection>> + Send + 'a>>;

/// The future returned by [`Network::look_up`].
pub type LookingUp<'a> = Pin<Box<dyn Future<Output = io::Result<Vec<String>>> + Send + 'a>>;

/// Provides name resolution, connections and random numbers to the client.
pub trait Network: Send + Sync + fmt::Debug + 'static {
    /// Resolves a host name. The client treats each address as a separate server. The default
    /// implementation returns the name unchanged.
    fn look_up<'a>(&'a self, host: &'a str, _port: u16) -> LookingUp<'a> {
        Box::pin(async move { Ok(vec![host.to_owned()]) })
    }

    /// Opens a connection. The caller applies a timeout, and drops the future to cancel the
    /// attempt.
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a>;

    /// Returns 64 random bits, for use in IDs, secrets and backoff jitter.
    ///
    /// # Errors
    ///
    /// Fails if the random number generator is unavailable.
    fn random(&self) -> io::Result<u64>;
}

/// The default [`Network`], which uses TCP and the operating system's RNG.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemNetwork;

impl Network for SystemNetwork {
    fn look_up<'a>(&'a self, host: &'a str, port: u16) -> LookingUp<'a> {
        Box::pin(async move {
            if host.parse::<IpAddr>().is_ok() {
                return Ok(vec![host.to_owned()]);
            }
            let mut found = Vec::new();
            for address in lookup_host((host, port)).await? {
                let address = address.ip().to_string();
                if !found.contains(&address) {
                    found.push(address);
                }
            }
            Ok(found)
        })
    }

    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        Box::pin(async move {
            let stream = TcpStream::connect((host, port)).await?;
            // The client already batches requests, so Nagle's algorithm would only add latency.
            stream.set_nodelay(true)?;
            let (reader, writer) = stream.into_split();
            Ok(Connection { reader: Box::new(reader), writer: Box::new(writer) })
        })
    }

    fn random(&self) -> io::Result<u64> {
        getrandom::u64().map_err(io::Error::other)
    }
}

/// Writes as much of `output` as the connection accepts. Cancel-safe: written bytes are removed
/// from `output`, and `is_flushed` tracks whether a layer such as TLS may still buffer them.
///
/// # Errors
///
/// Fails if the connection is broken.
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
