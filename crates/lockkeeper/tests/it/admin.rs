//! Admin queries and operations, including their behaviour when responses are lost.

use lockkeeper::views::Protocol;
use lockkeeper::{Error, SessionId, end_session};
use lockkeeper_wire::native::{self, refused, request, response};

use crate::peer::{Peer, soon};
use crate::real_servers::Node;

#[tokio::test]
async fn query_is_retried_when_its_response_is_lost() {
    let peer = Peer::listen().await;
    let (client, first) = tokio::join!(Peer::builder(&[&peer]).connect(), peer.accept());
    let (client, mut link) = (client.unwrap(), first);
    let server = async {
        let request = link.next().await;
        assert!(matches!(request.body, Some(request::Body::GetLock(_))));
        drop(link);
        let mut link = peer.accept().await;
        let request = link.next().await;
        let lock = native::Lock { name: "a".into(), hold_count: 1, ..Default::default() };
        link.send(request.id, response::Body::Lock(lock)).await;
        // The next query reuses the connection.
        let request = link.next().await;
        let code = refused::Code::NotFound.into();
        let no = native::Refused { code, ..Default::default() };
        link.send(request.id, response::Body::Refused(no)).await;
    };
    let calls = async {
        let lock = client.admin().get_lock("a", 0).await.unwrap().unwrap();
        assert_eq!((lock.name.as_str(), lock.hold_count), ("a", 1));
        assert_eq!(client.admin().get_lock("b", 0).await.unwrap(), None);
    };
    soon("both sides complete", async { tokio::join!(server, calls) }).await;
}

#[tokio::test]
async fn admin_change_has_an_unknown_outcome_when_its_response_is_lost() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let server = async {
        let mut link = peer.accept().await;
        assert!(matches!(link.next().await.body, Some(request::Body::RemoveMember(_))));
    };
    let calls = async {
        let error = client.admin().remove_member(2).await.unwrap_err();
        assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
        assert!(error.outcome_is_unknown() && !error.is_retryable());
    };
    soon("both sides complete", async { tokio::join!(server, calls) }).await;
}

#[tokio::test]
async fn a_watch_streams_until_its_connection_ends() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let server = async {
        let mut link = peer.accept().await;
        let request = link.next().await;
        link.send_done(request.id).await;
        for token in [1, 2] {
            let event = native::WatchEvent { event: "granted".into(), token, ..Default::default() };
            link.send(request.id, response::Body::WatchEvent(event)).await;
        }
    };
    let calls = async {
        let mut watch = client.admin().watch("jobs/").await.unwrap();
        for token in [1, 2] {
            let event = watch.next().await.unwrap();
            assert_eq!((event.event.as_str(), event.token), ("granted", Some(token)));
        }
        assert!(matches!(watch.next().await, Err(Error::Unreachable { .. })));
    };
    soon("both sides complete", async { tokio::join!(server, calls) }).await;
}

#[tokio::test]
async fn backup_chunks_are_concatenated() {
    let peer = Peer::listen().await;
    let client = Peer::client(&[&peer], Peer::builder(&[&peer])).await;
    let server = async {
        let mut link = peer.accept().await;
        let request = link.next().await;
        for (data, last) in [("ab", false), ("c", true)] {
            let chunk = native::BackupChunk { data: data.into(), last };
            link.send(request.id, response::Body::BackupChunk(chunk)).await;
        }
        link
    };
    let calls = async { assert_eq!(client.admin().backup().await.unwrap(), b"abc") };
    soon("both sides complete", async { tokio::join!(server, calls) }).await;
}

#[tokio::test]
async fn end_session_succeeds_even_if_the_session_has_already_ended() {
    let peer = Peer::listen().await;
    let url = format!("lockkeeper://{}", peer.address);
    for is_known in [true, false] {
        let server = async {
            let mut link = peer.accept().await;
            let request = link.next().await;
            let Some(request::Body::EndSession(end)) = request.body else { panic!() };
            assert_eq!((end.session, end.secret), (7, vec![9; 16]));
            if is_known {
                link.send_done(request.id).await;
            } else {
                let code = refused::Code::UnknownSession.into();
                let no = native::Refused { code, ..Default::default() };
                link.send(request.id, response::Body::Refused(no)).await;
            }
        };
        let call = end_session(&url, SessionId(7), [9; 16]);
        soon("both sides complete", async { tokio::join!(server, call) }).await.1.unwrap();
    }
}

/// The extensible view types return the same data as the older, fixed ones.
#[tokio::test]
async fn extensible_admin_view_types_return_the_same_data_as_the_older_types() {
    let node = Node::start().await;
    let client = node.client().await;
    let guard = soon("a lock", client.lock("a/b").acquire()).await.unwrap();
    let admin = client.admin();
    let lock = admin.lock("a/b", 0).await.unwrap().unwrap();
    assert_eq!((lock.protocol, lock.holders[0].token), (Protocol::Native, guard.token()));
    assert_eq!(admin.get_lock("a/b", 0).await.unwrap().unwrap().holds[0].token, guard.token());
    let page = admin.locks("a/", None, 0).await.unwrap();
    assert_eq!((page.items.len(), page.more), (1, false));
    let session = guard.session().id;
    assert_eq!(admin.session(session).await.unwrap().unwrap().item_count, 1);
    assert_eq!(admin.sessions(None, 0).await.unwrap().items[0].id, session);
    let cluster = admin.cluster().await.unwrap();
    assert_eq!((cluster.leader, cluster.servers.len()), (Some(1), 1));
    assert_eq!((cluster.silence.as_ref(), cluster.waits_for.as_ref()), (None, None));
}

#[tokio::test]
async fn http_query_prefers_a_server_with_a_quorum() {
    let peers = [Peer::listen().await, Peer::listen().await];
    let both = [&peers[0], &peers[1]];
    let client = Peer::client(&both, Peer::builder(&both)).await;
    // The server that the client queries first has no quorum.
    let old = std::cell::Cell::new(None);
    let serve = async |index: usize| {
        loop {
            let mut link = peers[index].accept().await;
            let Some(request) = link.try_next().await else { continue };
            old.set(old.get().or(Some(index)));
            let stale = native::Label { key: native::STALE_HEADER.into(), value: "true".into() };
            let headers = Vec::from_iter((old.get() == Some(index)).then_some(stale));
            let http = native::HttpResponse { status: 200, headers, body: Vec::new() };
            let response = response::Body::Http(http);
            link.send(request.id, response).await;
        }
    };
    let admin = client.admin();
    tokio::select! {
        response = soon("the response", admin.http_get("/api/v1/explain")) => {
            assert_eq!(response.unwrap().headers, []);
        }
        ((), ()) = async { tokio::join!(serve(0), serve(1)) } => {}
    }
}
