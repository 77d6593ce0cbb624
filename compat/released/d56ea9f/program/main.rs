//! Uses the library API that this release added to 51a58a4. The earlier programs cover the rest.
//! It must compile unchanged and pass against every later version. Usage: program ADMIN_SOCKET_URL

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use lockkeeper::views::{KeySpace, LockInfo, OnceSchedule, OnceState, PastRun, Protocol};
use lockkeeper::{
    AccessChange, Begun, ByteQuota, Client, Error, HttpResponse, OnceRequest, Promises,
    RefusedCode, Schedule, SessionQuota, SessionSummary, embedded,
};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const TTL: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let url = std::env::args().nth(1).ok_or("usage: program ADMIN_SOCKET_URL")?;
    let _: fn() -> Result<(Option<PathBuf>, Option<PathBuf>), Error> = embedded::locations;
    let _ = (Protocol::Consul, RefusedCode::OtherSchedule);

    let client = Client::builder().url(url).ttl(TTL).connect().await?;
    cluster(&client).await?;
    schedules(&client).await?;
    quotas(&client).await?;
    http(&client).await?;
    revocations(&client).await?;
    client.close().await;
    println!("released program: ok");
    Ok(())
}

async fn cluster(client: &Client) -> Outcome {
    while client.admin().cluster().await?.feature_level < 1 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let info = client.admin().probe_cluster().await?;
    assert!(info.supported_feature_level >= 1_u32);
    assert_ne!(info.servers[0].is_down, Some(true));
    if let Some(KeySpace { bytes, bytes_max, is_filling, is_full, .. }) = info.key_space {
        let _: ([u64; 2], [bool; 2]) = ([bytes, bytes_max], [is_filling, is_full]);
    }
    let Promises { survives_server_loss, survives_restore, .. } = client.promises();
    assert!(survives_server_loss && survives_restore);
    Ok(())
}

/// Runs a job that must be due, and returns its scheduled time.
async fn run(request: OnceRequest, result: u32) -> Outcome<Option<SystemTime>> {
    let Begun::Now(attempt) = request.begin::<u32>().await? else {
        return Err("expected a new attempt".into());
    };
    let scheduled_at = attempt.scheduled_at();
    attempt.done(&result).await?;
    Ok(scheduled_at)
}

async fn schedules(client: &Client) -> Outcome {
    assert!(Schedule::new("not a schedule").is_err());
    let daily = Schedule::in_zone("0 3 * * *", "UTC")?;
    assert_eq!((daily.expression(), daily.zone()), ("0 3 * * *", "UTC"));
    let epoch = SystemTime::UNIX_EPOCH;
    assert_eq!(daily.time_of(epoch + 250 * HOUR)?, epoch + 243 * HOUR);

    let started = SystemTime::now();
    let job = |schedule: &Schedule| client.once("job").schedule(schedule.clone());
    let nightly = || job(&daily).started_at(started);
    assert_eq!(run(nightly(), 1).await?, Some(daily.time_of(started)?));
    run(client.once("job").force(), 2).await?;
    assert!(matches!(nightly().begin::<u32>().await?, Begun::Done(1)));

    let record = client.admin().get_once("job").await?.ok_or("no record")?;
    let OnceSchedule { expression, zone, at_stamp_ms, next_stamp_ms, .. } =
        record.schedule.ok_or("no schedule")?;
    assert_eq!((expression.as_str(), zone.as_str()), ("0 3 * * *", "UTC"));
    assert_eq!(next_stamp_ms - at_stamp_ms, 86_400_000_u64);
    let extra = record.history.into_iter().find(|run| run.is_forced).ok_or("no extra run")?;
    let _: [Option<u64>; 2] = [extra.scheduled_stamp_ms, extra.done_stamp_ms];
    let PastRun { token, state, begun_stamp_ms, host, failed, .. } = extra;
    let _: (u64, u64, String) = (token, begun_stamp_ms, host);
    assert_eq!((state, failed), (OnceState::Done, None::<i32>));

    let other = Schedule::in_zone("0 15 * * *", "UTC")?;
    assert_eq!(job(&other).begin::<u32>().await.unwrap_err().code(), "LK-OTHER-SCHEDULE");
    // The time of day determines whether the new schedule is due.
    if let Begun::Now(attempt) = job(&other).change_schedule().begin::<u32>().await? {
        attempt.done(&3).await?;
    }
    Ok(())
}

async fn quotas(client: &Client) -> Outcome {
    const ID: &str = "uid:4242";
    let admin = client.admin();
    let changes = [
        AccessChange::SetSessionQuota { id: ID.to_owned(), sessions_max: Some(3) },
        AccessChange::SetByteQuota { id: ID.to_owned(), bytes_max: Some(4096) },
    ];
    admin.change_access(&changes, None).await?;
    let access = admin.access().await?;
    let SessionQuota { id, sessions_max, sessions, .. } = access.session_quotas[0].clone();
    assert_eq!((id.as_str(), sessions_max, sessions), (ID, 3_u32, 0_u32));
    let ByteQuota { id, bytes_max, bytes, .. } = access.byte_quotas[0].clone();
    assert_eq!((id.as_str(), bytes_max, bytes), (ID, 4096_u64, 0_u64));

    let SessionSummary { count, longest_ttl, .. } = admin.count_sessions_of(ID).await?;
    assert_eq!((count, longest_ttl), (0_u64, Duration::ZERO));
    assert_eq!(admin.revoke_sessions_of(ID, false).await?, SessionSummary::default());
    Ok(())
}

async fn http(client: &Client) -> Outcome {
    let admin = client.admin();
    let HttpResponse { status, headers, body, .. } = admin.http_get("/api/v1/jobs").await?;
    let _: Vec<(String, String)> = headers;
    assert!(status == 200_u16 && String::from_utf8(body)?.contains("\"job\""));
    assert_eq!(admin.http_get_from_all("/api/v1/cluster").await.len(), 1);
    assert_eq!(admin.http_post("/api/v1/unlock", b"{}").await?.status, 400);
    Ok(())
}

async fn revocations(client: &Client) -> Outcome {
    let admin = client.admin();
    let guard = client.lock("deploy").acquire().await?;
    let locks: Vec<LockInfo> = admin.locks_named("deploy", 10).await?;
    assert_eq!(locks.len(), 1);
    admin.revoke_with_reason("deploy", guard.token(), true, "stuck").await?;
    guard.lost().await;

    let guard = client.lock("deploy").acquire().await?;
    let session = client.session().ok_or("no session")?.id;
    admin.revoke_session_with_reason(session, true, "host retired").await?;
    guard.lost().await;
    assert!(guard.check().is_err());
    Ok(())
}
