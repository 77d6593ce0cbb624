//! The `tls` setting: one set of certificates for all of a server's ports.
//!
//! The setting is either a file created by `lockkeeper cert new`, whose CA the server uses to issue
//! its own certificate, or a directory of certificates from an external CA. Changed files apply to
//! new connections within 2 s and do not affect open ones. Invalid files are logged and ignored. An
//! expired certificate is still presented, so that clients that accept it can be served. The log
//! and the metrics report the expiry.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lockkeeper_tls::{
    ALPN, AnyClient, Authority, Certificate, FileError, Files, Name, Pem, Pin, ServersOnly, Stamp,
    Trust, explain_tls, is_of_cluster, provider, server_name, sni_of,
};
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SignatureScheme};
use tokio::time::sleep;

use crate::auth::identity::Identity;

/// Interval between checks for changed certificate files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between warnings about a certificate that expires soon.
const WARN_INTERVAL: Duration = Duration::from_secs(86_400);

/// Maximum number of identities taken from one certificate.
const IDENTITIES_MAX: usize = 32;

/// A server's certificate settings.
#[derive(Clone, Debug)]
pub(crate) struct ClusterTlsSettings {
    /// The cluster CA file, or a certificate directory.
    pub(crate) path: PathBuf,
    /// The name that identifies server certificates issued by an external CA.
    pub(crate) peer_name: Option<String>,
    /// The host names and addresses for the certificate that this server issues for itself.
    pub(crate) names: Vec<String>,
    /// Whether to offer HTTP/2 through ALPN.
    pub(crate) has_http2: bool,
}

/// The certificates in use.
#[derive(Debug)]
pub(crate) struct ClusterTls {
    settings: ClusterTlsSettings,
    current: Mutex<Arc<Setup>>,
    watched: Mutex<Watched>,
}

/// The last observed state of the certificate files.
#[derive(Debug)]
struct Watched {
    used: Stamp,
    /// The fingerprint of the files that failed to load, and whether the error has been logged. The
    /// error is logged only on the second check, because the files may have been partly updated
    /// during the first.
    refused: Option<(Stamp, bool)>,
    warned: Option<SystemTime>,
}

/// The TLS configurations built from the certificate files.
#[derive(Debug)]
pub(crate) struct Setup {
    /// The TLS configuration for the native protocol and HTTP.
    pub(crate) native: Arc<ServerConfig>,
    /// The TLS configuration for the ZooKeeper protocol, which also allows TLS 1.2.
    pub(crate) zookeeper: Arc<ServerConfig>,
    /// The TLS configuration for peers, or `None` if peers cannot be distinguished from clients.
    pub(crate) peers: Option<Peers>,
    /// Verifies client certificates.
    clients: Option<Arc<dyn ClientCertVerifier>>,
    /// The CA fingerprint for access tokens, and whether clients must also verify the host name.
    pin: Option<(Pin, bool)>,
    /// This server's certificates, their chains, and the trusted CAs.
    certificates: Vec<Certificate>,
}

/// The TLS configuration for connections between servers.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    pub(crate) accepts: Arc<ServerConfig>,
    pub(crate) connects: Arc<ClientConfig>,
    /// The TLS server name (SNI) to send. It tells the peer which CA this server trusts.
    pub(crate) name: ServerName<'static>,
}

impl ClusterTls {
    /// Loads the certificate files.
    ///
    /// # Errors
    ///
    /// Returns a [`FileError`] that names the file and the problem.
    pub(crate) fn load(settings: ClusterTlsSettings) -> Result<Self, FileError> {
        let used = Stamp::of(&settings.path);
        let current = Mutex::new(Arc::new(Setup::read(&settings)?));
        let watched = Mutex::new(Watched { used, refused: None, warned: None });
        Ok(Self { settings, current, watched })
    }

    /// Returns the TLS configuration for new connections.
    pub(crate) fn now(&self) -> Arc<Setup> {
        Arc::clone(&self.current.lock())
    }

