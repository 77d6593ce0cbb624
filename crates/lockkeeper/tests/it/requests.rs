//! Request numbering, retransmission and cancellation.

use lockkeeper::{Error, LossReason, State};
use lockkeeper_wire::native::{self, request, response};

use crate::peer::{Link, Peer, acquire, granted, holder, soon};

#[tokio::test]
async fn request_is_resent_with_the_same_number_after_a_lost_response() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let pending = acquire(&client, "a");

    let mut link = peer.accept().await;
    let opened = link.confirm_session(native::SessionState::default()).await;
    let (number, _) = link.acquire().await;
    drop(link);

    let mut link = peer.accept().await;
    let resumed = link.confirm_session(native::SessionState::default()).await;
    let (Some(request::Body::OpenSession(open)), Some(request::Body::ResumeSession(resume))) =
        (opened.body, resumed.body)
    else {
        panic!("opened, then resumed");
    };
    assert_eq!((open.session, open.secret), (resume.session, resume.secret));
    let (again, request) = link.acquire().await;
    assert_eq!((again, request.lock.as_str()), (number, "a"));
    link.send_granted(again, 10).await;
    // A duplicate response to the first transmission is ignored.
    link.send_granted(again, 10).await;
    let guard = granted(pending).await;
    assert_eq!(guard.token(), 10);
    assert_eq!(guard.state(), State::Held);
}

#[tokio::test]
async fn lock_granted_and_revoked_while_disconnected_is_reported_as_lost() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let pending = acquire(&client, "a");
    let mut link = peer.accept_session().await;
    let (_, _) = link.acquire().await;
    drop(link);

    let mut link = peer.accept().await;
    link.confirm_session(native::SessionState::default()).await;
    let (again, _) = link.acquire().await;
    let code = native::refused::Code::NotHeld.into();
    let refused = native::Refused { code, message: "gone".into(), ..Default::default() };
    link.send(again, response::Body::Refused(refused)).await;
    let error = soon("the response", pending).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Lost(LossReason::Forced)), "{error}");
}

#[tokio::test]
async fn pending_requests_are_resent_in_order_with_the_low_watermark() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let tasks: Vec<_> = ["a", "b", "c", "d"].map(|name| acquire(&client, name)).into();
    let mut link = peer.accept_session().await;
    let mut names = Vec::new();
    for _ in 0..4 {
        names.push(link.acquire().await);
    }
    // Respond to requests 1 and 3, so the low watermark is 2.
    link.send_granted(1, 10).await;
    link.send_queued(3, 1).await;
    let mut tasks = tasks.into_iter();
    let first = granted(tasks.next().unwrap()).await;
    assert_eq!(first.name(), names[0].1.lock);
    drop(first);
    link.release().await;
    drop(link);

    let mut link = peer.accept().await;
    let waits = vec![native::WaitingItem { acquire: 3, lock: "c".into(), place: 1 }];
    link.confirm_session(native::SessionState { waits, ..Default::default() }).await;
    for expected in [2, 4, 5] {
        let request = link.next().await;
        assert_eq!((request.id, request.floor), (expected, 2));
    }
}

#[tokio::test]
async fn dropping_an_acquire_before_it_is_sent_sends_nothing() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let dropped = acquire(&client, "a");
    let mut link = peer.accept().await;
    dropped.abort();
    assert!(dropped.await.unwrap_err().is_cancelled());
    link.confirm_session(native::SessionState::default()).await;
    let kept = acquire(&client, "b");
    let (number, request) = link.acquire().await;
    assert_eq!(request.lock, "b");
    link.send_granted(number, 10).await;
    drop(granted(kept).await);
}

#[tokio::test]
async fn dropping_a_sent_acquire_cancels_the_request() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let dropped = acquire(&client, "b");
    let (number, _) = link.acquire().await;
    dropped.abort();
    let (cancel, acquire) = link.cancel().await;
    assert_eq!(acquire, number);
    // The grant arrives before the cancel response. It must not create a guard.
    link.send_granted(number, 11).await;
    link.send_released(cancel, 11).await;
    assert_idle(&client, &mut link).await;
}

