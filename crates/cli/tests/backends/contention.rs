//! Clients compete for one lock and the same run-once jobs, while their requests are dropped or
//! delivered late, and their replies are lost.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper::{Begun, Client, Error, Lease};
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::wait::soon;
use tokio::time::{Instant, sleep};

use crate::scenarios::{connect, proxies};
use crate::service::Service;

const DURATION: Duration = Duration::from_secs(25);
const LOCK: &str = "suite/contended";

#[derive(Default)]
struct History {
    /// The lease of the latest holder, until it starts to release the lock.
    holder: Option<Lease>,
    token: u64,
    grants: u64,
    jobs: BTreeSet<u64>,
}

pub(crate) async fn contend_under_faults(service: &dyn Service, seed: u64) {
    let (history, until) = (Mutex::default(), Instant::now() + DURATION);
    let mut clients = Vec::new();
    for account in ["holder", "waiter", "holder"] {
        let (proxies, ports) = proxies(service).await;
        clients.push((connect(&service.url(account, &ports)).await, proxies));
    }
    let workers = clients.iter().zip(seed..).map(async |((client, proxies), seed)| {
        tokio::join!(work(client, &history, until), inject(proxies, seed, until));
    });
    soon("the workers finish", join_all(workers)).await;
    // No late request may leave the lock with a session that is still alive.
    clients.iter().flat_map(|(_, proxies)| proxies).for_each(FaultyProxy::deliver_requests);
    sleep(Duration::from_secs(1)).await;
    let other = connect(&service.url("waiter", &service.servers().ports)).await;
    drop(soon("a free lock", other.lock(LOCK).acquire()).await.unwrap());
    let History { grants, jobs, .. } = history.into_inner().unwrap();
    println!("{}, late-requests: {grants} grants, {} jobs", other.promises().engine, jobs.len());
    assert!(grants > 3);
    join_all(clients.iter().map(|(client, _)| client).chain([&other]).map(Client::close)).await;
}

async fn inject(proxies: &[FaultyProxy], mut rng: u64, until: Instant) {
    while Instant::now() < until {
        rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        sleep(Duration::from_millis(3_000 + (rng >> 32) % 4_000)).await;
        let fault = match rng >> 62 {
            0 => FaultyProxy::lose_replies,
            1 => FaultyProxy::reset,
            _ => FaultyProxy::stall_requests,
        };
        proxies.iter().for_each(FaultyProxy::deliver_requests);
        proxies.iter().for_each(fault);
    }
}

async fn work(client: &Client, history: &Mutex<History>, until: Instant) {
    for job in (0..).take_while(|_| Instant::now() < until) {
        match round(client, history, job).await {
            Ok(()) | Err(Error::Lost(_)) => {}
            Err(error) => panic!("a transient fault caused an error: {error:?}"),
        }
    }
}

async fn round(client: &Client, history: &Mutex<History>, job: u64) -> Result<(), Error> {
    let guard = client.lock(LOCK).acquire().await?;
    {
        let mut history = history.lock().unwrap();
        let previous = history.holder.replace(guard.lease());
        assert!(previous.is_none_or(|lease| !lease.state().is_held()), "two holders");
        assert!(std::mem::replace(&mut history.token, guard.token()) < guard.token());
        history.grants += 1;
    }
    sleep(Duration::from_millis(10)).await;
    history.lock().unwrap().holder.take_if(|lease| lease.token() == guard.token());
    guard.release().await?;
    if client.promises().has_once
        && let Begun::Now(attempt) =
            client.once(format!("suite/job/{job}")).keep(Duration::MAX).begin::<u64>().await?
    {
        assert!(history.lock().unwrap().jobs.insert(job), "job {job} ran twice");
        attempt.done(&job).await?;
    }
    Ok(())
}
