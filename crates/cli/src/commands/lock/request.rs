//! Converts command-line arguments to a lock request, and validates the request.

use std::time::Duration;

use lockkeeper::Mode;

use super::ttl::{grace, min_ttl};
use crate::args::{self, HoldOptions};
use crate::commands::once::options::OnceOptions;
use crate::output::exit::{Failure, Reason};

/// A lock request, built from the arguments of `lock`, `try`, `sem`, `rw` or `once`.
#[derive(Debug)]
pub(crate) struct LockRequest {
    pub(super) name: String,
    pub(super) mode: Mode,
    /// How long to wait for the lock, or `None` to wait indefinitely.
    pub(super) wait: Option<Duration>,
    pub(super) holding: HoldOptions,
    /// The run-once options, if the command is `once`.
    pub(super) once: Option<OnceOptions>,
}

impl From<args::Lock> for LockRequest {
    fn from(lock: args::Lock) -> Self {
        let wait = lock.waiting.limit();
        let (name, mode) = (lock.name, shared(lock.shared));
        Self { name, mode, wait, holding: lock.holding, once: None }
    }
}

impl From<args::Try> for LockRequest {
    fn from(lock: args::Try) -> Self {
        let wait = Some(Duration::ZERO);
        let (name, mode) = (lock.name, shared(lock.shared));
        Self { name, mode, wait, holding: lock.holding, once: None }
    }
}

impl From<args::Sem> for LockRequest {
    fn from(sem: args::Sem) -> Self {
        let mode = Mode::Permits { take: sem.take, of: sem.permits };
        let wait = sem.waiting.limit();
        Self { name: sem.name, mode, wait, holding: sem.holding, once: None }
    }
}

impl From<args::Rw> for LockRequest {
    fn from(rw: args::Rw) -> Self {
        let (wait, mode) = (rw.waiting.limit(), shared(rw.read));
        Self { name: rw.name, mode, wait, holding: rw.holding, once: None }
    }
}

impl TryFrom<args::Once> for LockRequest {
    type Error = Failure;

    fn try_from(once: args::Once) -> Result<Self, Failure> {
        let plan = OnceOptions::try_from(&once)?;
        Ok(Self {
            // clap requires it.
            name: once.name.unwrap_or_default(),
            mode: Mode::Exclusive,
            wait: once.waiting.limit(),
            holding: once.holding,
            once: Some(plan),
        })
    }
}

const fn shared(shared: bool) -> Mode {
    if shared { Mode::Shared } else { Mode::Exclusive }
}

/// Rejects invalid combinations of arguments.
pub(super) fn check(request: &LockRequest) -> Result<(), Failure> {
    grace(&request.holding, min_ttl(&request.holding))?;
    check_permits(request.mode)?;
    match &request.once {
        Some(plan) if request.holding.command.is_empty() => {
            Err(plan.missing_command(&request.name))
        }
        _ => Ok(()),
    }
}

/// Rejects a request for more permits than the semaphore has, without contacting the cluster.
fn check_permits(mode: Mode) -> Result<(), Failure> {
    match mode {
        Mode::Permits { take, of } if take > of => {
            let what = format!(
                "--take {take} exceeds --permits {of}, so the request can never be granted"
            );
            Err(Failure::new(Reason::Usage, what))
        }
        Mode::Permits { .. } | Mode::Exclusive | Mode::Shared => Ok(()),
    }
}
