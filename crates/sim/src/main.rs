//! The simulator's command line: searches for failing seeds, or replays one seed.

use std::io::{self, Write};
use std::panic;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use clap::{Args, Parser, Subcommand, value_parser};
use lockkeeper_sim::lasting_fault::LastingFault;
use lockkeeper_sim::runner::{SeedSearch, report, run_seed};
use lockkeeper_sim::simulation::{Options, Stats, Suite};
use lockkeeper_sim::state_machine::{self, Trace};

/// Test Lockkeeper with deterministic, single-threaded cluster simulations.
#[derive(Debug, Parser)]
#[command(name = "lockkeeper-sim", version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Task>,
    #[command(flatten)]
    clusters: Clusters,
}

#[derive(Debug, Args)]
struct Clusters {
    #[command(flatten)]
    seeds: Seeds,
    /// Acquire locks through the client library's ZooKeeper backend
    #[arg(long)]
    through_zookeeper: bool,
    /// Run etcd clients in addition to the other clients
    #[arg(long)]
    with_etcd: bool,
    /// Run Consul clients in addition to the other clients
    #[arg(long)]
    with_consul: bool,
    /// Omit the clients that use the ZooKeeper protocol without the client library
    #[arg(long)]
    without_raw_zookeeper: bool,
}

#[derive(Debug, Args)]
#[group(id = "selection")]
struct Seeds {
    /// Stop searching after this many seconds
    #[arg(long, value_name = "SECONDS")]
    hunt: Option<u64>,
    /// Maximum number of seeds to run
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// First seed to run. Defaults to a value derived from the current time
    #[arg(long, value_name = "N")]
    from: Option<u64>,
    /// Replay only this seed
    #[arg(long, value_name = "N", conflicts_with_all = ["hunt", "seeds", "from"])]
    seed: Option<u64>,
    /// Number of simulations to run in parallel
    #[arg(long, value_name = "N", default_value_t = 1)]
    threads: usize,
    /// Print the full trace of the replayed simulation
    #[arg(short, long)]
    verbose: bool,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Run randomized tests of the state machine alone, or replay one seed
    Core(Core),
    /// Run the directed scenarios, with timings that vary by seed
    Scenarios(Seeds),
    /// Simulate a restore from a backup, lost logs and the return of the old cluster
    Restore(Seeds),
    /// Simulate cluster bootstrap with operator mistakes, such as wrong flags and copied disks
    Bootstrap(Seeds),
    /// Inject one lasting fault per seed, and check that clients get grants and keep their locks
    Progress {
        #[command(flatten)]
        seeds: Seeds,
        /// Inject only this fault. By default, the seed selects the fault
        #[arg(long, value_name = "NAME")]
        fault: Option<LastingFault>,
        /// Inject two faults per seed
        #[arg(long, conflicts_with = "fault")]
        pairs: bool,
    },
}

#[derive(Debug, Args)]
struct Core {
    /// Number of seeds to run
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    seeds: u64,
    /// First seed to run
    #[arg(long, value_name = "N", default_value_t = 0)]
    from: u64,
    /// Replay only this seed and print its statistics
    #[arg(long, value_name = "N", conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// With --seed, print each command with its reply and events
    #[arg(long, requires = "seed")]
    tell: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let Cli { command, clusters } = Cli::parse();
    print_logs();
    match command {
        Some(Task::Core(core)) => {
            install_panic_hook();
            run_core(&core)
        }
        Some(Task::Scenarios(seeds)) => {
            Ok(run_clusters(&seeds, &Options { suite: Suite::Scenarios, ..Options::default() }))
        }
        Some(Task::Restore(seeds)) => {
            Ok(run_clusters(&seeds, &Options { suite: Suite::Restore, ..Options::default() }))
        }
        Some(Task::Bootstrap(seeds)) => {
            Ok(run_clusters(&seeds, &Options { suite: Suite::Bootstrap, ..Options::default() }))
        }
        Some(Task::Progress { seeds, fault, pairs }) => {
            let suite = if pairs { Suite::FaultPairs } else { Suite::Progress(fault) };
            Ok(run_clusters(&seeds, &Options { suite, ..Options::default() }))
        }
        None => {
            let Clusters {
                seeds,
                through_zookeeper,
                with_etcd,
                with_consul,
                without_raw_zookeeper,
            } = clusters;
            Ok(run_clusters(
                &seeds,
                &Options {
                    through_zookeeper,
                    with_etcd,
                    with_consul,
                    without_raw_zookeeper,
                    ..Options::default()
                },
            ))
        }
    }
}

