//! The options of `once`, and the requests and suggested command lines that they produce.

use std::env;
use std::ffi::OsString;
use std::time::{Duration, SystemTime};

use clap::Args as _;
use lockkeeper::{Client, Error, OnceRequest, RefusedCode, Schedule};
use lockkeeper_api::jobs::RunId;
use lockkeeper_types::schedule::cron_tz_conflict;

use super::repair::{self, Repair};
use super::timing::{self, Start};
use super::{input, listing};
use crate::args::{self, Global, RunSelection, ScheduleOptions};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::{line, with_name};
use crate::output::text::Printable;

/// The words that `once` reads as a subcommand if they are its first argument.
const SUBCOMMANDS: [&str; 11] = [
    "ls",
    "show",
    "check",
    "retry",
    "set-schedule",
    "pause",
    "resume",
    "mark-completed",
    "forget",
    "trust",
    "help",
];

/// Returns the advice for a word that users expect to be a subcommand of `once`.
pub(crate) fn subcommand_advice(word: &str) -> Option<String> {
    let command = match word {
        "list" | "jobs" => "ls",
        "status" => "check --all",
        "log" | "logs" | "history" | "info" => "show KEY",
        "retry" | "rerun" => {
            return Some(
                "Use `lockkeeper once retry KEY -- CMD`, without the schedule.".to_owned(),
            );
        }
        "suspend" | "disable" | "skip" => "pause KEY --until TIME",
        "unpause" | "enable" => "resume KEY",
        "rm" | "delete" | "remove" => "forget KEY",
        _ => return None,
    };
    Some(format!("Did you mean `lockkeeper once {command}`?"))
}

/// Returns the advice for an option that belongs to another `once` command. `first` is the word
/// after `once`.
pub(crate) fn option_advice(first: &str, option: &str) -> Option<String> {
    let is_call = !SUBCOMMANDS.contains(&first);
    match option {
        "--at" if is_call => Some(String::from(
            "To run a failed or missed time, use `lockkeeper once retry KEY --at TIME -- CMD`.",
        )),
        "--change-schedule" if is_call => Some(String::from(
            "Store the new schedule with `lockkeeper once set-schedule KEY --schedule EXPR`, with \
             the job's --tz, --dialect and --start-delay. Then call the job without \
             --change-schedule.",
        )),
        _ if first == "set-schedule" && is_option_of_a_call(option) => Some(format!(
            "`set-schedule` stores only --schedule, --tz, --dialect and --start-delay. Pass \
             {option} to each call of the job instead."
        )),
        _ => None,
    }
}

fn is_option_of_a_call(option: &str) -> bool {
    let call = args::Once::augment_args(clap::Command::new("once"));
    let mut names = call.get_arguments().filter_map(clap::Arg::get_long);
    option.strip_prefix("--").is_some_and(|option| names.any(|name| name == option))
}

/// Returns the advice for a command line such as `once check -- CMD`, which may be meant to run a
/// job that has the name of a subcommand.
pub(crate) fn reserved_key_advice() -> Option<String> {
    let words: Vec<_> = env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let dashes = words.iter().position(|word| word == "--")?;
    let once = words[..dashes].iter().position(|word| word == "once")?;
    let [key, next, ..] = &words[once + 1..] else { return None };
    (SUBCOMMANDS.contains(&key.as_str()) && next.starts_with('-')).then(|| {
        format!(
            "`{key}` is a subcommand. To run a job with that name, put an option first: \
             `lockkeeper once --keep 90d {key} -- CMD`."
        )
    })
}

/// Returns the command line that records a run as completed.
pub(super) fn mark_run_command(name: &str, run: RunId) -> String {
    let [option, value] = run.option();
    line(&with_name(&["once", "mark-completed"], name, &[&option, &value]))
}

/// The `once` options that determine whether a command runs and what is recorded.
#[derive(Clone, Debug)]
pub(crate) struct OnceOptions {
    pub(super) every: Option<Duration>,
    pub(super) schedule: Option<Schedule>,
    timing: ScheduleOptions,
    pub(super) again: bool,
    pub(super) force: bool,
    input: Option<String>,
    keep: Option<Duration>,
    pub(super) stores_output: bool,
    pub(super) replayed_exit_code: Option<u8>,
    pub(super) truncated_exit_code: Option<u8>,
    /// When this call started, which determines its scheduled time.
    started: SystemTime,
    /// The options with which `once retry` selects its run.
    retry: Option<RunSelection>,
    /// The run that `retry` has selected.
    pub(super) repair: Option<Repair>,
}

