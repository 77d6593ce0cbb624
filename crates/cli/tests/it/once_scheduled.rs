//! Tests `once --schedule` over several days. libfaketime sets the wall clock of the client and of
//! the embedded server.

use std::cell::Cell;
use std::fs;

use jiff::Timestamp;
use serde_json::Value;

use crate::home::{Finished, Home, LOCKKEEPER};

pub(crate) struct Site {
    home: Home,
    schedule: &'static str,
    /// The wall clock of the latest call, in seconds since the Unix epoch.
    now: Cell<i64>,
}

impl Site {
    pub(crate) fn new(schedule: &'static str) -> Self {
        Self { home: Home::new(), schedule, now: Cell::new(0) }
    }

    /// Runs `lockkeeper` at a time such as `04 03:00` in January 2036, whose 7th is a Monday, or at
    /// a timestamp.
    pub(crate) fn run(&self, time: &str, arguments: &[&str]) -> Finished {
        let in_january = |_| format!("2036-01-{time}+01:00").parse();
        let time: Timestamp = time.parse().or_else(in_january).unwrap();
        if self.now.replace(time.as_second()) != time.as_second() {
            let offset = time.as_second() - Timestamp::now().as_second();
            fs::write(self.home.path("clock.new"), format!("{offset:+}\n")).unwrap();
            fs::rename(self.home.path("clock.new"), self.home.path("clock")).unwrap();
        }
        let mut command = self.home.command(arguments);
        command
            .env("LOCKKEEPER_URL", "embedded:")
            .env("TZ", "Europe/Berlin")
            .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1")
            .env("FAKETIME_TIMESTAMP_FILE", self.home.path("clock"))
            .envs([("FAKETIME_NO_CACHE", "1"), ("DONT_FAKE_MONOTONIC", "1")]);
        Finished::run(&mut command)
    }

    /// Runs `lockkeeper` with a command that logs its scheduled time and then runs `end`.
    fn run_logged(&self, time: &str, arguments: &[&str], end: &str) -> Finished {
        let script =
            format!("echo $LOCKKEEPER_SCHEDULED_AT ${{LOCKKEEPER_INTERRUPTED:+!}} >> log; {end}");
        self.run(time, &[arguments, &["--", "sh", "-c", &script]].concat())
    }

    /// Calls the job, which logs its scheduled time and then runs `end`.
    pub(crate) fn call(&self, time: &str, options: &[&str], end: &str) -> Finished {
        let job = ["once", "job", "-q", "--input=job", "--schedule", self.schedule];
        let zone: &[_] = if options.contains(&"--tz") { &[] } else { &["--tz", "Europe/Berlin"] };
        self.run_logged(time, &[&job, zone, options].concat(), end)
    }

    pub(crate) fn succeed(&self, times: &[&str]) {
        times.iter().for_each(|time| self.call(time, &[], "").assert(0, &[]));
    }

    /// Makes a late call that may replay, as an operator does.
    fn repeat(&self, time: &str) -> Finished {
        self.call(time, &["--replayed-exit-code", "0"], "")
    }

    /// Returns the scheduled times that ran, in UTC. `!` marks a reported interruption.
    pub(crate) fn runs(&self) -> String {
        let log = self.home.read("log").replace("2036-01-", "").replace(":00Z", "");
        log.trim_end().replace('\n', ", ")
    }

    fn set_schedule(&self, time: &str, options: &[&str]) -> Finished {
        let set = ["once", "set-schedule", "job", "--schedule", self.schedule];
        self.run(time, &[&set[..], &["--tz", "Europe/Berlin"], options].concat())
    }

    pub(crate) fn check(&self, time: &str) -> Value {
        let checked = self.run(time, &["once", "check", "job", "-o", "json"]);
        let problem =
            serde_json::from_str::<Value>(&checked.stdout).unwrap()["jobs"][0]["problem"].take();
        assert_eq!(checked.code, Some(if problem.is_null() { 0 } else { 65 }));
        problem
    }

