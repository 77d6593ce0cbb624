//! The members' client addresses, which clients use when the servers in their URL fail.
//!
//! A wrong address is harmless, because clients check the cluster ID before they use a server.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockkeeper_core::{ClusterId, KeyServer};
use lockkeeper_node::{Member, NodeHandle, NodeId};
use lockkeeper_wire::HostPort;
use lockkeeper_wire::native as wire;
use parking_lot::Mutex;

use crate::config::{ServerConfig, is_loopback};

/// Builds the list, and keeps it until the replicated state from which it was built changes.
#[derive(Debug, Default)]
pub(crate) struct ServerList {
    /// This server's client port, or `None` if it lists no servers.
    port: Option<u16>,
    /// This server's ID and profile, if it publishes its client address. The others are assumed
    /// to do the same. The replicated profile is missing or outdated for a moment after a start.
    own: Option<(NodeId, KeyServer)>,
    allows_loopback: bool,
    cached: Mutex<Option<Cached>>,
}

#[derive(Debug)]
struct Cached {
    members_since: u64,
    cluster: ClusterId,
    profiles: BTreeMap<u64, KeyServer>,
    list: Arc<wire::ServerList>,
}

impl ServerList {
    pub(super) fn new(config: &ServerConfig, port: Option<u16>) -> Self {
        let allows_loopback = config.advertise.is_some();
        let listen = config.listen.as_deref().and_then(HostPort::parse);
        let is_remote = allows_loopback || listen.is_some_and(|it| !is_loopback(it.host));
        let profile = config.profile(port).filter(|_| config.has_client_address());
        let own = profile.map(|profile| (config.node.id, profile));
        Self { port: port.filter(|_| is_remote), own, allows_loopback, cached: Mutex::default() }
    }

    /// Returns the current list. It is the same allocation for as long as it does not change.
    pub(super) fn current(&self, node: &NodeHandle) -> Option<Arc<wire::ServerList>> {
        let port = self.port?;
        let members_since = node.readiness().borrow().members_since;
        let mut cached = self.cached.lock();
        let (cluster, changed) = node.query(|state, _| {
            let (cluster, profiles) = (state.cluster(), state.keys().servers());
            let is_current = cached.as_ref().is_some_and(|it| {
                (it.members_since, Some(it.cluster), &it.profiles)
                    == (members_since, cluster, profiles)
            });
            (cluster, (!is_current).then(|| profiles.clone()))
        });
        if let Some(profiles) = changed {
            let (cluster, members) = (cluster?, node.status().members);
            let addresses =
                members.iter().filter_map(|it| self.address(&it.member, &profiles, port)).collect();
            let list = Arc::new(wire::ServerList { cluster_id: cluster.to_string(), addresses });
            *cached = Some(Cached { members_since, cluster, profiles, list });
        }
        cached.as_ref().map(|it| Arc::clone(&it.list))
    }

    /// Returns the member's published address, or else its peer host with this server's port.
    fn address(
        &self,
        member: &Member,
        profiles: &BTreeMap<u64, KeyServer>,
        port: u16,
    ) -> Option<String> {
        let profile = match &self.own {
            Some((id, own)) if *id == member.id => Some(own),
            Some(_) => profiles.get(&member.id),
            None => None,
        };
        let url = profile.and_then(|it| it.client_urls.first()?.split_once("://"));
        let address = match url {
            Some((_, address)) => HostPort::parse(address)?,
            None => HostPort { port, ..HostPort::parse(&member.peer_address)? },
        };
        let is_usable =
            !address.is_wildcard() && (self.allows_loopback || !is_loopback(address.host));
        is_usable.then(|| address.to_string())
    }
}
