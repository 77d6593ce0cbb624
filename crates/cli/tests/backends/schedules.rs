//! A released `once --every` client and a `once --schedule` client on one key.

use std::path::Path;
use std::process::{Command, Output};

use jiff::{SignedDuration, Timestamp};
use lockkeeper_test_support::zookeeper::ZooKeeper;

use crate::interoperation::released;
use crate::native::LOCKKEEPER;
use crate::pauses::share_a_paused_job;
use crate::service::{Service, command};

/// Returns a daily schedule whose latest time was an hour ago.
fn schedule() -> String {
    (Timestamp::now() - SignedDuration::from_hours(1)).strftime("%M %H * * *").to_string()
}

fn once(program: &Path, url: &str, key: &str, options: &[&str], script: &str) -> Output {
    let mut once = Command::new(program);
    once.args(["once", key, "--url", url]).args((key != "retry").then_some("--input=job"));
    once.args(options).args(["--", "sh", "-c", script]);
    once.env("TZ", "UTC").output().unwrap()
}

fn check_retry_keeps_its_scheduled_time(url: &str, schedule: &str) {
    let script = "echo $LOCKKEEPER_SCHEDULED_AT; false";
    let call = |options: &[&str]| once(LOCKKEEPER.as_ref(), url, "suite/retry", options, script);
    let first = call(&["--schedule", schedule]);
    assert!(first.stdout.ends_with(b":00Z\n"), "{first:?}");
    assert_eq!(call(&["--again", "--keep=1d"]).stdout, first.stdout);
    let at = std::str::from_utf8(&first.stdout).unwrap().trim();
    let retry = || once(LOCKKEEPER.as_ref(), url, "retry", &["suite/retry", "--at", at], script);
    let run =
        |line: &str| command(LOCKKEEPER, &format!("once {line} --url {url}")).output().unwrap();
    assert_eq!(retry().stdout, first.stdout);
    assert!(String::from_utf8_lossy(&run("check --all").stdout).contains(&format!("--at {at}")));
    assert!(run(&format!("mark-completed suite/retry --at {at} --yes")).status.success());
    assert_eq!((retry().status.code(), run("check --all").status.code()), (Some(65), Some(0)));
}

fn check_interval_is_refused(program: &Path, url: &str, schedule: &str) {
    let options = ["--schedule", schedule];
    assert!(once(LOCKKEEPER.as_ref(), url, "suite/kept", &options, "true").status.success());
    let refused = once(program, url, "suite/kept", &["--every", "1d"], "true");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("LK-OTHER-SCHEDULE"), "{refused:?}");
}

/// On a backend, each client applies the rules of its own release.
fn share_a_key(url: &str) {
    let schedule = schedule();
    check_retry_keeps_its_scheduled_time(url, &schedule);
    check_interval_is_refused(LOCKKEEPER.as_ref(), url, &schedule);
    let old = (released(), ["--every", "1d"]);
    let new = (LOCKKEEPER.into(), ["--schedule", &schedule]);
    for (key, first, second) in [("suite/a", &old, &new), ("suite/b", &new, &old)] {
        let call = |(program, options): &(std::path::PathBuf, [&str; 2]), more: &[&str], script| {
            // The calls are late for their scheduled time.
            let late: &[_] = if options[0] == "--every" { &[] } else { &["--start-delay=23h"] };
            let output = once(program, url, key, &[options, late, more].concat(), script);
            (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
        };
        assert_eq!(call(first, &[], "echo 1; false"), (1, "1\n".into()), "{key}");
        assert_eq!(call(second, &[], "echo 2"), (65, String::new()), "{key}");
        assert_eq!(call(second, &["--again"], "echo 3"), (0, "3\n".into()), "{key}");
        assert_eq!(call(&new, &["--force"], "echo 4"), (0, "4\n".into()), "{key}");
        for client in [first, second, first] {
            assert_eq!(call(client, &[], "echo 5"), (0, "3\n".into()), "{key}");
        }
    }
}

#[test]
fn released_interval_client_cannot_remove_a_schedule_on_lockkeeper() {
    let service = crate::native::Lockkeeper::start();
    let url = service.url("holder", &service.servers().ports);
    check_retry_keeps_its_scheduled_time(&url, &schedule());
    check_interval_is_refused(&released(), &url, &schedule());
}

#[test]
fn released_interval_client_shares_a_scheduled_key_on_etcd() {
    let service = crate::etcd::Etcd::start();
    let [url, other] = ["holder", "waiter"].map(|it| service.url(it, &service.servers().ports));
    share_a_key(&url);
    share_a_paused_job((LOCKKEEPER.as_ref(), &other), (&released(), &url));
}

#[test]
fn released_interval_client_shares_a_scheduled_key_on_zookeeper() {
    let server = ZooKeeper::start("", "-Dzookeeper.extendedTypesEnabled=true");
    share_a_key(&server.url());
    share_a_paused_job((LOCKKEEPER.as_ref(), &server.url()), (&released(), &server.url()));
}
