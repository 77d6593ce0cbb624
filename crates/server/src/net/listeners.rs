//! Describes each listener (address, protocol, TLS and limits).

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::connections::AddressLimit;
use super::socket::Listener;
use super::tls::{TlsSettings, Versions};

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
    pub(crate) fn of<'a>(
        listeners: impl Iterator<Item = (&'a ListenerSpec, &'a [Listener])>,
    ) -> Self {
        let address = |(spec, sockets): (&ListenerSpec, &[Listener])| {
            let first = sockets.first()?;
            let (setting, protocol) = (spec.setting, spec.protocol);
            let (text, tcp) = (first.to_string(), first.tcp_address());
            Some(BoundAddress { setting, protocol, text, tcp })
        };
        Self(listeners.filter_map(address).collect())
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
