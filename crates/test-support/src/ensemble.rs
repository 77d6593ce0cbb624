//! A three-server ZooKeeper ensemble in which one follower can be partitioned from its leader.

use crate::faulty_proxy::FaultyProxy;
use crate::ports::free_ports;
use crate::wait::soon;
use crate::zookeeper::ZooKeeper;

/// Client URLs for a cluster in which one server will be partitioned.
pub struct Urls {
    /// The URL that lists only the partitioned server.
    pub alone: String,
    /// The URL that lists all servers, with the partitioned server first.
    pub all: String,
    /// The URL that lists all servers except the partitioned one.
    pub others: String,
}

/// Three ZooKeeper servers, which are killed on drop.
pub struct Ensemble {
    /// The servers. The first is a follower that reaches the leader through a relay.
    servers: [ZooKeeper; 3],
    relays: Vec<FaultyProxy>,
}

impl Ensemble {
    /// Starts the servers and waits until all of them serve clients.
    pub async fn start() -> Self {
        let ports: [u16; 6] = free_ports();
        let mut relays = Vec::new();
        for port in &ports[1..3] {
            relays.push(FaultyProxy::start(*port).await);
        }
        let begin = |id: usize| {
            let relayed = [ports[0], relays[0].port, relays[1].port];
            let quorum = if id == 1 { &relayed } else { &ports[..3] };
            let line =
                |n: usize| format!("server.{}=127.0.0.1:{}:{}\n", n + 1, quorum[n], ports[n + 3]);
            let peers: String = (0..3).map(line).collect();
            ZooKeeper::begin(&[("SRV_ID", &id.to_string()), ("SRV_PEERS", &peers)])
        };
        // Start servers 2 and 3 first, so that one of them is elected before server 1 joins.
        let (mut two, mut three) = (begin(2), begin(3));
        let waits = tokio::task::spawn_blocking(move || {
            two.wait();
            three.wait();
            (two, three)
        });
        let (two, three) = soon("two servers", waits).await.unwrap();
        let mut one = begin(1);
        let waits = tokio::task::spawn_blocking(move || (one.wait(), one));
        let (mode, one) = soon("the third server", waits).await.unwrap();
        assert_eq!(mode, "follower");
        Self { servers: [one, two, three], relays }
    }

    /// Partitions the first server from the leader, or heals the partition.
    pub fn freeze(&self, is_frozen: bool) {
        self.relays.iter().for_each(|relay| relay.freeze(is_frozen));
    }

    /// Returns the client URLs of the ensemble.
    pub fn urls(&self) -> Urls {
        let hosts: Vec<_> =
            self.servers.iter().map(|server| format!("127.0.0.1:{}", server.port())).collect();
        let url = |hosts: &[String]| format!("zookeeper://{}", hosts.join(","));
        Urls { alone: url(&hosts[..1]), all: url(&hosts), others: url(&hosts[1..]) }
    }
}
