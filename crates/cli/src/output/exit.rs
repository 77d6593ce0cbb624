//! Exit codes, stable `LK-…` error codes and error formatting.
//!
//! A command's exit code is passed through (128+N for signal N). Lockkeeper's own failures use the
//! codes from `sysexits.h`, which commands rarely use. A test checks that
//! `docs/reference/exit-codes.md` lists every code.

use std::fmt;
use std::io;

use lockkeeper::views::Hold;
use lockkeeper::{Error, RefusedCode};

use crate::output::hints;
use crate::output::stderr_line;
use crate::output::text::{
    self, ENCLOSING_COMMAND, Printable, PrintableLines, describe_holder,
    is_held_by_enclosing_command,
};

/// The category of a failure, which determines the exit code and the stable error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The command-line arguments are invalid.
    Usage,
    /// A name or a number in the request is invalid.
    BadRequest,
    /// The specified object does not exist.
    NotFound,
    /// The lock was still held when `--wait` expired.
    Timeout,
    /// The lock is held, and the request does not wait.
    Busy,
    /// The name was requested as a lock but is in use as a semaphore, or vice versa.
    ModeConflict,
    /// The backend or the operating system does not support the operation.
    Unsupported,
    /// The cluster is in its restore grace period and grants no locks.
    RestoreGrace,
    /// A value exceeds a fixed limit, such as the name length or the server's `ttl_max`.
    Limit,
    /// The cluster has reached a capacity limit, such as the maximum number of sessions or waiters.
    Full,
    /// The hold with the specified fencing token no longer exists.
    StaleToken,
    /// The membership change is not possible in the current state.
    Membership,
    /// No server is reachable.
    Unreachable,
    /// A server responded but cannot reach a majority of the cluster.
    NoQuorum,
    /// A server responded but is temporarily unable to serve requests.
    Unavailable,
    /// An earlier run of a run-once key started, and its outcome is unknown.
    OnceInterrupted,
    /// The run-once key was already used with a different input.
    OtherInput,
    /// The wall clocks differ too much to decide whether a periodic run is due.
    ClocksDiffer,
    /// The run-once key has a schedule with different times.
    OtherSchedule,
    /// The run-once key already has a run for a later scheduled time.
    Superseded,
    /// The call started at a time that only another scheduler's rules give its schedule.
    OtherDialect,
    /// The call started too late to come from the scheduler, and would only replay.
    LateCall,
    /// A replay cannot give the standard output of the job.
    NoResult,
    /// The job is paused, so a retry cannot start a regular run.
    Paused,
    /// The scheduled time to catch up has completed, or may have run.
    NotMissed,
    /// The key's record on a backend is unreadable.
    Damaged,
    /// `once check` or `explain` found something that needs attention.
    CheckFailed,
    /// The session was lost while it was waiting for the lock.
    QueueEntryLost,
    /// The request may or may not have taken effect.
    UnknownOutcome,
    /// The address does not serve the expected protocol.
    Protocol,
    /// The lock was lost while the command was running.
    Lost,
    /// An operator revoked the lock.
    Revoked,
    /// The `--max-hold` time expired.
    MaxHold,
    /// The command is not executable.
    NotExecutable,
    /// The command was not found.
    NoCommand,
    /// The credentials are wrong or lack the required permission.
    Denied,
    /// The configuration or the URL is invalid.
    Config,
    /// No URL is set, and the process has no terminal.
    NoUrl,
    /// The server cannot listen on an address.
    Listen,
    /// Another process is using the data directory.
    InUse,
    /// A file, disk or terminal operation failed.
    Io,
    /// The server stopped because of a fatal error.
    Fault,
    /// An internal error occurred.
    Internal,
    /// The output pipe was closed, for example by `head`. No message is printed.
    ReaderGone,
    /// A signal arrived before the command started. The value is the signal number.
    Interrupted(u8),
}

