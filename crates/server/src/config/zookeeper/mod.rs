//! The settings of the ZooKeeper front end, with their parsers, defaults and validation.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_wire::HostPort;

use self::four_letter::Whitelist;
use self::jaas::Users;
use crate::config::ConfigError;
use crate::config::layer::section;
use crate::config::parse::{address, boolean, duration, length, list, path, text};
use crate::net::limits::ZOOKEEPER_FRAME_BYTES_MAX;
use crate::net::tls::{ClientAuth, TlsSettings};

pub(crate) mod four_letter;
pub(crate) mod jaas;

section! {
    "zookeeper_",
    /// One configuration layer of ZooKeeper settings. See [`Settings`](crate::Settings) for
    /// layering.
    pub struct ZooKeeperKeys;

    /// The settings of the ZooKeeper front end. Defaults match ZooKeeper's unless noted. The tick
    /// time matches ZooKeeper's sample `zoo.cfg`.
    pub struct ZooKeeperSettings {
        /// The `host:port` to listen on for ZooKeeper clients. Default: none.
        listen: String = address;
        /// The `host:port` to listen on for ZooKeeper clients that use TLS. Default: none.
        tls_listen: String = address;
        /// The `host:port` that is published for this server in `/zookeeper/config`. If it is not
        /// set, no address is published and clients keep their own server list. That matches a
        /// ZooKeeper server with a static `clientPort`.
        advertise: String = advertised;
        /// A PEM file with the server certificate. Required for the TLS listener.
        tls_certificate: PathBuf = path;
        /// A PEM file with the server's private key. Default: the certificate file.
        tls_key: PathBuf = path;
        /// A PEM file with the CAs trusted to issue client certificates. Default: none.
        tls_authorities: PathBuf = path;
        /// Whether clients must present a certificate. Default: required if CAs are configured.
        tls_client_auth: ClientAuth = client_auth;
        /// Whether changed certificate files are reloaded. Default: false.
        tls_reload: bool = boolean, false;
        /// The enabled four-letter commands (`4lw.commands.whitelist`). Default: `srvr`.
        words_whitelist: Whitelist = Whitelist::parse, Whitelist::default();
        /// ZooKeeper's base time unit (`tickTime`). Default: 2 s.
        tick_time: Duration = duration, Duration::from_secs(2);
        /// Minimum session timeout. Shorter requested timeouts are raised to it. Default: 2 ticks.
        min_session_timeout: Duration = duration, 2 * tick_time;
        /// Maximum session timeout. Longer requested timeouts are lowered to it. Default: 20 ticks.
        max_session_timeout: Duration = duration, 20 * tick_time;
        /// Maximum request size in bytes (`jute.maxbuffer`). Default: 1 MiB minus 1 byte.
        max_buffer: usize = length, 0xf_ffff;
        /// Maximum connections per address (`maxClientCnxns`), or 0 for no limit. Default: 60.
        max_client_connections: usize = connections, 60;
        /// The superuser's digest, in the form `super:<digest>`. Default: none.
        super_digest: String = super_digest;
        /// The superuser's certificate subject (`X509AuthenticationProvider.superUser`). Default:
        /// none.
        x509_super: String = subject;
        /// The superuser's SASL login name (`zookeeper.superUser`). Default: none.
        sasl_super: String = text;
        /// Whether TTL znodes may be created (`extendedTypesEnabled`). Default: true, unlike in
        /// ZooKeeper.
        ttl_nodes: bool = boolean, true;
        /// Interval between deletions of empty containers and expired znodes. Default: 1 min.
        container_check_interval: Duration = duration, Duration::from_secs(60);
        /// Whether hard quotas are enforced (`enforceQuota`). Default: false.
        enforce_quota: bool = boolean, false;
        /// Whether ACLs are stored but not checked (`skipACL`). Default: false.
        skip_acl: bool = boolean, false;
        /// A connection must authenticate with one of these schemes before sending other requests
        /// (`enforce.auth.schemes`, `sessionRequireClientSASLAuth`). Default: none.
        require_auth: Vec<String> = schemes, Vec::new();
        /// A JAAS file that defines the DIGEST-MD5 users. Default: none.
        jaas: PathBuf = path;
        /// Whether clients with write access to `/zookeeper/config` may change the membership
        /// (`reconfigEnabled`). Default: false.
        reconfig: bool = boolean, false;
        /// Whether clients may read while there is no quorum (`readonlymode`). Default: false.
        read_only: bool = boolean, false;
        /// Paths to monitor. For each child of these paths, the metrics report the number of
        /// ephemeral znodes under it. Default: none.
        metrics_prefixes: Vec<String> = prefixes, Vec::new();
    }
    derived {
        /// The users from the JAAS file, or `None` if SASL is disabled.
        sasl_users: Option<Arc<Users>>;
    }
}

/// Lower limit for the `zookeeper_max_buffer` setting. It is large enough for a handshake or a
/// request with a short path.
const BUFFER_MIN: usize = 1_024;

impl ZooKeeperSettings {
    /// Reads the JAAS file, if there is one.
    pub(crate) fn load_users(&mut self) -> Result<(), ConfigError> {
        if let Some(path) = &self.jaas {
            self.sasl_users = Some(Arc::new(users(path)?));
        }
        Ok(())
    }

