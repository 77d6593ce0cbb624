//! The machines of the old and the restored cluster, and the operator's means to control them.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use lockkeeper_node::{
    Clock, Environment, Member, NodeConfig, NodeHandle, NodeId, Start, StartError, Threads,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::Checked;
use super::ledger::{Client, Ledger};
use crate::Nanos;
use crate::rng::Rng;
use crate::simulation::network::{MachineId, Net, Peers};
use crate::simulation::process::Machine;
use crate::simulation::server::{AGGRESSIVE_TIMERS, Seeded, host, member};
use crate::simulation::{GlobalClock, MILLI, MachineClock, SECOND, disk};

pub(super) const MACHINES: usize = 6;
pub(super) const DATA_DIR: &str = "/data";

/// How long the operator waits for a step that must succeed.
const STEP_TIMEOUT: Nanos = 40 * SECOND;

/// The interval at which a process without network activity runs. Most processes are idle.
const IDLE_STEP: Nanos = 5 * MILLI;

/// The wall clock time at the start of the simulation.
const EPOCH_MS: u64 = 1_800_000_000_000;

/// A value that a simulated process hands to the operator.
type Slot<T> = Arc<Mutex<Option<T>>>;

/// A machine with its disk and server configuration.
pub(super) struct Host {
    pub(super) disk: disk::Machine,
    pub(super) id: NodeId,
    pub(super) start: Start,
    /// Why the latest process exited by itself.
    pub(super) exit: Slot<StartError>,
    machine: Machine,
    node: Slot<NodeHandle>,
}

pub(super) struct Sites {
    pub(super) now: Nanos,
    pub(super) rng: Rng,
    pub(super) hosts: Vec<Host>,
    /// The machines that have the old cluster's data.
    pub(super) old: Vec<MachineId>,
    pub(super) ledger: Arc<Mutex<Ledger>>,
    pub(super) actions: Vec<String>,
    net: Net,
    global_clock: GlobalClock,
}