    /// Returns the states of the recent scheduled times.
    pub(crate) fn times(&self, time: &str) -> String {
        let times = self.show(time)["recent_times"].as_array().unwrap().clone();
        times.iter().map(|it| it["state"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    fn show(&self, time: &str) -> Value {
        serde_json::from_str(&self.run(time, &["once", "show", "job", "-o", "json"]).stdout)
            .unwrap()
    }
}

#[test]
fn trial_and_extra_runs_do_not_skip_a_night() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 14:00", "08 03:00"]);
    let second_site = site.call("08 03:04", &[], "");
    assert_eq!((second_site.code, &*second_site.stderr), (Some(0), ""));
    site.call("08 14:00", &[], "").assert(65, &["11h after its scheduled time", "--force"]);
    site.call("08 15:00", &["--force"], "exit 3").assert(3, &[]);
    site.repeat("08 15:01").assert(0, &[]);
    site.succeed(&["09 03:00"]);
    assert_eq!(site.runs(), "07T02:00, 08T02:00, 08T02:00, 09T02:00");
    let runs = site.show("09 04:00")["runs"].clone();
    assert_eq!((&runs[2]["is_forced"], &runs[2]["exit_code"]), (&true.into(), &3.into()));
    assert_eq!(runs[3]["scheduled_at"], "2036-01-09T02:00:00Z");
    let shown = site.run("09 04:00", &["once", "show", "job"]).stdout;
    for part in ["0 3 * * * (Europe/Berlin)", "forced", "FAILED (exit code 3)"] {
        assert!(shown.contains(part), "{shown}");
    }
}

#[test]
fn repairs_of_a_failed_run_do_not_skip_a_night() {
    let site = Site::new("0 2 * * *");
    site.call("07 02:00", &[], "false").assert(1, &[]);
    let hint = "once mark-completed job --at 2036-01-07T01:00:00Z";
    site.call("07 02:01", &[], "").assert(65, &[hint, "due at 2036-01-08 02:00:00"]);
    site.call("08 00:30", &["--again"], "").assert(0, &[]);
    site.call("08 02:00", &[], "false").assert(1, &[]);
    site.run("08 12:00", &["once", "forget", "job", "-y"]).assert(0, &[]);
    site.succeed(&["08 12:00"]);
    site.call("09 02:00", &[], "false").assert(1, &[]);
    site.succeed(&["10 02:00"]);
    assert_eq!(site.runs(), "07T01:00, 07T01:00 !, 08T01:00, 08T01:00, 09T01:00, 10T01:00 !");
}

#[test]
fn irregular_times_each_run_once() {
    let site = Site::new("0 8,17 * * *");
    site.succeed(&["07 08:00", "07 17:00", "08 07:59:45", "08 08:00"]);
    assert_eq!(site.runs(), "07T07:00, 07T16:00, 08T07:00");
    let site = Site::new("12 0 * * *");
    site.succeed(&["07 00:12"]);
    site.repeat("07 22:36").assert(0, &[]);
    site.succeed(&["08 00:12"]);
    assert_eq!(site.runs(), "06T23:12, 07T23:12");
}

#[test]
fn weekday_job_is_overdue_only_on_monday() {
    let site = Site::new("0 3 * * 1-5");
    site.succeed(&["11 03:00"]);
    assert_eq!(site.show("13 23:00")["is_overdue"], false);
    assert_eq!(site.show("14 05:00")["is_overdue"], true);
}

#[test]
fn other_zone_is_rejected_unless_equivalent_or_changed() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00"]);
    site.call("07 03:00", &["--tz", "Europe/Paris"], "").assert(0, &[]);
    let both = ["(Europe/Berlin)", "(Europe/Kyiv)", "set-schedule", "[LK-OTHER-SCHEDULE]"];
    site.call("08 02:00", &["--tz", "Europe/Kyiv"], "").assert(65, &both);
    let set = ["once", "set-schedule", "job", "--schedule", site.schedule, "--tz=Europe/Kyiv"];
    site.run("08 02:00", &set).assert(0, &[]);
    site.call("08 02:00", &["--tz", "Europe/Kyiv"], "").assert(0, &[]);
    site.call("08 03:00", &[], "").assert(65, &both);
    assert_eq!(site.runs(), "07T02:00, 08T01:00");
}

#[test]
fn calls_that_suggest_a_wrong_crontab_are_reported_even_when_quiet() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00"]);
    for options in [&["-q"][..], &["--again"]] {
        site.run("08 03:00", &[&["once", "job", "--keep=1d"], options, &["--", "true"]].concat())
            .assert(65, &["add its --schedule or --every", "[LK-OTHER-SCHEDULE]"]);
    }
    site.succeed(&["08 03:00"]);
    assert_eq!(site.runs(), "07T02:00, 08T02:00");
}