impl Reason {
    /// Returns the exit code, and the stable error code that appears at the end of the message.
    const fn codes(self) -> (u8, &'static str) {
        match self {
            Self::Usage => (64, "LK-USAGE"),
            Self::BadRequest => (64, "LK-BAD-REQUEST"),
            Self::NotFound => (64, "LK-NOT-FOUND"),
            Self::Limit => (64, "LK-LIMIT"),
            Self::ModeConflict => (64, "LK-MODE-CONFLICT"),
            Self::Unsupported => (64, "LK-UNSUPPORTED"),
            Self::OtherDialect => (64, "LK-OTHER-DIALECT"),
            Self::OnceInterrupted => (65, "LK-ONCE-INTERRUPTED"),
            Self::OtherInput => (65, "LK-OTHER-INPUT"),
            Self::OtherSchedule => (65, "LK-OTHER-SCHEDULE"),
            Self::Superseded => (65, "LK-SUPERSEDED"),
            Self::LateCall => (65, "LK-LATE-CALL"),
            Self::NoResult => (65, "LK-NO-RESULT"),
            Self::Paused => (65, "LK-PAUSED"),
            Self::NotMissed => (65, "LK-NOT-MISSED"),
            Self::Damaged => (65, "LK-DAMAGED"),
            Self::CheckFailed => (65, "LK-CHECK-FAILED"),
            Self::ClocksDiffer => (69, "LK-CLOCKS-DIFFER"),
            Self::Unreachable => (69, "LK-UNREACHABLE"),
            Self::NoQuorum => (69, "LK-NO-QUORUM"),
            Self::Unavailable => (69, "LK-UNAVAILABLE"),
            Self::RestoreGrace => (69, "LK-SILENT"),
            Self::QueueEntryLost => (69, "LK-PLACE-LOST"),
            Self::UnknownOutcome => (69, "LK-UNKNOWN-OUTCOME"),
            Self::Protocol => (69, "LK-PROTOCOL"),
            Self::Full => (69, "LK-FULL"),
            Self::Listen => (69, "LK-LISTEN"),
            Self::InUse => (69, "LK-IN-USE"),
            Self::Internal => (70, "LK-INTERNAL"),
            Self::Io => (74, "LK-IO"),
            Self::Fault => (74, "LK-FAULT"),
            Self::Timeout => (75, "LK-TIMEOUT"),
            Self::Busy => (75, "LK-BUSY"),
            Self::StaleToken => (75, "LK-STALE-TOKEN"),
            Self::Membership => (75, "LK-MEMBERSHIP"),
            Self::Lost => (76, "LK-LOST"),
            Self::Revoked => (76, "LK-REVOKED"),
            Self::MaxHold => (76, "LK-MAX-HOLD"),
            Self::Denied => (77, "LK-DENIED"),
            Self::Config => (78, "LK-CONFIG"),
            Self::NoUrl => (78, "LK-NO-URL"),
            Self::NotExecutable => (126, "LK-NOT-EXECUTABLE"),
            Self::NoCommand => (127, "LK-NO-COMMAND"),
            Self::ReaderGone => (141, "LK-READER-GONE"),
            Self::Interrupted(signal) => (128 + signal, "LK-INTERRUPTED"),
        }
    }
}

impl Reason {
    /// Returns the stable error code, such as `LK-BUSY`.
    pub(crate) const fn code(self) -> &'static str {
        self.codes().1
    }

    pub(crate) const fn exit_code(self) -> u8 {
        self.codes().0
    }

    /// Returns the reason for an error code of the client library or of a server.
    pub(crate) fn of_code(code: &str) -> Option<Self> {
        LIBRARY_REASONS.iter().copied().find(|reason| reason.code() == code)
    }
}

/// An error for the user, with a description, an optional hint and an exit code.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) reason: Reason,
    /// The description of the failure, without a final full stop.
    message: String,
    /// A suggested fix, or an empty string.
    hint: String,
    /// Overrides the default exit code of `reason`.
    exit_code: Option<u8>,
    is_quiet: bool,
}

