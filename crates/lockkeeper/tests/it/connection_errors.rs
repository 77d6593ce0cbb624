//! Errors and timeouts with servers that are unreachable, unavailable or speak another protocol.

use std::time::Duration;

use lockkeeper::{Client, Error, RefusedCode};
use lockkeeper_wire::native::{self, refused, request, response, unavailable};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::peer::{Link, Peer, acquire, granted, holder, soon};

/// A timeout that is expected to expire, but only after the server has responded, even on a busy
/// machine.
const SHORT: Duration = Duration::from_secs(3);
const LONG: Duration = Duration::from_secs(3_600);

fn no_majority(outcome: unavailable::Outcome) -> response::Body {
    let message = "only 1 of 3".to_owned();
    let outcome = outcome.into();
    response::Body::Unavailable(native::Unavailable { outcome, message, reached: 1, of: 3 })
}

#[tokio::test]
async fn unreachable_error_names_the_server() {
    let peer = Peer::listen().await;
    let address = peer.address.clone();
    drop(peer);
    let url = format!("lockkeeper://{address}");
    let error = Client::builder().url(url).connect_timeout(SHORT).connect().await.unwrap_err();
    assert!(
        matches!(&error, Error::Unreachable { endpoints, .. } if *endpoints == [address.as_str()])
    );
    assert!(error.to_string().contains("refused"), "{error}");
    assert!(error.is_retryable() && !error.outcome_is_unknown());
}

#[tokio::test]
async fn non_lockkeeper_server_causes_a_protocol_error() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        }
    });
    let url = format!("lockkeeper://{address}");
    // The error is returned without waiting for `connect_timeout`.
    let error = soon("the error", Client::builder().url(url).connect_timeout(LONG).connect());
    let error = error.await.unwrap_err();
    assert!(matches!(error, Error::Protocol { .. }), "{error:?}");
}

#[tokio::test]
async fn invalid_client_settings_report_the_reason() {
    let connect = |ttl| Client::builder().url("lockkeeper://a").ttl(ttl).connect();
    let error = connect(Duration::from_millis(199)).await.unwrap_err().to_string();
    assert_eq!(error, "invalid TTL 199ms; choose a value from 200ms to 24 h");
    assert!(matches!(connect(Duration::from_secs(86_401)).await, Err(Error::Config(_))));
    let error = Client::connect("localhost").await.unwrap_err().to_string();
    assert!(error.contains("did you mean lockkeeper://localhost ?"), "{error}");
}

#[tokio::test]
async fn request_is_retried_with_the_same_number_when_the_server_is_unavailable() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let pending = acquire(&client, "b");
    for outcome in [unavailable::Outcome::NotDone, unavailable::Outcome::Unknown] {
        let (number, _) = link.acquire().await;
        assert_eq!(number, 2);
        let (outcome, message) = (outcome.into(), "no leader yet".to_owned());
        let electing = native::Unavailable { outcome, message, reached: 2, of: 3 };
        link.send(number, response::Body::Unavailable(electing)).await;
    }
    let (number, _) = link.acquire().await;
    assert_eq!(number, 2);
    let code = refused::Code::Overloaded.into();
    let overloaded = native::Refused { code, ..Default::default() };
    link.send(number, response::Body::Refused(overloaded)).await;
    let (number, _) = link.acquire().await;
    link.send_granted(number, 11).await;
    assert_eq!(granted(pending).await.token(), 11);
}

#[tokio::test]
async fn client_fails_over_from_a_server_without_quorum() {
    let (one, two) = (Peer::listen().await, Peer::listen().await);
    let builder = Peer::builder(&[&one, &two]);
    let (client, guard, mut link) = holder(&[&one, &two], builder).await;
    let pending = acquire(&client, "b");
    let (number, _) = link.acquire().await;
    link.send(number, no_majority(unavailable::Outcome::NotDone)).await;
    let mut link = two.accept().await;
    let lock = "a".to_owned();
    let holds = vec![native::HeldItem { acquire: 1, lock, token: 10, is_revoked: false }];
    link.confirm_session(native::SessionState { holds, ..Default::default() }).await;
    let (again, _) = link.acquire().await;
    assert_eq!(again, number);
    link.send_granted(again, 11).await;
    drop(granted(pending).await);
    assert!(guard.state().is_held());
}

