//! Server selection when the URL lists several servers, some of them unresponsive.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockkeeper::Error;
use lockkeeper::network::{Connecting, LookingUp, Network, SystemNetwork};
use lockkeeper_wire::native::{self, request, response};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::peer::{Peer, acquire, cluster_status, granted, soon};
use crate::real_servers::Node;

#[tokio::test]
async fn client_tries_the_next_server_in_parallel_and_deprioritizes_an_unresponsive_one() {
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = Peer::listen().await;
    let url = format!("lockkeeper://{},{}", unresponsive.local_addr().unwrap(), peer.address);
    let builder = lockkeeper::Client::builder().url(url).ttl(Duration::from_secs(3_600));
    let connecting = tokio::spawn(builder.connect());
    let (mut first, _) =
        soon("a connection to the first server", unresponsive.accept()).await.unwrap();
    // The second server completes the handshake.
    let mut link = peer.accept().await;
    let client = soon("a client", connecting).await.unwrap().unwrap();
    // The first connection attempt is abandoned only after that.
    let mut received = Vec::new();
    soon("completion", first.read_to_end(&mut received)).await.unwrap();
    assert!(!received.is_empty(), "the client must have sent its handshake");

    let pending = acquire(&client, "a");
    // The survey has made the second connection to the unresponsive server.
    soon("the survey", unresponsive.accept()).await.unwrap();
    link.confirm_session(native::SessionState::default()).await;
    let (number, _) = link.acquire().await;
    link.send_granted(number, 10).await;
    drop(granted(pending).await);

    let admin = client.admin();
    tokio::select! {
        biased;
        _ = unresponsive.accept() => panic!("the unresponsive server was tried first again"),
        _ = peer.accept() => {}
        result = admin.cluster() => panic!("unexpected {result:?}"),
    }
}

/// The system network, except that a host name resolves to the given addresses.
#[derive(Debug)]
struct Names(&'static [&'static str]);

impl Network for Names {
    fn look_up<'a>(&'a self, host: &'a str, _port: u16) -> LookingUp<'a> {
        assert_eq!(host, "locks.example");
        Box::pin(async { Ok(self.0.iter().map(ToString::to_string).collect()) })
    }

    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        SystemNetwork.connect(host, port)
    }

    fn random(&self) -> io::Result<u64> {
        SystemNetwork.random()
    }
}

#[tokio::test]
async fn client_tries_every_address_of_a_host_name() {
    let node = Node::start().await;
    let port = node.address().rsplit(':').next().unwrap().parse::<u16>().unwrap();
    // Another local address, which accepts connections but never responds.
    let unresponsive = TcpListener::bind(("127.0.0.2", port)).await.unwrap();
    for _ in 0..8 {
        let client = lockkeeper::Client::builder()
            .url(format!("lockkeeper://locks.example:{port}"))
            .network(Arc::new(Names(&["127.0.0.2", "127.0.0.3", "127.0.0.1"])))
            .connect();
        let client = soon("a client", client).await.unwrap();
        soon("a lock", client.lock("a").acquire()).await.unwrap().release().await.unwrap();
        client.close().await;
    }
    drop(unresponsive);
}

#[tokio::test]
async fn host_name_is_resolved_by_the_system() {
    let node = Node::start().await;
    let port = node.address().rsplit(':').next().unwrap().to_owned();
    let client = lockkeeper::Client::connect(format!("lockkeeper://localhost:{port}"));
    let client = soon("a client", client).await.unwrap();
    soon("a lock", client.lock("a").acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn connect_error_lists_the_failure_of_each_server() {
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let url = format!("lockkeeper://{},{closed}", unresponsive.local_addr().unwrap());
    let client = lockkeeper::Client::builder().url(url).connect_timeout(Duration::from_secs(1));
    let error = soon("the error", client.connect()).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("handshake timed out after") && text.contains("refused"), "{text}");
}

#[tokio::test]
async fn handshake_timeout_reports_the_time_waited() {
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("lockkeeper://{}", unresponsive.local_addr().unwrap());
    // This TTL allows a much longer handshake than the connect timeout does.
    let client = lockkeeper::Client::builder().url(url).ttl(Duration::from_secs(60));
    let started = std::time::Instant::now();
    let connect = client.connect_timeout(Duration::from_secs(2)).connect();
    let text = soon("the error", connect).await.unwrap_err().to_string();
    let (_, rest) = text.split_once("handshake timed out after ").expect(&text);
    let reported_ms: u128 = rest.split(' ').next().unwrap().parse().unwrap();
    assert!(reported_ms <= started.elapsed().as_millis(), "{text}");
}

/// The system network, except that connections to one port have the latency of a distant data
/// centre.
#[derive(Debug)]
struct FarPort {
    port: u16,
    /// Whether the client has tried another port.
    is_other_tried: AtomicBool,
}

impl Network for FarPort {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        Box::pin(async move {
            if port == self.port {
                sleep(Duration::from_millis(100)).await;
                if self.is_other_tried.load(Ordering::Relaxed) {
                    // Ensures that the near server responds first, even on a busy machine.
                    std::future::pending::<()>().await;
                }
            } else {
                self.is_other_tried.store(true, Ordering::Relaxed);
            }
            SystemNetwork.connect(host, port).await
        })
    }

    fn random(&self) -> io::Result<u64> {
        SystemNetwork.random()
    }
}

