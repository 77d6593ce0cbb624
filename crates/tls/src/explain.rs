//! Human-readable descriptions of TLS errors.

use std::io;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

/// Describes an I/O error from a TLS connection. Errors unrelated to TLS keep their own message.
#[must_use]
pub fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(error) => explain_tls(error),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the connection was closed during the TLS handshake".to_owned()
        }
        None => error.to_string(),
    }
}

/// Returns whether the error means that the remote side responded without TLS.
#[must_use]
pub fn is_plain_answer(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    matches!(inner, Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)))
}

/// Describes a rustls error.
#[must_use]
pub fn explain_tls(error: &Error) -> String {
    if let Some(explanation) = crate::algorithms::of_error(error) {
        return explanation;
    }
    match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the remote side is not using TLS; start the server with --tls".to_owned()
        }
        Error::InvalidCertificate(error) => explain_certificate(error),
        Error::AlertReceived(alert) => explain_alert(*alert),
        Error::NoCertificatesPresented => {
            "the remote side presented no certificate: it has none from a trusted CA, or its key \
             uses an unsupported algorithm such as ECDSA P-521"
                .to_owned()
        }
        Error::PeerIncompatible(_) => {
            format!("the remote side has no compatible TLS 1.3 configuration ({error})")
        }
        error => error.to_string(),
    }
}

fn explain_certificate(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { time, not_after } => {
            let (not_after, now) = (date(*not_after), date(*time));
            format!("the presented certificate expired at {not_after}; the current time is {now}")
        }
        CertificateError::NotValidYetContext { time, not_before } => format!(
            "the presented certificate is not valid until {}, but the current time is {}; check \
             the clocks",
            date(*not_before),
            date(*time)
        ),
        CertificateError::NotValidForNameContext { expected, presented } => {
            let presented = match presented.is_empty() {
                true => "no name".to_owned(),
                false => {
                    presented.iter().map(|name| extract_name(name)).collect::<Vec<_>>().join(", ")
                }
            };
            let expected = expected.to_str();
            format!("the presented certificate is valid for {presented}, but not for {expected}")
        }
        CertificateError::InvalidPurposeContext { .. } | CertificateError::InvalidPurpose => {
            format!("the presented certificate has the wrong extended key usage ({error})")
        }
        CertificateError::BadSignature => {
            "the presented certificate was not signed by the trusted CA, but by another CA with \
             the same name"
                .to_owned()
        }
        CertificateError::Other(other) => match other.to_string() {
            message if message == "UnsupportedCertVersion" => {
                "the presented certificate is not X.509 v3; reissue it with an extension, such as \
                 a subject alternative name"
                    .to_owned()
            }
            message if message == "CaUsedAsEndEntity" => {
                "the presented certificate is a CA certificate; issue one with CA:FALSE".to_owned()
            }
            message => message,
        },
        error => format!("the presented certificate is invalid: {error}"),
    }
}

/// Extracts the name from webpki's `DnsName("db1")` or `IpAddress(10.0.0.1)` notation.
fn extract_name(presented: &str) -> &str {
    let inner = presented.split_once('(').and_then(|(_, inner)| inner.strip_suffix(')'));
    inner.unwrap_or(presented).trim_matches('"')
}

fn explain_alert(alert: AlertDescription) -> String {
    let reason = match alert {
        AlertDescription::CertificateExpired => "it has expired or is not yet valid",
        AlertDescription::UnknownCA | AlertDescription::CertificateUnknown => {
            "its CA is not trusted"
        }
        AlertDescription::DecryptError => "a different CA with the same name is trusted",
        AlertDescription::BadCertificate => "it lacks the expected name",
        AlertDescription::UnsupportedCertificate => "it has the wrong extended key usage",
        AlertDescription::CertificateRequired => {
            "a certificate is required, but none was presented"
        }
        AlertDescription::ProtocolVersion => {
            return "the remote side does not support TLS 1.3".to_owned();
        }
        alert => return format!("the remote side sent the TLS alert {alert:?}"),
    };
    format!("the remote side rejected the local certificate: {reason}")
}

fn date(time: UnixTime) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs()))
}
