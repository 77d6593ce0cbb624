//! Starts the embedded server with the `lockkeeper` binary.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Command, Stdio};
use std::thread;

use tokio::sync::oneshot;

use crate::process::with_signals;

/// Contains the path of the binary, or the reason why there is none.
#[derive(Debug)]
pub(crate) struct Starter(pub(crate) Result<PathBuf, String>);

impl lockkeeper::Starter for Starter {
    fn start(&self) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send + '_>> {
        Box::pin(async {
            let failed = |why| format!("cannot start the embedded server: {why}");
            let binary = self.0.clone().map_err(failed)?;
            let (sender, outcome) = oneshot::channel();
            // `fork` would wait for a blocking task of the runtime.
            let spawned = thread::Builder::new().spawn(move || sender.send(run(&binary)));
            spawned.map_err(|error| failed(error.to_string()))?;
            outcome.await.unwrap_or_else(|error| Err(error.to_string())).map_err(failed)
        })
    }
}

fn run(binary: &Path) -> Result<(), String> {
    let mut command = Command::new(binary);
    command.arg("start-embedded").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let describe = |why: &str| format!("{}: {why}", binary.display());
    let child = with_signals(|| command.spawn()).map_err(|error| describe(&error.to_string()))?;
    // The application may have reaped the child. The next connection attempt shows the outcome.
    let Ok(output) = child.wait_with_output() else { return Ok(()) };
    let errors = String::from_utf8_lossy(&output.stderr);
    let message = errors.lines().next().unwrap_or("no error was reported");
    if !output.status.success() {
        return Err(describe(message));
    }
    errors.lines().for_each(|warning| tracing::warn!(target: "lockkeeper", "{warning}"));
    Ok(())
}