#[expect(clippy::print_stdout, reason = "command-line output")]
fn run_clusters(seeds: &Seeds, options: &Options) -> ExitCode {
    let options = Options { verbose: seeds.verbose, ..*options };
    if let Some(seed) = seeds.seed {
        let outcome = run_seed(seed, &options);
        if let Some(text) = &outcome.text {
            println!("{text}");
        }
        println!("seed {seed}, trace {:016x}: {}", outcome.trace, outcome.stats);
        print_progress(&outcome.stats);
        if outcome.violations.is_empty() {
            return ExitCode::SUCCESS;
        }
        println!("{}", report(seed, &options, &outcome.violations));
        return ExitCode::FAILURE;
    }
    let search = SeedSearch {
        from: seeds.from.unwrap_or_else(fresh_seed),
        seeds: seeds.seeds.unwrap_or(u64::MAX),
        time: seeds.hunt.map(Duration::from_secs),
        threads: seeds.threads,
        options,
    };
    println!("starting at seed {}", search.from);
    let summary = search.run(|line| println!("{line}"));
    print_progress(&summary.stats);
    println!("{}", summary.progress(summary.elapsed));
    if summary.broken.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[expect(clippy::print_stdout, reason = "command-line output")]
fn print_progress(stats: &Stats) {
    for (fault, measurement) in &stats.progress {
        println!("{fault:26} {measurement}");
    }
}

/// Derives a seed from the current time, so that each search covers new seeds.
fn fresh_seed() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    since.as_secs() * 1_000_000
}

fn run_core(core: &Core) -> anyhow::Result<ExitCode> {
    let mut out = io::stdout().lock();
    match core.seed {
        Some(seed) => replay_core(seed, core.tell, &mut out),
        None => search_core(core.from, core.seeds, &mut out),
    }
}

fn search_core(from: u64, seeds: u64, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let started = Instant::now();
    let mut last_progress = Instant::now();
    let mut stats = state_machine::Stats::default();
    for seed in from..from.saturating_add(seeds) {
        // Lets the panic hook print the failing seed.
        LAST_SEED.store(seed, Ordering::Relaxed);
        match state_machine::run(seed, &mut Trace::off()) {
            Ok(result) => stats.add(&result),
            Err(failure) => return fail_core(&failure, out),
        }
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            writeln!(out, "{:.0} seeds/s: {stats}", per_second(stats.seeds, started))?;
        }
    }
    writeln!(out, "{:.0} seeds/s: {stats}", per_second(stats.seeds, started))?;
    writeln!(out, "no violations in {:.1} s", started.elapsed().as_secs_f64())?;
    Ok(ExitCode::SUCCESS)
}

fn replay_core(seed: u64, verbose: bool, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    LAST_SEED.store(seed, Ordering::Relaxed);
    let mut trace = if verbose { Trace::text() } else { Trace::digest() };
    let result = state_machine::run(seed, &mut trace);
    for line in trace.lines() {
        writeln!(out, "{line}")?;
    }
    writeln!(out, "trace {:016x}", trace.value())?;
    match result {
        Ok(stats) => {
            writeln!(out, "seed {seed}: no violations; {stats}")?;
            Ok(ExitCode::SUCCESS)
        }
        Err(failure) => fail_core(&failure, out),
    }
}

fn fail_core(failure: &state_machine::Failure, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    for message in &failure.messages {
        writeln!(out, "{message}")?;
    }
    writeln!(out, "{}", replay_line(failure.seed))?;
    Ok(ExitCode::FAILURE)
}

fn replay_line(seed: u64) -> String {
    format!("replay: cargo run --release -p lockkeeper-sim -- core --seed {seed}")
}

fn per_second(count: u64, since: Instant) -> f64 {
    count as f64 / since.elapsed().as_secs_f64().max(1e-9)
}

/// Installs a panic hook that prints the replay command. Release builds abort on panic, so the
/// panic cannot be caught.
fn install_panic_hook() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        previous_hook(panic);
        _ = writeln!(io::stderr(), "{}", replay_line(LAST_SEED.load(Ordering::Relaxed)));
    }));
}

/// The seed that is currently running.
static LAST_SEED: AtomicU64 = AtomicU64::new(0);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// If `RUST_LOG` is set, prints the server and client log messages that match it. Each line shows
/// the simulated time and the machine.
fn print_logs() {
    if let Ok(filter) = tracing_subscriber::EnvFilter::try_from_default_env() {
        tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).without_time().init();
    }
}