impl Sites {
    /// Creates stopped machines, of which the first three are configured as a cluster.
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0xbac_c0b);
        let (net, global_clock) = (Net::new(rng.fork()), GlobalClock::default());
        let hosts = (0..MACHINES).zip(1..).map(|(index, id)| {
            net.name(index, &host(id));
            let together = Start::Together((1..=3).map(member).collect());
            Host {
                disk: disk::Machine::new(rng.fork()),
                id,
                start: if id <= 3 { together } else { Start::Join },
                exit: Slot::default(),
                machine: Machine::new(host(id), rng.fork(), global_clock.clone()),
                node: Slot::default(),
            }
        });
        let (hosts, (ledger, actions)) = (hosts.collect(), Default::default());
        Self { now: 0, rng, hosts, old: vec![0, 1, 2], ledger, actions, net, global_clock }
    }

    pub(super) fn note(&mut self, action: &str) {
        self.actions.push(format!("{:.2} s: {action}", self.now as f64 / SECOND as f64));
    }

    pub(super) fn member(&self, machine: MachineId) -> Member {
        Member { id: self.hosts[machine].id, ..member(machine as NodeId + 1) }
    }

    pub(super) fn node(&self, machine: MachineId) -> Option<NodeHandle> {
        self.hosts[machine].node.lock().clone()
    }

    pub(super) fn grants(&self, machines: &[MachineId]) -> u64 {
        machines.iter().map(|&machine| self.ledger.lock().grants[machine]).sum()
    }

    fn tick(&mut self) -> Checked {
        self.now += MILLI;
        self.global_clock.set(self.now);
        self.net.advance(self.now);
        for machine in 0..MACHINES {
            let host = &mut self.hosts[machine];
            let has_activity = self.net.take_activity(machine);
            if !host.machine.is_up() || !(has_activity || self.now.is_multiple_of(IDLE_STEP)) {
                continue;
            }
            let _span = tracing::error_span!("sim", ms = self.now / MILLI, machine).entered();
            host.machine.step(self.now, has_activity);
            let exit = host.exit.lock().as_ref().map(ToString::to_string);
            if let Some(why) = exit {
                self.note(&format!("machine {machine} exits: {why}"));
                self.kill(machine);
            }
        }
        self.ledger.lock().violation.take().map_or(Ok(()), Err)
    }

    /// Runs for a random time within these bounds.
    pub(super) fn run_for(&mut self, min_ms: u64, max_ms: u64) -> Checked {
        (0..self.rng.between(min_ms, max_ms)).try_for_each(|_| self.tick())
    }

    pub(super) fn wait_for<T>(
        &mut self,
        what: &str,
        find: impl Fn(&Self) -> Option<T>,
    ) -> Checked<T> {
        for _ in 0..STEP_TIMEOUT / MILLI {
            if let Some(found) = find(self) {
                self.note(what);
                return Ok(found);
            }
            self.tick()?;
        }
        Err(format!("timed out waiting until {what}"))
    }

    /// Waits for two more grants on each machine, so that one was also requested after this call.
    pub(super) fn await_grants(&mut self, machines: &[MachineId]) -> Checked {
        let before = self.ledger.lock().grants;
        self.wait_for(&format!("machines {machines:?} grant locks"), |sites| {
            machines.iter().all(|&it| sites.grants(&[it]) >= before[it] + 2).then_some(())
        })
    }

    /// Repeats an operator's request on a running server until it succeeds.
    pub(super) fn request<T: Send + 'static, F: Future<Output = Option<T>> + Send>(
        &mut self,
        machine: MachineId,
        what: &str,
        request: impl Fn(NodeHandle) -> F + Send + 'static,
    ) -> Checked<T> {
        let node = self.wait_for("the operator connects", |sites| sites.node(machine))?;
        let response = Slot::default();
        let slot = Arc::clone(&response);
        self.hosts[machine].machine.run(async move {
            loop {
                if let Some(value) = request(node.clone()).await {
                    return *slot.lock() = Some(value);
                }
                sleep(Duration::from_millis(20)).await;
            }
        });
        self.wait_for(what, |_| response.lock().take())
    }

    /// Runs an offline command on a stopped machine.
    pub(super) fn run_tool(
        &mut self,
        machine: MachineId,
        tool: impl FnOnce(&NodeConfig, &Environment) -> Result<(), StartError> + Send + 'static,
    ) -> Checked {
        let outcome = Slot::default();
        let slot = Arc::clone(&outcome);
        self.spawn(machine, |config, environment, _| async move {
            *slot.lock() = Some(tool(&config, &environment));
        });
        let outcome = self.wait_for("the command has finished", |_| outcome.lock().take())?;
        self.stop(&[machine]);
        outcome.map_err(|error| error.to_string())
    }

    /// Starts the servers that are not running.
    pub(super) fn start(&mut self, machines: &[MachineId]) {
        self.note(&format!("machines {machines:?} start"));
        for &machine in machines {
            let host = &self.hosts[machine];
            if host.machine.is_up() {
                continue;
            }
            let (exit, slot) = (Arc::clone(&host.exit), Arc::clone(&host.node));
            let (is_old, ledger) = (self.old.contains(&machine), Arc::clone(&self.ledger));
            self.spawn(machine, move |config, environment, clock| async move {
                let error = match NodeHandle::start(config, environment).await {
                    Ok(node) => {
                        *slot.lock() = Some(node.clone());
                        tokio::spawn(Client { machine, is_old, clock, ledger }.run(node.clone()));
                        node.fault().await.into()
                    }
                    Err(error) => error,
                };
                *exit.lock() = Some(error);
            });
        }
    }

    fn spawn<F: Future<Output = ()> + Send>(
        &mut self,
        machine: MachineId,
        main: impl FnOnce(NodeConfig, Environment, Arc<MachineClock>) -> F + Send + 'static,
    ) {
        let listen_peer = Some(self.member(machine).peer_address);
        let host = &mut self.hosts[machine];
        let config = NodeConfig {
            listen_peer,
            start: host.start.clone(),
            timers: AGGRESSIVE_TIMERS,
            segment_bytes: 32 << 10,
            free_space_bytes_min: 64 << 10,
            ..NodeConfig::new(host.id, DATA_DIR.into())
        };
        let random = Arc::new(Seeded(Mutex::new(self.rng.fork())));
        let (disk, transport) = (host.disk.mount(), Arc::new(Peers(self.net.boot(machine))));
        let offset_ms = Arc::clone(&host.machine.wall_jump_ms);
        *host.exit.lock() = None;
        host.machine.start(self.now, move |clock| async move {
            let (threads, observer) = (Threads::None, None);
            let environment =
                Environment { clock: clock.clone(), random, disk, transport, threads, observer };
            tokio::select! {
                biased;
                () = synchronize(&clock, &offset_ms) => {}
                () = main(config, environment, Arc::clone(&clock)) => {}
            }
        });
    }

    /// Kills the servers, and cuts the power of some of them.
    pub(super) fn stop(&mut self, machines: &[MachineId]) {
        self.note(&format!("machines {machines:?} stop"));
        for &machine in machines {
            self.kill(machine);
            if self.rng.one_in(2) {
                self.hosts[machine].disk.lose_power();
            }
        }
    }

    fn kill(&mut self, machine: MachineId) {
        self.net.halt(machine, false);
        let host = &mut self.hosts[machine];
        host.machine.kill(self.now, Nanos::MAX);
        host.disk.unmount();
        *host.node.lock() = None;
    }

    /// Connects or partitions these old servers and the restored site, which is 100 ms away.
    pub(super) fn connect(&mut self, old: &[MachineId], is_connected: bool) {
        self.note(&format!("machines {old:?} reach the restored site: {is_connected}"));
        for new in (0..MACHINES).filter(|it| !self.old.contains(it)) {
            for (from, to) in old.iter().flat_map(|&old| [(old, new), (new, old)]) {
                self.net.set_link(from, to, !is_connected, Duration::from_millis(100));
            }
        }
    }
}

impl Drop for Sites {
    fn drop(&mut self) {
        (0..MACHINES).for_each(|machine| self.kill(machine));
    }
}

/// Keeps a wall clock correct, as NTP does.
async fn synchronize(clock: &MachineClock, offset_ms: &AtomicI64) {
    loop {
        let error_ms = (EPOCH_MS + clock.now() / MILLI) as i64 - clock.wall_ms() as i64;
        offset_ms.fetch_add(error_ms, Ordering::Relaxed);
        sleep(Duration::from_secs(1)).await;
    }
}
