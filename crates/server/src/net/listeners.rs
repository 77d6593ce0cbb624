//! Describes each listener (address, protocol, TLS and limits) and binds its sockets.

use std::fmt;
use std::fs::Permissions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;

use super::connections::AddressLimit;
use super::socket::Listener;
use super::tls::{ClusterTls, Source, TlsSettings, Versions, self_signed};
use crate::auth::Enforcement;
use crate::config::ServerConfig;
use crate::protocols::PROTOCOLS;
use crate::start_error::StartError;

/// The configuration of one listener.
pub(crate) struct ListenerSpec {
    /// The name of the setting that configures the address.
    pub(crate) setting: &'static str,
    /// The command-line flag that corresponds to `setting`.
    pub(crate) flag: Option<&'static str>,
    /// The protocol name for log messages, or `None` for the native protocol.
    pub(crate) protocol: Option<&'static str>,
    pub(crate) address: ListenAddress,
    /// The listener's TLS mode, or `None` for plaintext only.
    pub(crate) tls: Option<Tls>,
    /// Whether a listener with its own certificates also accepts plaintext.
    pub(crate) allows_plaintext: bool,
    /// Whether this is the admin socket.
    pub(crate) is_admin: bool,
    /// Whether the listener also serves HTTP: health, metrics and protocol-specific routes.
    pub(crate) has_http: bool,
    /// Whether the listener serves the client API. If false, it serves only health checks and
    /// metrics.
    pub(crate) has_api: bool,
    /// Limits the connections from one remote address.
    pub(crate) address_limit: Option<AddressLimit>,
}

/// The TLS mode of a listener.
pub(crate) enum Tls {
    /// The listener accepts only TLS, and uses its own certificates.
    Own(TlsSettings),
    /// The listener uses the certificates from the `tls` setting, and also accepts plaintext.
    Shared(Versions),
    /// The listener accepts only TLS, and uses a self-signed certificate generated at startup.
    SelfSigned,
}

/// Where a listener is bound.
pub(crate) enum ListenAddress {
    /// The first address that `host:port` resolves to.
    Tcp(String),
    /// All addresses that `host:port` resolves to.
    AllTcp(String),
    /// A Unix socket.
    Unix(PathBuf),
}

impl ListenerSpec {
    /// Creates the spec of a listener without TLS, HTTP or limits.
    pub(crate) fn new(setting: &'static str, address: ListenAddress) -> Self {
        let (flag, protocol, tls, address_limit) = (None, None, None, None);
        Self {
            setting,
            flag,
            protocol,
            address,
            tls,
            allows_plaintext: false,
            is_admin: false,
            has_http: false,
            has_api: true,
            address_limit,
        }
    }

    /// Returns the address as `host:port`, or `None` for a Unix socket.
    pub(crate) fn host_port(&self) -> Option<&str> {
        match &self.address {
            ListenAddress::Tcp(address) | ListenAddress::AllTcp(address) => Some(address),
            ListenAddress::Unix(_) => None,
        }
    }

    async fn bind(&self) -> Result<Vec<Listener>, StartError> {
        let bound = match &self.address {
            ListenAddress::Tcp(address) => Listener::tcp(address).await.map(|it| vec![it]),
            ListenAddress::AllTcp(address) => Listener::tcp_all_addresses(address).await,
            ListenAddress::Unix(path) => Listener::unix(path).map(|it| vec![it]),
        };
        bound.map_err(|reason| self.error(reason))
    }

    fn error(&self, reason: io::Error) -> StartError {
        let address = match &self.address {
            ListenAddress::Tcp(address) | ListenAddress::AllTcp(address) => address.clone(),
            ListenAddress::Unix(path) => format!("unix:{}", path.display()),
        };
        StartError::listen(address, self.setting, self.flag, reason)
    }
}

/// Returns the listener specifications of all protocols. Each is paired with the index of its
/// protocol in [`PROTOCOLS`].
pub(crate) fn specs(config: &ServerConfig) -> Vec<(usize, ListenerSpec)> {
    let protocols = PROTOCOLS.iter().enumerate();
    let specs = protocols.flat_map(|(protocol, it)| {
        (it.listeners)(config).into_iter().map(move |spec| (protocol, spec))
    });
    specs.collect()
}

