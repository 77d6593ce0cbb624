//! The messages with which a restored cluster retires its old cluster.
//!
//! An old server learns of its retirement from [`Message::Retire`], or from a handshake rejection.
//! Either way, it reports its [`Activity`] before it exits, because the successor's probes can no
//! longer find it afterwards. The report is lost if the connection fails at that moment.
//!
//! The transport authenticates these messages, like all others between peers.

use std::io;
use std::time::Duration;

use lockkeeper_core::{ClusterId, Stamp};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::admission::denied;
use super::frame::Connection;
use super::handshake::{Caller, Hello, Purpose, own_identity, send_hello};
use crate::Member;
use crate::admission::{Admission, Event};
#[cfg(feature = "mutations")]
use crate::mutation::{Mutation, mutated};
use crate::raft::codec;
use crate::raft::consensus::Consensus;
use crate::storage::cluster_id::is_bootstrapped;

/// The time limit for each step of a retirement: connecting, storing and responding.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// A request, which is part of the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The caller's cluster retires this cluster. The response is an [`Activity`].
    Retire(ClusterId),
    /// The caller has been retired. The callee stores the consequences and closes the connection.
    Report(Activity),
}

/// An old server's evidence that its cluster did work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Activity {
    has_leader: bool,
    last_change: Stamp,
}

impl Activity {
    fn of(consensus: &Consensus) -> Self {
        let has_leader = consensus.active_leader().is_some();
        Self { has_leader, last_change: consensus.replica.lock().state.stamp() }
    }

    /// Records a sighting of `old`, unless it has done nothing new.
    fn account(self, consensus: &Consensus, old: ClusterId) {
        #[cfg(feature = "mutations")]
        if mutated(Mutation::IgnoreRetiredWork) {
            return;
        }
        let is_known = consensus.replica.lock().state.has_accounted_for(self.last_change);
        let has_worked = self.has_leader || !is_known;
        tracing::warn!(cluster = %old, has_worked, "retired a server of the original cluster");
        if has_worked {
            consensus.contacts.gate.handle(Event::OldClusterRan(old));
        }
    }
}

/// Retires `server` if it is running as a member of `old`.
pub(crate) async fn retire(consensus: &Consensus, old: ClusterId, server: &Member) {
    if let Some(activity) = call(consensus, server, Message::Retire(old)).await {
        activity.account(consensus, old);
    }
}

/// Reports this retired server's activity to a server of the successor.
pub(crate) async fn report(consensus: &Consensus, server: &Member) {
    call(consensus, server, Message::Report(Activity::of(consensus))).await;
}

async fn call(consensus: &Consensus, server: &Member, message: Message) -> Option<Activity> {
    let (purpose, from) = (Purpose::Retirement(message), own_identity(consensus));
    let hello = Hello { purpose, from, to: server.id };
    let connecting = send_hello(&consensus.context.environment, &server.peer_address, &hello);
    let mut connection = timeout(STEP_TIMEOUT, connecting).await.ok()?.ok()?;
    codec::decode(&timeout(STEP_TIMEOUT, connection.reader.next()).await.ok()?.ok()?)
}

/// Handles a message from another cluster.
pub(super) async fn serve(
    consensus: &Consensus,
    caller: Caller,
    message: Message,
    mut connection: Connection,
) -> io::Result<()> {
    let (gate, ours) = (&consensus.contacts.gate, consensus.storage.identity.cluster());
    let unrelated = || denied("the retirement does not apply to this cluster".to_owned());
    let theirs = caller.cluster.filter(|it| is_bootstrapped(*it) && Some(*it) != ours);
    let theirs = theirs.ok_or_else(unrelated)?;
    let retires_caller = consensus.replica.lock().state.retires(theirs);
    match message {
        Message::Retire(old) if Some(old) == ours => {
            gate.handle(Event::Retired { successor: theirs, callee: None });
            if gate.read(|it| it.retirement().is_none()) {
                return Err(unrelated());
            }
            // The report acknowledges nothing, so it need not wait for a slow disk. The successor
            // repeats its message for as long as it exists.
            connection.send(&Activity::of(consensus)).await?;
            // The caller closes the connection when it has read the report.
            let _ = timeout(STEP_TIMEOUT, connection.reader.next()).await;
            gate.handle(Event::RetirementReported);
            Ok(())
        }
        Message::Report(activity) if retires_caller => {
            activity.account(consensus, theirs);
            Ok(timeout(STEP_TIMEOUT, gate.wait_until(Admission::are_sightings_stored)).await?)
        }
        Message::Retire(_) | Message::Report(_) => Err(unrelated()),
    }
}
