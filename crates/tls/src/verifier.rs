//! Judges the certificates of the other side.
//!
//! A server proves itself by a certificate for servers from the right authority. Which name it must
//! have depends on who issues: the authority of a cluster issues to servers alone, and gives all of
//! them [`SERVER_NAME`], so no address is compared. Others' authorities issue to anybody, so there
//! the certificate must name the host that was called, or for peers the name that only servers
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

/// The name that every certificate of a cluster's authority has.
pub const SERVER_NAME: &str = "server.lockkeeper.internal";

/// How the subject of a cluster's authority begins. That of another authority must not, as its
/// certificates could be anybody's.
pub const CLUSTER_SUBJECT: &str = "Lockkeeper cluster ";

/// The cryptography of all TLS connections.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(rustls::crypto::ring::default_provider())))
}

/// The authority that a server's certificate must come from.
#[derive(Clone, Debug)]
pub enum Trust {
    /// One of these.
    Authorities(Arc<RootCertStore>),
    /// The one with this public key, which the server sends along.
    Pin(Pin),
}

/// Accepts servers of an authority, whether they were called or call.
#[derive(Debug)]
pub struct ServersOnly {
    trust: Trust,
    /// The name that the certificate must have; `None`: the host that was called.
    name: Option<ServerName<'static>>,
    hints: Vec<DistinguishedName>,
}

impl ServersOnly {
    /// Accepts certificates for servers of the host that is called, or with `name` if it is given.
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
        called: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let stranger = || {
            let certificate = Certificate::read(end_entity);
            let stranger = Stranger { certificate, trust: self.trust.clone() };
            CertificateError::Other(OtherError(Arc::new(stranger)))
        };
        let authorities = match &self.trust {
            Trust::Authorities(authorities) => Arc::clone(authorities),
            Trust::Pin(pin) => {
                let is_pinned = |shown: &&CertificateDer<'_>| {
                    Pin::of_certificate(shown).is_some_and(|found| found == *pin)
                };
                let found = intermediates.iter().find(is_pinned).ok_or_else(stranger)?;
                let mut authorities = RootCertStore::empty();
                authorities.add(found.clone())?;
                Arc::new(authorities)
            }
        };
        let name = self.name.as_ref().or(called).ok_or(CertificateError::NotValidForName)?;
        let verifier = WebPkiServerVerifier::builder_with_provider(authorities, provider())
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        let verified = verifier.verify_server_cert(end_entity, intermediates, name, &[], now);
        match verified {
            Ok(_) => Ok(()),
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                Err(stranger().into())
            }
            Err(error) => Err(error),
        }
    }
}

/// A certificate of an authority that isn't trusted.
#[derive(Debug)]
pub(crate) struct Stranger {
    certificate: Option<Certificate>,
    trust: Trust,
}

impl std::error::Error for Stranger {}

impl std::fmt::Display for Stranger {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.certificate {
            Some(it) if it.issuer == it.subject => {
                write!(f, "its certificate ({:?}) is signed by itself", it.subject)?;
            }
            Some(it) => {
                let (title, issuer) = (it.title(), &it.issuer);
                write!(f, "its certificate ({title:?}) was issued by {issuer:?}")?;
            }
            None => f.write_str("its certificate can't be read")?,
        }
        match &self.trust {
            Trust::Pin(pin) => write!(f, ", and not by the authority of the token ({pin})"),
            Trust::Authorities(_) => f.write_str(", which isn't among the trusted authorities"),
        }
    }
}

impl Pin {
    /// The pin of a certificate's public key; `None` if it can't be read.
    #[must_use]
    pub fn of_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let parsed = rustls::server::ParsedCertificate::try_from(certificate).ok()?;
        Some(Self::of_public_key(&parsed.subject_public_key_info()))
    }
}

/// The methods by which every verifier checks that the other side has its certificate's key.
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

/// Accepts every server: for connections that are to be encrypted, and no more.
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

/// A server that calls another one shows the same certificate as when it is called. Those of
/// clients aren't for servers, or lack the name.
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

/// Makes clients prove that they have the key of the certificate that they show, if they show one.
/// Whose it is has to be judged after the handshake: in TLS 1.3 a client that is refused in the
/// handshake only sees that the connection ends.
#[derive(Debug)]
pub struct AnyClient {
    hints: Vec<DistinguishedName>,
}

impl AnyClient {
    /// Asks clients for a certificate of one of these authorities.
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
