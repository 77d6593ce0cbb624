//! Listeners for TCP and Unix sockets. This module also detects a connection's protocol from its
//! first bytes.

use std::cell::RefCell;
use std::fmt;
use std::future::poll_fn;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use super::limits::{CLOSE_TIMEOUT, LISTEN_BACKLOG, READ_BYTES};

/// A listening socket.
#[derive(Debug)]
pub(crate) enum Listener {
    /// A TCP socket.
    Tcp(TcpListener),
    /// A Unix socket. Any user with permission to open the socket file can connect.
    Unix(UnixListener, SocketFile),
}

/// The file of a Unix socket that this process created.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    /// The file's device and inode, used to detect that another server has replaced it.
    id: (u64, u64),
}

/// An accepted connection over any transport.
pub(crate) enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Listener {
    pub(crate) async fn tcp(address: &str) -> io::Result<Self> {
        let mut last = None;
        for address in lookup_host(address).await? {
            match listen(address) {
                Ok(listener) => return Ok(Self::Tcp(listener)),
                Err(error) => last = Some(error),
            }
        }
        Err(last.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()))
    }

    /// Binds every address that `address` resolves to. If IPv6 is available, `localhost` resolves
    /// to two addresses. As in ZooKeeper, binding 0.0.0.0 also listens on IPv6. Only the first bind
    /// must succeed.
    pub(crate) async fn tcp_all_addresses(address: &str) -> io::Result<Vec<Self>> {
        let first = Self::tcp(address).await?;
        let Some(bound) = first.tcp_address() else { return Ok(vec![first]) };
        let known: Vec<SocketAddr> = lookup_host(address).await?.collect();
        // A machine without IPv6 may still resolve a name to such addresses.
        let others = other_addresses(bound, &known).into_iter();
        let others = others.filter_map(|other| listen_ipv6_only(other).ok());
        let others: Vec<Self> = others.map(Self::Tcp).collect();
        Ok([first].into_iter().chain(others).collect())
    }

    /// Binds a Unix socket, whose file is removed on drop.
    pub(crate) fn unix(path: &Path) -> io::Result<Self> {
        let listener = bind_unix(path)?;
        let id = file_id(path)?;
        Ok(Self::Unix(listener, SocketFile { path: path.to_owned(), id }))
    }

    /// Accepts a connection. The remote address is `None` for a Unix socket.
    pub(crate) async fn accept(&self) -> io::Result<(Stream, Option<SocketAddr>)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, address) = listener.accept().await?;
                Ok((Stream::Tcp(stream), Some(address)))
            }
            Self::Unix(listener, _) => Ok((Stream::Unix(listener.accept().await?.0), None)),
        }
    }

    /// Returns the bound TCP address, including the OS-assigned port if port 0 was requested.
    pub(crate) fn tcp_address(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr().ok(),
            Self::Unix(..) => None,
        }
    }
}

/// Returns the addresses to bind in addition to `bound`. `known` contains all resolved addresses.
fn other_addresses(bound: SocketAddr, known: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut others: Vec<IpAddr> = known.iter().map(SocketAddr::ip).collect();
    if bound.ip() == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
        others.push(IpAddr::V6(Ipv6Addr::UNSPECIFIED));
    }
    others.sort_unstable();
    others.dedup();
    others.retain(|other| *other != bound.ip());
    others.into_iter().map(|other| SocketAddr::new(other, bound.port())).collect()
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    listen_on(socket, address)
}

/// Binds an IPv6-only socket, because the IPv4 port is already bound.
fn listen_ipv6_only(address: SocketAddr) -> io::Result<TcpListener> {
    if address.is_ipv4() {
        return listen(address);
    }
    let socket = TcpSocket::new_v6()?;
    sockopt::set_ipv6_v6only(&socket, true)?;
    listen_on(socket, address)
}

fn listen_on(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpListener> {
    // After a restart, old connections may still occupy the port.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

impl Drop for Listener {
    /// Removes the socket file, so that clients see immediately that no server is running. The
    /// listener is still open at this point, so its inode cannot have been reused.
    fn drop(&mut self) {
        if let Self::Unix(_, SocketFile { path, id }) = self
            && file_id(path).is_ok_and(|found| found == *id)
        {
            let _ = std::fs::remove_file(path);
        }
    }
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(listener) => match listener.local_addr() {
                Ok(address) => address.fmt(f),
                Err(error) => error.fmt(f),
            },
            Self::Unix(_, file) => write!(f, "unix:{}", file.path.display()),
        }
    }
}

/// Binds a Unix socket, replacing a stale socket file.
///
/// # Errors
///
/// Any other file at `path` is left untouched and causes an error.
pub fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    match UnixListener::bind(path) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            remove_dead_socket(path)?;
            UnixListener::bind(path)
        }
        bound => bound,
    }
}

/// Removes a socket file that no process listens on. The file type is checked first, because
/// connecting to a regular file fails with the same error.
fn remove_dead_socket(path: &Path) -> io::Result<()> {
    if !std::fs::symlink_metadata(path)?.file_type().is_socket() {
        let reason = "the path exists and is not a socket, so it was not replaced";
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
    }
    match std::os::unix::net::UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path)
        }
        _ => Err(io::ErrorKind::AddrInUse.into()),
    }
}

/// Returns the device and inode numbers of the file at `path`.
fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    let found = std::fs::symlink_metadata(path)?;
    Ok((found.dev(), found.ino()))
}

