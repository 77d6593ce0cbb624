//! Conformance tests of run-once jobs across languages and releases.

use std::path::Path;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use jiff::{SignedDuration, Timestamp};
use lockkeeper::Schedule;
use lockkeeper_test_support::cluster::Cluster;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::agent::{Call, Language, TIMEOUT, languages};
use super::{LONG_TTL, Subject, finish, start};
use crate::servers::{LOCKKEEPER, run};

/// Returns the values of the encoding's test vectors.
fn vectors() -> Vec<Value> {
    let lines = include_str!("../../../../types/testdata/once-inputs.jsonl").lines();
    let parse = |text: &str| serde_json::from_str::<Value>(text).expect("invalid vector");
    lines.map(|line| parse(parse(line)["json"].as_str().expect("invalid vector"))).collect()
}

/// Returns whether a client's language has a value. JavaScript has no large integers, and writes a
/// float without a fraction as an integer.
fn can_express(subject: &Subject, value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().all(|item| can_express(subject, item)),
        Value::Object(fields) => fields.values().all(|field| can_express(subject, field)),
        Value::Number(number) if subject.agent.language == Language::TypeScript => {
            let size = number.as_f64().expect("a finite number").abs();
            if number.is_f64() { size.fract() > 0.0 || size >= 1e21 } else { size < 9e15 }
        }
        _ => true,
    }
}

/// Returns the indexes of the clients that read a writer's records. CI uses only the next two.
fn readers(writer: usize) -> impl Iterator<Item = usize> {
    let all = languages().len();
    let count = if std::env::var_os("CONFORMANCE_ALL_PAIRS").is_some() { all } else { 2 };
    (1..=count).map(move |distance| (writer + distance) % all)
}

async fn connect_all(subjects: &[Subject]) -> Vec<Call> {
    join_all(subjects.iter().map(|subject| subject.connect(LONG_TTL))).await
}

/// Runs a job that must not have run before, and stores `result`.
async fn store(client: &Call, job: Value, result: &Value) {
    let mut once = client.then("once", job);
    once.expect("work").await;
    once.then("answer", json!({ "value": result }));
    once.expect("result").await;
}

/// Requests a completed job, and checks its result. Comparing the text distinguishes 0.0 and -0.0.
async fn replay(client: &Call, job: Value, result: &Value) {
    let mut once = client.then("once", job);
    assert_eq!(once.expect("result").await.value.to_string(), result.to_string(), "{once:?}");
}

/// Replays the record of one vector, and checks that a different input is rejected.
async fn check_record(client: &Call, key: &str, value: &Value) {
    replay(client, json!({ "key": key, "input": value }), value).await;
    let other = json!({ "key": key, "input": [value] });
    client.then("once", other).expect_error("LK-OTHER-INPUT").await;
}

pub(crate) async fn inputs_and_results_match_across_languages() {
    let subjects = start("encoding").await;
    let (clients, vectors) = (connect_all(&subjects).await, vectors());
    for (writer, subject) in subjects.iter().enumerate() {
        let own = vectors.iter().filter(|value| can_express(subject, value));
        join_all(own.enumerate().map(async |(index, value)| {
            let key = format!("{}/{index}", subject.lock);
            store(&clients[writer], json!({ "key": key, "input": value }), value).await;
            for reader in readers(writer).filter(|it| can_express(&subjects[*it], value)) {
                check_record(&clients[reader], &key, value).await;
            }
        }))
        .await;
    }
    finish(&subjects).await;
}

pub(crate) async fn records_of_the_released_client_match() {
    let subjects = start("released").await;
    for release in ["51a58a4", "d56ea9f", "9ad02a4", "24d416c", "a791733"] {
        replay_release(&subjects, release).await;
    }
    finish(&subjects).await;
}

/// `compat/released/add-once.sh` created the data directory with the released client and server.
async fn replay_release(subjects: &[Subject], release: &str) {
    let mut server = Cluster::new(LOCKKEEPER);
    let directory = server.data_dir(1).display().to_string();
    std::fs::create_dir(&directory).expect("failed to create the directory");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let archive = format!("{}/compat/released/{release}/once.tar.gz", root.display());
    run("tar", &["-C", &directory, "--strip-components=1", "-xzf", &archive])
        .expect("failed to unpack the records");
    server.start(1, &[]);
    let url = server.url();
    join_all(subjects.iter().map(async |subject| {
        let mut client = subject.agent.connect_to(&url, LONG_TTL);
        client.expect("ok").await;
        for (index, value) in
            vectors().iter().enumerate().filter(|(_, it)| can_express(subject, it))
        {
            check_record(&client, &format!("vector/{index}"), value).await;
        }
        let order =
            json!({ "id": 7, "rate": f64::from(0.1_f32), "note": null, "tags": ["a", "b"] });
        check_record(&client, "struct", &order).await;
        client.then("close", json!({})).expect("ok").await;
    }))
    .await;
}

