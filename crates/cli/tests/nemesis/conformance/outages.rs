//! Conformance tests of server failures, network faults and paused clients.

use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper::views::OnceState;
use lockkeeper_sim::Nanos;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::agent::TIMEOUT;
use super::{LONG_TTL, finish, for_each_client, kill_leader, set_flows, set_links, start};
use crate::backend::{self, Backend};
use crate::clock;
use crate::proxy::{Flow, Link};
use crate::servers::INITIAL_SERVERS;

/// A TTL that tests wait out.
const SHORT_TTL: Duration = Duration::from_secs(4);

pub(crate) async fn holds_and_queue_positions_survive_killed_leaders() {
    let subjects = start("leader-killed").await;
    let mut queues = Vec::new();
    for subject in &subjects {
        let client = subject.connect(LONG_TTL).await;
        let mut queue = vec![subject.acquire(&client, json!({})).await.0];
        for _ in 0..3 {
            let mut waiter = subject.request(&client, json!({}));
            waiter.expect("queued").await;
            queue.push(waiter);
        }
        queues.push(queue);
    }
    for round in 0..3 {
        let releases: Vec<_> = queues.iter().map(|queue| queue[round].release()).collect();
        kill_leader(&subjects[0].harness).await;
        for (queue, mut release) in queues.iter_mut().zip(releases) {
            release.expect("ok").await;
            queue[round + 1].expect("held").await;
        }
    }
    for (subject, queue) in subjects.iter().zip(&queues) {
        subject.until_lock_has(1, 0).await;
        assert!(queue[3].deadline().await.is_some(), "{:?}", queue[3]);
    }
    finish(&subjects).await;
}

