//! Finds a server's own entry in the `cluster` list, so that all servers can share one
//! configuration.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use lockkeeper_node::{Environment, Member, NodeId, member_in};
use lockkeeper_wire::HostPort;
use nix::ifaddrs::getifaddrs;

use super::{ConfigError, Settings};

/// Returns the configured ID, or else the one that the other settings imply.
pub(super) fn of(settings: &Settings) -> Result<NodeId, ConfigError> {
    let members = settings.cluster.as_deref().unwrap_or_default();
    match settings.id {
        Some(id) => Ok(id),
        None if settings.join == Some(true) => Err(ConfigError::MissingId),
        None if members.is_empty() => Ok(1),
        None => Machine {
            host_name: &rustix::system::uname().nodename().to_string_lossy(),
            listen_peer: settings.listen_peer.as_deref(),
            advertise_peer: settings.advertise_peer.as_deref(),
        }
        .find_id(members)
        // A server with data must start even if DNS is down, or if its address has changed.
        .or_else(|error| {
            let stored = |directory| member_in(directory, &*Environment::system().disk);
            settings.data_dir.as_deref().and_then(stored).ok_or(error)
        }),
    }
}

/// What a server knows about itself before it has an ID.
struct Machine<'a> {
    host_name: &'a str,
    listen_peer: Option<&'a str>,
    advertise_peer: Option<&'a str>,
}

impl Machine<'_> {
    /// Returns the ID of the only member that has the configured peer address, or else the host
    /// name, or else a local address. Only the last rule needs DNS, which may lag in Kubernetes.
    fn find_id(&self, members: &[Member]) -> Result<NodeId, ConfigError> {
        let rules: [&dyn Fn(&str) -> bool; 4] = [
            &|address| self.advertise_peer.is_some_and(|it| it.eq_ignore_ascii_case(address)),
            &|address| self.listen_peer.is_some_and(|it| it.eq_ignore_ascii_case(address)),
            // A lone member bootstraps without asking anyone, so a similar name is not enough.
            &|address| members.len() > 1 && self.has_host_name(address),
            &is_local,
        ];
        let mut candidates = Vec::new();
        for rule in rules {
            let mut found: Vec<_> = members.iter().filter(|it| rule(&it.peer_address)).collect();
            if found.len() > 1 {
                candidates = found.iter().map(|member| member.id).collect();
                found.retain(|member| self.has_port(&member.peer_address));
            }
            if let [member] = found[..] {
                return Ok(member.id);
            }
        }
        Err(ConfigError::OwnEntry { host_name: self.host_name.to_owned(), candidates })
    }

    /// Either name may lack its domain, but two different domains do not match.
    fn has_host_name(&self, address: &str) -> bool {
        let Some(HostPort { host, .. }) = HostPort::parse(address) else { return false };
        let is_short_for = |short: &str, long: &str| {
            long.split('.').next().is_some_and(|label| label.eq_ignore_ascii_case(short))
        };
        let host = host.trim_end_matches('.');
        host.parse::<IpAddr>().is_err()
            && (host.eq_ignore_ascii_case(self.host_name)
                || is_short_for(host, self.host_name)
                || is_short_for(self.host_name, host))
    }

    fn has_port(&self, address: &str) -> bool {
        let port = |address| HostPort::parse(address).map(|it| it.port);
        self.listen_peer.is_some_and(|own| port(own) == port(address))
    }
}

/// Whether the host resolves to an address of this machine. Being able to bind an address does not
/// prove that, because of `ip_nonlocal_bind`.
fn is_local(address: &str) -> bool {
    let own: Vec<IpAddr> = (getifaddrs().into_iter().flatten())
        .filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|it| it.ip().into());
            v4.or_else(|| address.as_sockaddr_in6().map(|it| it.ip().into()))
        })
        .collect();
    let is_own = |address: SocketAddr| address.ip().is_loopback() || own.contains(&address.ip());
    address.to_socket_addrs().is_ok_and(|mut addresses| addresses.any(is_own))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse;

    const ANONYMOUS: Machine<'_> =
        Machine { host_name: "other", listen_peer: None, advertise_peer: None };

    fn find(machine: &Machine<'_>, list: &str) -> Result<NodeId, String> {
        machine.find_id(&parse::members(list).unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn host_name_matches_with_or_without_its_domain() {
        for (host_name, list) in [
            ("lk-1", "1=lk-10.lk:2380,2=lk-1.lk.ns.svc.cluster.local.:2380"),
            ("LK-1.example", "1=lk-0:2380,2=lk-1:2380"),
            ("lk.b.example", "1=lk.a.example:2380,2=lk.b.example:2380"),
        ] {
            assert_eq!(find(&Machine { host_name, ..ANONYMOUS }, list), Ok(2), "{list}");
        }
    }

    #[test]
    fn configured_peer_address_takes_precedence() {
        let list = "1=lk-0:2380,2=240.0.0.2:2380,3=240.0.0.3:2380";
        let machine =
            Machine { host_name: "lk-0", listen_peer: Some("240.0.0.2:2380"), ..ANONYMOUS };
        assert_eq!(find(&machine, list), Ok(2));
        let machine = Machine { advertise_peer: Some("240.0.0.3:2380"), ..machine };
        assert_eq!(find(&machine, list), Ok(3));
    }

    #[test]
    fn local_address_matches_and_the_port_selects_among_several() {
        assert_eq!(find(&ANONYMOUS, "1=240.0.0.1:2380,2=127.0.0.1:2380"), Ok(2));
        let machine = Machine { listen_peer: Some("0.0.0.0:2381"), ..ANONYMOUS };
        assert_eq!(find(&machine, "1=127.0.0.1:2380,2=127.0.0.1:2381"), Ok(2));
    }

    #[test]
    fn id_is_never_guessed() {
        let error = find(&ANONYMOUS, "1=127.0.0.1:2380,2=127.0.0.2:2380").unwrap_err();
        assert!(error.contains("the entries [1, 2] all match"), "{error}");
        let machine = Machine { host_name: "lk", ..ANONYMOUS };
        find(&machine, "1=lk.invalid:2380").unwrap_err();
        let machine = Machine { host_name: "240", ..ANONYMOUS };
        let error = find(&machine, "1=240.0.0.1:2380,2=0.0.0.0:2380").unwrap_err();
        assert!(error.contains("no entry has the host name \"240\""), "{error}");
    }
}
