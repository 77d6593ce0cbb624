//! ZooKeeper connection identities and ACL normalization.

use std::collections::HashSet;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use lockkeeper_core::{AclRef, IdRef, TOKEN_SCHEME};
use lockkeeper_wire::jute;
use sha1::{Digest, Sha1};

use crate::auth::identity::Identity;
use crate::net::limits::{AUTH_ACL_BYTES_MAX, CREDENTIALS_BYTES_MAX};

impl Identity {
    /// Whether this identity comes from one of ZooKeeper's own authentication schemes.
    fn is_authenticated(&self) -> bool {
        matches!(self.scheme.as_str(), "digest" | "sasl" | "x509")
    }

    /// Returns the name that `whoAmI` reports. For a digest identity, the name excludes the
    /// password hash. For the superuser, the name is empty.
    pub(crate) fn user(&self) -> &str {
        match self.scheme.as_str() {
            "digest" => self.id.split(':').next().unwrap_or(""),
            "super" => "",
            _ => &self.id,
        }
    }
}

/// Verifies the credentials and returns the resulting identities. Returns `None` if the scheme is
/// unknown or takes no credentials, or if the credentials are too long.
pub(crate) fn authenticate(
    scheme: &str,
    credentials: &[u8],
    address: IpAddr,
    super_digest: Option<&str>,
) -> Option<Vec<Identity>> {
    if credentials.len() > CREDENTIALS_BYTES_MAX {
        return None;
    }
    match scheme {
        "digest" => {
            let digest = digest(credentials);
            let is_super = super_digest == Some(digest.as_str());
            let mut ids: Vec<Identity> =
                is_super.then(|| Identity::new("super", "")).into_iter().collect();
            ids.push(Identity { scheme: "digest".to_owned(), id: digest });
            Some(ids)
        }
        // The connection has this identity already.
        "ip" => Some(vec![Identity::new("ip", &address.to_canonical().to_string())]),
        _ => None,
    }
}

/// Computes a digest ID: `user:` followed by the hash of `user:password`.
fn digest(credentials: &[u8]) -> String {
    let text = String::from_utf8_lossy(credentials);
    let user = text.split(':').next().unwrap_or("");
    format!("{user}:{}", BASE64.encode(Sha1::digest(credentials)))
}

/// Converts the ACLs of one request to the stored form.
pub(crate) struct FixUp<'a> {
    own: &'a [Identity],
    /// The remaining number of bytes by which the request may grow when `auth` entries are
    /// expanded.
    bytes_left: usize,
}

impl<'a> FixUp<'a> {
    /// Creates an ACL converter for a connection with the given identities.
    pub(crate) fn new(own: &'a [Identity]) -> Self {
        Self { own, bytes_left: AUTH_ACL_BYTES_MAX }
    }

    /// Removes duplicate ACL entries, and replaces `auth` entries with the connection's identities.
    /// Returns `None` if the ACL is invalid.
    pub(crate) fn fix(&mut self, acl: &'a jute::Acls<'a>) -> Option<Vec<AclRef<'a>>> {
        let mut fixed = Vec::new();
        let mut seen = HashSet::new();
        for jute::Acl { perms, id } in acl.iter() {
            let scheme = id.scheme?;
            if !seen.insert((perms, scheme, id.id)) {
                continue;
            }
            if scheme == "auth" {
                self.expand(perms, &mut fixed)?;
                continue;
            }
            let id = id.id?;
            if !is_valid(scheme, id) {
                return None;
            }
            fixed.push(AclRef { perms, id: IdRef { scheme, id } });
        }
        (!fixed.is_empty()).then_some(fixed)
    }

    fn expand(&mut self, perms: i32, fixed: &mut Vec<AclRef<'a>>) -> Option<()> {
        let before = fixed.len();
        // Several users may share an access token, so it must not widen a user's private ACL.
        let has_user = self.own.iter().any(Identity::is_authenticated);
        let is_creator = |id: &&Identity| {
            if has_user { id.is_authenticated() } else { id.scheme == TOKEN_SCHEME }
        };
        for id in self.own.iter().filter(is_creator) {
            let bytes = size_of::<AclRef<'_>>() + id.scheme.len() + id.id.len();
            self.bytes_left = self.bytes_left.checked_sub(bytes)?;
            fixed.push(AclRef { perms, id: id.as_ref() });
        }
        (fixed.len() > before).then_some(())
    }
}

/// Whether the id is valid in its scheme.
fn is_valid(scheme: &str, id: &str) -> bool {
    match scheme {
        "world" => id == "anyone",
        "digest" => {
            let mut parts = id.split(':');
            let (_, digest, more) = (parts.next(), parts.next(), parts.next());
            digest.is_some_and(|digest| !digest.is_empty()) && more.is_none()
        }
        "ip" => is_network(id),
        "x509" => id.contains('='),
        "sasl" | TOKEN_SCHEME => !id.is_empty(),
        _ => false,
    }
}

fn is_network(id: &str) -> bool {
    let (address, bits) = match id.split_once('/') {
        Some((address, bits)) => (address, Some(bits)),
        None => (id, None),
    };
    let Ok(address) = address.parse::<IpAddr>() else { return false };
    let bits_max = if address.is_ipv4() { 32 } else { 128 };
    bits.is_none_or(|bits| bits.parse::<u8>().is_ok_and(|bits| bits <= bits_max))
}

/// Returns a digest ID with its hash masked, for clients that may not change the ACL.
pub(crate) fn masked(id: IdRef<'_>) -> Option<String> {
    let (user, _) = id.id.split_once(':').filter(|_| id.scheme == "digest")?;
    Some(format!("{user}:x"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_matches_zookeeper_output() {
        assert_eq!(digest(b"user:pass"), "user:smGaoVKd/cQkjm7b88GyorAUz20=");
    }

    #[test]
    fn ip_acl_ids_must_be_valid_addresses_or_cidr_networks() {
        for id in ["10.0.0.1", "10.0.0.0/8", "::1", "fe80::/64", "0.0.0.0/0"] {
            assert!(is_network(id), "{id}");
        }
        for id in ["", "10.0.0", "10.0.0.0/33", "::1/129", "10.0.0.0/", "somewhere"] {
            assert!(!is_network(id), "{id}");
        }
    }
}
