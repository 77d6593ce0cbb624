//! Tests that `once check` reports each incident of a job, and that its suggestions repair it.

use serde_json::Value;

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};
use crate::once_scheduled::Site;

const LOG: [&str; 3] = ["sh", "-c", "echo $LOCKKEEPER_SCHEDULED_AT repair >> log"];

/// Runs a command line, with a command that logs its scheduled time as `CMD`.
fn paste(site: &Site, time: &str, line: &str) -> Finished {
    let line = line.trim().trim_start_matches("lockkeeper ");
    let words = line.split(' ').flat_map(|word| match word {
        "CMD" => LOG.to_vec(),
        "mark-completed" => vec![word, "--yes"],
        _ => vec![word],
    });
    site.run(time, &Vec::from_iter(words))
}

fn suggestion(site: &Site, time: &str, subcommand: &str) -> String {
    let (check, start) =
        (paste(site, time, "once check --all"), format!("lockkeeper once {subcommand}"));
    check.assert(65, &["[LK-CHECK-FAILED]"]);
    check.stdout.lines().find(|line| line.contains(&start)).expect(&check.stdout).to_owned()
}

#[test]
fn suggestion_repairs_only_its_own_night_whenever_it_is_pasted() {
    for incident in ["failed", "missed"] {
        for later in ["no nights", "completed", "failed", "missed"] {
            for subcommand in ["retry", "mark-completed"] {
                repair_night(incident, later, subcommand);
            }
        }
    }
}

fn repair_night(incident: &str, later: &str, subcommand: &str) {
    let (site, case) = (Site::new("0 3 * * *"), format!("{incident}, {later}, {subcommand}"));
    let night = |time, outcome| match outcome {
        "completed" => site.succeed(&[time]),
        "failed" => site.call(time, &[], "false").assert(1, &[]),
        _ => {}
    };
    night("07 03:00", "completed");
    night("08 03:00", incident);
    let line = suggestion(&site, "08 09:00", subcommand);
    night("09 03:00", later);
    night("10 03:00", later);
    let (now, rest) = match later {
        "no nights" => ("08 09:00", String::new()),
        _ => ("10 09:00", format!(" {later} {later}")),
    };
    let is_retry = subcommand == "retry";
    paste(&site, now, &line).assert(0, &[]);
    paste(&site, now, &line).assert(if is_retry { 65 } else { 0 }, &[]);
    let repaired = if is_retry { "completed" } else { "marked" };
    assert_eq!(site.times(now), format!("completed {repaired}{rest}"), "{case}");
    let runs = site.runs();
    let repairs = Vec::from_iter(runs.split(", ").filter(|run| run.ends_with("repair")));
    assert_eq!(repairs, ["08T02:00 repair"][..usize::from(is_retry)], "{case}");
    let check = paste(&site, now, "once check --all");
    let is_well = !matches!(later, "failed" | "missed");
    let is_silent = check.stdout.is_empty() && check.stderr.is_empty();
    assert_eq!((check.code == Some(0), is_silent), (is_well, is_well), "{case}: {check:?}");
    night("11 03:00", "completed");
    assert!(site.runs().contains("11T02:00"), "{case}");
}

#[test]
fn unrepaired_nights_fail_the_check_until_they_are_repaired() {
    let site = Site::new("0 3 * * *");
    site.call("05 03:00", &[], "echo disk full >&2; exit 3").assert(3, &[]);
    site.succeed(&["07 03:00"]);
    let run = |line| paste(&site, "07 09:00", line);
    for line in ["once check job", "once check --all", "once check --all j", "explain"] {
        let report = run(line);
        report.assert(65, &[]);
        for part in ["failed with exit code 3", "2036-01-06T02:00:00Z was missed"] {
            assert!(report.stdout.contains(part), "{line}: {report:?}");
        }
    }
    assert!(run("once ls").stdout.contains("completed, UNREPAIRED"));
    assert!(run("status").stdout.contains("1 problem needs attention"));
    run("once set-schedule job --schedule @daily --tz Europe/Berlin --dry-run")
        .assert(0, &["00Z was missed"]);
    run("once check job --since 2d").assert(65, &[]);
    run("once check job --since 1d").assert(0, &[]);
    run("once check --all --prefix other --since 7d").assert(65, &["no key starts with other"]);
    run("once retry job -- CMD").assert(64, &["--at 2036-01-05T02:00:00Z, or --at 2036-01-06"]);
    (8..31).for_each(|day| site.succeed(&[&format!("{day:02} 03:00")]));
    let run = |line| paste(&site, "30 09:00", line);
    assert_eq!(site.check("30 09:00"), "unrepaired");
    assert!(run("once show job").stdout.contains("2036-01-05 03:00 CET:\ndisk full"));
    run("once retry job --at 2036-01-05T03:00 -- CMD").assert(0, &[]);
    run("once retry job -- CMD").assert(0, &["for 2036-01-06 03:00 CET"]);
    assert_eq!(run("explain").stdout, "Nothing needs attention\n");
}

