//! Cancels the wait for a lock when a signal arrives or the lock is no longer needed.

use rustix::process::Signal;

use super::request::LockRequest;
use crate::output::exit::{Failure, Reason};
use crate::output::text;
use crate::process::channel::{Control, Receiver, Report, Reporter};
use crate::process::signals::{Signals, is_termination};

/// The reason why a wait was cancelled.
#[derive(Clone, Copy)]
pub(super) enum Cancellation {
    Signal {
        signal: Signal,
        /// Whether the terminal sent the signal to the whole process group.
        is_terminals: bool,
    },
    /// The lock is no longer needed: the parent process or the supervisor exited, or stdout was
    /// closed.
    Abandoned,
}

/// Completes when a signal or the supervisor cancels the wait.
pub(super) async fn cancelled(receiver: &mut Receiver, signals: &mut Signals) -> Cancellation {
    loop {
        tokio::select! {
            control = receiver.next() => match control {
                Some(Control::Signal { number, is_terminals, .. }) => {
                    let signal = Signal::from_named_raw(number).unwrap_or(Signal::TERM);
                    if is_termination(signal) {
                        return Cancellation::Signal { signal, is_terminals };
                    }
                }
                Some(Control::Begin | Control::Alarm | Control::Ties(_)) => {}
                Some(Control::LetGo(_)) | None => return Cancellation::Abandoned,
            },
            // This process is still in the job's process group, so it receives terminal signals
            // directly.
            signal = signals.next_termination() => {
                return Cancellation::Signal { signal, is_terminals: true };
            }
        }
    }
}

pub(super) fn interrupted(
    end: Cancellation,
    request: &LockRequest,
    reporter: &Reporter,
) -> Failure {
    let Cancellation::Signal { signal, is_terminals } = end else {
        return Failure::new(Reason::ReaderGone, "");
    };
    if is_terminals && signal == Signal::INT {
        reporter.send(&Report::Interrupted);
    }
    let number = u8::try_from(signal.as_raw()).unwrap_or(0);
    let what = format!("interrupted while waiting for {}", text::Printable(&request.name));
    Failure::new(Reason::Interrupted(number), what)
}
