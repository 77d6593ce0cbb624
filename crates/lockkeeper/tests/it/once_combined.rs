//! One-time keys: requests that change a job together with its lock, and replays without the lock.

use std::time::Duration;

use lockkeeper::views::{OnceState, Output};
use lockkeeper::{Begun, Client, Error, LossReason, RefusedCode, State};
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_wire::native::{self, request, response};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

use crate::once::{begin, done};
use crate::peer::{Peer, holder, soon};
use crate::real_servers::{Node, SHORT_TTL};

/// Starts a server, and returns it with a client once it has feature level 2.
pub(crate) async fn start() -> (Node, Client) {
    let node = Node::start().await;
    let client = node.client().await;
    soon("feature level 2", client.admin().set_once_limit(1 << 30)).await.unwrap();
    (node, client)
}

pub(crate) async fn revision(client: &Client) -> u64 {
    client.admin().cluster_status().await.unwrap().revision
}

pub(crate) async fn wait_for_state(client: &Client, expected: Option<OnceState>) {
    soon("the key's state", async {
        while client.admin().get_once("x").await.unwrap().map(|key| key.state) != expected {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// A call whose attempt has started, but which receives no response on its connection.
struct Unanswered {
    proxy: FaultyProxy,
    client: Client,
    call: JoinHandle<Result<Begun<String>, Error>>,
}

impl Unanswered {
    async fn start(node: &Node, observer: &Client) -> Self {
        let proxy = FaultyProxy::start_at("127.0.0.1:0", node.address()).await;
        let builder = Client::builder().url(format!("lockkeeper://127.0.0.1:{}", proxy.port));
        let client = builder.ttl(SHORT_TTL).connect().await.unwrap();
        client.lock("session").acquire().await.unwrap().release().await.unwrap();
        proxy.lose_replies();
        let call = tokio::spawn(client.once("x").begin::<String>());
        wait_for_state(observer, Some(OnceState::Running)).await;
        Self { proxy, client, call }
    }

    async fn assert_begins(self) {
        let begun = soon("the run begins", self.call).await.unwrap().unwrap();
        let Begun::Now(attempt) = begun else { panic!("{begun:?}") };
        assert_eq!(attempt.interrupted(), [0_u64; 0]);
        attempt.done("paid").await.unwrap();
    }
}

#[tokio::test]
async fn job_takes_two_commands_and_replays_take_none() {
    let (_node, client) = start().await;
    for (key, result) in [("small", "paid".to_owned()), ("large", "x".repeat(30_000))] {
        client.lock("session").acquire().await.unwrap().release().await.unwrap();
        let before = revision(&client).await;
        let attempt = begin(client.once(key).input(&1)).await;
        let lease = attempt.lease();
        attempt.done(&result).await.unwrap();
        assert_eq!(lease.state(), State::Lost(LossReason::Released));
        // A replay neither needs the lock nor waits for it.
        let guard = client.lock(key).try_acquire().await.unwrap();
        let replay = |_| done::<String>(client.once(key).input(&1).wait_at_most(Duration::ZERO));
        let replays = (0..200).map(replay).collect::<JoinSet<_>>().join_all().await;
        assert!(replays.iter().all(|replayed| *replayed == result));
        // The server's retention clock may add a command of its own.
        let commands = revision(&client).await - before;
        assert!((3..=4).contains(&commands), "{commands} commands");
        drop(guard);
        let error = client.once(key).input(&2).begin::<String>().await.unwrap_err();
        assert!(matches!(error, Error::Refused(it) if it.code == RefusedCode::OtherInput));
    }
}

#[tokio::test]
async fn retransmitted_request_continues_its_attempt() {
    let (node, observer) = start().await;
    let unanswered = Unanswered::start(&node, &observer).await;
    unanswered.proxy.reset();
    unanswered.assert_begins().await;
}

#[tokio::test]
async fn call_settles_an_attempt_that_started_in_its_expired_session() {
    let (node, observer) = start().await;
    let unanswered = Unanswered::start(&node, &observer).await;
    unanswered.proxy.freeze(true);
    wait_for_state(&observer, Some(OnceState::Interrupted)).await;
    unanswered.proxy.freeze(false);
    unanswered.assert_begins().await;
}

#[tokio::test]
async fn cancelling_or_closing_undoes_an_attempt_that_the_caller_never_received() {
    for closes in [false, true] {
        let (node, observer) = start().await;
        let Unanswered { proxy, client, call } = Unanswered::start(&node, &observer).await;
        proxy.freeze(true);
        proxy.reset();
        let closed = client.clone();
        let closing = closes.then(|| tokio::spawn(async move { closed.close().await }));
        if closes {
            assert!(matches!(call.await.unwrap(), Err(Error::Closed)));
        } else {
            call.abort();
            assert!(call.await.unwrap_err().is_cancelled());
        }
        proxy.freeze(false);
        wait_for_state(&observer, None).await;
        drop(closing);
    }
}

#[tokio::test]
async fn replay_of_a_retransmitted_request_cancels_the_earlier_copy() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let call = tokio::spawn(client.once("x").begin_record());
    let mut link = peer.accept_session().await;
    let (number, _) = link.acquire().await;
    link.send(number, response::Body::Unavailable(native::Unavailable::default())).await;
    assert_eq!(link.acquire().await.0, number);
    link.send(number, response::Body::Once(native::Once::default())).await;
    assert!(matches!(call.await.unwrap(), Ok(Begun::Done(_))));
    let cancel = native::Cancel { acquire: number, undo: true };
    assert_eq!(link.next().await.body, Some(request::Body::Cancel(cancel)));
}

#[tokio::test]
async fn job_whose_lock_is_granted_just_before_its_timeout_starts() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let limit = Duration::from_millis(500);
    let call = tokio::spawn(client.once("job").wait_at_most(limit).begin_record());
    let (number, _) = link.acquire().await;
    link.send_granted(number, 1 << 20).await;
    let start = link.next().await;
    sleep(limit).await;
    let begun = native::Begun { state: native::begun::State::Now.into(), ..Default::default() };
    link.send(start.id, response::Body::Begun(begun)).await;
    assert!(matches!(call.await.unwrap(), Ok(Begun::Now(_))));
}

#[tokio::test]
async fn operator_resolves_only_the_interrupted_attempt_that_was_named() {
    let (_node, client) = start().await;
    let admin = client.admin();
    let output = || Output { result: b"\"paid\"".to_vec(), errors: Vec::new() };
    let is_stale =
        |result| matches!(result, Err(Error::Refused(it)) if it.code == RefusedCode::StaleToken);
    let attempt = begin(client.once("x")).await;
    let first = attempt.token();
    let running = admin.complete_interrupted("x", first, output()).await;
    assert!(matches!(running, Err(Error::Busy { .. })), "{running:?}");
    attempt.failed(1, Output::default()).await.unwrap();
    let attempt = begin(client.once("x").repeat_interrupted()).await;
    let second = attempt.token();
    attempt.failed(1, Output::default()).await.unwrap();
    assert!(is_stale(admin.complete_interrupted("x", first, output()).await));
    admin.complete_interrupted("x", second, output()).await.unwrap();
    assert!(is_stale(admin.forget_interrupted("x", second).await));
    assert_eq!(done::<String>(client.once("x")).await, "paid");
}
