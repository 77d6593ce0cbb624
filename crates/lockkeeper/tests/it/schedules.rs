//! Calendar schedules on every backend that has run-once jobs. Calls claim to have started days
//! ago, which is equivalent to having waited that long.

use std::fmt::Debug;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use lockkeeper::views::{OnceState, Output};
use lockkeeper::{Begun, Client, Error, RefusedCode, Schedule};
use lockkeeper_test_support::etcd::Etcd;
use lockkeeper_test_support::zookeeper::ZooKeeper;
use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::real_servers::Node;

fn code<T: Debug>(result: Result<T, Error>) -> RefusedCode {
    match result {
        Err(Error::Refused(refused)) => refused.code,
        other => panic!("{other:?}"),
    }
}

async fn check_schedules(url: &str) {
    let clients: Vec<_> = join_all((0..8).map(async |_| Client::connect(url).await.unwrap())).await;
    let daily = Schedule::in_zone("@daily", "UTC").unwrap();
    let midnight = daily.time_of(SystemTime::now()).unwrap();
    let ago = |days: u64| midnight - Duration::from_secs(days * 86_400);
    let call =
        |client: &Client, days| client.once("job").schedule(daily.clone()).started_at(ago(days));
    let client = &clients[0];
    for days in (2..25).rev() {
        let calls = clients.iter().map(async |client| match call(client, days).begin().await {
            Ok(Begun::Now(attempt)) => {
                assert_eq!(attempt.scheduled_at(), daily.time_of(ago(days)).ok());
                attempt.done(&days).await.map(|()| 1).unwrap()
            }
            Ok(Begun::<u64>::Done(result)) if result == days => 0,
            other => panic!("{other:?}"),
        });
        assert_eq!(join_all(calls).await.iter().sum::<u32>(), 1);
    }
    assert_eq!(code(call(client, 3).begin::<u64>().await), RefusedCode::Superseded);
    let other = |text| call(client, 2).schedule(Schedule::in_zone(text, "Etc/UTC").unwrap());
    assert_eq!(code(other("@hourly").begin::<u64>().await), RefusedCode::OtherSchedule);
    assert!(matches!(other("0 0 * * *").begin().await, Ok(Begun::Done(2))));

    let Ok(Begun::Now(attempt)) = call(client, 1).begin::<u64>().await else { panic!() };
    attempt.failed(3, Output::default()).await.unwrap();
    let Ok(Begun::Now(extra)) = call(client, 1).force().begin::<u64>().await else { panic!() };
    let key = client.admin().get_once("job").await.unwrap().unwrap();
    assert_eq!((key.state, key.history[19].state), (OnceState::Interrupted, OnceState::Running));
    extra.done(&0).await.unwrap();
    assert!(matches!(call(client, 1).begin::<u64>().await, Ok(Begun::Interrupted { .. })));
    let Ok(Begun::Now(attempt)) = call(client, 0).begin::<u64>().await else { panic!() };
    assert_eq!(attempt.interrupted().len(), 1);
    attempt.done(&0).await.unwrap();

    let key = client.admin().get_once("job").await.unwrap().unwrap();
    let runs: Vec<_> = key.history.iter().map(|run| (run.is_forced, run.failed)).collect();
    assert_eq!(runs[16..], [(false, None), (false, Some(3)), (true, None), (false, None)]);
    let listed = client.admin().list_onces("", None, true, 0).await.unwrap().items;
    // A list has no history.
    let mut schedule = key.schedule.unwrap();
    schedule.history_start_stamp_ms = None;
    assert_eq!((&listed[0].schedule, listed[0].every), (&Some(schedule), None));

    // A call that has lost its schedule or interval would replay the last run forever.
    let hourly = client.once("hourly").every(Duration::from_hours(1));
    let Ok(Begun::Now(attempt)) = hourly.begin::<u64>().await else { panic!() };
    attempt.done(&0).await.unwrap();
    for name in ["job", "hourly"] {
        let call = || client.once(name).keep(Duration::MAX);
        for call in [call(), call().repeat_interrupted()] {
            assert_eq!(code(call.begin::<u64>().await), RefusedCode::OtherSchedule, "{name}");
        }
    }

    let Ok(Begun::Now(extra)) = client.once("new").force().begin::<u64>().await else { panic!() };
    extra.done(&0).await.unwrap();
    assert_eq!(client.admin().get_once("new").await.unwrap(), None);

    // Both kinds of retry keep the scheduled time, although they name no schedule.
    let retry = || client.once("retried");
    drop(retry().schedule(daily.clone()).started_at(ago(3)).begin::<u64>().await.unwrap());
    let begun = retry().repeat_interrupted().begin::<u64>().await;
    let Ok(Begun::Now(attempt)) = begun else { panic!() };
    assert_eq!(attempt.scheduled_at(), daily.time_of(ago(3)).ok());
    drop(attempt);
    let Ok(Begun::Interrupted { attempt, .. }) = retry().begin::<u64>().await else { panic!() };
    assert_eq!(attempt.again().await.unwrap().scheduled_at(), daily.time_of(ago(3)).ok());
    check_late_calls(client, &daily, ago(3)).await;
}