#[test]
fn late_call_that_would_only_replay_fails_unless_that_is_declared() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["08 03:00", "08 03:04"]);
    let remedies = ["--start-delay", "--replayed-exit-code", "[LK-LATE-CALL]"];
    site.call("08 14:00", &[], "").assert(65, &remedies);
    site.call("08 14:00", &["--again"], "").assert(65, &remedies);
    site.call("08 14:00", &["--replayed-exit-code", "0"], "").assert(0, &[]);
    site.call("08 14:00", &["--start-delay", "13h"], "").assert(0, &[]);
    site.call("08 14:00", &["--dialect", "kubernetes"], "").assert(0, &["has already run"]);
    assert_eq!(site.runs(), "08T02:00");
}

#[test]
fn call_that_is_nearer_to_the_next_time_is_refused_unless_it_is_exempt() {
    let parts = ["(Europe/Berlin)", "--start-delay", "once retry", "[LK-LATE-CALL]"];
    let site = Site::new("0 3 * * *");
    for options in [&[][..], &["--again"], &["--dialect=kubernetes"], &["--start-delay=1h"]] {
        site.call("07 02:00", options, "").assert(65, &parts);
    }
    assert_eq!(site.check("07 02:00"), "missing");

    site.repeat("07 02:00").assert(0, &[]);
    site.call("07 02:00", &[], "").assert(65, &parts);
    site.call("08 02:00", &["--start-delay=1d"], "").assert(0, &[]);
    site.call("09 02:00", &["--force"], "").assert(0, &[]);
    let retry = ["once", "retry", "job", "--at=2036-01-08T03:00", "--", "true"];
    site.run("09 02:00", &retry).assert(0, &[]);
    assert_eq!(site.runs(), "06T02:00, 07T02:00, 08T02:00");
    assert_eq!(site.check("09 02:00"), Value::Null);
}

#[test]
fn errors_show_times_in_the_zone_of_the_schedule() {
    let site = Site::new("0 3 * * *");
    let tokyo = ["--tz", "Asia/Tokyo"];
    let times = "time 2036-01-08 03:00 JST than to its own time 2036-01-07 03:00 JST";
    site.call("07 18:00", &tokyo, "").assert(65, &[times]);
    site.call("07 19:00", &tokyo, "").assert(0, &[]);
    site.call("07 19:30", &tokyo, "")
        .assert(65, &["after its scheduled time 2036-01-08 03:00 JST"]);
}

#[test]
fn suggested_repair_does_not_consume_a_later_time() {
    let site = Site::new("0 3 * * *");
    site.call("07 03:00", &[], "false").assert(1, &[]);
    site.run("08 09:00", &["once", "job", "--keep=forever", "--again", "--", "true"])
        .assert(0, &[]);
    site.succeed(&["08 09:00"]);
    assert_eq!(site.runs(), "07T02:00, 08T02:00");
}

#[test]
fn late_retry_keeps_its_scheduled_time() {
    let site = Site::new("0 3 * * *");
    site.call("07 03:00", &[], "false").assert(1, &[]);
    let retry =
        ["once", "job", "--keep=forever", "--again", "--", "printenv", "LOCKKEEPER_SCHEDULED_AT"];
    let retried = site.run("08 09:00", &retry);
    assert_eq!(retried.stdout, "2036-01-07T02:00:00Z\n");
    retried.assert(0, &["for the scheduled time 2036-01-07 03:00 CET"]);
    site.run("08 09:00", &retry).assert(65, &["`once retry`", "[LK-OTHER-SCHEDULE]"]);
    site.succeed(&["08 09:00"]);
    assert_eq!(site.runs(), "07T02:00, 08T02:00");
}

