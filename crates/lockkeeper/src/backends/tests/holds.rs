//! Test scenarios that need more than one injected fault.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::backend::{Fault, MockBackend, TTL};
use super::{client, denied, unreachable};
use crate::{Begun, Client, Error, Guard, LossReason};

async fn hold() -> (MockBackend, Client, Guard) {
    let backend = MockBackend::default();
    let client = client(&backend);
    let guard = client.lock("x").acquire().await.unwrap();
    (backend, client, guard)
}

fn count(backend: &MockBackend, method: &str) -> usize {
    backend.store().calls.iter().filter(|call| **call == method).count()
}

/// Makes session renewals fail until the client reconnects. Also makes every call to `method` fail.
fn force_reconnect(backend: &MockBackend, method: &'static str) {
    let (mut has_renewal_failed, mut has_reconnected) = (false, false);
    backend.inject(move |call| {
        has_reconnected |= has_renewal_failed && call == "check";
        if call == "renew" && !has_reconnected {
            has_renewal_failed = true;
            return Some(Fault { error: denied(), is_applied: false });
        }
        (call == method).then(|| Fault { error: unreachable(), is_applied: false })
    });
}

#[tokio::test(start_paused = true)]
async fn lock_survives_renewals_that_are_denied_for_part_of_the_lease() {
    let (backend, _client, guard) = hold().await;
    backend.fail(&["renew"], denied());
    sleep(TTL * 3 / 4).await;
    backend.recover();
    sleep(2 * TTL).await;
    guard.confirm().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lock_survives_responses_that_take_half_of_the_ttl() {
    let (backend, _client, guard) = hold().await;
    backend.store().extra_delay = TTL / 2;
    sleep(10 * TTL).await;
    guard.confirm().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn default_timeouts_of_try_and_queries_grow_with_the_round_trip_time() {
    let backend = MockBackend::default();
    backend.store().extra_delay = TTL / 3;
    let client = client(&backend);
    let _guard = client.lock("x").try_acquire().await.unwrap();
    assert_eq!(client.admin().lock("x", 0).await.unwrap().unwrap().holder_count, 1);
}

#[tokio::test(start_paused = true)]
async fn client_keeps_its_connection_while_a_session_opens_over_a_slow_link() {
    let backend = MockBackend::default();
    backend.store().extra_delay = TTL / 10;
    backend.store().open_delay = 3 * TTL / 10;
    let client = client(&backend);
    let _guard = client.lock("x").try_acquire().await.unwrap();
    assert_eq!(count(&backend, "check"), 1);
}

#[tokio::test(start_paused = true)]
async fn client_reconnects_before_its_lease_ends_if_a_renewal_hangs() {
    let (backend, _client, guard) = hold().await;
    backend.store().is_renewal_hanging = true;
    sleep(TTL / 2).await;
    backend.store().is_renewal_hanging = false;
    sleep(2 * TTL).await;
    guard.confirm().await.unwrap();
    assert_eq!(count(&backend, "check"), 2);
}

#[tokio::test(start_paused = true)]
async fn old_rejection_does_not_fail_a_new_query() {
    let backend = MockBackend::default();
    let client = client(&backend);
    backend.fail(&["check"], denied());
    client.admin().lock("x", 0).await.unwrap_err();
    backend.recover();
    sleep(TTL).await;
    client.admin().lock("x", 0).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn waiter_backs_off_while_its_watch_fails() {
    let (backend, client, guard) = hold().await;
    backend.fail(&["wait_for_removal"], denied());
    let waiter = tokio::spawn(client.lock("x").acquire());
    sleep(10 * TTL).await;
    assert!(count(&backend, "read_queue") < 50);
    drop(guard);
    drop(timeout(TTL, waiter).await.unwrap().unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn completed_once_result_is_returned_after_a_transient_read_error() {
    let backend = MockBackend::default();
    let client = client(&backend);
    let Begun::Now(attempt) = client.once("x").keep(Duration::MAX).begin::<u8>().await.unwrap()
    else {
        panic!()
    };
    attempt.done(&7).await.unwrap();
    let mut reads = 0;
    backend.inject(move |method| {
        reads += u32::from(method == "read");
        (method == "read" && reads % 2 == 0)
            .then(|| Fault { error: unreachable(), is_applied: false })
    });
    assert!(matches!(client.once("x").keep(Duration::MAX).begin::<u8>().await, Ok(Begun::Done(7))));
}

#[tokio::test(start_paused = true)]
async fn holder_backs_off_while_reads_fail_and_then_detects_a_deletion() {
    let (backend, _client, guard) = hold().await;
    backend.fail(&["watch_hold"], denied());
    sleep(10 * TTL).await;
    guard.check().unwrap();
    assert_eq!(backend.store().entries.len(), 1);
    assert!(count(&backend, "watch_hold") < 50);
    backend.store().entries.clear();
    backend.recover();
    assert_eq!(timeout(TTL, guard.lost()).await, Ok(LossReason::Forced));
}

#[tokio::test(start_paused = true)]
async fn release_and_confirm_distinguish_the_end_of_the_session_from_a_deletion() {
    for (has_ended, releases) in [(true, true), (true, false), (false, true), (false, false)] {
        let (backend, _client, guard) = hold().await;
        let entry = backend.store().entries.remove(0);
        if has_ended {
            backend.store().end_session(entry.of.unwrap().0);
        }
        let error = match releases {
            true => guard.release().await.unwrap_err(),
            false => guard.confirm().await.unwrap_err(),
        };
        match error {
            Error::Lost(LossReason::SessionEnded { .. }) if has_ended => {}
            Error::Lost(LossReason::Forced) if !has_ended => {}
            other => panic!("has_ended: {has_ended}, releases: {releases}: {other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn holder_keeps_the_lock_when_a_new_queue_entry_sorts_before_its_own() {
    for is_persistent in [false, true] {
        let backend = MockBackend::default();
        let guard = client(&backend).lock("x").try_acquire().await.unwrap();
        backend.store().insert_foreign(is_persistent);
        sleep(TTL).await;
        assert_eq!(backend.store().entries.len(), 2);
        guard.confirm().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn partly_deleted_queue_entry_remains_until_the_last_guard_is_dropped() {
    let (backend, _client, guard) = hold().await;
    let reentered = guard.reenter().await.unwrap();
    backend.store().entries[0].names.pop();
    for guard in [guard, reentered] {
        assert_eq!(timeout(TTL, guard.lost()).await, Ok(LossReason::Forced));
        sleep(TTL).await;
        assert_eq!(backend.store().entries.len(), 1);
    }
    sleep(TTL).await;
    assert_eq!(backend.store().entries, []);
}

#[tokio::test(start_paused = true)]
async fn timeout_from_an_earlier_disconnect_does_not_end_a_resumed_session() {
    // One lease after the first disconnect, the client is disconnected again.
    for delay in 0..10 {
        let (backend, _client, guard) = hold().await;
        backend.store().working = Some(guard.lease());
        force_reconnect(&backend, "check");
        sleep(TTL * 2 / 3 + TTL * delay / 100).await;
        backend.recover();
        sleep(TTL / 4).await;
        assert!(count(&backend, "check") > 1);
        force_reconnect(&backend, "check");
        sleep(2 * TTL).await;
        assert_eq!(backend.store().violations, [""; 0]);
        assert_eq!(count(&backend, "end"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn retransmitted_acquire_does_not_reuse_a_queue_entry_pending_removal() {
    let backend = MockBackend::default();
    let client = client(&backend);
    backend.store().insert_foreign(false);
    force_reconnect(&backend, "dequeue");
    let (result, ()) = tokio::join!(client.lock("x").try_acquire(), async {
        sleep(TTL / 6).await;
        backend.store().remove_foreign();
        sleep(TTL).await;
        backend.recover();
    });
    assert_eq!(count(&backend, "check"), 2);
    assert!(matches!(result, Err(Error::Busy { .. })), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn retransmitted_release_is_not_reported_as_a_lost_lock() {
    let (backend, _client, guard) = hold().await;
    force_reconnect(&backend, "dequeue");
    let (result, ()) = tokio::join!(guard.release(), async {
        sleep(TTL).await;
        backend.recover();
    });
    assert_eq!(count(&backend, "check"), 2);
    result.unwrap();
}

#[tokio::test(start_paused = true)]
async fn denied_release_reports_the_reason_and_is_retried() {
    let (backend, _client, guard) = hold().await;
    backend.fail(&["dequeue"], denied());
    let error = guard.release().await.unwrap_err();
    assert!(error.to_string().contains("injected denial"), "{error}");
    backend.recover();
    sleep(TTL).await;
    assert_eq!(backend.store().entries, []);
}

#[tokio::test(start_paused = true)]
async fn waiter_fails_with_the_backend_error_when_reading_the_queue_is_denied() {
    let (backend, client, _guard) = hold().await;
    let waiter = tokio::spawn(client.lock("x").acquire());
    sleep(TTL).await;
    backend.fail(&["read_queue"], denied());
    let error = timeout(TTL, waiter).await.unwrap().unwrap().unwrap_err();
    assert!(error.to_string().contains("injected denial"), "{error}");
    assert_eq!(backend.store().entries.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn storing_a_once_result_fails_after_another_client_takes_over_the_job() {
    let backend = MockBackend::default();
    let (first, second) = (client(&backend), client(&backend));
    let begun = first.once("x").keep(Duration::MAX).begin::<u8>().await.unwrap();
    let Begun::Now(attempt) = begun else { panic!("{begun:?}") };
    // The holder has just checked its entry.
    sleep(TTL / 20).await;
    let first_record = backend.store().record.clone();
    backend.store().entries.clear();
    let _takeover =
        second.once("x").keep(Duration::MAX).repeat_interrupted().begin::<u8>().await.unwrap();
    assert_ne!(backend.store().record, first_record);
    attempt.check().expect("the loss has not been detected yet");
    let mut fault = Some(Fault { error: unreachable(), is_applied: false });
    backend.inject(move |method| fault.take_if(|_| method == "read"));
    let result = attempt.done(&7).await;
    assert!(matches!(result, Err(Error::Lost(_))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn release_that_a_close_waits_for_is_confirmed() {
    let backend = MockBackend::default();
    let client = client(&backend);
    let guard = client.lock("x").acquire().await.unwrap();
    let mut fault = Some(Fault { error: unreachable(), is_applied: false });
    backend.inject(move |method| fault.take_if(|_| method == "dequeue"));
    let ((), released) = tokio::join!(client.close(), async {
        sleep(TTL / 10).await;
        guard.release().await
    });
    released.unwrap();
}
