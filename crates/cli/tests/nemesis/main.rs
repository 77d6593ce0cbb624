//! Fault-injection tests with real server and client processes. All traffic passes through test
//! proxies, while a nemesis kills and pauses processes, partitions the network and fills disks. The
//! checkers of `lockkeeper-sim` verify the clients' observations.
//!
//! ```text
//! cargo test -p lockkeeper-cli --test nemesis -- NAME    # one test, with a short duration
//! NEMESIS_SECONDS=1800 cargo test … -- nemesis           # a long run (make chaos MINUTES=30)
//! NEMESIS_SEED=… cargo test … -- nemesis                 # repeat a fault schedule
//! NEMESIS_FAULTS=leader-mtu cargo test … -- lasting_faults  # progress during one fault
//! PAYMENTS=1000 cargo test … -- payments_are_made_once   # full size (make payments)
//! make conformance                                       # all client libraries
//! cargo test … -- --judge DIRECTORY/history              # check a saved history
//! ```
//!
//! This test has its own `main`, because it also runs as the worker processes.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "test progress and reports")]

mod backend;
mod cases;
mod checker_test;
mod clock;
mod conformance;
mod detached;
mod faults;
mod harness;
mod history;
mod lasting_faults;
mod lock_sets;
mod partitions;
mod payment_stores;
mod payment_table;
mod payments;
mod progress;
mod proxy;
mod register;
mod report;
mod rng;
mod runs;
mod selection;
mod servers;
mod sites;
mod worker;
mod workers;
mod zookeeper;

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::process::ExitCode;
use std::sync::atomic::Ordering;

use lockkeeper_test_support::{etcd as etcd_server, postgres, zookeeper as zookeeper_server};

type Run = fn() -> Pin<Box<dyn Future<Output = ()>>>;

/// Wraps an async function as a `Run`.
macro_rules! run {
    ($run:path) => {
        || Box::pin($run())
    };
}

/// All tests, with their names. The tests run sequentially.
const RUNS: [(&str, Run); 23] = [
    ("nemesis", run!(runs::nemesis)),
    ("lasting_faults", run!(runs::lasting_faults)),
    ("crash_loop", run!(runs::crash_loop)),
    ("datacentres", run!(runs::datacentres)),
    ("me_1_waiter_with_expired_lease_is_skipped", run!(cases::me_1)),
    ("me_2_reconnecting_recipe_clients_never_share_a_lock", run!(cases::me_2)),
    ("me_7_delayed_grant_measures_lease_from_request", run!(cases::me_7)),
    ("st_2_try_acquire_with_lost_response_leaks_nothing", run!(cases::st_2)),
    ("st_4_lost_release_is_retried", run!(cases::st_4)),
    ("st_5_st_6_dropped_futures_leak_nothing", run!(cases::st_5_and_st_6)),
    ("wk_1_contended_lock_has_no_lost_wakeups", run!(cases::wk_1)),
    ("wk_5_waiter_fails_over_from_paused_server", run!(cases::wk_5)),
    ("fa_1_dead_waiters_expire_concurrently", run!(cases::fa_1)),
    ("se_8_sessions_ending_during_restarts_leave_no_znodes", run!(cases::se_8)),
    ("rc_2_lagging_follower_serves_no_stale_read", run!(cases::rc_2)),
    ("lc_2_deposed_leader_serves_no_stale_read", run!(cases::lc_2)),
    ("lc_4_acknowledged_grants_survive_killing_all_servers", run!(cases::lc_4)),
    ("di_4_server_restarts_after_kill_during_first_start", run!(cases::di_4)),
    (
        "lock_stays_exclusive_across_site_partitions",
        run!(partitions::lock_stays_exclusive_across_site_partitions),
    ),
    ("payments_are_made_once", run!(payments::payments)),
    ("payments_with_records_on_etcd", run!(payments::payments_on_etcd)),
    ("payments_with_records_on_zookeeper", run!(payments::payments_on_zookeeper)),
    ("op_1_server_without_quorum_is_live_but_not_ready", run!(cases::op_1)),
];

/// Lists tests of the conformance suite, each named by the path of its function.
macro_rules! conformance {
    ($($module:ident::$test:ident,)*) => {
        &[$((
            concat!("conformance::", stringify!($module), "::", stringify!($test)),
            run!(conformance::$module::$test),
        ),)*]
    };
}

const CONFORMANCE: &[(&str, Run)] = conformance![
    locks::modes_and_errors,
    locks::languages_share_one_fifo_queue,
    locks::cancellation_racing_a_grant_leaks_no_lock,
    locks::revocation,
    locks::leader_election,
    locks::closing_releases_no_lock_in_use,
    outages::holds_and_queue_positions_survive_killed_leaders,
    outages::requests_with_lost_replies_execute_once,
    outages::black_holed_client_loses_its_lock_first,
    outages::client_fails_over_from_a_black_holed_server,
    outages::client_paused_past_its_lease_knows_that_it_lost,
    outages::job_that_is_cancelled_during_an_outage_can_be_retried,
    addresses::dead_server,
    addresses::hung_server,
    addresses::partitioned_server,
    once::inputs_and_results_match_across_languages,
    once::records_of_the_released_client_match,
    once::interrupted_runs_are_resolved_in_another_language,
    once::scheduled_job_runs_once_across_languages,
    workload::random_faults,
    payments::payments,
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments[..] {
        [flag] if flag == "--worker" => worker::run(),
        [flag] if flag == "--payer" => payments::pay(),
        [flag] if flag == "--agent" => conformance::rust_agent::run(),
        [flag, path] if flag == "--judge" => report::check_file(Path::new(path)),
        _ => return run_all(&arguments),
    }
    ExitCode::SUCCESS
}

/// Runs the tests that the arguments select, like the standard test harness. Also supports `--list
/// --format terse`, which cargo-nextest uses to discover tests.
fn run_all(arguments: &[String]) -> ExitCode {
    let has = |option: &str| arguments.iter().any(|argument| argument == option);
    if has("--ignored") {
        return ExitCode::SUCCESS;
    }
    let selection = selection::Selection::parse(arguments);
    let all = RUNS.iter().chain(CONFORMANCE);
    let selected = all.clone().filter(|(name, _)| selection.includes(name));
    if has("--list") {
        selected.for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    let names: Vec<_> = all.map(|(name, _)| *name).collect();
    if let Some(filter) = selection.unmatched_filter(&names)
        && !selection::filters_apply_to_all_targets()
    {
        eprintln!("the filter {filter:?} selects no test. The tests are:\n{}", names.join("\n"));
        return ExitCode::FAILURE;
    }
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        servers::KEEP.store(true, Ordering::Relaxed);
        report(panic);
    }));
    let mut failed = Vec::new();
    for (name, run) in selected {
        println!("=== {name}");
        servers::KEEP.store(false, Ordering::Relaxed);
        let ran = std::thread::spawn(move || {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let peers = builder
                .worker_threads(1)
                .enable_all()
                .build()
                .expect("failed to build the runtime");
            *proxy::PEER_RUNTIME.lock() = Some(peers.handle().clone());
            let runtime = builder
                .worker_threads(2)
                .enable_all()
                .build()
                .expect("failed to build the runtime");
            runtime.block_on(run());
        });
        let is_ok = ran.join().is_ok();
        println!("=== {name}: {}", if is_ok { "ok" } else { "FAILED" });
        if !is_ok {
            failed.push(*name);
        }
    }
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("failed: {}", failed.join(", "));
    ExitCode::FAILURE
}
