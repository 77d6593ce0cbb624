//! Injects one [`LastingFault`] into a cluster that has a canary beside each server.
//!
//! Four consecutive seeds run the same fault on three and five servers, in one site and in three
//! sites. The seed also varies when the fault starts, and which follower it affects.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockkeeper_core::{Command, Revision};
use lockkeeper_node::{ClientConnection, LEADER_PRIORITY_DEFAULT, Timers};

use super::cluster::Cluster;
use crate::checker::progress::Window;
use crate::checker::{self, Violation};
use crate::lasting_fault::{LONG_LOG_ENTRIES, LastingFault};
use crate::recorder::{Record, Recorder};
use crate::simulation::network::{Impairment, MachineId};
use crate::simulation::server::Settings;
use crate::simulation::{MILLI, Options, Outcome, SECOND, Stats};
use crate::workload::canary::{Canary, Holder};
use crate::{Nanos, Observation, Rng};

/// How long a fault lasts. This exceeds the longest TTL, and the time after which leadership
/// returns to a preferred server.
pub(super) const DURATION: Nanos = 30 * SECOND;

/// The leader priority in each site. The last site has only a witness.
const PRIORITIES: [u32; 3] = [10, 5, 0];

const ROUND_TRIPS_MS: [[u64; 3]; 3] = [[0, 12, 70], [12, 0, 80], [70, 80, 0]];

/// The placement of the servers.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) size: usize,
    is_multi_site: bool,
}

impl Layout {
    /// Returns the site of a server or canary in a multi-site cluster.
    fn site(self, machine: MachineId) -> usize {
        machine % self.size / (self.size / 2)
    }

    fn settings(self, server: MachineId) -> Settings {
        match self.is_multi_site {
            true => Settings::production(Timers::WAN, PRIORITIES[self.site(server)]),
            false => Settings::production(Timers::LAN, LEADER_PRIORITY_DEFAULT),
        }
    }

    fn set_distances(self, cluster: &Cluster, round_trip_ms: impl Fn(usize, usize) -> u64) {
        for (from, to) in pairs(2 * self.size) {
            let round_trip = round_trip_ms(self.site(from), self.site(to)) * MILLI;
            cluster.net.set_distance(from, to, round_trip / 2);
        }
    }
}

/// Runs `fault`, or the fault that the seed selects.
pub(in crate::simulation) fn run(
    seed: u64,
    fault: Option<LastingFault>,
    options: &Options,
) -> Outcome {
    let index = (seed / 4) as usize % LastingFault::ALL.len();
    let fault = fault.unwrap_or(LastingFault::ALL[index]);
    simulate(seed, fault.name(), options, |cluster, layout, errors| {
        Some(vec![observe(cluster, layout, fault, errors)?])
    })
}

/// Starts the cluster that the seed selects, and checks the windows that `observe` returns.
pub(super) fn simulate(
    seed: u64,
    name: &'static str,
    options: &Options,
    observe: impl FnOnce(&mut Cluster, Layout, &mut Vec<String>) -> Option<Vec<Window>>,
) -> Outcome {
    let layout = Layout { size: if seed & 2 == 0 { 3 } else { 5 }, is_multi_site: seed & 1 == 1 };
    let recorder = if options.verbose { Recorder::verbose() } else { Recorder::default() };
    let settings = (0..layout.size).map(|server| layout.settings(server)).collect();
    let mut cluster = Cluster::start_with(Rng::new(seed), settings, recorder.clone());
    let mut errors = Vec::new();
    let windows = observe(&mut cluster, layout, &mut errors);
    let now = cluster.now;
    recorder.record(now, Observation::Finished);
    drop(cluster);
    let Record { mut history, contradictions, marks, trace, text } = recorder.finish();
    history.windows.extend(windows.unwrap_or_default());
    let mut violations = checker::check_all(&history);
    let errors = errors.into_iter().chain(contradictions);
    violations.extend(errors.map(|message| Violation { checker: name, message }));
    let network = if layout.is_multi_site { "wan" } else { "lan" };
    let faults = [(name, 1)].into();
    let mut stats = Stats { faults, marks, ..Stats::of(&history, now) };
    let rows = stats.progress.into_iter();
    stats.progress = rows.map(|(fault, row)| (format!("{fault} {network}"), row)).collect();
    Outcome { violations, trace, text, stats }
}

