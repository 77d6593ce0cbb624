//! The standby connection, which a client opens while its server is silent.

use std::time::Duration;

use lockkeeper::{Client, Guard};
use lockkeeper_wire::native::{self, request, response};

use crate::peer::{Link, Peer, acquire, granted, soon};

/// Returns a client that holds a lock, its connection, and its own and another server.
async fn holder() -> (Client, Guard, Link, [Peer; 2]) {
    let (own, other) = (Peer::listen().await, Peer::listen().await);
    let peers = [&own, &other];
    let (client, guard, link) = crate::peer::holder(&peers, Peer::builder(&peers)).await;
    other.close_waiting().await;
    (client, guard, link, [own, other])
}

/// Accepts a connection, and returns it with the ID of its resume request.
async fn accept_standby(peer: &Peer) -> (Link, u64) {
    let mut link = peer.accept().await;
    let request = link.next().await;
    assert!(matches!(request.body, Some(request::Body::ResumeSession(_))), "{request:?}");
    (link, request.id)
}

#[tokio::test]
async fn standby_takes_over_with_a_session_state_in_several_parts() {
    let (client, guard, mut link, [_own, other]) = holder().await;
    let pending = acquire(&client, "b");
    let (number, _) = link.acquire().await;
    let (mut standby, id) = accept_standby(&other).await;
    let hold = native::HeldItem { acquire: 1, lock: "a".into(), token: 10, is_revoked: false };
    for (holds, more) in [(vec![], true), (vec![hold], false)] {
        let part = native::SessionState { holds, more, ..Default::default() };
        standby.send(id, response::Body::SessionState(part)).await;
    }
    assert_eq!(standby.acquire().await.0, number);
    standby.send_granted(number, 11).await;
    assert_eq!(granted(pending).await.token(), 11);
    guard.check().unwrap();
}

#[tokio::test]
async fn standby_with_a_session_state_older_than_a_grant_is_discarded() {
    let (client, _guard, mut link, [_own, other]) = holder().await;
    let pending = acquire(&client, "b");
    let (number, _) = link.acquire().await;
    let (mut standby, id) = accept_standby(&other).await;
    link.send_granted(number, 11).await;
    let guard = granted(pending).await;
    standby.send(id, response::Body::SessionState(native::SessionState::default())).await;
    assert_eq!(soon("EOF", standby.try_next()).await, None);
    guard.check().unwrap();
    assert_eq!(client.stats().connections, 1);
}

#[tokio::test]
async fn rejected_or_unanswered_standby_leaves_the_current_connection_open() {
    let (client, guard, mut link, [_own, other]) = holder().await;
    let pending = acquire(&client, "b");
    let (number, _) = link.acquire().await;
    let (mut rejected, id) = accept_standby(&other).await;
    let code = native::refused::Code::UnknownSession.into();
    let unknown = native::Refused { code, ..Default::default() };
    rejected.send(id, response::Body::Refused(unknown)).await;
    let _unanswered = accept_standby(&other).await;
    link.send_granted(number, 11).await;
    assert_eq!(granted(pending).await.token(), 11);
    guard.check().unwrap();
}

#[tokio::test]
async fn stalled_write_opens_no_connection_while_heartbeats_are_confirmed() {
    let (client, _guard, mut link, [_own, other]) = holder().await;
    let pending = acquire(&client, "b");
    let (number, _) = link.acquire().await;
    tokio::select! {
        request = link.try_next() => panic!("unexpected {request:?}"),
        _ = other.accept() => panic!("the client tried another server"),
        () = tokio::time::sleep(Duration::from_secs(2)) => {}
    }
    link.send_granted(number, 11).await;
    assert_eq!(granted(pending).await.token(), 11);
}

#[tokio::test]
async fn unanswered_close_is_repeated_on_another_server() {
    let (client, _guard, _link, [_own, other]) = holder().await;
    let server = async {
        let mut link = other.accept().await;
        let request = link.next().await;
        assert!(matches!(request.body, Some(request::Body::EndSession(_))), "{request:?}");
        link.send_done(request.id).await;
    };
    tokio::join!(client.close_with_unused_guards(), server);
}

#[tokio::test]
async fn earlier_connection_failures_do_not_prolong_the_wait_for_a_silent_server() {
    let (one, other) = (Peer::listen().await, Peer::listen().await);
    let builder = Peer::builder(&[&one, &other]).connect_timeout(Duration::from_secs(600));
    let client = builder.connect_lazy().unwrap();
    let pending = acquire(&client, "a");
    let mut silent = Some(Peer::accept_first(&[&one, &other]).await);
    for peer in [&other, &one].into_iter().cycle().take(16) {
        drop(silent.take());
        let request = silent.insert(peer.accept().await).next().await;
        assert!(matches!(request.body, Some(request::Body::OpenSession(_))), "{request:?}");
    }
    // If each failure added 2 s, the client would wait for 34 s.
    let switched = tokio::time::timeout(Duration::from_secs(20), other.accept_session());
    let mut link = switched.await.expect("the client leaves the silent server");
    let (number, _) = link.acquire().await;
    link.send_granted(number, 10).await;
    assert_eq!(granted(pending).await.token(), 10);
}
