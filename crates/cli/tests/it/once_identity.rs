//! Tests that a call of `once` says what identifies its job.

use crate::home::{Finished, Home, LOCKKEEPER};

/// The ways to say when a job may run again. The schedule's start delay makes any call punctual.
const LIFETIMES: [&str; 3] = ["--keep 1d", "--every 1d", "--schedule @yearly --start-delay 366d"];

fn once(home: &Home, line: &str) -> Finished {
    Finished::run(home.shell().args(["-c", &format!("{LOCKKEEPER} --local once {line}")]))
}

#[test]
fn call_without_a_lifetime_is_refused_before_it_connects() {
    let home = Home::new();
    for options in ["", "-q", "--again", "--input a", "--replayed-exit-code 0"] {
        let refused = once(&home, &format!("job {options} -- touch ran"));
        refused.assert(64, &["add --schedule, --every or --keep", "[LK-USAGE]"]);
    }
    assert!(!home.path("ran").exists() && home.node_directory().is_none());

    once(&home, "job --force -- touch ran").assert(0, &[]);
    assert!(home.path("ran").exists());
}

#[test]
fn run_is_replayed_only_for_the_same_work() {
    let home = Home::new();
    let cases = [
        ("-- echo v1", "-- echo v1", true),
        ("-- echo v1", "-q --wait 1m -- echo v1", true),
        ("-- echo v1", "-- echo v2", false),
        ("-- echo v1 ''", "-- echo 'v1 '", false),
        ("-- echo v1", "--again -- echo v2", true),
        ("-- echo v1", "--input 'echo v1' -- echo v2", true),
        ("--input a -- echo v1", "--input a -- echo v2", true),
        ("--input a -- echo v1", "--input b -- echo v1", false),
        ("--input a -- echo v1", "--input b --again -- echo v1", false),
        ("--again -- echo v1", "-- echo v2", true),
    ];
    for (index, (first, second, is_replayed)) in cases.into_iter().enumerate() {
        for (kind, lifetime) in LIFETIMES.into_iter().enumerate() {
            let call = |rest| once(&home, &format!("{index}/{kind} {lifetime} {rest}"));
            let ran = call(first);
            assert_eq!((ran.code, ran.stdout.trim()), (Some(0), "v1"), "{ran:?}");

            let repeated = call(second);
            if is_replayed {
                assert_eq!((repeated.code, repeated.stdout), (Some(0), ran.stdout), "{second}");
            } else {
                repeated.assert(65, &["different input", "--input", "[LK-OTHER-INPUT]"]);
                assert_eq!(repeated.stdout, "");
            }
        }
    }
}

#[test]
fn failed_run_is_repaired_with_another_command() {
    let home = Home::new();
    for (kind, lifetime) in LIFETIMES.into_iter().enumerate() {
        for way in ["retry", "again"] {
            let key = format!("{way}/{kind}");
            let usual = format!("{key} {lifetime} -- false");
            once(&home, &usual).assert(1, &[]);
            once(&home, &format!("{key} {lifetime} -- echo fixed")).assert(65, &["`once retry`"]);

            let repair = match way {
                "retry" => format!("retry {key}"),
                _ => format!("{key} {lifetime} --again"),
            };
            for line in [format!("{repair} -- echo fixed"), usual] {
                let call = once(&home, &line);
                assert_eq!((call.code, &*call.stdout), (Some(0), "fixed\n"), "{line}");
            }
        }
    }
}

#[test]
fn interval_cannot_replace_a_schedule_until_the_record_is_forgotten() {
    let home = Home::new();
    once(&home, &format!("job {} -- true", LIFETIMES[2])).assert(0, &[]);
    once(&home, "job --every 1d -- touch ran")
        .assert(65, &["--schedule", "once forget", "[LK-OTHER-SCHEDULE]"]);
    assert!(!home.path("ran").exists());

    once(&home, "forget job --yes").assert(0, &[]);
    once(&home, "job --every 1d -- touch ran").assert(0, &[]);
    assert!(home.path("ran").exists());
}
