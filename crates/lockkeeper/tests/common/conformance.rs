//! A conformance suite for the guarantees that every backend provides.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use lockkeeper::{Begun, Client, Error, OnceRequest, RefusedCode};
use lockkeeper_test_support::wait::soon;
use tokio::time::{sleep, timeout};

pub(crate) async fn check_all_guarantees(url: &str) {
    let connect = || Client::builder().url(url).ttl(Duration::from_secs(10)).connect();
    let (one, other) = (soon("a client", connect()).await, soon("a client", connect()).await);
    let clients = [one.unwrap(), other.unwrap()];
    check_mutual_exclusion(&clients).await;
    check_lock_operations(&clients).await;
    check_shared_locks_and_permits(&clients).await;
    check_once(&clients).await;
    if clients[0].promises().has_once {
        check_unstorable_results(&clients).await;
    }
    check_close(&clients).await;
}

/// Checks that a job is not repeated if its result is too large or is not valid JSON.
async fn check_unstorable_results([one, other]: &[Client; 2]) {
    let large = Ok("x".repeat(32 << 10));
    let invalid = Err(BTreeMap::from([((1, 2), 3)]));
    for (key, result) in [("suite/large", large), ("suite/invalid", invalid)] {
        let begun = soon("the run begins", one.once(key).keep(Duration::MAX).begin::<()>()).await;
        let Ok(Begun::Now(attempt)) = begun else { panic!("{begun:?}") };
        let stored = soon("completion", attempt.done(&result)).await;
        assert!(matches!(stored, Err(Error::NoResult { .. })), "{stored:?}");
        let replay = soon(
            "a replay",
            other.once(key).keep(Duration::MAX).repeat_interrupted().begin::<()>(),
        )
        .await;
        assert!(replay.unwrap_err().to_string().ends_with("no result was stored"));
    }
}

/// Checks that closing releases a lock only when its guard or its work is dropped.
async fn check_close([one, other]: &[Client; 2]) {
    let plain = soon("a lock", one.lock("suite/plain").acquire()).await.unwrap();
    let guard = soon("a lock", one.lock("suite/work").acquire()).await.unwrap();
    let mut work = Box::pin(guard.run(|_| std::future::pending::<()>()));
    timeout(Duration::ZERO, &mut work).await.unwrap_err();
    soon("completion", one.close()).await;
    let assert_busy = async |name| {
        let busy = soon("a rejection", other.lock(name).try_acquire()).await;
        assert!(matches!(busy, Err(Error::Busy { .. })), "{busy:?}");
    };
    assert_busy("suite/plain").await;
    drop(plain);
    drop(soon("a free lock", other.lock("suite/plain").acquire()).await.unwrap());
    assert_busy("suite/work").await;
    drop(work);
    drop(soon("a free lock", other.lock("suite/work").acquire()).await.unwrap());
    soon("completion", other.close()).await;
}

fn is_unsupported(error: &Error, backend: &str) -> bool {
    matches!(error, Error::Refused(no) if no.code == RefusedCode::Unsupported)
        && error.to_string().contains(backend)
}

/// Checks that no two of eight concurrent tasks hold the lock at the same time, and that fencing
/// tokens increase.
async fn check_mutual_exclusion(clients: &[Client; 2]) {
    let (is_held, newest) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let work = |client: Client| {
        let (is_held, newest) = (Arc::clone(&is_held), Arc::clone(&newest));
        tokio::spawn(async move {
            for _ in 0..5 {
                let guard = client.lock("suite/exclusive").acquire().await.unwrap();
                assert!(!is_held.swap(true, Ordering::SeqCst), "two tasks hold the lock");
                assert!(newest.swap(guard.token(), Ordering::SeqCst) < guard.token());
                sleep(Duration::from_millis(2)).await;
                is_held.store(false, Ordering::SeqCst);
                guard.release().await.unwrap();
            }
        })
    };
    let callers: Vec<_> = (0..8).map(|caller| work(clients[caller % 2].clone())).collect();
    for caller in callers {
        soon("40 rounds", caller).await.unwrap();
    }
}

