//! A simulated cluster that a scenario controls step by step. It has no random faults.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockkeeper_core::{Command, Event, OwnerRef, Reply, Secret, SessionId, Stamp, StateMachine};
use lockkeeper_node::{Member, NodeHandle, NodeId, Sink, Unavailable, WatchId};
use parking_lot::Mutex;

use crate::Nanos;
use crate::recorder::Recorder;
use crate::rng::Rng;
use crate::simulation::network::{MachineId, Net, Sockets};
use crate::simulation::process::{Machine, ProcessState};
use crate::simulation::server::{self, Server, Settings};
use crate::simulation::time::{GlobalClock, MachineClock};
use crate::simulation::{MILLI, SECOND, canary_host};
use crate::workload::canary::Canary;

/// How long a scenario waits for a step that must succeed.
const STEP_TIMEOUT: Nanos = 20 * SECOND;

/// The servers of a scenario. A server's index is its machine id. Canaries follow the servers.
pub(super) struct Cluster {
    pub(super) now: Nanos,
    pub(super) net: Net,
    pub(super) rng: Rng,
    pub(super) global_clock: GlobalClock,
    pub(super) machines: Vec<Machine>,
    pub(super) servers: Vec<Server>,
    recorder: Recorder,
}

impl Cluster {
    /// Starts `size` servers that bootstrap a cluster.
    pub(super) fn start(mut rng: Rng, size: NodeId, recorder: Recorder) -> Self {
        let settings = vec![Settings::choose(&mut rng); size as usize];
        Self::start_with(rng, settings, recorder)
    }

    /// Starts one server for each element of `settings`.
    pub(super) fn start_with(mut rng: Rng, settings: Vec<Settings>, recorder: Recorder) -> Self {
        let size = settings.len() as NodeId;
        let (net, global_clock) = (Net::new(rng.fork()), GlobalClock::default());
        let members: Vec<Member> = (1..=size).map(server::member).collect();
        let (mut machines, mut servers) = (Vec::new(), Vec::new());
        for (id, (node, settings)) in (1..=size).zip(settings).enumerate() {
            net.name(id, &server::host(node));
            let mut machine = Machine::new(server::host(node), rng.fork(), global_clock.clone());
            machine.set_wall_clock();
            let mut server = Server::new(node, id, Some(members.clone()), settings, rng.fork());
            let main = server.prepare(net.boot(id), recorder.clone());
            machine.start(0, main.expect("initial members are started"));
            machines.push(machine);
            servers.push(server);
        }
        Self { now: 0, net, rng, global_clock, machines, servers, recorder }
    }

    /// Replaces a cluster that has not run yet.
    pub(super) fn replace(&mut self, settings: Vec<Settings>) {
        *self = Self::start_with(self.rng.fork(), settings, self.recorder.clone());
    }

    /// Starts a canary on a new machine.
    pub(super) fn start_canary(&mut self, canary: Canary) {
        let (size, recorder) = (self.servers.len(), self.recorder.clone());
        self.start_client(format!("canary{}", canary.number), |sockets, clock, rng| {
            canary_host::run(canary, size, sockets, clock, recorder, rng)
        });
    }

    /// Starts a client process on a new machine.
    pub(super) fn start_client<F>(
        &mut self,
        name: String,
        main: impl FnOnce(Sockets, Arc<MachineClock>, Rng) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let id = self.machines.len();
        self.net.name(id, &name);
        let mut machine = Machine::new(name, self.rng.fork(), self.global_clock.clone());
        let (sockets, rng) = (self.net.boot(id), self.rng.fork());
        machine.start(self.now, |clock| main(sockets, clock, rng));
        self.machines.push(machine);
    }

    /// Kills a server permanently. If `is_silent` is set, its connections are not reset.
    pub(super) fn kill(&mut self, server: MachineId, is_silent: bool) {
        self.net.halt(server, is_silent);
        self.machines[server].kill(self.now, Nanos::MAX);
        self.servers[server].forget();
    }

    /// Stalls the disks of `servers` for `duration`.
    pub(super) fn freeze_disks(&self, servers: &[MachineId], duration: Nanos) {
        for &server in servers {
            self.servers[server].disk.freeze(self.now + duration, &self.global_clock);
        }
    }

    /// Sets the wall clock of `server` forward or back.
    pub(super) fn step_clock(&self, server: MachineId, by_ms: i64) {
        self.machines[server].wall_jump_ms.fetch_add(by_ms, Ordering::Relaxed);
    }

    /// Returns how far the latest replicated timestamp is from the correct time.
    pub(super) fn time_error_ms(&self) -> u64 {
        let nodes = self.servers.iter().filter_map(Server::handle);
        let latest = nodes.map(|node| node.query(|_, stamp| stamp.0)).max();
        latest.unwrap_or(0).abs_diff(self.global_clock.wall_ms())
    }

    /// Returns how often the servers have reached a coverage mark.
    pub(super) fn marks(&self, name: &str) -> u64 {
        self.recorder.marks(name)
    }

