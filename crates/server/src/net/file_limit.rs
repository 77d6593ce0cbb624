//! Keeps the connection limit below the process's file descriptor limit, so that the Raft log can
//! always open its next file.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for the log, snapshots, 512 peer connections, 128 unidentified
/// connections on the peer port, 64 health checks, and connections being rejected.
const RESERVED: u64 = 1_024;

/// The soft limit to request if there is no hard limit. macOS may reject a higher one.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Raises the soft file descriptor limit to the hard limit. Returns the number of connections that
/// the limit allows, up to `wanted`. Descriptors must remain available, because the node stops if
/// its log cannot open a file.
pub(crate) fn connection_limit(wanted: usize) -> usize {
    let limit = getrlimit(Resource::Nofile);
    let soft_max = limit.current.map(|current| current.max(MACOS_OPEN_MAX));
    let raised = Rlimit { current: limit.maximum.or(soft_max), ..limit };
    // If this fails, fewer connections fit, which the caller logs.
    let _ = setrlimit(Resource::Nofile, raised);
    let available = getrlimit(Resource::Nofile).current.map(client_files);
    available.map_or(wanted, |available| wanted.min(available))
}

/// Returns the number of file descriptors available for client connections. If the limit is very
/// low, clients get half of it.
fn client_files(files: u64) -> usize {
    let available = files.saturating_sub(RESERVED).max(files / 2).max(1);
    usize::try_from(available).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_descriptors_are_reserved_for_the_log() {
        let table =
            [(0, 1), (256, 128), (1_024, 512), (4_096, 3_072), (1 << 20, (1 << 20) - 1_024)];
        for (files, connections) in table {
            assert_eq!(client_files(files), connections, "of {files}");
        }
        assert_eq!(connection_limit(3), 3);
    }
}
