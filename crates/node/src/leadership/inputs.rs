//! What the leadership policy knows about its node.

use std::time::Duration;

use super::Defect;
use crate::{Monotonic, NodeConfig, NodeId, Timers};

/// The configuration that affects leadership.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(super) id: NodeId,
    pub(super) priority: u32,
    pub(super) timers: Timers,
}

impl Settings {
    pub(crate) const fn of(config: &NodeConfig) -> Self {
        Self { id: config.id, priority: config.leader_priority, timers: config.timers }
    }

    /// A witness leads only if no other server can.
    pub(super) const fn is_witness(&self) -> bool {
        self.priority == 0
    }

    /// The shortest time for which a voter must be preferable before it receives the leadership.
    pub(crate) fn transfer_delay_min(&self) -> Duration {
        Duration::from_secs(5).max(10 * self.timers.election_max)
    }
}

/// The current state of the node.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: u64,
    /// The voters in the log, in ascending order.
    pub(crate) voters: Vec<NodeId>,
    pub(crate) is_single_voter: bool,
    pub(crate) has_active_leader: bool,
    /// When any leader last sent an append or a heartbeat.
    pub(crate) led_at: Option<Monotonic>,
    /// When `leader` last did.
    pub(crate) leader_contact: Option<Monotonic>,
    pub(crate) leader_reconnects: u64,
    /// How long the leader may send nothing before it is considered failed.
    pub(crate) failure_timeout: Duration,
    /// The highest round-trip time to a voter other than the leader.
    pub(crate) round_trip_max: Duration,
    pub(crate) round_trip_median: Duration,
    /// How long the log has been waiting for the disk.
    pub(crate) sync_age: Duration,
    pub(crate) is_low_on_space: bool,
    /// A random number.
    pub(crate) jitter: u8,
    /// Whether a quorum responds to heartbeats. This field and the rest are set only on a leader.
    pub(crate) has_quorum: bool,
    pub(crate) appended: Option<u64>,
    pub(crate) committed: Option<u64>,
    /// The latest time since which enough followers for a majority have forwarded a message.
    pub(crate) linked_at: Monotonic,
    /// The reachable voters whose priority is known.
    pub(crate) reachable: Vec<Voter>,
}

/// Another voter, as the leader sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Voter {
    pub(crate) id: NodeId,
    pub(crate) priority: u32,
    pub(crate) reconnects: u64,
}

/// The result of a leader's search for a successor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SurveyResult {
    /// Whether the leader's large packets reach a majority.
    pub(crate) reaches_quorum: bool,
    /// The best voter that has proved that it could commit without the leader.
    pub(crate) successor: Option<NodeId>,
}

/// An occurrence that a [`View`] does not show.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// The server may take part in elections after this delay.
    Admitted(Duration),
    /// The leader of this term refused a connection, so its process has exited.
    LeaderRefused(u64),
    /// A voter rejected this server in favour of another candidate in this term.
    VoteSplit(u64),
    /// A candidate lacks some of this server's entries.
    CandidateLags,
    CampaignStarted,
    SavingVote,
    /// Persisting a vote took this long.
    VoteSaved(Duration),
    /// Repeating a slow write of a vote took this long.
    VoteSavedAgain(Duration),
    /// The server read no messages for this long, because it was applying entries.
    Busy(Duration),
    /// A defect has appeared or disappeared.
    Detected(Defect, bool),
    Surveyed(SurveyResult),
    /// Whether this server's large packets reached a majority.
    PacketsTested(bool),
    StepDownEnded,
    /// This voter would have served the recent requests faster.
    FasterLeader(NodeId),
    PreferenceEnded,
}
