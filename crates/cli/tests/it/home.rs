//! An isolated user environment for each test. It provides a state directory for the embedded
//! server, and kills the test's child processes when the test ends.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Once;
use std::time::Duration;

pub(crate) use lockkeeper_test_support::process::Finished;
pub(crate) use lockkeeper_test_support::wait::wait_for;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

/// The path of the binary under test.
pub(crate) const LOCKKEEPER: &str = env!("CARGO_BIN_EXE_lockkeeper");

/// The timeout for all waits. Its only purpose is to detect hangs, so it is long enough for a busy
/// machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// A temporary state directory, which gives the test its own embedded server.
pub(crate) struct Home {
    directory: TempDir,
}

/// A running child process, which is killed on drop.
pub(crate) struct Running {
    child: Child,
    printed: PathBuf,
}

impl Home {
    pub(crate) fn new() -> Self {
        reset_ignored_signals();
        Self { directory: tempfile::tempdir().expect("a temporary directory") }
    }

    /// Returns the path of a file in the test directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Reads a file in the test directory. Returns an empty string if the file does not exist.
    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Creates an empty file, which a shell script can wait for.
    pub(crate) fn touch(&self, name: &str) {
        File::create(self.path(name)).expect("a file");
    }

    /// Builds a `lockkeeper` command that uses the test directory as its working and state
    /// directory.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.isolated(LOCKKEEPER);
        command.args(arguments);
        command
    }

    /// Builds a `bash` command that uses the test directory as its working and state directory.
    pub(crate) fn shell(&self) -> Command {
        self.isolated("bash")
    }

    fn isolated(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            // A killed `lockkeeper dev` cannot remove its temporary directory.
            .env("TMPDIR", self.directory.path())
            .env("XDG_STATE_HOME", self.directory.path())
            .env("HOME", self.directory.path())
            .env("LOCKKEEPER_CLIENT_CONFIG", "/dev/null")
            .env_remove("LOCKKEEPER_URL")
            .current_dir(self.directory.path())
            .stdin(Stdio::null());
        command
    }

    /// Runs `lockkeeper` against the embedded server and waits for the command to exit.
    pub(crate) fn run(&self, arguments: &[&str]) -> Finished {
        let mut command = self.command(arguments);
        Finished::run(command.arg("--local"))
    }

    /// Runs `command` under the lock `x` and waits for it to exit. `options` are passed to
    /// `lockkeeper lock`.
    pub(crate) fn lock(&self, options: &[&str], command: &[&str]) -> Finished {
        Finished::run(&mut self.command(&under_lock("lock", options, command)))
    }

    /// Starts a shell script under the lock `x`.
    pub(crate) fn start(&self, options: &[&str], script: &str) -> Running {
        self.start_as("lock", options, script)
    }

    /// Like [`Self::start`], but runs the subcommand given in `command` instead of `lock`.
    pub(crate) fn start_as(&self, command: &str, options: &[&str], script: &str) -> Running {
        self.spawn(&under_lock(command, options, &["sh", "-c", script]))
    }

    /// Starts `lockkeeper` in the background.
    pub(crate) fn spawn(&self, arguments: &[&str]) -> Running {
        self.spawn_command(&mut self.command(arguments))
    }

    /// Starts `command` in the background and captures its stdout and stderr in one file.
    pub(crate) fn spawn_command(&self, command: &mut Command) -> Running {
        self.spawn_with_stderr(command, None)
    }

    /// Like [`Self::spawn_command`], but redirects stderr if `stderr` is set.
    pub(crate) fn spawn_with_stderr(
        &self,
        command: &mut Command,
        stderr: Option<Stdio>,
    ) -> Running {
        let printed = tempfile::NamedTempFile::new_in(self.directory.path()).expect("a file");
        let (printed, path) = printed.keep().expect("a file");
        let stderr = stderr.unwrap_or_else(|| printed.try_clone().expect("a file").into());
        let child = command.stdout(printed).stderr(stderr).spawn().expect("the program starts");
        Running { child, printed: path }
    }

    /// Waits for a `lockkeeper dev` server to print its URL, and returns the URL.
    pub(crate) fn url_of(&self, server: &Running) -> String {
        wait_for("the server prints its URL", || {
            let printed = server.output_text();
            let mut lines = printed.lines().map(str::trim);
            lines.find_map(|line| line.strip_prefix("export LOCKKEEPER_URL=")).map(str::to_owned)
        })
    }

    /// Copies the binary into the test directory, and makes the copy and the directory accessible
    /// to all users.
    pub(crate) fn world_executable_copy(&self) -> PathBuf {
        fs::set_permissions(self.path("."), PermissionsExt::from_mode(0o755))
            .expect("set permissions");
        let program = self.path("lockkeeper-for-all");
        // A symlink would not work if other users cannot traverse the target's path. Copying in a
        // separate process prevents a child forked by another test from inheriting the file while
        // it is open for writing.
        let copied = Command::new("cp").arg(LOCKKEEPER).arg(&program).status();
        assert!(copied.expect("cp").success());
        program
    }

    /// Returns the JSON output of `who x`.
    pub(crate) fn who(&self) -> Value {
        let finished = self.run(&["who", "x", "-o", "json"]);
        serde_json::from_str(&finished.stdout).unwrap_or_else(|_| panic!("no JSON: {finished:?}"))
    }

    /// Waits until the lock `x` is held, and returns the fencing token.
    pub(crate) fn wait_for_holder(&self) -> u64 {
        wait_for("the lock is held", || self.who()["holders"][0]["token"].as_u64())
    }

    /// Waits until the lock `x` has `count` waiters.
    pub(crate) fn wait_for_waiters(&self, count: u64) {
        wait_for("the expected number of waiters", || {
            (self.who()["waiter_count"] == count).then_some(())
        });
    }

    /// Waits until the lock `x` has no holders and no waiters.
    pub(crate) fn wait_until_free(&self) {
        wait_for("the lock is free", || {
            let lock = self.who();
            (lock["holder_count"] == 0 && lock["waiter_count"] == 0).then_some(())
        });
    }

    /// Waits until a file contains a number, usually a process ID, and returns it.
    pub(crate) fn wait_for_number(&self, name: &str) -> i32 {
        wait_for(&format!("a number in {name}"), || {
            let text = self.read(name);
            text.ends_with('\n').then(|| text.trim().parse().ok()).flatten()
        })
    }

    /// Returns the embedded server's directory.
    pub(crate) fn node_directory(&self) -> Option<PathBuf> {
        fs::read_dir(self.path("lockkeeper")).ok()?.flatten().next().map(|entry| entry.path())
    }

    /// Returns the process ID of the embedded server if it is running.
    pub(crate) fn node(&self) -> Option<i32> {
        let text = fs::read_to_string(self.node_directory()?.join("running")).ok()?;
        let pid = text.split(['@', ':', ' ']).next()?.parse().ok()?;
        is_this_program(pid).then_some(pid)
    }

    /// Waits until the embedded server has a process ID other than `old`.
    pub(crate) fn wait_for_another_node(&self, old: i32) -> i32 {
        wait_for("a new embedded node", || self.node().filter(|pid| *pid != old))
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        if let Some(pid) = self.node() {
            kill(pid, Signal::KILL);
        }
    }
}

