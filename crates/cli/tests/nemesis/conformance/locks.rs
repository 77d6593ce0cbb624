//! Conformance tests of lock modes, queues, cancellation, revocation and leader election.

use std::time::Duration;

use lockkeeper_sim::Nanos;
use serde_json::json;
use tokio::time::sleep;

use super::agent::{ENCLOSING_SESSION, Language};
use super::{LONG_TTL, Subject, finish, for_each_client, set_flows, start};
use crate::clock;
use crate::proxy::Flow;
use crate::rng::TestRng;
use crate::servers::INITIAL_SERVERS;

pub(crate) async fn modes_and_errors() {
    for_each_client("modes", async |subject| {
        let client = subject.connect(LONG_TTL).await;
        let request = |options| subject.request(&client, options);

        let (mut hold, token) = subject.acquire(&client, json!({})).await;
        request(json!({ "wait": false })).expect_error("LK-BUSY").await;
        request(json!({ "timeout_ms": 1_500 })).expect_error("LK-TIMEOUT").await;
        request(json!({ "mode": "1/3" })).expect_error("LK-MODE-CONFLICT").await;
        request(json!({ "lock": "a//b" })).expect_error("LK-BAD-REQUEST").await;
        if !subject.agent.language.uses_http() {
            let mut inner = hold.then("reenter", json!({}));
            assert_eq!(inner.expect("held").await.token, token);
            std::mem::replace(&mut hold, inner).release().expect("ok").await;
        }
        let labels = subject.until_lock_has(1, 0).await.unwrap().holds.remove(0).owner.labels;
        let has_parent = labels.contains(&("parent".to_owned(), ENCLOSING_SESSION.to_owned()));
        assert!(has_parent || crate::backend::selected().is_some(), "{hold:?} has {labels:?}");
        assert!(hold.deadline().await.is_some(), "{hold:?} was released with the outer hold");
        hold.release().expect("ok").await;

        let modes = [("s", "s", "x"), ("2/3", "1/3", "3/3"), ("1/20", "1/2", "2/20")];
        for (first, second, third) in modes {
            let (first, _) = subject.acquire(&client, json!({ "mode": first })).await;
            let (second, _) = subject.acquire(&client, json!({ "mode": second })).await;
            let mut third = request(json!({ "mode": third }));
            third.expect("queued").await;
            first.release().expect("ok").await;
            subject.until_lock_has(1, 1).await;
            second.release().expect("ok").await;
            assert!(third.expect("held").await.token > token);
            third.release().expect("ok").await;
        }
    })
    .await;
}

/// The holds have no callback, so a client cannot know whether work is running under them.
pub(crate) async fn closing_releases_no_lock_in_use() {
    const TTL: Duration = Duration::from_secs(4);
    for_each_client("close", async |subject| {
        // Closing cancels the waiters, and waits for the release.
        let client = subject.connect(LONG_TTL).await;
        let (hold, _) = subject.acquire(&client, json!({})).await;
        let mut waiter = subject.request(&client, json!({}));
        waiter.expect("queued").await;
        let mut closing = client.then("close", json!({}));
        waiter.expect_error("LK-CLOSED").await;
        subject.until_lock_has(1, 0).await;
        let released_at = clock::now();
        hold.release().expect("ok").await;
        assert!(closing.expect("ok").await.at > released_at, "{closing:?} did not wait");
        subject.until_lock_has(0, 0).await;

        // Without a release, closing still ends. The holder loses the lock, which then expires.
        let client = subject.connect(TTL).await;
        let (hold, _) = subject.acquire(&client, json!({})).await;
        let (closed_at, mut closing) = (clock::now(), client.then("close", json!({})));
        let _guard = subject.rival_acquires().await;
        assert!(clock::now() > closed_at + TTL.as_nanos() as Nanos, "{hold:?} was handed over");
        assert_eq!(hold.deadline().await, None, "{hold:?}");
        closing.expect_one_of(&["ok", "error"]).await;
        let language = subject.agent.language;
        if language == Language::Rust || language.uses_http() {
            let log = subject.harness.directory.join(format!("agent-{language:?}.log"));
            let log = std::fs::read_to_string(log).expect("cannot read the log");
            assert!(log.contains("closed with 1 unreleased lock"), "{language:?}: {log}");
        }
    })
    .await;
}

pub(crate) async fn languages_share_one_fifo_queue() {
    let subjects = start("fifo").await;
    let guard = subjects[0].rival_acquires().await;
    let mut waiters = Vec::new();
    for subject in subjects.iter().chain(subjects.iter().rev()) {
        let client = subject.connect(LONG_TTL).await;
        let mut waiter = subject.request(&client, json!({ "lock": guard.name() }));
        waiter.expect("queued").await;
        waiters.push(waiter);
    }
    let mut previous = guard.token();
    guard.release().await.expect("the lock should be held");
    for mut waiter in waiters {
        let token = waiter.expect("held").await.token;
        assert!(std::mem::replace(&mut previous, token) < token);
        waiter.release().expect("ok").await;
    }
    finish(&subjects).await;
}

