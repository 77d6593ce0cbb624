//! The faults during which a cluster must make progress, and their bounds. The simulator and the
//! fault-injection tests each implement all of these faults.

use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use crate::checker::progress::Window;
use crate::workload::canary::Holder;
use crate::{Nanos, Rng};

/// The size of the largest packet that passes an MTU black hole.
pub const PACKET_BYTES_MAX: usize = 1_400;

/// The number of entries in a long log.
pub const LONG_LOG_ENTRIES: usize = 2_000;

/// A fault that is injected alone into a healthy cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastingFault {
    /// No fault.
    Control,
    /// The round-trip time between all servers rises to 150 ms.
    Latency150,
    /// The round-trip time between all servers rises to 300 ms.
    Latency300,
    /// All disks stall for 6 s.
    DisksStall6,
    /// All disks stall for 15 s.
    DisksStall15,
    /// Packets to the leader's listening ports are dropped. Its outgoing connections work.
    LeaderFiltered,
    /// The leader's peer packets above [`PACKET_BYTES_MAX`] are dropped.
    LeaderMtu,
    /// A follower stops responding, and the round-trip time between all sites is 200 ms.
    SilentFollower,
    /// An operator requests a leadership transfer to a server that died 3 s earlier.
    TransferToDead,
    /// The target of a leadership transfer dies during the transfer.
    TransferTargetDies,
    /// 30% of the peer packets are lost. See [`retransmission_delay`].
    PacketLoss,
    /// The leader's process is killed.
    LeaderCrash,
    /// The leader's process is killed after [`LONG_LOG_ENTRIES`] writes.
    LeaderCrashLongLog,
    /// The leader stops responding.
    SilentLeader,
    /// The leader's packets to its peers are dropped.
    LeaderCannotSend,
    /// The peers' packets to the leader are dropped.
    LeaderCannotReceive,
    /// The link between the leader and one follower fails in one direction.
    OneWayLink,
    /// Only the leader's disk stalls.
    LeaderDiskStall,
    /// Only one follower's disk stalls.
    FollowerDiskStall,
    /// The leader's process is paused for 500 ms.
    BriefStall,
    /// All servers are paused for 10 s.
    PauseAll,
}

impl LastingFault {
    /// All faults.
    pub const ALL: [Self; 21] = [
        Self::Control,
        Self::Latency150,
        Self::Latency300,
        Self::DisksStall6,
        Self::DisksStall15,
        Self::LeaderFiltered,
        Self::LeaderMtu,
        Self::SilentFollower,
        Self::TransferToDead,
        Self::TransferTargetDies,
        Self::PacketLoss,
        Self::LeaderCrash,
        Self::LeaderCrashLongLog,
        Self::SilentLeader,
        Self::LeaderCannotSend,
        Self::LeaderCannotReceive,
        Self::OneWayLink,
        Self::LeaderDiskStall,
        Self::FollowerDiskStall,
        Self::BriefStall,
        Self::PauseAll,
    ];

    /// Returns the name that selects the fault and identifies it in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Latency150 => "latency-150",
            Self::Latency300 => "latency-300",
            Self::DisksStall6 => "disks-stall-6",
            Self::DisksStall15 => "disks-stall-15",
            Self::LeaderFiltered => "leader-filtered",
            Self::LeaderMtu => "leader-mtu",
            Self::SilentFollower => "silent-follower",
            Self::TransferToDead => "transfer-to-dead",
            Self::TransferTargetDies => "transfer-target-dies",
            Self::PacketLoss => "packet-loss",
            Self::LeaderCrash => "leader-crash",
            Self::LeaderCrashLongLog => "leader-crash-long-log",
            Self::SilentLeader => "silent-leader",
            Self::LeaderCannotSend => "leader-cannot-send",
            Self::LeaderCannotReceive => "leader-cannot-receive",
            Self::OneWayLink => "one-way-link",
            Self::LeaderDiskStall => "leader-disk-stall",
            Self::FollowerDiskStall => "follower-disk-stall",
            Self::BriefStall => "brief-stall",
            Self::PauseAll => "pause-all",
        }
    }

    /// Returns how long the fault prevents all commits, regardless of how the servers react.
    #[must_use]
    pub const fn stall(self) -> Duration {
        Duration::from_millis(match self {
            Self::DisksStall6 => 6_000,
            Self::DisksStall15 => 15_000,
            Self::BriefStall => 500,
            Self::PauseAll => 10_000,
            _ => 0,
        })
    }

    /// Returns the longest permitted time without a grant.
    fn gap_max(self, is_multi_site: bool) -> Duration {
        let beyond_stall_ms = match self {
            Self::Control | Self::DisksStall6 | Self::DisksStall15 | Self::BriefStall => 1_000,
            // Elections and reconnections take several round trips, but wait for no timeout.
            Self::LeaderCrash | Self::LeaderCrashLongLog | Self::TransferToDead => {
                if is_multi_site { 2_000 } else { 1_000 }
            }
            Self::Latency150 | Self::Latency300 => 2_000,
            Self::SilentFollower | Self::TransferTargetDies | Self::PauseAll => 3_000,
            Self::LeaderFiltered
            | Self::SilentLeader
            | Self::LeaderCannotSend
            | Self::LeaderCannotReceive
            | Self::OneWayLink
            | Self::LeaderDiskStall
            | Self::FollowerDiskStall => 4_000,
            Self::LeaderMtu => 7_000,
            Self::PacketLoss => 10_000,
        };
        self.stall() + Duration::from_millis(beyond_stall_ms)
    }

    /// Returns the requirements for a `period` that starts with the fault.
    #[must_use]
    pub fn window(self, period: Range<Nanos>, canaries: usize, is_multi_site: bool) -> Window {
        Window {
            fault: self.name(),
            from: period.start,
            until: period.end,
            canaries,
            gap_max: self.gap_max(is_multi_site).as_nanos() as Nanos,
            survivors: match self {
                Self::PauseAll | Self::PacketLoss => &[Holder::Command],
                _ => &Holder::ALL,
            },
            recovery: 0,
            forbids_elections: matches!(
                self,
                Self::Control | Self::BriefStall | Self::TransferToDead
            ),
        }
    }
}

impl FromStr for LastingFault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|fault| fault.name() == name).ok_or_else(|| {
            let names = Self::ALL.map(Self::name).join(", ");
            format!("unknown fault {name:?}; the faults are: {names}")
        })
    }
}

/// Draws the delay that 30% packet loss adds to a TCP segment. The retransmission timeout starts at
/// 200 ms and doubles. The fourth retransmission always arrives, because unlimited delays would
/// violate any bound.
pub fn retransmission_delay(rng: &mut Rng) -> Duration {
    let losses = (0..4).take_while(|_| rng.below(100) < 30).count();
    Duration::from_millis(200 * ((1 << losses) - 1))
}
