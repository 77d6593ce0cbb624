//! The defence against DNS rebinding. Another site could point its own name at this server, and a
//! browser would then treat the server as that site.

use std::net::IpAddr;

use hyper::header::{HOST, ORIGIN};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;

use crate::auth::Caller;
use crate::config::ServerConfig;

/// The host names under which anonymous clients are served.
#[derive(Default)]
pub(crate) struct HostNames(Vec<String>);

impl HostNames {
    pub(crate) fn of(config: &ServerConfig) -> Self {
        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let own = ["localhost".to_owned(), machine].into_iter().chain(config.host());
        Self(own.chain(config.http_names.clone()).chain(config.tls_names.clone()).collect())
    }

    /// Returns whether a request is addressed to one of the names, or to an IP address.
    pub(crate) fn accept(&self, head: &Parts) -> bool {
        let Some(host) = host(head) else { return true };
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let host = authority.host().trim_matches(['[', ']']).trim_end_matches('.');
        host.parse::<IpAddr>().is_ok() || self.0.iter().any(|it| it.eq_ignore_ascii_case(host))
    }

    /// Checks the host only for anonymous requests from a web page, because etcd and Consul clients
    /// may use any name. Browsers send `Origin` with every method except `GET` and `HEAD`.
    pub(crate) fn check_browser(&self, head: &Parts, caller: &Caller) -> Result<(), &'static str> {
        const DENIAL: &str = "this server is not known under the requested host name; use its IP \
                              address, or add the name to the setting http_names";
        let is_checked = head.headers.contains_key(ORIGIN) && caller.principal().name().is_none();
        if is_checked && !self.accept(head) { Err(DENIAL) } else { Ok(()) }
    }
}

/// Returns the requested host and port, from HTTP/2's `:authority` or from the `Host` header.
pub(crate) fn host(head: &Parts) -> Option<&str> {
    let header = || head.headers.get(HOST).map(|value| value.to_str().unwrap_or("?"));
    head.uri.authority().map(Authority::as_str).or_else(header)
}
