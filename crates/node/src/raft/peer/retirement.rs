//! The messages with which a restored cluster retires its old cluster.
//!
//! An old server learns of its retirement from [`Message::Retire`], or from a handshake rejection.
//! Either way, it reports its [`Activity`] before it exits, because the successor's probes can no
//! longer find it afterwards. The report is lost if the connection fails at that moment.
//!
//! The successor may not know or reach the other old servers. The retired server therefore forwards
//! the retirement to them, and passes on their reports after its own.
//!
//! The transport authenticates these messages, like all others between peers.

use std::io;
use std::time::Duration;

use futures_util::future::{join, join_all};
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{ClusterId, Stamp};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::admission::denied;
use super::frame::Connection;
use super::handshake::{Caller, Hello, Purpose, own_identity, send_hello};
use crate::Member;
use crate::admission::{Admission, Event};
use crate::raft::codec;
use crate::raft::consensus::Consensus;
use crate::storage::cluster_id::is_bootstrapped;

/// The time limit for each step of a retirement: connecting, storing and responding.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// A request, which is part of the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The caller's cluster retires this cluster. The responses are the callee's [`Activity`], and
    /// then a list with those of its peers.
    Retire(ClusterId),
    /// The caller has been retired. The callee stores the consequences and closes the connection.
    Report(Activity),
    /// This successor has retired the caller, which is a peer. The response is an [`Activity`].
    Forward(ClusterId),
}

/// An old server's evidence that its cluster did work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Activity {
    has_leader: bool,
    last_change: Stamp,
    /// The old cluster's clock at the time of the report.
    now: Stamp,
}

impl Activity {
    fn of(consensus: &Consensus) -> Self {
        let has_leader = consensus.active_leader().is_some();
        let now = Stamp(consensus.context.wall_ms());
        Self { has_leader, now, last_change: consensus.replica.lock().state.stamp() }
    }

    /// Returns the time of the last change, corrected for a clock that is behind `own_now`.
    fn last_change_at(self, own_now: Stamp) -> Stamp {
        let lag_ms = own_now.0.saturating_sub(self.now.0);
        // The report's journey explains a smaller difference.
        let is_slow = Duration::from_millis(lag_ms) > STEP_TIMEOUT;
        Stamp(self.last_change.0.saturating_add(if is_slow { lag_ms } else { 0 }))
    }

    /// Records a sighting of `old`, unless it has done nothing new.
    fn account(self, consensus: &Consensus, old: ClusterId) {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::IgnoreRetiredWork) {
            return;
        }
        let last_change = self.last_change_at(Stamp(consensus.context.wall_ms()));
        let is_known = consensus.replica.lock().state.has_accounted_for(last_change);
        let has_worked = self.has_leader || !is_known;
        tracing::warn!(cluster = %old, has_worked, "retired a server of the original cluster");
        if has_worked {
            consensus.contacts.gate.handle(Event::OldClusterRan(old));
        }
    }
}

/// Retires `server` and its peers if it is running as a member of `old`.
pub(crate) async fn retire(consensus: &Consensus, old: ClusterId, server: &Member) {
    let retiring = async {
        let mut connection = send(consensus, server, Message::Retire(old)).await?;
        receive::<Activity>(&mut connection).await?.account(consensus, old);
        let peers: Vec<Activity> = receive(&mut connection).await?;
        peers.into_iter().for_each(|activity| activity.account(consensus, old));
        io::Result::Ok(())
    };
    if let Err(error) = retiring.await
        && matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData)
    {
        consensus.contacts.log_failed_retirement(&server.peer_address, &error);
    }
}

/// Retires this server's peers, and reports its and their activity to a server of the successor.
pub(crate) async fn report(consensus: &Consensus, successor: ClusterId, server: &Member) {
    let report = |activity| call(consensus, server, Message::Report(activity));
    let peers = async {
        let reports: Vec<_> = forward(consensus, successor).await.into_iter().map(report).collect();
        join_all(reports).await
    };
    join(report(Activity::of(consensus)), peers).await;
}