#[test]
fn one_command_acknowledges_an_outage() {
    let site = Site::new("*/5 * * * *");
    site.succeed(&["05 03:00", "07 03:00"]);
    site.call("07 03:05", &[], "false").assert(1, &[]);
    let until = |time| paste(&site, "07 03:06", &format!("once mark-completed job --until {time}"));
    until("2036-01-06T03:00").assert(0, &[]);
    let report = paste(&site, "07 03:06", "once check job").stdout;
    for part in ["2036-01-06T02:05:00Z was missed", "--until 2036-01-07T01:55", "--self-repairing"]
    {
        assert!(report.contains(part), "{report}");
    }
    until("2036-01-07T03:00").assert(0, &[]);
    assert_eq!(site.check("07 03:06"), "interrupted");
    until("2036-01-07T03:05").assert(0, &[]);
    assert_eq!(site.check("07 03:06"), Value::Null);
}

#[test]
fn acknowledged_times_do_not_run_even_if_the_outage_continues() {
    for (first, now) in [("true", "08 09:00"), ("false", "08 09:00"), ("false", "09 03:30")] {
        let site = Site::new("0 3 * * *");
        site.call("05 03:00", &[], first);
        paste(&site, now, "once mark-completed job --until 2036-01-08T03:00").assert(0, &[]);
        assert_eq!(site.check(now), Value::Null, "{first} {now}");
        let night = if first == "true" { "completed" } else { "marked" };
        assert!(site.times(now).starts_with(&format!("{night} marked marked marked")));
        site.succeed(&["09 03:31"]);
        for day in 5..9 {
            let retry = format!("once retry job --at 2036-01-0{day}T03:00 -- CMD");
            paste(&site, "09 09:00", &retry).assert(65, &["[LK-NOT-MISSED]"]);
        }
        assert!(!paste(&site, "09 09:00", "once show job").stdout.contains("missed"));
        assert_eq!(site.runs(), "05T02:00, 09T02:00");
    }
}

#[test]
fn later_success_repairs_earlier_times_only_if_that_is_declared() {
    for (options, problem) in [(&[][..], "unrepaired".into()), (&["--self-repairing"], Value::Null)]
    {
        let site = Site::new("0 3 * * *");
        site.call("05 03:00", options, "false").assert(1, &[]);
        site.call("07 03:00", options, "").assert(0, &[]);
        assert_eq!(site.check("07 09:00"), problem);
        let absent = if problem.is_null() { "superseded" } else { "missed" };
        assert_eq!(site.times("07 09:00"), format!("failed {absent} completed"));
    }
}

#[test]
fn unrepaired_night_outlasts_a_schedule_change() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["05 03:00", "07 03:00"]);
    paste(&site, "07 09:00", "once set-schedule job --schedule @daily --tz Europe/Berlin")
        .assert(0, &["--until"]);
    assert_eq!(site.check("07 09:00"), "unrepaired");
    paste(&site, "07 09:00", &suggestion(&site, "07 09:00", "mark-completed")).assert(0, &[]);
    assert_eq!(site.check("07 09:00"), Value::Null);
}

#[test]
fn missed_time_with_a_second_is_reported_and_repaired() {
    let site = Site::new("45 0 3 ? * mon#1,tue#2,wed#2");
    site.succeed(&["07 03:00:45", "09 03:00:45"]);
    let retry = suggestion(&site, "09 09:00", "retry");
    paste(&site, "09 09:00", &retry).assert(0, &["for 2036-01-08 03:00:45 CET"]);
    assert_eq!(site.check("09 09:00"), Value::Null);
}

#[test]
fn retry_runs_nothing_unless_a_run_needs_it() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00"]);
    for (options, code, cause) in [
        ("job", 65, "nothing to repair"),
        ("jbo", 64, "no record"),
        ("job --if-token 5", 75, "[LK-STALE-TOKEN]"),
        ("job --at 2036-01-07T03:00", 65, "already completed"),
        ("job --at 2036-01-06T03:00", 65, "not known to be unrepaired"),
        ("job --at 2036-01-07T04:00", 64, "the nearest are"),
        ("job --at 2036-01-08T03:00", 64, "future"),
    ] {
        paste(&site, "07 09:00", &format!("once retry {options} -- CMD")).assert(code, &[cause]);
    }
    assert_eq!(site.runs(), "07T02:00");
}

