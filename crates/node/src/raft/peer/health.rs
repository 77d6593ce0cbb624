//! Polls the clocks and the fitness verdicts of the other voters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::handshake::{self, Purpose};
use super::message::{Call, CallResponse};
use super::queries::send_call;
use crate::raft::consensus::Consensus;
use crate::{Defect, NodeId};

const INTERVAL: Duration = Duration::from_secs(2);

/// A slower response says too little about the voter's clock.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// A voter that is unreachable is retried after this time, or when it reconnects.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The result of the latest poll of a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Unknown,
    Reported(Option<Defect>),
}

/// The voters that have been polled at least once.
#[derive(Default)]
pub(crate) struct PeerHealth(watch::Sender<BTreeMap<NodeId, Health>>);

impl PeerHealth {
    pub(crate) fn get(&self, voter: NodeId) -> Health {
        self.0.borrow().get(&voter).copied().unwrap_or(Health::Unknown)
    }

    fn set(&self, voter: NodeId, health: Health) {
        self.0.send_if_modified(|all| all.insert(voter, health) != Some(health));
    }
}

/// Waits briefly until every voter has been polled once, so that a server that has just started
/// does not derive fencing tokens from its own clock alone.
pub(crate) async fn await_first_poll(consensus: &Consensus) {
    let (voters, mut polled) = (consensus.other_voters(), consensus.peer_health.0.subscribe());
    let is_complete = |all: &BTreeMap<_, _>| voters.iter().all(|voter| all.contains_key(voter));
    let _ = timeout(ROUND_TRIP_MAX, polled.wait_for(is_complete)).await;
}

/// Handles [`Call::Health`].
pub(super) fn respond(consensus: &Consensus) -> CallResponse {
    let wall_ms = consensus.context.environment.clock.wall_ms();
    CallResponse::Health { wall_ms, defect: consensus.fitness().defect() }
}

/// Runs until the node stops.
pub(crate) async fn run(consensus: Arc<Consensus>) {
    consensus.contacts.opened().await;
    let mut roles = consensus.roles();
    loop {
        let voters = consensus.other_voters();
        consensus.context.cluster_clock.retain(&voters);
        consensus.peer_health.0.send_modify(|all| all.retain(|voter, _| voters.contains(voter)));
        let polls: Vec<_> = voters.iter().map(|&voter| keep_polling(&consensus, voter)).collect();
        let changed = async {
            while consensus.other_voters() == voters {
                if roles.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        };
        tokio::select! {
            biased;
            () = changed => {}
            _ = join_all(polls), if !voters.is_empty() => {}
        }
    }
}

async fn keep_polling(consensus: &Consensus, voter: NodeId) {
    loop {
        poll_until_failure(consensus, voter).await;
        consensus.peer_health.set(voter, Health::Unknown);
        let reconnects = consensus.presence.reconnects(voter);
        let _ = timeout(RETRY_DELAY, consensus.presence.await_reconnect(voter, reconnects)).await;
    }
}

async fn poll_until_failure(consensus: &Consensus, voter: NodeId) -> Option<()> {
    let (context, address) = (&consensus.context, consensus.address_of(voter)?);
    let mut connection =
        handshake::connect(consensus, voter, &address, Purpose::Call).await.ok()?;
    loop {
        let (sent, call) = (context.now(), send_call(&mut connection, &Call::Health));
        let response = timeout(consensus.response_timeout(), call).await.ok()?.ok()?;
        let CallResponse::Health { wall_ms, defect } = response else { return None };
        let round_trip = context.now().since(sent);
        if round_trip <= ROUND_TRIP_MAX {
            let logged_ms = consensus.replica.lock().state.stamp().0;
            context.cluster_clock.record(voter, wall_ms, sent.plus(round_trip / 2), logged_ms);
        }
        consensus.peer_health.set(voter, Health::Reported(defect));
        sleep(INTERVAL).await;
    }
}
