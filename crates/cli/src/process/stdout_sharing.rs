//! Finds out whether processes outside the job write to this process's stdout.
//!
//! A file does not record who wrote to it. Another writer is either still running, or it was an
//! ancestor or a child of one. Linux adds the writes of a reaped child to its parent's counter.

use std::iter::successors;

use rustix::process::{Pid, getpid};

use crate::platform::proc::{self, link};

/// Returns whether a process that is neither an ancestor nor a descendant has the same stdout.
pub(super) fn has_concurrent_writer() -> bool {
    let own_lineage: Vec<Pid> = lineage(getpid()).collect();
    let own_stdout = link(getpid(), "fd/1");
    proc::all()
        .filter(|process| link(*process, "fd/1") == own_stdout)
        .any(|process| !own_lineage.contains(&process) && !is_descendant(process))
}

/// Returns how much the ancestors with the same stdout have written, to any file. The number stays
/// the same while they only wait for this process.
pub(super) fn bytes_written_by_ancestors() -> u64 {
    let own_stdout = link(getpid(), "fd/1");
    let own_program = link(getpid(), "exe");

    // An enclosing `lockkeeper` writes to its own files while it waits.
    lineage(getpid())
        .filter(|process| link(*process, "exe") != own_program)
        .filter(|process| link(*process, "fd/1") == own_stdout)
        .filter_map(|process| proc::bytes_written(process).ok())
        .fold(0, u64::wrapping_add)
}

fn is_descendant(process: Pid) -> bool {
    lineage(process).any(|ancestor| ancestor == getpid())
}

/// Iterates over a process and its ancestors.
fn lineage(process: Pid) -> impl Iterator<Item = Pid> {
    successors(Some(process), |process| proc::parent(*process).ok().flatten())
}
