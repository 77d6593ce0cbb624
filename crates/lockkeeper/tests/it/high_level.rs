//! Higher-level helpers: leader election, multiple locks, graceful shutdown, statistics and
//! blocking calls.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper::blocking::wait;
use lockkeeper::{Client, Error, State};
use tokio::sync::{mpsc, oneshot};

use crate::peer::{LONG_TTL, TIMEOUT, acquire, granted, soon};
use crate::real_servers::{Node, enqueue};

#[tokio::test]
async fn keep_running_moves_the_work_to_the_next_client_when_the_lock_is_revoked() {
    let node = Node::start().await;
    let (sender, mut leaders) = mpsc::unbounded_channel();
    let run = |client: Client, name: &'static str| {
        let (stop, stopped) = oneshot::channel::<()>();
        let sender = sender.clone();
        let running = tokio::spawn(async move {
            let stop = async { drop(stopped.await) };
            let lead = async |_| {
                sender.send(name).unwrap();
                std::future::pending::<()>().await;
            };
            client.lock("leader").keep_running(stop, lead).await
        });
        (stop, running)
    };
    let (stop_one, one) = run(node.client().await, "one");
    assert_eq!(soon("a leader", leaders.recv()).await, Some("one"));
    let (stop_two, two) = run(node.client().await, "two");
    // An operator revokes the lock. The waiter becomes the leader, and the first client queues
    // again.
    let admin = node.client().await;
    let queue = async {
        loop {
            let lock = admin.admin().get_lock("leader", 0).await.unwrap().unwrap();
            if lock.waiter_count == 1 {
                return lock.holds[0].token;
            }
        }
    };
    let token = soon("a follower", queue).await;
    admin.admin().revoke("leader", token, false).await.unwrap();
    assert_eq!(soon("a leader", leaders.recv()).await, Some("two"));
    drop(stop_two);
    assert_eq!(soon("completion", two).await.unwrap().unwrap(), None);
    assert_eq!(soon("a leader", leaders.recv()).await, Some("one"));
    drop(stop_one);
    assert_eq!(soon("completion", one).await.unwrap().unwrap(), None);
}

#[tokio::test]
async fn keep_running_returns_when_the_work_completes() {
    let node = Node::start().await;
    let client = node.client().await;
    let work = client.lock("leader").keep_running(std::future::pending(), async |lease| {
        lease.check().unwrap();
        7
    });
    assert_eq!(soon("the work", work).await.unwrap(), Some(7));
    let invalid = client.lock("a//b").keep_running(std::future::pending(), async |_| {});
    assert!(matches!(soon("the rejection", invalid).await, Err(Error::Refused(_))));
}

#[tokio::test]
async fn lock_all_acquires_in_sorted_order_and_releases_all_on_timeout() {
    let node = Node::start().await;
    let (client, other) = (node.client().await, node.client().await);
    let guards = soon("all locks", client.lock_all(["b", "a", "b"]).acquire()).await.unwrap();
    assert_eq!(guards.iter().map(|guard| guard.name()).collect::<Vec<_>>(), ["a", "b"]);
    drop(guards);
    let held = granted(acquire(&other, "b")).await;
    let mut limit = Duration::from_millis(100);
    // On a slow machine, the timeout may expire before the server responds. Retry with a longer
    // one.
    let error = loop {
        let both = client.lock_all(["a", "b"]).purpose("transfer").wait_at_most(limit).acquire();
        let error = soon("completion", both).await.unwrap_err();
        if !matches!(error, Error::Unreachable { .. }) || limit > TIMEOUT {
            break error;
        }
        limit *= 2;
    };
    assert!(matches!(&error, Error::TimedOut { lock, .. } if lock == "b"), "{error:?}");
    drop(granted(acquire(&other, "a")).await);
    drop(held);
}

#[tokio::test]
async fn waiting_set_holds_exactly_the_earlier_locks() {
    let node = Node::start().await;
    let (client, other) = (node.client().await, node.client().await);
    let names: Vec<_> = (10..30).map(|number| number.to_string()).collect();
    let mut busy = Vec::new();
    for index in [1, 2, 9, 19] {
        busy.push((index, granted(acquire(&other, &names[index])).await));
    }
    let all = tokio::spawn(client.lock_all(&names).acquire());
    let session = async || loop {
        match client.session() {
            Some(session) => break session.id,
            None => tokio::task::yield_now().await,
        }
    };
    let id = soon("a session", session()).await;
    for (index, guard) in busy {
        let is_waiting = async || {
            // The client knows its session's ID before the cluster has opened the session.
            let Some(details) = other.admin().get_session(id).await.unwrap() else { return false };
            let mut held: Vec<_> = details.holds.into_iter().map(|hold| hold.lock).collect();
            held.sort();
            held == names[..index] && details.waits.iter().map(|it| &it.lock).eq([&names[index]])
        };
        soon("the wait", async { while !is_waiting().await {} }).await;
        drop(guard);
    }
    let guards = soon("all locks", all).await.unwrap().unwrap();
    assert!(guards.iter().map(|guard| guard.name()).eq(&names));
}

