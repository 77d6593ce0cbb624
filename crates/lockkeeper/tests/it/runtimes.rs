//! Clients and guards whose tokio runtime shuts down or is blocked.

use std::thread;
use std::time::Duration;

use lockkeeper::{Client, LossReason, State};
use tokio::runtime::{Builder, Runtime};

use crate::peer::{AdjustableClock, LONG_TTL, Peer, holder, soon};
use crate::real_servers::{Node, SHORT_TTL};

/// Builds a single-threaded runtime, of the kind that tests and some web frameworks create
/// repeatedly.
fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[tokio::test]
async fn client_and_guards_keep_working_after_their_original_runtime_is_dropped() {
    let node = Node::start().await;
    let url = node.url();
    let elsewhere = thread::spawn(move || {
        let (client, guard) = runtime().block_on(async {
            let client = Client::connect(url).await.unwrap();
            let guard = client.lock("a").acquire().await.unwrap();
            (client, guard)
        });
        runtime().block_on(async {
            let other = client.lock("b").wait_at_most(LONG_TTL).acquire().await.unwrap();
            assert_eq!((guard.state(), other.state()), (State::Held, State::Held));
            guard.confirm().await.unwrap();
            guard.release().await.unwrap();
            let lease = other.lease();
            client.admin().revoke("b", other.token(), true).await.unwrap();
            assert_eq!(lease.lost().await, LossReason::Forced);
            drop(other);
            client.close().await;
        });
    });
    soon("all calls", tokio::task::spawn_blocking(|| elsewhere.join())).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_lease_is_renewed_while_the_thread_of_its_holder_is_blocked() {
    let node = Node::start().await;
    let builder = node.builder().ttl(SHORT_TTL);
    let blocked = thread::spawn(move || {
        runtime().block_on(async {
            let client = builder.connect().await.unwrap();
            let guard = client.lock("a").acquire().await.unwrap();
            let first = guard.deadline_boottime_ns();
            while guard.deadline_boottime_ns() < first + SHORT_TTL.as_nanos() as u64 {
                assert!(guard.state().is_held(), "{guard:?}");
                thread::sleep(Duration::from_millis(1));
            }
            guard.release().await.unwrap();
        });
    });
    soon("renewals", tokio::task::spawn_blocking(|| blocked.join())).await.unwrap().unwrap();
}

#[tokio::test]
async fn session_ends_when_its_configured_runtime_shuts_down() {
    let node = Node::start().await;
    let (builder, given) = (node.builder(), runtime());
    let client = builder.runtime(given.handle().clone());
    let (guard, given) = tokio::task::spawn_blocking(move || {
        let guard = given.block_on(async {
            let client = client.connect().await.unwrap();
            client.lock("a").acquire().await.unwrap()
        });
        (guard, given)
    })
    .await
    .unwrap();
    let (lease, state) = (guard.lease(), guard.watch_state());
    let loss = tokio::spawn(async move { lease.lost().await });
    given.shutdown_background();
    assert_eq!(soon("the lock is lost", loss).await.unwrap(), LossReason::RuntimeEnded);
    drop(guard);
    assert_eq!(*state.borrow(), State::Lost(LossReason::RuntimeEnded));
}

#[tokio::test]
async fn guard_keeps_the_first_loss_reason() {
    let peer = Peer::listen().await;
    let clock = AdjustableClock::new();
    let builder = Peer::builder(&[&peer]).clock(clock.clone());
    let (_client, guard, _link) = holder(&[&peer], builder).await;
    let (lease, states) = (guard.lease(), guard.watch_state());
    clock.advance(LONG_TTL);
    drop(guard);
    let expired = |state: State| matches!(state, State::Lost(LossReason::Expired { .. }));
    assert!(expired(*states.borrow()) && expired(lease.state()), "{lease:?}");
    assert!(expired(State::Lost(soon("the lock is lost", lease.lost()).await)));
}