pub(crate) async fn requests_with_lost_replies_execute_once() {
    for_each_client("lost-replies", async |subject| {
        let set = |link| set_links(&subject.harness, subject.agent.endpoint, link);
        // etcd shows a fencing token only to its holder.
        let is_same = |token, shown| token == shown || backend::selected() == Some(Backend::Etcd);
        let client = subject.connect(LONG_TTL).await;
        subject.acquire(&client, json!({})).await.0.release().expect("ok").await;

        set(Link::OnlyHandles);
        let mut hold = subject.request(&client, json!({ "wait": false }));
        let granted = subject.until_lock_has(1, 0).await.expect("the lock is held").holds[0].token;
        set(Link::Open);
        assert!(is_same(hold.expect("held").await.token, granted), "{hold:?}");

        set(Link::NoReplies);
        let mut release = hold.release();
        let guard = subject.rival_acquires().await;
        set(Link::Open);
        release.expect("ok").await;
        guard.confirm().await.expect("the repeated release must not affect the next holder");

        // The grant of a queued request is lost.
        let mut waiter = subject.request(&client, json!({}));
        waiter.expect("queued").await;
        set(Link::NoReplies);
        guard.release().await.expect("the lock should be held");
        let granted = subject.until_lock_has(1, 0).await.expect("the lock is held").holds[0].token;
        set(Link::Open);
        assert!(is_same(waiter.expect("held").await.token, granted), "{waiter:?}");
        waiter.release().expect("ok").await;

        // On a backend, the write of a result needs the response to a read.
        if backend::selected().is_some() {
            return;
        }
        // The acknowledgement of a stored result is lost.
        let mut once = client.then("once", json!({ "key": subject.lock }));
        once.expect("work").await;
        set(Link::NoReplies);
        once.then("answer", json!({ "value": 7 }));
        let stored = async {
            let state =
                async || Some(subject.rival.admin().get_once(&subject.lock).await.ok()??.state);
            while state().await != Some(OnceState::Done) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(TIMEOUT, stored).await.expect("the result was not stored");
        set(Link::Open);
        assert_eq!(once.expect("result").await.value, 7);
        subject.until_lock_has(0, 0).await;
    })
    .await;
}

/// The client stops its work by its own deadline, and recovers when the network does.
pub(crate) async fn black_holed_client_loses_its_lock_first() {
    for_each_client("black-hole", async |subject| {
        let client = subject.connect(SHORT_TTL).await;
        let (mut hold, _) = subject.acquire(&client, json!({})).await;
        let work = json!({ "lock": format!("{}/work", subject.lock) });
        let mut work = subject.acquire(&client, work).await.0.then("run", json!({}));
        work.expect("working").await;
        let mut waiter = subject.request(&client, json!({}));
        waiter.expect("queued").await;

        set_flows(&subject.harness, subject.agent.endpoint, Flow::Hold);
        let last_claim = async {
            let mut last = 0;
            while let Some(deadline) = hold.deadline().await {
                last = deadline;
                sleep(Duration::from_millis(50)).await;
            }
            last
        };
        let granted = async { (subject.rival_acquires().await, clock::now()) };
        let (last_claim, (guard, granted_at)) = tokio::join!(last_claim, granted);
        assert!(last_claim < granted_at, "{hold:?} claimed the lock after the next grant");
        hold.expect("lost").await;
        let was_suspended = hold.skipped.contains(&"suspended".to_owned());
        assert!(
            was_suspended || subject.agent.language.uses_http(),
            "{hold:?} was never suspended"
        );
        work.expect("stopped").await;
        work.expect_error("LK-LOST").await;

        // The waiter joins the queue again in a new session. The lost lock stays lost.
        set_flows(&subject.harness, subject.agent.endpoint, Flow::Pass);
        subject.until_lock_has(1, 1).await;
        guard.release().await.expect("the lock should be held");
        waiter.expect("held").await;
        assert_eq!(hold.deadline().await, None, "{hold:?}");
        hold.release().expect_error("LK-LOST").await;
        subject.until_lock_has(1, 0).await;
    })
    .await;
}

/// Each server is black-holed in turn, so the client's server is among them.
pub(crate) async fn client_fails_over_from_a_black_holed_server() {
    const TTL: Duration = Duration::from_secs(8);
    for_each_client("failover", async |subject| {
        let client = subject.connect(TTL).await;
        let (hold, _) = subject.acquire(&client, json!({})).await;
        for id in INITIAL_SERVERS {
            subject.harness.net.set_flow(subject.agent.endpoint, id, Flow::Hold);
            subject.until_renewed_past(&hold, clock::now() + TTL.as_nanos() as Nanos).await;
            set_flows(&subject.harness, subject.agent.endpoint, Flow::Pass);
        }
        hold.release().expect("ok").await;
    })
    .await;
}

/// The client's first action after `SIGCONT` must see the loss, without any news from a server.
pub(crate) async fn client_paused_past_its_lease_knows_that_it_lost() {
    for_each_client("pause", async |subject| {
        let client = subject.connect(SHORT_TTL).await;
        let (mut hold, _) = subject.acquire(&client, json!({})).await;
        let key = json!({ "key": format!("{}/job", subject.lock) });
        let mut once = client.then("once", key.clone());
        once.expect("work").await;

        subject.agent.signal(Signal::STOP);
        set_flows(&subject.harness, subject.agent.endpoint, Flow::Hold);
        let guard = subject.rival_acquires().await;
        // The job of an HTTP client has its own session, which can expire later.
        let job = subject.rival.lock(format!("{}/job", subject.lock)).wait_at_most(TIMEOUT);
        drop(job.acquire().await.expect("the job's lock should expire"));
        let mut check = hold.then("check", json!({}));
        once.then("answer", json!({ "value": "late" }));
        subject.agent.signal(Signal::CONT);
        assert_eq!(check.expect("checked").await.deadline, None, "{hold:?}");
        hold.expect("lost").await;
        once.expect_error("LK-LOST").await;

        set_flows(&subject.harness, subject.agent.endpoint, Flow::Pass);
        hold.release().expect_error("LK-LOST").await;
        client.then("once", key).expect_error("LK-ONCE-INTERRUPTED").await;
        guard.confirm().await.expect("the next holder must keep the lock");
    })
    .await;
}

/// The servers record the start of the job, and the session expires before the client can undo it.
pub(crate) async fn job_that_is_cancelled_during_an_outage_can_be_retried() {
    const TTL: Duration = Duration::from_secs(15);
    let subjects = start("late-undo").await;
    let harness = &subjects[0].harness;
    let clients = join_all(subjects.iter().map(async |subject| {
        let client = subject.connect(TTL).await;
        let other = json!({ "lock": format!("{}/other", subject.lock) });
        (subject.acquire(&client, other).await.0, client)
    }))
    .await;
    let jobs = join_all(subjects.iter().zip(&clients).map(async |(subject, (_, client))| {
        for id in INITIAL_SERVERS {
            match subject.agent.language.uses_http() {
                true => harness.net.set_link(subject.agent.endpoint, id, Link::OnlyHandles),
                false => harness.net.set_flow(id, subject.agent.endpoint, Flow::Hold),
            }
        }
        let job = client.then("once", json!({ "key": subject.lock }));
        subject.until_lock_has(1, 0).await;
        job
    }))
    .await;

    for id in INITIAL_SERVERS {
        harness.servers.lock().kill(id);
    }
    join_all(jobs.into_iter().zip(clients).map(|(mut job, (mut hold, _))| async move {
        job.cancel();
        job.expect("cancelled").await;
        hold.expect("lost").await;
        hold.release().expect_error("LK-LOST").await;
    }))
    .await;
    for id in INITIAL_SERVERS {
        harness.servers.lock().start(id);
    }

    join_all(subjects.iter().map(async |subject| {
        set_flows(harness, subject.agent.endpoint, Flow::Pass);
        set_links(harness, subject.agent.endpoint, Link::Open);
        subject.until_lock_has(0, 0).await;
        let mut retry = subject.connect(TTL).await.then("once", json!({ "key": subject.lock }));
        retry.expect("work").await;
        retry.then("answer", json!({ "value": 7 }));
        assert_eq!(retry.expect("result").await.value, 7);
    }))
    .await;
    finish(&subjects).await;
}
