//! Measures a server's resource usage, and decides whether it has levelled off.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustix::process::Pid;

/// Each resource's name, and the growth that is allowed in addition to [`GROWTH_PERCENT_MAX`].
const RESOURCES: [(&str, u64); 4] = [
    ("MiB of memory", 4),
    ("MiB on disk outside the log", 4),
    ("file descriptors", 8),
    ("threads", 2),
];

/// Indexes in [`RESOURCES`].
const DISK: usize = 1;
const THREADS: usize = 3;

/// The most threads that a server may have at any time. It usually has about 10.
const THREADS_MAX: u64 = 32;

const GROWTH_PERCENT_MAX: u64 = 5;

const SEGMENT_MIB: u64 = 16;

#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    /// One value for each of [`RESOURCES`].
    levels: [u64; 4],
    /// The log's peak size varies by a whole segment between snapshots, so it has a fixed limit.
    log_mib: u64,
    /// The peak number of threads depends on scheduling, so it also has a fixed limit.
    peak_threads: u64,
}

impl Usage {
    pub(crate) fn measure(pid: Pid, data_dir: &Path) -> Result<Self> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let field = |name: &str| -> Result<u64> {
            let value = status.lines().find_map(|line| line.strip_prefix(name));
            let value = value.and_then(|value| value.split_whitespace().next());
            Ok(value.context("a server has exited")?.parse()?)
        };
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
        let log = data_dir.join("log");
        ensure!(log.is_dir(), "{} is missing", log.display());
        let others = fs::read_dir(data_dir)?.flatten().map(|entry| entry.path());
        let disk: u64 = others.filter(|path| *path != log).map(|path| disk_bytes(&path)).sum();
        let threads = field("Threads:")?;
        Ok(Self {
            levels: [field("VmRSS:")? >> 10, disk >> 20, descriptors, threads],
            log_mib: disk_bytes(&log) >> 20,
            peak_threads: threads,
        })
    }

    /// Returns the peaks of a minute's samples, but the medians of two resources that have brief
    /// peaks of random height. A new snapshot exists beside the old one for a moment. Replaying the
    /// log after a restart grows tokio's blocking pool, whose idle threads exit after 10 s.
    pub(crate) fn of_minute(mut samples: Vec<Self>) -> Self {
        let mut usage = samples.iter().copied().fold(Self::default(), Self::max);
        for index in [DISK, THREADS] {
            samples.sort_by_key(|sample| sample.levels[index]);
            usage.levels[index] = samples[samples.len() / 2].levels[index];
        }
        usage
    }

    /// Returns the greater value of each resource.
    fn max(self, other: Self) -> Self {
        Self {
            levels: std::array::from_fn(|index| self.levels[index].max(other.levels[index])),
            log_mib: self.log_mib.max(other.log_mib),
            peak_threads: self.peak_threads.max(other.peak_threads),
        }
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { levels: [memory, disk, descriptors, threads], log_mib, peak_threads } = self;
        write!(f, "{memory} MiB, {log_mib} + {disk} MiB disk, {descriptors} fds, ")?;
        write!(f, "{threads} threads (peak {peak_threads})")
    }
}

/// Returns the space allocated under `path`. Files that are deleted meanwhile count as empty.
fn disk_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => fs::symlink_metadata(path).map_or(0, |file| file.blocks() * 512),
    }
}

/// Checks that no log ever exceeded the size that `snapshot_log_mib` implies, and that no server
/// exceeded [`THREADS_MAX`].
pub(crate) fn check_limits(minutes: &[[Usage; 3]], snapshot_log_mib: u64) -> Result<()> {
    // Record headers and the entries that are kept after a snapshot add less than 25%. The oldest
    // segment is partly purged, and one more is preallocated.
    let limit = ((snapshot_log_mib * 5 / 4).div_ceil(SEGMENT_MIB) + 2) * SEGMENT_MIB;
    for (minute, servers) in (1..).zip(minutes) {
        for (id, Usage { log_mib, peak_threads, .. }) in (1..).zip(servers) {
            ensure!(
                *log_mib <= limit,
                "minute {minute}: the log of server {id} has {log_mib} MiB, but at most {limit} \
                 MiB are allowed"
            );
            ensure!(
                *peak_threads <= THREADS_MAX,
                "minute {minute}: server {id} has {peak_threads} threads, but at most \
                 {THREADS_MAX} are allowed"
            );
        }
    }
    Ok(())
}

