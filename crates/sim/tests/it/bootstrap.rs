//! Tests that a second cluster is never created when servers are bootstrapped, added or cloned, or
//! when they lose their disks.

use lockkeeper_sim::simulation::bootstrap;

/// The default number of seeds. `BOOTSTRAP_SEEDS` overrides it, and `BOOTSTRAP_FROM` sets the first
/// seed. The test runs 20× faster with `--profile hunt`.
const SEEDS: u64 = 12;

#[test]
fn operator_mistakes_never_bootstrap_a_second_cluster() {
    let setting = |name: &str, otherwise: u64| {
        let set = std::env::var(name).ok();
        set.map_or(otherwise, |set| set.parse().expect("the variable should be a number"))
    };
    let (from, seeds) = (setting("BOOTSTRAP_FROM", 0), setting("BOOTSTRAP_SEEDS", SEEDS));
    let mut clusters = 0;
    for seed in from..from + seeds {
        let outcome = bootstrap::run(seed);
        assert!(
            outcome.violations.is_empty(),
            "seed {seed}: {:#?}\n{:#?}",
            outcome.violations,
            outcome.actions
        );
        clusters += outcome.clusters;
    }
    assert!(clusters as u64 >= seeds, "{clusters} clusters in {seeds} simulations");
}