impl Stream {
    /// Sets the options of a TCP socket.
    pub(crate) fn set_options(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => set_options(stream),
            Self::Unix(_) => Ok(()),
            Self::Tls(stream) => set_options(stream.get_ref().0),
        }
    }

    /// Writes as much of a final message as fits in the socket buffer, and closes the connection.
    pub(crate) fn write_last(self, message: &[u8]) {
        // A short message fits in a new socket's buffer.
        let _ = match self {
            Self::Tcp(stream) => stream.into_std().and_then(|mut stream| stream.write(message)),
            Self::Unix(stream) => stream.into_std().and_then(|mut stream| stream.write(message)),
            // After a TLS handshake, the front end is responsible for closing the connection.
            Self::Tls(_) => Ok(0),
        };
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Unix(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Unix(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(context),
            Self::Unix(stream) => Pin::new(stream).poll_flush(context),
            Self::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

/// Disables Nagle's algorithm, and enables keep-alives that notice a dead peer within a minute.
pub(crate) fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    #[cfg(target_os = "linux")]
    {
        use std::time::Duration;
        sockopt::set_tcp_keepidle(stream, Duration::from_secs(30))?;
        sockopt::set_tcp_keepintvl(stream, Duration::from_secs(10))?;
        sockopt::set_tcp_keepcnt(stream, 3)?;
    }
    Ok(())
}

/// The protocol that a connection's first bytes belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstBytes {
    /// HTTP/1.
    Http,
    /// HTTP/2 with prior knowledge, as gRPC clients use it.
    Http2,
    /// Any other protocol, which the listener's front end handles.
    Other,
}

/// Detects from a connection's first bytes whether it uses HTTP. Returns `None` if more bytes are
/// needed.
pub(crate) fn detect(first_bytes: &[u8]) -> Option<FirstBytes> {
    const METHODS: [&[u8]; 9] = [
        b"GET ",
        b"HEAD ",
        b"POST ",
        b"PUT ",
        b"DELETE ",
        b"OPTIONS ",
        b"PATCH ",
        b"TRACE ",
        b"CONNECT ",
    ];
    const HTTP2: &[u8] = b"PRI * HTTP/2.0";

    let begins = |start: &[u8]| first_bytes.starts_with(start);
    let may_become = |start: &[u8]| start.starts_with(first_bytes);
    if begins(HTTP2) {
        Some(FirstBytes::Http2)
    } else if METHODS.into_iter().any(begins) {
        Some(FirstBytes::Http)
    } else if may_become(HTTP2) || METHODS.into_iter().any(may_become) {
        None
    } else {
        Some(FirstBytes::Other)
    }
}

/// Appends up to [`READ_BYTES`] of available data to `input`. Returns 0 at the end of the stream.
///
/// The read uses a thread-local buffer, so idle connections need no buffer.
pub(crate) async fn read_some(
    reader: &mut (impl AsyncRead + Unpin),
    input: &mut BytesMut,
) -> io::Result<usize> {
    thread_local! {
        static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into());
    }
    poll_fn(|context| {
        BUFFER.with_borrow_mut(|buffer| {
            let mut buffer = ReadBuf::new(buffer);
            ready!(Pin::new(&mut *reader).poll_read(context, &mut buffer))?;
            input.extend_from_slice(buffer.filled());
            Ok(buffer.filled().len()).into()
        })
    })
    .await
}

/// Discards input until the client closes the connection. Closing a socket with unread input would
/// reset the connection, and the client could lose the final response.
pub(crate) async fn linger(reader: &mut (impl AsyncRead + Unpin)) {
    let mut ignored = BytesMut::new();
    let drain = async {
        while read_some(reader, &mut ignored).await.is_ok_and(|read| read > 0) {
            ignored.clear();
        }
    };
    let _ = timeout(CLOSE_TIMEOUT, drain).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_on_a_host_name_or_wildcard_address_also_binds_ipv6() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let other_addresses = |bound: &str, known: &[&str]| {
            let known: Vec<_> = known.iter().map(|known| address(known)).collect();
            other_addresses(address(bound), &known)
        };
        let localhost = ["127.0.0.1:0", "[::1]:0", "127.0.0.1:0"];
        assert_eq!(other_addresses("127.0.0.1:2181", &localhost), [address("[::1]:2181")]);
        assert_eq!(other_addresses("0.0.0.0:2181", &["0.0.0.0:2181"]), [address("[::]:2181")]);
        assert!(other_addresses("10.0.0.1:2181", &["10.0.0.1:2181"]).is_empty());
        assert!(
            other_addresses("[::]:2181", &["[::]:2181"]).is_empty(),
            "[::] already covers IPv4 and IPv6"
        );
    }

    /// This test never calls `accept`, so a connection attempt would hang if the backlog
    /// overflowed.
    #[tokio::test]
    async fn listen_backlog_holds_hundreds_of_connections() {
        const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

        let listener = Listener::tcp("localhost:0").await.unwrap();
        let address = listener.tcp_address().unwrap();
        let waiting: Vec<_> = (0..500)
            .map(|_| std::net::TcpStream::connect_timeout(&address, TEST_TIMEOUT).unwrap())
            .collect();
        assert_eq!(waiting.len(), 500);
    }

    #[test]
    fn protocol_is_detected_from_the_first_bytes() {
        let table: [(&[u8], Option<FirstBytes>); 10] = [
            (b"", None),
            (b"\x89", Some(FirstBytes::Other)),
            (b"\x89LOCKKPR\0\0\0\x01", Some(FirstBytes::Other)),
            (b"G", None),
            (b"GET /livez", Some(FirstBytes::Http)),
            (b"P", None),
            (b"POST /", Some(FirstBytes::Http)),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", Some(FirstBytes::Http2)),
            (b"GEX", Some(FirstBytes::Other)),
            (b"\x16\x03\x01", Some(FirstBytes::Other)),
        ];
        for (bytes, expected) in table {
            assert_eq!(detect(bytes), expected, "{}", bytes.escape_ascii());
        }
    }
}
