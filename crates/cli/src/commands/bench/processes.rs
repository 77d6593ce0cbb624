//! Reads the servers' CPU time and memory use.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::platform;

/// The server processes whose resource use is reported. Empty if `--pids` was not given.
pub(crate) struct Processes {
    ids: Vec<u32>,
}

impl Processes {
    /// Creates the set of processes to monitor. Fails if a process in `ids` does not exist.
    pub(crate) fn new(ids: &[u32]) -> Result<Self> {
        let processes = Self { ids: ids.to_vec() };
        processes.cpu()?;
        Ok(processes)
    }

    /// Returns whether no process IDs were given.
    pub(crate) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Returns the total user and system CPU time of each process.
    pub(crate) fn cpu(&self) -> Result<Vec<Duration>> {
        self.ids.iter().map(|&id| Ok(usage(id)?.0)).collect()
    }

    /// Returns the resident memory of each process, in bytes.
    pub(crate) fn resident_bytes(&self) -> Result<Vec<u64>> {
        self.ids.iter().map(|&id| Ok(usage(id)?.1)).collect()
    }
}

fn usage(id: u32) -> Result<(Duration, u64)> {
    platform::usage(id).with_context(|| format!("process {id} not found"))
}

/// Returns the combined CPU time that the processes used between the readings `before` and `after`.
pub(crate) fn cpu_between(before: &[Duration], after: &[Duration]) -> Duration {
    before.iter().zip(after).map(|(before, after)| after.saturating_sub(*before)).sum()
}
