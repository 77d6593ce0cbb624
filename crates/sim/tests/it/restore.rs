//! Tests that a restored cluster is safe from its old cluster. `tests/mutations.rs` shows that the
//! simulation detects bugs.

use lockkeeper_sim::simulation::{Options, Suite};

use crate::passes;

#[test]
fn restored_cluster_accounts_for_its_old_cluster() {
    let options = Options { suite: Suite::Restore, ..Options::default() };
    let traces = [0, 1, 14, 0].map(|seed| passes(seed, &options).trace);
    assert_eq!(traces[0], traces[3], "the simulation is not deterministic");
}

#[test]
fn follower_that_catches_up_slowly_does_not_restart_the_grace_period_again() {
    passes(900_588_595_150, &Options { suite: Suite::Restore, ..Options::default() });
}
