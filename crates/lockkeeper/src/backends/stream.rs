//! TCP connections to backend servers, with optional TLS.

use std::io;
use std::sync::Arc;

use lockkeeper_wire::HostPort;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{join, split};
use tokio_rustls::TlsConnector;

use super::BackendError;
use super::credentials::{Pem, Reloading};
use crate::network::{Connection, Network};

/// Opens connections to a backend's servers.
pub(super) struct Dialer {
    network: Arc<dyn Network>,
    /// The TLS settings, which are reloaded for each connection.
    tls: Option<Reloading<Tls>>,
}

impl Dialer {
    pub(super) fn new(network: Arc<dyn Network>, tls: Option<Reloading<Tls>>) -> Self {
        Self { network, tls }
    }

    /// Builds the error for a failed connection to `server`.
    pub(super) fn error(&self, server: &str, cause: &dyn std::fmt::Display) -> BackendError {
        let hint = self.tls.as_ref().map_or("", |tls| tls.last().hint);
        BackendError::from_connection(format!("{server}: {cause}{hint}"))
    }

    /// Connects to `host:port`.
    pub(super) async fn dial(&self, server: &str) -> io::Result<Connection> {
        let HostPort { host, port } = HostPort::parse(server).ok_or(io::ErrorKind::InvalidInput)?;
        let plain = self.network.connect(host, port).await?;
        let Some(tls) = &self.tls else { return Ok(plain) };
        let Tls { config, server_name, .. } = tls.reload();
        let name = match server_name {
            Some(name) => name,
            None => ServerName::try_from(host.to_owned()).map_err(io::Error::other)?,
        };
        let connector = TlsConnector::from(Arc::new(config));
        let stream = connector.connect(name, join(plain.reader, plain.writer)).await?;
        let (reader, writer) = split(stream);
        Ok(Connection { reader: Box::new(reader), writer: Box::new(writer) })
    }
}

/// Client-side TLS settings.
#[derive(Clone)]
pub(super) struct Tls {
    pub(super) config: ClientConfig,
    /// The name to verify in the server's certificate, instead of the server's host name.
    pub(super) server_name: Option<ServerName<'static>>,
    hint: &'static str,
}

/// A certificate chain and its private key.
type ClientIdentity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

impl Tls {
    /// Creates the TLS settings. `hint` is appended to connection errors.
    pub(super) fn new(
        roots: RootCertStore,
        identity: Option<ClientIdentity>,
        hint: &'static str,
    ) -> Result<Self, String> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots);
        let config = match identity {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => builder
                .with_client_auth_cert(chain, key)
                .map_err(|error| format!("invalid client certificate or key: {error}"))?,
        };
        Ok(Self { config, server_name: None, hint })
    }

    pub(super) fn from_pem(pem: &Pem) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        add_roots(&mut roots, "ca.crt", &pem.authority)?;
        let own = pem.own.as_ref();
        let identity =
            own.map(|(chain, key)| client_identity(("tls.crt", chain), ("tls.key", key)));
        Self::new(roots, identity.transpose()?, pem.hint())
    }
}

/// Adds the certificates in `pem` to the trusted roots. Error messages refer to `pem` as `name`.
pub(super) fn add_roots(roots: &mut RootCertStore, name: &str, pem: &[u8]) -> Result<(), String> {
    for root in certificates(name, pem)? {
        roots.add(root).map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}

/// Parses a certificate chain and a private key. Each argument is a pair of a name to use in error
/// messages and the PEM text.
pub(super) fn client_identity(
    (chain_name, chain): (&str, &[u8]),
    (key_name, key): (&str, &[u8]),
) -> Result<ClientIdentity, String> {
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| format!("{key_name}: {error}"))?;
    Ok((certificates(chain_name, chain)?, key))
}

fn certificates(name: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!("{name} has no certificate")),
        Err(error) => Err(format!("{name}: {error}")),
    }
}
