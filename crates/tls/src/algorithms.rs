//! Names the certificate algorithms that the crypto provider does not support.
//!
//! ring implements neither the curve P-521 nor ECDSA with SHA-512. Go supports both, so they occur
//! in certificates that were issued for etcd.

use std::io;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{CertificateError, Error};
use x509_parser::certificate::X509CertificateParser;
use x509_parser::nom::Parser;

/// The advice that follows the name of an unsupported algorithm.
const ADVICE: &str = "which is not supported; use RSA, Ed25519, or ECDSA with P-256 or P-384 and \
                      SHA-256 or SHA-384";

/// The encoded OIDs of unsupported curves, with their names.
const CURVES: [(&[u8], &str); 3] = [
    (&[0x2b, 0x81, 4, 0, 0x23], "ECDSA P-521"),
    (&[0x2b, 0x81, 4, 0, 0x21], "ECDSA P-224"),
    (&[0x2b, 0x81, 4, 0, 0x0a], "ECDSA secp256k1"),
];

/// The encoded OIDs of unsupported signature algorithms, with their names.
const SIGNATURES: [(&[u8], &str); 3] = [
    (&[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 4], "ECDSA with SHA-512"),
    (&[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1], "ECDSA with SHA-1"),
    (&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 5], "RSA with SHA-1"),
];

/// Looks up an encoded algorithm identifier in `table`.
fn name_in(table: &[(&[u8], &'static str)], identifier: &[u8]) -> Option<&'static str> {
    let has = |oid: &[u8]| identifier.windows(oid.len()).any(|part| part == oid);
    table.iter().find(|(oid, _)| has(oid)).map(|(_, name)| *name)
}

/// Checks that a certificate's public key does not use an unsupported curve. A malformed
/// certificate passes, and is rejected by rustls later.
///
/// # Errors
///
/// Returns a message that names the curve.
pub fn check_key_algorithm(certificate: &CertificateDer<'_>) -> Result<(), String> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    let Ok((_, certificate)) = parser.parse(certificate) else { return Ok(()) };
    let curve = certificate.public_key().algorithm.parameters.as_ref();
    match curve.and_then(|curve| name_in(&CURVES, curve.data)) {
        Some(name) => Err(format!("the certificate has an {name} key, {ADVICE}")),
        None => Ok(()),
    }
}

/// Like [`check_key_algorithm`], for the first certificate in a PEM file.
///
/// # Errors
///
/// Returns a message that names the curve.
pub fn check_pem_key_algorithm(pem: &[u8]) -> Result<(), String> {
    CertificateDer::from_pem_slice(pem).map_or(Ok(()), |first| check_key_algorithm(&first))
}

/// Describes an I/O error if it was, or may have been, caused by an unsupported algorithm.
#[must_use]
pub fn explain_algorithm(error: &io::Error) -> Option<String> {
    of_error(error.get_ref()?.downcast_ref()?)
}

pub(crate) fn of_error(error: &Error) -> Option<String> {
    let name = match error {
        Error::InvalidCertificate(CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id,
            ..
        }) => name_in(&SIGNATURES, signature_algorithm_id).unwrap_or("an unknown algorithm"),
        Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
                public_key_algorithm_id,
                ..
            },
        ) => name_in(&CURVES, public_key_algorithm_id).unwrap_or("an unknown kind of key"),
        Error::AlertReceived(rustls::AlertDescription::HandshakeFailure) => {
            return Some(format!(
                "the remote side aborted the TLS handshake. One cause is a certificate with an \
                 ECDSA P-521 key, {ADVICE}"
            ));
        }
        _ => return None,
    };
    Some(format!("the presented certificate was signed using {name}, {ADVICE}"))
}