/// Runs the cluster until the fault has lasted for [`DURATION`]. Adds the violations that the
/// history does not show to `errors`.
fn observe(
    cluster: &mut Cluster,
    layout: Layout,
    fault: LastingFault,
    errors: &mut Vec<String>,
) -> Option<Window> {
    let leader = prepare(cluster, layout, Some(fault)).map_err(|error| errors.push(error)).ok()?;
    let window =
        fault.window(cluster.now..cluster.now + DURATION, layout.size, layout.is_multi_site);
    errors.extend(inject(cluster, layout, fault, leader).err());
    run_until(cluster, window.until, errors);
    Some(window)
}

/// Runs the cluster, and adds an error for each server that exits.
pub(super) fn run_until(cluster: &mut Cluster, until: Nanos, errors: &mut Vec<String>) {
    while cluster.now < until {
        cluster.run_for(10, 10);
        for server in 0..cluster.servers.len() {
            if let Some(reason) = cluster.servers[server].ended() {
                errors.push(format!("node {} exited: {reason}", server + 1));
                cluster.kill(server, false);
            }
        }
    }
}

/// Brings the cluster and its canaries into a steady state, and returns the leader. `fault` is
/// `None` if the faults are drawn later.
pub(super) fn prepare(
    cluster: &mut Cluster,
    layout: Layout,
    fault: Option<LastingFault>,
) -> Result<MachineId, String> {
    let find_leader = |it: &mut Cluster| it.wait_for("a server leads", |it| it.leader(None));
    find_leader(cluster)?;
    cluster.run_for(1_000, 1_000);
    if fault == Some(LastingFault::LeaderCrashLongLog) {
        let leader = find_leader(cluster)?;
        fill_log(cluster, leader)?;
    }
    if layout.is_multi_site {
        // This saves the wait for the automatic transfer.
        let leader = find_leader(cluster)?;
        transfer(cluster, leader, 0);
        cluster.wait_for("the preferred server leads", |it| it.servers[0].leads().then_some(()))?;
        layout.set_distances(cluster, |from, to| ROUND_TRIPS_MS[from][to]);
    }
    for number in 0..layout.size {
        cluster.start_canary(Canary {
            number,
            holders: &Holder::ALL,
            probe_interval: Duration::from_millis(200),
            has_large_writes: matches!(fault, None | Some(LastingFault::LeaderMtu)),
        });
    }
    cluster.run_for(2_000, 2_000);
    if fault == Some(LastingFault::SilentFollower) {
        layout.set_distances(cluster, |from, to| if from == to { 0 } else { 200 });
    }
    // The range covers every phase of the session heartbeats.
    cluster.run_for(1_000, 8_000);
    find_leader(cluster)
}

