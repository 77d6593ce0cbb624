//! Network addresses in the form `host:port`.

use std::fmt;
use std::net::IpAddr;

/// A host and a port. The host is not resolved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostPort<'a> {
    /// A name or an IP address, without brackets.
    pub host: &'a str,
    /// A listener can use 0 for any free port.
    pub port: u16,
}

/// The reason why a text is not an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AddressError(String);

impl<'a> HostPort<'a> {
    /// Parses `host:port`. An IPv6 address needs no brackets, because the port is required.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let (host, port) = text.rsplit_once(':')?;
        Self::of(host, port).ok()
    }

    /// Parses `host`, `host:port`, `[IPv6]` or `[IPv6]:port` as the address of a server.
    ///
    /// # Errors
    ///
    /// Fails if the host is invalid or ambiguous, or the port is not from 1 to 65535.
    pub fn parse_or(text: &'a str, default_port: u16) -> Result<Self, AddressError> {
        let with_port = text.rsplit_once(':').filter(|(_, port)| !port.contains(']'));
        let Some((host, port)) = with_port else {
            return Ok(Self { host: bare_host(text)?, port: default_port });
        };
        if host.contains(':') && !host.starts_with('[') {
            return Err(AddressError(format!("write the IPv6 address {text:?} in brackets")));
        }
        match Self::of(host, port)? {
            Self { port: 0, .. } => Err(invalid_port(port)),
            address => Ok(address),
        }
    }

    fn of(host: &'a str, port: &str) -> Result<Self, AddressError> {
        Ok(Self { host: bare_host(host)?, port: port.parse().map_err(|_| invalid_port(port))? })
    }

    /// Returns whether the host is a loopback IP address or `localhost`.
    #[must_use]
    pub fn is_loopback(self) -> bool {
        self.host.eq_ignore_ascii_case("localhost") || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// Returns whether the host stands for every address of a machine.
    #[must_use]
    pub fn is_wildcard(self) -> bool {
        self.ip().is_some_and(|ip| ip.is_unspecified())
    }

    /// Returns the host if it is an IP address.
    #[must_use]
    pub fn ip(self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

impl fmt::Display for HostPort<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

fn bare_host(text: &str) -> Result<&str, AddressError> {
    let host = match text.strip_prefix('[') {
        Some(rest) => rest
            .strip_suffix(']')
            .ok_or_else(|| AddressError(format!("{text:?} must end with a closing bracket")))?,
        None => text,
    };
    match host.chars().find(|c| c.is_whitespace() || "/@?#[]".contains(*c)) {
        Some(odd) => Err(AddressError(format!("invalid character {odd:?} in the host {host:?}"))),
        None if host.is_empty() => Err(AddressError("a host is missing".to_owned())),
        None => Ok(host),
    }
}

fn invalid_port(port: &str) -> AddressError {
    AddressError(format!("{port:?} is not a valid port (1 to 65535)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_has_the_same_host_with_a_required_or_an_optional_port() {
        for (written, host) in [("db1", "db1"), ("10.0.0.1", "10.0.0.1"), ("[::1%lo]", "::1%lo")] {
            let (text, expected) = (format!("{written}:7"), HostPort { host, port: 7 });
            assert_eq!(HostPort::parse(&text), Some(expected));
            assert_eq!(HostPort::parse_or(&text, 1), Ok(expected));
            assert_eq!(HostPort::parse_or(written, 7), Ok(expected));
            assert_eq!(HostPort::parse(written), None);
            assert_eq!(expected.to_string(), text);
        }
        for text in ["", ":7", "a:", "a:65536", "a/b:7", "a b:7", "[::1:7", "[::1]x:7", "[]:7"] {
            assert!(
                HostPort::parse(text).is_none() && HostPort::parse_or(text, 1).is_err(),
                "{text}"
            );
        }
        for text in ["::1:7", "a:0"] {
            assert!(
                HostPort::parse(text).is_some() && HostPort::parse_or(text, 1).is_err(),
                "{text}"
            );
        }
    }

    #[test]
    fn loopback_and_wildcard_addresses_are_recognized() {
        for (texts, expected) in [
            (["127.9.8.7:1", "[::1]:1", "localhost:1"], (true, false)),
            (["0.0.0.0:1", "[::]:1", ":::1"], (false, true)),
            (["10.0.0.1:1", "[fe80::1]:1", "db1:1"], (false, false)),
        ] {
            for address in texts.into_iter().filter_map(HostPort::parse) {
                assert_eq!((address.is_loopback(), address.is_wildcard()), expected, "{address}");
            }
        }
    }
}
