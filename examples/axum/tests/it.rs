//! The service with a lock server of its own, and clients that speak HTTP.

use std::sync::Arc;
use std::time::Duration;

use example_axum::{Accounts, Service, TooLate, app, remind};
use lockkeeper::Client;
use lockkeeper_testing::TestServer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// Starts an instance of the service, and returns its address.
async fn instance(server: &TestServer, accounts: &Arc<Accounts>) -> String {
    let locks = Client::connect_lazy(server.url()).expect("a URL");
    let service = Service { locks, accounts: Arc::clone(accounts) };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move { axum::serve(listener, app(service)).await });
    address
}

async fn send(address: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.expect("a connection");
    let request = format!("{request} HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("sent");
    stream
}

/// The status and the body of the answer.
async fn ask(address: &str, request: &str) -> (u16, String) {
    let mut answer = String::new();
    send(address, request).await.read_to_string(&mut answer).await.expect("an answer");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.expect("a status"), body.to_owned())
}

#[tokio::test]
async fn no_charge_is_lost_among_several_instances() {
    const CHARGES: u64 = 40;
    let (server, accounts) = (TestServer::start(), Arc::default());
    let instances = [instance(&server, &accounts).await, instance(&server, &accounts).await];
    let charge = |at: u64| {
        let address = instances[at as usize % 2].clone();
        // One that has waited too long asks again: nothing was done.
        async move { while matches!(ask(&address, "POST /charge/ann/1").await.0, 409 | 503) {} }
    };
    let charges: Vec<_> = (0..CHARGES).map(|at| tokio::spawn(charge(at))).collect();
    for charge in charges {
        charge.await.expect("charged");
    }
    assert_eq!(accounts.paid("ann").await, CHARGES);
    while ask(&instances[0], "POST /move/ann/bob/15").await.0 != 200 {}
    assert_eq!((accounts.paid("ann").await, accounts.paid("bob").await), (CHARGES - 15, 15));
    let (status, report) = ask(&instances[1], "POST /report/bob").await;
    assert_eq!((status, report.as_str()), (200, "bob has paid 15\n"));
    let (_, metrics) = ask(&instances[1], "GET /metrics").await;
    assert!(metrics.contains("lock_sessions_lost_total 0\n"), "{metrics}");
}

#[tokio::test]
async fn a_customer_who_is_busy_is_a_conflict_and_a_missing_lock_server_is_not() {
    let (mut server, accounts) = (TestServer::start(), Arc::default());
    let address = instance(&server, &accounts).await;
    let other = Client::connect(server.url()).await.expect("a client");
    let guard = other.lock("customer/ann").acquire().await.expect("a lock");
    let (status, why) = loop {
        let answer = ask(&address, "POST /charge/ann/1").await;
        // On a slow machine the first requests may find no server in time.
        if answer.0 != 503 {
            break answer;
        }
    };
    assert_eq!(status, 409, "{why}");
    guard.release().await.expect("released");
    server.stop();
    let (status, why) = ask(&address, "POST /charge/ann/1").await;
    assert_eq!(status, 503, "{why}");
    assert_eq!(accounts.paid("ann").await, 0);
}

#[tokio::test]
async fn a_charge_comes_to_its_end_when_its_client_hangs_up() {
    let (server, accounts) = (TestServer::start(), Arc::<Accounts>::default());
    let address = instance(&server, &accounts).await;
    let other = Client::connect(server.url()).await.expect("a client");
    let mut charged = 0;
    while charged == 0 {
        // It may hang up before the lock was granted: then nothing is done.
        let stream = send(&address, "POST /charge/ann/1").await;
        tokio::time::sleep(Duration::from_millis(5)).await;
        drop(stream);
        let guard = other.lock("customer/ann").acquire().await.expect("a lock");
        charged = accounts.paid("ann").await;
        guard.release().await.expect("released");
    }
}

#[tokio::test]
async fn one_instance_reminds_until_it_stops_and_then_the_next_one() {
    let server = TestServer::start();
    let (tell, mut reminders) = mpsc::unbounded_channel();
    let start = |name: &'static str| {
        let (tell, locks) = (tell.clone(), Client::connect_lazy(server.url()).expect("a URL"));
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let send = move |token| tell.send((name, token)).expect("the test listens");
        let reminding = tokio::spawn(remind(locks, send, async { drop(stopped.await) }));
        (stop, reminding)
    };
    let (stop, one) = start("one");
    let (first, token) = reminders.recv().await.expect("a reminder");
    assert_eq!(first, "one");
    let (_stop, _two) = start("two");
    drop(stop);
    one.await.expect("no panic").expect("stopped");
    while let Some((name, newer)) = reminders.recv().await {
        if name == "two" {
            assert!(newer > token);
            break;
        }
    }
}

#[tokio::test]
async fn former_holder_cannot_write_after_the_next_holder_has_read() {
    let accounts = Accounts::default();
    assert_eq!(accounts.paid_for_update("ann", 41).await, Ok(0));
    assert_eq!(accounts.paid_for_update("ann", 42).await, Ok(0));
    assert_eq!(accounts.set_paid("ann", 1, 41).await, Err(TooLate));
    assert_eq!(accounts.paid_for_update("ann", 41).await, Err(TooLate));
    assert_eq!(accounts.set_paid("ann", 1, 42).await, Ok(()));
}