#[test]
fn retry_keeps_the_start_delay_and_stores_no_secret_output() {
    let site = Site::new("0 3 * * *");
    site.call("07 03:00", &["--start-delay=2h", "--no-store-output"], "").assert(0, &[]);
    for (time, next) in [("08 09:00", "09"), ("10 09:00", "11")] {
        paste(&site, time, "once retry job -- echo secret").assert(0, &[]);
        let shown = paste(&site, time, "once show job").stdout;
        assert!(shown.contains("start delay") && !shown.contains("secret"), "{shown}");
        let mark = format!("once mark-completed job --at 2036-01-{next}T03:00");
        paste(&site, &format!("{next} 09:00"), &mark).assert(0, &[]);
    }
}

#[test]
fn suggestion_for_a_job_without_a_schedule_expires_with_the_next_attempt() {
    for timing in ["--keep=9d", "--every=1d"] {
        let site = Site::new("");
        paste(&site, "07 03:00", &format!("once job {timing} -- false")).assert(1, &[]);
        let stale = ["retry", "mark-completed"].map(|it| suggestion(&site, "07 09:00", it));
        paste(&site, "07 09:00", "once retry job -- false").assert(1, &[]);
        stale.iter().for_each(|line| paste(&site, "07 09:00", line).assert(75, &[]));
        paste(&site, "07 09:00", &suggestion(&site, "07 09:00", "retry")).assert(0, &[]);
        assert_eq!((site.check("07 09:00"), &*site.runs()), (Value::Null, "repair"));
    }
}

#[test]
fn repair_does_not_suppress_the_next_run_of_an_interval() {
    let site = Site::new("");
    paste(&site, "07 03:00", "once job --every=1d -- true").assert(0, &[]);
    let report = paste(&site, "08 09:00", "once check job").stdout;
    assert!(report.contains("--force") && !report.contains("once retry"), "{report}");
    paste(&site, "08 09:00", "once retry job -- CMD").assert(65, &["would be skipped"]);
    paste(&site, "08 09:00", &suggestion(&site, "08 09:00", "job")).assert(0, &[]);
    paste(&site, "09 03:00", "once job --every=1d -- false").assert(1, &[]);
    paste(&site, "10 09:00", "once retry job -- CMD").assert(0, &[]);
    assert_eq!(site.runs().matches("repair").count(), 2);
}

#[test]
fn time_that_is_not_late_yet_is_never_suggested() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00"]);
    paste(&site, "09 03:30", &suggestion(&site, "09 03:30", "retry")).assert(0, &[]);
    for (time, is_overdue) in [("09 03:30", false), ("09 05:00", true)] {
        assert_eq!(site.check(time), if is_overdue { "overdue".into() } else { Value::Null });
        let shown: Value = paste(&site, time, "once show job -o json").stdout.parse().unwrap();
        assert_eq!(shown["is_overdue"], is_overdue);
        assert_eq!(paste(&site, time, "explain job").stdout.contains("overdue"), is_overdue);
    }
}

#[test]
fn failed_job_fails_the_check_while_its_next_attempt_is_running() {
    let script = format!("{LOCKKEEPER} once check --all; {LOCKKEEPER} explain; true");
    let schedule = ["--schedule=0 3 * * *", "--tz=Europe/Berlin"];
    for (options, is_repaired) in [
        (&schedule[..], false),
        (&[schedule[0], schedule[1], "--self-repairing"], true),
        (&["--every=1d"], true),
        (&["--keep=9d", "--again"], true),
    ] {
        let site = Site::new("");
        let call = |time, script| {
            site.run(time, &[&["once", "job"], options, &["--", "sh", "-c", script]].concat())
        };
        call("07 03:00", "exit 3").assert(3, &[]);

        let report = call("08 03:00", &script).stdout;
        assert!(report.contains("running, previous attempt FAILED"), "{options:?}: {report}");
        assert_eq!(report.matches("failed with exit code 3").count(), 2, "{options:?}: {report}");
        assert_eq!(report.contains("once retry"), !is_repaired, "{options:?}: {report}");
        assert_eq!(site.check("08 03:01").is_null(), is_repaired, "{options:?}");
    }
}

