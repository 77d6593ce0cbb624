//! Several servers, of which some are silent.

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

use crate::peer::{Peer, acquire, granted, soon};
use crate::real::Node;

#[tokio::test]
async fn a_silent_first_server_is_waited_for_beside_the_next_and_not_asked_first_again() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = Peer::listen().await;
    let url = format!("lockkeeper://{},{}", silent.local_addr().unwrap(), peer.address);
    let builder = lockkeeper::Client::builder().url(url).ttl(Duration::from_secs(3_600));
    let connecting = tokio::spawn(builder.connect());
    let (mut first, _) = soon("the first", silent.accept()).await.unwrap();
    // This one greets, and the client has what it wants.
    let _link = peer.accept().await;
    let client = soon("a client", connecting).await.unwrap().unwrap();
    // The first attempt was given up only then.
    let mut said = Vec::new();
    soon("the end", first.read_to_end(&mut said)).await.unwrap();
    assert!(!said.is_empty(), "it was greeted");

    let under_way = acquire(&client, "a");
    let mut link = tokio::select! {
        biased;
        _ = silent.accept() => panic!("the silent server is asked first again"),
        link = peer.accept_session() => link,
    };
    let (number, _) = link.acquire().await;
    link.send_granted(number, 10).await;
    drop(granted(under_way).await);
}

/// The system's network, in which a name has several addresses.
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
async fn each_address_of_a_name_is_a_server_of_its_own() {
    let node = Node::start().await;
    let port = node.address().rsplit(':').next().unwrap().parse::<u16>().unwrap();
    // Another address of this machine, where connections are taken and nothing is said.
    let silent = TcpListener::bind(("127.0.0.2", port)).await.unwrap();
    for _ in 0..8 {
        let client = lockkeeper::Client::builder()
            .url(format!("lockkeeper://locks.example:{port}"))
            .network(Arc::new(Names(&["127.0.0.2", "127.0.0.3", "127.0.0.1"])))
            .connect();
        let client = soon("a client", client).await.unwrap();
        soon("a lock", client.lock("a").acquire()).await.unwrap().release().await.unwrap();
        client.close().await;
    }
    drop(silent);
}

#[tokio::test]
async fn a_name_is_looked_up_by_the_system() {
    let node = Node::start().await;
    let port = node.address().rsplit(':').next().unwrap().to_owned();
    let client = lockkeeper::Client::connect(format!("lockkeeper://localhost:{port}"));
    let client = soon("a client", client).await.unwrap();
    soon("a lock", client.lock("a").acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn the_reasons_of_all_servers_are_told() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let url = format!("lockkeeper://{},{closed}", silent.local_addr().unwrap());
    let client = lockkeeper::Client::builder().url(url).connect_timeout(Duration::from_secs(1));
    let error = soon("the error", client.connect()).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    let text = error.to_string();
    assert!(text.contains("no greeting within") && text.contains("refused"), "{text}");
}

/// The system's network, in which connecting to one port takes a round trip between data centres.
#[derive(Debug)]
struct FarPort {
    port: u16,
    /// Whether another port was connected to.
    is_other_tried: AtomicBool,
}

impl Network for FarPort {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        Box::pin(async move {
            if port == self.port {
                sleep(Duration::from_millis(100)).await;
                if self.is_other_tried.load(Ordering::Relaxed) {
                    // However busy this machine is, the near server answers first.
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
async fn the_nearest_server_is_used_wherever_it_stands_in_the_url() {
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
async fn a_cold_start_asks_with_its_greeting_and_makes_one_connection() {
    let (first, other) = (Peer::listen().await, Peer::listen().await);
    let connecting = Peer::builder(&[&first, &other]).connect();
    let locking = tokio::spawn(async { connecting.await?.lock("a").acquire().await });
    let mut link = first.accept_without_greeting().await;
    let question = link.next().await;
    assert!(matches!(question.body, Some(request::Body::ClusterStatus(_))), "{question:?}");
    link.greet().await;
    link.send(question.id, response::Body::Cluster(native::Cluster::default())).await;
    link.let_in(native::SessionState::default()).await;
    let (acquire, _) = link.acquire().await;
    link.send(acquire, response::Body::Granted(native::Granted { token: 7 })).await;
    soon("the lock", locking).await.unwrap().unwrap().check().unwrap();
}

#[tokio::test]
async fn a_session_goes_back_to_its_near_server_once_that_is_ready() {
    let (near, far) = (Peer::listen().await, Peer::listen().await);
    let connecting = Peer::builder(&[&near, &far]).connect();
    let _locking = tokio::spawn(async { connecting.await?.lock("a").acquire().await });
    let say = async |is_ready| {
        let mut link = near.accept().await;
        let id = link.next().await.id;
        link.send(id, response::Body::Cluster(native::Cluster { is_ready, ..Default::default() }))
            .await;
        link
    };
    let mut first = say(true).await;
    first.let_in(native::SessionState::default()).await;
    let (acquire, _) = first.acquire().await;
    far.close_waiting().await;
    drop(first);

    let mut distant = far.accept_without_greeting().await;
    // The far server greets only once the client has tried the near one again, which takes long.
    drop(near.accept_without_greeting().await);
    distant.greet().await;
    distant.let_in(native::SessionState::default()).await;
    tokio::spawn(async move { while distant.try_next().await.is_some() {} });
    assert!(say(false).await.try_next().await.is_none(), "it isn't ready");
    let mut back = loop {
        let mut link = say(true).await;
        if let Some(resume) = link.try_next().await {
            link.put_back(resume);
            break link;
        }
    };
    back.let_in(native::SessionState::default()).await;
    assert_eq!(back.acquire().await.0, acquire);
}
