//! Starts the embedded server with the `lockkeeper` binary.

use std::future::Future;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Command, Stdio};
use std::{fs, mem, ptr, thread};

use tokio::sync::oneshot;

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
    let child = detach(&mut command).spawn().map_err(|error| describe(&error.to_string()))?;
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

/// Keeps the server from inheriting this thread's blocked signals, and the application's
/// descriptors. It would otherwise ignore SIGTERM, and could keep a web server's port in use.
#[expect(unsafe_code, reason = "the standard library has no safe API for either")]
fn detach(command: &mut Command) -> &mut Command {
    let entries = fs::read_dir("/dev/fd").into_iter().flatten().flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let descriptors: Vec<libc::c_int> = numbers.filter(|fd| *fd > libc::STDERR_FILENO).collect();
    // SAFETY: the closure allocates nothing, and calls only async-signal-safe functions, with
    // pointers to a local variable. A descriptor that has been closed since causes only an error.
    unsafe {
        command.pre_exec(move || {
            for fd in &descriptors {
                libc::fcntl(*fd, libc::F_SETFD, libc::FD_CLOEXEC);
            }
            let mut none = mem::zeroed();
            libc::sigemptyset(&raw mut none);
            libc::sigprocmask(libc::SIG_SETMASK, &raw const none, ptr::null_mut());
            Ok(())
        })
    }
}
