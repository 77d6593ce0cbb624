//! Uses the library API that this release added to d56ea9f. The earlier programs cover the rest.
//! It must compile unchanged and pass against every later version. Usage: program ADMIN_SOCKET_URL

use std::time::{Duration, SystemTime};

use lockkeeper::views::{OnceState, Output};
use lockkeeper::{Begun, Client, Dialect, Error, LockAnyRequest, QueueView, RefusedCode, Schedule};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const TTL: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let url = std::env::args().nth(1).ok_or("usage: program ADMIN_SOCKET_URL")?;
    let builder = Client::builder().url(url).ttl(TTL).heartbeat_interval(Duration::from_secs(1));
    let client = builder.connect().await?;
    cluster(&client).await?;
    lock_sets(&client).await?;
    schedules(&client).await?;
    resolutions(&client).await?;
    client.flush().await;
    assert!(client.close_or_expire(TTL).await);
    println!("released program: ok");
    Ok(())
}

async fn cluster(client: &Client) -> Outcome {
    let admin = client.admin();
    while admin.cluster().await?.feature_level < 2 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    admin.set_once_limit(2 << 30).await?;
    let info = admin.cluster().await?;
    assert_eq!(info.once_store.ok_or("no run-once store")?.bytes_max, 2_u64 << 30);
    assert!(info.consul_store.is_none_or(|store| !store.is_full));
    assert_eq!(info.expired_certificate, None::<String>);
    assert_eq!(admin.http_post_repeatable("/api/v1/unlock", b"{}").await?.status, 400);
    Ok(())
}

async fn lock_sets(client: &Client) -> Outcome {
    let all = client.lock_all(["a", "b"]).on_wait(|_: &QueueView| {}).on_notice(|_| {});
    let guards = all.acquire().await?;
    let any: LockAnyRequest = client.lock_any(["a", "b", "c"]).purpose("deploy").wait_at_most(TTL);
    let guard = any.on_wait(|_: &QueueView| {}).on_notice(|_| {}).acquire().await?;
    assert_eq!((guards.len(), guard.name()), (2, "c"));
    Ok(())
}

async fn schedules(client: &Client) -> Outcome {
    let cron = Schedule::in_zone("0 3 * * *", "UTC")?.with_start_delay(HOUR);
    let daily = cron.in_dialect(Dialect::Kubernetes).ok_or("invalid in Kubernetes")?;
    assert_eq!((cron.dialect(), daily.dialect()), (Dialect::Cron, Dialect::Kubernetes));
    assert_eq!((daily.expression(), daily.start_delay()), ("kubernetes: 0 3 * * *", HOUR));
    let first = daily.time_after(SystemTime::UNIX_EPOCH + 250 * HOUR)?;
    assert_eq!(first, SystemTime::UNIX_EPOCH + 267 * HOUR);

    let job = || client.once("nightly").schedule(daily.clone());
    assert!(job().preview_schedule(None)? > first);
    let record = job().set_schedule().await?;
    assert_eq!(record.state, OnceState::Registered);
    assert!(!record.history.iter().any(|run| run.is_catch_up));
    let stored = record.schedule.ok_or("no schedule")?;
    let _: Option<u64> = stored.history_start_stamp_ms;
    assert_eq!(stored.start_delay, HOUR);

    // The history cannot show whether a time before the registration has run.
    let earlier = daily.time_of(SystemTime::now() - 72 * HOUR)?;
    let error = job().catch_up(earlier).begin::<u32>().await.unwrap_err();
    assert!(matches!(error, Error::Refused(refused) if refused.code == RefusedCode::NotMissed));
    Ok(())
}

/// Leaves a job interrupted, and returns the fencing token of its attempt.
async fn fail(client: &Client, key: &str) -> Outcome<u64> {
    let Begun::Now(attempt) = client.once(key).begin::<u32>().await? else {
        return Err("expected a new attempt".into());
    };
    attempt.failed(1, Output::default()).await?;
    client.flush().await;
    Ok(client.admin().get_once(key).await?.ok_or("no record")?.attempts[0])
}

async fn resolutions(client: &Client) -> Outcome {
    let admin = client.admin();
    admin.forget_interrupted("charge", fail(client, "charge").await?).await?;
    let output = Output { result: b"7".to_vec(), errors: Vec::new() };
    admin.complete_interrupted("charge", fail(client, "charge").await?, output).await?;
    assert!(matches!(client.once("charge").begin::<u32>().await?, Begun::Done(7)));

    admin.complete_interrupted("mail", fail(client, "mail").await?, Output::not_stored()).await?;
    assert!(matches!(client.once("mail").begin::<u32>().await, Err(Error::NoResult { .. })));
    Ok(())
}
