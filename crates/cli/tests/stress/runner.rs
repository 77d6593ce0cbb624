//! Runs the phases of a workload in a seeded order.
//!
//! A phase fails in any of these cases:
//!
//! - It does not finish in time, or it receives a response that it does not allow.
//! - A server exits, panics or exceeds its memory limit.
//! - A holder loses its lock, or cannot acquire another lock afterwards.
//!
//! After the last phase, every server must accept new clients and return the stored data. The same
//! must be true after all servers have been killed and restarted.

use std::cell::{Cell, RefCell};
use std::env;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use futures_util::future::LocalBoxFuture;
use lockkeeper_sim::Rng;
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::process::raise_file_limit;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Builder;
use tokio::time::timeout;

use crate::cluster::{self, Addresses};
use crate::holders::Holders;
use crate::stalls::{self, Stalls};

/// A named step of a workload.
#[derive(Clone, Copy)]
pub(crate) struct Phase {
    pub(crate) name: &'static str,
    pub(crate) run: fn(&Load) -> LocalBoxFuture<'_, Result<()>>,
}

/// Wraps an async function as a [`Phase`] with the same name.
macro_rules! phase {
    ($name:ident $(::<$transport:ty>)?) => {
        $crate::runner::Phase {
            name: stringify!($name),
            run: |load| Box::pin($name$(::<$transport>)?(load)),
        }
    };
}
pub(crate) use phase;

/// The load for one protocol.
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    /// Stores the data that the other phases read.
    pub(crate) fill: Phase,
    /// The phases, which must work in any order.
    pub(crate) phases: Vec<Phase>,
    /// Checks that every server returns the data that `fill` stored.
    pub(crate) verify: Phase,
}

/// The inputs of one phase.
pub(crate) struct Load {
    pub(crate) servers: [Addresses; 3],
    /// The server that receives the load.
    pub(crate) target: Addresses,
    target_pid: Pid,
    was_paused: Cell<bool>,
    rng: RefCell<Rng>,
}

impl Load {
    /// Returns a number in `low..=high`.
    pub(crate) fn between(&self, low: usize, high: usize) -> usize {
        low + self.rng.borrow_mut().below((high - low + 1) as u64) as usize
    }

    /// Runs `future` while the target server is paused. The future must not wait for that server.
    pub(crate) async fn while_paused(&self, future: impl Future) -> Result<()> {
        self.was_paused.set(true);
        kill_process(self.target_pid, Signal::STOP)?;
        future.await;
        Ok(kill_process(self.target_pid, Signal::CONT)?)
    }

    /// Returns a positive 63-bit ID for a session or a lease.
    pub(crate) fn id(&self) -> u64 {
        (self.rng.borrow_mut().next_u64() >> 1) | 1
    }
}

/// Runs a workload on a new cluster, and panics if any check fails.
pub(crate) fn run(workload: &Workload) {
    run_with_memory(workload, "32MiB");
}

pub(crate) fn run_with_memory(workload: &Workload, client_bytes_max: &str) {
    // Concurrent tests would compete for CPU time and cause leases to expire.
    static EXCLUSIVE: Mutex<()> = Mutex::new(());
    let _exclusive = EXCLUSIVE.lock();
    raise_file_limit();

    let binary = env::var_os("LOCKKEEPER_BIN").expect("set LOCKKEEPER_BIN, or run `make stress`");
    let seed = env::var("STRESS_SEED").map_or_else(
        |_| RandomState::new().hash_one(()) >> 16,
        |seed| seed.parse().expect("STRESS_SEED must be an integer"),
    );
    let ttl = env::var("STRESS_TTL").map_or(Duration::from_secs(2), |ttl| {
        humantime::parse_duration(&ttl).expect("STRESS_TTL must be a duration, such as 10s")
    });
    println!("\n{}: STRESS_SEED={seed}", workload.name);

    let cluster = cluster::start(&PathBuf::from(binary), ttl, client_bytes_max).unwrap();
    let mut runner =
        Runner { cluster, ttl, holders: None, failures: Vec::new(), stall: Default::default() };
    if let Err(error) = runner.run(workload, &mut Rng::new(seed)) {
        runner.failures.push(format!("{error:#}"));
    }
    println!("{}: {} in {}", workload.name, stalls::describe(runner.stall.0), runner.stall.1);
    assert!(
        runner.failures.is_empty(),
        "{} failed with STRESS_SEED={seed}; logs and data are kept in {}\n{}",
        workload.name,
        runner.cluster.keep_files().display(),
        runner.failures.join("\n")
    );
    println!("{}: all checks passed", workload.name);
}

