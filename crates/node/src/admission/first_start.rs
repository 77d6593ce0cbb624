//! Decides whether a server without data may bootstrap a cluster.

use std::time::Duration;

use lockkeeper_core::ClusterId;

use super::Admission;
use crate::{NodeId, Start};

/// The ID of the only server that may bootstrap a cluster.
pub(crate) const BOOTSTRAP_SERVER: NodeId = 1;

/// How long an empty server 1 must be reachable before it bootstraps a cluster, so that the leader
/// of an existing cluster can contact it first.
pub(crate) const REACHABLE_MIN: Duration = Duration::from_millis(1_500);

/// What a server without data has observed in one round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Round<'a> {
    pub(crate) id: NodeId,
    pub(crate) start: &'a Start,
    /// The existing cluster whose ID this server has stored.
    pub(crate) adopted: Option<ClusterId>,
    /// Whether an existing cluster contacted this server before its restart.
    pub(crate) was_contacted: bool,
    /// For how long the peer port had been open when the round began. `None` if no cluster can know
    /// the port.
    pub(crate) reachable_for: Option<Duration>,
    /// Whether [`FirstStep::Gather`] has succeeded in this round.
    pub(crate) is_gathered: bool,
}

/// The next step of a server without data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstStep {
    AwaitData(ClusterId),
    /// Wait until an operator adds this server to a cluster.
    AwaitJoin,
    /// Wait for an operator. The value is the caller, unless the contact preceded the restart.
    ReportLostData(Option<(NodeId, ClusterId)>),
    /// Adopt the provisional cluster ID of the bootstrap server.
    Follow,
    /// Store a provisional cluster ID, and check that every listed server presents it.
    Gather,
    /// Wait for [`REACHABLE_MIN`].
    Listen,
    Bootstrap,
}

impl Admission {
    pub(crate) fn first_step(&self, round: &Round<'_>) -> FirstStep {
        if let Some(cluster) = round.adopted {
            return FirstStep::AwaitData(cluster);
        }
        let has_peers = match (round.start, round.id == BOOTSTRAP_SERVER) {
            (Start::Join, _) | (Start::Single, false) => return FirstStep::AwaitJoin,
            (Start::Together(_), false) => return FirstStep::Follow,
            (Start::Together(members), true) => members.len() > 1,
            (Start::Single, true) => false,
        };
        // Listed peers report whether the cluster of an earlier contact still exists.
        if self.caller.is_some() || (round.was_contacted && !has_peers) {
            FirstStep::ReportLostData(self.caller)
        } else if !round.is_gathered {
            FirstStep::Gather
        } else if round.reachable_for.is_some_and(|time| time < REACHABLE_MIN) {
            FirstStep::Listen
        } else {
            FirstStep::Bootstrap
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Member;
    use crate::admission::Event;

    #[test]
    fn any_sign_of_an_existing_cluster_prevents_a_bootstrap() {
        let listed = |count| {
            let member = |id| Member { id, peer_address: format!("n{id}:2380") };
            Start::Together((1..=count).map(member).collect())
        };
        // Each bit is one obstacle. Only listed peers can overrule the first.
        let cases: [(Start, &[u8]); 4] =
            [(Start::Join, &[]), (Start::Single, &[0]), (listed(1), &[0]), (listed(3), &[0, 1])];
        for (start, expected) in &cases {
            let bootstraps = |bits: &u8| {
                let has = |bit: u8| bits >> bit & 1 == 1;
                let mut admission = Admission::default();
                if has(1) {
                    admission.handle(Event::Contacted(2, ClusterId(7)));
                }
                let round = Round {
                    start,
                    was_contacted: has(0),
                    id: if has(2) { 2 } else { 1 },
                    adopted: has(3).then_some(ClusterId(7)),
                    reachable_for: Some(REACHABLE_MIN / if has(4) { 2 } else { 1 }),
                    is_gathered: !has(5),
                };
                admission.first_step(&round) == FirstStep::Bootstrap
            };
            assert_eq!((0..64).filter(bootstraps).collect::<Vec<_>>(), *expected, "{start:?}");
        }
    }
}