impl Running {
    pub(crate) fn pid(&self) -> i32 {
        i32::try_from(self.child.id()).expect("a process id")
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(self.pid(), signal);
    }

    /// Returns the combined stdout and stderr written so far.
    pub(crate) fn output_text(&self) -> String {
        fs::read_to_string(&self.printed).unwrap_or_default()
    }

    /// Returns whether the process has exited.
    pub(crate) fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("the process status").is_some()
    }

    /// Waits for the process to exit. Returns the exit code, or `None` if a signal killed it.
    pub(crate) fn wait(&mut self) -> Option<i32> {
        wait_for("the process exits", || self.child.try_wait().expect("the process status")).code()
    }

    /// Waits for the process to exit, then asserts its exit code and that its output contains each
    /// of `parts`.
    pub(crate) fn assert(&mut self, code: i32, parts: &[&str]) {
        let finished = self.wait();
        let printed = self.output_text();
        assert_eq!(finished, Some(code), "{printed}");
        for part in parts {
            assert!(printed.contains(part), "{part:?} is not in {printed:?}");
        }
    }

    /// Returns the process ID of the guardian process.
    pub(crate) fn guardian(&self) -> i32 {
        guardian_of(self.pid())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- output of process {}\n{}", self.pid(), self.output_text());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Restores the default signal dispositions for child processes.
///
/// Background jobs and `nohup` start the tests with some signals ignored, and `lockkeeper` would
/// inherit that. Installing a handler here fixes it, because `exec` resets handled signals to their
/// default.
fn reset_ignored_signals() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let status = fs::read_to_string("/proc/self/status").expect("the status of this process");
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).expect("a mask");
        let ignored = u64::from_str_radix(mask.trim(), 16).expect("a mask is a number");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
        let runtime = runtime.expect("a runtime");
        let inside = runtime.enter();
        for kind in [SignalKind::interrupt(), SignalKind::quit(), SignalKind::hangup()] {
            if ignored & (1 << (kind.as_raw_value() - 1)) != 0 {
                // The handler stays installed after the stream is dropped.
                drop(signal(kind).expect("the signal can be caught"));
            }
        }
        drop(inside);
        // Dropping a runtime blocks, which panics in an async test.
        runtime.shutdown_background();
    });
}

fn under_lock<'a>(name: &'a str, options: &[&'a str], command: &[&'a str]) -> Vec<&'a str> {
    [&[name, "x", "--local"], options, &["--"], command].concat()
}

/// Returns the process ID of the guardian that a `lockkeeper lock` process started.
pub(crate) fn guardian_of(supervisor: i32) -> i32 {
    let path = format!("/proc/{supervisor}/task/{supervisor}/children");
    wait_for("the guardian", || {
        let children = fs::read_to_string(&path).ok()?;
        children.split_whitespace().map(|pid| pid.parse().expect("a pid")).find(|pid| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            line.starts_with(b"lockkeeper-guardian")
        })
    })
}

/// Sends a signal to a process.
pub(crate) fn kill(pid: i32, signal: Signal) {
    let pid = Pid::from_raw(pid).expect("a process id");
    // The process may have just exited.
    let _ = kill_process(pid, signal);
}

/// Returns whether a process is running. A zombie does not count as running.
pub(crate) fn is_alive(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The state field follows the process name, which is in parentheses.
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

/// Waits until a process has exited.
pub(crate) fn wait_until_dead(pid: i32) {
    wait_for(&format!("process {pid} exits"), || (!is_alive(pid)).then_some(()));
}

fn is_this_program(pid: i32) -> bool {
    let inode = |path: &Path| fs::metadata(path).map(|data| (data.dev(), data.ino())).ok();
    let running = inode(Path::new(&format!("/proc/{pid}/exe")));
    is_alive(pid) && running.is_some() && running == inode(Path::new(LOCKKEEPER))
}
