//! The verdict on a server's fitness, which decides whether it may receive the leadership, whether
//! it is ready and whether it redirects its clients.

use serde::{Deserialize, Serialize};

/// A reason why a server is unfit. Peers exchange this type, so add variants only at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Defect {
    /// The server does not apply the entries that the others commit.
    Behind,
    /// The server's large packets do not reach a majority.
    LosesPackets,
    /// The server cannot reach a leader that others can.
    Partitioned,
    /// The server has less free disk space than its reserve.
    LowSpace,
    /// A write to the server's disk has taken more than 1 s.
    StalledDisk,
}

impl Defect {
    const ALL: [Self; 5] =
        [Self::Behind, Self::LosesPackets, Self::Partitioned, Self::LowSpace, Self::StalledDisk];

    /// Describes the defect from the affected server's point of view.
    #[must_use]
    pub const fn description(self) -> &'static str {
        match self {
            Self::Behind => {
                "the other servers commit entries that this server does not apply, because its \
                 disk or network is slow or it is receiving a snapshot"
            }
            Self::LosesPackets => {
                "this server's heartbeats reach the other servers, but its log entries do not: \
                 check the network's MTU and packet loss"
            }
            Self::Partitioned => "this server cannot reach the leader, but other servers can",
            Self::LowSpace => "this server's log disk is nearly full",
            Self::StalledDisk => "this server's disk is stalled",
        }
    }

    /// Returns whether new clients should use another server. A stalled disk alone is no reason,
    /// because all disks may have stalled. If the others commit, the server is also `Behind`.
    #[must_use]
    pub const fn prevents_readiness(self) -> bool {
        !matches!(self, Self::StalledDisk)
    }
}

/// The defects of this server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fitness {
    defects: [bool; Defect::ALL.len()],
    pub(super) follows_leader: bool,
}

impl Fitness {
    pub(super) const fn set(&mut self, defect: Defect, is_present: bool) {
        self.defects[defect as usize] = is_present;
    }

    pub(crate) const fn has(self, defect: Defect) -> bool {
        self.defects[defect as usize]
    }

    /// Returns the defect that affects clients most.
    pub(crate) fn defect(self) -> Option<Defect> {
        Defect::ALL.into_iter().find(|defect| self.has(*defect))
    }

    /// Returns whether the server may lead, or count towards a successor's majority. A server may
    /// be behind or partitioned only because of its current leader.
    pub(crate) const fn may_lead(self) -> bool {
        !(self.has(Defect::LosesPackets)
            || self.has(Defect::LowSpace)
            || self.has(Defect::StalledDisk))
    }

    /// Returns whether other servers can serve this server's clients, and it cannot. A follower
    /// that is low on space still can, and stores the same entries wherever they originate.
    pub(crate) const fn redirects(self) -> bool {
        self.has(Defect::Behind)
            || self.has(Defect::Partitioned)
            || (self.has(Defect::LosesPackets) && self.follows_leader)
    }
}