    /// Adds a line to the trace.
    pub(super) fn note(&self, description: &str) {
        self.recorder.note(self.now, description);
    }

    pub(super) fn tick(&mut self) {
        self.now += MILLI;
        self.global_clock.set(self.now);
        self.net.advance(self.now);
        for (id, machine) in self.machines.iter_mut().enumerate() {
            let _span = tracing::error_span!("sim", ms = self.now / MILLI, machine = id).entered();
            machine.step(self.now, self.net.take_activity(id));
        }
    }

    /// Runs the cluster for a random time within these bounds.
    pub(super) fn run_for(&mut self, min_ms: u64, max_ms: u64) {
        for _ in 0..self.rng.between(min_ms, max_ms) {
            self.tick();
        }
    }

    /// Suspends `servers` while the other machines run for `duration`, and then resumes them.
    pub(super) fn pause(&mut self, servers: &[MachineId], duration: Nanos) {
        let until = self.now + duration;
        for &server in servers {
            self.machines[server].condition = ProcessState::Paused { since: self.now, until };
        }
        while self.now < until {
            self.tick();
        }
        for &server in servers {
            self.machines[server].resume(self.now);
        }
    }

    /// Runs the cluster until `condition` returns a value.
    ///
    /// # Errors
    ///
    /// Returns an error that names `description` if the condition is not met within
    /// [`STEP_TIMEOUT`].
    pub(super) fn wait_for<T>(
        &mut self,
        description: &str,
        condition: impl Fn(&Self) -> Option<T>,
    ) -> Result<T, String> {
        let deadline = self.now + STEP_TIMEOUT;
        while self.now < deadline {
            if let Some(value) = condition(self) {
                self.note(description);
                return Ok(value);
            }
            self.tick();
        }
        Err(format!("timed out waiting until {description}"))
    }

    /// All servers except `server`.
    pub(super) fn peers_of(&self, server: MachineId) -> Vec<MachineId> {
        (0..self.servers.len()).filter(|&other| other != server).collect()
    }

    /// Returns a server that considers itself the leader, ignoring the server `except`.
    pub(super) fn leader(&self, except: Option<MachineId>) -> Option<MachineId> {
        (0..self.servers.len()).find(|&id| Some(id) != except && self.servers[id].leads())
    }

    pub(super) fn node(&self, server: MachineId) -> NodeHandle {
        self.servers[server].handle().expect("the server has started")
    }

    /// Returns whether `session` is open on `server`. This is the case if the server has applied
    /// the entry that opens the session, but no entry that ends it.
    pub(super) fn has_session(&self, server: MachineId, session: SessionId) -> bool {
        self.node(server).query(|state, _| state.lease(session).is_some())
    }

    /// Runs a task in the process of `server`.
    pub(super) fn spawn<F>(&self, server: MachineId, task: impl FnOnce(NodeHandle) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.machines[server].run(task(self.node(server)));
    }

    /// Proposes a new session at `server`, without waiting for the outcome.
    pub(super) fn open_session(&self, server: MachineId, session: SessionId, ttl_ms: u32) {
        self.spawn(server, |node| async move {
            let (secret, owner) = (Secret([0; 16]), OwnerRef::default());
            let sink: Arc<dyn Sink> = Arc::new(Confirmations::default());
            node.propose(&Command::OpenSession { session, secret, ttl_ms, owner }, 0, &sink);
        });
    }

    /// Opens a session on `server`, and waits until that server has applied the log entry. The
    /// proposal is retried, because a leader rejects proposals until a quorum has responded.
    pub(super) fn commit_session(
        &mut self,
        server: MachineId,
        session: SessionId,
        ttl_ms: u32,
    ) -> Result<(), String> {
        let deadline = self.now + STEP_TIMEOUT;
        let mut retry_at = self.now;
        while !self.has_session(server, session) {
            if self.now >= deadline {
                return Err(format!("machine {server} did not commit session {session}"));
            }
            if self.now >= retry_at {
                self.open_session(server, session, ttl_ms);
                retry_at = self.now + SECOND;
            }
            self.tick();
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for (id, machine) in self.machines.iter_mut().enumerate() {
            self.net.halt(id, true);
            machine.kill(self.now, Nanos::MAX);
        }
    }
}

/// Records which session heartbeats a node has confirmed.
#[derive(Default)]
pub(super) struct Confirmations(Mutex<BTreeSet<u64>>);

impl Confirmations {
    pub(super) fn contains(&self, heartbeat: u64) -> bool {
        self.0.lock().contains(&heartbeat)
    }
}

impl Sink for Confirmations {
    fn reply(&self, _: u64, _: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {}
    fn event(&self, _: Option<WatchId>, _: &Event, _: &StateMachine, _: Stamp) {}
    fn confirmed(&self, id: u64) {
        self.0.lock().insert(id);
    }
    fn flush(&self) {}
    fn close(&self, _: &'static str) {}
}
