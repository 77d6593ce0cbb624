//! One failed server must cost no lock and stall no call, however the URL leads to the servers.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper::SessionId;
use lockkeeper_sim::Nanos;
use serde_json::json;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

use super::agent::{Call, TIMEOUT};
use super::{Subject, finish, start_with_hosts};
use crate::clock;
use crate::harness::Harness;
use crate::proxy::{Endpoint, Flow, WORKERS};
use crate::rng::TestRng;
use crate::servers::{INITIAL_SERVERS, client_proxy, health};

/// The default TTL of the libraries. A call that takes this long counts as stalled.
const TTL: Duration = Duration::from_secs(10);

/// The name that has the addresses of all servers, in a fixed order.
const HOST: &str = "lockkeeper.test";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Dead,
    Hung,
    /// The server responds to clients, but cannot reach its peers.
    Partitioned,
}

pub(crate) async fn dead_server() {
    survive(Fault::Dead).await;
}

pub(crate) async fn hung_server() {
    survive(Fault::Hung).await;
}

pub(crate) async fn partitioned_server() {
    survive(Fault::Partitioned).await;
}

/// A client with one kind of URL. It holds a lock, and also waits for that lock.
struct User {
    subject: Subject,
    url: String,
    client: Call,
    hold: Call,
    waiter: Call,
}

/// Each server fails in turn, so the leader and every client's server are among them.
async fn survive(fault: Fault) {
    let hosts = INITIAL_SERVERS.map(|id| format!("{} {HOST}\n", client_proxy(WORKERS, id).ip()));
    let hosts = format!("127.0.0.1 localhost\n{}", hosts.concat());
    let subjects = start_with_hosts(&format!("{fault:?}-server"), Some(&hosts)).await;
    let (harness, mut users) = (&subjects[0].harness, Vec::new());
    for subject in &subjects {
        let servers = INITIAL_SERVERS.map(|id| client_proxy(subject.agent.endpoint, id));
        for (kind, address) in [
            ("list", servers.map(|it| it.to_string()).join(",")),
            ("name", format!("{HOST}:{}", servers[0].port())),
            ("balancer", start_balancer(servers).await.to_string()),
        ] {
            let subject = Subject { lock: format!("{}/{kind}", subject.lock), ..subject.clone() };
            users.push(User::new(subject, format!("lockkeeper://{address}?discover=false")).await);
        }
    }
    let waiters = join_all(users.iter().map(User::waiting_session)).await;
    for id in INITIAL_SERVERS {
        harness.log(&format!("server {id} is {fault:?}"));
        set(harness, (id, fault), true);
        join_all(users.iter().map(|user| user.work(harness))).await;
        set(harness, (id, fault), false);
        let limit = Instant::now() + TIMEOUT;
        while !health(id, "/readyz").await.starts_with("HTTP/1.1 200") {
            assert!(Instant::now() < limit, "server {id} did not recover");
            sleep(Duration::from_millis(50)).await;
        }
    }
    for (mut user, waiter) in users.into_iter().zip(waiters) {
        assert_eq!(user.waiting_session().await, waiter, "{:?} queued again", user.waiter);
        user.hold.release().expect("ok").await;
        user.waiter.expect("held").await;
        user.waiter.release().expect("ok").await;
    }
    finish(&subjects).await;
}

fn set(harness: &Harness, (id, fault): (Endpoint, Fault), is_present: bool) {
    match (fault, is_present) {
        (Fault::Dead, true) => harness.servers.lock().kill(id),
        (Fault::Dead, false) => harness.servers.lock().start(id),
        (Fault::Hung, true) => harness.servers.lock().pause(id),
        (Fault::Hung, false) => harness.servers.lock().resume(id),
        (Fault::Partitioned, true) => INITIAL_SERVERS.into_iter().for_each(|peer| {
            harness.net.set_flow(id, peer, Flow::Hold);
            harness.net.set_flow(peer, id, Flow::Hold);
        }),
        (Fault::Partitioned, false) => harness.net.heal(),
    }
}

/// Starts a load balancer without health checks, which picks a random server for each connection.
async fn start_balancer(servers: [SocketAddr; 3]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("failed to bind the balancer");
    let address = listener.local_addr().expect("the balancer has no address");
    let mut rng = TestRng::new(servers[0].port().into());
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let server = servers[rng.below(3) as usize];
            tokio::spawn(async move {
                let mut far = TcpStream::connect(server).await?;
                near.set_nodelay(true)?;
                far.set_nodelay(true)?;
                copy_bidirectional(&mut near, &mut far).await
            });
        }
    });
    address
}

impl User {
    async fn new(subject: Subject, url: String) -> Self {
        let mut client = subject.agent.connect_to(&url, TTL);
        client.expect("ok").await;
        let (hold, _) = subject.acquire(&client, json!({})).await;
        let mut waiter = subject.request(&client, json!({}));
        waiter.expect("queued").await;
        Self { subject, url, client, hold, waiter }
    }

    async fn waiting_session(&self) -> SessionId {
        self.subject.until_lock_has(1, 1).await.expect("the lock is held").waiters[0].session
    }

    /// Keeps the lock for longer than its TTL. Meanwhile, this client and new ones make calls.
    async fn work(&self, harness: &Harness) {
        let until = clock::now() + TTL.as_nanos() as Nanos;
        let calls = async |is_new: bool| {
            let (lock, mut longest) = (format!("{}/{is_new}", self.subject.lock), Duration::ZERO);
            while clock::now() < until {
                let begun = Instant::now();
                let mut new = is_new.then(|| self.subject.agent.connect_to(&self.url, TTL));
                if let Some(client) = &mut new {
                    client.expect("ok").await;
                }
                let client = new.as_ref().unwrap_or(&self.client);
                let (hold, _) = self.subject.acquire(client, json!({ "lock": lock })).await;
                hold.release().expect("ok").await;
                longest = longest.max(begun.elapsed());
                if let Some(client) = new {
                    client.then("close", json!({})).expect("ok").await;
                }
                sleep(Duration::from_millis(if is_new { 2_000 } else { 300 })).await;
            }
            if longest >= TTL {
                harness.report_violation(format!("{lock} stalled for {longest:?}"));
            }
            longest
        };
        let kept = self.subject.until_renewed_past(&self.hold, until);
        let ((), old, new) = tokio::join!(kept, calls(false), calls(true));
        harness.log(&format!("{}: calls took {old:.1?}, and {new:.1?} if new", self.subject.lock));
    }
}
