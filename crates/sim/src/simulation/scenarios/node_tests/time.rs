//! Virtual time. Each test thread has one simulation, which runs while the test waits.

use std::cell::RefCell;
use std::time::Duration;

use crate::Nanos;
use crate::simulation::scenarios::cluster::Cluster as Simulation;

/// The longest wait, in virtual time.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

thread_local! {
    pub(super) static SIMULATION: RefCell<Option<Simulation>> = const { RefCell::new(None) };
}

pub(super) fn with_simulation<T>(action: impl FnOnce(&mut Simulation) -> T) -> T {
    SIMULATION.with_borrow_mut(|it| action(it.as_mut().expect("the test has a cluster")))
}

/// A time on the simulation's global clock.
#[derive(Clone, Copy)]
pub(super) struct Instant(Nanos);

impl Instant {
    pub(super) fn now() -> Self {
        Self(with_simulation(|it| it.now))
    }

    pub(super) fn elapsed(self) -> Duration {
        Duration::from_nanos(Self::now().0 - self.0)
    }
}

/// Runs the simulation for 1 ms.
pub(super) fn tick() {
    with_simulation(Simulation::tick);
}

/// Runs the simulation for `duration`.
pub(super) fn sleep(duration: Duration) {
    (0..duration.as_millis()).for_each(|_| tick());
}

/// Runs the simulation until `condition` is true.
#[track_caller]
pub(super) fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        tick();
    }
}
