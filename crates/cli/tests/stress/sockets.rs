//! Client behaviour that is common to the protocols, such as not reading or disconnecting abruptly.

use std::io;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::BytesMut;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, TryStreamExt};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::runner::Load;

/// How long a stalled client stays connected. It exceeds the default TTL, so a server that blocks
/// on such a client causes a holder to lose its lock.
pub(crate) const STALL: Duration = Duration::from_millis(2_500);

/// A connection and the bytes to send on it.
pub(crate) type Pending = (TcpStream, BytesMut);

pub(crate) async fn connect(address: &str) -> Result<TcpStream> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Sends the bytes of each connection, and keeps it open for [`STALL`] without reading.
pub(crate) async fn stall(mut connections: Vec<Pending>) {
    // The server may stop reading or close a connection, so the results are ignored.
    let writes = connections.iter_mut().map(|(socket, bytes)| socket.write_all(bytes));
    let _ = tokio::join!(timeout(STALL, join_all(writes)), sleep(STALL));
}

/// Sends a random prefix of each connection's bytes, and closes it without reading.
pub(crate) async fn abandon(load: &Load, connections: Vec<Pending>) {
    let writes = connections.into_iter().map(|(mut socket, bytes)| {
        let length = load.between(1, bytes.len());
        async move { timeout(STALL, socket.write_all(&bytes[..length])).await }
    });
    join_all(writes).await;
}

/// Starts `small` once the server is serving the `large` reads. Fails if it finishes after them.
pub(crate) async fn overtakes(
    small: impl Future<Output = Result<()>>,
    large: impl Iterator<Item = impl Future<Output = Result<()>>>,
) -> Result<()> {
    let mut large: FuturesUnordered<_> = large.collect();
    large.try_next().await?;
    tokio::select! {
        done = small => done?,
        done = (&mut large).try_collect::<()>() => done?,
    }
    ensure!(large.len() > 10, "the small read waited for the large ones");
    large.try_collect().await
}

/// Treats a closed connection as a rejection, which is a valid outcome of an excessive request.
pub(crate) fn allow_disconnect<T>(result: Result<T>) -> Result<()> {
    match result {
        Err(error) if !error.is::<io::Error>() && !error.is::<hyper::Error>() => Err(error),
        _ => Ok(()),
    }
}

/// Returns the error for a connection that the server has closed.
pub(crate) fn closed() -> anyhow::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection").into()
}