#[tokio::test]
async fn busy_pool_is_searched_without_commands() {
    let node = Node::start().await;
    let (client, other) = (node.client().await, node.client().await);
    let names: Vec<_> = (0..200).map(|number| number.to_string()).collect();
    let busy = soon("all locks", other.lock_all(&names[1..]).acquire()).await.unwrap();
    let mut token = busy.iter().map(|guard| guard.token()).max().unwrap();
    for _ in 0..5 {
        // The previous round's release is still in flight.
        let pool = client.lock_any(&names).wait_at_most(Duration::ZERO);
        let guard = soon("the free lock", pool.acquire()).await.unwrap();
        // Each command advances the token.
        assert!(guard.name() == "0" && guard.token() < token + 10, "{guard:?} after {token}");
        token = guard.token();
    }
}

#[tokio::test]
async fn close_when_idle_waits_for_held_locks() {
    let node = Node::start().await;
    let client = Arc::new(node.client().await);
    let guard = granted(acquire(&client, "a")).await;
    let closing = tokio::spawn({
        let client = Arc::clone(&client);
        async move { client.close_when_idle(Duration::MAX).await }
    });
    let refused = async { while client.lock("b").try_acquire().await.is_ok() {} };
    soon("no new locks", refused).await;
    assert_eq!(guard.state(), State::Held);
    guard.release().await.unwrap();
    assert!(soon("completion", closing).await.unwrap());
}

#[tokio::test]
async fn close_when_idle_respects_its_timeout() {
    let node = Node::start().await;
    let client = node.client().await;
    let guard = granted(acquire(&client, "a")).await;
    let work = async move {
        guard.lost().await;
    };
    let closing = async { tokio::join!(client.close_when_idle(Duration::ZERO), work) };
    assert_eq!(soon("completion", closing).await, (false, ()));
}

#[tokio::test]
async fn close_when_idle_does_not_count_a_lost_lock_as_released() {
    let node = Node::start().await;
    let client = node.client().await;
    let guard = granted(acquire(&client, "a")).await;
    let session = guard.session();
    lockkeeper::end_session(&node.url(), session.id, session.secret).await.unwrap();
    assert!(!soon("completion", client.close_when_idle(Duration::MAX)).await);
}

#[tokio::test]
async fn client_stats_count_grants_waits_and_lost_sessions() {
    let node = Node::start().await;
    let (client, other) = (node.client().await, node.client().await);
    assert_eq!(client.stats(), lockkeeper::Stats::default());
    let held = granted(acquire(&client, "a")).await;
    let other = granted(acquire(&other, "b")).await;
    let waiting = enqueue(&client, "b").await;
    let stats = client.stats();
    assert_eq!((stats.held, stats.waiting, stats.granted, stats.connections), (1, 1, 1, 1));
    assert!(!stats.is_unserved);
    drop(other);
    drop((held, granted(waiting).await));
    assert_eq!(client.stats().granted, 2);
    let session = client.session().unwrap();
    lockkeeper::end_session(&node.url(), session.id, session.secret).await.unwrap();
    let lost = async {
        while client.stats().sessions_lost == 0 {
            tokio::task::yield_now().await
        }
    };
    soon("the lock is lost", lost).await;
}

#[tokio::test]
async fn blocking_api_renews_the_lease_without_a_caller_runtime() {
    let node = Node::start().await;
    let builder = node.builder().ttl(LONG_TTL);
    let program = std::thread::spawn(move || {
        let client = wait(builder.connect()).unwrap();
        let guard = wait(client.lock("a").wait_at_most(TIMEOUT).acquire()).unwrap();
        let first = guard.deadline_boottime_ns();
        while guard.deadline_boottime_ns() == first {
            std::thread::sleep(Duration::from_millis(1));
        }
        wait(guard.confirm()).unwrap();
        wait(guard.release()).unwrap();
        wait(client.close());
    });
    soon("completion", tokio::task::spawn_blocking(|| program.join())).await.unwrap().unwrap();
}
