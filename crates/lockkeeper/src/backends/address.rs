//! Parses the part of a backend URL after the scheme: `host:port,…[/path][?tls=DIR][&user=NAME…]`.
//!
//! Secrets are read from files, so that they never appear in URLs, process lists or logs.

use std::collections::BTreeMap;
use std::path::Path;

#[cfg(any(feature = "etcd", feature = "zookeeper"))]
use super::credentials::{Reloading, read_secret};
use crate::transport::path::typed_path;
use crate::transport::url::parse_tcp;

/// The maximum number of servers in a URL.
const SERVERS_MAX: usize = 64;

const NO_CREDENTIALS: &str = "specify credentials as URL options: ?user=NAME&password_file=PATH";

/// A parsed backend URL, without its scheme.
pub(super) struct Address {
    /// Each server as `host:port`, with IPv6 addresses in brackets.
    pub(super) servers: Vec<String>,
    /// The URL path. It is either empty, or has a leading slash and no trailing slash.
    pub(super) path: String,
    options: BTreeMap<String, String>,
}

/// The credentials of an etcd or ZooKeeper account.
#[cfg(any(feature = "etcd", feature = "zookeeper"))]
pub(super) struct User {
    pub(super) name: String,
    pub(super) password: Reloading<String>,
}

impl Address {
    /// Parses a URL whose scheme has been removed. `supported` lists the query options that the
    /// backend supports.
    pub(super) fn parse(rest: &str, port: u16, supported: &[&str]) -> Result<Self, String> {
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        if location.contains("://") {
            let advice = "list the servers as host:port,… and enable TLS with ?tls=PATH";
            return Err(format!("a server address must not have its own scheme; {advice}"));
        }
        let (hosts, path) = match location.find('/') {
            Some(at) => (&location[..at], location[at..].trim_end_matches('/')),
            None => (location, ""),
        };
        let servers = hosts.split(',').map(|host| server(host, port));
        // Do not quote an address that is the start of a password.
        let hide = |why| if rest.contains('@') { NO_CREDENTIALS.to_owned() } else { why };
        let servers = servers.collect::<Result<Vec<_>, _>>().map_err(hide)?;
        let mut options = BTreeMap::new();
        for part in query.split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            if !supported.contains(&name) || value.is_empty() {
                // Do not quote the value, which may be a misplaced secret.
                return Err(format!(
                    "unknown or empty URL option {name:?}; the options are {}",
                    supported.join(", ")
                ));
            }
            let is_path = name == "tls" || name.ends_with("_file");
            let value = if is_path { typed_path(value)? } else { value.to_owned() };
            options.insert(name.to_owned(), value);
        }
        if servers.len() > SERVERS_MAX {
            return Err(format!("the URL lists more than {SERVERS_MAX} servers"));
        }
        Ok(Self { servers, path: path.to_owned(), options })
    }

    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    /// Returns the path of the CA file or certificate directory, if TLS is enabled.
    pub(super) fn tls(&self) -> Option<&Path> {
        self.option("tls").map(Path::new)
    }

    /// Reads the credentials that `user=` and `password_file=` specify.
    #[cfg(any(feature = "etcd", feature = "zookeeper"))]
    pub(super) fn user(&self) -> Result<Option<User>, String> {
        match (self.option("user"), self.option("password_file").map(str::to_owned)) {
            (Some(name), Some(path)) => {
                let password = Reloading::new(move || read_secret(&path))?;
                Ok(Some(User { name: name.to_owned(), password }))
            }
            (None, None) => Ok(None),
            (Some(_), None) => Err("user=NAME requires password_file=PATH".to_owned()),
            (None, Some(_)) => Err("password_file=PATH requires user=NAME".to_owned()),
        }
    }
}

fn server(host: &str, port: u16) -> Result<String, String> {
    if host.contains('@') {
        return Err(NO_CREDENTIALS.to_owned());
    }
    // Look for the port only after the brackets of an IPv6 address.
    let end = host.rfind(']').map_or(0, |at| at + 1);
    let is_bare = !host.is_empty() && !host[end..].contains(':');
    let host = if is_bare { format!("{host}:{port}") } else { host.to_owned() };
    parse_tcp(&host).map(|endpoint| endpoint.to_string())
}