#[test]
fn explicit_zone_overrides_cron_tz() {
    let home = Home::new();
    let call = |key, cron_tz, options: &[&str]| {
        let mut command = home.command(&["once", key, "--local", "--schedule", "0 3 * * *"]);
        command.envs([("TZ", "UTC"), ("CRON_TZ", cron_tz)]).args(options).arg("--start-delay=1d");
        Finished::run(command.args(["--", "printenv", "LOCKKEEPER_SCHEDULED_AT"]))
    };
    assert!(call("a", "Asia/Tokyo", &["--tz=Asia/Tokyo"]).stdout.ends_with("T18:00:00Z\n"));
    assert!(call("b", "Asia/Tokyo", &["--tz=UTC"]).stdout.ends_with("T03:00:00Z\n"));
    assert!(call("c", "Etc/UTC", &[]).stdout.ends_with("T03:00:00Z\n"));
}

#[test]
fn schedule_can_be_changed_after_the_suggested_repair() {
    let mut site = Site::new("0 3 * * *");
    site.call("07 03:00", &[], "false").assert(1, &[]);
    site.schedule = "0 5 * * *";
    let advice = ["was interrupted", "`lockkeeper once check job"];
    site.set_schedule("07 04:00", &[]).assert(65, &advice);
    site.run("07 04:00", &["once", "mark-completed", "job", "--result=ok", "--yes"]).assert(0, &[]);
    site.set_schedule("07 04:00", &[]).assert(0, &[]);
    assert_eq!(site.show("07 04:00")["schedule"]["expression"], "0 5 * * *");
}

#[test]
fn invalid_schedule_options_start_no_server() {
    let home = Home::new();
    for (options, cause) in [
        (&["--schedule", "0 3 * *"][..], "five fields"),
        (&["--schedule", "@daily", "--tz", "Berlin"], "unknown time zone"),
        (&["--schedule", "@daily", "--every", "1d"], "cannot be used with"),
        (&["--tz", "UTC"], "--schedule"),
        (&["--schedule", "@daily", "--at=2036-01-08"], "once retry KEY --at TIME -- CMD"),
        (&["--change-schedule", "--schedule", "@daily"], "once set-schedule KEY --schedule"),
    ] {
        let line = [&["once", "x", "--keep=forever", "--local"], options, &["--", "true"]].concat();
        Finished::run(&mut home.command(&line)).assert(64, &[cause]);
    }
    assert!(home.node_directory().is_none());
}

#[test]
fn options_that_a_command_would_ignore_are_rejected() {
    let home = Home::new();
    for (line, remedy) in [
        ("set-schedule x --schedule @daily --self-repairing", "Pass --self-repairing to each call"),
        ("set-schedule x --schedule @daily --keep=1d", "Pass --keep to each call"),
        ("x --force --again -- true", "omit --again"),
        ("x --force --input=a -- true", "omit --input"),
        ("x --force --replayed-exit-code=3 -- true", "omit --replayed-exit-code"),
        ("x --force --truncated-exit-code=3 -- true", "omit --truncated-exit-code"),
        ("forget x --completed --older-than=1d", "cannot be used with"),
        ("forget --keys-from=list --completed --older-than=1d", "cannot be used with"),
        ("forget x --expired", "cannot be used with"),
    ] {
        Finished::run(home.command(&["once"]).args(line.split(' '))).assert(64, &[remedy]);
    }
}

#[test]
fn force_can_be_added_to_any_crontab_line() {
    let site = Site::new("0 3 * * *");
    let line = ["--again", "--self-repairing", "--keep=1d", "--replayed-exit-code=3", "--force"];
    site.call("07 03:00", &line[..4], "false").assert(1, &[]);
    site.call("07 09:00", &line, "").assert(0, &[]);
    assert_eq!(site.show("07 09:00")["runs"][1]["is_forced"], true);
    assert_eq!(site.check("07 09:00"), "interrupted");
}

