//! Measures a server's resource usage, and decides whether it has levelled off.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};

/// Each resource's name, and the growth that is allowed in addition to [`GROWTH_PERCENT_MAX`].
const RESOURCES: [(&str, u64); 4] =
    [("MiB of memory", 4), ("MiB on disk", 4), ("file descriptors", 8), ("threads", 2)];

const GROWTH_PERCENT_MAX: u64 = 5;

/// One value for each of [`RESOURCES`].
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage([u64; 4]);

impl Usage {
    pub(crate) fn measure(pid: u32, data_dir: &Path) -> Result<Self> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let field = |name: &str| -> Result<u64> {
            let value = status.lines().find_map(|line| line.strip_prefix(name));
            let value = value.and_then(|value| value.split_whitespace().next());
            Ok(value.context("a server has exited")?.parse()?)
        };
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
        let disk = disk_bytes(data_dir) >> 20;
        Ok(Self([field("VmRSS:")? >> 10, disk, descriptors, field("Threads:")?]))
    }

    /// Returns the greater value of each resource.
    pub(crate) fn max(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index].max(other.0[index])))
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [memory, disk, descriptors, threads] = self.0;
        write!(f, "{memory} MiB, {disk} MiB disk, {descriptors} fds, {threads} threads")
    }
}

/// Returns the space allocated under `path`. Files that are deleted meanwhile count as empty.
fn disk_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => fs::symlink_metadata(path).map_or(0, |file| file.blocks() * 512),
    }
}

/// Compares each server's peak usage in the last third of the run with that in the middle third.
/// Peaks are compared because usage rises between snapshots. In the first third, the log, the
/// history and the retained records grow to their limits. Returns the compared values.
pub(crate) fn check_levels(minutes: &[[Usage; 3]]) -> Result<String> {
    let (rest, last) = minutes.split_at(minutes.len() - minutes.len() / 3);
    let middle = &rest[rest.len() - last.len()..];
    let (mut report, mut growing) = (Vec::new(), Vec::new());
    for server in 0..3 {
        let [before, after] = [middle, last].map(|minutes| {
            minutes.iter().map(|usage| usage[server]).fold(Usage::default(), Usage::max)
        });
        for (index, (name, slack)) in RESOURCES.into_iter().enumerate() {
            let (before, after) = (before.0[index], after.0[index]);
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
    let usage = |memory| Usage([memory, 200, 50, 12]);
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
