//! The randomized tests: random faults under load, lasting faults, and the crash loop.

use std::fs;
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_sim::Observation;
use lockkeeper_sim::lasting_fault::LastingFault;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::checker_test;
use crate::faults::{Fault, has_strace};
use crate::harness::{Harness, Layout};
use crate::lasting_faults::stalls_disks;
use crate::lock_sets::NAMES;
use crate::progress;
use crate::proxy::{Endpoint, WORKERS, ZOOKEEPER_WORKERS};
use crate::report;
use crate::rng::TestRng;
use crate::servers::INITIAL_SERVERS;
use crate::sites::Sites;
use crate::zookeeper;

/// Reads an integer from the environment variable `name`, if it is set.
pub(crate) fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a whole number")))
}

/// Returns and prints `NEMESIS_SEED`, or a new seed if the variable is not set.
pub(crate) fn seed() -> u64 {
    let fresh = || crate::clock::now() ^ (u64::from(std::process::id()) << 40);
    let seed = env_number("NEMESIS_SEED").unwrap_or_else(fresh);
    println!("NEMESIS_SEED={seed}");
    seed
}

/// The worker processes: three native workers and two ZooKeeper workers, each with two sessions.
const ALL: [Endpoint; 5] =
    [WORKERS, WORKERS + 1, WORKERS + 2, ZOOKEEPER_WORKERS, ZOOKEEPER_WORKERS + 1];

/// The duration of the fault-free phase. It must exceed the liveness timeout.
const FAULT_FREE_PHASE: Duration = Duration::from_secs(15);

/// The maximum number of concurrent faults.
const CONCURRENT_FAULTS_MAX: usize = 3;

/// How long random faults are injected between two lasting faults.
const RANDOM_PHASE: Duration = Duration::from_secs(60);

/// Selects the default timers for even seeds, and the `wan` timers for odd seeds.
fn layout(seed: u64) -> Layout<'static> {
    let is_lan = seed.is_multiple_of(2);
    println!("network: {}", if is_lan { "lan" } else { "wan" });
    if is_lan { Layout::Lan } else { Layout::Wan }
}

/// Alternates between random faults and one lasting fault, under load. Random faults overlap too
/// much to leave a majority healthy for longer than the bounds of the progress checker.
pub(crate) async fn nemesis() {
    let seed = seed();
    let mut rng = TestRng::new(seed);
    let harness = Harness::start_in("nemesis", &ALL, layout(seed), &mut rng).await;
    let mut lasting = LastingFault::ALL.to_vec();
    lasting.retain(|&fault| !stalls_disks(fault) || has_strace());
    // The workers already keep the log long.
    lasting.retain(|&fault| fault != LastingFault::LeaderCrashLongLog);
    rng.shuffle(&mut lasting);
    let seconds = env_number("NEMESIS_SECONDS").unwrap_or(45);
    let (until, mut injected) = (Instant::now() + Duration::from_secs(seconds), 0);
    for fault in lasting.into_iter().cycle().take_while(|_| Instant::now() < until) {
        let length = RANDOM_PHASE.min(until - Instant::now());
        injected += inject_random_faults(&harness, length, &mut rng.fork()).await + 1;
        progress::observe(&harness, fault, &mut rng.fork()).await;
    }
    println!("injected {injected} faults in {seconds} s");
    finish(&harness, seed).await;
}

/// Injects each lasting fault in turn, or those in the comma-separated list `NEMESIS_FAULTS`.
pub(crate) async fn lasting_faults() {
    let parse = |name: &str| name.parse().unwrap_or_else(|error| panic!("NEMESIS_FAULTS: {error}"));
    let faults: Vec<LastingFault> = match std::env::var("NEMESIS_FAULTS") {
        Ok(names) => names.split(',').map(parse).collect(),
        Err(_) => LastingFault::ALL.to_vec(),
    };
    assert!(has_strace() || !faults.iter().copied().any(stalls_disks), "disk stalls need strace");
    let seed = seed();
    let mut rng = TestRng::new(seed);
    let harness = Harness::start_in("lasting-faults", &[], layout(seed), &mut rng).await;
    for fault in faults {
        progress::observe(&harness, fault, &mut rng).await;
    }
    harness.finish();
    report::check(&harness, seed, Duration::ZERO);
}

/// Injects random faults, including packet loss, into a cluster across three data centres.
pub(crate) async fn datacentres() {
    let sites = Sites::new().expect("creating network namespaces requires root, ip and nft");
    let seed = seed();
    let mut rng = TestRng::new(seed);
    let harness = Harness::start_in("datacentres", &ALL, Layout::Sites(&sites), &mut rng).await;
    inject_faults(&harness, 20, &mut rng).await;
    finish(&harness, seed).await;
    harness.stop_servers();
}

/// Injects random faults for the given number of seconds. `NEMESIS_SECONDS` overrides the duration.
pub(crate) async fn inject_faults(harness: &Arc<Harness>, seconds: u64, rng: &mut TestRng) {
    let length = Duration::from_secs(env_number("NEMESIS_SECONDS").unwrap_or(seconds));
    let injected = inject_random_faults(harness, length, rng).await;
    println!("injected {injected} faults in {} s", length.as_secs());
}