impl Failure {
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
            hint: String::new(),
            exit_code: None,
            is_quiet: false,
        }
    }

    /// Adds a hint that suggests a fix. The hint must be a complete sentence.
    pub(crate) fn advise(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Overrides the exit code, as `-E` does.
    pub(crate) const fn with_exit_code(mut self, code: u8) -> Self {
        self.exit_code = Some(code);
        self
    }

    /// Returns whether the only problem is that another client holds the lock.
    pub(crate) const fn is_conflict(&self) -> bool {
        matches!(self.reason, Reason::Timeout | Reason::Busy)
    }

    /// Returns whether the failure means that the cluster cannot serve requests.
    pub(crate) const fn is_outage(&self) -> bool {
        matches!(self.reason, Reason::Unreachable | Reason::NoQuorum | Reason::Unavailable)
    }

    /// Suppresses the error message. The exit code is unchanged.
    pub(crate) const fn without_message(mut self) -> Self {
        self.is_quiet = true;
        self
    }

    /// Returns the process exit code.
    pub(crate) fn exit_code(&self) -> u8 {
        self.exit_code.unwrap_or_else(|| self.reason.exit_code())
    }

    /// Prints the failure to stderr, unless the message is suppressed or the output pipe was
    /// closed.
    pub(crate) fn print(&self) {
        if self.reason != Reason::ReaderGone && !self.is_quiet {
            stderr_line(&super::without_secrets(&self.to_string()));
        }
    }

    /// Prefixes the message with the lock name.
    pub(crate) fn about(mut self, lock: &str) -> Self {
        self.message = format!("{}: {}", Printable(lock), self.message);
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let code = self.reason.code();
        let message = self.message.trim_end_matches('.');
        let stop = if message.ends_with('?') { "" } else { "." };
        // Both parts may contain text from a server or from another client.
        let (message, hint) = (PrintableLines(message), PrintableLines(&self.hint));
        if self.hint.is_empty() {
            write!(f, "lockkeeper: {message}{stop} [{code}]")
        } else {
            write!(f, "lockkeeper: {message}{stop}\n  {hint} [{code}]")
        }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Error>() {
            Ok(error) => error.into(),
            Err(error) => Self::new(Reason::Internal, format!("{error:#}")),
        }
    }
}

/// Converts an I/O error. A broken pipe becomes [`Reason::ReaderGone`], which prints no message.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let is_reader_gone = error.kind() == io::ErrorKind::BrokenPipe;
        let reason = if is_reader_gone { Reason::ReaderGone } else { Reason::Io };
        Self::new(reason, error.to_string())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let reason = reason_of(&error);
        match &error {
            Error::TimedOut { lock, waited, place, holder } => {
                let (who, lock) = (hints::line(&["who", lock]), Printable(lock));
                let by = by(holder.as_deref());
                let waited = text::span(*waited);
                let place =
                    place.map_or_else(String::new, |place| format!(" (queue position {place})"));
                let message =
                    format!("not acquired: {lock} is still held{by} after {waited}{place}");
                Self::new(reason, message).advise(format!("See `{who}`, or use a longer --wait."))
            }
            Error::Busy { lock, holder } => {
                let (who, lock) = (hints::line(&["who", lock]), Printable(lock));
                let by = by(holder.as_deref());
                Self::new(reason, format!("not acquired: {lock} is held{by}")).advise(format!(
                    "See `{who}`. To wait for the lock, omit -n, or use `lock` instead of `try`."
                ))
            }
            Error::Refused(refused) if refused.code == RefusedCode::ClocksDiffer => {
                let forget = hints::line(&["once", "forget", "KEY"]);
                Self::new(reason, error.to_string()).advise(format!(
                    "Synchronize the clocks. If the last run was recorded with an incorrect time, \
                     delete its record with `{forget}`."
                ))
            }
            Error::Refused(refused) if refused.code == RefusedCode::OtherSchedule => {
                Self::new(reason, error.to_string()).advise(
                    "The command did not run. Use the same --schedule and --tz on all hosts, or \
                     replace the key's schedule with `once set-schedule`.",
                )
            }
            Error::Refused(refused) if refused.code == RefusedCode::OtherInput => {
                Self::new(reason, error.to_string()).advise(
                    "The command did not run. Without --input, the command line is the input. Use \
                     a new key for other work. If calls of the same job have different commands, \
                     give them the same --input, such as the first call's command line. To repair \
                     a failed run, use `once retry`.",
                )
            }
            Error::Refused(refused) if refused.code == RefusedCode::LateCall => {
                Self::new(reason, error.to_string()).advise(
                    "The command did not run. To accept a call at any time, add \
                     --replayed-exit-code 0. For an extra run, use --force.",
                )
            }
            Error::Refused(refused) if refused.code == RefusedCode::NotMissed => {
                Self::new(reason, error.to_string()).advise(
                    "Nothing ran. If the job's own records show that the work is missing, use \
                     `once KEY --force -- env LOCKKEEPER_SCHEDULED_AT=TIME CMD`.",
                )
            }
            Error::NoQuorum { reached, of } => {
                let message = format!(
                    "no majority: the responding server can reach only {reached} of {of} servers"
                );
                Self::new(reason, message).advise("Check the other servers.")
            }
            Error::Unreachable { .. } => Self::new(reason, error.to_string()).advise(
                "Check the URL (--url, LOCKKEEPER_URL or client.toml) and that a server is running \
                 at that address.",
            ),
            Error::Unknown { .. } => Self::new(reason, error.to_string())
                .advise("Check whether the request took effect before you retry."),
            _ => Self::new(reason, error.to_string()),
        }
    }
}