    /// Reloads changed certificate files and warns about expiring certificates.
    pub(crate) async fn watch(self: Arc<Self>) {
        loop {
            self.check(SystemTime::now());
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn check(&self, now: SystemTime) {
        let watched = &mut *self.watched.lock();
        let version = Stamp::of(&self.settings.path);
        let is_known =
            watched.refused.as_ref().is_some_and(|refused| *refused == (version.clone(), true));
        if version != watched.used && !is_known {
            match Setup::read(&self.settings) {
                // The files may have changed again while they were being read.
                Ok(_) if Stamp::of(&self.settings.path) != version => {}
                Ok(setup) => {
                    *self.current.lock() = Arc::new(setup);
                    (watched.used, watched.refused, watched.warned) = (version, None, None);
                    tracing::info!("TLS files changed: reloaded for new connections");
                }
                Err(error) => {
                    let was_seen =
                        watched.refused.as_ref().is_some_and(|(seen, _)| *seen == version);
                    if was_seen {
                        tracing::error!(%error, "new TLS files are unusable: keeping the old ones");
                    }
                    watched.refused = Some((version, was_seen));
                }
            }
        }
        let is_due = watched.warned.is_none_or(|warned| {
            now.duration_since(warned).is_ok_and(|passed| passed >= WARN_INTERVAL)
        });
        if is_due {
            watched.warned = Some(now);
            self.now().warn_about_expiry(now);
        }
    }
}

impl Setup {
    fn read(settings: &ClusterTlsSettings) -> Result<Self, FileError> {
        let mut setup = match settings.path.is_dir() {
            true => Self::of_directory(settings),
            false => Self::of_cluster(settings),
        }?;
        if settings.has_http2 {
            Arc::make_mut(&mut setup.native).alpn_protocols.insert(1, b"h2".to_vec());
        }
        Ok(setup)
    }

    /// Builds the configuration from the cluster CA file. During a key rotation, the file contains
    /// two CAs.
    fn of_cluster(settings: &ClusterTlsSettings) -> Result<Self, FileError> {
        let wrong = |reason: String| FileError::new(&settings.path, reason);
        let Pem { certificates, keys } = Pem::read(&settings.path)?;
        let mut shown = Vec::new();
        for key in &keys {
            let authority = Authority::from_key(key).map_err(|error| wrong(error.to_string()))?;
            let pin = authority.pin();
            let is_its = |it: &&CertificateDer<'_>| Pin::of_certificate(it) == Some(pin);
            if !certificates.iter().find(is_its).is_some_and(is_of_cluster) {
                return Err(wrong(NO_CLUSTER_FILE.to_owned()));
            }
            let issued = authority.issue(&settings.names);
            let (chain, key) = issued.map_err(|error| wrong(error.to_string()))?;
            shown.push(
                PresentedCertificate::new(Some(pin), chain, &key)
                    .map_err(|error| wrong(error.to_string()))?,
            );
        }
        let Some(newest) = shown.last() else { return Err(wrong(NO_CLUSTER_FILE.to_owned())) };
        require_private(&settings.path).map_err(wrong)?;
        let pin = newest.pin.map(|pin| (pin, false));
        // Other servers may not have the newer CA yet.
        let name = shown.first().and_then(|first| first.pin).map_or_else(server_name, sni_of);
        let authorities: Vec<_> =
            shown.iter().filter_map(|it| it.key.cert.last().cloned()).collect();
        let peers = Some((server_name(), name));
        let setup = Self::new(shown, &authorities, peers, false, pin);
        setup.map_err(|error| wrong(error.to_string()))
    }

    /// Builds the configuration from a directory of certificates issued by an external CA.
    fn of_directory(settings: &ClusterTlsSettings) -> Result<Self, FileError> {
        let wrong = |reason: String| FileError::new(&settings.path, reason);
        let Files { mut chain, key, authorities } = Files::read(&settings.path)?;
        let Some(key) = key else {
            return Err(wrong(
                "a server needs a certificate: tls.crt and its key tls.key".to_owned(),
            ));
        };
        // A client that has only the CA fingerprint needs the CA certificate in the chain.
        let last = chain.last().and_then(|last| Certificate::read(last));
        let is_issuer = |authority: &&CertificateDer<'static>| {
            let authority = Certificate::read(authority);
            authority.zip(last.as_ref()).is_some_and(|(it, last)| it.subject == last.issuer)
        };
        let issuer = authorities.iter().find(is_issuer);
        chain.extend(issuer.filter(|issuer| !chain.contains(issuer)).cloned());
        let pin = chain.last().and_then(Pin::of_certificate).map(|pin| (pin, true));
        let peers = settings.peer_name.as_ref().map(|name| {
            let server = ServerName::try_from(name.clone());
            server.map_err(|_| wrong(format!("tls_peer_name = {name:?} is not a valid host name")))
        });
        let peers = peers.transpose()?.map(|name| (name.clone(), name));
        let shown = PresentedCertificate::new(None, chain, &key)
            .map_err(|error| wrong(error.to_string()))?;
        let setup = Self::new(vec![shown], &authorities, peers, true, pin);
        setup.map_err(|error| wrong(error.to_string()))
    }

    /// Builds the TLS configurations. `peers` has two parts: the name that a peer's certificate
    /// must contain, and the TLS server name to send when connecting to a peer.
    fn new(
        shown: Vec<PresentedCertificate>,
        authorities: &[CertificateDer<'static>],
        peers: Option<(ServerName<'static>, ServerName<'static>)>,
        requests_client_cert: bool,
        pin: Option<(Pin, bool)>,
    ) -> Result<Self, rustls::Error> {
        let mut trusted = RootCertStore::empty();
        authorities.iter().try_for_each(|authority| trusted.add(authority.clone()))?;
        let trusted = Arc::new(trusted);
        let chains = shown.iter().flat_map(|it| &it.key.cert);
        let mut certificates: Vec<_> =
            chains.chain(authorities).filter_map(|it| Certificate::read(it)).collect();
        certificates.dedup();
        let shown = Arc::new(PresentedCertificates(shown));
        let requested: Option<Arc<dyn ClientCertVerifier>> =
            requests_client_cert.then(|| Arc::new(AnyClient::new(&trusted)) as _);
        let clients = match requests_client_cert {
            true => {
                let roots = Arc::clone(&trusted);
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
                let verifier = verifier.build();
                Some(verifier.map_err(|error| rustls::Error::General(error.to_string()))?)
            }
            false => None,
        };
        let mut native = accepting(&[&TLS13], requested.clone(), &shown)?;
        native.alpn_protocols = vec![ALPN.to_vec(), b"http/1.1".to_vec()];
        let zookeeper = accepting(&[&TLS13, &TLS12], requested, &shown)?;
        let peers = match peers {
            None => None,
            Some((expected, name)) => {
                let servers = ServersOnly::new(Trust::Authorities(trusted), Some(expected));
                let servers = Arc::new(servers);
                let accepts = Arc::new(accepting(&[&TLS13], Some(servers.clone()), &shown)?);
                let mut connects = ClientConfig::builder_with_provider(provider())
                    .with_protocol_versions(&[&TLS13])?
                    .dangerous()
                    .with_custom_certificate_verifier(servers)
                    .with_client_cert_resolver(shown);
                connects.resumption = rustls::client::Resumption::disabled();
                Some(Peers { accepts, connects: Arc::new(connects), name })
            }
        };
        let (native, zookeeper) = (Arc::new(native), Arc::new(zookeeper));
        Ok(Self { native, zookeeper, peers, clients, pin, certificates })
    }

    /// Returns the identities in a client's certificate, or none if it presented no certificate.
    ///
    /// # Errors
    ///
    /// Returns a message for the client if the certificate is invalid.
    pub(crate) fn identities(
        &self,
        shown: Option<&[CertificateDer<'static>]>,
    ) -> Result<Vec<Identity>, String> {
        let Some(([own, others @ ..], clients)) = shown.zip(self.clients.as_ref()) else {
            return Ok(Vec::new());
        };
        if let Err(error) = clients.verify_client_cert(own, others, UnixTime::now()) {
            return Err(explain_tls(&error).replacen(
                "the presented certificate",
                "your certificate",
                1,
            ));
        }
        let unreadable = || "your certificate cannot be parsed".to_owned();
        let Certificate { subject, former_subject, names, .. } =
            Certificate::read(own).ok_or_else(unreadable)?;
        let names = names.iter().filter_map(|name| match name {
            Name::Dns(name) => Some(Identity::new("dns", name)),
            Name::Uri(name) => Some(Identity::new("uri", name)),
            // An IP address is not an identity, because it can be reassigned to another client.
            Name::Ip(_) => None,
        });
        let subject = Some(subject).filter(|subject| !subject.is_empty());
        let x509 = |subject: String| Identity::new("x509", &subject);
        let identities = subject.map(x509).into_iter().chain(names).take(IDENTITIES_MAX);
        Ok(identities.chain(former_subject.map(x509)).collect())
    }

    /// Returns the CA fingerprint for access tokens, and whether clients must also verify the host
    /// name.
    pub(crate) fn pin(&self) -> Option<(Pin, bool)> {
        self.pin
    }

    /// Returns each certificate that has an expiry date, with the number of seconds until it
    /// expires. A renewed CA keeps its subject, so if several certificates have the same subject,
    /// only the one that expires last is returned.
    pub(crate) fn ends(&self, now: SystemTime) -> Vec<(&Certificate, i64)> {
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let left = |it: &Certificate| it.not_after.cast_signed().saturating_sub(now.cast_signed());
        let mut ending: Vec<(&Certificate, i64)> = Vec::new();
        for certificate in self.certificates.iter().filter(|it| it.not_after < NEVER_EXPIRES) {
            let found = ending.iter_mut().find(|(known, _)| known.title() == certificate.title());
            let end = (certificate, left(certificate));
            match found {
                Some(known) if known.1 < end.1 => *known = end,
                Some(_) => {}
                None => ending.push(end),
            }
        }
        ending
    }

    /// Describes this server's own certificate if it has expired.
    pub(crate) fn expired(&self, now: SystemTime) -> Option<String> {
        let own = self.certificates.first().filter(|own| own.not_after < NEVER_EXPIRES)?;
        let end = SystemTime::UNIX_EPOCH + Duration::from_secs(own.not_after);
        let time = humantime::format_rfc3339_seconds(end);
        (end < now).then(|| format!("the server's certificate {} expired at {time}", own.title()))
    }

    /// Describes the first certificate to expire, if at most 30 days and 20% of its validity period
    /// remain. Automatic renewal usually happens when 33% remains.
    pub(crate) fn expiring(&self, now: SystemTime) -> Option<String> {
        let is_near = |(it, left): &(&Certificate, i64)| {
            *left < (it.not_after.saturating_sub(it.not_before) / 5).min(30 * 86_400).cast_signed()
        };
        let (first, left) = self.ends(now).into_iter().filter(is_near).min_by_key(|it| it.1)?;
        let end = SystemTime::UNIX_EPOCH + Duration::from_secs(first.not_after);
        let (verb, time) =
            (if left < 0 { "expired" } else { "expires" }, humantime::format_rfc3339_seconds(end));
        Some(format!("certificate {} {verb} at {time}", first.title()))
    }

    /// Warns about certificates with less than a third of their lifetime remaining.
    fn warn_about_expiry(&self, now: SystemTime) {
        for (certificate, seconds_left) in self.ends(now) {
            let Certificate { not_before, not_after, .. } = certificate;
            let subject = certificate.title();
            let end = SystemTime::UNIX_EPOCH + Duration::from_secs(*not_after);
            let end = humantime::format_rfc3339_seconds(end);
            let life = not_after.saturating_sub(*not_before).cast_signed();
            if seconds_left < 0 {
                tracing::error!(subject, %end, "TLS certificate has expired: replace its file");
            } else if seconds_left < life / 3 {
                let days_left = seconds_left / 86_400;
                tracing::warn!(subject, %end, days_left, "TLS certificate expires soon");
            }
        }
    }

    /// Describes this server's certificate. The description is logged when a client rejects the
    /// certificate.
    pub(crate) fn own_certificate(&self) -> String {
        let Some(own) = self.certificates.first() else { return String::new() };
        let names: Vec<String> = own.names.iter().map(ToString::to_string).collect();
        let moment = |seconds| {
            humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
        };
        let (from, to) = (moment(own.not_before), moment(own.not_after));
        format!("{} for {}, valid from {from} to {to}", own.title(), names.join(", "))
    }
}

/// Fails if other users can read or replace the cluster's CA key.
fn require_private(path: &Path) -> Result<(), String> {
    let file = fs::metadata(path).map_err(|error| error.to_string())?;
    // The group is how the server reads a file of root or another user, as in a Kubernetes Secret.
    let is_own = file.uid() != 0 && file.uid() == rustix::process::geteuid().as_raw();
    let (forbidden, remedy) = if is_own { (0o066, "600") } else { (0o006, "o-rw") };
    if file.mode() & forbidden == 0 {
        return Ok(());
    }
    Err(format!(
        "other users can access the cluster's CA key (mode {:04o}). Run `chmod {remedy} {}`, and \
         make sure that the server's user can still read the file. For a mounted secret, set the \
         mode to 0440",
        file.mode() & 0o777,
        path.display()
    ))
}

const NO_CLUSTER_FILE: &str = "this file was not created by `lockkeeper cert new`. To use an \
    external CA, put tls.crt, tls.key and ca.crt in a directory and set `tls` to that directory";

/// Unix time of 9999-12-31. A certificate that is valid until then is treated as non-expiring.
const NEVER_EXPIRES: u64 = 253_402_214_400;

fn accepting(
    versions: &[&'static rustls::SupportedProtocolVersion],
    clients: Option<Arc<dyn ClientCertVerifier>>,
    shown: &Arc<PresentedCertificates>,
) -> Result<ServerConfig, rustls::Error> {
    let builder =
        ServerConfig::builder_with_provider(provider()).with_protocol_versions(versions)?;
    let builder = match clients {
        Some(clients) => builder.with_client_cert_verifier(clients),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::clone(shown) as _);
    // Session resumption saves little in TLS 1.3, and would restore a stale client identity.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// A certificate that this server presents.
#[derive(Debug)]
struct PresentedCertificate {
    /// The fingerprint of the cluster CA that issued the certificate.
    pin: Option<Pin>,
    /// The DER-encoded CA name, as it appears in certificate requests.
    authority: Option<Vec<u8>>,
    key: Arc<CertifiedKey>,
}

impl PresentedCertificate {
    fn new(
        pin: Option<Pin>,
        chain: Vec<CertificateDer<'static>>,
        key: &rustls::pki_types::PrivateKeyDer<'static>,
    ) -> Result<Self, rustls::Error> {
        let mut authorities = RootCertStore::empty();
        authorities.add_parsable_certificates(chain.last().cloned());
        let authority = authorities.subjects().first().map(|name| name.as_ref().to_vec());
        let key = CertifiedKey::from_der(chain, key.clone_key(), &provider())?;
        Ok(Self { pin, authority, key: Arc::new(key) })
    }
}

/// One certificate for each cluster CA, oldest first.
#[derive(Debug)]
struct PresentedCertificates(Vec<PresentedCertificate>);

impl ResolvesServerCert for PresentedCertificates {
    /// Selects the certificate by the client's SNI, which identifies the CA that the client trusts.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let called = hello.server_name();
        let is_called = |it: &&PresentedCertificate| {
            it.pin.is_some_and(|pin| Some(&*sni_of(pin).to_str()) == called)
        };
        let found = self.0.iter().find(is_called).or_else(|| self.0.first())?;
        Some(Arc::clone(&found.key))
    }
}

impl rustls::client::ResolvesClientCert for PresentedCertificates {
    fn resolve(&self, requested: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let is_requested = |it: &&PresentedCertificate| {
            it.authority.as_deref().is_some_and(|it| requested.contains(&it))
        };
        let found = self.0.iter().find(is_requested).or_else(|| self.0.first())?;
        Some(Arc::clone(&found.key))
    }

    fn has_certs(&self) -> bool {
        true
    }
}