struct Runner {
    holders: Option<Holders>,
    cluster: Cluster,
    ttl: Duration,
    failures: Vec<String>,
    /// The longest stall so far, and its phase.
    stall: (Duration, &'static str),
}

impl Runner {
    /// Runs all phases. Returns an error only if a failure prevents the remaining phases.
    fn run(&mut self, workload: &Workload, rng: &mut Rng) -> Result<()> {
        // Fork the RNGs before filtering, so that a phase gets the same inputs when it runs alone.
        let mut phases: Vec<_> =
            workload.phases.iter().map(|&phase| (rng.next_u64(), phase, rng.fork())).collect();
        phases.sort_by_key(|(order, ..)| *order);
        let filter = env::var("STRESS_PHASE").unwrap_or_default();
        phases.retain(|(_, phase, _)| phase.name.contains(&filter));
        ensure!(!phases.is_empty(), "STRESS_PHASE matches no phase");

        self.run_phase(workload.fill, rng.fork())?;
        ensure!(self.failures.is_empty(), "the other phases were not run");
        for (_, phase, rng) in phases {
            self.run_phase(phase, rng)?;
        }
        self.holders = None;
        self.run_phase(workload.verify, rng.fork())?;
        self.holders = None;
        cluster::restart(&mut self.cluster)?;
        self.run_phase(Phase { name: "verify_after_restart", ..workload.verify }, rng.fork())
    }

    fn run_phase(&mut self, phase: Phase, mut rng: Rng) -> Result<()> {
        let limit = Duration::from_secs(20) + 5 * self.ttl;
        let servers = Addresses::of(&self.cluster);
        let mut holders = match self.holders.take() {
            Some(holders) => holders,
            None => Holders::acquire(&servers, self.ttl, limit).or_else(|error| {
                cluster::check_running(&mut self.cluster)?;
                Err(error)
            })?,
        };
        let index = rng.below(3) as usize;
        let (target, target_pid) = (servers[index].clone(), self.cluster.pid(index as u64 + 1));
        let load = Load {
            target,
            target_pid,
            servers,
            rng: RefCell::new(rng),
            was_paused: Cell::new(false),
        };
        let stalls_before = Stalls::read(&self.cluster)?;
        let started = Instant::now();
        // Dropping the runtime closes the phase's remaining connections.
        let outcome = Builder::new_current_thread().enable_all().build()?.block_on(async {
            let outcome = timeout(limit, (phase.run)(&load)).await;
            outcome.unwrap_or_else(|_| Err(anyhow!("requests are still pending after {limit:?}")))
        });
        let context = format!("{} on server {}", phase.name, index + 1);
        cluster::check_running(&mut self.cluster)
            .map_err(|error| error.context(context.clone()))?;
        let held = holders.check();
        cluster::check_running(&mut self.cluster)
            .map_err(|error| error.context(context.clone()))?;
        if held.is_ok() {
            self.holders = Some(holders);
        }
        let memory = cluster::check_memory(&self.cluster);
        let peak = memory.as_ref().map_or_else(|_| String::new(), |mib| format!(", {mib} MiB"));
        let elapsed = started.elapsed();
        let stall = Stalls::read(&self.cluster)?.longest_since(&stalls_before);
        if load.was_paused.get() {
            println!("  {context}: {elapsed:.1?}{peak}, paused by the test");
        } else {
            println!("  {context}: {elapsed:.1?}{peak}, {}", stalls::describe(stall));
            self.stall = self.stall.max((stall, phase.name));
        }
        for error in [outcome.err(), held.err(), memory.err()].into_iter().flatten() {
            println!("    FAILED: {error:#}");
            self.failures.push(format!("{context}: {error:#}"));
        }
        Ok(())
    }
}
