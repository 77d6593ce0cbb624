//! etcd listener and member URLs.

use std::fmt;

use lockkeeper_node::NodeId;
use lockkeeper_wire::HostPort;

/// A URL of the form `http://host:port` or `https://host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Url {
    pub(crate) has_tls: bool,
    /// The `host:port` part of the URL.
    pub(crate) address: String,
}

impl Url {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not a URL like http://host:2379 or https://host:2379");
        let (scheme, address) = text.trim().split_once("://").ok_or_else(wrong)?;
        let has_tls = scheme.eq_ignore_ascii_case("https");
        let is_of_host = |it: char| it.is_ascii_alphanumeric() || ".-_:[]%".contains(it);
        let is_address = address.len() < 300 && HostPort::parse(address).is_some();
        let is_scheme = has_tls || scheme.eq_ignore_ascii_case("http");
        match is_scheme && is_address && address.chars().all(is_of_host) {
            true => Ok(Self { has_tls, address: address.to_owned() }),
            false => Err(wrong()),
        }
    }

    /// Whether the host is a wildcard address.
    pub(crate) fn is_any(&self) -> bool {
        HostPort::parse(&self.address).is_some_and(HostPort::is_wildcard)
    }

    /// Derives the node ID for a member that is added with this peer URL. etcd has no flag for the
    /// ID, so the cluster and the new server each derive it from the URL. The result is higher than
    /// the ID of any initial member.
    pub(crate) fn joining_id(&self) -> NodeId {
        let address = self.address.to_ascii_lowercase();
        let hash = ring::digest::digest(&ring::digest::SHA256, address.as_bytes());
        1_000 + hash.as_ref()[..3].iter().fold(0, |id, byte| id << 8 | u64::from(*byte))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.has_tls { "https" } else { "http" }, self.address)
    }
}