/// An evening call can only take over its own day's run. `retried` was interrupted at `midnight`.
async fn check_late_calls(client: &Client, daily: &Schedule, midnight: SystemTime) {
    let call = |name: &str, hours| {
        let request = client.once(name).schedule(daily.clone()).repeat_interrupted();
        request.started_at(midnight + Duration::from_hours(hours)).begin::<u64>()
    };
    assert_eq!(code(call("new", 20).await), RefusedCode::LateCall);
    assert_eq!(code(call("retried", 44).await), RefusedCode::LateCall);
    assert!(matches!(call("retried", 20).await, Ok(Begun::Now(_))));
}

#[tokio::test]
async fn each_scheduled_time_runs_once_on_lockkeeper() {
    check_schedules(&Node::start().await.url()).await;
}

#[tokio::test]
async fn each_scheduled_time_runs_once_on_etcd() {
    check_schedules(&Etcd::start().url()).await;
}

#[tokio::test]
async fn each_scheduled_time_runs_once_on_zookeeper() {
    check_schedules(&ZooKeeper::start("", "").url()).await;
}

/// The fields of the warnings about keys that start with `vector/`.
static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct WarningRecorder;

impl Subscriber for WarningRecorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN && metadata.target().starts_with("lockkeeper::once")
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Vec::new();
        event.record(&mut |_: &Field, value: &dyn Debug| fields.push(format!("{value:?}")));
        WARNINGS.lock().extend(Some(fields.join(" ")).filter(|text| text.contains("vector/")));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

/// The Java client has its own implementation, and is tested with the same file.
#[tokio::test]
async fn warnings_and_refusals_match_the_shared_test_vectors() {
    tracing::subscriber::set_global_default(WarningRecorder).unwrap();
    let node = Node::start().await;
    let client = Client::connect(&node.url()).await.unwrap();
    let time = |text: &str| SystemTime::try_from(text.parse::<jiff::Timestamp>().unwrap()).unwrap();
    let lines = include_str!("../../../types/testdata/schedule-calls.txt").lines();
    for (index, line) in lines.filter(|line| !line.starts_with('#')).enumerate() {
        let columns: Vec<_> = line.split('|').collect();
        let [expression, zone, delay, start, at, on_run, on_replay] = columns[..] else {
            panic!("expected seven columns: {line}");
        };
        let expect = |part: &str| match &std::mem::take(&mut *WARNINGS.lock())[..] {
            [] => assert_eq!(part, "-", "{line}"),
            [text] => assert!(part != "-" && text.contains(part), "{line}: {text}"),
            texts => panic!("{line}: {texts:?}"),
        };
        let delay = Duration::from_secs(delay.parse().unwrap());
        let schedule = Schedule::in_zone(expression, zone).unwrap().with_start_delay(delay);
        let call = |key, start| {
            let request = client.once(format!("vector/{index}/{key}"));
            request.schedule(schedule.clone()).started_at(time(start))
        };
        let run = async |request: lockkeeper::OnceRequest| {
            let Ok(Begun::Now(attempt)) = request.begin::<u8>().await else { panic!("{line}") };
            assert_eq!(attempt.scheduled_at(), Some(time(at)), "{line}");
            attempt.done(&1).await.unwrap();
        };
        run(call("forced", start).force()).await;
        run(call("replay", start).change_schedule()).await;
        expect("-");

        if on_run == "refused" {
            for key in ["run", "replay"] {
                let error = call(key, start).repeat_interrupted().begin::<u8>().await.unwrap_err();
                assert_eq!(error.code(), "LK-LATE-CALL", "{line}");
                assert!(error.to_string().contains(on_replay), "{line}: {error}");
            }
            let record = client.admin().get_once(&format!("vector/{index}/run")).await;
            assert_eq!(record.unwrap(), None, "{line}");

            drop(call("takeover", at).begin::<u8>().await.unwrap());
            run(call("takeover", start).repeat_interrupted()).await;
            WARNINGS.lock().clear();
            continue;
        }

        run(call("run", start)).await;
        expect(on_run);
        for part in [on_replay, "-"] {
            assert!(matches!(call("replay", start).begin().await, Ok(Begun::Done(1))), "{line}");
            expect(part);
        }
    }
}