#[tokio::test]
async fn nearest_server_is_used_regardless_of_its_position_in_the_url() {
    let (far, near) = (Peer::listen().await, Peer::listen().await);
    let port = far.address.rsplit(':').next().unwrap().parse().unwrap();
    let network = Arc::new(FarPort { port, is_other_tried: AtomicBool::new(false) });
    let builder = Peer::builder(&[&far, &near]).network(network);
    let connecting = tokio::spawn(builder.connect());
    tokio::select! {
        _ = far.accept() => panic!("the distant server is used"),
        _ = near.accept() => {}
    }
    soon("a client", connecting).await.unwrap().unwrap();
}

#[tokio::test]
async fn first_connection_pipelines_a_status_query_and_is_reused_for_the_session() {
    let (first, other) = (Peer::listen().await, Peer::listen().await);
    let connecting = Peer::builder(&[&first, &other]).connect();
    let locking = tokio::spawn(async { connecting.await?.lock("a").acquire().await });
    let mut link = first.accept_without_handshake().await;
    link.send_handshake().await;
    other.accept().await;
    link.confirm_session(native::SessionState::default()).await;
    let (acquire, _) = link.acquire().await;
    link.send(acquire, response::Body::Granted(native::Granted { token: 7, begun: None })).await;
    soon("the lock", locking).await.unwrap().unwrap().check().unwrap();
}

#[tokio::test]
async fn session_moves_back_to_the_nearest_server_once_that_server_is_ready() {
    let (near, far) = (Peer::listen().await, Peer::listen().await);
    let connecting = Peer::builder(&[&near, &far]).connect();
    let _locking = tokio::spawn(async { connecting.await?.lock("a").acquire().await });
    let send_status = async |is_ready| near.accept_with_status(cluster_status(is_ready)).await;
    let mut first = Peer::accept_first(&[&near, &far]).await;
    first.confirm_session(native::SessionState::default()).await;
    let (acquire, _) = first.acquire().await;
    far.close_waiting().await;
    drop(first);

    let mut distant = far.accept_without_handshake().await;
    // Delay the far server's handshake until the client has retried the near server.
    drop(near.accept_without_handshake().await);
    distant.send_handshake().await;
    distant.confirm_session(native::SessionState::default()).await;
    tokio::spawn(async move { while distant.try_next().await.is_some() {} });
    assert!(
        send_status(false).await.try_next().await.is_none(),
        "the client must not use a server that is not ready"
    );
    let mut back = loop {
        let mut link = send_status(true).await;
        if let Some(resume) = link.try_next().await {
            link.put_back(resume);
            break link;
        }
    };
    back.confirm_session(native::SessionState::default()).await;
    assert_eq!(back.acquire().await.0, acquire);
}

#[tokio::test]
async fn no_session_is_opened_on_a_server_without_a_cluster_id() {
    let empty = Peer::listen().await;
    let down = lockkeeper_test_support::ports::Subnet::reserve().host(1);
    let builder = Peer::builder(&[]).url(format!("lockkeeper://{},{down}:2479", empty.address));
    let client = tokio::spawn(async { builder.connect().await?.lock("a").acquire().await });
    // The client's first connection and the later ones are checked separately.
    for _ in 0..3 {
        let unjoined = response::Body::Cluster(native::Cluster::default());
        let mut link = empty.accept_with_status(unjoined).await;
        assert_eq!(soon("EOF", link.try_next()).await, None);
    }
    client.abort();
}

#[tokio::test]
async fn server_that_does_not_report_its_cluster_receives_no_request() {
    let slow = Peer::listen().await;
    let down = lockkeeper_test_support::ports::Subnet::reserve().host(1);
    let builder = Peer::builder(&[]).url(format!("lockkeeper://{},{down}:2479", slow.address));
    let client = builder.ttl(Duration::from_secs(2)).connect_lazy().unwrap();
    let pending = acquire(&client, "a");
    let mut link = slow.accept_without_handshake().await;
    let opening = link.next().await;
    let query = link.next().await;
    assert!(matches!(query.body, Some(request::Body::ClusterStatus(_))), "{query:?}");
    link.send_handshake().await;
    link.send_done(opening.id).await;
    assert_eq!(soon("EOF", link.try_next()).await, None);
    pending.abort();
}
