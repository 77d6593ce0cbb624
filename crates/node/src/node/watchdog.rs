//! Background monitoring of slow or full disks, request timeouts and openraft failures.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use crate::node::Node;
use crate::storage::SLOW_SYNC;
use crate::{Monotonic, Unavailable};

/// The interval between watchdog checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A gap longer than this between checks means that the process was paused.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Interval between two checks of the free disk space.
pub(super) const DISK_SPACE_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum time for which a request waits for slow disks while there is a leader.
const DISK_WAIT_MIN: Duration = Duration::from_secs(5);

/// The interval between repeated warnings.
pub(super) const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// The latest period in which this node's thread did not run.
#[derive(Clone, Copy, Default)]
struct Pause {
    length: Duration,
    ended: Monotonic,
}

impl Pause {
    /// Extends a time limit for the requests that waited through the pause. Until the node has read
    /// its sockets again, it cannot tell whether the leader or the quorum is missing.
    fn extend(self, time_limit: Duration, now: Monotonic) -> Duration {
        if now.since(self.ended) < time_limit { time_limit + self.length } else { time_limit }
    }
}

/// Runs the checks until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let (mut next_warning, mut pause) = (node.context.now(), Pause::default());
    loop {
        let before = node.context.now();
        sleep(CHECK_INTERVAL).await;
        check_failures(&node);
        let (now, age) = (node.context.now(), node.storage.sync_age());
        let was_paused = now.since(before) > PAUSE_MIN;
        if was_paused {
            pause = Pause { length: now.since(before), ended: now };
        }
        check_requests(&node, pause, now);
        // After a pause, do not attribute the log thread's delay to the disk.
        if age <= SLOW_SYNC || was_paused {
            continue;
        }
        if now >= next_warning {
            next_warning = now.plus(WARN_INTERVAL);
            tracing::warn!(seconds = age.as_secs(), "an fsync is slow: requests are delayed");
        }
    }
}

/// Stops the node if openraft or the log has failed.
fn check_failures(node: &Node) {
    let fatal = node.consensus.raft().metrics().borrow_watched().running_state.clone().err();
    if let Some(fatal) = fatal {
        node.consensus.fail_raft(&fatal);
    }
    if let Some(fault) = node.storage.log.stats().fault {
        node.context.fail(fault);
    }
}

/// Polls the free disk space. Runs as a separate task because a stuck disk could block it.
pub(crate) async fn watch_disk_space(node: Arc<Node>) {
    loop {
        sleep(DISK_SPACE_INTERVAL).await;
        check_disk_space(&node).await;
    }
}

/// Fails requests that have waited too long for a leader or for their outcome. If a leader is
/// reachable, the delay is attributed to a slow disk and a longer timeout applies.
fn check_requests(node: &Node, pause: Pause, now: Monotonic) {
    let is_slow = node.tracker.is_served() && node.admin.outdated_member.lock().is_none();
    let time_limit = match is_slow {
        true => DISK_WAIT_MIN.max(5 * node.context.config.timers.election_max),
        false => node.context.request_timeout(),
    };
    let queued_bytes = node.proposer.batcher.queued_bytes();
    let (unproposed, unknown) = node.proposer.batcher.take_late(now, pause.extend(time_limit, now));
    let why = match is_slow {
        true => Unavailable::Overloaded { queued_bytes },
        false => node.admin.no_quorum(),
    };
    node.consensus.fail_all(&unproposed, &why);
    node.consensus.fail_all(&unknown, &Unavailable::Unknown);
}

/// Refreshes the free disk space of the data directory.
async fn check_disk_space(node: &Node) {
    let (disk, directory) =
        (Arc::clone(&node.context.environment.disk), node.context.config.data_dir.clone());
    let query = node.context.environment.run(move || disk.free_bytes(&directory));
    let Ok(free_bytes) = query.await else { return };
    let voters = || node.consensus.voters();
    node.storage.disk_space.set_own(&node.context.config, free_bytes, &voters);
}
