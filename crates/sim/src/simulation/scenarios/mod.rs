//! Directed scenarios, which are fixed sequences of faults that occur too rarely in random
//! schedules.
//!
//! The seed varies the timings, the cluster size and the settings. A scenario also fails if it does
//! not reach the state that it is meant to test.

mod cluster;
mod delayed_opening;
mod deposed_leader;
mod elections;
pub(super) mod fault_pairs;
#[cfg(test)]
mod node_tests;
mod paused_server;
pub(super) mod progress;
#[cfg(test)]
mod reentered_lock;
mod renewals;
mod resumed_session;

use std::time::Duration;

use self::cluster::Cluster;
use super::{Options, Outcome};
use crate::checker::Violation;
use crate::recorder::Recorder;
use crate::rng::Rng;

/// A function that runs one scenario. It returns a description of the violation if it finds one.
type Scenario = fn(&mut Cluster) -> Result<(), String>;

const SCENARIOS: [(&str, Scenario); 9] = [
    ("delayed-acks-read", deposed_leader::serves_no_stale_read),
    ("delayed-acks-heartbeat", deposed_leader::renews_no_expired_session),
    ("delayed-acks-renewal", deposed_leader::renews_no_expired_lease),
    ("sequential-renewals", renewals::are_no_slower_than_writes),
    ("pause-during-fsync", paused_server::reports_no_stuck_disk),
    ("similarly-slow-disks", elections::similarly_slow_disks_cause_no_transfer),
    ("rejected-cluster-id", elections::rejected_cluster_id_is_retried_slowly),
    ("resumed-session", resumed_session::is_rejected_while_its_expiry_commits),
    ("delayed-opening", delayed_opening::opens_no_session_again),
];

/// Runs every scenario once, each on a new cluster.
pub(super) fn run(seed: u64, options: &Options) -> Outcome {
    let mut rng = Rng::new(seed);
    let mut outcome = Outcome::default();
    for (name, scenario) in SCENARIOS {
        let recorder = if options.verbose { Recorder::verbose() } else { Recorder::default() };
        recorder.note(0, name);
        let size = *rng.pick(&[3, 3, 5]);
        let mut cluster = Cluster::start(rng.fork(), size, recorder.clone());
        let violation = scenario(&mut cluster).err();
        outcome.stats.simulated += Duration::from_nanos(cluster.now);
        outcome.stats.faults.insert(name, 1);
        drop(cluster);
        let record = recorder.finish();
        let violations = violation.into_iter().chain(record.contradictions);
        outcome.violations.extend(violations.map(|message| Violation { checker: name, message }));
        outcome.trace = outcome.trace.rotate_left(1) ^ record.trace;
        if let Some(text) = record.text {
            outcome.text.get_or_insert_default().push_str(&text);
        }
    }
    outcome
}
