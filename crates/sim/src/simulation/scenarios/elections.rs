//! Scenarios in which slow disks or slow links affect a leader's election.

use std::time::Duration;

use lockkeeper_core::SessionId;
use lockkeeper_node::{LEADER_PRIORITY_DEFAULT, Timers};

use super::cluster::Cluster;
use super::deposed_leader::stable_leader;
use crate::simulation::network::Impairment;
use crate::simulation::server::{AGGRESSIVE_TIMERS, Settings};
use crate::simulation::{MILLI, SECOND};

const TTL_MS: u32 = 600_000;

/// A transfer would cost several fsyncs, and gain little.
pub(super) fn similarly_slow_disks_cause_no_transfer(cluster: &mut Cluster) -> Result<(), String> {
    // With short timers, a lost packet alone could cause an election.
    let settings = Settings::production(Timers::LAN, LEADER_PRIORITY_DEFAULT);
    cluster.replace(vec![settings; cluster.servers.len()]);
    let leader = stable_leader(cluster)?;
    cluster.commit_session(leader, SessionId(1), TTL_MS)?;
    let term = cluster.node(leader).term();
    // A write and its fsync take twice as long, so only the leader's disk counts as stalled.
    cluster.servers.iter().for_each(|server| server.disk.stall(Duration::from_millis(470)));
    cluster.servers[leader].disk.stall(Duration::from_millis(cluster.rng.between(650, 700)));
    for session in 2..6 {
        cluster.commit_session(leader, SessionId(session), TTL_MS)?;
    }
    match cluster.node(leader).term() == term {
        true => Ok(()),
        false => Err("the leader changed although all disks were similarly slow".to_owned()),
    }
}

/// The first leader's acknowledgements arrive so late that Raft rejects its proposals. It must
/// retry the cluster ID at a limited rate, without starting its other tasks again.
pub(super) fn rejected_cluster_id_is_retried_slowly(cluster: &mut Cluster) -> Result<(), String> {
    // The followers must not replace the leader.
    let [election_min, election_max] = [20, 40].map(Duration::from_secs);
    let patient = Timers { election_min, election_max, ..Timers::LAN };
    let timers = [AGGRESSIVE_TIMERS, patient, patient];
    cluster.replace(timers.map(|it| Settings::production(it, LEADER_PRIORITY_DEFAULT)).into());
    let leader = cluster.wait_for("a server leads", |it| it.leader(None))?;
    for peer in cluster.peers_of(leader) {
        cluster.net.impair(peer, leader, Some(Impairment::Latency(220 * MILLI)));
    }
    let rejected =
        |count| move |it: &Cluster| (it.marks("cluster-id-rejected") >= count).then_some(it.now);
    let first = cluster.wait_for("the cluster ID is rejected", rejected(1))?;
    let fourth = cluster.wait_for("it is rejected three more times", rejected(4))?;
    if fourth - first < SECOND / 4 {
        return Err("the leader retried the cluster ID without a pause".to_owned());
    }
    if cluster.marks("leader-tasks-started") > 1 {
        return Err("the leader started its tasks twice".to_owned());
    }
    cluster.net.heal();
    cluster.commit_session(leader, SessionId(1), TTL_MS)
}