#[test]
fn start_that_matches_only_kubernetes_fails_until_the_dialect_is_named() {
    let site = Site::new("20 6 */2 * sun");
    site.succeed(&["13 06:20"]);
    site.call("14 06:20", &[], "").assert(65, &["not run", "[LK-LATE-CALL]"]);
    site.call("15 06:20", &[], "").assert(64, &["--dialect kubernetes", "[LK-OTHER-DIALECT]"]);
    let dialect = ["--dialect", "kubernetes"];
    site.set_schedule("15 06:21", &dialect).assert(0, &[]);
    for time in ["15 06:22", "17 06:20", "20 06:20"] {
        site.call(time, &dialect, "").assert(0, &[]);
    }
    assert_eq!(site.runs(), "13T05:20, 15T05:20, 17T05:20, 20T05:20");
}

#[test]
fn systemd_timer_misses_nothing_at_clock_changes() {
    // The timer omits 30 March, and elapses once on 26 October.
    for times in [
        &["2036-03-29T01:10Z", "2036-03-31T00:10Z"][..],
        &["2036-10-25T00:10Z", "2036-10-26T00:10Z", "2036-10-27T01:10Z"],
    ] {
        let site = Site::new("*-*-* 02:10 Europe/Berlin");
        let call = ["once", "job", "--dialect=systemd", "--schedule", site.schedule];
        for time in times {
            site.run_logged(time, &call, "").assert(0, &[]);
            assert_eq!(site.check(time), Value::Null);
        }
        assert_eq!(site.times(times[times.len() - 1]), vec!["completed"; times.len()].join(" "));
    }
}

#[test]
fn changed_schedule_runs_nothing_before_its_next_time() {
    let mut site = Site::new("0 9 * * mon");
    site.succeed(&["07 09:00"]);
    site.schedule = "0 9 * * fri";
    let preview = site.set_schedule("12 22:00", &["--dry-run"]).stdout;
    assert!(preview.contains("2036-01-11 09:00 CET has passed, and gets no run"), "{preview}");
    assert!(preview.contains("next times:\n  2036-01-18 09:00 CET\n  2036-01-25"), "{preview}");
    assert_eq!(site.show("12 22:00")["schedule"]["expression"], "0 9 * * mon");
    assert_eq!(site.set_schedule("12 22:00", &[]).stdout, preview.replace("would be", "is"));
    // A scheduler may start a job at once if its new schedule has a missed time.
    site.repeat("12 22:01").assert(0, &[]);
    assert_eq!(site.check("18 08:00"), Value::Null);
    site.succeed(&["18 09:00"]);
    assert_eq!(site.runs(), "07T08:00, 18T08:00");
    assert_eq!(site.times("18 10:00"), "completed completed");
}

#[test]
fn registered_job_becomes_overdue_and_stays_due_when_it_is_registered_again() {
    let site = Site::new("0 3 * * *");
    assert_eq!(site.check("07 12:00"), "missing");
    site.set_schedule("07 12:00", &[]).assert(0, &[]);
    assert_eq!((site.check("08 03:30"), &*site.times("08 03:30")), (Value::Null, "due"));
    assert_eq!(site.check("08 05:00"), "overdue");
    assert!(site.set_schedule("08 05:00", &[]).stdout.contains("03:00 CET (due now)"));
    assert_eq!((site.check("08 05:00"), &*site.times("08 05:00")), ("overdue".into(), "missed"));
    site.call("08 05:00", &[], "false").assert(1, &[]);
    assert_eq!(site.check("08 05:00"), "interrupted");
}

