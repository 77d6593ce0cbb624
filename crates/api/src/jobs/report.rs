//! Describes the problems of a job, with the commands that repair them.

use lockkeeper_types::once::timeline::{Stamp, TimeState, Unrepaired};
use lockkeeper_types::views::{self, OnceState};

use super::{JobHealth, JobProblem, RunId, last_attempt, latest_run, next_due_ms, usual_ms};
use crate::text::{Printable, duration, emphasized, rfc3339, run_state, span, span_ms, with_name};
use crate::{Cause, PastRun, Problem, RecordState, RunState};

/// The number of unrepaired times that are described.
const TIMES_SHOWN: usize = 5;

const REPAIR: &str = "Check the job's effects. Then retry the run, with the job's command as CMD, \
                      or mark it as completed.";

const REPAIR_EARLIER: &str = "Check the job's effects. Then retry each run, with the job's command \
    as CMD, or mark it as completed. --until marks all of them. If a later success makes up for \
    earlier times, call the job with --self-repairing. To skip future times, use `once pause`.";

const REPAIR_SELF: &str = "The job is self-repairing, so this problem ends when its next run \
    completes. To end it now, mark the times as completed with --until.";

const REPAIR_RUNNING: &str = "This problem ends when the running attempt completes. If that \
    attempt fails too, find the cause in its output.";

const FUTURE: &str = "Correct the clock of the host that made that run. Then forget the key, which \
    also deletes its history and its unrepaired times. The next call runs the job, even if it has \
    already run in the present period.";

const OVERDUE: &str = "Check the scheduler and its error output on the job's hosts. Then retry the \
                       run, with the job's command as CMD. If the job is retired, use `once \
                       forget`.";

const OVERDUE_INTERVAL: &str = "Check the scheduler and its error output on the job's hosts. This \
    problem ends with the scheduler's next call. To do the work before then, force a run, with the \
    job's command as CMD. If the job is retired, use `once forget`.";

const STUCK: &str = "Check whether the job is stuck. If it is, stop it with `lockkeeper unlock`.";

const PAUSE_IGNORED: &str = "Upgrade or stop the 0.5.0 client on that host, and check the run's \
    effects. Then run `once pause` or `once resume` again, which ends this problem. The suggested \
    command leaves the job's pauses as they are.";

impl RunId {
    /// Returns the option that selects this run in `once retry` and `once mark-completed`.
    #[must_use]
    pub fn option(self) -> [String; 2] {
        match self {
            Self::At(at_ms) => ["--at".to_owned(), time(at_ms)],
            Self::Token(token) => ["--if-token".to_owned(), token.to_string()],
        }
    }
}

impl JobHealth {
    /// Formats the job's state for a table. Words in capitals need attention.
    #[must_use]
    pub fn state(&self) -> String {
        self.with_pause(self.state_of_runs())
    }

    /// Like [`Self::state`], without emphasis.
    #[must_use]
    pub fn summary(&self) -> String {
        self.with_pause(self.state_of_runs().to_lowercase())
    }

    fn with_pause(&self, state: String) -> String {
        match self.paused_until_ms {
            Some(until_ms) => format!("{state}, paused until {}", time(until_ms)),
            None => state,
        }
    }

    fn state_of_runs(&self) -> String {
        let (state, failed) = (self.job.state, self.job.failed);
        let latest = self.job.history.last().map(|run| PastRun::new(&self.job, run));
        let is_extra = self.has_later_extra_run();
        let last_regular = self.job.history.iter().rfind(|run| !run.is_forced && !run.is_catch_up);
        let mut regular = match last_regular {
            Some(run) if run.is_marked => PastRun::new(&self.job, run).summary,
            _ => emphasized(run_state(state, failed), RunState::of(state, failed)),
        };
        if self.restore.is_some() {
            regular = format!("UNKNOWN, {regular} in the backup");
        }
        // The record's own state describes only regular runs.
        let extra = latest.filter(|run| is_extra && run.state != RecordState::Done);
        let (text, before) = match extra {
            Some(run) => (run.summary, format!("; last regular run: {regular}")),
            None => (regular, String::new()),
        };
        let text = self.problems.iter().fold(text, |text, problem| match problem {
            JobProblem::Future(_) => format!("{text}, in the FUTURE"),
            JobProblem::Interrupted(_) if state == OnceState::Running => {
                let failed = self.failed_attempt().and_then(|run| run.failed);
                let outcome = RunState::of(OnceState::Interrupted, failed);
                format!("{text}, previous attempt {}", outcome.name().to_uppercase())
            }
            JobProblem::Unknown(_) | JobProblem::Interrupted(_) => text,
            JobProblem::Overdue(_) if state == OnceState::Done && before.is_empty() => {
                "OVERDUE".to_owned()
            }
            JobProblem::Overdue(_) => format!("{text}, OVERDUE"),
            JobProblem::Hung(_) => format!("{text}, HUNG"),
            JobProblem::PauseIgnored(_) => format!("{text}, PAUSE IGNORED"),
            JobProblem::Unrepaired(_) => format!("{text}, UNREPAIRED times"),
        });
        text + &before
    }

