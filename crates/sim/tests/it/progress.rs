//! Tests that a cluster makes progress during partial failures. The soak test covers all faults and
//! layouts.

use lockkeeper_sim::lasting_fault::LastingFault;
use lockkeeper_sim::simulation::{Options, Suite};

use crate::passes;

/// Seeds that select three servers in one site and in three sites.
const LAN: u64 = 0;
const WAN: u64 = 1;

fn assert_progress(fault: LastingFault, seed: u64) {
    let options = Options { suite: Suite::Progress(Some(fault)), ..Options::default() };
    let progress = passes(seed, &options).stats.progress;
    let holders = if seed & 2 == 0 { 9 } else { 15 };
    assert_eq!(progress.values().map(|it| it.holders).sum::<usize>(), holders, "{progress:?}");
}

#[test]
fn cluster_makes_progress_during_network_faults() {
    assert_progress(LastingFault::Latency300, LAN);
    assert_progress(LastingFault::LeaderFiltered, LAN);
    assert_progress(LastingFault::LeaderMtu, LAN);
}

#[test]
fn holders_survive_stalls() {
    assert_progress(LastingFault::DisksStall15, LAN);
    assert_progress(LastingFault::PauseAll, LAN);
}

#[test]
fn multi_site_cluster_makes_progress_without_one_server() {
    assert_progress(LastingFault::SilentFollower, WAN);
    assert_progress(LastingFault::TransferToDead, WAN);
}

#[test]
fn old_leader_is_elected_again_if_the_transfer_target_dies() {
    assert_progress(LastingFault::TransferTargetDies, 3_000_228_412_056);
}

#[test]
fn session_is_not_resumed_on_a_former_leader_that_loses_large_packets() {
    assert_progress(LastingFault::LeaderMtu, 1_070_524_395_050);
    assert_progress(LastingFault::LeaderMtu, 1_070_524_395_051);
}

#[test]
fn split_vote_is_repeated_promptly_if_the_transfer_target_dies() {
    assert_progress(LastingFault::TransferTargetDies, 329_402_108_988);
    assert_progress(LastingFault::TransferTargetDies, 1_798_708_487_000_055);
}

#[test]
fn leader_that_goes_silent_just_after_its_election_is_replaced_promptly() {
    assert_progress(LastingFault::TransferTargetDies, 1_798_708_487_000_007);
}

#[test]
fn cluster_makes_progress_and_keeps_its_time_during_pairs_of_faults() {
    let options = Options { suite: Suite::FaultPairs, ..Options::default() };
    for seed in [1, 6, 24] {
        let progress = passes(seed, &options).stats.progress;
        assert_eq!(progress.values().map(|it| it.windows).sum::<usize>(), 2, "{progress:?}");
    }
}
