//! Simulates a backup, a disaster, a restore, and several returns of the old cluster.
//!
//! The seed chooses the successor's size, IDs and addresses, whether it retires the old cluster,
//! and a sequence of episodes. A client on every server keeps running jobs. Once a restored server
//! could have seen the old cluster running, the simulation checks that it:
//!
//! - grants no lock while a client of the old cluster may hold one
//! - issues higher fencing tokens than the old cluster did
//! - does not repeat the old cluster's jobs
//! - eventually grants locks again
//!
//! It also checks that a replaced server never serves again, and that no server runs without its
//! log. Wall clocks are correct, and the old cluster never runs entirely unseen, because
//! `docs/operations/backup.md` declares those cases unprotected.

mod episodes;
mod ledger;
mod sites;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use self::sites::Sites;
use super::{Options, Outcome, Stats};
use crate::checker::Violation;

/// The outcome of a part of the simulation. An error describes a violation.
type Checked<T = ()> = Result<T, String>;

/// Runs one restore simulation.
pub(super) fn run(seed: u64, options: &Options) -> Outcome {
    let mut sites = Sites::new(seed);
    let mut stats = Stats::default();
    let violation = episodes::run(&mut sites, &mut stats.faults).err();
    stats.simulated = Duration::from_nanos(sites.now);
    stats.held = sites.ledger.lock().grants.iter().sum();
    let mut trace = DefaultHasher::new();
    (&sites.actions, stats.held).hash(&mut trace);
    Outcome {
        violations: Vec::from_iter(
            violation.map(|message| Violation { checker: "restore", message }),
        ),
        trace: trace.finish(),
        text: options.verbose.then(|| sites.actions.join("\n")),
        stats,
    }
}
