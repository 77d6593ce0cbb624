//! Checks the history of a run, and prints its violations and statistics.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use lockkeeper_sim::checker::{check_all, progress};
use lockkeeper_sim::history::TreeObservation;
use lockkeeper_sim::workload::canary;
use lockkeeper_sim::{Attempt, History, Nanos, Observation, recipe};

use crate::clock::span;
use crate::harness::Harness;
use crate::history::{parse_line, to_line};

/// The liveness timeout after all faults have healed. It covers an election, a reconnect and the
/// longest worker lease, with a margin for busy machines.
pub(crate) const BOUND: Nanos = 12_000_000_000;

/// Checks and returns the run's history. `stalls` is how long the host was stalled after the last
/// fault. If there is a violation, saves the history to a file and panics with a message that gives
/// its location.
pub(crate) fn check(harness: &Harness, seed: u64, stalls: Duration) -> History {
    let mut history = harness.recorder.history(harness.begun);
    history.leaders.clone_from(&harness.leaders.lock());
    history.windows.clone_from(&harness.windows.lock());
    history.bound = Some(BOUND + Nanos::try_from(stalls.as_nanos()).unwrap_or(0));
    let found = check_all(&history);
    let stats = Stats::of(&history);
    print_summary(&history, &stats, harness);
    let mut violations = harness.violations.lock().clone();
    violations.extend(found.iter().map(ToString::to_string));
    if violations.is_empty() {
        return history;
    }
    let lines = history.observed.iter().map(|entry| to_line(entry.at, &entry.observed) + "\n");
    let kept = harness.directory.join("history");
    fs::write(&kept, lines.collect::<String>()).expect("failed to save the history");
    for violation in &violations {
        println!("VIOLATION {violation}");
    }
    panic!(
        "{} violations with NEMESIS_SEED={seed}; the servers' logs, their data and the history are \
         kept in {}",
        violations.len(),
        harness.directory.display()
    );
}

/// Checks a history that was saved to a file.
pub(crate) fn check_file(path: &Path) {
    let text = fs::read_to_string(path).expect("failed to read the history");
    let mut history = History::default();
    for line in text.lines() {
        let (at, observed) = parse_line(line).expect("invalid history line");
        history.record(at, observed);
    }
    history.bound = Some(BOUND);
    let found = check_all(&history);
    found.iter().for_each(|violation| println!("{violation}"));
    assert!(found.is_empty(), "{} violations", found.len());
}

fn print_summary(history: &History, stats: &Stats, harness: &Harness) {
    println!("--- faults");
    for (fault, count) in &*harness.counts.lock() {
        println!("{count:6} {fault}");
    }
    for (window, measurement) in history.windows.iter().zip(progress::measure(history)) {
        println!("progress during {:22} {measurement}", window.fault);
    }
    println!("--- client statistics");
    println!(
        "{:6} acquisitions, {} of them with the ZooKeeper recipe",
        stats.acquisitions, stats.zookeeper_acquisitions
    );
    println!(
        "{:6} ZooKeeper watches, {} restored after a reconnect; {} notifications",
        stats.watches, stats.rewatches, stats.notifications
    );
    println!("{:6} handovers between sessions", stats.hand_overs);
    println!("{:6} guards lost", stats.lost);
    println!("{:6} sessions", stats.sessions);
    println!("{:6} fenced writes, {} of them rejected", stats.writes, stats.rejected_writes);
    println!("{:6} lock reads", stats.reads);
    println!("{:6} terms with a leader", terms(history));
    println!(
        "longest time without any acquisition by a worker: {:.1} s, until {:.3} in the fault log",
        stats.longest_gap.as_secs_f64(),
        span(0, stats.longest_gap_end).as_secs_f64()
    );
}

fn terms(history: &History) -> usize {
    let mut terms: Vec<u64> = history.leaders.iter().map(|leader| leader.term).collect();
    terms.sort_unstable();
    terms.dedup();
    terms.len()
}

/// Statistics computed from a history.
#[derive(Default)]
pub(crate) struct Stats {
    pub(crate) acquisitions: u64,
    pub(crate) zookeeper_acquisitions: u64,
    pub(crate) watches: u64,
    pub(crate) rewatches: u64,
    pub(crate) notifications: u64,
    pub(crate) hand_overs: u64,
    pub(crate) lost: u64,
    pub(crate) sessions: u64,
    pub(crate) writes: u64,
    pub(crate) rejected_writes: u64,
    pub(crate) reads: u64,
    pub(crate) longest_gap: Duration,
    longest_gap_end: Nanos,
}

impl Stats {
    pub(crate) fn of(history: &History) -> Self {
        let mut stats = Self::default();
        let mut requested_at: BTreeMap<Attempt, (&str, u32)> = BTreeMap::new();
        let mut last_holder: BTreeMap<&str, u32> = BTreeMap::new();
        let mut last_acquisition: Option<Nanos> = None;
        for entry in canary::other_observations(history) {
            match &entry.observed {
                Observation::Opened { .. } => stats.sessions += 1,
                Observation::Requested { attempt, client, lock, .. } => {
                    requested_at.insert(*attempt, (lock, client.0));
                }
                Observation::Held { attempt, .. } => {
                    stats.acquisitions += 1;
                    let gap = last_acquisition.map_or(Duration::ZERO, |last| span(last, entry.at));
                    if gap > stats.longest_gap {
                        (stats.longest_gap, stats.longest_gap_end) = (gap, entry.at);
                    }
                    last_acquisition = Some(entry.at);
                    let Some(&(lock, client)) = requested_at.get(attempt) else { continue };
                    stats.zookeeper_acquisitions += u64::from(is_recipe_lock(lock));
                    let last = last_holder.insert(lock, client);
                    stats.hand_overs += u64::from(last.is_some_and(|last| last != client));
                }
                Observation::Lost { .. } => stats.lost += 1,
                Observation::Wrote { accepted, .. } => {
                    stats.writes += 1;
                    stats.rejected_writes += u64::from(!accepted);
                }
                Observation::LockRead { .. } => stats.reads += 1,
                Observation::Tree { received, .. } => match received {
                    TreeObservation::Watching { .. } => stats.watches += 1,
                    TreeObservation::Rewatching { watches, .. } => {
                        stats.rewatches += watches.len() as u64;
                    }
                    TreeObservation::Notified { .. } => stats.notifications += 1,
                    _ => {}
                },
                _ => {}
            }
        }
        stats
    }
}

/// Returns whether `lock` is the name of a lock that uses the ZooKeeper lock recipe.
pub(crate) fn is_recipe_lock(lock: &str) -> bool {
    lock.starts_with(&recipe::lock_name(""))
}