fn fill_log(cluster: &mut Cluster, leader: MachineId) -> Result<(), String> {
    const BATCH: usize = 500;
    for _ in 0..LONG_LOG_ENTRIES / BATCH {
        let done = Arc::new(OnceLock::new());
        let own = Arc::clone(&done);
        cluster.spawn(leader, |node| async move {
            let connection = ClientConnection::new(node);
            for _ in 0..BATCH {
                let command = Command::RaiseRevision { to: Revision(0) };
                while connection.execute(&command).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
            own.get_or_init(|| ());
        });
        cluster.wait_for("the log has grown", |_| done.get().copied())?;
    }
    Ok(())
}

fn inject(
    cluster: &mut Cluster,
    layout: Layout,
    fault: LastingFault,
    leader: MachineId,
) -> Result<(), String> {
    use LastingFault as F;
    let servers: Vec<MachineId> = (0..layout.size).collect();
    let peers = cluster.peers_of(leader);
    let follower = *cluster.rng.pick(&peers);
    // The last peer may be a witness, which is never the target of a transfer.
    let target = *cluster.rng.pick(&peers[..peers.len() - 1]);
    let variant = cluster.rng.one_in(2);
    cluster.note(&format!(
        "{}: leader machine {leader}, follower {follower}, target {target}, variant {variant}",
        fault.name()
    ));
    let net = cluster.net.clone();
    let block = |from, to| net.set_link(from, to, true, Duration::ZERO);
    let impair_peers =
        |it| pairs(layout.size).for_each(|(from, to)| net.impair(from, to, Some(it)));
    let stall = fault.stall().as_nanos() as Nanos;
    match fault {
        F::Control => {}
        F::Latency150 => impair_peers(Impairment::Latency(75 * MILLI)),
        F::Latency300 => impair_peers(Impairment::Latency(150 * MILLI)),
        F::PacketLoss => impair_peers(Impairment::Loss),
        F::DisksStall6 | F::DisksStall15 => cluster.freeze_disks(&servers, stall),
        F::LeaderDiskStall => cluster.freeze_disks(&[leader], DURATION),
        F::FollowerDiskStall => cluster.freeze_disks(&[follower], DURATION),
        F::LeaderFiltered => {
            for from in (0..2 * layout.size).filter(|&from| from != leader) {
                net.impair(from, leader, Some(Impairment::FilteredPorts));
            }
        }
        F::LeaderMtu => {
            for peer in peers {
                net.impair(leader, peer, Some(Impairment::MtuBlackHole));
                net.impair(peer, leader, variant.then_some(Impairment::MtuBlackHole));
            }
        }
        F::SilentFollower => cluster.kill(follower, true),
        F::SilentLeader => cluster.kill(leader, true),
        F::LeaderCrash | F::LeaderCrashLongLog => cluster.kill(leader, false),
        F::LeaderCannotSend => peers.iter().for_each(|&peer| block(leader, peer)),
        F::LeaderCannotReceive => peers.iter().for_each(|&peer| block(peer, leader)),
        F::OneWayLink if variant => block(leader, follower),
        F::OneWayLink => block(follower, leader),
        F::BriefStall => cluster.pause(&[leader], stall),
        F::PauseAll => cluster.pause(&servers, stall),
        F::TransferTargetDies => {
            transfer(cluster, leader, target);
            cluster.run_for(0, if layout.is_multi_site { 30 } else { 10 });
            cluster.kill(target, variant);
        }
        F::TransferToDead => {
            cluster.kill(target, false);
            cluster.run_for(3_000, 3_000);
            let has_succeeded = transfer(cluster, leader, target);
            cluster.run_for(3_000, 3_000);
            if has_succeeded.get() != Some(&false) {
                return Err("the transfer was not rejected within 3 s".to_owned());
            }
        }
    }
    Ok(())
}

/// Requests a leadership transfer. The returned cell receives whether it succeeded.
fn transfer(cluster: &Cluster, leader: MachineId, target: MachineId) -> Arc<OnceLock<bool>> {
    let result = Arc::new(OnceLock::new());
    let (own, target) = (Arc::clone(&result), cluster.servers[target].node);
    cluster.spawn(leader, |node| async move {
        let is_ok = node.transfer_leadership(Some(target)).await.is_ok();
        own.get_or_init(|| is_ok);
    });
    result
}

/// Returns the links between the first `count` machines.
fn pairs(count: usize) -> impl Iterator<Item = (MachineId, MachineId)> {
    (0..count).flat_map(move |from| (0..count).map(move |to| (from, to))).filter(|it| it.0 != it.1)
}