/// The session outlasts the test, so only the client's cancellation can free the lock.
pub(crate) async fn cancellation_racing_a_grant_leaks_no_lock() {
    for_each_client("cancel", async |subject| {
        let client = subject.connect(LONG_TTL).await;
        let mut rng = TestRng::new(subject.agent.endpoint.into());
        let (net, endpoint) = (&subject.harness.net, subject.agent.endpoint);
        for round in 0..30 {
            let guard = subject.rival_acquires().await;
            let mut waiter = subject.request(&client, json!({}));
            waiter.expect("queued").await;
            if round % 3 == 0 {
                // The servers grant the lock, but the client cancels before it can know that.
                INITIAL_SERVERS.into_iter().for_each(|id| net.set_flow(id, endpoint, Flow::Hold));
                guard.release().await.expect("the lock should be held");
                subject.until_lock_has(1, 0).await;
                waiter.cancel();
                waiter.expect("cancelled").await;
                set_flows(&subject.harness, endpoint, Flow::Pass);
            } else {
                drop(guard);
                sleep(rng.millis(0, 12)).await;
                waiter.cancel();
                if waiter.expect_one_of(&["held", "cancelled"]).await.event == "held" {
                    waiter.release().expect("ok").await;
                }
            }
            subject.until_lock_has(0, 0).await;
        }

        // The client cancels a request that the servers have not received yet.
        set_flows(&subject.harness, endpoint, Flow::Hold);
        let mut delayed = subject.request(&client, json!({}));
        let mut timed_out = subject.request(&client, json!({ "timeout_ms": 100 }));
        timed_out.expect("error").await;
        delayed.cancel();
        delayed.expect("cancelled").await;
        set_flows(&subject.harness, endpoint, Flow::Pass);
        subject.acquire(&client, json!({})).await.0.release().expect("ok").await;
        subject.until_lock_has(0, 0).await;
    })
    .await;
}

pub(crate) async fn revocation() {
    const TTL: Duration = Duration::from_secs(6);
    for_each_client("revoke", async |subject| {
        let client = subject.connect(TTL).await;
        let other = json!({ "lock": format!("{}/other", subject.lock) });
        let (other, _) = subject.acquire(&client, other).await;

        // A holder that releases a revoked lock keeps its session.
        let (mut hold, token) = subject.acquire(&client, json!({})).await;
        revoke(subject, &subject.lock, token, false).await;
        hold.expect("revoked").await;
        hold.release().expect("ok").await;
        subject.until_renewed_past(&other, clock::now() + TTL.as_nanos() as Nanos).await;

        // A forced release ends only that hold.
        let (mut hold, token) = subject.acquire(&client, json!({})).await;
        revoke(subject, &subject.lock, token, true).await;
        hold.expect("lost").await;
        assert_eq!(hold.deadline().await, None, "{hold:?}");
        assert!(other.deadline().await.is_some(), "{other:?}");

        // A holder that ignores a revocation loses the lock before the next client gets it.
        let (mut hold, token) = subject.acquire(&client, json!({})).await;
        revoke(subject, &subject.lock, token, false).await;
        let _guard = subject.rival_acquires().await;
        assert_eq!(hold.deadline().await, None, "{hold:?}");
        hold.expect("lost").await;
    })
    .await;
}

async fn revoke(operator: &Subject, lock: &str, token: u64, now: bool) {
    operator.rival.admin().revoke(lock, token, now).await.expect("failed to revoke the lock");
}

/// Each candidate leads in turn. A revoked leader stops its work and rejoins the queue.
pub(crate) async fn leader_election() {
    let subjects = start("election").await;
    let (first, mut candidates) = (&subjects[0], Vec::new());
    for (waiters, subject) in (0..).zip(&subjects) {
        let client = subject.connect(LONG_TTL).await;
        candidates.push(client.then("elect", json!({ "lock": first.lock })));
        first.until_lock_has(1, waiters).await;
    }
    let (mut stopped_at, waiters) = (0, candidates.len() as u32 - 1);
    // A backend cannot revoke a lock.
    for candidate in candidates.iter_mut().filter(|_| crate::backend::selected().is_none()) {
        let working = candidate.expect("working").await;
        assert!(working.at > stopped_at, "{candidate:?} started before the last leader stopped");
        first.until_lock_has(1, waiters).await;
        revoke(first, &first.lock, working.token, false).await;
        stopped_at = candidate.expect("stopped").await.at;
    }
    for candidate in &mut candidates {
        assert!(candidate.expect("working").await.at > stopped_at, "{candidate:?}");
        candidate.cancel();
        stopped_at = candidate.expect("stopped").await.at;
        candidate.expect("cancelled").await;
    }
    first.until_lock_has(0, 0).await;
    finish(&subjects).await;
}