    /// Returns the attempt behind [`JobProblem::Interrupted`], if the history has it.
    fn failed_attempt(&self) -> Option<&views::PastRun> {
        self.job.history.iter().find(|run| Some(run.token) == self.failed_token)
    }

    /// Returns whether the running attempt repairs `run` if it completes.
    fn is_being_repaired(&self, run: RunId) -> bool {
        let job = &self.job;
        let is_self_repairing = job.schedule.as_ref().is_none_or(|it| it.is_self_repairing);
        let is_same_run = matches!(run, RunId::Token(_)) || run == latest_run(job);
        job.state == OnceState::Running && (is_self_repairing || is_same_run)
    }

    /// Returns whether the latest run is a forced or catch-up run.
    fn has_later_extra_run(&self) -> bool {
        self.job.history.last().is_some_and(|run| run.is_forced || run.is_catch_up)
    }

    /// Returns the cause under which `explain` and the metrics report a problem.
    #[must_use]
    pub fn cause(&self, problem: &JobProblem) -> Cause {
        match problem {
            JobProblem::Unknown(_) if self.job.state == OnceState::Interrupted => {
                Cause::Interrupted
            }
            JobProblem::Unknown(_) if self.is_overdue => Cause::Overdue,
            // After a restore, calls treat the next run as interrupted.
            JobProblem::Unknown(_) | JobProblem::Interrupted(_) => Cause::Interrupted,
            JobProblem::Overdue(_) | JobProblem::Future(_) => Cause::Overdue,
            JobProblem::Hung(_) => Cause::LongRun,
            JobProblem::PauseIgnored(_) => Cause::PauseIgnored,
            JobProblem::Unrepaired(_) => Cause::Unrepaired,
        }
    }

    /// Describes one of the job's problems.
    #[must_use]
    pub fn describe(&self, problem: &JobProblem) -> Problem {
        let (job, started) = (&self.job, self.last_start());
        let (due, is_running) = (time(self.next_run_ms), job.state == OnceState::Running);
        let (mut runs, mut until_ms) = (Vec::new(), None);
        let (title, mut why, advice) = match problem {
            JobProblem::Future(at_ms) => (
                "the job cannot run, because its last run is in the future",
                vec![self.future_run(*at_ms)],
                FUTURE,
            ),
            JobProblem::Interrupted(run) if is_running => {
                let (title, why) = self.previous_failure();
                let advice = if self.is_being_repaired(*run) { REPAIR_RUNNING } else { REPAIR };
                (title, vec![why, format!("{started}, and is still running.")], advice)
            }
            JobProblem::Unknown(_) => {
                ("the job's state is unknown after a restore", vec![self.lost_runs()], REPAIR)
            }
            JobProblem::Interrupted(_) => (
                failure_title(job.failed),
                vec![format!("{started}, and {}.", ending(job.failed))],
                REPAIR,
            ),
            JobProblem::Overdue(_) if is_running => (
                "the job is overdue",
                vec![format!("{started}, and is still running. The next run was due at {due}.")],
                "The next run starts when this one ends, if its call is still waiting.",
            ),
            JobProblem::Overdue(run) => (
                "the job is overdue",
                vec![format!("{started}. The next was due at {due}, but no regular run started.")],
                if run.is_some() { OVERDUE } else { OVERDUE_INTERVAL },
            ),
            JobProblem::Hung(token) => {
                ("the job is running far longer than expected", vec![self.long_run(*token)], STUCK)
            }
            JobProblem::PauseIgnored(_) => (
                "the job ran although it was paused",
                vec![format!("{started}. Its client does not know of pauses.")],
                PAUSE_IGNORED,
            ),
            JobProblem::Unrepaired(last_ms) => {
                let (unrepaired, covered) = self.timeline(|it| {
                    let unrepaired = it.unrepaired(Stamp(self.since_ms), TIMES_SHOWN + 1);
                    (unrepaired, it.time_inside_old_range())
                });
                until_ms = covered.is_none().then_some(*last_ms);
                runs.extend(unrepaired.times.iter().map(|(at, _)| RunId::At(at.0)));
                let mut why = self.unrepaired(&unrepaired, *last_ms);
                why.extend(covered.map(|Stamp(at_ms)| {
                    format!("First complete {}, which --until would also mark.", time(at_ms))
                }));
                ("earlier runs were never completed", why, self.unrepaired_advice())
            }
        };
        why.extend(self.later_absence(problem).into_iter().chain(self.forced_run(problem)));

        Problem {
            cause: self.cause(problem),
            needs_action: true,
            lock: Some(job.name.clone()),
            title: title.to_owned(),
            why,
            advice: advice.to_owned(),
            command: self.command(&["once", "show"], &[]),
            repairs: self.repairs(problem, runs, until_ms),
            ..Problem::default()
        }
    }

