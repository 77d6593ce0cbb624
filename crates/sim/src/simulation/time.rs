//! The simulation's global clock and the machines' local clocks.
//!
//! Each process runs on a tokio runtime with a paused clock, which only the simulation advances. A
//! machine's local clock is its value at process start plus the runtime's elapsed time, and runs at
//! a machine-specific rate. Timers, deadlines and leases are therefore consistent within a machine,
//! but not across machines.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use lockkeeper::clock::{Alarm, Boottime};
use lockkeeper_node::Monotonic;
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep};

use crate::Nanos;

const MILLI: u64 = 1_000_000;

/// The initial wall clock time, in milliseconds since the Unix epoch.
const WALL_MS: i64 = 1_700_000_000_000;

/// The global clock, which the simulation advances. Clones share the same time.
#[derive(Clone, Debug, Default)]
pub(crate) struct GlobalClock(Arc<AtomicU64>);

impl GlobalClock {
    pub(crate) fn now(&self) -> Nanos {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns the correct wall clock time.
    pub(crate) fn wall_ms(&self) -> u64 {
        WALL_MS as u64 + self.now() / MILLI
    }

    pub(crate) fn set(&self, now: Nanos) {
        self.0.store(now, Ordering::Relaxed);
    }
}

/// A machine's local clock for the lifetime of one process.
#[derive(Debug)]
pub struct MachineClock {
    /// The global time at process start. `began_local` is the corresponding local time.
    began: Nanos,
    began_local: u64,
    /// The time on the tokio runtime's clock when the process started.
    started: Instant,
    /// How much faster than the global clock this machine's clock runs, in parts per million.
    fast_ppm: i64,
    /// The simulation's global clock.
    global_clock: GlobalClock,
    /// The offset of the wall clock in milliseconds. It persists across process restarts.
    wall_jump_ms: Arc<AtomicI64>,
}

impl MachineClock {
    pub(crate) fn new(
        began: Nanos,
        began_local: u64,
        fast_ppm: i64,
        global_clock: GlobalClock,
        wall_jump_ms: Arc<AtomicI64>,
    ) -> Self {
        let started = Instant::now();
        Self { began, began_local, started, fast_ppm, global_clock, wall_jump_ms }
    }

    /// Returns the local time in nanoseconds. Must be called from within the machine's process.
    pub(crate) fn local(&self) -> u64 {
        debug_assert!(Handle::try_current().is_ok(), "local clock read outside its process");
        let since = Instant::now().duration_since(self.started);
        self.began_local + since.as_nanos() as u64
    }

    /// Converts the global time `at` to local time.
    pub(crate) fn local_at(&self, at: Nanos) -> u64 {
        let since = i128::from(at.saturating_sub(self.began));
        let local = since + since * i128::from(self.fast_ppm) / 1_000_000;
        self.began_local + local as u64
    }

    /// Converts a local time to global time.
    pub(crate) fn to_global(&self, local: u64) -> Nanos {
        let since = i128::from(local) - i128::from(self.began_local);
        let true_since = since * 1_000_000 / (1_000_000 + i128::from(self.fast_ppm));
        (i128::from(self.began) + true_since).max(0) as Nanos
    }

    /// Returns the global time of the current simulation step.
    pub(crate) fn now(&self) -> Nanos {
        self.global_clock.now()
    }

    fn wall_ms_now(&self) -> u64 {
        let jump = self.wall_jump_ms.load(Ordering::Relaxed);
        let wall = WALL_MS + (self.local() / MILLI) as i64 + jump;
        wall.max(0) as u64
    }
}

impl lockkeeper_node::Clock for MachineClock {
    fn monotonic(&self) -> Monotonic {
        Monotonic(self.local())
    }

    fn wall_ms(&self) -> u64 {
        self.wall_ms_now()
    }
}

/// Adapts a [`MachineClock`] to the client library's clock interface.
#[derive(Clone, Debug)]
pub struct ClientClock(pub Arc<MachineClock>);

impl lockkeeper::clock::Clock for ClientClock {
    fn boottime(&self) -> Boottime {
        Boottime::from_nanos(self.0.local())
    }

    fn wall_nanos(&self) -> u64 {
        self.0.wall_ms_now() * MILLI
    }

    fn alarm(&self) -> io::Result<Box<dyn Alarm>> {
        Ok(Box::new(ClientAlarm { clock: Arc::clone(&self.0), sleep: None }))
    }
}

struct ClientAlarm {
    clock: Arc<MachineClock>,
    sleep: Option<(Boottime, Pin<Box<Sleep>>)>,
}

impl Alarm for ClientAlarm {
    fn poll_at(&mut self, at: Boottime, cx: &mut Context<'_>) -> Poll<()> {
        let now = Boottime::from_nanos(self.clock.local());
        if now >= at {
            return Poll::Ready(());
        }
        let far = Duration::from_secs(3_600);
        if self.sleep.as_ref().is_none_or(|(armed, _)| *armed != at) {
            let sleep = tokio::time::sleep(at.since(now).min(far));
            self.sleep = Some((at, Box::pin(sleep)));
        }
        match &mut self.sleep {
            Some((_, sleep)) => sleep.as_mut().poll(cx),
            None => Poll::Ready(()),
        }
    }
}
