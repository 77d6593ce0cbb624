//! The `acquire`, `renew` and `release` commands, which use the HTTP API's detached locks.

mod calls;
mod handle_file;

use std::time::Duration;

use lockkeeper::views::Owner;
use lockkeeper_api::detached::{Granted, Handle, Mode, Open, Released, Status};
use serde_json::json;
use tokio::time::Instant;

use self::calls::{Rejected, Servers};
use self::handle_file::{HandleFile, Stored, mark_shared};
use crate::args::{Acquire, Global, HandleSource, Output, ProgressFormat};
use crate::commands::lock::truncate;
use crate::output::exit::{Failure, Reason};
use crate::output::progress::Progress;
use crate::output::{self, text};
use crate::process::signals::Signals;

/// How long one call waits in the queue. A short call detects a silent server while the waiter's
/// session can still be renewed elsewhere. A grant ends the call immediately.
const CALL_WAIT: Duration = Duration::from_secs(2);

/// The shortest time for which `acquire` waits for the servers, as `try` does.
const OUTAGE_MIN: Duration = Duration::from_secs(5);

/// How long `renew` and `release` wait for the servers.
const OUTAGE_MAX: Duration = Duration::from_secs(15);

/// How long a failed `acquire` tries to leave the queue.
const WITHDRAW_MAX: Duration = Duration::from_secs(2);

/// A waiter's session cannot expire within this time after a call was sent.
const WAITER_TTL: Duration = Duration::from_secs(9);

pub(crate) async fn acquire(global: &Global, flags: &Acquire) -> Result<u8, Failure> {
    let (servers, mut signals) = (Servers::of(global)?, Signals::for_viewer()?);
    let busy = || mark_shared(&flags.handle_file, "is in use by another `lockkeeper acquire`");
    let file = HandleFile::open(&flags.handle_file)?.ok_or_else(busy)?;
    let mut waiter = Waiter { servers: &servers, flags, file, handle: None, begun: Instant::now() };
    let mut progress = Progress::new(ProgressFormat::Plain, global, &flags.name);
    let granted = tokio::select! {
        granted = waiter.acquire(&mut progress) => granted,
        signal = signals.next_termination() => {
            let reason = Reason::Interrupted(u8::try_from(signal.as_raw()).unwrap_or(0));
            Err(Failure::new(reason, "interrupted while waiting").about(&flags.name))
        }
    };
    let Err(failure) = granted.and_then(|granted| print(global, &granted, true)) else {
        return Ok(0);
    };
    if let Some(handle) = &waiter.handle {
        let until = Some(Instant::now() + WITHDRAW_MAX);
        if servers.call::<Released>("release", handle, until).await.is_err() {
            progress.warn("the request could not be withdrawn, so run `lockkeeper release`");
        } else if let Err(failure) = waiter.file.clear() {
            progress.warn(failure.message());
        }
    }
    Err(match failure.is_conflict() {
        true if global.quiet => failure.with_exit_code(flags.conflict_exit_code).without_message(),
        true => failure.with_exit_code(flags.conflict_exit_code),
        false => failure,
    })
}

pub(crate) async fn renew(global: &Global, source: &HandleSource) -> Result<u8, Failure> {
    let empty = || Failure::new(Reason::Lost, "the handle file is empty, so no lock is held");
    let (handle, sent) = (handle_file::read(source)?.ok_or_else(empty)?.handle, Instant::now());
    let granted = Servers::of(global)?.call("renew", &handle, Some(sent + OUTAGE_MAX)).await?;
    let granted = from_now(granted, sent);
    if granted.valid_ms == 0 {
        let what = "the renewal took longer than the TTL, so the lock may have expired";
        return Err(Failure::new(Reason::Unavailable, what).advise("Run `renew` again."));
    }
    print(global, &granted, false).map(|()| 0)
}

pub(crate) async fn release(global: &Global, source: &HandleSource) -> Result<u8, Failure> {
    let stored = handle_file::read(source)?;
    let ending = match &stored {
        Some(stored) => end_handle(global, source, stored).await?,
        None => Ending::NotHeld,
    };
    let mut progress = Progress::new(ProgressFormat::Plain, global, "release");
    // A lost handle stays in its file, so that a retry reports the loss again.
    if let Some(Stored { handle, is_granted: true }) = &stored
        && ending != Ending::Lost
        && let Err(failure) = handle_file::forget(source, handle)
    {
        progress.note(&format!("a repeated `release` will report a loss: {}", failure.message()));
    }
    if global.output == Output::Json {
        output::line(json!(Released { was_held: ending == Ending::Released }))?;
    } else if ending == Ending::NotHeld {
        progress.note("the lock was not held: it was never granted, or was already released");
    }
    if ending == Ending::Lost {
        let what = "the lock was lost, or was released through another copy of its handle";
        let advice = "Another client may have held it during the work. Use a longer --ttl, or \
                      run `renew` more often. To ignore a loss, accept exit code 76.";
        return Err(Failure::new(Reason::Lost, what).advise(advice));
    }
    Ok(0)
}

/// The state in which `release` has found a lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Released,
    /// No work has depended on the handle.
    NotHeld,
    Lost,
}

async fn end_handle(
    global: &Global,
    source: &HandleSource,
    stored: &Stored,
) -> Result<Ending, Failure> {
    let (servers, until) = (Servers::of(global)?, Some(Instant::now() + OUTAGE_MAX));
    // A release that is repeated after a lost response cannot tell whether the lock was held.
    let before: Status = servers.call("status", &stored.handle, until).await?;
    if before.name.is_some() || before.is_live && !stored.is_granted {
        handle_file::require_unshared(source)?;
    }
    let released: Released = servers.call("release", &stored.handle, until).await?;
    Ok(if before.token.is_some() || released.was_held {
        Ending::Released
    } else if before.name.is_some() || !stored.is_granted {
        Ending::NotHeld
    } else {
        Ending::Lost
    })
}

