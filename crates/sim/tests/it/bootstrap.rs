//! Tests that a second cluster is never created when servers are bootstrapped, added or cloned, or
//! when they lose their disks.

use lockkeeper_sim::simulation::{Options, Suite};

use crate::{passes, run_simulator};

#[test]
fn operator_mistakes_never_bootstrap_a_second_cluster() {
    let options = Options { suite: Suite::Bootstrap, ..Options::default() };
    for seed in 0..12 {
        let stats = passes(seed, &options).stats;
        assert!(stats.count("cluster-bootstrapped") > 0, "seed {seed}: {stats}");
    }
}

/// With this seed, there is no leader when the operator first tries to add server 3.
#[test]
fn operator_repeats_an_addition_after_an_election() {
    passes(1_276_048_585_744, &Options { suite: Suite::Bootstrap, ..Options::default() });
}

/// `scripts/soak.sh` parses this line.
#[test]
fn bootstrap_subcommand_ends_with_a_summary() {
    let result = run_simulator("bootstrap --seeds 2 --from 12 --threads 2");
    assert!(result.status.success(), "{result:?}");
    let output = String::from_utf8_lossy(&result.stdout);
    let words: Vec<_> = output.lines().last().unwrap_or_default().split(' ').collect();
    assert!(matches!(words[..], ["2", "seeds,", _, "0", "broken;", ..]), "{output}");
}
