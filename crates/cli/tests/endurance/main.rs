//! Checks that the servers' memory, disk use and file descriptors level off under steady traffic.
//!
//! Three servers run with TLS, access rules and the lock history. Clients use all four protocols,
//! and the leader is killed once a minute. A restart would hide a leak, so server 3 is never
//! killed. It alternates between leading and following.
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `LOCKKEEPER_BIN` | The server binary. The request rates assume a release build. | Required |
//! | `ENDURANCE_MINUTES` | The duration, at least 15 | 60 |

#![expect(clippy::print_stdout, reason = "test progress and reports")]

mod cluster;
mod traffic;
mod usage;

use std::env;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use crate::cluster::Deployment;
use crate::traffic::Traffic;
use crate::usage::Usage;

/// The ID of the server that is never killed.
const SURVIVOR: u64 = 3;

/// Each minute has three phases of this length: server 3 leads, another server leads, and the
/// cluster recovers from that server's crash.
const PHASE: Duration = Duration::from_secs(20);

/// How long a killed server stays down.
const DOWNTIME: Duration = Duration::from_secs(8);

#[test]
fn resource_usage_levels_off() {
    let binary =
        env::var_os("LOCKKEEPER_BIN").expect("set LOCKKEEPER_BIN, or run `make endurance`");
    let minutes = env::var("ENDURANCE_MINUTES")
        .map_or(60, |text| text.parse().expect("ENDURANCE_MINUTES must be an integer"));
    // Run-once records expire minutes late, and must level off in the first third.
    assert!(minutes >= 15, "ENDURANCE_MINUTES must be at least 15");

    let mut cluster = Deployment::start(binary.as_ref(), minutes).unwrap();
    if let Err(error) = run(&mut cluster, minutes) {
        panic!("{error:#}\nlogs and data are kept in {}", cluster.servers.keep_files().display());
    }
    println!("all checks passed after {minutes} minutes and {minutes} leader kills");
}

fn run(cluster: &mut Deployment, minutes: usize) -> Result<()> {
    let mut traffic = Traffic::start(cluster)?;
    let mut peaks = Vec::new();
    for minute in 0..minutes {
        let victim = minute as u64 % 2 + 1;
        let mut samples: [Vec<Usage>; 3] = Default::default();
        cluster.transfer_leadership(SURVIVOR)?;
        observe(cluster, &mut samples, PHASE)?;
        cluster.transfer_leadership(victim)?;
        observe(cluster, &mut samples, PHASE)?;
        cluster.kill_leader(victim)?;
        observe(cluster, &mut samples, DOWNTIME)?;
        cluster.servers.respawn(victim);
        observe(cluster, &mut samples, PHASE - DOWNTIME)?;
        cluster.run_operator_queries()?;
        let peak = samples.map(Usage::of_minute);
        let progress = traffic.check_progress()?;
        println!("minute {}: {} | {} | {} | {progress}", minute + 1, peak[0], peak[1], peak[2]);
        peaks.push(peak);
    }
    traffic.stop()?;
    usage::check_limits(&peaks, cluster::limit_mib(minutes))?;
    println!("{}", usage::check_levels(&peaks)?);
    cluster.wait_for_no_sessions()
}

/// Samples the running servers once a second for `duration`.
fn observe(
    cluster: &mut Deployment,
    samples: &mut [Vec<Usage>; 3],
    duration: Duration,
) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < duration {
        for (id, samples) in (1..).zip(&mut *samples) {
            let servers = &mut cluster.servers;
            if let Some(status) = servers.exit_status(id) {
                bail!("server {id} exited with {status}");
            }
            if servers.is_started(id) {
                samples.push(Usage::measure(servers.pid(id), &servers.data_dir(id))?);
            }
        }
        sleep(Duration::from_secs(1));
    }
    Ok(())
}
