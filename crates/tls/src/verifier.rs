//! Certificate verifiers for rustls.
//!
//! A server must present a server certificate from a trusted CA. The name that the certificate must
//! contain depends on the CA.
//!
//! A cluster CA issues only server certificates, all with the name [`SERVER_NAME`], so the host
//! name is not checked. An external CA can issue certificates to anyone, so the certificate must
//! match the host name. For peer connections, it must instead contain a name that only servers
//! have.

use std::sync::{Arc, OnceLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};

use crate::certificate::Certificate;
use crate::token::Pin;

/// The DNS name in every server certificate that a cluster CA issues.
pub const SERVER_NAME: &str = "server.lockkeeper.internal";

/// The prefix of a cluster CA's common name. External CAs must not use it, because host names are
/// not verified for certificates from a cluster CA.
pub const CLUSTER_SUBJECT: &str = "Lockkeeper cluster ";

/// Returns the crypto provider for all TLS connections.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(rustls::crypto::ring::default_provider())))
}

/// The CAs that are trusted to issue server certificates.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Trust any CA in this store.
    Authorities(Arc<RootCertStore>),
    /// Trust the CA with this fingerprint. The server must include the CA certificate in its chain.
    Pin(Pin),
}

/// A verifier that accepts only server certificates from a trusted CA, on both outgoing and
/// incoming connections.
#[derive(Debug)]
pub struct ServersOnly {
    trust: Trust,
    /// The name that the certificate must contain. If this is `None`, the certificate must match
    /// the host name that was used to connect.
    name: Option<ServerName<'static>>,
    hints: Vec<DistinguishedName>,
}

impl ServersOnly {
    /// Creates a verifier. Certificates must contain `name`. If `name` is `None`, they must match
    /// the host name that was used to connect.
    #[must_use]
    pub fn new(trust: Trust, name: Option<ServerName<'static>>) -> Self {
        let hints = match &trust {
            Trust::Authorities(authorities) => authorities.subjects(),
            Trust::Pin(_) => Vec::new(),
        };
        Self { trust, name, hints }
    }

    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let untrusted = || {
            let certificate = Certificate::read(end_entity);
            let error = UntrustedIssuer { certificate, trust: self.trust.clone() };
            CertificateError::Other(OtherError(Arc::new(error)))
        };
        let authorities = match &self.trust {
            Trust::Authorities(authorities) => Arc::clone(authorities),
            Trust::Pin(pin) => {
                let is_pinned = |certificate: &&CertificateDer<'_>| {
                    Pin::of_certificate(certificate).is_some_and(|found| found == *pin)
                };
                let found = intermediates.iter().find(is_pinned).ok_or_else(untrusted)?;
                let mut authorities = RootCertStore::empty();
                authorities.add(found.clone())?;
                Arc::new(authorities)
            }
        };
        let name = self.name.as_ref().or(host).ok_or(CertificateError::NotValidForName)?;
        let verifier = WebPkiServerVerifier::builder_with_provider(authorities, provider())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        let verified = verifier.verify_server_cert(end_entity, intermediates, name, &[], now);
        match verified {
            Ok(_) => Ok(()),
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                Err(untrusted().into())
            }
            Err(error) => Err(error),
        }
    }
}

/// The error for a certificate from an untrusted CA.
#[derive(Debug)]
pub(crate) struct UntrustedIssuer {
    certificate: Option<Certificate>,
    trust: Trust,
}

impl std::error::Error for UntrustedIssuer {}

impl std::fmt::Display for UntrustedIssuer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.certificate {
            Some(it) if it.issuer == it.subject => {
                write!(f, "the presented certificate ({:?}) is self-signed", it.subject)?;
            }
            Some(it) => {
                let (title, issuer) = (it.title(), &it.issuer);
                write!(f, "the presented certificate ({title:?}) was issued by {issuer:?}")?;
            }
            None => f.write_str("the presented certificate is malformed")?,
        }
        match &self.trust {
            Trust::Pin(pin) => write!(f, "; the access token requires a different CA ({pin})"),
            Trust::Authorities(_) => f.write_str("; the issuer is not a trusted CA"),
        }
    }
}

impl Pin {
    /// Computes the fingerprint of a certificate's public key. Returns `None` if parsing fails.
    #[must_use]
    pub fn of_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let parsed = rustls::server::ParsedCertificate::try_from(certificate).ok()?;
        Some(Self::of_public_key(&parsed.subject_public_key_info()))
    }
}

/// Generates the verifier methods that check the handshake signature against the certificate's key.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12(message, certificate, signature)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13(message, certificate, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            schemes()
        }
    };
}

/// A verifier that accepts any server certificate. Connections are encrypted but not authenticated.
#[derive(Debug)]
pub struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for ServersOnly {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(end_entity, intermediates, Some(server_name), now)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// Verifies incoming peer connections, on which the connecting server presents its server
/// certificate. Client certificates are rejected because they lack either the key usage for servers
/// or the required name.
impl ClientCertVerifier for ServersOnly {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(end_entity, intermediates, None, now)?;
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

/// A verifier that accepts any client certificate, and also accepts clients without one. It checks
/// only that the client has the certificate's private key.
///
/// The caller must verify the certificate after the handshake, so that the server can tell the
/// client why it was rejected. In TLS 1.3, a client that is rejected during the handshake sees only
/// a closed connection.
#[derive(Debug)]
pub struct AnyClient {
    hints: Vec<DistinguishedName>,
}

impl AnyClient {
    /// Creates a verifier that requests a client certificate from one of `authorities`.
    #[must_use]
    pub fn new(authorities: &RootCertStore) -> Self {
        Self { hints: authorities.subjects() }
    }
}

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = &provider().signature_verification_algorithms;
    rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
}

fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = &provider().signature_verification_algorithms;
    rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
}

fn schemes() -> Vec<SignatureScheme> {
    provider().signature_verification_algorithms.supported_schemes()
}