    fn unrepaired_advice(&self) -> &'static str {
        let is_self_repairing = self.job.schedule.as_ref().is_some_and(|it| it.is_self_repairing);
        if is_self_repairing { REPAIR_SELF } else { REPAIR_EARLIER }
    }

    /// Names the latest time without a run, unless it is the first one.
    fn later_absence(&self, problem: &JobProblem) -> Option<String> {
        let at_ms = match *problem {
            JobProblem::Overdue(Some(RunId::At(at))) if at > self.next_run_ms => at,
            JobProblem::Unknown(RunId::At(at)) if at > next_due_ms(&self.job) => at,
            _ => return None,
        };
        Some(format!("The latest time without a run is {}.", time(at_ms)))
    }

    /// Names a forced run that may have done the work of the run that `problem` concerns.
    fn forced_run(&self, problem: &JobProblem) -> Option<String> {
        let since_ms = match *problem {
            JobProblem::Overdue(Some(RunId::At(at_ms))) => at_ms,
            JobProblem::Interrupted(_) => self.job.begun_stamp_ms,
            _ => return None,
        };
        let mut forced = self.job.history.iter().filter(|run| run.is_forced);
        let run =
            forced.rfind(|it| it.state == OnceState::Done && it.begun_stamp_ms >= since_ms)?;
        Some(format!(
            "A forced run started at {}, and completed. If it did this work, mark the run as \
             completed instead of retrying it.",
            time(run.begun_stamp_ms)
        ))
    }

    /// Returns the command that ends [`JobProblem::PauseIgnored`], and changes no pause.
    fn confirm_pauses(&self) -> Vec<String> {
        let Some(pause) = self.pauses().next() else {
            return self.command(&["once", "resume"], &[]);
        };

        let mut options = Vec::new();
        if pause.from_stamp_ms > self.now_ms {
            options.extend(["--from".to_owned(), rfc3339(pause.from_stamp_ms)]);
        }
        options.extend(["--until".to_owned(), rfc3339(pause.until_stamp_ms)]);
        if !pause.reason.is_empty() {
            // The reason can start with a hyphen.
            options.push(format!("--reason={}", pause.reason));
        }
        self.command(&["once", "pause"], &options)
    }

    /// Returns the commands that repair a problem. `runs` has its unrepaired times, and `until_ms`
    /// the last of them if one command can mark them all.
    fn repairs(
        &self,
        problem: &JobProblem,
        mut runs: Vec<RunId>,
        until_ms: Option<u64>,
    ) -> Vec<Vec<String>> {
        let job = &self.job;
        match *problem {
            JobProblem::Future(_) => return vec![self.command(&["once", "forget"], &[])],
            JobProblem::Hung(token) => {
                return vec![self.command(&["unlock"], &RunId::Token(token).option())];
            }
            JobProblem::PauseIgnored(_) => return vec![self.confirm_pauses()],
            JobProblem::Interrupted(run) if self.is_being_repaired(run) => return Vec::new(),
            JobProblem::Unknown(run) | JobProblem::Interrupted(run) => runs.push(run),
            JobProblem::Overdue(run) => runs.extend(run),
            JobProblem::Unrepaired(_) => {}
        }

        let mut commands = Vec::new();
        if let (JobProblem::Overdue(None), Some(every)) = (problem, job.every)
            && job.state != OnceState::Running
            && !job.name.starts_with('-')
        {
            // A regular run would start a new interval, and so suppress the scheduler's next run.
            let options = ["--every", &duration(every), "--force", "--", "CMD"].map(str::to_owned);
            commands.push(self.command(&["once"], &options));
        }
        for option in runs.into_iter().take(TIMES_SHOWN).map(RunId::option) {
            // Only the libraries can run a key that looks like an option.
            if !job.name.starts_with('-') {
                let program = ["--", "CMD"].map(str::to_owned);
                commands
                    .push(self.command(&["once", "retry"], &[option.clone(), program].concat()));
            }
            commands.push(self.command(&["once", "mark-completed"], &option));
        }
        if let Some(last_ms) = until_ms {
            let until = ["--until".to_owned(), time(last_ms.next_multiple_of(1_000))];
            commands.push(self.command(&["once", "mark-completed"], &until));
        }
        commands
    }

    fn command(&self, words: &[&str], options: &[String]) -> Vec<String> {
        let options: Vec<_> = options.iter().map(String::as_str).collect();
        with_name(words, &self.job.name, &options).into_iter().map(str::to_owned).collect()
    }

    fn last_start(&self) -> String {
        let origin = origin(&self.job.host, self.job.begun_stamp_ms);
        match self.job.state {
            OnceState::Registered => format!("The job was registered {origin}"),
            _ if self.restore.is_some() => format!("The last run in the backup started {origin}"),
            _ if self.has_later_extra_run() => format!("The last regular run started {origin}"),
            _ => format!("The last run started {origin}"),
        }
    }

    /// Returns the title and the reason for a failure that a running attempt has followed.
    fn previous_failure(&self) -> (&'static str, String) {
        let Some(run) = self.failed_attempt() else {
            return (failure_title(None), "The previous attempt did not complete.".to_owned());
        };
        let origin = origin(&run.host, run.begun_stamp_ms);
        let why = format!("The previous attempt started {origin}, and {}.", ending(run.failed));
        (failure_title(run.failed), why)
    }

    fn future_run(&self, at_ms: u64) -> String {
        format!(
            "A run is recorded for {}, but the time is {}. Calls are rejected until then.",
            time(at_ms),
            time(self.now_ms)
        )
    }

    fn lost_runs(&self) -> String {
        // A pause in the backup may have ended early, so its times count too.
        let due = time(next_due_ms(&self.job));
        let what = match self.job.state {
            OnceState::Interrupted => "that run or a later one was completed".to_owned(),
            _ => format!("the run that was due at {due} took place"),
        };
        format!(
            "{}. It is unknown whether {what} before the restore. No regular run is recorded \
             since the restore.",
            self.last_start()
        )
    }

    fn long_run(&self, token: u64) -> String {
        let job = &self.job;
        let origin = match job.history.iter().rfind(|run| run.token == token) {
            Some(run) => origin(&run.host, run.begun_stamp_ms),
            None => origin(&job.host, job.begun_stamp_ms),
        };
        let usual = match usual_ms(job) {
            Some(usual_ms) => format!("It usually takes {}.", span_ms(usual_ms)),
            None => "No earlier duration is recorded.".to_owned(),
        };
        let running = span(job.running_for.unwrap_or_default());
        format!("A run started {origin}, and has been running for {running}. {usual}")
    }

    fn unrepaired(&self, unrepaired: &Unrepaired, last_ms: u64) -> Vec<String> {
        let Unrepaired { times, ranges, summary } = unrepaired;
        let describe = |&(Stamp(at_ms), state): &(Stamp, TimeState)| {
            let what = match (last_attempt(&self.job, at_ms), state) {
                (Some(run), TimeState::Running) => {
                    format!("is being retried on {}", host(&run.host))
                }
                (Some(run), _) => {
                    format!("started on {}, and {}", host(&run.host), ending(run.failed))
                }
                (None, TimeState::Missed) => "was missed".to_owned(),
                (None, _) => "failed, or its outcome is unknown".to_owned(),
            };
            format!("The run for {} {what}.", time(at_ms))
        };
        let period = |first: Stamp, last: Stamp| match first == last {
            true => format!("for {}", time(last.0)),
            false => format!("from {} to {}", time(first.0), time(last.0)),
        };
        let summary = summary.iter().map(|it| {
            let period = period(it.first, it.last);
            format!("{} older failures or outages {period} were not repaired.", it.count)
        });
        let ranges = ranges.iter().map(|it| {
            let what =
                if it.was_started { "are not known to have completed" } else { "were missed" };
            format!("Runs {} {what}, and cannot be retried here.", period(it.first, it.last))
        });

        let all = summary.chain(ranges).chain(times.iter().map(describe));
        let mut lines: Vec<_> = all.take(TIMES_SHOWN + 1).collect();
        if let Some(more) = lines.get_mut(TIMES_SHOWN) {
            *more = format!("There are more, up to {}.", time(last_ms));
        }
        lines
    }
}

fn failure_title(exit_code: Option<i32>) -> &'static str {
    if exit_code >= Some(0) { "the job failed" } else { "the job was interrupted" }
}

fn ending(exit_code: Option<i32>) -> String {
    match exit_code {
        Some(..0) => "was stopped before it finished, or failed without an exit code".to_owned(),
        Some(code) => format!("failed with exit code {code}"),
        None => "its outcome is unknown".to_owned(),
    }
}

const fn host(name: &str) -> Printable<'_> {
    Printable(if name.is_empty() { "an unknown host" } else { name })
}

fn origin(name: &str, begun_ms: u64) -> String {
    format!("on {} at {}", host(name), time(begun_ms))
}

fn time(ms: u64) -> String {
    rfc3339(ms - ms % 1_000)
}
