//! The embedded server's process. See [`crate::connect::embedded`] for how clients start it.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::time::Duration;

use lockkeeper::embedded::{ShortPath, directory, socket_path};
use lockkeeper_server::ServerConfig;
use rustix::fs::{FlockOperation, flock};
use rustix::process::setsid;

use crate::commands::server;
use crate::connect::embedded::{READY, lock_file};
use crate::output::exit::{Failure, Reason};
use crate::output::logs;

/// The idle time after which the embedded server exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The environment variable that overrides the embedded server's idle timeout.
const IDLE_VARIABLE: &str = "LOCKKEEPER_EMBEDDED_IDLE";

/// Runs the embedded server. Its stdout is a pipe to the client that started it, and its stderr is
/// redirected to the log file.
pub(crate) async fn run() -> Result<u8, Failure> {
    let directory = directory()?;
    // Start a new session, so that the server outlives the terminal and the client.
    setsid().map_err(io::Error::from)?;
    let mut running = lock_file(&directory, "running")?;
    // A previous server that is shutting down may briefly still hold the lock.
    flock(&running, FlockOperation::LockExclusive).map_err(io::Error::from)?;
    running.set_len(0)?;
    running.rewind()?;
    write!(running, "{}@{}", std::process::id(), env!("CARGO_PKG_VERSION"))?;

    let (idle, socket) = (idle()?, ShortPath::new(&socket_path()?)?);
    let config = ServerConfig::embedded(directory.join("data"), socket.path.clone(), idle);
    let _logs = logs::start(&config.log_level, false)?;
    server::serve(config, async |server| {
        // Wait until the single node has elected itself. The read completes only then.
        let _ = server.node().read_index().await;
        // The client reads the pipe until EOF, so close its only write end after the message.
        io::stdout().write_all(READY)?;
        io::stdout().flush()?;
        let null = File::options().write(true).open("/dev/null")?;
        Ok(rustix::stdio::dup2_stdout(&null)?)
    })
    .await?;
    drop(running);
    Ok(0)
}

/// Starts the embedded server in the background, and waits until it listens.
pub(crate) fn start() -> Result<u8, Failure> {
    crate::connect::state_home::unify()?;
    let failure = |error| Failure::new(Reason::Config, format!("{error:#}"));
    crate::connect::embedded::start().map(|()| 0).map_err(failure)
}

fn idle() -> Result<Duration, Failure> {
    let Ok(text) = std::env::var(IDLE_VARIABLE) else { return Ok(IDLE_TIMEOUT) };
    crate::args::duration(&text)
        .map_err(|error| Failure::new(Reason::Config, format!("{IDLE_VARIABLE}: {error}")))
}
