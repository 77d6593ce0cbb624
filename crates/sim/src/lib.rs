//! A deterministic simulator for Lockkeeper clusters, and checkers for the recorded histories.
//!
//! A [`History`] contains timestamped client observations and the events of the replicated log. It
//! comes from a simulated cluster or from real processes. The checkers in [`checker`] verify a
//! history regardless of its source.
//!
//! **Invariant.** On a given commit, the seed fully determines a simulation.

pub mod checker;
pub mod history;
pub mod key_history;
pub mod lasting_fault;
pub mod recipe;
pub mod recorder;
pub mod rng;
pub mod runner;
pub mod simulation;
pub mod state_machine;
pub mod workload;

pub use history::{
    Attempt, ClientId, Commit, Digest, Entry, GiveUp, GracePeriod, History, Leadership, Nanos,
    Observation, OnceEntry, OnceObservation, Transition,
};
pub use rng::Rng;
