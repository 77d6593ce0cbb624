//! Runs one simulation per seed until the seed limit or the time limit is reached.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::checker::Violation;
use crate::simulation::{self, Options, Outcome, Stats};

/// The interval between progress reports.
const PROGRESS: Duration = Duration::from_secs(10);

/// The configuration of a search for failing seeds.
#[derive(Clone, Debug)]
pub struct SeedSearch {
    /// The first seed.
    pub from: u64,
    /// The maximum number of seeds to run.
    pub seeds: u64,
    /// The time limit for the search.
    pub time: Option<Duration>,
    /// The number of simulations to run in parallel.
    pub threads: usize,
    /// The options for each simulation.
    pub options: Options,
}

/// A seed whose simulation produced violations.
#[derive(Clone, Debug)]
pub struct FailedSeed {
    /// The failing seed.
    pub seed: u64,
    /// The violations that the checkers reported.
    pub violations: Vec<Violation>,
}

/// The aggregated results of a seed search.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// Statistics summed over all simulations.
    pub stats: Stats,
    /// The failing seeds, in order of discovery.
    pub broken: Vec<FailedSeed>,
    /// The duration of the search.
    pub elapsed: Duration,
}

thread_local! {
    /// The command-line arguments that replay this thread's current simulation, and the messages of
    /// any panics that occurred during that simulation.
    static CURRENT_RUN: RefCell<(String, Vec<String>)> = RefCell::default();
}

/// Runs one simulation and reports panics as violations, including panics that a tokio runtime
/// caught. With `panic = "abort"`, prints the replay command before the process exits.
#[must_use]
pub fn run_seed(seed: u64, options: &Options) -> Outcome {
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(install_panic_hook);
    CURRENT_RUN.replace((options.replay_arguments(seed), Vec::new()));
    let mut outcome = catch_unwind(AssertUnwindSafe(|| simulation::run(seed, options)))
        .unwrap_or_else(|_| Outcome::default());
    let panics = CURRENT_RUN.take().1;
    outcome
        .violations
        .extend(panics.into_iter().map(|message| Violation { checker: "panic", message }));
    outcome
}

fn install_panic_hook() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let arguments = CURRENT_RUN.with_borrow_mut(|(arguments, panics)| {
            panics.push(panic.to_string());
            arguments.clone()
        });
        let violation = Violation { checker: "panic", message: panic.to_string() };
        if cfg!(panic = "abort") {
            print_error(&format_report(&arguments, &[violation]));
        }
        previous_hook(panic);
    }));
}

#[expect(clippy::print_stderr, reason = "the process aborts immediately afterwards")]
fn print_error(message: &str) {
    eprintln!("{message}");
}

impl SeedSearch {
    /// Runs the search. Calls `print` with a report for each failing seed, and also calls it
    /// periodically with a progress message.
    #[must_use]
    pub fn run(&self, print: impl Fn(&str) + Send + Sync) -> Summary {
        let began = Instant::now();
        let next = AtomicU64::new(self.from);
        let is_over = AtomicBool::new(false);
        let summary = Mutex::new(Summary::default());
        let last_progress = Arc::new(Mutex::new(Instant::now()));
        let work = || {
            while !is_over.load(Ordering::Relaxed) {
                let seed = next.fetch_add(1, Ordering::Relaxed);
                if seed.wrapping_sub(self.from) >= self.seeds {
                    return;
                }
                let outcome = run_seed(seed, &self.options);
                let mut summary = summary.lock();
                summary.seeds += 1;
                summary.stats.add(&outcome.stats);
                if !outcome.violations.is_empty() {
                    print(&report(seed, &self.options, &outcome.violations));
                    summary.broken.push(FailedSeed { seed, violations: outcome.violations });
                }
                if last_progress.lock().elapsed() > PROGRESS {
                    *last_progress.lock() = Instant::now();
                    print(&summary.progress(began.elapsed()));
                }
                if self.time.is_some_and(|time| began.elapsed() > time) {
                    is_over.store(true, Ordering::Relaxed);
                }
            }
        };
        thread::scope(|scope| {
            for _ in 1..self.threads {
                scope.spawn(work);
            }
            work();
        });
        let mut summary = summary.into_inner();
        summary.elapsed = began.elapsed();
        summary
    }
}

impl Summary {
    /// Formats the progress as one line. `scripts/soak.sh` parses it.
    #[must_use]
    pub fn progress(&self, elapsed: Duration) -> String {
        let per_second = self.seeds as f64 / elapsed.as_secs_f64().max(0.001);
        let Self { seeds, stats, broken, .. } = self;
        format!("{seeds} seeds, {per_second:.1}/s, {} broken; {stats}", broken.len())
    }
}

/// Returns a report that lists the violations of a failing seed. Its first line is the command that
/// replays the seed.
#[must_use]
pub fn report(seed: u64, options: &Options, violations: &[Violation]) -> String {
    format_report(&options.replay_arguments(seed), violations)
}

fn format_report(arguments: &str, violations: &[Violation]) -> String {
    let mut lines = vec![format!(
        "failed; replay with: cargo run --profile hunt -p lockkeeper-sim -- {arguments}"
    )];
    lines.extend(violations.iter().map(|violation| format!("  {violation}")));
    lines.join("\n")
}