#[tokio::test]
async fn acquire_without_quorum_fails_after_connect_timeout_and_is_cancelled() {
    let peer = Peer::listen().await;
    let builder = Peer::builder(&[&peer]).connect_timeout(SHORT);
    let (client, _guard, mut link) = holder(&[&peer], builder).await;
    let pending = acquire(&client, "b");
    let (number, _) = link.acquire().await;
    link.send(number, no_majority(unavailable::Outcome::Unknown)).await;
    // The same address may lead to a server that has a quorum.
    let mut link = peer.accept_without_handshake().await;
    let error = soon("the error", pending).await.unwrap().unwrap_err();
    link.send_handshake().await;
    let hold = native::HeldItem { acquire: 1, lock: "a".into(), token: 10, is_revoked: false };
    link.confirm_session(native::SessionState { holds: vec![hold], ..Default::default() }).await;
    let cancelled = loop {
        if let Some(request::Body::Cancel(cancel)) = link.next().await.body {
            break cancel.acquire;
        }
    };
    assert_eq!(cancelled, number);
    assert!(matches!(error, Error::NoQuorum { reached: 1, of: 3 }), "{error:?}");
    let text = "no majority: the server can reach only 1 of 3 voters. Nothing was acquired";
    assert_eq!(error.to_string(), text);
}

#[tokio::test]
async fn election_is_not_reported_as_a_missing_quorum() {
    let peer = Peer::listen().await;
    let builder = Peer::builder(&[&peer]).connect_timeout(SHORT);
    let (client, _guard, mut link) = holder(&[&peer], builder).await;
    let pending = acquire(&client, "b");
    let electing = async {
        loop {
            let request = link.next().await;
            if matches!(request.body, Some(request::Body::Cancel(_))) {
                break;
            }
            let body = native::Unavailable {
                outcome: unavailable::Outcome::NotDone.into(),
                message: "no leader yet: 3 of 4 voters answer".to_owned(),
                reached: 3,
                of: 4,
            };
            link.send(request.id, response::Body::Unavailable(body)).await;
        }
    };
    soon("the cancel", electing).await;
    let error = soon("the error", pending).await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    let text = "the server is temporarily unavailable: no leader yet: 3 of 4 voters answer";
    assert_eq!(error.to_string(), text);
}

#[tokio::test]
async fn failure_to_open_a_session_fails_pending_calls_and_the_next_call_tries_again() {
    let peer = Peer::listen().await;
    let builder = Peer::builder(&[&peer]).connect_timeout(SHORT);
    let client = Peer::client(&[&peer], builder).await;
    let mut pending = acquire(&client, "a");
    let error = loop {
        tokio::select! {
            done = &mut pending => break done.unwrap().unwrap_err(),
            mut link = peer.accept() => {
                if let Some(request) = link.try_next().await {
                    link.send(request.id, no_majority(unavailable::Outcome::NotDone)).await;
                }
            }
        }
    };
    assert!(matches!(error, Error::NoQuorum { .. }), "{error:?}");
    let pending = acquire(&client, "a");
    let mut link = peer.accept().await;
    // A connection from the first attempt may still be in the listen backlog.
    while link.try_next().await.is_none_or(|request| {
        let is_open = matches!(request.body, Some(request::Body::OpenSession(_)));
        link.put_back(request);
        !is_open
    }) {
        link = peer.accept().await;
    }
    link.confirm_session(native::SessionState::default()).await;
    let (number, _) = link.acquire().await;
    link.send_granted(number, 10).await;
    drop(granted(pending).await);
}