/// Compares each server's peak usage in the last third of the run with that in the middle third.
/// Peaks are compared because usage rises between snapshots. In the first third, the history and
/// the retained records grow to their limits. Returns the compared values.
pub(crate) fn check_levels(minutes: &[[Usage; 3]]) -> Result<String> {
    let (rest, last) = minutes.split_at(minutes.len() - minutes.len() / 3);
    let middle = &rest[rest.len() - last.len()..];
    let (mut report, mut growing) = (Vec::new(), Vec::new());
    for server in 0..3 {
        let [before, after] = [middle, last].map(|minutes| {
            minutes.iter().map(|usage| usage[server]).fold(Usage::default(), Usage::max)
        });
        for (index, (name, slack)) in RESOURCES.into_iter().enumerate() {
            let (before, after) = (before.levels[index], after.levels[index]);
            let line = format!("server {}: from {before} to {after} {name}", server + 1);
            if after > before + before * GROWTH_PERCENT_MAX / 100 + slack {
                growing.push(line.clone());
            }
            report.push(line);
        }
    }
    ensure!(growing.is_empty(), "usage is still growing: {}", growing.join("; "));
    Ok(report.join("\n"))
}

/// Returns an hour of samples in which only server 3's memory changes.
fn hour_with_memory(mib: impl Fn(u64) -> u64) -> Vec<[Usage; 3]> {
    let usage = |memory| Usage { levels: [memory, 80, 50, 12], log_mib: 96, peak_threads: 12 };
    (0..60).map(|minute| [usage(100), usage(100), usage(mib(minute))]).collect()
}

#[test]
fn warm_up_and_snapshot_cycles_are_not_growth() {
    check_levels(&hour_with_memory(|minute| 5 * minute.min(20) + 10 * (minute % 7))).unwrap();
}

#[test]
fn steady_leak_is_reported() {
    let error = check_levels(&hour_with_memory(|minute| 100 + minute)).unwrap_err();
    assert!(error.to_string().ends_with("server 3: from 139 to 159 MiB of memory"), "{error}");
}

#[test]
fn log_may_use_seven_segments_but_not_eight() {
    let mut hour = hour_with_memory(|_| 100);
    hour[58][2].log_mib = 112;
    check_limits(&hour, 64).unwrap();
    hour[4][0].log_mib = 128;
    let error = check_limits(&hour, 64).unwrap_err();
    assert!(error.to_string().starts_with("minute 5: the log of server 1 has 128 MiB"), "{error}");
}

/// Returns an hour in which all servers have the given usage at each second.
fn hour_of(sample: impl Fn(u64) -> Usage) -> Vec<[Usage; 3]> {
    let minute = |start| Usage::of_minute((start..start + 60).map(&sample).collect());
    (0..3_600).step_by(60).map(|start| [minute(start); 3]).collect()
}

#[test]
fn leaked_threads_and_large_bursts_are_reported_but_small_bursts_are_not() {
    let hour_with = |count, seconds: std::ops::Range<u64>| {
        hour_of(|second| {
            let threads = if seconds.contains(&second) { count } else { 10 };
            Usage { levels: [100, 80, 50, threads], log_mib: 96, peak_threads: threads }
        })
    };
    let burst = hour_with(18, 3_000..3_015);
    check_limits(&burst, 64).unwrap();
    check_levels(&burst).unwrap();
    let error = check_levels(&hour_with(13, 3_000..3_600)).unwrap_err();
    assert!(error.to_string().ends_with("from 10 to 13 threads"), "{error}");
    let error = check_limits(&hour_with(33, 60..61), 64).unwrap_err();
    assert!(error.to_string().starts_with("minute 2: server 1 has 33 threads"), "{error}");
}

#[test]
fn leaked_snapshot_is_reported_but_its_replacement_is_not() {
    let hour_with_two_snapshots = |seconds: std::ops::Range<u64>| {
        hour_of(|second| Usage {
            levels: [100, if seconds.contains(&second) { 96 } else { 80 }, 50, 12],
            log_mib: 96,
            peak_threads: 12,
        })
    };
    check_levels(&hour_with_two_snapshots(3_000..3_002)).unwrap();
    let error = check_levels(&hour_with_two_snapshots(3_000..3_600)).unwrap_err();
    assert!(error.to_string().ends_with("from 80 to 96 MiB on disk outside the log"), "{error}");
}
