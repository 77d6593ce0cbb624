//! Runs a canary on a simulated machine.

use std::sync::Arc;

use lockkeeper::{Client, ClientBuilder, Owner};
use lockkeeper_node::NodeId;
use tokio::runtime::Handle;

use super::network::Sockets;
use super::{ClientClock, ClientNetwork, MachineClock, server};
use crate::recorder::Recorder;
use crate::workload::canary::{Canary, Host};
use crate::{Attempt, ClientId, Nanos, Observation, Rng};

struct SimulatedHost {
    url: String,
    clock: Arc<MachineClock>,
    network: Arc<ClientNetwork>,
    recorder: Recorder,
}

/// The main task of a canary's process. Canary 0 prefers the first server, canary 1 the second, and
/// so on.
pub(super) async fn run(
    canary: Canary,
    server_count: usize,
    sockets: Sockets,
    clock: Arc<MachineClock>,
    recorder: Recorder,
    mut rng: Rng,
) {
    let mut servers: Vec<_> = (1..=server_count as NodeId).map(server::client_address).collect();
    servers.rotate_left(canary.number);
    let url = format!("lockkeeper://{}", servers.join(","));
    let network = Arc::new(ClientNetwork::new(sockets, rng.fork()));
    canary.run(&SimulatedHost { url, clock, network, recorder }, rng).await;
}

impl Host for SimulatedHost {
    fn builder(&self) -> ClientBuilder {
        Client::builder()
            .url(&self.url)
            .owner(Owner::default())
            .clock(Arc::new(ClientClock(Arc::clone(&self.clock))))
            .network(Arc::clone(&self.network) as _)
            .runtime(Handle::current())
    }

    fn now(&self) -> Nanos {
        self.clock.now()
    }

    fn to_global(&self, boottime: u64) -> Nanos {
        self.clock.to_global(boottime)
    }

    fn record(&self, observed: Observation) {
        self.recorder.record(self.now(), observed);
    }

    fn client(&self) -> ClientId {
        self.recorder.client()
    }

    fn attempt(&self) -> Attempt {
        self.recorder.attempt()
    }
}