#[test]
fn missed_and_failed_times_can_be_run_later_once() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00"]);
    site.call("08 03:00", &[], "false").assert(1, &[]);
    site.succeed(&["10 03:00"]);
    assert_eq!(site.times("11 09:00"), "completed failed missed completed missed");
    let catch_up = |at| site.run_logged("11 09:00", &["once", "retry", "job", "--at", at], "");
    catch_up("2036-01-09 03:00 CET").assert(0, &[]);
    let runs = site.show("11 09:00")["runs"].as_array().unwrap().clone();
    let failed = runs.iter().find(|run| run["exit_code"] == 1).unwrap()["token"].to_string();
    let mark = ["once", "mark-completed", "job", "--dry-run", "--if-token", &failed];
    let marked = site.run("11 09:00", &mark);
    assert!(marked.stdout.contains("the run for 2036-01-08T02:00:00Z will be"), "{marked:?}");
    catch_up("2036-01-08T02:00:00Z").assert(0, &[]);
    for at in ["2036-01-08 03:00", "2036-01-09 02:00 UTC", "2036-01-10 03:00"] {
        catch_up(at).assert(65, &["already completed", "[LK-NOT-MISSED]"]);
    }
    catch_up("2036-01-06 03:00").assert(65, &["not known to be unrepaired", "[LK-NOT-MISSED]"]);
    catch_up("2036-01-09 04:00").assert(64, &["the nearest are 2036-01-09 03:00 CET and"]);
    catch_up("2036-01-12 03:00").assert(64, &["future"]);
    assert_eq!(site.check("11 09:00"), "overdue");
    site.succeed(&["11 09:00"]);
    assert_eq!(site.runs(), "07T02:00, 08T02:00, 10T02:00 !, 09T02:00, 08T02:00 !, 11T02:00");
    assert_eq!(site.times("11 09:00"), ["completed"; 5].join(" "));
}

#[test]
fn declared_start_delay_causes_no_warning_and_no_alert() {
    let site = Site::new("0 */12 * * *");
    for time in ["07 11:50", "07 11:55"] {
        let call = site.call(time, &["--start-delay", "12h"], "");
        assert_eq!((call.code, &*call.stderr), (Some(0), ""));
    }
    assert_eq!((site.check("07 23:59"), site.check("08 01:30")), (Value::Null, "overdue".into()));
}

#[test]
fn storing_a_schedule_neither_drops_a_missed_night_nor_repeats_a_night() {
    for (schedule, time, expected) in [
        ("0 5 * * *", "08 09:00", "07T02:00, 08T04:00"),
        ("0 3 * * 1-5", "09 09:00", "07T02:00, 09T02:00"),
        ("0 5 * * *", "08 04:00", "07T02:00"),
    ] {
        let mut site = Site::new("0 3 * * *");
        site.succeed(&["07 03:00"]);
        site.schedule = schedule;
        let preview = site.set_schedule(time, &["--dry-run"]).stdout;
        assert_eq!(site.set_schedule(time, &[]).stdout, preview.replace("would be", "is"));
        assert_eq!(site.check(time) == "overdue", preview.contains("(due now)"));
        let (call, is_due) = (site.call(time, &[], ""), expected.contains(','));
        assert_eq!(call.code, Some(if is_due { 0 } else { 65 }), "{call:?}");
        assert!(!call.stderr.contains("has already run"), "{call:?}");
        assert_eq!(site.runs(), expected);
    }
}

#[test]
fn interval_run_counts_for_a_close_time_of_a_stored_schedule() {
    let site = Site::new("0 3 * * *");
    site.run("07 02:00", &["once", "job", "--every=24h", "--input=job", "--", "true"])
        .assert(0, &[]);
    site.set_schedule("07 02:10", &[]).assert(0, &[]);
    site.succeed(&["07 03:00", "08 03:00"]);
    assert_eq!(site.runs(), "08T02:00");
}

#[test]
fn call_without_a_schedule_does_not_erase_a_registration() {
    let site = Site::new("0 3 * * *");
    site.set_schedule("07 12:00", &["--start-delay", "48h"]).assert(64, &["--start-delay"]);
    site.set_schedule("07 12:00", &[]).assert(0, &[]);
    for call in [
        &["once", "job", "--keep=forever", "--", "true"][..],
        &["once", "job", "--keep=forever", "--again", "--", "true"],
    ] {
        site.run("08 03:00", call).assert(65, &["[LK-OTHER-SCHEDULE]"]);
    }
    assert_eq!(site.check("08 05:00"), "overdue");
}