#[tokio::test]
async fn timeout_cancels_the_wait_and_reports_queue_position_and_holder() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let session = client.session().unwrap().id.0;
    // The client uses the last second of the timeout to query the holder and its queue position.
    let limit = Duration::from_secs(10);
    let pending = tokio::spawn(client.lock("b").wait_at_most(limit).acquire());
    let (number, _) = link.acquire().await;
    link.send_queued(number, 3).await;

    let query = link.next().await;
    let Some(request::Body::GetLock(get)) = &query.body else { panic!("{query:?}") };
    assert_eq!(get.lock, "b");
    let owner = native::Owner { user: "bob".into(), host: "ci-3".into(), ..Default::default() };
    let hold = native::Hold { token: 8, owner: Some(owner), ..Default::default() };
    let waiter = native::Waiter { session, acquire: number, place: 2, ..Default::default() };
    let lock = native::Lock {
        name: "b".into(),
        holds: vec![hold],
        hold_count: 1,
        waiters: vec![waiter],
        waiter_count: 2,
        ..Default::default()
    };
    link.send(query.id, response::Body::Lock(lock)).await;
    let (_, cancelled) = link.cancel().await;
    assert_eq!(cancelled, number);
    let error = soon("the timeout", pending).await.unwrap().unwrap_err();
    assert!(matches!(&error, Error::TimedOut { place: Some(2), holder: Some(_), .. }), "{error:?}");
    let text = error.to_string();
    assert!(text.ends_with("(queue position 2); it is held by bob@ci-3"), "{text}");
}

#[tokio::test]
async fn timeout_during_an_outage_does_not_report_a_stale_holder() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let late = async |link: &mut Link, reply: Option<response::Body>| {
        let pending = tokio::spawn(client.lock("b").wait_at_most(SHORT).acquire());
        let (number, _) = link.acquire().await;
        link.send_queued(number, 1).await;
        let query = link.next().await;
        if let Some(reply) = reply {
            link.send(query.id, reply).await;
        }
        let error = soon("the timeout", pending).await.unwrap().unwrap_err();
        link.cancel().await;
        error
    };
    let error = late(&mut link, None).await;
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    let error = late(&mut link, Some(no_majority(unavailable::Outcome::NotDone))).await;
    assert!(matches!(error, Error::NoQuorum { .. }), "{error:?}");
    let not_allowed = native::Refused::default();
    let error = late(&mut link, Some(response::Body::Refused(not_allowed))).await;
    assert!(matches!(error, Error::TimedOut { place: Some(1), .. }), "{error:?}");
}

#[tokio::test]
async fn timeout_is_not_an_outage_while_the_server_responds_to_other_waiters() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let waiters = [(); 2].map(|()| tokio::spawn(client.lock("b").wait_at_most(SHORT).acquire()));
    for place in 1..=2 {
        let (number, _) = link.acquire().await;
        link.send_queued(number, place).await;
    }
    let (answered, _unanswered) = (link.next().await, link.next().await);
    link.send(answered.id, response::Body::Lock(native::Lock::default())).await;
    for waiter in waiters {
        let error = soon("the timeout", waiter).await.unwrap().unwrap_err();
        assert!(matches!(error, Error::TimedOut { place: Some(_), .. }), "{error:?}");
    }
}

#[tokio::test]
async fn acquire_succeeds_if_the_grant_races_with_the_timeout() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let pending = tokio::spawn(client.lock("b").wait_at_most(SHORT).acquire());
    let (acquire, _) = link.acquire().await;
    link.send_queued(acquire, 1).await;
    let query = link.next().await;
    let event = native::GrantedEvent { acquire, token: 12 };
    link.send(0, response::Body::GrantedEvent(event)).await;
    link.send(query.id, response::Body::Lock(native::Lock::default())).await;
    assert_eq!(granted(pending).await.token(), 12);
}

#[tokio::test]
async fn try_acquire_returns_busy_for_a_held_lock() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    for request in [client.lock("b").try_acquire(), client.lock("b").try_acquire()] {
        let pending = tokio::spawn(request);
        let (number, acquire) = link.acquire().await;
        assert!(!acquire.wait);
        let owner = native::Owner { host: "ci-3".into(), pid: 7, ..Default::default() };
        let holder = Some(native::Hold { owner: Some(owner), ..Default::default() });
        let code = refused::Code::Busy.into();
        let no = native::Refused { code, holder, ..Default::default() };
        link.send(number, response::Body::Refused(no)).await;
        let error = soon("busy", pending).await.unwrap().unwrap_err();
        assert_eq!(error.to_string(), "b is held by ci-3 (pid 7)");
    }
}

