//! A paused job that release 0.5.0 also calls. Each client has a fake clock.

use std::path::Path;
use std::process::{Command, Output};

const KEY: &str = "suite/paused";

/// Runs a command at a time in June 2030, such as `01 03:00`. `JOB` stands for a call of the job.
fn run_at(time: &str, program: &Path, url: &str, line: &str) -> Output {
    let call = format!("once {KEY} --schedule @daily --input a --replayed-exit-code 0");
    let mut command = Command::new("faketime");
    command.args(["-m", "-f", &format!("@2030-06-{time}:00")]).arg(program);
    command.args(line.replace("JOB", &call).split(' '));
    command.envs([("LOCKKEEPER_URL", url), ("TZ", "UTC"), ("DONT_FAKE_MONOTONIC", "1")]);
    command.output().unwrap()
}

#[track_caller]
fn expect(output: &Output, code: i32) -> String {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// `current_url` and `released_url` may have different accounts.
pub(crate) fn share_a_paused_job(
    (current, current_url): (&Path, &str),
    (released, released_url): (&Path, &str),
) {
    let new = |time, line: &str| run_at(time, current, current_url, line);
    let old = |time, line: &str| run_at(time, released, released_url, line);
    let check = format!("once check {KEY}");

    // The pause arrives while the released client runs the job.
    let pause = format!("once pause {KEY} --until 2030-06-05T12:00:00Z");
    let nested = format!("JOB -- {} {pause} --url {current_url}", current.display());
    expect(&old("01 00:00", &nested), 0);
    expect(&new("01 00:05", &check), 0);
    let listing = expect(&old("01 00:05", "once ls --all"), 0);
    assert!(listing.contains(KEY) && !listing.contains("pauses"), "{listing}");

    // It cannot see the pause, and notes 2 and 3 June as missed.
    expect(&new("02 00:00", "JOB --no-store-output -- false"), 0);
    assert!(expect(&old("04 00:00", "JOB -- echo ignored"), 0).contains("ignored"));
    expect(&old("04 00:05", &check), 65);
    let report = expect(&new("04 00:05", &check), 65);
    assert!(report.contains("PAUSE IGNORED") && !report.contains("UNREPAIRED"), "{report}");
    expect(&new("04 00:10", &pause), 0);
    expect(&new("04 00:15", &check), 0);

    expect(&old("06 00:00", "JOB -- true"), 0);
    expect(&new("06 00:05", &check), 0);
    expect(&new("07 00:00", "JOB -- true"), 0);
    expect(&new("07 00:05", &check), 0);
    expect(&new("07 00:10", &format!("once forget {KEY} --yes")), 0);
}
