//! Tracks and signals the command and all of its descendants.
//!
//! As with `flock`, the command runs in the job's process group. That group cannot be signalled as
//! a whole, because it also contains the supervisor and possibly the rest of a pipeline. This
//! module walks the process tree instead. The guardian is a subreaper, so it adopts every orphaned
//! descendant. Repeating [`ProcessTree::kill`] after each exit therefore reaches every process that
//! the command started.
//!
//! Two kinds of process cannot be reached: those of other users, which only root can signal, and
//! those that another service starts on request (`docker run`, `ssh`, `systemd-run`).

use std::collections::{HashMap, HashSet};
use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, WaitStatus, getpid, kill_process, pidfd_open,
    pidfd_send_signal, test_kill_process, wait, waitpid,
};

use crate::connect::embedded;
use crate::platform::proc;
use crate::process::channel::Reach;
use crate::process::daemons::Daemons;
use crate::process::recorder::Recorder;
use crate::process::workers::{FailedWorker, Workers};

/// The variables that name a command's locks. A nested command must not inherit any of them.
pub(crate) const LOCK_VARIABLES: [&str; 3] =
    ["LOCKKEEPER_LOCK", "LOCKKEEPER_TOKEN", "LOCKKEEPER_TOKENS"];

/// Replaces the variables that a command would inherit from an enclosing `lockkeeper`.
pub(crate) fn set_variables<'a>(
    command: &'a mut Command,
    variables: &[(&'static str, String)],
) -> &'a mut Command {
    let command = LOCK_VARIABLES.iter().fold(command, Command::env_remove);
    command.envs(variables.iter().map(|(name, value)| (name, value)))
}

/// A command and its descendants. Process exits are detected only by [`ProcessTree::reap`].
#[derive(Debug)]
pub(crate) struct ProcessTree {
    /// The command's process ID.
    leader: Pid,
    leader_status: Option<WaitStatus>,
    /// The job's process group, in which the command started.
    group: Option<i32>,
    /// The processes that have been sent the stop signal.
    signalled: HashSet<Pid>,
    /// The processes that received a termination signal directly from its sender.
    recipients: HashMap<Pid, Signal>,
    daemons: Daemons,
    /// Whether the daemons and their descendants no longer belong to the tree.
    spares_daemons: bool,
    /// `None` while the command is running.
    workers: Option<Workers>,
}