async fn check_lock_operations([one, other]: &[Client; 2]) {
    let guard = soon("a lock", one.lock("suite/x").purpose("deploy").acquire()).await.unwrap();
    soon("a confirmation", guard.confirm()).await.unwrap();
    let view = soon("a lock query", other.admin().lock("suite/x", 0)).await.unwrap().unwrap();
    // etcd does not store the fencing token, so other clients may see 0.
    let shown = view.holders[0].token;
    assert!(view.holder_count == 1 && [0, guard.token()].contains(&shown), "{view:?}");
    assert_eq!(view.holders[0].owner.pid, std::process::id());
    let busy = soon("a rejection", other.lock("suite/x").try_acquire()).await.unwrap_err();
    let Error::Busy { holder: Some(holder), .. } = &busy else { panic!("{busy:?}") };
    assert_eq!(holder.owner.pid, std::process::id());
    // The error is `Unreachable` unless the server queues the request within this time.
    let waits = other.lock("suite/x").wait_at_most(Duration::from_millis(1_900)).acquire();
    let late = soon("the wait times out", waits).await.unwrap_err();
    assert!(matches!(late, Error::TimedOut { .. }), "{late:?}");
    let again = soon("a re-entry", guard.reenter()).await.unwrap();
    assert_eq!(soon("a release", guard.release()).await.unwrap().remaining, 1);
    let token = again.token();
    assert_eq!(soon("work", again.run(async |lease| lease.token())).await.unwrap(), token);
    for round in 0..30 {
        let limit = Duration::from_micros(100 * round);
        let _ = timeout(limit, other.lock("suite/x").acquire()).await;
    }
    drop(soon("a free lock", one.lock("suite/x").acquire()).await.unwrap());
    let name = soon("a rejection", one.lock("suite/a//b").acquire()).await.unwrap_err();
    assert!(matches!(&name, Error::Refused(no) if no.code == RefusedCode::InvalidName), "{name:?}");
}

async fn check_shared_locks_and_permits([one, other]: &[Client; 2]) {
    let capabilities = one.promises();
    let shared = soon("a shared lock", one.lock("suite/rw").shared().acquire()).await;
    if capabilities.has_shared {
        let second =
            soon("a shared lock", other.lock("suite/rw").shared().acquire()).await.unwrap();
        assert!(soon("a rejection", one.lock("suite/rw").try_acquire()).await.is_err());
        drop((shared.unwrap(), second));
        drop(soon("an exclusive lock", one.lock("suite/rw").acquire()).await.unwrap());
    } else {
        assert!(is_unsupported(&shared.unwrap_err(), capabilities.engine));
    }
    let permits = soon("permits", one.lock("suite/pool").permits(2, 3).acquire()).await;
    if capabilities.has_permits {
        let third =
            soon("one permit", other.lock("suite/pool").permits(1, 3).try_acquire()).await.unwrap();
        assert!(
            soon("a rejection", one.lock("suite/pool").permits(1, 3).try_acquire()).await.is_err()
        );
        drop((permits.unwrap(), third));
        check_semaphore_queue(one, other).await;
        check_smallest_total_applies(one, other).await;
    } else {
        assert!(is_unsupported(&permits.unwrap_err(), capabilities.engine));
    }
}

/// A larger total takes effect once the holders of the smaller one have released their permits.
async fn check_smallest_total_applies(one: &Client, other: &Client) {
    let request = |client: &Client, of| client.lock("suite/totals").permits(1, of);
    let small = soon("a permit", request(one, 2).acquire()).await.unwrap();
    let mut holders = vec![soon("a second permit", request(other, 20).acquire()).await.unwrap()];
    assert!(soon("a rejection", request(other, 20).try_acquire()).await.is_err());

    let mut waiters = Vec::new();
    for client in [one, other, one] {
        let (queued, mut is_queued) = tokio::sync::mpsc::unbounded_channel();
        let waiter = request(client, 20).on_wait(move |_| _ = queued.send(()));
        waiters.push(tokio::spawn(waiter.acquire()));
        soon("the waiter is queued", is_queued.recv()).await.unwrap();
    }
    let view = one.admin().lock("suite/totals", 0).await.unwrap().unwrap();
    assert_eq!((view.holder_count, view.waiter_count), (2, 3));

    small.release().await.unwrap();
    for waiter in waiters {
        holders.push(soon("three grants after one release", waiter).await.unwrap().unwrap());
    }
    assert!(soon("a rejection", request(one, 2).try_acquire()).await.is_err());
}

