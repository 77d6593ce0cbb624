//! The options of `once`, and the requests and suggested command lines that they produce.

use std::path::Path;
use std::time::{Duration, SystemTime};

use lockkeeper::{Client, OnceRequest, Schedule};

use super::timing::{self, Start};
use crate::args::{self, ScheduleOptions};
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, option, with_name};
use crate::output::text::{self, Printable};

/// The words that `once` reads as a subcommand if they are its first argument.
const SUBCOMMANDS: [&str; 8] =
    ["ls", "show", "check", "set-schedule", "mark-completed", "forget", "trust", "help"];

/// Returns the command line that records an interrupted attempt as completed.
pub(super) fn mark_completed_command(name: &str, token: Option<u64>) -> String {
    let token = token.map(|token| token.to_string());
    let options = token.as_deref().map_or_else(Vec::new, |token| vec!["--if-token", token]);
    line(&with_name(&["once", "mark-completed"], name, &options))
}

/// The `once` options that determine whether a command runs and what is recorded.
#[derive(Clone, Debug)]
pub(crate) struct OnceOptions {
    pub(super) every: Option<Duration>,
    pub(super) schedule: Option<Schedule>,
    timing: ScheduleOptions,
    /// The missed time that this call runs.
    pub(super) at: Option<SystemTime>,
    pub(super) changes_schedule: bool,
    pub(super) again: bool,
    /// Whether the call is `--again -- true`, which only records a run as completed.
    pub(super) marks_done: bool,
    pub(super) force: bool,
    input: Option<String>,
    keep: Option<Duration>,
    pub(super) stores_output: bool,
    pub(super) replayed_exit_code: u8,
    pub(super) truncated_exit_code: Option<u8>,
    /// When this call started, which determines its scheduled time.
    started: SystemTime,
}

impl TryFrom<&args::Once> for OnceOptions {
    type Error = Failure;

    fn try_from(once: &args::Once) -> Result<Self, Failure> {
        let started = SystemTime::now();
        let schedule = timing::schedule(&once.timing)?;
        let at = once.at.as_deref().zip(schedule.as_ref());
        let at = at.map(|(text, schedule)| timing::missed_time(text, schedule)).transpose()?;
        Ok(Self {
            every: once.every,
            schedule,
            timing: once.timing.clone(),
            at,
            changes_schedule: once.change_schedule,
            again: once.again,
            marks_done: once.again
                && at.is_none()
                && matches!(&once.holding.command[..], [only] if Path::new(only).ends_with("true")),
            force: once.force,
            input: once.input.clone(),
            keep: once.keep,
            stores_output: !once.no_store_output,
            replayed_exit_code: once.replayed_exit_code,
            truncated_exit_code: once.truncated_exit_code,
            started,
        })
    }
}

impl OnceOptions {
    pub(crate) fn request(
        &self,
        client: &Client,
        name: &str,
        wait: Option<Duration>,
    ) -> OnceRequest {
        let mut request = client.once(name);
        if let Some(limit) = wait {
            request = request.wait_at_most(limit);
        }
        if let Some(input) = &self.input {
            request = request.input(input);
        }
        if let Some(interval) = self.every {
            request = request.every(interval);
        }
        if let Some(schedule) = &self.schedule {
            request = request.schedule(schedule.clone()).started_at(self.started);
        }
        if let Some(time) = self.at {
            request = request.catch_up(time);
        }
        if let Some(time) = self.keep {
            request = request.keep(time);
        }
        if self.changes_schedule {
            request = request.change_schedule();
        }
        if self.force {
            request = request.force();
        }
        if self.again { request.repeat_interrupted() } else { request }
    }

    /// Returns the scheduled time that this call belongs to.
    pub(super) fn scheduled_time(&self) -> Option<SystemTime> {
        self.schedule.as_ref()?.time_of(self.started).ok()
    }

    /// Returns the start of a call that has a schedule and names no time.
    pub(super) fn start(&self) -> Option<Start<'_>> {
        let schedule = self.schedule.as_ref().filter(|_| self.at.is_none())?;
        Some(Start { schedule, time: self.started })
    }

    /// Returns a `lockkeeper once` command line with the same key and options, followed by the
    /// arguments in `more`.
    fn line(&self, name: &str, more: &[&str]) -> String {
        let zone = self.schedule.as_ref().map(Schedule::zone);
        let options = [
            ("--every", self.every.map(text::duration)),
            ("--schedule", self.schedule.as_ref().map(|it| it.expression().to_owned())),
            ("--tz", zone.filter(|zone| *zone != "local").map(str::to_owned)),
            (
                "--start-delay",
                self.timing.start_delay.filter(|_| zone.is_some()).map(text::duration),
            ),
            ("--at", self.at.map(text::utc_seconds)),
            ("--input", self.input.clone()),
            ("--keep", self.keep.map(text::duration)),
        ];
        let options = options.into_iter().filter_map(|(name, value)| Some(option(name, &value?)));
        let options: Vec<_> = options.flatten().collect();
        let mut words = vec!["once"];
        words.extend(options.iter().map(String::as_str));
        words.extend((!self.stores_output).then_some("--no-store-output"));
        words.extend(more);
        let dashes = words.iter().position(|word| *word == "--");
        words.insert(dashes.filter(|_| SUBCOMMANDS.contains(&name)).unwrap_or(1), name);
        line(&words)
    }

    /// Returns the command line that retries an interrupted run with `command`. It omits the
    /// schedule and the interval, so that it cannot start a later run if it is used late. A call
    /// for a missed time keeps both that time and its schedule.
    pub(super) fn retry_command(&self, name: &str, command: &str) -> String {
        let schedule = self.schedule.clone().filter(|_| self.at.is_some());
        Self { schedule, every: None, ..self.clone() }.line(name, &["--again", "--", command])
    }

    /// Returns the command line that records the interrupted attempt `token` as completed.
    /// `mark-completed` applies only to a key's latest run, which a missed time may not be.
    pub(super) fn mark_done_command(&self, name: &str, token: Option<u64>) -> String {
        match self.at {
            Some(_) => self.retry_command(name, "true"),
            None => mark_completed_command(name, token),
        }
    }

    /// Returns the advice for a rejected `--change-schedule`, if this call has that option. Only an
    /// interrupted run prevents the change.
    pub(crate) fn change_advice(&self, name: &str) -> Option<String> {
        self.changes_schedule.then(|| {
            format!(
                "The command did not run. `{}` shows the run and the old schedule. If the run's \
                 work was completed, record that with `{}`. Otherwise, retry with `{}`.",
                line(&["once", "show", name]),
                self.mark_done_command(name, None),
                self.retry_command(name, "CMD")
            )
        })
    }

    /// Returns the command line that records the run that is now due as completed.
    pub(super) fn mark_due_run_done_command(&self, name: &str) -> String {
        self.line(name, &["--again", "--", "true"])
    }

    pub(crate) fn zone_warning(&self) -> Option<String> {
        timing::zone_warning(&self.timing, self.schedule.as_ref()?)
    }

    /// Returns the usage error for running `once KEY` without a command.
    pub(crate) fn missing_command(&self, name: &str) -> Failure {
        let what = format!("{}: missing the command to run", Printable(name));
        let advice = if SUBCOMMANDS.contains(&name) {
            format!("Put options after the subcommand: `{}`.", line(&["once", name]))
        } else {
            format!("Put the command after two dashes: `{}`.", self.line(name, &["--", "CMD"]))
        };
        Failure::new(Reason::Usage, what).advise(advice)
    }
}
