//! What went wrong on a TLS connection, in words for the person who has to mend it.

use std::io;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

/// Explains an error of a TLS connection; others are printed as they are.
#[must_use]
pub fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(error) => explain_tls(error),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "it closed the connection before TLS was agreed on".to_owned()
        }
        None => error.to_string(),
    }
}

/// Whether the other side has answered, but without TLS.
#[must_use]
pub fn is_plain_answer(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    matches!(inner, Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)))
}

/// Explains an error of rustls.
#[must_use]
pub fn explain_tls(error: &Error) -> String {
    match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "it answers without TLS: a server speaks TLS if it is started with --tls".to_owned()
        }
        Error::InvalidCertificate(error) => explain_certificate(error),
        Error::AlertReceived(alert) => explain_alert(*alert),
        Error::NoCertificatesPresented => "it shows no certificate".to_owned(),
        Error::PeerIncompatible(_) => {
            format!("it can't speak TLS 1.3 as this program does ({error})")
        }
        error => error.to_string(),
    }
}

fn explain_certificate(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { time, not_after } => {
            format!("its certificate expired at {}; it is {} now", date(*not_after), date(*time))
        }
        CertificateError::NotValidYetContext { time, not_before } => format!(
            "its certificate is valid from {} on, and it is {} here: compare the clocks",
            date(*not_before),
            date(*time)
        ),
        CertificateError::NotValidForNameContext { expected, presented } => {
            let presented = match presented.is_empty() {
                true => "no name".to_owned(),
                false => presented.iter().map(|name| bare(name)).collect::<Vec<_>>().join(", "),
            };
            format!("its certificate is for {presented}, and not for {}", expected.to_str())
        }
        CertificateError::InvalidPurposeContext { .. } | CertificateError::InvalidPurpose => {
            format!("its certificate isn't one for this purpose ({error})")
        }
        CertificateError::BadSignature => {
            "its certificate isn't by the trusted authority, but by another one of the same name"
                .to_owned()
        }
        CertificateError::Other(stranger) => match stranger.to_string() {
            word if word == "UnsupportedCertVersion" => {
                "its certificate isn't X.509 v3: issue it with an extension, such as a name"
                    .to_owned()
            }
            word if word == "CaUsedAsEndEntity" => {
                "it shows an authority's certificate: issue one with CA:FALSE".to_owned()
            }
            words => words,
        },
        error => format!("its certificate is wrong: {error}"),
    }
}

/// The name in webpki's `DnsName("db1")` or `IpAddress(10.0.0.1)`.
fn bare(presented: &str) -> &str {
    let inner = presented.split_once('(').and_then(|(_, inner)| inner.strip_suffix(')'));
    inner.unwrap_or(presented).trim_matches('"')
}

fn explain_alert(alert: AlertDescription) -> String {
    let why = match alert {
        AlertDescription::CertificateExpired => "it is expired, or not valid yet",
        AlertDescription::UnknownCA | AlertDescription::CertificateUnknown => {
            "it doesn't trust the authority"
        }
        AlertDescription::DecryptError => "it trusts another authority of the same name",
        AlertDescription::BadCertificate => "it lacks the expected name",
        AlertDescription::UnsupportedCertificate => "it isn't one for this purpose",
        AlertDescription::CertificateRequired => "there is none, and it wants one",
        AlertDescription::ProtocolVersion => return "it can't speak TLS 1.3".to_owned(),
        alert => return format!("it ended the connection: {alert:?}"),
    };
    format!("it refuses the certificate of this side: {why}")
}

fn date(moment: UnixTime) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_seconds(
        SystemTime::UNIX_EPOCH + Duration::from_secs(moment.as_secs()),
    )
}
