//! Converts etcd's listen URLs to listeners, with the meaning that addresses have in Go.

use std::net::{Ipv6Addr, SocketAddrV6};

use lockkeeper_wire::HostPort;
use rustix::net::{self, AddressFamily, SocketType, sockopt};

use super::{AsEtcd, Certificates};
use crate::config::etcd::url::Url;
use crate::net::listeners::{ListenAddress, ListenerSpec, Tls};
use crate::net::tls::TlsSettings;

impl AsEtcd {
    /// Returns the listeners for clients and for metrics.
    pub(crate) fn listeners(&self) -> Vec<ListenerSpec> {
        let mut listeners = self.listeners_of(&self.client_urls, "--listen-client-urls", true);
        listeners.extend(self.listeners_of(&self.metrics_urls, "--listen-metrics-urls", false));
        listeners
    }

    /// Returns one listener per address. An address that is listed with both `http` and `https`
    /// accepts both.
    fn listeners_of(&self, urls: &[Url], flag: &'static str, has_api: bool) -> Vec<ListenerSpec> {
        let listener = |url: &Url| {
            let has = |tls| urls.iter().any(|it| it.has_tls == tls && bound(it) == bound(url));
            let tls = self.client_tls.clone().filter(|_| has(true)).map(|tls| match tls {
                Certificates::Files(files) => Tls::Own(TlsSettings { has_http2: has_api, ..files }),
                Certificates::SelfSigned => Tls::SelfSigned,
            });
            let address = if url.is_any() { ListenAddress::AllTcp } else { ListenAddress::Tcp };
            ListenerSpec {
                flag: Some(flag),
                has_http: true,
                has_api,
                protocol: (!has_api).then_some("metrics"),
                tls,
                allows_plaintext: has(false),
                ..ListenerSpec::new("listen", address(bound(url)))
            }
        };
        let is_first = |at: usize| urls[..at].iter().all(|it| bound(it) != bound(&urls[at]));
        (0..urls.len()).filter(|at| is_first(*at)).map(|at| listener(&urls[at])).collect()
    }
}

/// Returns the address to listen on. `localhost` means the IPv4 loopback address. Both wildcard
/// addresses become `0.0.0.0`, to which the listener adds IPv6 if the machine has it.
pub(super) fn bound(url: &Url) -> String {
    match HostPort::parse(&url.address) {
        Some(HostPort { host: "localhost", port }) => format!("127.0.0.1:{port}"),
        Some(HostPort { port, .. }) if url.is_any() => format!("0.0.0.0:{port}"),
        _ => url.address.clone(),
    }
}

/// Returns the address of the peer listener. That listener has a single socket, so a wildcard
/// address becomes `[::]` if such a socket also accepts IPv4.
pub(super) fn bound_for_peers(url: &Url) -> String {
    let address = bound(url);
    match address.strip_prefix("0.0.0.0:") {
        Some(port) if has_dual_stack() => format!("[::]:{port}"),
        // Without a dual stack, `[::]` means IPv6 if the machine has it.
        Some(_) if ipv6_socket().is_ok() => url.address.clone(),
        _ => address,
    }
}

fn has_dual_stack() -> bool {
    ipv6_socket().and_then(sockopt::ipv6_v6only) == Ok(false)
}

/// Binds an IPv6 wildcard socket to any free port, without listening on it.
fn ipv6_socket() -> rustix::io::Result<std::os::fd::OwnedFd> {
    let socket = net::socket(AddressFamily::INET6, SocketType::STREAM, None)?;
    net::bind(&socket, &SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, 0, 0, 0))?;
    Ok(socket)
}
