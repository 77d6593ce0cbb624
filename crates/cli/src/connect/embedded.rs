//! Starts the per-user embedded server on demand. The server exits when it is idle.
//!
//! The server listens on a Unix socket in a directory that only its user can access, and its state
//! persists across restarts. The directory also contains these files:
//!
//! - `starting` is locked by the client that starts the server, until the server listens. Other
//!   clients wait for this lock and then connect.
//! - `running` contains the server's process ID and version. The server locks it for its whole
//!   lifetime and releases it last.
//! - `log` is the server's log, and `log.old` is the previous log after rotation.

use std::fs::{self, DirBuilder, File};
use std::future::Future;
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Stdio;

use anyhow::{Context, bail};
use lockkeeper::embedded::{ShortPath, directory, socket_path};
use rustix::fs::{FlockOperation, flock};
use rustix::process::Pid;

use crate::platform;

/// The hidden subcommand that runs the embedded server.
const SUBCOMMAND: &str = "embedded-node";
/// If the log file exceeds this size, it is rotated the next time the server starts.
const LOG_BYTES_MAX: u64 = 1 << 20;
/// The line that the embedded server writes to stdout once it is listening.
pub(crate) const READY: &[u8] = b"ready\n";

/// Starts the embedded server on behalf of the client library.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Starter;

impl lockkeeper::Starter for Starter {
    fn start(&self) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>> {
        Box::pin(async {
            // `start` blocks on a file lock and on the server's startup.
            let started = tokio::task::spawn_blocking(start).await;
            started.map_err(|error| error.to_string())?.map_err(|error| format!("{error:#}"))
        })
    }
}

/// Starts the embedded server unless it is already listening.
pub(crate) fn start() -> anyhow::Result<()> {
    start_locked(&lock_startup()?)
}

/// Like [`start`], but first stops a server of an earlier version.
pub(crate) fn start_own_version() -> anyhow::Result<()> {
    // Hold the lock throughout, or a client of the stopped server would start its version again.
    let startup = lock_startup()?;
    stop_earlier_version(&startup.directory)?;
    start_locked(&startup)
}

/// The exclusive permission to start the embedded server.
struct Startup {
    directory: PathBuf,
    _lock: File,
}

fn lock_startup() -> anyhow::Result<Startup> {
    let directory = directory()?;
    DirBuilder::new().recursive(true).mode(0o700).create(&directory).with_context(|| {
        format!("cannot create the embedded server's directory {}", directory.display())
    })?;
    let starting = lock_file(&directory, "starting")?;
    flock(&starting, FlockOperation::LockExclusive)?;
    Ok(Startup { directory, _lock: starting })
}

fn start_locked(Startup { directory, .. }: &Startup) -> anyhow::Result<()> {
    if UnixStream::connect(&ShortPath::new(&socket_path()?)?.path).is_ok() {
        return Ok(());
    }
    let log = log_file(directory)?;
    let mut node = platform::own_program()?
        .arg(SUBCOMMAND)
        .current_dir(directory)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()
        .context("cannot start the embedded server")?;
    let mut message = Vec::new();
    if let Some(stdout) = &mut node.stdout {
        // The server closes its stdout when it is ready or when it exits.
        stdout.read_to_end(&mut message)?;
    }
    if message == READY {
        return Ok(());
    }
    let log = directory.join("log");
    bail!(
        "the embedded server failed to start: {} (see {})",
        last_logged_error(&log),
        log.display()
    )
}

/// Stops the embedded server if it runs an earlier version than this client. The client can then
/// start a server of its own version. It may be unable to open the data of a later version.
fn stop_earlier_version(directory: &Path) -> io::Result<()> {
    let running = directory.join("running");
    let Ok(text) = fs::read_to_string(&running) else { return Ok(()) };
    let Some((pid, version)) = text.trim().split_once('@') else { return Ok(()) };
    if version_numbers(version) >= version_numbers(env!("CARGO_PKG_VERSION")) {
        return Ok(());
    }
    let Some(pid) = pid.parse().ok().and_then(Pid::from_raw) else { return Ok(()) };
    platform::terminate_lock_holder(pid, &File::open(&running)?)
}

fn version_numbers(version: &str) -> Vec<u64> {
    version.split(['.', '-', '+']).take(3).map_while(|number| number.parse().ok()).collect()
}

/// Returns whether a process is an embedded server that runs the same executable as this process.
pub(crate) fn is_embedded_server(process: Pid) -> bool {
    let file = |path: String| fs::metadata(path).map(|data| (data.dev(), data.ino())).ok();
    let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0).nth(1) == Some(SUBCOMMAND.as_bytes())
        && file(format!("/proc/{process}/exe")) == file("/proc/self/exe".to_owned())
}

/// Opens or creates a lock file in the embedded server's directory, without locking it.
pub(crate) fn lock_file(directory: &Path, name: &str) -> io::Result<File> {
    let path = directory.join(name);
    File::options().create(true).truncate(false).read(true).write(true).mode(0o600).open(path)
}

fn log_file(directory: &Path) -> io::Result<File> {
    let path = directory.join("log");
    if fs::metadata(&path).is_ok_and(|metadata| metadata.size() > LOG_BYTES_MAX) {
        fs::rename(&path, directory.join("log.old"))?;
    }
    File::options().create(true).append(true).mode(0o600).open(path)
}

/// Returns the last error message in the embedded server's log.
fn last_logged_error(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let mut words = text.lines().filter_map(|line| line.strip_prefix("lockkeeper: "));
    let last = words.next_back().unwrap_or("no error was logged");
    // Remove the server's error code, because the client appends its own.
    last.split(" [LK-").next().unwrap_or_default().trim_end_matches('.').to_owned()
}
