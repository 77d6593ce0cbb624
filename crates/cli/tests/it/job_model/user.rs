//! Performs the steps with the command line.

use std::io::{PipeWriter, Write};
use std::time::Duration;

use lockkeeper_test_support::wait::Poller;
use rustix::process::Signal;
use serde_json::Value;

use super::KEY;
use super::job::Job;
use super::schedule::{Schedule, rfc3339};
use super::site::Site;
use super::steps::{Outcome, Step};
use crate::home::{Running, TIMEOUT, kill, wait_for};

/// The job. It records its scheduled time, and then reads its exit code.
const SCRIPT: &str = r#"echo "$LOCKKEEPER_SCHEDULED_AT" >> ledger; read -r code; exit "$code""#;

/// What a step's command has done so far.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) exit_code: Option<i32>,
    pub(super) output: String,
}

pub(super) struct User {
    /// The call that is running the job, and the job's standard input.
    attempt: Option<(Running, PipeWriter)>,
    pub(super) site: Site,
    /// The actions so far, for reproducing a failure.
    pub(super) log: Vec<String>,
}

impl User {
    pub(super) const fn new(site: Site) -> Self {
        Self { attempt: None, site, log: Vec::new() }
    }

    /// Performs a step on a job that is in the state `job`.
    pub(super) fn perform(&mut self, step: Step, job: &Job) -> Report {
        let option = |name: &str, time| format!("--{name}={}", rfc3339(time));
        match step {
            Step::Advance(now) => {
                self.act(&format!("clock={}", rfc3339(now)), |site| site.set_clock(now))
            }
            Step::Call { is_manual, outcome } => {
                let schedule = job.schedule.option();
                let mut line = vec!["once", KEY, &schedule, "--tz=UTC"];
                line.extend(job.is_self_repairing.then_some("--self-repairing"));
                line.extend(["--again", "--replayed-exit-code=0"].iter().filter(|_| is_manual));
                self.call(&line, outcome)
            }
            Step::Retry { at, outcome } => {
                self.call(&["once", "retry", KEY, &option("at", at)], outcome)
            }
            Step::End(outcome) => self.end(outcome),
            Step::MarkLatest => self.run(&["once", "mark-completed", KEY, "--yes"]),
            Step::MarkAt(at) => {
                self.run(&["once", "mark-completed", KEY, "--yes", &option("at", at)])
            }
            Step::MarkUntil(until) => {
                self.run(&["once", "mark-completed", KEY, "--yes", &option("until", until)])
            }
            Step::Pause { from, until } => {
                let (from, until) = (from.map(|it| option("from", it)), option("until", until));
                let line = ["once", "pause", KEY, &until].into_iter().chain(from.as_deref());
                self.run(&Vec::from_iter(line))
            }
            Step::Resume => self.run(&["once", "resume", KEY]),
            Step::SetSchedule(schedule) => self.set_schedule(schedule),
            Step::Backup => self.act("back up", |site| site.back_up()),
            Step::Restore => self.act("restore", Site::restore),
            Step::Trust => self.run(&["once", "trust", "--yes"]),
        }
    }

    fn act(&mut self, name: &str, action: impl FnOnce(&mut Site)) -> Report {
        self.log.push(name.to_owned());
        action(&mut self.site);
        Report::default()
    }

    fn set_schedule(&mut self, schedule: Schedule) -> Report {
        self.run(&["once", "set-schedule", KEY, &schedule.option(), "--tz=UTC"])
    }

    fn run(&mut self, line: &[&str]) -> Report {
        self.log.push(line.join(" "));
        let finished = self.site.run(line);
        Report { exit_code: finished.code, output: finished.stdout + &finished.stderr }
    }

    /// Makes a call, and waits until it has started the job or exited. As under cron, both output
    /// streams lead to one file.
    fn call(&mut self, line: &[&str], outcome: Option<Outcome>) -> Report {
        self.log.push(line.join(" "));
        let home = &self.site.home;
        let ledger = home.read("ledger");
        let (reader, writer) = std::io::pipe().unwrap();
        let mut command = self.site.command(line);
        // The lock of a killed call is free only when its session expires.
        command.args((outcome == Some(Outcome::Killed)).then_some("--ttl=4s"));
        let mut call = home.spawn_command(command.args(["--", "sh", "-c", SCRIPT]).stdin(reader));

        let has_started = wait_for("the call starts the job or exits", || {
            let has_started = home.read("ledger") != ledger;
            (has_started || call.has_exited()).then_some(has_started)
        });
        if !has_started {
            return Report { exit_code: call.wait(), output: call.output_text() };
        }

        self.attempt = Some((call, writer));
        outcome.map(|outcome| self.end(outcome)).unwrap_or_default()
    }

    /// Ends the attempt, and waits until its lock is free.
    fn end(&mut self, outcome: Outcome) -> Report {
        self.log.push(format!("  the attempt ends: {outcome:?}"));
        let (mut call, mut input) = self.attempt.take().unwrap();
        match outcome {
            Outcome::Success => input.write_all(b"0\n").unwrap(),
            Outcome::Failure => input.write_all(b"3\n").unwrap(),
            Outcome::Killed => {
                let guardian = call.guardian();
                call.signal(Signal::STOP);
                kill(guardian, Signal::KILL);
                call.signal(Signal::KILL);
            }
        }
        let exit_code = call.wait();

        if outcome == Outcome::Killed {
            let poller = Poller { timeout: TIMEOUT, interval: Duration::from_millis(500) };
            poller.until("the lock is free", || {
                let lock = self.site.run(&["who", KEY, "-o", "json"]).stdout.parse::<Value>();
                lock.is_ok_and(|lock| lock["holder_count"] == 0)
            });
        }
        Report { exit_code, output: call.output_text() }
    }
}
