//! Reports progress on stderr while a client waits for a lock.
//!
//! On a terminal, one status line is redrawn. Otherwise, a text or JSON line is printed at the
//! start, on each change, and at increasing intervals.

use std::env;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use lockkeeper::views::{Hold, QueueView};
use rustix::process::Pid;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::args::{Global, ProgressFormat};
use crate::output::json;
use crate::output::stderr_line;
use crate::output::text::{self, Printable, describe_holder, span};
use crate::platform;

/// The elapsed times at which the status is printed again even if it has not changed. After the
/// last of these times, it is printed every 5 minutes.
const PLAIN_LINES: [Duration; 3] =
    [Duration::from_secs(10), Duration::from_secs(60), Duration::from_secs(300)];

/// Prints the progress of one lock request to stderr.
pub(crate) struct Progress {
    form: Style,
    is_quiet: bool,
    is_verbose: bool,
    /// The unescaped lock name. The `lock` field contains the same name, escaped for display.
    name: String,
    lock: String,
    started: Instant,
    /// The last known queue status and the time when it was received.
    status: Option<(QueueStatus, Instant)>,
    /// Why no server is available, and since when. The queue status is stale during such an outage.
    unserved: Option<(String, Instant)>,
    /// The time at which the status is next printed.
    due: Option<Instant>,
    /// Whether the terminal currently shows a status line that has no final newline.
    is_drawn: bool,
    /// Whether the warning about a deadlock with the enclosing command has been printed.
    is_deadlocked: bool,
    /// The last message passed to `note_once`.
    last_note: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Terminal,
    Plain,
    Json,
    Silent,
}

/// A waiter's position in a lock's queue, and the state of that lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QueueStatus {
    /// The queue position, starting at 1.
    pub(crate) position: u32,
    /// The number of waiters, if known.
    pub(crate) waiters: Option<u32>,
    /// The holder that has held the lock the longest.
    pub(crate) holder: Option<Hold>,
    /// The number of holders.
    pub(crate) hold_count: u32,
    /// A description of the restore grace period, if it prevents a free lock from being granted.
    pub(crate) grace_notice: Option<String>,
}

impl From<QueueView> for QueueStatus {
    fn from(view: QueueView) -> Self {
        let QueueView { place: position, holder, hold_count, .. } = view;
        Self { position, waiters: None, holder, hold_count, grace_notice: None }
    }
}

impl Progress {
    pub(crate) fn new(form: ProgressFormat, global: &Global, lock: &str) -> Self {
        let form = match form {
            ProgressFormat::Auto | ProgressFormat::Plain | ProgressFormat::None if global.quiet => {
                Style::Silent
            }
            ProgressFormat::Auto if io::stderr().is_terminal() && can_redraw() => Style::Terminal,
            ProgressFormat::Auto | ProgressFormat::Plain => Style::Plain,
            ProgressFormat::Json => Style::Json,
            ProgressFormat::None => Style::Silent,
        };
        Self {
            form,
            is_quiet: global.quiet,
            is_verbose: global.verbose,
            name: lock.to_owned(),
            lock: Printable(lock).to_string(),
            started: Instant::now(),
            status: None,
            unserved: None,
            due: None,
            is_drawn: false,
            is_deadlocked: false,
            last_note: None,
        }
    }

    /// Sets the lock that further messages name.
    pub(crate) fn rename(&mut self, lock: &str) {
        (self.name, self.lock) = (lock.to_owned(), Printable(lock).to_string());
    }

    /// Returns whether progress output is enabled.
    pub(crate) fn is_shown(&self) -> bool {
        self.form != Style::Silent
    }

    /// Records a new queue status and prints it if it has changed.
    pub(crate) fn update_queue(&mut self, status: QueueStatus) {
        let has_changed = self.status.as_ref().is_none_or(|(known, _)| {
            let holder = |status: &QueueStatus| status.holder.as_ref().map(|hold| hold.token);
            known.position != status.position
                || holder(known) != holder(&status)
                || known.grace_notice != status.grace_notice
        });
        if status.holder.as_ref().is_some_and(text::is_held_by_enclosing_command)
            && !self.is_deadlocked
        {
            self.is_deadlocked = true;
            self.warn(&format!(
                "possible deadlock: the lock is held by {}, which may be waiting for this process \
                 to exit",
                text::ENCLOSING_COMMAND
            ));
        }
        let has_changed = has_changed || self.unserved.take().is_some();
        self.status = Some((status, Instant::now()));
        match self.form {
            Style::Terminal => self.show(),
            Style::Plain | Style::Json if has_changed => self.show(),
            Style::Plain | Style::Json | Style::Silent => {}
        }
    }

    /// Reports that no server is available to handle the request.
    pub(crate) fn server_unavailable(&mut self, why: String) {
        self.unserved = Some((why, Instant::now()));
        self.show();
    }

