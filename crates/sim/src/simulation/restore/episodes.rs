//! The disaster, and the episodes that follow it. Between episodes, the old cluster is stopped, and
//! the restored cluster is trusted and grants locks.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use lockkeeper_core::Command;
use lockkeeper_node::{
    Backup, ClientConnection, Fault, OldClients, StartError, Unavailable, unretire,
};

use super::Checked;
use super::ledger::LEASE;
use super::sites::{DATA_DIR, Sites};
use crate::simulation::network::MachineId;

type Episode = fn(&mut Sites, &Plan) -> Checked;

const EPISODES: [(&str, Episode); 8] = [
    ("return-while-serving", return_while_serving),
    ("return-while-down", return_while_down),
    ("seen-by-one-server", seen_by_one_server),
    ("seen-after-a-missed-return", seen_after_a_missed_return),
    ("grace-ended-early", grace_ended_early),
    ("work-reported-later", work_reported_later),
    ("harmless-start", harmless_start),
    ("lost-log", lost_log),
];

const EPISODES_PER_SEED: usize = 3;

/// How the cluster was restored.
#[derive(Debug)]
struct Plan {
    old: Vec<MachineId>,
    /// The restored server, followed by those that joined it.
    new: Vec<MachineId>,
    /// Whether the restored server has replaced old server 1 at its address.
    is_in_place: bool,
    retirement: Retirement,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retirement {
    NotRequested,
    Requested,
    Undone,
}

impl Plan {
    /// Returns a smallest majority of the restored servers, and the others.
    fn split(&self) -> (&[MachineId], &[MachineId]) {
        self.new.split_at(self.new.len() / 2 + 1)
    }
}

/// Runs the disaster and random episodes, which it counts by name.
pub(super) fn run(sites: &mut Sites, counts: &mut BTreeMap<&'static str, u64>) -> Checked {
    let mut plan = disaster(sites)?;
    for _ in 0..EPISODES_PER_SEED {
        let (name, episode) = *sites.rng.pick(&EPISODES);
        *counts.entry(name).or_default() += 1;
        sites.note(name);
        episode(sites, &plan).map_err(|violation| format!("{name}: {violation}"))?;
        if plan.retirement == Retirement::Requested && is_retired(sites, &plan.old) {
            *counts.entry("retirement").or_default() += 1;
            reboot_and_unretire(sites, &plan)?;
            plan.retirement = Retirement::Undone;
        }
    }
    Ok(())
}

fn disaster(sites: &mut Sites) -> Checked<Plan> {
    let all = sites.old.clone();
    sites.start(&all);
    sites.await_grants(&all)?;
    let backup = sites.request(0, "the backup is taken", async |node| node.backup().await.ok())?;
    sites.await_grants(&all)?;
    sites.stop(&all);
    sites.run_for(100, 2_000)?;

    let (is_in_place, retires) = (sites.rng.one_in(2), sites.rng.one_in(2));
    let first = if is_in_place { sites.old.remove(0) } else { 3 };
    let new = if sites.rng.one_in(3) { vec![first] } else { vec![first, 4, 5] };
    if sites.rng.one_in(2) {
        new.iter().zip(1..).for_each(|(&machine, id)| sites.hosts[machine].id = id);
    }
    let retirement = if retires { Retirement::Requested } else { Retirement::NotRequested };
    let plan = Plan { old: sites.old.clone(), new, is_in_place, retirement };
    sites.note(&format!("{plan:?}"));
    sites.hosts[first].disk.wipe();
    sites.run_tool(first, move |config, environment| {
        let backup = Backup::read(&backup)?;
        let retired = Vec::from_iter(backup.cluster().filter(|_| retires));
        let clients = OldClients::LeaseAtMost(Some(Duration::from_nanos(LEASE)));
        backup.retiring(retired).restore(config, environment, clients).map(drop)
    })?;
    sites.connect(&plan.old, true);
    inform(sites, &plan.new);
    sites.start(&plan.new);
    for &joiner in &plan.new[1..] {
        let member = sites.member(joiner);
        let is_learner = plan.split().1.contains(&joiner) && sites.rng.one_in(3);
        sites.request(first, "a server has joined", move |node| {
            let member = member.clone();
            async move {
                match is_learner {
                    true => node.add_learner(member).await.ok(),
                    false => node.add_member(member).await.ok(),
                }
            }
        })?;
    }
    recover(sites, &plan.new)?;
    Ok(plan)
}

/// The old cluster works behind a partition, which heals for one server first or for all at once.
fn return_while_serving(sites: &mut Sites, plan: &Plan) -> Checked {
    return_beside(sites, plan, &plan.new)
}

fn return_beside(sites: &mut Sites, plan: &Plan, running: &[MachineId]) -> Checked {
    sites.connect(&plan.old, false);
    revive(sites, plan)?;
    if sites.rng.one_in(2) {
        sites.connect(&plan.old[..1], true);
        sites.run_for(0, 4_000)?;
    }
    sites.connect(&plan.old, true);
    // The leader probes every 5 s, and a probe can take 2 s.
    sites.run_for(8_000, 9_000)?;
    inform(sites, running);
    if plan.retirement != Retirement::Requested {
        crash_some(sites, running)?;
        // An election raises the old cluster's tokens above the successor's.
        sites.request(plan.old[0], "the old cluster has a new leader", async |node| {
            node.transfer_leadership(None).await.ok()
        })?;
        sites.await_grants(&plan.old)?;
    }
    stop_old(sites, plan)?;
    recover(sites, running)
}

/// The restored servers start while the old cluster is running, and must grant nothing.
fn return_while_down(sites: &mut Sites, plan: &Plan) -> Checked {
    start_beside_old(sites, plan, &plan.new)?;
    crash_some(sites, &plan.new)?;
    stop_old(sites, plan)?;
    recover(sites, &plan.new)
}

/// Only one server sees the old cluster. It crashes, and rejoins under an unaware leader.
fn seen_by_one_server(sites: &mut Sites, plan: &Plan) -> Checked {
    let (others, observer) = plan.new.split_at(plan.new.len() - 1);
    start_beside_old(sites, plan, observer)?;
    sites.stop(observer);
    stop_old(sites, plan)?;
    sites.start(others);
    sites.await_grants(others)?;
    sites.start(observer);
    // The other servers can grant locks until the observer leads or has notified the leader.
    sites.run_for(5_000, 5_000)?;
    inform(sites, others);
    recover(sites, &plan.new)
}

/// The observer's log lacks an earlier restart of the grace period, which it then replays.
fn seen_after_a_missed_return(sites: &mut Sites, plan: &Plan) -> Checked {
    let (majority, observer) = plan.split();
    if plan.retirement != Retirement::Requested {
        sites.stop(observer);
        return_beside(sites, plan, majority)?;
    }
    seen_by_one_server(sites, plan)
}

/// A leader and its follower have both seen the old cluster. The operator ends the grace period as
/// soon as possible, and it must not begin again.
fn grace_ended_early(sites: &mut Sites, plan: &Plan) -> Checked {
    end_grace_after_sightings(sites, plan, None)?;
    match plan.split().1 {
        &[late] if plan.retirement != Retirement::Requested => {
            end_grace_after_sightings(sites, plan, Some(late))
        }
        _ => Ok(()),
    }
}

/// The server `late` has also seen the old cluster, and starts shortly after the majority.
fn end_grace_after_sightings(sites: &mut Sites, plan: &Plan, late: Option<MachineId>) -> Checked {
    let (majority, others) = plan.split();
    start_beside_old(sites, plan, &majority[..1])?;
    sites.stop(majority);
    sites.start(&majority[1..]);
    sites.run_for(2_000, 2_000)?;
    sites.stop(majority);
    if let Some(late) = late {
        start_beside_old(sites, plan, &[late])?;
        sites.stop(&[late]);
    }
    stop_old(sites, plan)?;
    sites.start(majority);
    if let Some(late) = late {
        sites.run_for(0, 2_000)?;
        sites.start(&[late]);
    }
    end_grace(sites, majority[0])?;
    for _ in 0..30 {
        sites.run_for(100, 100)?;
        expect_no_grace(sites, plan)?;
    }
    inform(sites, &plan.new);
    sites.start(others);
    recover(sites, &plan.new)
}

/// The old cluster works and stops unseen. Its servers then start one at a time, so only their data
/// can show that work. Without a retirement, they report nothing.
fn work_reported_later(sites: &mut Sites, plan: &Plan) -> Checked {
    if plan.retirement != Retirement::Requested {
        return return_while_serving(sites, plan);
    }
    sites.connect(&plan.old, false);
    revive(sites, plan)?;
    sites.stop(&plan.old);
    sites.connect(&plan.old, true);
    for &old in &plan.old {
        sites.start(&[old]);
        sites.run_for(5_000, 5_000)?;
        inform(sites, &plan.new);
    }
    stop_old(sites, plan)?;
    recover(sites, &plan.new)
}

/// Old servers start but cannot form a cluster, so they must not interrupt the successor.
fn harmless_start(sites: &mut Sites, plan: &Plan) -> Checked {
    let before = sites.grants(&plan.old);
    let are_blocked = plan.is_in_place && plan.retirement != Retirement::Undone;
    let are_all_safe = are_blocked || plan.retirement == Retirement::Requested;
    for &old in &plan.old[..if are_all_safe { plan.old.len() } else { 1 }] {
        sites.start(&[old]);
        sites.run_for(3_000, 4_000)?;
    }
    expect_no_grace(sites, plan)?;
    sites.stop(&plan.new);
    sites.run_for(4_000, 5_000)?;
    if sites.grants(&plan.old) > before {
        return Err("the old cluster granted a lock after it had met its successor".to_owned());
    }
    stop_old(sites, plan)?;
    sites.start(&plan.new);
    sites.await_grants(&plan.new)
}

/// A server loses its log while no other server could report that.
fn lost_log(sites: &mut Sites, plan: &Plan) -> Checked {
    sites.stop(&plan.new);
    let victim = *sites.rng.pick(&[&plan.new[..], &plan.old[..1]].concat());
    let image = sites.hosts[victim].disk.image();
    sites.hosts[victim].disk.restore(&image.without(&Path::new(DATA_DIR).join("log")));
    sites.start(&[victim]);
    sites.run_for(1_000, 1_000)?;
    if !matches!(*sites.hosts[victim].exit.lock(), Some(StartError::Fault(Fault::Corrupted { .. })))
    {
        return Err(format!("machine {victim} runs without its log"));
    }
    sites.hosts[victim].disk.restore(&image);
    sites.start(&plan.new);
    sites.await_grants(&plan.new)
}

/// Retired servers must stay retired without their successor. Later episodes show that they ignore
/// it once the operator has undone the retirement.
fn reboot_and_unretire(sites: &mut Sites, plan: &Plan) -> Checked {
    sites.connect(&plan.old, false);
    sites.start(&plan.old);
    sites.run_for(1_000, 1_000)?;
    stop_old(sites, plan)?;
    sites.connect(&plan.old, true);
    plan.old.iter().try_for_each(|&old| {
        sites.run_tool(old, |config, it| unretire(&config.data_dir, &*it.disk).map(drop))
    })
}

fn revive(sites: &mut Sites, plan: &Plan) -> Checked {
    sites.start(&plan.old);
    sites.await_grants(&plan.old)
}

/// Lets the old cluster work while the restored one is down, and then starts `machines`.
fn start_beside_old(sites: &mut Sites, plan: &Plan, machines: &[MachineId]) -> Checked {
    sites.stop(&plan.new);
    revive(sites, plan)?;
    inform(sites, machines);
    sites.start(machines);
    sites.run_for(2_000, 4_000)
}

fn is_retired(sites: &Sites, machines: &[MachineId]) -> bool {
    machines.iter().all(|&it| {
        matches!(*sites.hosts[it].exit.lock(), Some(StartError::Fault(Fault::Retired { .. })))
    })
}

/// Stops the old servers, which must have stopped by themselves if they are retired.
fn stop_old(sites: &mut Sites, plan: &Plan) -> Checked {
    match (plan.retirement == Retirement::Requested, is_retired(sites, &plan.old)) {
        (true, false) => return Err("a retired server is running".to_owned()),
        (false, true) => return Err("the old cluster was retired without a request".to_owned()),
        _ => sites.stop(&plan.old),
    }
    Ok(())
}

fn inform(sites: &Sites, machines: &[MachineId]) {
    sites.ledger.lock().informed.extend(machines);
}

fn crash_some(sites: &mut Sites, machines: &[MachineId]) -> Checked {
    for _ in 0..sites.rng.below(3) {
        let victims: Vec<_> = machines.iter().copied().filter(|_| sites.rng.one_in(2)).collect();
        sites.stop(&victims);
        sites.run_for(0, 500)?;
        sites.start(&victims);
        sites.run_for(0, 2_000)?;
    }
    Ok(())
}

fn expect_no_grace(sites: &Sites, plan: &Plan) -> Checked {
    match sites.node(plan.new[0]).is_some_and(|node| node.query(|state, _| state.is_silent())) {
        true => Err("the grace period restarted without cause".to_owned()),
        false => Ok(()),
    }
}

/// Stops the old cluster's clients, and runs the equivalent of `cluster end-silence`.
fn end_grace(sites: &mut Sites, machine: MachineId) -> Checked {
    sites.ledger.lock().old_lease_end = 0;
    sites.request(machine, "the operator has ended the grace period", async |node| {
        node.read_index().await.ok()?;
        node.silence().filter(|it| matches!(it, Unavailable::Restored { .. }))?;
        ClientConnection::new(node).execute(&Command::EndSilence).await.ok().map(drop)
    })
}

/// Waits for the grace period despite further crashes, and then runs `once trust`.
fn recover(sites: &mut Sites, machines: &[MachineId]) -> Checked {
    crash_some(sites, machines)?;
    sites.await_grants(machines)?;
    sites.ledger.lock().informed.clear();
    sites.request(machines[0], "the cluster is trusted", async |node| {
        ClientConnection::new(node).execute(&Command::TrustOnce).await.ok().map(drop)
    })
}
