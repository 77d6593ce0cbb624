//! Tests that `once mark-completed` and `once forget --completed` do what they say, or fail.

use serde_json::Value;

use crate::home::{Finished, Home};
use crate::once_scheduled::Site;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run(home: &Home, line: &str) -> Finished {
    Finished::run(home.command(&words(line)).env("LOCKKEEPER_URL", "embedded:"))
}

fn replay(home: &Home, key: &str) -> String {
    run(home, &format!("once {key} --keep 1d --input x --truncated-exit-code 0 -- true")).stdout
}

#[test]
fn faketime_future_times_are_not_marked() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00"]);

    for option in ["--at", "--until"] {
        let line = format!("once mark-completed job {option} 2036-01-09T03:00 --yes");
        site.run("07 09:00", &words(&line)).assert(64, &["future"]);
    }

    site.succeed(&["08 03:00", "09 03:00"]);
    assert_eq!(site.runs(), "07T02:00, 08T02:00, 09T02:00");
}

#[test]
fn faketime_result_is_refused_for_a_time_that_cannot_store_it() {
    let site = Site::new("0 3 * * *");
    site.succeed(&["07 03:00", "09 03:00"]);
    let mark = |options: &str| {
        site.run("10 09:00", &words(&format!("once mark-completed job --yes --at {options}")))
    };

    mark("2036-01-08T03:00 --result 1").assert(64, &["omit --result"]);
    mark("2036-01-07T03:00 --result 1").assert(64, &["omit --result"]);
    mark("2036-01-09T03:00 --result 1").assert(75, &[]);
    mark("2036-01-08T03:00").assert(0, &[]);
    mark("2036-01-10T03:00 --result 1").assert(0, &[]);
    mark("2036-01-10T03:00 --result 2").assert(0, &[]);

    assert_eq!(site.call("10 09:00", &["--replayed-exit-code=0"], "").stdout, "2");
    assert_eq!(site.check("10 09:00"), Value::Null);
}

#[test]
fn marked_result_is_replaced_but_a_real_one_needs_its_token() {
    let home = Home::new();
    run(&home, "once marked --keep 1d --input x -- false").assert(1, &[]);
    run(&home, "once real --keep 1d --input x -- printf real").assert(0, &[]);

    for result in ["first", "second", "second", ""] {
        run(&home, &format!("once mark-completed marked --result={result} --yes")).assert(0, &[]);
        run(&home, "once mark-completed marked --yes").assert(0, &[]);
        assert_eq!(replay(&home, "marked"), result);
    }

    let refused = run(&home, "once mark-completed real --result new --yes");
    refused.assert(75, &[]);
    assert!(refused.stdout.contains("--if-token"), "{refused:?}");
    run(&home, "once mark-completed real --result new --if-token 1 --yes").assert(75, &[]);
    assert_eq!(replay(&home, "real"), "real");

    let shown: Value = run(&home, "once show real -o json").stdout.parse().unwrap();
    let token = &shown["attempts"][0];
    run(&home, &format!("once mark-completed real --result new --if-token {token} --yes"))
        .assert(0, &[]);
    assert_eq!(replay(&home, "real"), "new");
}

#[test]
fn key_list_gives_each_key_its_result() {
    let home = Home::new();
    for key in ["a", "b"] {
        run(&home, &format!("once {key} --keep 1d --input x -- false")).assert(1, &[]);
    }
    let mark = |list: &str| {
        let path = home.path("list");
        std::fs::write(&path, list).unwrap();
        run(&home, &format!("once mark-completed --keys-from {} --result 0 -y", path.display()))
    };

    mark("a,result=1\r\na,result=2\r\n").assert(64, &["different results"]);
    mark("a,\"result=[1,2]\"\r\nb\r\n").assert(0, &[]);

    assert_eq!([replay(&home, "a"), replay(&home, "b")], ["[1,2]", "0"]);
}