impl From<&args::Retry> for OnceOptions {
    fn from(retry: &args::Retry) -> Self {
        Self {
            every: None,
            schedule: None,
            timing: ScheduleOptions::default(),
            again: false,
            force: false,
            input: None,
            keep: None,
            stores_output: !retry.no_store_output,
            replayed_exit_code: None,
            truncated_exit_code: None,
            started: SystemTime::now(),
            retry: Some(retry.run.clone()),
            repair: None,
        }
    }
}

impl TryFrom<&args::Once> for OnceOptions {
    type Error = Failure;

    fn try_from(once: &args::Once) -> Result<Self, Failure> {
        let started = SystemTime::now();
        check_extra_run(once)?;
        let schedule = timing::schedule(&once.timing)?;

        // A takeover may use a corrected command.
        let command = (!once.again).then(|| input::of_command(&once.holding.command));
        Ok(Self {
            every: once.every,
            schedule: schedule.map(|it| it.with_self_repair(once.self_repairing)),
            timing: once.timing.clone(),
            again: once.again && !once.force,
            force: once.force,
            input: once.input.clone().or(command),
            keep: once.keep,
            stores_output: !once.no_store_output,
            replayed_exit_code: once.replayed_exit_code,
            truncated_exit_code: once.truncated_exit_code,
            started,
            retry: None,
            repair: None,
        })
    }
}

/// Rejects the options that an extra run ignores. A line that says when its job may run again is
/// the job's usual command line, to which --force can be added without other changes.
fn check_extra_run(once: &args::Once) -> Result<(), Failure> {
    let is_declared = once.timing.schedule.is_some() || once.every.is_some() || once.keep.is_some();
    let ignored = [
        ("--again", once.again),
        ("--input", once.input.is_some()),
        ("--replayed-exit-code", once.replayed_exit_code.is_some()),
        ("--truncated-exit-code", once.truncated_exit_code.is_some()),
    ];
    match ignored.into_iter().find(|(_, is_given)| *is_given) {
        Some((option, _)) if once.force && !is_declared => {
            let what = format!("{option} has no effect with --force");
            Err(Failure::new(Reason::Usage, what).advise(format!(
                "An extra run neither changes nor replays the key's recorded run, so omit \
                 {option}. To repair a run, use `once retry`."
            )))
        }
        _ => Ok(()),
    }
}

impl OnceOptions {
    /// Selects the run to repair if the command is `once retry`, and fails if there is none.
    pub(crate) async fn select_repair(
        &mut self,
        global: &Global,
        name: &str,
    ) -> Result<(), Failure> {
        let Some(selection) = &self.retry else { return Ok(()) };
        let client = Target::of(global)?.connect_for_query(global).await?;
        let (health, _) = listing::get(global, &client, name).await?;
        let what = match selection.at.is_some() || selection.if_token.is_some() {
            true => "nothing to repair: that run has already completed".to_owned(),
            false => format!("nothing to repair: the job's state is {}", health.state()),
        };
        let nothing = || repair::failure(&health.job, Reason::NotMissed, &what);
        self.repair = Some(Repair::select(&health, selection)?.ok_or_else(nothing)?);
        self.stores_output &= repair::stores_output(&health.job);
        self.timing.tz = health.job.schedule.map(|stored| stored.zone);
        Ok(())
    }

