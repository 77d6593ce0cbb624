//! Injects the simulator's [`LastingFault`]s into real servers.

use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper_sim::lasting_fault::LastingFault;
use tokio::time::{sleep, timeout};

use crate::faults::{around, both_ways, end_strace, strace};
use crate::harness::Harness;
use crate::progress::CANARIES;
use crate::proxy::{Endpoint, Flow, Link};
use crate::rng::TestRng;
use crate::servers::{INITIAL_SERVERS, operator};

/// How long the rejection of a transfer may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns whether the fault needs strace.
pub(crate) const fn stalls_disks(fault: LastingFault) -> bool {
    use LastingFault as F;
    matches!(fault, F::DisksStall6 | F::DisksStall15 | F::LeaderDiskStall | F::FollowerDiskStall)
}

/// Injects the fault, and returns after it has healed. It lasts for `length`, unless it is a stall
/// with a fixed duration.
pub(crate) async fn inject(
    harness: &Harness,
    fault: LastingFault,
    leader: Endpoint,
    length: Duration,
    rng: &mut TestRng,
) {
    use LastingFault as F;
    let outgoing = around(leader, &INITIAL_SERVERS);
    let follower = rng.pick(&outgoing).1;
    // The last server may be a witness, which is never the target of a transfer.
    let target = outgoing[0].1;
    let peers: Vec<_> =
        INITIAL_SERVERS.iter().flat_map(|&id| around(id, &INITIAL_SERVERS)).collect();
    let everyone = [harness.server_ids(), harness.worker_endpoints(), CANARIES.to_vec()].concat();
    let reversed = |pairs: Vec<(Endpoint, Endpoint)>| pairs.into_iter().map(|(a, b)| (b, a));
    let (pairs, flow) = match fault {
        F::Control => (Vec::new(), Flow::Pass),
        F::Latency150 => (peers, Flow::Delay(Duration::from_millis(75))),
        F::Latency300 => (peers, Flow::Delay(Duration::from_millis(150))),
        F::PacketLoss => (peers, Flow::Lossy),
        F::LeaderMtu => (both_ways(&outgoing), Flow::MtuBlackHole),
        F::SilentFollower => (both_ways(&around(follower, &everyone)), Flow::Hold),
        F::SilentLeader => (both_ways(&around(leader, &everyone)), Flow::Hold),
        F::LeaderCannotSend => (outgoing, Flow::Hold),
        F::LeaderCannotReceive => (reversed(outgoing).collect(), Flow::Hold),
        F::OneWayLink => (vec![*rng.pick(&both_ways(&outgoing))], Flow::Hold),
        F::LeaderFiltered => {
            let set = |link| everyone.iter().for_each(|&it| harness.net.set_link(it, leader, link));
            set(Link::Filtered);
            sleep(length).await;
            return set(Link::Open);
        }
        F::DisksStall6 | F::DisksStall15 => {
            return stall_disks(harness, &INITIAL_SERVERS, fault.stall()).await;
        }
        F::LeaderDiskStall => return stall_disks(harness, &[leader], length).await,
        F::FollowerDiskStall => return stall_disks(harness, &[follower], length).await,
        F::BriefStall => return pause(harness, &[leader], fault.stall()).await,
        F::PauseAll => return pause(harness, &INITIAL_SERVERS, fault.stall()).await,
        F::LeaderCrash | F::LeaderCrashLongLog => return crash(harness, leader, length).await,
        F::TransferToDead => return transfer_to_dead(harness, leader, target, length).await,
        F::TransferTargetDies => return transfer_to_dying(harness, leader, target, length).await,
    };
    pairs.iter().for_each(|&(from, to)| harness.net.set_flow(from, to, flow));
    sleep(length).await;
    pairs.iter().for_each(|&(from, to)| harness.net.set_flow(from, to, Flow::Pass));
}

/// Blocks `fdatasync`. A blocked call continues as soon as strace detaches.
async fn stall_disks(harness: &Harness, ids: &[Endpoint], length: Duration) {
    let delay = format!("delay_enter={}", length.as_micros());
    let attach = |&id: &Endpoint| strace(harness.servers.lock().pid(id)?, &delay);
    let tracers: Vec<_> = ids.iter().filter_map(attach).collect();
    sleep(length).await;
    join_all(tracers.into_iter().map(end_strace)).await;
}

async fn pause(harness: &Harness, ids: &[Endpoint], length: Duration) {
    ids.iter().for_each(|&id| harness.servers.lock().pause(id));
    sleep(length).await;
    ids.iter().for_each(|&id| harness.servers.lock().resume(id));
}

async fn crash(harness: &Harness, id: Endpoint, length: Duration) {
    harness.servers.lock().kill(id);
    sleep(length).await;
    harness.servers.lock().start(id);
}

async fn transfer_to_dead(harness: &Harness, leader: Endpoint, target: Endpoint, length: Duration) {
    let request = async {
        sleep(Duration::from_secs(3)).await;
        if transfer(harness, leader, target).await != Some(false) {
            harness.report_violation("the transfer to a dead server was not rejected in time");
        }
    };
    tokio::join!(crash(harness, target, length), request);
}

async fn transfer_to_dying(
    harness: &Harness,
    leader: Endpoint,
    target: Endpoint,
    length: Duration,
) {
    // The pause prevents the transfer from completing, while the target still appears reachable.
    harness.servers.lock().pause(target);
    let death = async {
        sleep(Duration::from_millis(200)).await;
        crash(harness, target, length).await;
    };
    tokio::join!(transfer(harness, leader, target), death);
}

/// Requests a leadership transfer. Returns whether it succeeded, or `None` after a timeout.
pub(crate) async fn transfer(
    harness: &Harness,
    leader: Endpoint,
    target: Endpoint,
) -> Option<bool> {
    let client = operator(&[leader]).await?;
    let to = Some(u64::from(target));
    let result = timeout(TRANSFER_TIMEOUT, client.admin().transfer_leadership(to)).await;
    harness.log(&format!("transfer to server {target}: {result:?}"));
    Some(result.ok()?.is_ok())
}
