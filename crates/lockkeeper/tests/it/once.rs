//! The run-once API, against a real server and a scripted one.

use std::time::{Duration, SystemTime};

use lockkeeper::views::{OnceState, Output};
use lockkeeper::{Attempt, Begun, Client, Error, OnceRequest, RefusedCode, State, Undecided};
use lockkeeper_wire::native::{self, begin_once, begun, end_once, request, response};
use serde::de::DeserializeOwned;

use crate::peer::{Link, Peer, soon};
use crate::real_servers::{Node, SHORT_TTL};

/// Begins a run, and panics unless this client is told to run the job.
pub(crate) async fn begin(request: OnceRequest) -> Attempt {
    match soon("the run begins", request.begin::<String>()).await.unwrap() {
        Begun::Now(attempt) => attempt,
        other => panic!("{other:?}"),
    }
}

pub(crate) async fn done<T: DeserializeOwned + std::fmt::Debug>(request: OnceRequest) -> T {
    match soon("a result", request.begin::<T>()).await.unwrap() {
        Begun::Done(result) => result,
        other => panic!("{other:?}"),
    }
}

async fn interrupted(request: OnceRequest) -> (Undecided, Option<u64>) {
    match soon("an interruption", request.begin::<String>()).await.unwrap() {
        Begun::Interrupted { attempt, token, since } => {
            assert!(since.elapsed().unwrap() < Duration::from_secs(600));
            (attempt, token)
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn second_caller_waits_and_receives_the_stored_result() {
    let node = Node::start().await;
    let (one, other) = (node.client().await, node.client().await);
    let payment = |client: &Client| client.once("charge/order-42").input(&("10 EUR", 42));
    let attempt = begin(payment(&one)).await;
    let (sender, mut waits) = tokio::sync::mpsc::unbounded_channel();
    let second = payment(&other).on_wait(move |view| sender.send(view.place).unwrap());
    let second = tokio::spawn(async move { done::<(String, u64)>(second).await });
    assert_eq!(soon("a queue entry", waits.recv()).await, Some(1));
    let paid = soon("the payment", attempt.run(async |lease| lease.token())).await.unwrap();
    soon("completion", attempt.done(&("receipt", paid))).await.unwrap();
    assert_eq!(soon("the second caller", second).await.unwrap(), ("receipt".to_owned(), paid));

    let error = other.once("charge/order-42").input("99 EUR").begin::<()>().await.unwrap_err();
    let Error::Refused(no) = &error else { panic!("{error:?}") };
    assert_eq!(no.code, RefusedCode::OtherInput, "{error}");
    // A caller that does not know the result type can still read the record.
    let error = payment(&one).begin::<u8>().await.unwrap_err();
    assert!(matches!(error, Error::NoResult { .. }), "{error:?}");
    let record = one.admin().get_once("charge/order-42").await.unwrap().unwrap();
    assert_eq!((record.state, record.attempts), (OnceState::Done, vec![paid]));
    assert_eq!(record.kept, None);
}

#[tokio::test]
async fn attempt_dropped_without_an_outcome_is_reported_as_interrupted() {
    let node = Node::start().await;
    let client = node.client().await;
    let attempt = begin(client.once("x")).await;
    let first = attempt.token();
    drop(attempt);
    // A caller that drops the attempt without deciding leaves the record unchanged.
    for _ in 0..2 {
        let (attempt, token) = interrupted(client.once("x")).await;
        assert_eq!((token, attempt.attempts()), (Some(first), &[first][..]));
    }
    // `repeat_interrupted` runs again, and the outcome of the earlier attempt stays unknown.
    let attempt = begin(client.once("x").repeat_interrupted()).await;
    assert_eq!(attempt.interrupted(), [first]);
    let second = attempt.token();
    let output = Output { result: b"half".to_vec(), errors: b"oops".to_vec() };
    soon("a failure", attempt.failed(3, output.clone())).await.unwrap();
    let record = client.admin().get_once("x").await.unwrap().unwrap();
    assert_eq!((record.failed, record.output), (Some(3), Some(output)));
    let (attempt, _) = interrupted(client.once("x")).await;
    assert_eq!(attempt.attempts(), [first, second]);
    // `again` declares that the earlier attempts had no effect, so only the new attempt is
    // recorded.
    let attempt = soon("a new attempt", attempt.again()).await.unwrap();
    assert!(attempt.interrupted().is_empty());
    drop(attempt);
    let (attempt, _) = interrupted(client.once("x")).await;
    soon("a decision", attempt.undone()).await.unwrap();
    let attempt = begin(client.once("x")).await;
    soon("the next request", attempt.undone()).await.unwrap();
    assert_eq!(client.admin().get_once("x").await.unwrap(), None);
    // The caller finds that the interrupted attempt had completed, and stores its result.
    drop(begin(client.once("x")).await);
    let (attempt, _) = interrupted(client.once("x")).await;
    soon("the result", attempt.done("found")).await.unwrap();
    assert_eq!(done::<String>(client.once("x")).await, "found");
}

#[tokio::test]
async fn result_is_rejected_after_the_lock_is_lost() {
    let node = Node::start().await;
    let client = node.builder().ttl(SHORT_TTL).connect().await.unwrap();
    let attempt = begin(client.once("x")).await;
    let token = attempt.token();
    client.admin().revoke("x", token, true).await.unwrap();
    let error = soon("a rejection", attempt.done("late")).await.unwrap_err();
    assert!(matches!(error, Error::Lost(_)), "{error:?}");
    let (attempt, reported) = interrupted(client.once("x")).await;
    assert_eq!(reported, Some(token));
    assert!(matches!(attempt.state(), State::Held));
}

#[tokio::test]
async fn oversized_result_completes_the_job_without_a_result() {
    let node = Node::start().await;
    let client = node.client().await;
    let output = |len| Output { result: vec![0; len], errors: vec![0; 1 << 10] };
    let attempt = begin(client.once("x")).await;
    soon("a result", attempt.done_with(output(31 << 10))).await.unwrap();
    let attempt = begin(client.once("y")).await;
    let error = soon("an error", attempt.done_with(output((31 << 10) + 1))).await.unwrap_err();
    assert!(matches!(error, Error::NoResult { .. }), "{error:?}");
    let record = client.admin().get_once("y").await.unwrap().unwrap();
    assert_eq!((record.state, record.output), (OnceState::Done, Some(Output::not_stored())));
}

#[tokio::test]
async fn next_periodic_run_is_scheduled_from_the_request_time_of_the_previous_run() {
    let node = Node::start().await;
    let client = node.client().await;
    let every = |interval| client.once("nightly").every(Duration::from_secs(interval));
    let before = SystemTime::now();
    soon("a run", begin(every(3_600)).await.done("first")).await.unwrap();
    assert_eq!(done::<String>(every(3_600)).await, "first");
    // The next run is due after 90% of the interval.
    let second = loop {
        match soon("a response", every(2).begin::<String>()).await.unwrap() {
            Begun::Now(attempt) => break attempt,
            Begun::Done(result) => assert_eq!(result, "first"),
            other @ Begun::Interrupted { .. } => panic!("{other:?}"),
        }
    };
    assert!(before.elapsed().unwrap() >= Duration::from_millis(1_800));
    soon("completion", second.done("second")).await.unwrap();
    let page = client.admin().list_onces("", None, true, 0).await.unwrap();
    assert_eq!((page.items.len(), page.more, page.doubt), (1, false, None));
    for wrong in [Duration::ZERO, Duration::from_millis(999), Duration::MAX] {
        let error = client.once("nightly").every(wrong).begin::<()>().await.unwrap_err();
        let Error::Refused(no) = &error else { panic!("{error:?}") };
        assert_eq!(no.code, RefusedCode::LimitReached, "{error}");
    }
}

#[tokio::test]
async fn forget_once_requires_an_idle_key_and_the_current_fencing_token() {
    let node = Node::start().await;
    let client = node.client().await;
    let attempt = begin(client.once("x")).await;
    let (token, admin) = (attempt.token(), client.admin());
    let error = admin.forget_once("x", token).await.unwrap_err();
    assert!(matches!(error, Error::Busy { .. }), "{error:?}");
    drop(attempt);
    let (attempt, _) = interrupted(client.once("x")).await;
    drop(attempt);
    let error = admin.forget_once("x", token - 1).await.unwrap_err();
    assert!(matches!(&error, Error::Refused(no) if no.code == RefusedCode::StaleToken), "{error}");
    admin.forget_once("x", token).await.unwrap();
    let error = admin.forget_once("x", token).await.unwrap_err();
    assert!(matches!(&error, Error::Refused(no) if no.code == RefusedCode::NotBegun), "{error}");
    admin.trust_onces().await.unwrap();
    drop(begin(client.once("x")).await);
}

/// Reads a `BeginOnce` request and sends `outcome`. If `outcome` is `None`, ends the session
/// instead.
async fn respond_to_begin(
    link: &mut Link,
    outcome: Option<(begun::State, &[u64])>,
) -> begin_once::Again {
    let request = link.next().await;
    let Some(request::Body::BeginOnce(begin)) = request.body else { panic!("{request:?}") };
    let body = match outcome {
        Some((state, attempts)) => {
            let (state, attempts) = (state.into(), attempts.to_vec());
            response::Body::Begun(native::Begun { state, attempts, since_stamp_ms: 0 })
        }
        None => {
            let reason = "expired".into();
            response::Body::SessionEndedEvent(native::SessionEndedEvent { reason })
        }
    };
    link.send(if outcome.is_some() { request.id } else { 0 }, body).await;
    begin.again()
}

/// Accepts the next session and grants its first acquire request.
async fn grant(peer: &Peer, token: u64) -> Link {
    let mut link = peer.accept_session().await;
    let (number, _) = link.acquire().await;
    link.send_granted(number, token).await;
    link
}

/// Like [`grant`], for a call that has lost its first session and therefore reads the record.
async fn grant_again(peer: &Peer, token: u64) -> Link {
    let mut link = grant(peer, token).await;
    let query = link.next().await;
    assert!(matches!(query.body, Some(request::Body::GetOnce(_))), "{query:?}");
    link.send(query.id, response::Body::Once(native::Once::default())).await;
    link
}

#[tokio::test]
async fn cancelling_a_once_begin_call_rolls_back_the_recorded_start() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let pending = tokio::spawn(client.once("x").begin::<String>());
    let mut link = grant(&peer, 10).await;
    assert!(matches!(link.next().await.body, Some(request::Body::BeginOnce(_))));
    pending.abort();
    let Some(request::Body::EndOnce(end)) = link.next().await.body else {
        panic!("expected an EndOnce request")
    };
    assert_eq!((end.acquire, end.end), (1, Some(end_once::End::Undone(true))));
    link.release().await;
}

#[tokio::test]
async fn once_attempt_whose_begin_response_was_lost_is_not_reported_as_interrupted() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let pending = tokio::spawn(client.once("x").begin::<String>());
    // The start is recorded but the response is lost. The same happens to the retry.
    respond_to_begin(&mut grant(&peer, 10).await, None).await;
    let mut link = grant_again(&peer, 20).await;
    respond_to_begin(&mut link, Some((begun::State::Interrupted, &[10]))).await;
    assert_eq!(respond_to_begin(&mut link, None).await, begin_once::Again::Settled);
    let mut link = grant_again(&peer, 30).await;
    respond_to_begin(&mut link, Some((begun::State::Interrupted, &[20]))).await;
    // Attempt 3 belongs to another run, so it is reported as interrupted.
    respond_to_begin(&mut link, Some((begun::State::Now, &[3, 10]))).await;
    let begun = soon("the run begins", pending).await.unwrap().unwrap();
    let Begun::Now(attempt) = begun else { panic!("{begun:?}") };
    assert_eq!((attempt.token(), attempt.interrupted()), (30, &[3][..]));
}

#[tokio::test]
async fn failure_to_resolve_an_interrupted_run_leaves_its_record_unchanged() {
    let node = Node::start().await;
    let client = node.client().await;
    let first = begin(client.once("x")).await;
    let token = first.token();
    drop(first);
    let (attempt, _) = interrupted(client.once("x")).await;
    let error = attempt.done(&"long".repeat(8 << 10)).await.unwrap_err();
    assert!(matches!(error, Error::NoResult { .. }), "{error:?}");
    assert_eq!(interrupted(client.once("x")).await.0.attempts(), [token]);
}

#[tokio::test]
async fn result_in_flight_at_session_end_has_an_unknown_outcome() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let pending = tokio::spawn(client.once("x").begin::<String>());
    let mut link = grant(&peer, 10).await;
    respond_to_begin(&mut link, Some((begun::State::Now, &[]))).await;
    let Ok(Begun::Now(attempt)) = soon("the run begins", pending).await.unwrap() else {
        panic!("the run did not begin")
    };
    let storing = tokio::spawn(async move { attempt.done("receipt").await });
    assert!(matches!(link.next().await.body, Some(request::Body::EndOnce(_))));
    let ended = native::SessionEndedEvent { reason: "expired".into() };
    link.send(0, response::Body::SessionEndedEvent(ended)).await;
    let error = soon("an error", storing).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
}
