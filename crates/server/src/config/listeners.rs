//! The listeners that the settings ask for.

use super::ServerConfig;
use super::etcd::as_etcd::AsEtcd;
use crate::net::connections::AddressLimit;
use crate::net::listeners::{ListenAddress, ListenerSpec, Tls};
use crate::net::tls::Versions;

/// A protocol with its own listeners. The etcd API shares those of the native protocol.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    Native,
    ZooKeeper,
    Consul,
}

/// Returns the listeners of all protocols.
pub(crate) fn specs(config: &ServerConfig) -> Vec<(Service, ListenerSpec)> {
    let services = [
        (Service::Native, native(config)),
        (Service::ZooKeeper, zookeeper(config)),
        (Service::Consul, consul(config)),
    ];
    let pair = |(service, specs): (_, Vec<_>)| specs.into_iter().map(move |spec| (service, spec));
    services.into_iter().flat_map(pair).collect()
}

fn native(config: &ServerConfig) -> Vec<ListenerSpec> {
    let tcp = config.listen.as_ref().map(|address| ListenerSpec {
        flag: Some("--listen"),
        has_http: true,
        tls: config.tls.is_some().then_some(Tls::Shared(Versions::New)),
        ..ListenerSpec::new("listen", ListenAddress::Tcp(address.clone()))
    });
    let tcp = config.as_etcd.as_ref().map_or_else(|| Vec::from_iter(tcp), AsEtcd::listeners);
    let unix = config.listen_unix.as_ref();
    let unix = unix.map(|path| ListenerSpec::new("listen_unix", ListenAddress::Unix(path.clone())));
    let admin = config.admin_socket().map(|path| ListenerSpec {
        is_admin: true,
        ..ListenerSpec::new("admin_socket", ListenAddress::Unix(path))
    });
    tcp.into_iter().chain(unix).chain(admin).collect()
}

fn zookeeper(config: &ServerConfig) -> Vec<ListenerSpec> {
    // Connections with and without TLS are counted together.
    let max = config.zookeeper.max_client_connections;
    let address_limit = AddressLimit::new("zookeeper_max_client_connections", max);
    let spec = |setting, address: &String| ListenerSpec {
        protocol: Some("ZooKeeper"),
        address_limit: Some(address_limit.clone()),
        tls: config.tls.is_some().then_some(Tls::Shared(Versions::Old)),
        ..ListenerSpec::new(setting, ListenAddress::AllTcp(address.clone()))
    };
    let plain = config.zookeeper.listen.as_ref().map(|address| ListenerSpec {
        flag: Some("--zookeeper"),
        ..spec("zookeeper_listen", address)
    });
    // `ServerConfig::check` has already reported any error in these settings.
    let tls = config.zookeeper.tls().ok().flatten();
    let tls = config.zookeeper.tls_listen.as_ref().zip(tls);
    let tls = tls.map(|(address, tls)| ListenerSpec {
        protocol: Some("ZooKeeper in TLS"),
        tls: Some(Tls::Own(tls)),
        ..spec("zookeeper_tls_listen", address)
    });
    plain.into_iter().chain(tls).collect()
}

fn consul(config: &ServerConfig) -> Vec<ListenerSpec> {
    let spec = |address: &String| ListenerSpec {
        protocol: Some("Consul"),
        flag: Some("--consul"),
        tls: config.tls.is_some().then_some(Tls::Shared(Versions::Old)),
        ..ListenerSpec::new("consul_listen", ListenAddress::AllTcp(address.clone()))
    };
    config.consul.listen.iter().map(spec).collect()
}