#[tokio::test]
async fn cancellation_of_a_dropped_acquire_is_resent_after_a_reconnect() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let (sender, mut positions) = tokio::sync::mpsc::unbounded_channel();
    let request = client.lock("b").on_wait(move |view| sender.send(view.place).unwrap());
    let dropped = tokio::spawn(request.acquire());
    let (number, _) = link.acquire().await;
    link.send_queued(number, 3).await;
    assert_eq!(soon("the queue position", positions.recv()).await, Some(3));
    dropped.abort();
    let (cancel, _) = link.cancel().await;
    drop(link);

    let mut link = peer.accept().await;
    link.confirm_session(held_and_waiting()).await;
    assert_eq!(link.cancel().await, (cancel, number));
    link.send_done(cancel).await;
    assert_idle(&client, &mut link).await;
}

#[tokio::test]
async fn acquire_dropped_before_its_grant_is_polled_sends_a_cancellation() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let mut dropped = Box::pin(client.lock("b").acquire());
    // Poll once to send the request, and never poll again.
    assert!(futures_poll(dropped.as_mut()).await.is_none());
    let (number, _) = link.acquire().await;
    link.send_granted(number, 11).await;
    assert_served(&client, &mut link).await;
    drop(dropped);
    assert_eq!(link.cancel().await.1, number);
}