/// Formats the holder as ` by alice@build-7 (pid 4121)`, or as an empty string if it is unknown.
fn by(holder: Option<&Hold>) -> String {
    holder.map_or_else(String::new, |hold| {
        let around = if is_held_by_enclosing_command(hold) {
            format!(", for {ENCLOSING_COMMAND}")
        } else {
            String::new()
        };
        format!(" by {}{around}", describe_holder(hold))
    })
}

/// The reasons whose codes the client library's errors can have.
const LIBRARY_REASONS: &[Reason] = &[
    Reason::BadRequest,
    Reason::NotFound,
    Reason::Limit,
    Reason::ModeConflict,
    Reason::Unsupported,
    Reason::OtherInput,
    Reason::OtherSchedule,
    Reason::Superseded,
    Reason::LateCall,
    Reason::Paused,
    Reason::NotMissed,
    Reason::Damaged,
    Reason::ClocksDiffer,
    Reason::Unreachable,
    Reason::NoQuorum,
    Reason::Unavailable,
    Reason::RestoreGrace,
    Reason::UnknownOutcome,
    Reason::Protocol,
    Reason::Full,
    Reason::Timeout,
    Reason::Busy,
    Reason::StaleToken,
    Reason::Membership,
    Reason::Lost,
    Reason::Revoked,
    Reason::Denied,
    Reason::Config,
];

fn reason_of(error: &Error) -> Reason {
    Reason::of_code(error.code()).unwrap_or(Reason::Internal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_lists_every_error_code() {
        let page = include_str!("../../../../docs/reference/exit-codes.md");
        let source = include_str!("exit.rs");
        let table = source.split("const fn codes").nth(1).expect("find the code table");
        let table = table.split("\n    }\n").next().expect("find the end of the code table");
        let mut count = 0;
        for line in table.lines().filter(|line| line.contains("\"LK-")) {
            let code = line.split('"').nth(1).expect("find the error code");
            let number = line.split(['(', ',']).find_map(|part| part.trim().parse::<u8>().ok());
            // The exit code for a signal is 128 plus the signal number.
            let number = number.map_or_else(|| "128+N".to_owned(), |number| number.to_string());
            let row = page.lines().find(|row| row.contains(&format!("`{code}`")));
            let row = row
                .unwrap_or_else(|| panic!("{code} is missing from docs/reference/exit-codes.md"));
            assert!(row.starts_with(&format!("| {number} |")), "{code} has {number}: {row}");
            count += 1;
        }
        assert!(count > 30, "{count} codes were found");
    }

    #[test]
    fn every_error_code_of_the_library_has_an_exit_code() {
        let source = include_str!("../../../types/src/error.rs");
        let mut unmapped: Vec<_> =
            source.split('"').filter(|text| text.starts_with("LK-")).collect();
        unmapped.retain(|code| LIBRARY_REASONS.iter().all(|reason| reason.code() != *code));
        assert_eq!(unmapped, ["LK-NO-RESULT", "LK-CLOSED", "LK-INTERNAL"]);
    }

    #[test]
    fn failure_displays_message_then_hint_then_code() {
        let failure = Failure::new(Reason::NoUrl, "no servers are configured").advise("Set one.");
        assert_eq!(
            failure.to_string(),
            "lockkeeper: no servers are configured.\n  Set one. [LK-NO-URL]"
        );
        let failure = Failure::from(Error::Config("bad".to_owned())).about("a\u{1b}[2Jb");
        assert_eq!(failure.to_string(), "lockkeeper: a\\u{1b}[2Jb: bad. [LK-CONFIG]");
    }
}
