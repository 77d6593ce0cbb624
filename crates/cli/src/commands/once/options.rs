//! The options of `once`, and the requests and suggested command lines that they produce.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use lockkeeper::{Client, Error, OnceRequest, Schedule};

use crate::args;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, option};
use crate::output::text::{self, Printable};

/// A call that starts this long after its scheduled time was probably not started by the scheduler,
/// or the scheduler uses another zone.
pub(super) const LATE: Duration = Duration::from_secs(300);

/// The words that `once` reads as a subcommand if they are its first argument.
const SUBCOMMANDS: [&str; 6] = ["ls", "show", "mark-completed", "forget", "trust", "help"];

/// The `once` options that determine whether a command runs and what is recorded.
#[derive(Clone, Debug)]
pub(crate) struct OnceOptions {
    pub(super) every: Option<Duration>,
    pub(super) schedule: Option<Schedule>,
    has_default_zone: bool,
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
    pub(super) started: SystemTime,
}

impl TryFrom<&args::Once> for OnceOptions {
    type Error = Failure;

    fn try_from(once: &args::Once) -> Result<Self, Failure> {
        let started = SystemTime::now();
        let parse = |expression: &str| match &once.tz {
            Some(zone) => Schedule::in_zone(expression, zone),
            None => Schedule::new(expression),
        };
        let schedule =
            once.schedule.as_deref().map(parse).transpose().map_err(|error| match error {
                Error::Config(what) => Failure::new(Reason::Usage, what),
                error => error.into(),
            })?;
        Ok(Self {
            every: once.every,
            schedule,
            has_default_zone: once.tz.is_none(),
            changes_schedule: once.change_schedule,
            again: once.again,
            marks_done: once.again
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

    /// Returns a warning if this call starts in the last 10% before the next scheduled time. A
    /// scheduler in another zone would otherwise run every job for the previous time.
    pub(super) fn lateness_warning(&self) -> Option<String> {
        let (schedule, at) = (self.schedule.as_ref()?, self.scheduled_time()?);
        let late = self.started.duration_since(at).ok().filter(|late| *late > LATE)?;
        let next = schedule.time_of(self.started + late / 9).ok().filter(|next| *next > at)?;
        Some(format!(
            "this run is for the scheduled time {}, not yet for {}; check that the scheduler uses \
             this schedule and the zone {}",
            text::scheduled_time(at, schedule.zone()),
            text::scheduled_time(next, schedule.zone()),
            Printable(schedule.zone())
        ))
    }

    /// Returns a `lockkeeper once` command line with the same key and options, followed by the
    /// arguments in `more`.
    fn line(&self, name: &str, more: &[&str]) -> String {
        let zone = self.schedule.as_ref().map(Schedule::zone);
        let options = [
            ("--every", self.every.map(text::duration)),
            ("--schedule", self.schedule.as_ref().map(|it| it.expression().to_owned())),
            ("--tz", zone.filter(|zone| *zone != "local").map(str::to_owned)),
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
    /// schedule and the interval, so that it cannot start a later run if it is used late.
    pub(super) fn retry_command(&self, name: &str, command: &str) -> String {
        Self { schedule: None, every: None, ..self.clone() }.line(name, &["--again", "--", command])
    }

    /// Returns the command line that records an interrupted run as completed.
    pub(super) fn mark_done_command(&self, name: &str) -> String {
        self.retry_command(name, "true")
    }

    /// Returns the advice for a rejected `--change-schedule`, if this call has that option. Only an
    /// interrupted run prevents the change.
    pub(crate) fn change_advice(&self, name: &str) -> Option<String> {
        self.changes_schedule.then(|| {
            format!(
                "The command did not run. `{}` shows the run and the old schedule. If the run's \
                 work was completed, record that with `{}`. Otherwise, retry with `{}`.",
                line(&["once", "show", name]),
                self.mark_done_command(name),
                self.retry_command(name, "CMD")
            )
        })
    }

    /// Returns the command line that records the run that is now due as completed.
    pub(super) fn mark_due_run_done_command(&self, name: &str) -> String {
        self.line(name, &["--again", "--", "true"])
    }

    /// Returns a warning if the schedule's zone comes from `TZ` and differs from `/etc/localtime`.
    /// cron passes a crontab's `TZ` to the job, but does not start the job by it.
    pub(crate) fn zone_warning(&self) -> Option<String> {
        let schedule = self.schedule.as_ref().filter(|_| self.has_default_zone)?;
        let machine = TimeZone::tzif("local", &fs::read("/etc/localtime").ok()?).ok()?;
        let (own, now) = (TimeZone::system(), Timestamp::now());
        let mut months = (0..12).map(|month| now + SignedDuration::from_hours(month * 730));
        months.any(|time| own.to_offset(time) != machine.to_offset(time)).then(|| {
            format!(
                "TZ selects the zone {}, but cron starts jobs by /etc/localtime, which differs; \
                 name the scheduler's zone with --tz",
                Printable(schedule.zone())
            )
        })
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
