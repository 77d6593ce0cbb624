//! Holds a lock without running a command, and releases locks.

use std::fs::File;
use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper::{Client, Error, Guard, LossReason, State};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::timeout;

use crate::args::{Global, HoldOptions, Output};
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::progress::Progress;
use crate::output::text;
use crate::process::channel::{Control, Receiver, Report, Reporter, Ties};
use crate::process::guardian::detach_from_terminal;
use crate::process::signals::{Signals, is_termination};

/// The maximum time that the program waits for a release to complete before it exits.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

const SIGNAL: &str = "this process received a signal";

const ACQUIRE_ADVICE: &str =
    "To hold a lock across the steps of a script or pipeline, use `lockkeeper acquire`.";

/// Prints the fencing token and keeps holding the lock. Returns when a signal arrives, the
/// supervisor requests a release, `--max-hold` expires, or the lock is lost or revoked.
pub(crate) async fn until_signal(
    global: &Global,
    holding: &HoldOptions,
    guard: &Guard,
    (receiver, signals): (&mut Receiver, &mut Signals),
    progress: &mut Progress,
) -> Result<u8, Failure> {
    detach_from_terminal();
    match global.output {
        Output::Table => output::line(guard.token())?,
        Output::Json => output::line(json!({
            "lock": guard.name(),
            "token": guard.token(),
            "session": guard.session().id.to_string(),
        }))?,
    }
    let max_hold = async {
        match holding.max_hold {
            Some(limit) => tokio::time::sleep(limit).await,
            None => std::future::pending().await,
        }
    };
    let end = async {
        loop {
            match receiver.next().await {
                Some(Control::Signal { number, .. })
                    if !Signal::from_named_raw(number).is_some_and(is_termination) => {}
                Some(Control::Begin | Control::Alarm) => {}
                Some(Control::Ties(ties)) => progress.advise(&rule(ties, holding), ACQUIRE_ADVICE),
                Some(Control::Signal { .. }) => return SIGNAL,
                Some(Control::LetGo(Ties { parent: true, .. })) => {
                    return "its parent process exited";
                }
                Some(Control::LetGo(_)) => return "its output was closed",
                None => return "the supervisor process exited",
            }
        }
    };
    let why = tokio::select! {
        why = end => why,
        _ = signals.next_detached() => SIGNAL,
        reason = guard.lost() => return Err(lost(reason)),
        () = guard.revoked() => return Err(match guard.state() {
            State::Lost(reason) => lost(reason),
            State::Held | State::Suspended { .. } => {
                let what = "REVOKED: an operator revoked the lock, and it was released";
                Failure::new(Reason::Revoked, what)
            }
        }),
        () = max_hold => "--max-hold has passed",
    };
    progress.note(&format!("releasing the lock because {why}"));
    Ok(0)
}

/// Describes when the lock is released.
fn rule(ties: Ties, holding: &HoldOptions) -> String {
    let ends = [
        (true, "this process receives a signal"),
        (ties.parent, "its parent process exits"),
        (ties.reader, "its output is closed"),
        (holding.max_hold.is_some(), "--max-hold has passed"),
    ];
    let ends: Vec<_> =
        ends.into_iter().filter_map(|(applies, end)| applies.then_some(end)).collect();
    format!("holding the lock until {}", ends.join(", or "))
}

fn lost(reason: LossReason) -> Failure {
    Failure::new(Reason::Lost, format!("LOST: {reason}"))
        .advise("The next holder will receive a greater fencing token.")
}

/// Releases the locks and closes the session. Returns `ended` unchanged, because a failed release
/// does not affect the work that the command has already done.
///
/// If no server responds in time, the supervisor exits, and this process keeps retrying in the
/// background until the lease expires.
pub(crate) async fn release(
    client: Option<Client>,
    guards: Vec<Guard>,
    held: Duration,
    ended: Result<u8, Failure>,
    reporter: &Reporter,
    progress: &mut Progress,
) -> Result<u8, Failure> {
    let left = guards.iter().map(|guard| guard.remaining()).max().unwrap_or_default();
    client.iter().for_each(Client::close_with_last_release);
    let close = async {
        if let Some(client) = client {
            client.close().await;
        }
    };
    let mut releasing = std::pin::pin!(async {
        let released = join_all(guards.into_iter().map(Guard::release)).await;
        released.into_iter().try_for_each(|released| released.map(drop))
    });
    match timeout(CLOSE_TIMEOUT, &mut releasing).await {
        Ok(Ok(())) => progress.released(held),
        Ok(Err(Error::Lost(_))) => {}
        Ok(Err(error)) => {
            progress.note(&format!("cannot release the lock ({error}); {}", describe_expiry(left)))
        }
        Err(_) => {
            progress.note(&format!(
                "the release is pending because no server has responded yet; {}",
                describe_expiry(left)
            ));
            let code = ended.as_ref().map_or_else(Failure::exit_code, |code| *code);
            if let Err(failure) = &ended {
                failure.print();
            }
            detach(code, reporter)?;
            let finish = async {
                let _ = releasing.await;
                close.await;
            };
            let _ = timeout(left, finish).await;
            return ended;
        }
    }
    // If the close times out, the session expires.
    let _ = timeout(CLOSE_TIMEOUT, close).await;
    ended
}

/// Describes when the lock expires. A new leader resets every lease to its full TTL.
fn describe_expiry(left: Duration) -> String {
    let end = text::now_ms() + u64::try_from(left.as_millis()).unwrap_or(0);
    format!("the lock expires at {}, or one TTL later if the leader changes", text::local_time(end))
}

/// Tells the supervisor to exit, and redirects the standard streams to `/dev/null`. A process that
/// reads the output then does not have to wait for the guardian to exit.
fn detach(code: u8, reporter: &Reporter) -> io::Result<()> {
    let null = File::options().read(true).write(true).open("/dev/null")?;
    rustix::stdio::dup2_stdin(&null)?;
    rustix::stdio::dup2_stdout(&null)?;
    rustix::stdio::dup2_stderr(&null)?;
    reporter.send(&Report::Leave(code));
    Ok(())
}
