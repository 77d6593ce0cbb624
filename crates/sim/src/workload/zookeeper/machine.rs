//! The environment of a ZooKeeper client. It lets the same workload run in the simulator and in the
//! real processes of the fault-injection tests.

use lockkeeper_core::{SessionId, Token};
use lockkeeper_node::BoxFuture;

use crate::{Attempt, ClientId, Nanos, Observation};

/// The clocks and the history recorder that a ZooKeeper client uses.
pub trait Machine: Send + Sync {
    /// Returns the machine's local time in nanoseconds.
    fn local(&self) -> u64;

    /// Converts a local time to the global clock.
    fn to_global(&self, local: u64) -> Nanos;

    /// Returns the current time on the global clock.
    fn now(&self) -> Nanos;

    /// Records an observation.
    fn record(&self, at: Nanos, observed: Observation);

    /// Records that the client relies on its session until a time on the global clock. Only the
    /// simulator can check this, because it knows when sessions expire.
    fn record_deadline(&self, _session: SessionId, _deadline: Nanos) {}

    /// Allocates a unique client ID for a session that is about to be opened.
    fn client(&self) -> ClientId;

    /// Called when the session of the most recently allocated client has ended or could not be
    /// opened.
    fn session_ended(&self);

    /// Allocates a unique attempt ID.
    fn attempt(&self) -> Attempt;

    /// Writes to the resource that `lock` protects, using the fencing token, and records the
    /// outcome.
    fn write<'a>(&'a self, lock: &'a str, token: Token) -> BoxFuture<'a, ()>;

    /// Returns whether the process should shut down.
    fn is_stopped(&self) -> bool;

    /// Returns whether clients send continuous reads instead of pings.
    fn only_reads(&self) -> bool {
        false
    }
}

/// A [`Machine`] that records nothing. Its clock does not advance, so local deadlines never pass.
#[derive(Clone, Copy, Debug)]
pub struct NullMachine;

impl Machine for NullMachine {
    fn local(&self) -> u64 {
        0
    }

    fn to_global(&self, local: u64) -> Nanos {
        local
    }

    fn now(&self) -> Nanos {
        0
    }

    fn record(&self, _: Nanos, _: Observation) {}

    fn client(&self) -> ClientId {
        ClientId(0)
    }

    fn session_ended(&self) {}

    fn attempt(&self) -> Attempt {
        Attempt(0)
    }

    fn write<'a>(&'a self, _: &'a str, _: Token) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    fn is_stopped(&self) -> bool {
        false
    }
}
