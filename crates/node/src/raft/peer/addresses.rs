//! Chooses the address at which to connect to a member.
//!
//! Registering a member's new address requires a commit, and that commit may require the member.
//! A server therefore uses another address for as long as the registered one fails: the one that
//! the member has announced, or else the one in the configured member list. The handshake checks
//! the member's identity at any address.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::timeout;

use super::handshake::{self, Purpose};
use crate::NodeId;
use crate::raft::consensus::Consensus;

/// The addresses that replace members' registered addresses. They are not persisted.
#[derive(Default)]
pub(crate) struct Fallbacks(Mutex<BTreeMap<NodeId, Fallback>>);

struct Fallback {
    /// The address that has failed. The fallback ends when another one is registered.
    registered: String,
    address: String,
}

impl Fallbacks {
    fn get(&self, peer: NodeId, registered: &str) -> Option<String> {
        let mut fallbacks = self.0.lock();
        fallbacks.retain(|&id, it| id != peer || it.registered == registered);
        fallbacks.get(&peer).map(|it| it.address.clone())
    }

    fn set(&self, peer: NodeId, registered: &str, address: &str) {
        let fallback = Fallback { registered: registered.to_owned(), address: address.to_owned() };
        self.0.lock().insert(peer, fallback);
    }

    fn clear(&self, peer: NodeId) {
        self.0.lock().remove(&peer);
    }

    /// Switches to the other address, unless that has happened since the attempt began.
    fn fail(&self, peer: NodeId, registered: &str, tried: &str, configured: Option<&str>) {
        match (self.get(peer, registered), configured) {
            (Some(address), _) if address == tried => self.clear(peer),
            (None, Some(other)) if tried == registered && other != registered => {
                self.set(peer, registered, other);
            }
            _ => {}
        }
    }
}

impl Consensus {
    /// Returns the address to dial for `address`. Only a registered address is replaced.
    pub(super) fn dial_address(&self, peer: NodeId, address: &str) -> String {
        let fallback = || self.fallbacks.get(peer, address);
        let fallback = self.is_registered(peer, address).then(fallback).flatten();
        fallback.unwrap_or_else(|| address.to_owned())
    }

    /// Records that a connection to `tried`, which [`Self::dial_address`] returned for `address`,
    /// has failed.
    pub(super) fn record_failed_address(&self, peer: NodeId, address: &str, tried: &str) {
        if self.is_registered(peer, address) {
            let listed = self.context.config.listed_members().iter().find(|it| it.id == peer);
            self.fallbacks.fail(peer, address, tried, listed.map(|it| &*it.peer_address));
        }
    }

    fn is_registered(&self, peer: NodeId, address: &str) -> bool {
        self.address_of(peer).as_deref() == Some(address)
    }

    /// Returns the address that this server uses for each member.
    pub(super) fn dial_addresses(&self) -> BTreeMap<NodeId, String> {
        let (members, _) = self.members();
        members.nodes().map(|(&id, it)| (id, self.dial_address(id, &it.peer_address))).collect()
    }

    /// Uses `address` for another member if it responds there, and not at its registered address.
    pub(crate) async fn learn_address(&self, peer: NodeId, address: &str) {
        let (members, _) = self.members();
        let Some(member) = members.get_node(&peer).filter(|it| !it.is_removed()) else { return };
        let registered = &member.peer_address;
        if peer == self.context.config.id
            || address == registered
            || !self.responds_at(peer, address).await
        {
            return;
        }
        if self.responds_at(peer, registered).await {
            self.fallbacks.clear(peer);
        } else if self.dial_address(peer, registered) != address {
            tracing::info!(peer, address, "this peer responds at a new address");
            self.fallbacks.set(peer, registered, address);
            self.presence.signal_reconnect(peer);
        }
    }

    async fn responds_at(&self, peer: NodeId, address: &str) -> bool {
        let connecting = handshake::connect_at(self, peer, address, Purpose::Probe);
        matches!(timeout(handshake::probe_timeout(self), connecting).await, Ok(Ok(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_alternate_between_the_registered_and_the_configured_address() {
        let fallbacks = Fallbacks::default();
        let after = |tried| {
            fallbacks.fail(2, "old", tried, Some("listed"));
            fallbacks.get(2, "old")
        };
        let expected = [Some("listed".to_owned()), Some("listed".to_owned()), None, None];
        assert_eq!(["old", "old", "listed", "listed"].map(after), expected);
    }

    #[test]
    fn announced_address_lasts_until_it_fails_or_another_one_is_registered() {
        let fallbacks = Fallbacks::default();
        fallbacks.set(2, "old", "new");
        for earlier_attempt in ["old", "listed"] {
            fallbacks.fail(2, "old", earlier_attempt, Some("listed"));
            assert_eq!(fallbacks.get(2, "old").as_deref(), Some("new"));
        }
        fallbacks.fail(2, "old", "new", None);
        assert_eq!(fallbacks.get(2, "old"), None);

        fallbacks.set(2, "old", "new");
        assert_eq!((fallbacks.get(2, "newer"), fallbacks.get(2, "old")), (None, None));
    }
}