impl ProcessTree {
    /// Starts the command in the current process group.
    ///
    /// # Errors
    ///
    /// Returns the OS error, for example if the program is missing or not executable.
    pub(crate) fn start(
        command: &[OsString],
        variables: &[(&'static str, String)],
        recorder: Option<&Recorder>,
    ) -> io::Result<Self> {
        let (program, arguments) =
            command.split_first().ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
        let start = |command: &mut Command| {
            if let Some(recorder) = recorder {
                let [output, errors] = recorder.ends()?;
                command.stdout(output).stderr(errors);
            }
            set_variables(command, variables).args(arguments).spawn()
        };
        let child = match start(&mut Command::new(program)) {
            // The file is a script without a `#!` line. Run it with `sh`, as POSIX specifies and as
            // cron, `env`, `flock` and `timeout` do.
            Err(error) if error.raw_os_error() == Some(Errno::NOEXEC.raw_os_error()) => {
                start(Command::new("/bin/sh").arg(resolve_program(program)))?
            }
            started => started?,
        };
        let leader = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        let leader = leader.ok_or_else(|| io::Error::other("the command has no process ID"))?;
        let group = proc::process_group(getpid()).ok();
        Ok(Self {
            leader,
            leader_status: None,
            group,
            signalled: HashSet::new(),
            recipients: HashMap::new(),
            daemons: Daemons::new(),
            spares_daemons: false,
            workers: None,
        })
    }

    /// Returns the command's process ID.
    pub(crate) const fn leader(&self) -> Pid {
        self.leader
    }

    /// Returns the command's exit status, or `None` while it is running.
    pub(crate) const fn leader_status(&self) -> Option<WaitStatus> {
        self.leader_status
    }

    /// Returns the first worker that has failed since the command exited.
    pub(crate) fn failed_worker(&self) -> Option<&FailedWorker> {
        self.workers.as_ref()?.first_failure()
    }

    /// From now on, neither waits for daemons nor signals them.
    pub(crate) const fn spare_daemons(&mut self) {
        self.spares_daemons = true;
    }

    /// Returns a process that has not exited, if there is one. Call [`ProcessTree::reap`] first.
    pub(crate) fn remaining(&self) -> Option<Pid> {
        children(getpid()).into_iter().find(|process| self.includes(*process))
    }

    fn includes(&self, process: Pid) -> bool {
        // A worker may ignore further signals while it cleans up.
        !self.spares_daemons || self.signalled.contains(&process) || !self.daemons.includes(process)
    }

    fn members(&self) -> Vec<(Pid, Pid)> {
        descendants(getpid(), |process| self.includes(process))
    }

    /// Returns whether the signal of Ctrl-C or Ctrl-\ killed the command.
    pub(crate) fn was_interrupted(&self) -> bool {
        let signal = self.leader_status.and_then(WaitStatus::terminating_signal);
        matches!(signal.and_then(Signal::from_named_raw), Some(Signal::INT | Signal::QUIT))
    }

    /// Sends a signal to the command, unless its sender has already reached the command.
    pub(crate) fn forward(&self, signal: Signal, reach: Reach) {
        if self.leader_status.is_none() && !self.is_reached(self.leader, reach) {
            let _ = kill_process(self.leader, signal);
        }
    }

    fn is_reached(&self, process: Pid, reach: Reach) -> bool {
        match reach {
            Reach::Lockkeeper => false,
            Reach::Group => proc::process_group(process).ok() == self.group,
            Reach::All => true,
        }
    }

    /// Records which processes have received a termination signal from its sender.
    pub(crate) fn record_recipients(&mut self, signal: Signal, reach: Reach) {
        let recipients = self.members().into_iter().filter_map(|(_, process)| {
            let earlier = self.recipients.get(&process).copied();
            Some((process, self.is_reached(process, reach).then_some(signal).or(earlier)?))
        });
        self.recipients = recipients.collect();
    }

    /// Returns whether a descendant may still be handling a termination signal.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.members().into_iter().any(|(parent, process)| {
            let Some(signal) = self.recipients.get(&process) else { return false };
            let Ok(proc::Dispositions { ignored, caught }) = proc::dispositions(process) else {
                return parent == getpid();
            };
            if ignored.contains(signal.as_raw()) {
                // A script's background jobs ignore both SIGINT and SIGQUIT, whereas a handler that
                // protects its cleanup usually ignores only SIGINT.
                return *signal == Signal::INT && !ignored.contains(Signal::QUIT.as_raw());
            }
            // Bash restores the default action in the children of a background subshell.
            parent == getpid() || caught.contains(signal.as_raw())
        })
    }

    /// Sends the stop signal to every descendant, followed by SIGCONT so that suspended processes
    /// handle it.
    pub(crate) fn request_stop(&mut self, signal: Signal) {
        let all = self.members();
        for signal in [signal, Signal::CONT] {
            for (parent, process) in &all {
                let _ = send(*parent, *process, signal);
            }
        }
        self.signalled.extend(all.into_iter().map(|(_, process)| process));
    }

    /// Sends the stop signal to processes that have been orphaned since the last call. Cleanup
    /// processes that the command starts while it shuts down are not signalled.
    pub(crate) fn request_orphans_stop(&mut self, signal: Signal) {
        for orphan in children(getpid()) {
            if self.includes(orphan) && self.signalled.insert(orphan) {
                for signal in [signal, Signal::CONT] {
                    let _ = send(getpid(), orphan, signal);
                }
            }
        }
    }

    /// Sends SIGKILL to every reachable descendant. This can orphan further processes, so repeat
    /// the call after each [`ProcessTree::reap`].
    pub(crate) fn kill(&self) {
        kill_all(self.members());
    }

    /// Returns a descendant that cannot be signalled because it runs as another user.
    pub(crate) fn find_unsignalable(&self) -> Option<Pid> {
        let mut all = self.members().into_iter().map(|(_, process)| process);
        all.find(|process| test_kill_process(*process) == Err(Errno::PERM))
    }

    /// Reaps all exited children, and records how the command and its workers have ended.
    pub(crate) fn reap(&mut self) {
        while self.leader_status.is_none() {
            self.daemons.observe(self.leader);
            match wait(WaitOptions::NOHANG) {
                Ok(Some((process, status))) => {
                    self.signalled.remove(&process);
                    if process == self.leader {
                        self.leader_status = Some(status);
                    }
                }
                Err(Errno::INTR) => {}
                Ok(None) | Err(_) => return,
            }
        }

        let workers = self.workers.get_or_insert_with(|| {
            Workers::new(descendants(getpid(), |_| true).into_iter().map(|(_, process)| process))
        });
        for process in children(getpid()) {
            // A process can be examined only until it is reaped.
            let is_daemon = self.daemons.includes(process);
            let name = proc::name(process).unwrap_or_default();
            let Ok(Some((_, status))) = waitpid(Some(process), WaitOptions::NOHANG) else {
                continue;
            };

            self.signalled.remove(&process);
            if !is_daemon {
                workers.note_exit(process, name, status);
            }
        }
    }
}