/// A bound listener.
pub(crate) struct BoundListener {
    /// The index of the listener's protocol in [`PROTOCOLS`].
    pub(crate) protocol: usize,
    pub(crate) spec: ListenerSpec,
    /// One socket per bound address.
    pub(crate) sockets: Vec<Listener>,
    /// The source of the listener's certificates.
    pub(crate) tls: Option<Source>,
}

/// Loads the certificates and binds all listeners. `shared` contains the certificates from the
/// `tls` setting.
pub(crate) async fn bind(
    config: &ServerConfig,
    shared: Option<&Arc<ClusterTls>>,
) -> Result<Vec<BoundListener>, StartError> {
    let mut listeners = Vec::new();
    for (protocol, spec) in specs(config) {
        let tls = match &spec.tls {
            Some(Tls::Own(settings)) => {
                let read = settings.load();
                let read = read.map_err(|reason| StartError::tls(spec.setting, reason))?;
                Some(Source::Listener(Arc::new(read)))
            }
            Some(Tls::Shared(versions)) => {
                shared.map(|shared| Source::Cluster(Arc::clone(shared), *versions))
            }
            Some(Tls::SelfSigned) => {
                let generated = self_signed::for_clients(spec.has_api);
                Some(Source::SelfSigned(
                    generated.map_err(|reason| StartError::tls(spec.setting, reason))?,
                ))
            }
            None => None,
        };
        listeners.push(BoundListener { protocol, sockets: Vec::new(), spec, tls });
    }
    for listener in listeners.iter_mut().filter(|listener| !listener.spec.is_admin) {
        listener.sockets = listener.spec.bind().await?;
        // The access rules decide what a local user may do, as they do on the loopback interface.
        // Without them, the umask is the only protection.
        if let ListenAddress::Unix(path) = &listener.spec.address
            && config.enforcement() == Enforcement::On
            && config.as_etcd.is_none()
        {
            let opened = std::fs::set_permissions(path, Permissions::from_mode(0o666));
            opened.map_err(|reason| listener.spec.error(reason))?;
        }
    }
    Ok(listeners)
}

/// Binds the admin socket. The node must already have locked its data directory.
pub(crate) async fn bind_admin(listeners: &mut [BoundListener]) -> Result<(), StartError> {
    for listener in listeners.iter_mut().filter(|listener| listener.spec.is_admin) {
        listener.sockets = listener.spec.bind().await?;
    }
    Ok(())
}

/// The addresses to which the listeners are bound.
pub(crate) struct Addresses(Vec<BoundAddress>);

struct BoundAddress {
    setting: &'static str,
    protocol: Option<&'static str>,
    /// The address, formatted as `host:port` or `unix:PATH`.
    text: String,
    tcp: Option<SocketAddr>,
}

impl Addresses {
    /// Collects the first address of each listener.
    pub(crate) fn of(listeners: &[BoundListener]) -> Self {
        let address = |listener: &BoundListener| {
            let first = listener.sockets.first()?;
            let (setting, protocol) = (listener.spec.setting, listener.spec.protocol);
            let (text, tcp) = (first.to_string(), first.tcp_address());
            Some(BoundAddress { setting, protocol, text, tcp })
        };
        Self(listeners.iter().filter_map(address).collect())
    }

    /// Returns the TCP address of the listener configured by `setting`, including the OS-assigned
    /// port if port 0 was requested.
    pub(crate) fn tcp(&self, setting: &str) -> Option<SocketAddr> {
        self.0.iter().find(|address| address.setting == setting)?.tcp
    }

    /// Returns the native protocol addresses, each as `host:port` or `unix:PATH`.
    pub(crate) fn own(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|address| address.protocol.is_none()).map(|address| &*address.text)
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, BoundAddress { protocol, text, .. }) in self.0.iter().enumerate() {
            f.write_str(if position == 0 { "" } else { ", " })?;
            f.write_str(text)?;
            if let Some(protocol) = protocol {
                write!(f, " ({protocol})")?;
            }
        }
        Ok(())
    }
}