#[test]
fn job_whose_last_run_is_in_the_future_fails_the_check_until_it_is_forgotten() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["20 03:00"]);
    let now = "07 03:00";
    wait_for("the correct time", || (site.check(now) == "future").then_some(()));
    site.call(now, &[], "").assert(69, &["[LK-CLOCKS-DIFFER]"]);

    paste(&site, now, &(suggestion(&site, now, "forget") + " --yes")).assert(0, &[]);
    site.succeed(&[now]);
    assert_eq!((site.check(now), &*site.runs()), (Value::Null, "20T02:00, 07T02:00"));
}

#[test]
fn two_operators_who_paste_one_retry_start_one_attempt() {
    for (options, end, code) in
        [(&["--keep=1d"], "true", 0), (&["--keep=1d"], "false", 1), (&["--every=1d"], "true", 0)]
    {
        let home = Home::new();
        home.start_as("once", options, "false").assert(1, &[]);
        let _holder = home.start(&[], "touch held; until [ -e go ]; do sleep 0.02; done");
        wait_for("the lock is held", || home.path("held").exists().then_some(()));
        let script = format!("echo ran >> log; {end}");
        let [mut first, mut second] = [(); 2].map(|()| {
            let retry = home.spawn(&["once", "retry", "x", "--local", "--", "sh", "-c", &script]);
            wait_for("the retry waits", || retry.output_text().find("queue"));
            retry
        });
        home.touch("go");
        first.assert(code, &[]);
        second.assert(75, &["in the meantime"]);
        assert_eq!(home.read("log"), "ran\n");
    }
}

#[test]
fn marking_a_run_names_the_job_whose_lock_is_busy() {
    let home = Home::new();
    let yearly = ["--schedule=@yearly", "--tz=UTC", "--replayed-exit-code=0"];
    home.start_as("once", &yearly, "false").assert(1, &[]);
    let _holder = home.start(&[], "sleep 600");
    home.wait_for_holder();
    let job: Value = home.run(&["once", "check", "x", "-o", "json"]).stdout.parse().unwrap();
    let repairs = job["jobs"][0]["details"][0]["repairs"].as_array().unwrap();
    let time = repairs.last().unwrap().as_array().unwrap().last().unwrap().as_str().unwrap();
    for option in ["--at", "--until"] {
        home.run(&["once", "mark-completed", "x", option, time, "--yes"])
            .assert(75, &["x: not changed", "Try again after that run"]);
    }
}

#[test]
fn check_fails_if_there_is_nothing_to_check() {
    let home = Home::new();
    home.run(&["once", "check", "--all"]).assert(65, &["there are no jobs", "[LK-CHECK-FAILED]"]);
    home.start_as("once", &["--keep=1d"], "true").assert(0, &[]);
    home.run(&["once", "check", "--all"]).assert(0, &[]);
    home.run(&["once", "check", "--all", "x"]).assert(0, &[]);
}

#[test]
fn check_fails_if_the_cluster_does_not_respond() {
    let (home, check) = (Home::new(), ["once", "check", "--all", "--url"]);
    let url = format!("unix:{}", home.path("absent.sock").display());
    Finished::run(home.command(&check).arg(url)).assert(69, &["[LK-UNREACHABLE]"]);
}

#[test]
fn mark_that_would_leave_the_named_time_unmarked_fails() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00"]);
    let until = "once mark-completed job --until 2036-01-08T03:00";
    paste(&site, "08 03:04", until).assert(64, &["is still due", "--at 2036-01-08T02:00:00Z"]);
    paste(&site, "08 09:00", "once mark-completed job").assert(75, &["cannot change 1 key"]);

    site.call("08 09:00", &["--force"], "").assert(0, &[]);
    assert!(paste(&site, "08 09:00", "once check job").stdout.contains("A forced run started"));
    paste(&site, "08 09:00", until).assert(0, &[]);
    assert!(paste(&site, "08 09:00", until).stdout.contains("nothing to mark"));
    assert_eq!(site.times("08 09:00"), "completed marked");
}

#[test]
fn advice_for_an_earlier_schedule_does_not_mark_the_new_time() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["05 03:00"]);
    let run = |line| paste(&site, "08 12:00", line);
    let set = ["once", "set-schedule", "job", "--schedule", "0 5 * * *", "--tz", "Europe/Berlin"];
    site.run("08 12:00", &set).assert(0, &[]);

    assert!(!run("once check job").stdout.contains("job --until"));
    run("once retry job -- CMD").assert(0, &["for 2036-01-08 05:00 CET"]);
    paste(&site, "08 12:01", &suggestion(&site, "08 12:00", "mark-completed")).assert(0, &[]);
    assert_eq!(site.check("08 12:01"), Value::Null);
}