/// Returns a process's exit code, or 128+N if signal N killed it.
pub(crate) fn exit_code_of(status: WaitStatus) -> u8 {
    let killed = || status.terminating_signal().map(|signal| 128 + signal);
    let code = status.exit_status().or_else(killed);
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

/// Kills all descendants of a process, but not the process itself.
pub(crate) fn kill_descendants(of: Pid) {
    kill_all(descendants(of, |_| true));
}

fn kill_all(processes: Vec<(Pid, Pid)>) {
    for (parent, process) in processes {
        let _ = send(parent, process, Signal::KILL);
    }
}

/// Kills the processes that the supervisor adopted when the guardian was killed. Waits until all of
/// them have exited.
pub(crate) fn kill_orphans() {
    loop {
        kill_descendants(getpid());
        if children(getpid()).is_empty() {
            return;
        }
        let _ = wait(WaitOptions::empty());
    }
}

/// Sends a signal to `process`, which was seen earlier as a child of `parent`. The parent is used
/// to detect whether the process ID has been reused.
fn send(parent: Pid, process: Pid, signal: Signal) -> Result<(), Errno> {
    // The ID of a direct child cannot be reused until this process reaps the child.
    if parent == getpid() {
        return kill_process(process, signal);
    }
    // Any other descendant may have exited, and an unrelated process may have reused its ID.
    let handle = pidfd_open(process, PidfdFlags::empty())?;
    if children(parent).contains(&process) || children(getpid()).contains(&process) {
        pidfd_send_signal(&handle, signal)?;
    }
    Ok(())
}

/// Returns the descendants of a process as `(parent, process)` pairs, in breadth-first order. Omits
/// the subtree of each process that `includes` rejects.
fn descendants(of: Pid, includes: impl Fn(Pid) -> bool) -> Vec<(Pid, Pid)> {
    let with_parent = |parent: Pid| {
        let included = children(parent).into_iter().filter(|child| includes(*child));
        included.map(move |child| (parent, child))
    };
    let mut all: Vec<_> = with_parent(of).collect();
    let mut next = 0;
    while let Some(&(_, process)) = all.get(next) {
        all.extend(with_parent(process));
        next += 1;
    }
    all
}

/// Checks that [`children`] works. Otherwise, a command could not be stopped.
///
/// # Errors
///
/// Fails if `/proc` is missing, belongs to another PID namespace, or does not list children.
pub(crate) fn check_proc() -> io::Result<()> {
    let own = getpid().to_string();
    if fs::read_link("/proc/self")? != Path::new(&own) {
        return Err(io::Error::other("it belongs to another PID namespace"));
    }
    fs::read(format!("/proc/{own}/task/{own}/children")).map(drop)
}

/// Returns a process's children. The embedded server is excluded, because it also serves clients
/// other than the one that started it.
fn children(of: Pid) -> Vec<Pid> {
    // A process or thread can exit at any time. `check_proc` has excluded the other errors.
    let lists = proc::children(of).into_iter().flatten().flatten();
    lists
        .flatten()
        .filter_map(|id| Pid::from_raw(id.cast_signed()))
        .filter(|process| !embedded::is_embedded_server(*process))
        .collect()
}

/// Resolves a program name to a file by searching `PATH`.
fn resolve_program(program: &OsStr) -> PathBuf {
    if program.as_encoded_bytes().contains(&b'/') {
        return program.into();
    }
    let is_executable = |path: &PathBuf| {
        fs::metadata(path)
            .is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
    };
    let path = env::var_os("PATH").unwrap_or_default();
    let mut candidates = env::split_paths(&path).map(|folder| folder.join(program));
    candidates.find(is_executable).unwrap_or_else(|| program.into())
}