/// Retires this server's peers, and returns the activity of those that respond in time.
async fn forward(consensus: &Consensus, successor: ClusterId) -> Vec<Activity> {
    let mut calls = Vec::new();
    for (&id, node) in consensus.members().0.nodes() {
        if id != consensus.context.config.id {
            let peer = Member { id, peer_address: node.peer_address.clone() };
            let calling = async move { call(consensus, &peer, Message::Forward(successor)).await };
            calls.push(timeout(STEP_TIMEOUT / 2, calling));
        }
    }
    join_all(calls).await.into_iter().flatten().flatten().collect()
}

async fn call(consensus: &Consensus, server: &Member, message: Message) -> Option<Activity> {
    receive(&mut send(consensus, server, message).await.ok()?).await.ok()
}

async fn send(consensus: &Consensus, server: &Member, message: Message) -> io::Result<Connection> {
    let (purpose, from) = (Purpose::Retirement(message), own_identity(consensus));
    let hello = Hello { purpose, from, to: server.id };
    let connecting = send_hello(&consensus.context.environment, &server.peer_address, &hello);
    timeout(STEP_TIMEOUT, connecting).await?
}

async fn receive<T: DeserializeOwned>(connection: &mut Connection) -> io::Result<T> {
    let frame = timeout(STEP_TIMEOUT, connection.reader.next()).await??;
    codec::decode(&frame).ok_or_else(|| denied("it requires TLS, or is not a server".to_owned()))
}

/// Handles a message.
pub(super) async fn serve(
    consensus: &Consensus,
    caller: Caller,
    message: Message,
    mut connection: Connection,
) -> io::Result<()> {
    let (gate, ours) = (&consensus.contacts.gate, consensus.storage.identity.cluster());
    let unrelated = || denied("the retirement does not apply to this cluster".to_owned());
    let theirs = caller.cluster.filter(|it| is_bootstrapped(*it)).ok_or_else(unrelated)?;
    let (is_peer, retires_caller) =
        (Some(theirs) == ours, consensus.replica.lock().state.retires(theirs));
    let accept = |successor| {
        gate.handle(Event::Retired { successor, callee: None });
        gate.read(|it| it.retirement().map(drop)).ok_or_else(unrelated)
    };
    match message {
        // This does not count as a report, so the successor still has time to ask for one.
        Message::Forward(successor) if is_peer => {
            accept(successor)?;
            connection.send(&Activity::of(consensus)).await
        }
        Message::Retire(old) if Some(old) == ours && !is_peer => {
            accept(theirs)?;
            // The report acknowledges nothing, so it need not wait for a slow disk. The successor
            // repeats its message for as long as it exists.
            let own = Activity::of(consensus);
            let (sent, peers) = join(connection.send(&own), forward(consensus, theirs)).await;
            sent?;
            connection.send(&peers).await?;
            // The caller closes the connection when it has read the report.
            let _ = timeout(STEP_TIMEOUT, connection.reader.next()).await;
            gate.handle(Event::RetirementReported);
            Ok(())
        }
        Message::Report(activity) if retires_caller => {
            activity.account(consensus, theirs);
            Ok(timeout(STEP_TIMEOUT, gate.wait_until(Admission::are_sightings_stored)).await?)
        }
        Message::Retire(_) | Message::Report(_) | Message::Forward(_) => Err(unrelated()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_clock_does_not_hide_recent_work() {
        let own_now = 9_000_000;
        for lag_ms in [0, 3_000, 3_600_000] {
            let now = Stamp(own_now - lag_ms);
            let activity = Activity { has_leader: false, last_change: Stamp(now.0 - 500), now };
            assert_eq!(activity.last_change_at(Stamp(own_now)), Stamp(own_now - 500));
        }
    }
}