    /// Returns the TLS settings, or `None` if there is no TLS listener.
    ///
    /// # Errors
    ///
    /// Fails if a required certificate file is not configured.
    pub(crate) fn tls(&self) -> Result<Option<TlsSettings>, ConfigError> {
        let client_auth = self.tls_client_auth.unwrap_or(match self.tls_authorities {
            Some(_) => ClientAuth::Need,
            None => ClientAuth::None,
        });
        let requests_certificates = client_auth != ClientAuth::None;
        match (&self.tls_listen, &self.tls_certificate) {
            (None, _) => Ok(None),
            (Some(_), None) => Err(ConfigError::ZooKeeper {
                reason: "`zookeeper_tls_listen` needs a certificate: set \
                         `zookeeper_tls_certificate = \"server.pem\"`"
                    .to_owned(),
            }),
            (Some(_), Some(_)) if requests_certificates && self.tls_authorities.is_none() => {
                Err(ConfigError::ZooKeeper {
                    reason: "verifying client certificates requires a CA: set \
                         `zookeeper_tls_authorities = \"ca.pem\"`"
                        .to_owned(),
                })
            }
            (Some(_), Some(certificate)) => Ok(Some(TlsSettings {
                has_http2: false,
                certificate: certificate.clone(),
                key: self.tls_key.clone().unwrap_or_else(|| certificate.clone()),
                authorities: self.tls_authorities.clone(),
                client_auth,
                reload: self.tls_reload,
            })),
        }
    }

    /// Checks settings that depend on each other.
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let wrong = |reason: String| Err(ConfigError::ZooKeeper { reason });
        let Self { tick_time, min_session_timeout, max_session_timeout, .. } = self;
        if tick_time.is_zero() || min_session_timeout > max_session_timeout {
            let text = |it: &Duration| humantime::format_duration(*it).to_string();
            return wrong(format!(
                "session timeouts from {} to {} with a tick time of {} are invalid; check \
                 `zookeeper_min_session_timeout` and `zookeeper_max_session_timeout`",
                text(min_session_timeout),
                text(max_session_timeout),
                text(tick_time),
            ));
        }
        if self.container_check_interval.is_zero() {
            return Err(ConfigError::Zero { key: "zookeeper_container_check_interval" });
        }
        let bytes = self.max_buffer;
        if !(BUFFER_MIN..=ZOOKEEPER_FRAME_BYTES_MAX).contains(&bytes) {
            let most = ZOOKEEPER_FRAME_BYTES_MAX;
            return wrong(format!(
                "zookeeper_max_buffer = {bytes} is invalid: it must be between {BUFFER_MIN} and \
                 {most} bytes"
            ));
        }
        let wants_sasl = self.require_auth.iter().any(|scheme| scheme == "sasl");
        if wants_sasl && self.sasl_users.is_none() {
            return wrong(
                "`zookeeper_require_auth` includes `sasl`, but no users are configured: set \
                 `zookeeper_jaas = \"jaas.conf\"`"
                    .to_owned(),
            );
        }
        Ok(())
    }
}

fn users(path: &Path) -> Result<Users, ConfigError> {
    let text = std::fs::read_to_string(path)
        .map_err(|reason| ConfigError::File { path: path.to_owned(), reason })?;
    Users::from_jaas(&text).map_err(|reason| ConfigError::ZooKeeper {
        reason: format!("zookeeper_jaas: {}: {reason}", path.display()),
    })
}

fn client_auth(text: &str) -> Result<ClientAuth, String> {
    match text {
        "none" => Ok(ClientAuth::None),
        "want" => Ok(ClientAuth::Want),
        "need" => Ok(ClientAuth::Need),
        _ => Err("expected \"none\", \"want\" or \"need\"".to_owned()),
    }
}

fn connections(text: &str) -> Result<usize, String> {
    text.parse().map_err(|_| "expected a connection count, or 0 for no limit".to_owned())
}

/// Parses an address that clients can connect to.
fn advertised(text: &str) -> Result<String, String> {
    let is_host =
        |host: &str| host.chars().all(|c| c.is_ascii_alphanumeric() || "._-:%".contains(c));
    match HostPort::parse(text) {
        Some(HostPort { host, port: 1.. }) if is_host(host) => Ok(text.to_owned()),
        _ => {
            Err("expected the host:port that clients use, such as \"zk1.example:2181\"".to_owned())
        }
    }
}

/// Parses a certificate's subject, which is compared literally.
fn subject(text: &str) -> Result<String, String> {
    if text.contains('=') {
        Ok(text.to_owned())
    } else {
        Err("expected a certificate subject as shown by whoAmI, such as \
             \"CN=admin,O=example\""
            .to_owned())
    }
}

/// Parses the superuser's digest. As in ZooKeeper, the user name must be `super`.
fn super_digest(text: &str) -> Result<String, String> {
    match text.strip_prefix("super:") {
        Some(digest) if !digest.is_empty() => Ok(text.to_owned()),
        _ => Err("expected \"super:\" followed by the base64-encoded SHA-1 of \"super:PASSWORD\""
            .to_owned()),
    }
}

fn schemes(text: &str) -> Result<Vec<String>, String> {
    let schemes = list(text);
    let known = |scheme: &String| matches!(scheme.as_str(), "digest" | "sasl" | "x509" | "ip");
    if schemes.iter().all(known) {
        Ok(schemes)
    } else {
        Err("expected any of \"digest\", \"sasl\", \"x509\" and \"ip\"".to_owned())
    }
}

fn prefixes(text: &str) -> Result<Vec<String>, String> {
    /// Maximum number of metrics prefixes. The number is limited because each prefix adds work to
    /// every scrape.
    const PREFIXES_MAX: usize = 8;

    let prefixes = list(text);
    let is_path = |path: &String| path.starts_with('/') && (path == "/" || !path.ends_with('/'));
    if prefixes.len() <= PREFIXES_MAX && prefixes.iter().all(is_path) {
        Ok(prefixes)
    } else {
        Err(format!("expected up to {PREFIXES_MAX} paths, such as \"/dedup\""))
    }
}