pub(crate) async fn interrupted_runs_are_resolved_in_another_language() {
    let subjects = start("interrupted").await;
    let clients = connect_all(&subjects).await;
    for (index, first) in clients.iter().enumerate() {
        let second = &clients[(index + 1) % clients.len()];
        let ways = [("fail", true), ("fail", false), ("cancel", false), ("absorb", false)];
        for (way, had_effect) in ways {
            let key = format!("job/{index}/{way}/{had_effect}");
            let mut job = json!({ "key": key });
            if way == "absorb" {
                job["absorb"] = true.into();
            }
            let mut failed = first.then("once", job);
            let token = failed.expect("work").await.token;
            if way == "fail" {
                failed.then("answer", json!({ "fail": true }));
                failed.expect_error("FAILED").await;
            } else if way == "cancel" {
                failed.cancel();
                failed.expect("cancelled").await;
            } else {
                failed.cancel();
                let end = failed.expect_one_of(&["cancelled", "error"]).await;
                assert!(end.event == "cancelled" || end.code == "LK-ONCE-INTERRUPTED", "{end:?}");
            }
            second.then("once", json!({ "key": key })).expect_error("LK-ONCE-INTERRUPTED").await;

            let mut once = second.then("once", json!({ "key": key, "resolve": true }));
            let resolve = once.expect("resolve").await;
            assert!(resolve.attempts == [token] && resolve.token > token, "{once:?}: {resolve:?}");
            if !had_effect {
                once.then("answer", json!({}));
                once.expect("work").await;
            }
            once.then("answer", json!({ "value": "receipt" }));
            assert_eq!(once.expect("result").await.value, "receipt");
            replay(first, json!({ "key": key }), &json!("receipt")).await;
        }
    }
    finish(&subjects).await;
}

pub(crate) async fn scheduled_job_runs_once_across_languages() {
    const ZONE: &str = "Asia/Kathmandu";
    let subjects = start("schedule").await;
    let clients = connect_all(&subjects).await;
    // The job is due every day, three hours before the current time.
    let due = Timestamp::now() - SignedDuration::from_hours(3);
    let due = due.in_tz(ZONE).expect("the time zone database is missing");
    let (minute, hour) = (due.minute(), due.hour());
    for (index, first) in clients.iter().enumerate() {
        let key = format!("nightly/{index}");
        let job = |schedule: String| json!({ "key": key, "schedule": schedule, "zone": ZONE });
        store(first, job(format!("{minute} {hour} * * *")), &json!(index)).await;
        for client in readers(index).map(|reader| &clients[reader]) {
            replay(client, job(format!("{minute} {hour} * * *")), &json!(index)).await;
            replay(client, job(format!("{minute} {hour} * * sun-sat")), &json!(index)).await;
            let other = job(format!("{minute} {} * * *", (hour + 23) % 24));
            for other in [other, json!({ "key": key, "every_ms": 3_600_000 })] {
                client.then("once", other).expect_error("LK-OTHER-SCHEDULE").await;
            }
        }

        // This schedule is next due in two hours. Its refusal leaves the key free for another one.
        let key = format!("late/{index}");
        let daily = |hour: i8| format!("{minute} {hour} * * *");
        let job = |hour| json!({ "key": key, "schedule": daily(hour), "zone": ZONE });
        first.then("once", job((hour + 5) % 24)).expect_error("LK-LATE-CALL").await;
        store(first, job(hour), &json!(index)).await;
    }

    join_all(subjects.iter().zip(&clients).map(|(subject, client)| check_pauses(subject, client)))
        .await;
    finish(&subjects).await;
}

/// Checks that a paused schedule and a paused interval run nothing, and keep no lock.
async fn check_pauses(subject: &Subject, client: &Call) {
    const MINUTELY: &str = "* * * * *";
    let admin = subject.rival.admin();
    let until = SystemTime::now() + Duration::from_hours(1);

    let key = format!("{}/paused-schedule", subject.lock);
    let schedule = Schedule::in_zone(MINUTELY, "UTC").expect("invalid schedule");
    let request = subject.rival.once(&key).keep(Duration::from_hours(1)).schedule(schedule);
    request.set_schedule().await.expect("failed to register the job");
    admin.pause(&key, None, until, "freeze").await.expect("failed to pause the schedule");
    let job = json!({ "key": key, "schedule": MINUTELY, "zone": "UTC" });
    client.then("once", job).expect_error("LK-PAUSED").await;
    let guard = subject.rival.lock(&key).wait_at_most(TIMEOUT).acquire().await;
    drop(guard.expect("the paused call has kept its lock"));

    let key = format!("{}/paused-interval", subject.lock);
    let job = json!({ "key": key, "every_ms": 1_000 });
    store(client, job.clone(), &json!("before")).await;
    admin.pause(&key, None, until, "").await.expect("failed to pause the interval");
    // The job replays until its interval has passed.
    let limit = Instant::now() + TIMEOUT;
    loop {
        let mut once = client.then("once", job.clone());
        let end = once.expect_one_of(&["result", "error"]).await;
        if end.code == "LK-PAUSED" {
            break;
        }
        assert!(end.value == "before" && Instant::now() < limit, "{once:?}: {end:?}");
        sleep(Duration::from_millis(100)).await;
    }

    admin.resume(&key).await.expect("failed to resume the interval");
    store(client, job, &json!("after")).await;
}
