//! Running work under a guard with `run` and its variants.

use std::time::Duration;

use lockkeeper::{Error, LossReason};
use lockkeeper_wire::native::{self, response};

use crate::peer::{AdjustableClock, LONG_TTL, Peer, holder, soon};

#[tokio::test]
async fn run_cancels_the_work_when_the_lock_is_lost() {
    struct Flag(std::sync::Arc<std::sync::atomic::AtomicBool>);
    impl Drop for Flag {
        fn drop(&mut self) {
            self.0.store(true, std::sync::atomic::Ordering::SeqCst);
        }
    }
    let peer = Peer::listen().await;
    let (_client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let dropped = std::sync::Arc::default();
    let flag = Flag(std::sync::Arc::clone(&dropped));
    let (begin, begun) = tokio::sync::oneshot::channel();
    let running = tokio::spawn(guard.run(async move |lease| {
        let _flag = flag;
        assert_eq!(lease.token(), 10);
        begin.send(()).unwrap();
        std::future::pending::<()>().await;
    }));
    soon("the work", begun).await.unwrap();
    let lost = native::LostEvent { acquire: 1, reason: "forced".into() };
    link.send(0, response::Body::LostEvent(lost)).await;
    let result = soon("the lock is lost", running).await.unwrap();
    let error = result.unwrap_err();
    let is_interrupted =
        matches!(error, Error::Interrupted { reason: LossReason::Forced, is_done: false });
    assert!(is_interrupted, "{error:?}");
    assert!(error.outcome_is_unknown() && !error.is_retryable());
    assert!(dropped.load(std::sync::atomic::Ordering::SeqCst));
}

#[tokio::test]
async fn run_does_not_poll_the_work_after_a_long_system_suspend() {
    let peer = Peer::listen().await;
    let clock = AdjustableClock::new();
    let builder = Peer::builder(&[&peer]).clock(clock.clone());
    let (_client, guard, _link) = holder(&[&peer], builder).await;
    let (wake, woken) = tokio::sync::oneshot::channel::<()>();
    let running = tokio::spawn(guard.run(async move |_| {
        woken.await.unwrap();
        panic!("the work was polled after the lease expired");
    }));
    tokio::task::yield_now().await;
    clock.advance(LONG_TTL);
    let _ = wake.send(());
    let result: Result<(), _> = soon("the lock is lost", running).await.unwrap();
    let is_expired = matches!(
        result,
        Err(Error::Interrupted { reason: LossReason::Expired { .. }, is_done: false })
    );
    assert!(is_expired, "{result:?}");
}

#[tokio::test]
async fn run_releases_the_lock_and_returns_the_result() {
    let peer = Peer::listen().await;
    let (_client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let running = tokio::spawn(guard.run(|lease| async move { lease.token() + 1 }));
    // `run` returns without waiting for the release response.
    assert_eq!(soon("the work", running).await.unwrap().unwrap(), 11);
    let (_, acquire) = link.release().await;
    assert_eq!(acquire, 1);
}

#[tokio::test]
async fn run_or_interrupt_error_includes_the_result_of_work_finished_after_lease_expiry() {
    let peer = Peer::listen().await;
    let clock = AdjustableClock::new();
    let builder = Peer::builder(&[&peer]).clock(clock.clone());
    let (_client, guard, _link) = holder(&[&peer], builder).await;
    // Simulate work that blocks for longer than the TTL.
    let work = async move |_| {
        clock.advance(LONG_TTL);
        "payment 7"
    };
    let interrupted = soon("the work", guard.run_or_interrupt(work)).await.unwrap_err();
    assert_eq!(interrupted.done, Some("payment 7"));
    let error = Error::from(interrupted);
    assert!(matches!(error, Error::Interrupted { is_done: true, .. }), "{error:?}");
}

#[tokio::test]
async fn run_pauses_the_work_while_the_guard_is_suspended() {
    let peer = Peer::listen().await;
    let clock = AdjustableClock::new();
    let builder = Peer::builder(&[&peer]).clock(clock.clone());
    let (_client, guard, mut link) = holder(&[&peer], builder).await;
    let (wake, woken) = tokio::sync::oneshot::channel::<()>();
    let (sender, mut receiver) = tokio::sync::oneshot::channel();
    let mut states = guard.watch_state();
    let running = tokio::spawn(guard.run(async move |_| {
        woken.await.unwrap();
        sender.send(()).unwrap();
    }));
    tokio::task::yield_now().await;
    // Simulate a hypervisor pause. The work must not be polled until a heartbeat is confirmed.
    clock.advance_wall(Duration::from_secs(5));
    wake.send(()).unwrap();
    soon("a suspension", states.wait_for(|state| *state != lockkeeper::State::Held)).await.unwrap();
    assert!(receiver.try_recv().is_err(), "the work ran while the guard was suspended");
    let heartbeat = link.heartbeat().await;
    let confirmed = native::HeartbeatConfirmed::default();
    link.send(heartbeat, response::Body::HeartbeatConfirmed(confirmed)).await;
    let _alive = link.keep_alive_while(true);
    soon("the work", running).await.unwrap().unwrap();
    assert!(receiver.try_recv().is_ok());
}

#[tokio::test]
async fn lock_stays_held_until_blocking_work_returns() {
    let peer = Peer::listen().await;
    let (_client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let (lease, (end, ended)) = (guard.lease(), std::sync::mpsc::channel::<()>());
    let (begin, begun) = tokio::sync::oneshot::channel();
    let running = tokio::spawn(guard.run_blocking(move |lease| {
        begin.send(()).unwrap();
        ended.recv().unwrap();
        assert!(lease.check().is_ok());
    }));
    soon("the work", begun).await.unwrap();
    // Abort the task, as a web server does when its client disconnects.
    running.abort();
    assert!(soon("completion", running).await.unwrap_err().is_cancelled());
    assert!(lease.state().is_held());
    end.send(()).unwrap();
    assert_eq!(link.release().await.1, 1);
}