/// Starts random faults for `length`, waits until all have healed, and returns their number.
async fn inject_random_faults(harness: &Arc<Harness>, length: Duration, rng: &mut TestRng) -> u32 {
    // Let the workers start first, because faults without load reveal little.
    sleep(Duration::from_secs(1)).await;
    let until = Instant::now() + length;
    // The number of pauses depends on timing, so they must not affect the sequence of faults.
    let mut pauses = rng.fork();
    let (mut faults, mut injected) = (JoinSet::new(), 0);
    while Instant::now() < until {
        if faults.len() < CONCURRENT_FAULTS_MAX {
            let fault = Fault::draw(rng, harness);
            faults.spawn(fault.inject(Arc::clone(harness), rng.fork()));
            injected += 1;
        }
        // Occasionally use a short pause, so that faults overlap.
        let pause =
            if pauses.percent(30) { pauses.millis(0, 200) } else { pauses.millis(300, 2_000) };
        sleep(pause).await;
        while let Some(ended) = faults.try_join_next() {
            ended.expect("a fault task panicked");
        }
    }
    while let Some(ended) = faults.join_next().await {
        ended.expect("a fault task panicked");
    }
    injected
}

/// Repeatedly kills servers with `SIGKILL` under load.
pub(crate) async fn crash_loop() {
    let seed = seed();
    let kills = env_number("NEMESIS_KILLS").unwrap_or(15);
    let mut rng = TestRng::new(seed);
    let harness = Harness::start("crash-loop", &ALL, &mut rng).await;
    for kill in 1..=kills {
        sleep(rng.millis(50, 900)).await;
        let mut victims = INITIAL_SERVERS;
        rng.shuffle(&mut victims);
        // Sometimes kill a majority or all servers, to test that acknowledged writes are durable.
        let count = match rng.below(10) {
            0..=6 => 1,
            7..=8 => 2,
            _ => 3,
        };
        harness.log(&format!("kill {kill} of {kills}: {:?}", &victims[..count]));
        for &victim in &victims[..count] {
            harness.servers.lock().kill(victim);
            harness.count("kill -9 of a server");
        }
        for &victim in &victims[..count] {
            sleep(rng.millis(0, 400)).await;
            harness.servers.lock().start(victim);
        }
    }
    finish(&harness, seed).await;
}

/// Heals all faults, runs the fault-free phase and checks the history.
pub(crate) async fn finish(harness: &Harness, seed: u64) {
    harness.log("healing all faults");
    harness.heal().await;
    let stalls = run_fault_free_phase(harness).await;
    harness.finish();
    let znodes = zookeeper::compare_trees(harness).await;
    println!("{znodes:6} znodes, identical on all servers");
    let history = report::check(harness, seed, stalls);
    let stats = report::Stats::of(&history);
    let recipe_holds = stats.zookeeper_acquisitions;
    assert!(recipe_holds > 0, "no ZooKeeper client ever held a lock with NEMESIS_SEED={seed}");
    let written = history.observed.iter().filter_map(|entry| match &entry.observed {
        Observation::Wrote { lock, .. } => Some(&**lock),
        _ => None,
    });
    let writes = written.filter(|lock| NAMES.contains(lock)).count();
    println!("{writes:6} writes under lock sets and detached locks");
    // Only the native workers use them.
    let has_native = stats.acquisitions > recipe_holds;
    assert!(writes > 0 || !has_native, "no set or detached lock was held with NEMESIS_SEED={seed}");
    checker_test::run(&history);
}

/// Waits for [`FAULT_FREE_PHASE`], plus any time during which the host's CPU or disk was stalled.
/// Returns the stall time. It is added to the liveness timeout, because the servers cannot make
/// progress during a stall.
pub(crate) async fn run_fault_free_phase(harness: &Harness) -> Duration {
    wait_and_measure_stalls(harness, FAULT_FREE_PHASE).await
}

/// Waits for `length`, plus any time during which the host was stalled. Returns the stall time.
pub(crate) async fn wait_and_measure_stalls(harness: &Harness, length: Duration) -> Duration {
    const STALL: Duration = Duration::from_millis(500);
    const STALLS_MAX: Duration = Duration::from_secs(60);

    let probe = harness.directory.join("probe");
    let mut stalls = Duration::ZERO;
    let begun = Instant::now();
    while begun.elapsed() < length + stalls {
        let looked = Instant::now();
        let path = probe.clone();
        let synced = tokio::task::spawn_blocking(move || {
            let mut file = fs::File::create(path)?;
            file.write_all(b"disk latency probe")?;
            file.sync_data()
        });
        synced.await.expect("the probe panicked").expect("failed to write the disk probe");
        sleep(Duration::from_millis(100)).await;
        if looked.elapsed() > STALL {
            stalls = (stalls + looked.elapsed()).min(STALLS_MAX);
        }
    }
    if !stalls.is_zero() {
        harness.log(&format!("the host stalled for {stalls:.1?}"));
    }
    stalls
}