#[tokio::test]
async fn rejection_error_includes_the_server_message() {
    let peer = Peer::listen().await;
    let (client, _guard, mut link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let pending = tokio::spawn(client.lock("b").permits(9, 3).acquire());
    let (number, acquire) = link.acquire().await;
    let permits = native::Permits { take: 9, of: 3 };
    assert_eq!(acquire.mode.unwrap().kind, Some(native::mode::Kind::Permits(permits)));
    let message = "9 of 3 permits can't be had".to_owned();
    let code = refused::Code::BadPermits.into();
    let no = native::Refused { code, message, ..Default::default() };
    link.send(number, response::Body::Refused(no)).await;
    let error = soon("the rejection", pending).await.unwrap().unwrap_err();
    assert!(matches!(&error, Error::Refused(no) if no.code == RefusedCode::BadPermits));
    assert_eq!(error.to_string(), "refused: 9 of 3 permits can't be had");
    assert!(!error.is_retryable());
}

#[tokio::test]
async fn client_fails_over_from_an_unresponsive_server() {
    let (one, two) = (Peer::listen().await, Peer::listen().await);
    let ttl = Duration::from_secs(6);
    let builder = Peer::builder(&[&one, &two]).ttl(ttl);
    let (_client, guard, link) = holder(&[&one, &two], builder).await;
    // The connection stays open, but no heartbeat is confirmed.
    let _silent = link.keep_alive_while(false);
    let mut link = two.accept().await;
    let lock = "a".to_owned();
    let holds = vec![native::HeldItem { acquire: 1, lock, token: 10, is_revoked: false }];
    link.confirm_session(native::SessionState { holds, ..Default::default() }).await;
    let before = guard.deadline_boottime_ns();
    let _alive = link.keep_alive_while(true);
    let mut deadlines = guard.watch_deadline();
    soon("a renewal", deadlines.wait_for(|next| next.as_nanos() > before)).await.unwrap();
    assert!(guard.state().is_held());
}

#[tokio::test]
async fn malformed_frame_closes_the_connection_but_the_session_survives() {
    let peer = Peer::listen().await;
    let (_client, guard, link) = holder(&[&peer], Peer::builder(&[&peer])).await;
    let mut stream = link.into_stream();
    stream.write_all(&[0xff; 64]).await.unwrap();
    let mut rest = Vec::new();
    let _ = soon("completion", stream.read_to_end(&mut rest)).await;
    let mut link = peer.accept().await;
    let request = link.next().await;
    assert!(matches!(request.body, Some(request::Body::ResumeSession(_))));
    assert!(guard.state().is_held());
}

#[tokio::test]
async fn last_attempt_that_runs_out_of_time_keeps_the_report_of_the_server() {
    let peer = Peer::listen().await;
    let builder = Peer::builder(&[&peer]).connect_timeout(Duration::from_secs(5));
    let client = builder.connect_lazy().unwrap();
    let server = async {
        let mut until = None;
        loop {
            let mut link = peer.accept_without_handshake().await;
            let now = tokio::time::Instant::now();
            if now > *until.get_or_insert(now + Duration::from_millis(4_500)) {
                std::future::pending::<()>().await;
            }
            link.send_handshake().await;
            let Some(request) = link.try_next().await else { continue };
            let outcome = unavailable::Outcome::NotDone.into();
            let message = "still running".to_owned();
            let body = native::Unavailable { outcome, message, ..Default::default() };
            link.send(request.id, response::Body::Unavailable(body)).await;
        }
    };
    let admin = client.admin();
    tokio::select! {
        result = admin.end_silence() => {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("still running"), "{error}");
        }
        () = server => {}
    }
}
