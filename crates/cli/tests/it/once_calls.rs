//! Tests the checks of scheduled calls, with schedules that are derived from the real clock.

use jiff::{SignedDuration, Timestamp};

use crate::home::{Finished, Home, LOCKKEEPER};

/// Returns a daily schedule in UTC, and its latest time, which was `hours` ago.
fn daily(hours: i64) -> (String, String) {
    let at = Timestamp::now() - SignedDuration::from_hours(hours);
    (at.strftime("%M %H * * *").to_string(), at.strftime("%Y-%m-%dT%H:%M:00Z").to_string())
}

fn run_with_cron_tz(home: &Home, value: &str, arguments: &[&str]) -> Finished {
    let variables = [("TZ", "UTC"), ("CRON_TZ", value), ("LOCKKEEPER_URL", "embedded:")];
    Finished::run(home.command(arguments).envs(variables))
}

#[test]
fn conflicting_cron_tz_warns_at_a_scheduled_time_and_fails_otherwise() {
    let home = Home::new();
    for (value, conflicts) in [("Asia/Tokyo", true), ("Berlin", true), ("Etc/UTC", false)] {
        // A scheduler in another zone would start the job hours late.
        for (hours, option, is_on_time) in [
            (0, "-q", true),
            (0, "--force", true),
            (1, "--start-delay=2h", true),
            (9, "-q", false),
            (9, "--tz=UTC", false),
        ] {
            let ((schedule, at), key) = (daily(hours), format!("{value}/{hours}{option}"));
            let job = ["once", &key, "--schedule", &schedule, option];
            let line = [&job[..], &["--", "printenv", "LOCKKEEPER_SCHEDULED_AT"]].concat();
            let call = run_with_cron_tz(&home, value, &line);
            let conflicts = conflicts && option != "--tz=UTC";
            let expected = if conflicts && !is_on_time { (Some(64), "") } else { (Some(0), &*at) };
            assert_eq!((call.code, call.stdout.trim()), expected, "{key}: {call:?}");
            let reports = call.stderr.matches("CRON_TZ is").count();
            assert_eq!(reports, usize::from(conflicts), "{key}: {call:?}");
        }
    }
}

#[test]
fn conflicting_tz_warns_at_a_scheduled_time_and_fails_otherwise() {
    let (home, zone) = (Home::new(), "Pacific/Marquesas");
    for (hours, option, code) in [(0, "-q", 0), (15, "-q", 64), (9, "--tz=Pacific/Marquesas", 0)] {
        let at = (Timestamp::now() - SignedDuration::from_hours(hours)).in_tz(zone).unwrap();
        let (schedule, key) = (at.strftime("%M %H * * *").to_string(), format!("{hours}/{code}"));
        let line = ["once", &key, "--local", "--schedule", &schedule, option, "--", "true"];
        let call = Finished::run(home.command(&line).env("TZ", zone));
        call.assert(code, &[]);
        assert_eq!(call.stderr.contains("TZ selects the zone"), option == "-q", "{call:?}");
    }
}

#[test]
fn conflicting_cron_tz_prevents_storing_a_schedule() {
    let line = ["once", "set-schedule", "job", "--schedule", &daily(0).0];
    run_with_cron_tz(&Home::new(), "Asia/Tokyo", &line).assert(64, &["CRON_TZ", "--tz"]);
}

#[test]
fn only_an_unchanged_schedule_can_be_stored_while_the_job_runs() {
    let (home, (same, _), (other, _)) = (Home::new(), daily(0), daily(5));
    let mut script = String::new();
    for (schedule, options) in [
        (&same, "--tz UTC --start-delay 1h"),
        (&same, "--tz UTC --start-delay 1h --wait 0s"),
        (&same, "--tz Atlantic/Reykjavik --start-delay 60m --wait 1h"),
        (&same, "--tz UTC --wait 0s"),
        (&same, "--tz UTC --start-delay 2h --wait 0s"),
        (&same, "--tz Asia/Tokyo --start-delay 1h --wait 0s"),
        (&other, "--tz UTC --start-delay 1h --wait 0s"),
    ] {
        let set = format!("{LOCKKEEPER} once set-schedule job -q --local --schedule '{schedule}'");
        script.extend([&set, " ", options, "; printf '%s ' $?\n"]);
    }
    let job = ["once", "job", "--local", "--schedule", &same, "--tz=UTC", "--start-delay=1h"];
    let call = Finished::run(home.command(&job).args(["--", "sh", "-c", &script]));
    assert_eq!(call.stdout, "0 0 0 75 75 75 75 ", "{call:?}");
}