    pub(crate) fn request(
        &self,
        client: &Client,
        name: &str,
        wait: Option<Duration>,
    ) -> OnceRequest {
        let mut request =
            self.repair.as_ref().map_or_else(|| client.once(name), |it| it.request(client, name));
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
            // A call that accepts a replay is valid at any time, so it names its scheduled time.
            let named = self.replayed_exit_code.and_then(|_| self.scheduled_time());
            request = request.schedule(schedule.clone()).started_at(named.unwrap_or(self.started));
        }
        if let Some(time) = self.keep {
            request = request.keep(time);
        }
        if self.force {
            request = request.force();
        }
        if self.again { request.repeat_interrupted() } else { request }
    }

    /// Stores the schedule of a key that has no record, so that its job becomes overdue.
    pub(super) async fn register(&self, client: &Client, name: &str) -> Result<(), Failure> {
        let Some(schedule) = self.schedule.as_ref().filter(|_| !self.force) else { return Ok(()) };
        if client.admin().get_once(name).await?.is_some() {
            return Ok(());
        }

        // A call that is on time despite a zone conflict would have run, and stored its own zone.
        let tz = cron_tz_conflict(schedule).map(|_| schedule.zone().to_owned());
        let timing =
            ScheduleOptions { tz: tz.or_else(|| self.timing.tz.clone()), ..self.timing.clone() };
        let Some(schedule) = timing::parse(&timing)? else { return Ok(()) };

        let request = client.once(name).schedule(schedule).wait_at_most(Duration::ZERO);
        match request.set_schedule().await {
            // The holder's own call registers the job.
            Ok(_) | Err(Error::Busy { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the zone in which scheduled times are shown.
    pub(super) fn zone(&self) -> &str {
        let stored = self.timing.tz.as_deref().unwrap_or("local");
        self.schedule.as_ref().map_or(stored, Schedule::zone)
    }

    /// Returns the scheduled time that this call belongs to.
    pub(super) fn scheduled_time(&self) -> Option<SystemTime> {
        self.schedule.as_ref()?.time_of(self.started).ok()
    }

    /// Returns the start of a call that has a schedule.
    pub(super) fn start(&self) -> Option<Start<'_>> {
        Some(Start { schedule: self.schedule.as_ref()?, time: self.started })
    }

    /// Returns the advice for a run that has not completed.
    pub(super) fn repair_advice(&self, name: &str, run: RunId) -> String {
        let [option, value] = run.option();
        let mut retry = vec!["once", "retry", name, &option, &value];
        retry.extend((!self.stores_output).then_some("--no-store-output"));
        format!(
            "If its work was completed, record that with `{}`.\n  Otherwise, retry with `{}`.",
            mark_run_command(name, run),
            line(&[&retry[..], &["--", "CMD"]].concat())
        )
    }

    /// Explains why this call was rejected for its schedule.
    pub(crate) fn other_schedule(&self, name: &str, error: Error) -> Failure {
        if self.repair.as_ref().is_some_and(|repair| repair.is_outdated(&error)) {
            return repair::changed(name);
        }
        let failure = Failure::from(error);
        if self.every.is_some() && self.repair.is_none() {
            failure.advise(format!(
                "The command did not run. The job has a schedule, so replace --every with its \
                 --schedule. To return to an interval, first run `{}`.",
                line(&["once", "forget", name])
            ))
        } else if self.schedule.is_none() && self.repair.is_none() {
            failure.advise(
                "The command did not run. The job is recurring, so add its --schedule or --every. \
                 To repair a run, use `once retry`. For an extra run, use --force.",
            )
        } else {
            failure
        }
    }

    /// Returns whether `error` means that a pause has skipped this call. A retry fails instead.
    pub(crate) fn is_skipped(&self, error: &Error) -> bool {
        self.retry.is_none()
            && matches!(error, Error::Refused(it) if it.code == RefusedCode::Paused)
    }

    pub(crate) fn zone_warning(&self) -> Option<String> {
        cron_tz_conflict(self.schedule.as_ref()?).map(str::to_owned)
    }

    /// Rejects a call that has no command, or does not say when its job may run again.
    pub(crate) fn check(&self, name: &str, command: &[OsString]) -> Result<(), Failure> {
        if command.is_empty() {
            return Err(self.missing_command(name));
        }

        let is_declared = self.schedule.is_some() || self.every.is_some() || self.keep.is_some();
        if is_declared || self.force || self.retry.is_some() {
            return Ok(());
        }
        let what = format!("{}: not run: add --schedule, --every or --keep", Printable(name));
        Err(Failure::new(Reason::Usage, what).advise(
            "For a recurring job, repeat the scheduler's times, as in --schedule '0 3 * * *', or \
             give an interval, as in --every 1h. For a one-time job, say how long it must not run \
             again, as in --keep 90d or --keep forever. To repair a run, use `once retry`.",
        ))
    }

    /// Returns the usage error for running `once KEY` without a command.
    fn missing_command(&self, name: &str) -> Failure {
        let what = format!("{}: missing the command to run", Printable(name));
        let advice = match subcommand_advice(name).filter(|_| self.retry.is_none()) {
            Some(advice) => advice,
            None if self.retry.is_none() && SUBCOMMANDS.contains(&name) => {
                format!("Put options after the subcommand: `{}`.", line(&["once", name]))
            }
            None => "Add the job's command at the end, after two dashes: `-- CMD`.".to_owned(),
        };
        Failure::new(Reason::Usage, what).advise(advice)
    }
}