    /// Reports that a server is available again.
    pub(crate) fn server_available(&mut self) {
        if self.unserved.take().is_some() {
            self.note("a server is available again");
        }
    }

    /// Completes when [`Progress::show`] should be called again.
    pub(crate) async fn due(&self) {
        match self.due {
            Some(due) => sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    /// Prints the queue position, or the reason why no server is available.
    pub(crate) fn show(&mut self) {
        let now = Instant::now();
        if let Some((why, since)) = &self.unserved {
            let time = match now - *since {
                time if time < Duration::from_secs(1) => String::new(),
                time => format!(" for {}", span(time)),
            };
            let line = format!("{}: waiting for a server{time}: {why}", self.lock);
            return self.show_unserved(&line, now);
        }
        let Some((status, seen)) = &self.status else { return };
        let waited = now - self.started;
        match self.form {
            Style::Terminal => {
                let line = format!("⏳ {}", self.status_text(status, waited, now - *seen));
                self.draw(&line);
                self.due = Some(now + Duration::from_secs(1));
            }
            Style::Plain => {
                let line = self.status_text(status, waited, now - *seen);
                stderr_line(&format!("lockkeeper: {line}"));
                self.due = Some(self.next_line(waited));
            }
            Style::Json => {
                let mut event = self.event("waiting");
                event["place"] = json!(status.position);
                event["waiter_count"] = json!(status.waiters);
                event["holder"] = json!(status.holder.as_ref().map(json::Holder::from));
                event["silence"] = json!(status.grace_notice);
                event["waited_ms"] = json!(json::ms(waited));
                stderr_line(&event.to_string());
                self.due = Some(self.next_line(waited));
            }
            Style::Silent => {}
        }
    }

    fn show_unserved(&mut self, line: &str, now: Instant) {
        let waited = now - self.started;
        match self.form {
            Style::Terminal => self.draw(&format!("⏳ {line}")),
            Style::Plain => stderr_line(&format!("lockkeeper: {line}")),
            Style::Json => {
                let mut event = self.event("waiting");
                event["unserved"] = json!(self.unserved.as_ref().map(|(why, _)| why));
                event["waited_ms"] = json!(json::ms(waited));
                stderr_line(&event.to_string());
            }
            Style::Silent => return,
        }
        let is_redrawn = self.form == Style::Terminal;
        let next = if is_redrawn { now + Duration::from_secs(1) } else { self.next_line(waited) };
        self.due = Some(next);
    }

    fn next_line(&self, waited: Duration) -> Instant {
        self.started + next_plain_line(waited)
    }

    fn status_text(&self, status: &QueueStatus, waited: Duration, since_seen: Duration) -> String {
        let mut line = format!("{}: queue position {}", self.lock, status.position);
        if let Some(waiters) = status.waiters {
            line.push_str(&format!(" of {waiters}"));
        }
        if waited >= Duration::from_secs(1) {
            line.push_str(&format!(", waited {}", span(waited)));
        }
        if let Some(grace_notice) = &status.grace_notice {
            line.push_str(&format!("; {grace_notice}"));
        }
        if let Some(hold) = &status.holder {
            line.push_str(&format!("; held by {}", describe_holder(hold)));
            if hold.since_stamp_ms > 0 {
                line.push_str(&format!(" for {}", span(hold.held + since_seen)));
            }
            if status.hold_count > 1 {
                line.push_str(&format!(" and {} more", status.hold_count - 1));
            }
            if hold.is_revoked {
                line.push_str(", revocation pending");
            }
        }
        line
    }

    /// Reports that the lock was acquired. In text mode, this is printed only if the client had to
    /// wait or `--verbose` is set.
    pub(crate) fn acquired(&mut self, token: u64) {
        let waited = self.started.elapsed();
        let has_waited = self.status.take().is_some() | self.unserved.take().is_some();
        self.due = None;
        let after = if has_waited { format!(" after {}", span(waited)) } else { String::new() };
        let status_text = format!("{}: acquired{after} (token {token})", self.lock);
        match self.form {
            Style::Json => {
                let mut event = self.event("acquired");
                event["token"] = json!(token);
                event["waited_ms"] = json!(json::ms(waited));
                stderr_line(&event.to_string());
            }
            Style::Terminal if has_waited => {
                self.erase();
                stderr_line(&format!("✔ {status_text}"));
            }
            Style::Plain if has_waited => stderr_line(&format!("lockkeeper: {status_text}")),
            _ => self.detail(&status_text),
        }
    }

    /// Reports that the lock was released.
    pub(crate) fn released(&mut self, held: Duration) {
        if self.form == Style::Json {
            let mut event = self.event("released");
            event["held_ms"] = json!(json::ms(held));
            stderr_line(&event.to_string());
        } else {
            self.detail(&format!("{}: released after {}", self.lock, span(held)));
        }
    }

    /// Prints an event with the fields of the object `details`, if progress is reported as JSON.
    /// Returns whether it was printed.
    pub(crate) fn report(&self, event: &str, details: Value) -> bool {
        let (Style::Json, Value::Object(mut event), Value::Object(details)) =
            (self.form, self.event(event), details)
        else {
            return false;
        };
        event.extend(details);
        stderr_line(&Value::Object(event).to_string());
        true
    }

    /// Prints a warning in every output mode, including `--quiet`.
    pub(crate) fn warn(&mut self, what: &str) {
        self.erase();
        if self.form == Style::Json {
            let mut event = self.event("warning");
            event["message"] = json!(what);
            stderr_line(&event.to_string());
        } else {
            stderr_line(&format!("lockkeeper: {}: {what}.", self.lock));
        }
    }

    /// Prints an informational message, unless `--quiet` is set or progress is reported as JSON.
    pub(crate) fn note(&mut self, what: &str) {
        if !self.is_quiet && self.form != Style::Json {
            stderr_line(&format!("lockkeeper: {}: {what}.", self.lock));
        }
    }

    /// Prints an informational message followed by a hint. The hint is on a separate line so that
    /// it is easy to copy.
    pub(crate) fn advise(&mut self, what: &str, advice: &str) {
        self.note(what);
        if !self.is_quiet && self.form != Style::Json {
            stderr_line(&format!("  {advice}"));
        }
    }

    /// Prints an informational message, unless the previous call had the same message.
    pub(crate) fn note_once(&mut self, what: &'static str) {
        if self.last_note.replace(what) != Some(what) {
            self.note(what);
        }
    }

    /// Prints a message only with `--verbose`.
    fn detail(&self, what: &str) {
        if self.is_verbose {
            stderr_line(&format!("lockkeeper: {what}"));
        }
    }

    fn event(&self, event: &str) -> Value {
        json!({ "event": event, "lock": self.name, "time": text::now_rfc3339() })
    }

    fn draw(&mut self, line: &str) {
        if !is_in_foreground() {
            return;
        }
        let line = truncate_to_width(line, columns());
        let _ = write!(io::stderr(), "\r\x1b[2K{line}");
        self.is_drawn = true;
    }

    /// Erases the status line from the terminal.
    pub(crate) fn erase(&mut self) {
        if std::mem::take(&mut self.is_drawn) {
            let _ = write!(io::stderr(), "\r\x1b[2K");
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.erase();
    }
}

fn next_plain_line(waited: Duration) -> Duration {
    let often = PLAIN_LINES[2];
    PLAIN_LINES.into_iter().find(|line| *line > waited).unwrap_or_else(|| {
        let rounds = waited.as_secs() / often.as_secs();
        often * u32::try_from(rounds + 1).unwrap_or(u32::MAX)
    })
}

/// Returns whether this job is in the terminal's foreground. A background job must not draw over
/// the user's shell input.
fn is_in_foreground() -> bool {
    let owner = rustix::termios::tcgetpgrp(io::stderr());
    owner.is_err() || owner.ok().map(Pid::as_raw_pid) == platform::own_process_group()
}

/// Returns whether the terminal supports erasing a line.
fn can_redraw() -> bool {
    !matches!(env::var("TERM").as_deref(), Ok("dumb" | "") | Err(_))
}

/// Returns the terminal width in columns, or 80 if the terminal does not report it.
fn columns() -> usize {
    let size = rustix::termios::tcgetwinsize(io::stderr());
    match size.map_or(0, |size| usize::from(size.ws_col)) {
        0 => 80,
        columns => columns.max(20),
    }
}

/// Truncates a line to fewer than `columns` columns, so that it never wraps. Wide characters count
/// as two columns.
fn truncate_to_width(line: &str, columns: usize) -> String {
    if line.width() < columns {
        return line.to_owned();
    }
    let mut remaining = columns.saturating_sub(2);
    let fits = |c: &char| {
        let width = c.width().unwrap_or(0);
        let fits = width <= remaining;
        remaining = remaining.saturating_sub(width);
        fits
    };
    let mut line: String = line.chars().take_while(fits).collect();
    line.push('…');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_between_plain_text_progress_lines_grows_with_elapsed_time() {
        let next = |seconds| next_plain_line(Duration::from_secs(seconds)).as_secs();
        assert_eq!([next(0), next(9), next(10), next(59), next(60)], [10, 10, 60, 60, 300]);
        assert_eq!([next(300), next(599), next(600)], [600, 600, 900]);
    }

    #[test]
    fn status_line_is_truncated_to_terminal_width() {
        assert_eq!(truncate_to_width("short", 20), "short");
        assert_eq!(truncate_to_width("exactly twenty chars", 20), "exactly twenty cha…");
        assert_eq!(truncate_to_width("夜間一括処理/配送", 10), "夜間一括…");
        assert_eq!(truncate_to_width("夜間一括処理/配送", 18), "夜間一括処理/配送");
    }
}
