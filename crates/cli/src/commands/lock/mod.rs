//! The `lock`, `try`, `sem` and `rw` commands: acquire a lock, run a command, and release the lock.
//! `once KEY` also acquires its lock here, and then continues in [`crate::commands::once`].

#[cfg(linux)]
mod cancel;
mod diagnostics;
#[cfg(linux)]
mod hold;
mod owner;
mod request;
#[cfg(linux)]
mod run;
mod set;
mod ttl;
mod wait;

pub(crate) use self::owner::truncate;
#[cfg(linux)]
pub(crate) use self::run::run;

/// Fails, because only Linux lets a process adopt the orphaned descendants of its command. They
/// could otherwise keep running after the lock is lost.
#[cfg(not(linux))]
pub(crate) fn reject(_: request::LockRequest) -> Result<u8, crate::output::exit::Failure> {
    use crate::output::exit::{Failure, Reason};
    let what = "running a command under a lock requires Linux, because other systems cannot stop \
                all of its processes when the lock is lost";
    let advice = "Use a Linux container, a client library, or `lockkeeper acquire`.";
    Err(Failure::new(Reason::Unsupported, what).advise(advice))
}
