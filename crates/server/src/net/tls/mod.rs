//! TLS handshakes and client certificate authentication for listeners.
//!
//! A listener gets its certificates either from the server-wide `tls` setting ([`cluster`]) or from
//! dedicated files ([`listener_files`]).

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use lockkeeper_tls::{ALPN, explain, server_name};
use lockkeeper_wire::HostPort;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

pub(crate) use cluster::{ClusterTls, ClusterTlsSettings, Peers, Setup};
pub(crate) use listener_files::ReloadingFiles;
pub use listener_files::{ClientAuth, TlsError, TlsSettings};
pub(crate) use metrics::CertificateMetrics;
pub(crate) use thread::{Handshakes, TlsThread};

use crate::auth::identity::Identity;

mod cluster;
mod listener_files;
mod metrics;
pub(crate) mod self_signed;
mod thread;

/// The first byte of a TLS connection. No supported plaintext protocol starts with it.
pub(crate) const FIRST_BYTE: u8 = 0x16;

/// Where the certificates of a listener come from.
#[derive(Clone)]
pub(crate) enum Source {
    /// Certificate files dedicated to this listener.
    Listener(Arc<ReloadingFiles>),
    /// The server-wide `tls` setting.
    Cluster(Arc<ClusterTls>, Versions),
    /// A self-signed certificate generated at startup.
    SelfSigned(Arc<rustls::ServerConfig>),
}

/// Where the certificates for connections between servers come from.
pub(crate) enum PeerSource {
    /// The server-wide `tls` setting.
    Cluster(Arc<ClusterTls>),
    /// Certificate files that are used only for peer connections. Each server's certificate must
    /// contain the host name of that server.
    Files(Box<ReloadingFiles>),
    /// A self-signed certificate generated at startup.
    SelfSigned(Peers),
}

impl PeerSource {
    /// Returns the TLS configuration for an outbound connection to `address`, or for an inbound
    /// connection. Returns `None` if peers cannot be distinguished from clients.
    pub(crate) fn now(&self, address: Option<&str>) -> Option<Peers> {
        match self {
            Self::Cluster(tls) => tls.now().peers.clone(),
            Self::SelfSigned(peers) => Some(peers.clone()),
            Self::Files(files) => {
                let host = address.and_then(HostPort::parse).map(|it| it.host);
                let name = host.and_then(|host| host.to_owned().try_into().ok());
                let (accepts, connects) = (Arc::clone(files.now().config()), files.connects()?);
                Some(Peers { accepts, connects, name: name.unwrap_or_else(server_name) })
            }
        }
    }
}

/// Returns the ALPN protocols of a listener that serves gRPC, HTTP and the native protocol.
fn protocols_with_http2() -> Vec<Vec<u8>> {
    vec![ALPN.to_vec(), b"h2".to_vec(), b"http/1.1".to_vec()]
}

/// The TLS versions that a listener supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Versions {
    /// TLS 1.3 only, for native and HTTP clients.
    New,
    /// TLS 1.2 and 1.3, for ZooKeeper and Consul clients.
    Old,
}

/// Performs the TLS handshakes of a listener.
#[derive(Clone)]
pub(crate) struct Acceptor {
    pub(crate) source: Source,
    pub(crate) thread: Arc<TlsThread>,
}

/// An established TLS connection, paired with the result of checking the client's certificate. The
/// result is either the client's identities or an error message to send to the client.
pub(crate) type Accepted = (Box<TlsStream<TcpStream>>, Result<Vec<Identity>, String>);

impl Acceptor {
    /// Performs the TLS handshake with a client. On failure, logs the error and returns `None`.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        address: SocketAddr,
        deadline: Instant,
    ) -> Option<Accepted> {
        let setup = match &self.source {
            Source::Listener(_) | Source::SelfSigned(_) => None,
            Source::Cluster(tls, _) => Some(tls.now()),
        };
        let acceptor = match (&self.source, &setup) {
            (Source::Listener(files), _) => files.now(),
            (Source::SelfSigned(config), _) => Arc::clone(config).into(),
            (Source::Cluster(_, Versions::New), Some(setup)) => Arc::clone(&setup.native).into(),
            (Source::Cluster(..), Some(setup)) => Arc::clone(&setup.zookeeper).into(),
            (Source::Cluster(..), None) => return None,
        };
        let handshaking = self.thread.run_handshake(run_handshake(acceptor, stream));
        let stream = match timeout_at(deadline, handshaking).await {
            Ok(Ok(Ok(stream))) => stream,
            Ok(Ok(Err(error))) => {
                log_failure(address, &error, setup.as_deref());
                return None;
            }
            Ok(Err(_)) => return None,
            Err(_) => {
                tracing::debug!(%address, "TLS handshake timed out");
                return None;
            }
        };
        let shown = stream.get_ref().1.peer_certificates();
        let identities = match &setup {
            Some(setup) => setup.identities(shown),
            None => listener_files::subject_of(shown),
        };
        if let Err(reason) = &identities {
            tracing::info!(%address, reason, "client certificate refused");
        }
        Some((Box::new(stream), identities))
    }
}

async fn run_handshake(
    acceptor: TlsAcceptor,
    stream: TcpStream,
) -> io::Result<TlsStream<TcpStream>> {
    acceptor.accept(stream).await
}

/// Logs a failed handshake. If the client rejected the server certificate, the log line includes
/// the certificate's details to help find the cause.
fn log_failure(address: SocketAddr, error: &io::Error, setup: Option<&Setup>) {
    let reason = explain(error);
    match setup.filter(|_| reason.contains("the local certificate")) {
        Some(setup) => {
            let certificate = setup.own_certificate();
            tracing::warn!(%address, reason, certificate, "TLS handshake failed");
        }
        None => tracing::info!(%address, reason, "TLS handshake failed"),
    }
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Acceptor")
    }
}
