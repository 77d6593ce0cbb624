//! Tests `once pause` and `once resume` over several days.

use serde_json::Value;

use crate::home::Finished;
use crate::once_scheduled::Site;

/// Returns a nightly job that has run on the 7th.
fn nightly() -> Site {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00"]);
    site
}

fn once(site: &Site, time: &str, line: &str) -> Finished {
    site.run(time, &Vec::from_iter(["once"].into_iter().chain(line.split(' '))))
}

/// Calls the job for a caller that does not need its output.
fn night(site: &Site, time: &str) {
    site.call(time, &["--truncated-exit-code", "0"], "").assert(0, &[]);
}

#[test]
fn paused_nights_are_skipped_whether_or_not_the_scheduler_calls() {
    for is_called in [false, true] {
        let site = nightly();
        let paused = once(&site, "07 12:00", "pause job --until 2036-01-10T03:00 --reason freeze");
        assert!(paused.stdout.ends_with("next run: 2036-01-10 03:00 CET\n"), "{paused:?}");

        for day in ["08", "09"] {
            if is_called {
                night(&site, &format!("{day} 03:00"));
            }
            assert_eq!(site.check(&format!("{day} 12:00")), Value::Null);
        }
        assert_eq!(site.check("10 03:01"), Value::Null);
        site.succeed(&["10 03:02"]);

        assert_eq!(site.runs(), "07T02:00, 10T02:00");
        assert_eq!(site.times("10 12:00"), "completed skipped skipped completed");
        once(&site, "10 12:00", "set-schedule job --schedule @daily --tz UTC").assert(0, &[]);
        assert_eq!(site.check("10 12:00"), Value::Null);
    }
}

#[test]
fn skipped_call_says_why_and_fails_only_if_its_output_is_needed() {
    let site = nightly();
    once(&site, "07 12:00", "pause job --until 2036-01-09 --reason freeze").assert(0, &[]);
    let call = |options: &str| {
        let job = ["once", "job", "--schedule", "0 3 * * *", "--tz", "Europe/Berlin"];
        let words = job.into_iter().chain(options.split_whitespace()).chain(["--", "false"]);
        site.run("08 03:00", &Vec::from_iter(words))
    };

    let why = "until 2036-01-09 00:00 CET (freeze)";
    call("").assert(65, &[why, "[LK-NO-RESULT]"]);
    call("--no-store-output").assert(0, &["not run: the job is paused", why]);
    call("--no-store-output --replayed-exit-code 9").assert(9, &[why]);
    call("--force").assert(1, &[]);
}

#[test]
fn problems_from_before_a_pause_stay_and_can_be_repaired_during_it() {
    let site = nightly();
    site.call("08 03:00", &[], "false").assert(1, &[]);
    once(&site, "09 12:00", "pause job --until 2036-01-12").assert(0, &[]);

    assert_eq!(site.check("10 12:00"), "interrupted");
    once(&site, "10 12:00", "retry job --at 2036-01-08T03:00 -- true").assert(0, &[]);
    assert_eq!(site.check("10 12:00"), "overdue");
    once(&site, "10 12:00", "retry job -- true").assert(0, &["for 2036-01-09 03:00 CET"]);
    assert_eq!(site.check("10 12:00"), Value::Null);

    once(&site, "10 12:00", "retry job -- true").assert(65, &["nothing to repair"]);
    once(&site, "10 12:00", "retry job --at 2036-01-10T03:00 -- true").assert(0, &[]);
    once(&site, "10 12:00", "retry job --at 2036-01-10T03:00 -- true").assert(65, &[]);
    assert_eq!(site.times("11 12:00"), "completed completed completed completed skipped");
    assert_eq!(site.check("12 12:00"), "overdue");
}

#[test]
fn resume_ends_the_present_pause_and_cancels_the_planned_one() {
    let site = nightly();
    once(&site, "07 12:00", "pause job --from 2036-01-10 --until 2036-01-11").assert(0, &[]);
    let both = once(&site, "07 12:00", "pause job --until 2036-01-20").stdout;
    assert_eq!(both.matches("job: paused from").count(), 2, "{both}");

    let resumed = once(&site, "08 03:01", "resume job").stdout;
    for part in ["ended the pause", "cancelled the pause", "next run: 2036-01-09 03:00 CET"] {
        assert!(resumed.contains(part), "{resumed}");
    }
    assert!(once(&site, "08 03:01", "resume job").stdout.starts_with("job: not paused"));

    // The second site's call belongs to the time that the first site has skipped.
    night(&site, "08 03:02");
    site.succeed(&["09 03:00", "10 03:00"]);
    assert_eq!(site.runs(), "07T02:00, 09T02:00, 10T02:00");
}

#[test]
fn invalid_pause_changes_nothing() {
    let site = nightly();
    once(&site, "07 12:00", "single --keep 1d -- true").assert(0, &[]);
    let long = format!("job --until 2036-01-09 --reason {}", "x".repeat(201));
    for (line, code, message) in [
        ("job", 64, "--until"),
        ("job --until soon", 64, "expected a time"),
        ("job --until 2036-01-07", 64, "must end in the future"),
        ("job --until 2063-01-07", 64, "within 400 days"),
        ("job --from 2036-01-07 --until 2036-01-09", 64, "cannot start in the past"),
        (&long, 64, "at most 200 bytes"),
        ("single --until 2036-01-09", 64, "a schedule or an interval"),
        ("other --until 2036-01-09", 64, "once set-schedule"),
    ] {
        once(&site, "07 12:00", &format!("pause {line}")).assert(code, &[message]);
    }

    site.succeed(&["08 03:00"]);
    assert_eq!(site.runs(), "07T02:00, 08T02:00");
}

#[test]
fn new_schedule_does_not_make_up_for_a_skipped_time() {
    let site = nightly();
    once(&site, "07 12:00", "pause job --from 2036-01-08T02:00 --until 2036-01-08T04:00")
        .assert(0, &[]);

    once(&site, "08 12:00", "set-schedule job --schedule @daily --tz Europe/Berlin").assert(0, &[]);
    assert_eq!(site.check("08 12:00"), Value::Null);
}