#[tokio::test]
async fn dropping_a_guard_releases_the_lock_and_dropping_the_client_ends_the_session() {
    let peer = Peer::listen().await;
    let (client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let session = client.session().unwrap();
    drop(guard);
    let (release, acquire) = link.release().await;
    assert_eq!(acquire, 1);
    link.send_released(release, 10).await;
    drop(client);
    let request = link.next().await;
    let Some(request::Body::EndSession(end)) = request.body else { panic!("{request:?}") };
    assert_eq!((end.session, &end.secret[..]), (session.id.0, &session.secret[..]));
    link.send_done(request.id).await;
    assert!(soon("completion", link.try_next()).await.is_none());
}

#[tokio::test]
async fn closing_the_client_invalidates_guards_immediately_and_waits_for_the_server() {
    let peer = Peer::listen().await;
    let (client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let closing = tokio::spawn({
        let client = client.clone();
        async move { client.close().await }
    });
    assert_eq!(soon("the loss", guard.lost()).await, LossReason::Released);
    drop(guard);
    assert!(matches!(link.next().await.body, Some(request::Body::Release(_))));
    let request = link.next().await;
    assert!(matches!(request.body, Some(request::Body::EndSession(_))));
    assert!(!closing.is_finished());
    link.send_done(request.id).await;
    soon("closed", closing).await.unwrap();
    assert!(matches!(client.lock("a").acquire().await, Err(Error::Closed)));
}

#[tokio::test]
async fn release_fails_if_the_lock_was_no_longer_held() {
    let peer = Peer::listen().await;
    let (_client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let releasing = tokio::spawn(guard.release());
    let (release, _) = link.release().await;
    let no = native::Refused { code: native::refused::Code::NotHeld.into(), ..Default::default() };
    link.send(release, response::Body::Refused(no)).await;
    let released = soon("the release", releasing).await.unwrap();
    assert!(matches!(released, Err(Error::Lost(LossReason::Forced))), "{released:?}");
}

#[tokio::test]
async fn reentrant_guards_have_the_same_fencing_token_and_receive_the_same_events() {
    let peer = Peer::listen().await;
    let (_client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let server_side = async {
        let request = link.next().await;
        let Some(request::Body::Reenter(reenter)) = request.body else { panic!("{request:?}") };
        assert_eq!((reenter.lock.as_str(), reenter.token), ("a", 10));
        link.send_granted(request.id, 10).await;
        let (release, acquire) = link.release().await;
        assert_eq!(acquire, 1);
        // An event sent before the release was applied identifies the hold by its lowest request
        // number.
        link.send(0, response::Body::RevokedEvent(native::RevokedEvent { acquire: 1 })).await;
        let released = native::Released { token: 10, remaining: 1 };
        link.send(release, response::Body::Released(released)).await;
    };
    let calls = async {
        let inner = guard.reenter().await.unwrap();
        assert_eq!((inner.token(), inner.name()), (10, "a"));
        assert_eq!(guard.release().await.unwrap().remaining, 1);
        assert_eq!(inner.state(), State::Held);
        inner.revoked().await;
        inner
    };
    let ((), inner) = soon("both sides complete", async { tokio::join!(server_side, calls) }).await;
    let lost = native::LostEvent { acquire: 2, reason: "forced".into() };
    link.send(0, response::Body::LostEvent(lost)).await;
    assert_eq!(soon("the lock is lost", inner.lost()).await, LossReason::Forced);
}

#[tokio::test]
async fn requests_above_the_in_flight_limit_wait_for_capacity() {
    const COUNT: usize = 10_000;
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let tasks: Vec<_> = (0..COUNT).map(|i| acquire(&client, &format!("lock-{i}"))).collect();
    let mut link = peer.accept_session().await;
    // Leave one request pending, so the low watermark does not advance.
    let (first, _) = link.acquire().await;
    let mut last = first;
    for _ in 1..4_096 {
        let (number, _) = link.acquire().await;
        link.send_granted(number, number).await;
        last = number;
    }
    assert_eq!(last, 4_096);
    link.send_granted(first, first).await;
    let mut server = tokio::spawn(async move {
        while let Some(request) = link.try_next().await {
            match request.body {
                Some(request::Body::Acquire(_)) => link.send_granted(request.id, request.id).await,
                Some(request::Body::Release(_)) => link.send_released(request.id, 0).await,
                _ => return request,
            }
        }
        panic!("the connection ended");
    });
    let mut guards = Vec::new();
    for task in tasks {
        guards.push(granted(task).await);
    }
    // Queue more releases than may be in flight, without waiting for responses.
    drop(guards);
    drop(client);
    let last = soon("the end of the session", &mut server).await.unwrap();
    assert!(matches!(last.body, Some(request::Body::EndSession(_))));
}

fn held_and_waiting() -> native::SessionState {
    let holds =
        vec![native::HeldItem { acquire: 1, lock: "a".into(), token: 10, is_revoked: false }];
    let waits = vec![native::WaitingItem { acquire: 2, lock: "b".into(), place: 2 }];
    native::SessionState { holds, waits, ..Default::default() }
}

/// Asserts that the client has no pending requests. It acquires a test lock and checks that this is
/// the next request that the server receives.
async fn assert_idle(client: &lockkeeper::Client, link: &mut Link) {
    let probe = acquire(client, "probe");
    let (number, request) = link.acquire().await;
    assert_eq!(request.lock, "probe");
    link.send_granted(number, 99).await;
    let guard = granted(probe).await;
    let releasing = tokio::spawn(guard.release());
    let (release, acquire) = link.release().await;
    assert_eq!(acquire, number);
    link.send_released(release, 99).await;
    soon("the release", releasing).await.unwrap().unwrap();
}

/// Waits until the client has processed all responses sent so far.
async fn assert_served(client: &lockkeeper::Client, link: &mut Link) {
    assert_idle(client, link).await;
}

async fn futures_poll<F: Future>(future: std::pin::Pin<&mut F>) -> Option<F::Output> {
    let mut future = Some(future);
    std::future::poll_fn(|cx| {
        let polled = future.take().expect("polled once").poll(cx);
        std::task::Poll::Ready(match polled {
            std::task::Poll::Ready(done) => Some(done),
            std::task::Poll::Pending => None,
        })
    })
    .await
}

fn rejection(code: native::refused::Code) -> response::Body {
    let (code, message) = (code.into(), "rejected".to_owned());
    response::Body::Refused(native::Refused { code, message, ..Default::default() })
}

#[tokio::test]
async fn acquire_is_cancelled_if_only_its_retransmission_is_rejected() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let pending = acquire(&client, "a");
    let (number, _) = peer.accept_session().await.acquire().await;

    let mut link = peer.accept_session().await;
    assert_eq!(link.acquire().await.0, number);
    link.send(number, rejection(native::refused::Code::Silent)).await;
    let error = soon("the rejection", pending).await.unwrap().unwrap_err();
    assert_eq!(error.code(), "LK-SILENT");
    assert_eq!(link.cancel().await.1, number);
}

#[tokio::test]
async fn release_has_an_unknown_outcome_if_only_its_retransmission_is_rejected() {
    let peer = Peer::listen().await;
    let (_client, guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let release = tokio::spawn(guard.release());
    link.release().await;
    drop(link);

    let mut link = peer.accept_session().await;
    let (number, _) = link.release().await;
    link.send(number, rejection(native::refused::Code::BadRequest)).await;
    assert!(soon("the rejection", release).await.unwrap().unwrap_err().outcome_is_unknown());
}

#[tokio::test]
async fn lock_revoked_before_its_grant_arrives_is_reported_as_revoked() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let pending = acquire(&client, "a");
    let (number, _) = peer.accept_session().await.acquire().await;

    let mut link = peer.accept().await;
    let hold = native::HeldItem { acquire: number, lock: "a".into(), token: 10, is_revoked: true };
    link.confirm_session(native::SessionState { holds: vec![hold], ..Default::default() }).await;
    link.acquire().await;
    link.send_granted(number, 10).await;
    let guard = granted(pending).await;
    let _confirming = link.keep_alive_while(true);
    soon("the revocation", guard.revoked()).await;
    assert!(guard.state().is_held());
}

#[tokio::test]
async fn heartbeat_follows_the_release_of_a_revoked_lock() {
    let peer = Peer::listen().await;
    let builder = Peer::builder(&[&peer]).ttl(std::time::Duration::from_secs(3_600));
    let (client, guard, mut link) = holder(&[&peer], builder).await;
    link.send(0, response::Body::RevokedEvent(native::RevokedEvent { acquire: 1 })).await;
    soon("the revocation", guard.revoked()).await;
    let release = tokio::spawn(guard.release());
    let (number, _) = link.release().await;
    link.send_released(number, 10).await;
    soon("the release", release).await.unwrap().unwrap();
    // The heartbeat precedes this request, although no regular heartbeat is due.
    let _pending = acquire(&client, "b");
    link.heartbeat().await;
    assert!(!link.has_read_ahead(), "the request came before the heartbeat");
}

#[tokio::test]
async fn result_in_flight_when_the_client_closes_has_an_unknown_outcome() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let begun = tokio::spawn(client.once("job").begin::<u8>());
    let mut link = peer.accept_session().await;
    let (number, _) = link.acquire().await;
    link.send_granted(number, 10).await;
    let (number, state) = (link.next().await.id, native::begun::State::Now.into());
    link.send(number, response::Body::Begun(native::Begun { state, ..Default::default() })).await;
    let Ok(lockkeeper::Begun::Now(attempt)) = soon("the attempt", begun).await.unwrap() else {
        panic!("expected a new attempt");
    };
    let done = tokio::spawn(attempt.done(&7));
    assert!(matches!(link.next().await.body, Some(request::Body::EndOnce(_))));
    tokio::spawn(async move { client.close().await });
    let error = soon("the outcome", done).await.unwrap().unwrap_err();
    assert!(error.outcome_is_unknown(), "{error}");
}
