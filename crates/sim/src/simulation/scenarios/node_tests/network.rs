//! Faults of the simulated network, addressed by node ID.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_node::{BoxFuture, NodeId, PeerStream, Transport, TransportListener};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, duplex, split};

use super::cluster::{NODES_MAX, machine};
use crate::Nanos;
use crate::simulation::network::{Impairment, MachineId, Net, Peers};
use crate::simulation::server::member;

pub(super) struct Network {
    net: Net,
    firewall: Arc<Mutex<Firewall>>,
}

/// Counts, refuses and forwards connection attempts.
#[derive(Default)]
struct Firewall {
    attempts_by_address: BTreeMap<String, u64>,
    /// Pairs of a connecting node and a destination address.
    refused: BTreeSet<(NodeId, String)>,
    /// Addresses at which connection attempts hang.
    silent: BTreeSet<String>,
    /// Addresses whose connections close when the caller sends a large message.
    fragile: BTreeSet<String>,
    /// The target of each proxy address.
    proxies: BTreeMap<String, String>,
}

fn peers(id: NodeId) -> impl Iterator<Item = NodeId> {
    (1..=NODES_MAX).filter(move |&peer| peer != id)
}

/// Returns both directions of the link between two nodes.
fn directions(one: NodeId, other: NodeId) -> [(MachineId, MachineId); 2] {
    [(machine(one), machine(other)), (machine(other), machine(one))]
}

impl Network {
    pub(super) fn new(net: Net) -> Self {
        Self { net, firewall: Arc::default() }
    }

    /// Returns the transport for a new process of node `id`.
    pub(super) fn boot(&self, id: NodeId) -> Arc<dyn Transport> {
        let peers = Peers(self.net.boot(machine(id)));
        Arc::new(FilteredTransport { id, peers, firewall: Arc::clone(&self.firewall) })
    }

    /// Blocks all messages between two nodes.
    pub(super) fn partition(&self, one: NodeId, other: NodeId) {
        for (from, to) in directions(one, other) {
            self.net.set_link(from, to, true, Duration::ZERO);
        }
    }

    /// Blocks all messages to and from a node.
    pub(super) fn cut_off(&self, id: NodeId) {
        peers(id).for_each(|peer| self.partition(id, peer));
    }

    /// Resets a node's connections. Afterwards, only its peers can open new ones.
    pub(super) fn block_outbound(&self, id: NodeId) {
        peers(id).for_each(|peer| self.refuse(id, peer));
    }

    /// Resets a node's connections, and refuses new ones.
    pub(super) fn sever(&self, id: NodeId) {
        self.block_outbound(id);
        peers(id).for_each(|peer| self.refuse(peer, id));
    }

    /// Resets the connections from one node to another, and refuses new ones at its first address.
    pub(super) fn refuse(&self, from: NodeId, to: NodeId) {
        self.firewall.lock().refused.insert((from, member(to).peer_address));
        self.net.reset(machine(from), machine(to));
    }

    /// Makes all further attempts to connect to an address hang.
    pub(super) fn silence_address(&self, address: String) {
        self.firewall.lock().silent.insert(address);
    }

    /// Forwards all further connections to `address` to `target`.
    pub(super) fn proxy(&self, address: String, target: String) {
        self.firewall.lock().proxies.insert(address, target);
    }

    /// Drops the messages on a node's inbound connections. Outbound connections still work.
    pub(super) fn filter_inbound(&self, id: NodeId) {
        for peer in peers(id) {
            self.net.impair(machine(peer), machine(id), Some(Impairment::FilteredPorts));
        }
    }

    /// Drops large messages to and from a node.
    pub(super) fn lose_large_messages(&self, id: NodeId) {
        self.impair(id, Impairment::MtuBlackHole);
    }

    /// Sets the latency of all messages to and from a node.
    pub(super) fn slow_down(&self, id: NodeId, delay: Duration) {
        self.impair(id, Impairment::Latency(delay.as_nanos() as Nanos));
    }

    fn impair(&self, id: NodeId, impairment: Impairment) {
        for (from, to) in peers(id).flat_map(|peer| directions(id, peer)) {
            self.net.impair(from, to, Some(impairment));
        }
    }

    /// Closes each new connection to a node as soon as the caller sends a large message.
    pub(super) fn close_on_large_messages(&self, id: NodeId) {
        self.firewall.lock().fragile.insert(member(id).peer_address);
    }

    pub(super) fn heal(&self) {
        self.firewall.lock().refused.clear();
        self.net.heal();
    }

    /// Returns the number of attempts to connect to a node.
    pub(super) fn connection_attempts(&self, id: NodeId) -> u64 {
        self.attempts_at(&member(id).peer_address)
    }

    pub(super) fn attempts_at(&self, address: &str) -> u64 {
        self.firewall.lock().attempts_by_address.get(address).copied().unwrap_or(0)
    }
}

fn fragile(stream: Box<dyn PeerStream>) -> Box<dyn PeerStream> {
    const BYTES_MAX: usize = 8 << 10;
    let (caller, relay) = duplex(4 * BYTES_MAX);
    tokio::spawn(async {
        let (mut from_caller, mut to_caller) = split(relay);
        let (mut from_peer, mut to_peer) = split(stream);
        let requests = async {
            let mut bytes = vec![0; BYTES_MAX];
            while let len @ 1..BYTES_MAX = from_caller.read(&mut bytes).await? {
                to_peer.write_all(&bytes[..len]).await?;
            }
            io::Result::Ok(())
        };
        tokio::select! {
            biased;
            _ = requests => {}
            _ = copy(&mut from_peer, &mut to_caller) => {}
        }
    });
    Box::new(caller)
}

struct FilteredTransport {
    id: NodeId,
    peers: Peers,
    firewall: Arc<Mutex<Firewall>>,
}

impl Transport for FilteredTransport {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>> {
        let mut firewall = self.firewall.lock();
        *firewall.attempts_by_address.entry(address.to_owned()).or_default() += 1;
        if firewall.refused.contains(&(self.id, address.to_owned())) {
            return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
        }
        if firewall.silent.contains(address) {
            return Box::pin(std::future::pending());
        }
        if firewall.fragile.contains(address) {
            return Box::pin(async { Ok(fragile(self.peers.connect(address).await?)) });
        }
        match firewall.proxies.get(address).cloned() {
            Some(target) => Box::pin(async move { self.peers.connect(&target).await }),
            None => self.peers.connect(address),
        }
    }

    fn listen<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn TransportListener>>> {
        self.peers.listen(address)
    }
}