/// A released permit reaches the waiters in order, whichever holder releases it.
async fn check_semaphore_queue(one: &Client, other: &Client) {
    let request = |client: &Client, take| client.lock("suite/queue").permits(take, 4);
    let first = soon("a permit", request(one, 1).acquire()).await.unwrap();
    let large = soon("the other permits", request(other, 3).acquire()).await.unwrap();
    let mut waiters = Vec::new();
    for client in [one, other, one, other, one, other] {
        let (queued, mut is_queued) = tokio::sync::mpsc::unbounded_channel();
        waiters
            .push(tokio::spawn(request(client, 1).on_wait(move |_| _ = queued.send(())).acquire()));
        soon("the waiter is queued", is_queued.recv()).await.unwrap();
    }
    let conflict = soon("a rejection", one.lock("suite/queue").try_acquire()).await.unwrap_err();
    assert!(matches!(&conflict, Error::Refused(no) if no.code == RefusedCode::ModeConflict));

    large.release().await.unwrap();
    let mut holders = Vec::new();
    for waiter in waiters.drain(..3) {
        holders.push(soon("three grants after one release", waiter).await.unwrap().unwrap());
    }
    let view = one.admin().lock("suite/queue", 0).await.unwrap().unwrap();
    assert_eq!((view.holder_count, view.waiter_count), (4, 3));
    // The first waiter leaves, and then neither the oldest nor the newest holder releases.
    waiters.remove(0).abort();
    holders.remove(1).release().await.unwrap();
    holders.push(soon("the next grant", waiters.remove(0)).await.unwrap().unwrap());
    assert!(!waiters[0].is_finished());
    first.release().await.unwrap();
    drop(soon("the last grant", waiters.remove(0)).await.unwrap().unwrap());
}

async fn check_once([one, other]: &[Client; 2]) {
    let begin = |request: OnceRequest| async move { request.begin::<String>().await };
    let begun =
        soon("the run begins", begin(one.once("suite/pay/1").keep(Duration::MAX).input(&10))).await;
    let capabilities = one.promises();
    if !capabilities.has_once {
        assert!(is_unsupported(&begun.unwrap_err(), capabilities.engine));
        return;
    }
    let Begun::Now(attempt) = begun.unwrap() else { panic!("the run had already begun") };
    let token = attempt.token();
    let second = other.once("suite/pay/1").keep(Duration::MAX).input(&10);
    let second = tokio::spawn(begin(second));
    soon("completion", attempt.done("receipt")).await.unwrap();
    let second = soon("the second caller", second).await.unwrap().unwrap();
    assert!(matches!(&second, Begun::Done(receipt) if receipt == "receipt"), "{second:?}");
    let held = soon("the key's lock", other.lock("suite/pay/1").acquire()).await.unwrap();
    let replayed = soon("a replay without the lock", begin(one.once("suite/pay/1"))).await.unwrap();
    assert!(matches!(&replayed, Begun::Done(receipt) if receipt == "receipt"), "{replayed:?}");
    held.release().await.unwrap();
    let record = soon("a record", one.admin().get_once("suite/pay/1")).await.unwrap().unwrap();
    assert_eq!((record.attempts, record.pid), (vec![token], std::process::id()));
    let wrong = soon("a rejection", begin(one.once("suite/pay/1").keep(Duration::MAX).input(&99)))
        .await
        .unwrap_err();
    assert!(
        matches!(&wrong, Error::Refused(no) if no.code == RefusedCode::OtherInput),
        "{wrong:?}"
    );

    let Begun::Now(attempt) =
        soon("the next request", begin(one.once("suite/pay/2").keep(Duration::MAX))).await.unwrap()
    else {
        panic!("the run had already begun")
    };
    let first = attempt.token();
    drop(attempt);
    let found =
        soon("the next grant", begin(other.once("suite/pay/2").keep(Duration::MAX))).await.unwrap();
    let Begun::Interrupted { attempt, token, .. } = found else { panic!("{found:?}") };
    assert_eq!(token, Some(first));
    let listed = soon("a list", one.admin().list_onces("suite/pay/", None, true, 0)).await.unwrap();
    assert_eq!(listed.items.len(), 1, "{listed:?}");
    let attempt = soon("a new attempt", attempt.again()).await.unwrap();
    soon("completion", attempt.undone()).await.unwrap();
    assert_eq!(soon("no record", one.admin().get_once("suite/pay/2")).await.unwrap(), None);
}