#[test]
fn hung_catch_up_run_is_reported() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00", "09 03:00"]);
    let explain =
        format!("echo {:+} > clock; {LOCKKEEPER} explain > report", offset_of("09 20:00"));
    let retry = ["once", "retry", "job", "--at=2036-01-08 03:00", "--on-lost=warn"];
    site.run_logged("09 09:00", &retry, &explain);
    let report = site.home.read("report");
    assert!(report.contains("far longer than expected"), "{report}");
}

/// Returns the offset in seconds from the real clock to a time in January 2036.
fn offset_of(time: &str) -> i64 {
    let time: Timestamp = format!("2036-01-{time}+01:00").parse().unwrap();
    time.as_second() - Timestamp::now().as_second()
}

#[test]
fn host_with_other_zone_rules_is_told_to_check_tzdata() {
    let home = Home::new();
    fs::create_dir_all(home.path("zones/Europe")).unwrap();
    fs::copy("/usr/share/zoneinfo/Asia/Kolkata", home.path("zones/Europe/Berlin")).unwrap();
    let call = |schedule| {
        let job = ["once", "job", "--local", "--tz", "Europe/Berlin", "--schedule", schedule];
        home.command(&[&job[..], &["--replayed-exit-code=0", "--", "true"]].concat())
    };
    Finished::run(&mut call("0 3 * * *")).assert(0, &[]);
    Finished::run(call("0 3 * * *").env("TZDIR", home.path("zones")))
        .assert(65, &["tzdata", "LK-OTHER-SCHEDULE"]);
    let other = Finished::run(&mut call("0 4 * * *"));
    assert!(other.code == Some(65) && !other.stderr.contains("tzdata"), "{other:?}");
}

#[test]
fn utc_needs_no_time_zone_database() {
    let home = Home::new();
    // An empty directory would be ignored in favour of the system's database.
    fs::create_dir_all(home.path("zones/Asia")).unwrap();
    fs::copy("/usr/share/zoneinfo/Asia/Kolkata", home.path("zones/Asia/Kolkata")).unwrap();

    for (zone, code) in [("UTC", 0), ("Etc/UTC", 0), (":UTC", 0), ("Europe/Berlin", 64)] {
        let job = ["once", "job", "--local", "--schedule", "* * * * *", "--", "true"];
        let mut call = home.command(&job);
        Finished::run(call.env("TZ", zone).env("TZDIR", home.path("zones"))).assert(code, &[]);
    }
}

#[test]
fn next_run_accepts_an_edited_command() {
    for (key, timing) in [("scheduled", "--schedule=0 3 * * *"), ("periodic", "--every=1d")] {
        let site = Site::new("0 3 * * *");
        for (time, word) in [("07 03:00", "old"), ("08 03:00", "new")] {
            let ran = site.run(time, &["once", key, timing, "--", "echo", word]);
            assert_eq!((ran.code, ran.stdout.trim()), (Some(0), word));
        }
    }
}

#[test]
fn job_whose_command_cannot_start_becomes_overdue() {
    // Without --tz, the zone from `TZ` conflicts with the machine's zone.
    for (has_run, zone) in
        [(false, "--tz=Europe/Berlin"), (true, "--tz=Europe/Berlin"), (false, "-q")]
    {
        let site = Site::new("0 3 * * *");
        if has_run {
            site.succeed(&["06 03:00"]);
        }
        let call = ["once", "job", "--schedule=0 3 * * *", zone, "--", "missing"];
        site.run("07 03:00", &call).assert(127, &["[LK-NO-COMMAND]"]);
        assert_eq!(site.check("07 05:00"), "overdue");

        // Another host, which has the command, can still run that time.
        site.succeed(&["07 05:00"]);
        assert!(site.runs().ends_with("07T02:00"), "{}", site.runs());
        assert_eq!(site.check("07 05:00"), Value::Null);
    }
}