/// Makes `valid_ms` relative to the current time.
fn from_now(granted: Granted, sent: Instant) -> Granted {
    Granted { valid_ms: granted.valid_ms.saturating_sub(millis(sent.elapsed())), ..granted }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn print(global: &Global, granted: &Granted, prints_token: bool) -> Result<(), Failure> {
    let Granted { name, token, valid_ms } = granted;
    match global.output {
        Output::Json => output::line(json!({ "lock": name, "token": token, "valid_ms": valid_ms })),
        Output::Table if prints_token => output::line(token),
        Output::Table => Ok(()),
    }
}

/// The state of `acquire`.
struct Waiter<'a> {
    servers: &'a Servers,
    flags: &'a Acquire,
    file: HandleFile,
    /// The handle that this process has opened.
    handle: Option<Handle>,
    begun: Instant,
}

impl Waiter<'_> {
    async fn acquire(&mut self, progress: &mut Progress) -> Result<Granted, Failure> {
        self.check_earlier_handle().await?;
        let (mut handle, mut position) = (self.open().await?, None);
        let (mut renewed, mut may_retry) = (Instant::now(), true);
        loop {
            let sent = Instant::now();
            match self.request(&handle).await.map(|granted| from_now(granted, sent)) {
                Ok(granted) if granted.valid_ms > 0 => {
                    return self.file.mark_granted(&handle).map(|()| granted);
                }
                // The response was delayed, so the lock may have expired.
                Ok(_) => {}
                Err(Rejected { position: Some(place), failure }) => {
                    let what = failure.message().trim_start_matches("not acquired: ");
                    if self.remaining() == Some(Duration::ZERO) {
                        return Err(self.timed_out(what, place));
                    }
                    if position.replace(place) != Some(place) {
                        progress.note(&format!("waiting at queue position {place}: {what}"));
                    }
                    renewed = sent;
                }
                Err(Rejected { failure, .. }) if failure.reason == Reason::Lost => {
                    // A repeated call finds its handle ended if the lost response was a rejection.
                    let is_repeated = position.is_none() && std::mem::take(&mut may_retry);
                    if renewed.elapsed() < WAITER_TTL && !is_repeated {
                        let what = "not acquired: another process has ended the request";
                        return Err(Failure::new(Reason::QueueEntryLost, what));
                    }
                    if position.take().is_some() {
                        progress.note("the queue position was lost; rejoining the queue");
                    }
                    (handle, renewed) = (self.open().await?, Instant::now());
                }
                Err(rejected) => return Err(rejected.into()),
            }
        }
    }

    /// Fails if the file has a handle that is still in use, because its lock could then not be
    /// released. Otherwise, empties the file, so that `release` reports no earlier run's loss.
    async fn check_earlier_handle(&self) -> Result<(), Failure> {
        let Some(earlier) = self.file.handle()? else { return self.file.reset() };
        let status: Status = self.servers.call("status", &earlier, self.deadline()).await?;
        let Some(lock) = status.name else {
            if status.is_live {
                // A delayed request could still use the handle.
                self.servers.call::<Released>("release", &earlier, self.deadline()).await?;
            }
            return self.file.reset();
        };
        let usage = format!("has a handle that is still in use for {}", text::Printable(&lock));
        Err(mark_shared(&self.flags.handle_file, &usage))
    }

    /// Opens a handle, and stores it before it can hold a lock.
    async fn open(&mut self) -> Result<Handle, Failure> {
        let Owner { host, labels, .. } = Owner::of_this_process().with_parent();
        let user = text::user_name(rustix::process::geteuid().as_raw());
        let program = "lockkeeper acquire".to_owned();
        let owner =
            Open { host, user, program, labels: labels.into_iter().collect(), ..Open::default() };
        let handle: Handle = self.servers.call("open", &owner, self.deadline()).await?;
        self.handle = Some(handle.clone());
        self.file.write_waiting(&handle).map(|()| handle)
    }

    async fn request(&self, Handle { handle }: &Handle) -> Result<Granted, Rejected> {
        let Acquire { name, ttl, shared, purpose, waiting, .. } = self.flags;
        let wait_ms = match waiting.limit() {
            Some(Duration::ZERO) => 0,
            _ => millis(self.remaining().unwrap_or(CALL_WAIT).min(CALL_WAIT)).max(1),
        };
        let request = json!({
            "handle": handle, "name": name, "ttl_ms": millis(*ttl), "wait_ms": wait_ms,
            "mode": if *shared { Mode::Shared } else { Mode::Exclusive },
            "purpose": truncate(purpose),
        });
        self.servers.call("acquire", &request, self.deadline()).await
    }

    fn remaining(&self) -> Option<Duration> {
        self.flags.waiting.limit().map(|limit| limit.saturating_sub(self.begun.elapsed()))
    }

    /// Returns when to stop waiting for the servers. The last call needs time for its response.
    fn deadline(&self) -> Option<Instant> {
        self.begun
            .checked_add(self.flags.waiting.limit()?.saturating_add(CALL_WAIT).max(OUTAGE_MIN))
    }

    fn timed_out(&self, holder: &str, position: u32) -> Failure {
        let waited = text::span(self.begun.elapsed());
        let what = format!("not acquired after {waited} (queue position {position}): {holder}");
        Failure::new(Reason::Timeout, what).advise("Use a longer --wait.")
    }
}
