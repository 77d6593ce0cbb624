//! Sessions that open with their first acquire, and end with their last release.

use std::time::Duration;

use lockkeeper::views::{OnceState, Output};
use lockkeeper::{Begun, Client, Error};
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_wire::native::{self, refused, request, response};
use tokio::time::sleep;

use crate::once::{begin, done};
use crate::once_combined::{revision, start, wait_for_state};
use crate::peer::{LONG_TTL, Link, Peer, acquire, granted, soon};
use crate::real_servers::Node;

async fn through_proxy(node: &Node) -> (FaultyProxy, Client) {
    let proxy = FaultyProxy::start_at("127.0.0.1:0", node.address()).await;
    let builder = Client::builder().url(format!("lockkeeper://127.0.0.1:{}", proxy.port));
    (proxy, builder.ttl(LONG_TTL * 10).connect().await.unwrap())
}

async fn session_count(observer: &Client) -> usize {
    observer.admin().sessions(None, 100).await.unwrap().items.len()
}

async fn wait_for_sessions(observer: &Client, expected: usize) {
    soon("the number of sessions", async {
        while session_count(observer).await != expected {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

/// Returns the fewest commands of three runs, because the server also commits some of its own.
async fn commands(observer: &Client, run: impl AsyncFn(usize)) -> u64 {
    let mut counts = Vec::new();
    for index in 0..3 {
        let before = revision(observer).await;
        run(index).await;
        counts.push(revision(observer).await - before);
    }
    counts.into_iter().min().unwrap()
}

#[tokio::test]
async fn process_needs_two_commands_for_a_lock_or_job_and_none_for_a_replay() {
    let (node, observer) = start().await;
    let lock = async |_| {
        let client = node.client().await;
        let guard = client.lock("x").acquire().await.unwrap();
        client.close_with_last_release();
        guard.release().await.unwrap();
        client.close().await;
    };
    let job = async |index| {
        let client = node.builder().connect_lazy().unwrap();
        let attempt = begin(client.once(format!("job/{index}"))).await;
        client.close_with_last_release();
        attempt.done("paid").await.unwrap();
        client.close().await;
    };
    let replay = async |index| {
        let client = node.builder().connect_lazy().unwrap();
        assert_eq!(done::<String>(client.once(format!("job/{index}"))).await, "paid");
        client.close().await;
    };

    assert_eq!(commands(&observer, lock).await, 2);
    assert_eq!(commands(&observer, job).await, 2);
    assert_eq!(commands(&observer, replay).await, 0);
    assert_eq!(session_count(&observer).await, 0);
}

#[tokio::test]
async fn job_that_an_unanswered_opening_has_started_is_not_interrupted() {
    let (node, observer) = start().await;
    let (proxy, client) = through_proxy(&node).await;
    proxy.lose_replies();
    let call = tokio::spawn(client.once("x").begin::<String>());
    wait_for_state(&observer, Some(OnceState::Running)).await;

    proxy.reset();
    let begun = soon("the run begins", call).await.unwrap().unwrap();
    let Begun::Now(attempt) = begun else { panic!("{begun:?}") };
    assert_eq!(attempt.interrupted(), [0_u64; 0]);
    attempt.done("paid").await.unwrap();
    wait_for_sessions(&observer, 1).await;
}

#[tokio::test]
async fn client_that_closes_reverses_its_unanswered_opening() {
    let (node, observer) = start().await;
    let (proxy, client) = through_proxy(&node).await;
    proxy.lose_replies();
    let call = tokio::spawn(client.once("x").begin::<String>());
    wait_for_state(&observer, Some(OnceState::Running)).await;

    call.abort();
    let closing = tokio::spawn(async move { client.close().await });
    wait_for_state(&observer, None).await;
    wait_for_sessions(&observer, 0).await;
    closing.abort();
}

#[tokio::test]
async fn outcome_whose_response_was_lost_is_found_in_the_record() {
    for succeeds in [true, false] {
        let (node, observer) = start().await;
        let (proxy, client) = through_proxy(&node).await;
        let attempt = begin(client.once("x")).await;
        client.close_with_last_release();

        proxy.lose_replies();
        let ending = tokio::spawn(async move {
            match succeeds {
                true => attempt.done("paid").await,
                false => attempt.failed(3, Output::default()).await,
            }
        });
        wait_for_sessions(&observer, 0).await;
        proxy.reset();
        soon("the outcome", ending).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn outcome_that_the_record_does_not_show_is_unknown() {
    let (node, observer) = start().await;
    let (proxy, client) = through_proxy(&node).await;
    let attempt = begin(client.once("x")).await;
    client.close_with_last_release();

    proxy.lose_replies();
    let token = attempt.token();
    let ending = tokio::spawn(attempt.done("paid"));
    wait_for_sessions(&observer, 0).await;
    observer.admin().forget_once("x", token).await.unwrap();
    proxy.reset();
    let error = soon("the outcome", ending).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
}

#[tokio::test]
async fn release_whose_response_was_lost_is_not_a_lost_lock() {
    let (node, observer) = start().await;
    let (proxy, client) = through_proxy(&node).await;
    let guard = client.lock("x").acquire().await.unwrap();
    client.close_with_last_release();

    proxy.lose_replies();
    let releasing = tokio::spawn(guard.release());
    wait_for_sessions(&observer, 0).await;
    proxy.reset();
    soon("the release", releasing).await.unwrap().unwrap();
}

/// Accepts a connection that offers a combined open, and returns it with that request.
async fn accept_opening(peer: &Peer) -> (Link, u64, native::OpenAndAcquire) {
    let mut link = peer.accept_without_handshake().await;
    link.opening = Some(native::Opening { cluster: vec![7; 16], revision: 9 });
    link.send_handshake().await;

    let request = link.next().await;
    let Some(request::Body::OpenAndAcquire(open)) = request.body else { panic!("{request:?}") };
    assert_eq!(open.opening, link.opening);
    (link, request.id, open)
}

#[tokio::test]
async fn session_id_of_a_combined_open_is_never_used_again() {
    for is_refused in [true, false] {
        let peer = Peer::listen().await;
        let client = Peer::builder(&[&peer]).connect_lazy().unwrap();
        let call = acquire(&client, "x");
        let (mut link, id, open) = accept_opening(&peer).await;
        let first = open.open.unwrap().session;

        if is_refused {
            let code = refused::Code::UnknownSession.into();
            let refused = native::Refused { code, ..Default::default() };
            link.send(id, response::Body::Refused(refused)).await;
        } else {
            drop(link);
            link = peer.accept().await;
            let request = link.next().await;
            let Some(request::Body::AbandonOpening(old)) = request.body else {
                panic!("{request:?}")
            };
            assert_eq!((old.session, old.acquire), (first, open.id));
            link.send_done(request.id).await;
        }

        let plain = link.confirm_session(native::SessionState::default()).await.body;
        assert!(matches!(plain, Some(request::Body::OpenSession(it)) if it.session != first));
        let (number, _) = link.acquire().await;
        link.send_granted(number, 5).await;
        assert_ne!(granted(call).await.session().id.0, first);
    }
}

#[tokio::test]
async fn lease_counts_from_the_combined_open() {
    const DELAY: Duration = Duration::from_millis(300);
    let peer = Peer::listen().await;
    let client = Peer::builder(&[&peer]).connect_lazy().unwrap();
    let call = acquire(&client, "x");
    let (mut link, id, open) = accept_opening(&peer).await;
    link.confirms = false;

    sleep(DELAY).await;
    let session = open.open.unwrap().session;
    let state = native::SessionState { session, ..Default::default() };
    link.send(id, response::Body::SessionState(state)).await;
    link.send_granted(open.id, 5).await;

    // The lease also has a margin of 2% for clock drift.
    assert!(granted(call).await.remaining() + DELAY < LONG_TTL.mul_f64(0.98));
}
