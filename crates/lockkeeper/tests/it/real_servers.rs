//! The client against real servers, on loopback and with a real disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockkeeper::{
    Client, ClientBuilder, Error, Guard, Lease, LossReason, RefusedCode, State, end_session,
};
use lockkeeper_node::{Environment, Member, Start, Timers};
use lockkeeper_server::{EtcdSettings, Server, ServerConfig};
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::ports::free_addresses;
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::peer::{TIMEOUT, acquire, granted, soon};

/// The TTL for tests in which a lease expires or nearly expires. It is longer than a typical disk
/// or CPU stall.
pub(crate) const SHORT_TTL: Duration = Duration::from_secs(5);

/// A single server with a temporary data directory.
pub(crate) struct Node {
    server: Server,
    directory: TempDir,
}

impl Node {
    pub(crate) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let server = Self::serve(&directory, "127.0.0.1:0").await;
        Self { server, directory }
    }

    async fn serve(directory: &TempDir, listen: &str) -> Server {
        let mut config = ServerConfig::loopback(1, directory.path().join("data"));
        config.listen = Some(listen.to_owned());
        config.node.free_space_bytes_min = 0;
        config.etcd = Some(EtcdSettings::default());
        soon("a node", Server::start(config, Environment::system())).await.unwrap()
    }

    /// Restarts the server with the same directory and port.
    async fn restart(self) -> Self {
        self.stop().await.start_again().await
    }

    pub(crate) async fn stop(self) -> StoppedNode {
        let (address, directory) = (self.address(), self.directory);
        soon("the server stops", self.server.stop()).await;
        StoppedNode { address, directory }
    }

    pub(crate) fn address(&self) -> String {
        self.server.tcp_address().unwrap().to_string()
    }

    pub(crate) fn url(&self) -> String {
        format!("lockkeeper://{}", self.address())
    }

    pub(crate) fn builder(&self) -> ClientBuilder {
        Client::builder().url(self.url())
    }

    pub(crate) async fn client(&self) -> Client {
        soon("a client", self.builder().connect()).await.unwrap()
    }
}

/// The address and data directory of a stopped server, for restarting it.
pub(crate) struct StoppedNode {
    address: String,
    directory: TempDir,
}

impl StoppedNode {
    pub(crate) async fn start_again(self) -> Node {
        let server = Node::serve(&self.directory, &self.address).await;
        Node { server, directory: self.directory }
    }
}

/// A cluster of three in-process servers.
pub(crate) struct Cluster {
    servers: [Option<Server>; 3],
    pub(crate) addresses: [String; 3],
    _directory: TempDir,
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let peers: [String; 3] = free_addresses();
        let members: Vec<_> =
            (1..).zip(&peers).map(|(id, peer)| Member { id, peer_address: peer.clone() }).collect();
        let start = |member: Member| {
            let data = directory.path().join(member.id.to_string());
            let mut config = ServerConfig::loopback(member.id, data);
            config.listen = Some("127.0.0.1:0".to_owned());
            config.node.listen_peer = Some(member.peer_address);
            config.node.start = Start::Together(members.clone());
            config.node.timers = Timers::RELAXED;
            config.node.free_space_bytes_min = 0;
            Server::start(config, Environment::system())
        };
        let [one, two, three] = [0, 1, 2].map(|index| start(members[index].clone()));
        let (one, two, three) =
            soon("a cluster", async { tokio::try_join!(one, two, three) }).await.unwrap();
        let servers = [one, two, three];
        let addresses = servers.each_ref().map(|it| it.tcp_address().unwrap().to_string());
        Self { servers: servers.map(Some), addresses, _directory: directory }
    }

    /// Returns a client builder whose URL starts with the server at index `first`.
    fn builder(&self, first: usize) -> ClientBuilder {
        let mut addresses = self.addresses.clone();
        addresses.rotate_left(first);
        Client::builder().url(format!("lockkeeper://{}", addresses.join(",")))
    }
}

/// Connects a client to `node` through a new proxy.
async fn proxied_client(node: &Node, ttl: Duration) -> (FaultyProxy, Client) {
    let proxy = FaultyProxy::start_at("127.0.0.1:0", node.address()).await;
    let url = format!("lockkeeper://127.0.0.1:{}", proxy.port);
    (proxy, soon("a client", Client::builder().url(url).ttl(ttl).connect()).await.unwrap())
}

/// Starts an acquire and waits until it is queued.
pub(crate) async fn enqueue(client: &Client, name: &str) -> JoinHandle<Result<Guard, Error>> {
    let (sender, mut positions) = mpsc::unbounded_channel();
    let request = client.lock(name).on_wait(move |queue| {
        // The test may have dropped the receiver.
        let _ = sender.send(queue.place);
    });
    let waiting = tokio::spawn(request.acquire());
    soon("a queue entry", positions.recv()).await.unwrap();
    waiting
}

#[tokio::test]
async fn lock_is_granted_in_fifo_order_with_increasing_fencing_tokens() {
    let node = Node::start().await;
    let (one, two, three) = (node.client().await, node.client().await, node.client().await);
    let first = granted(acquire(&one, "jobs/nightly")).await;
    let second = enqueue(&two, "jobs/nightly").await;
    let third = enqueue(&three, "jobs/nightly").await;
    let released = first.release().await.unwrap();
    let second = granted(second).await;
    assert!(second.token() > released.token);
    assert!(!third.is_finished());
    second.confirm().await.unwrap();
    let token = second.token();
    drop(second);
    let third = granted(third).await;
    assert!(third.token() > token);
    assert_eq!(third.run(|lease| async move { lease.state() }).await.unwrap(), State::Held);
}

#[tokio::test]
async fn shared_locks_and_permits_allow_concurrent_holders_up_to_the_limit() {
    let node = Node::start().await;
    let client = node.client().await;
    let readers = [
        client.lock("book").shared().acquire().await.unwrap(),
        client.lock("book").shared().acquire().await.unwrap(),
    ];
    let writer = enqueue(&client, "book").await;
    let late = client.lock("book").shared().try_acquire().await;
    assert!(
        matches!(late, Err(Error::Busy { .. })),
        "a reader must not overtake a queued writer: {late:?}"
    );
    drop(readers);
    drop(granted(writer).await);

    let two = client.lock("desks").permits(2, 3).acquire().await.unwrap();
    let _one = client.lock("desks").permits(1, 3).acquire().await.unwrap();
    assert!(matches!(
        client.lock("desks").permits(1, 3).try_acquire().await,
        Err(Error::Busy { .. })
    ));
    // The smaller total of the holders still applies.
    let larger = client.lock("desks").permits(1, 4).try_acquire().await;
    assert!(matches!(larger, Err(Error::Busy { .. })), "{larger:?}");
    let alone = client.lock("desks").acquire().await.unwrap_err();
    assert!(
        matches!(&alone, Error::Refused(no) if no.code == RefusedCode::ModeConflict),
        "{alone}"
    );
    two.release().await.unwrap();
    let _again = client.lock("desks").permits(2, 3).try_acquire().await.unwrap();
}

#[tokio::test]
async fn a_dropped_acquire_leaves_no_waiter() {
    let node = Node::start().await;
    let (holder, client) = (node.client().await, node.client().await);
    let guard = granted(acquire(&holder, "a")).await;
    let mut watch = client.admin().watch("a").await.unwrap();
    for _ in 0..20 {
        enqueue(&client, "a").await.abort();
    }
    // Drop acquires that are still in flight.
    for _ in 0..20 {
        let pending = acquire(&client, "a");
        tokio::task::yield_now().await;
        pending.abort();
    }
    let last = enqueue(&client, "a").await;
    let lock = client.admin().get_lock("a", 0).await.unwrap().unwrap();
    assert_eq!((lock.hold_count, lock.waiter_count), (1, 1), "{lock:?}");
    last.abort();
    let cancelled = async {
        let mut positions = 0_i32;
        let mut has_queued = false;
        while !has_queued || positions > 0 {
            match watch.next().await.unwrap().event.as_str() {
                "queued" => (positions, has_queued) = (positions + 1, true),
                "cancelled" => positions -= 1,
                _ => {}
            }
        }
    };
    soon("all queue entries are cancelled", cancelled).await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn partitioned_holder_loses_its_guard_before_the_next_grant() {
    let node = Node::start().await;
    let (proxy, partitioned) = proxied_client(&node, SHORT_TTL).await;
    let guard = granted(acquire(&partitioned, "a")).await;
    let other = node.client().await;
    let waiting = enqueue(&other, "a").await;
    proxy.drop_traffic();
    let next = granted(waiting).await;
    // The guard must already be lost. The client determines this from its own clock.
    assert!(matches!(guard.state(), State::Lost(LossReason::Expired { .. })), "{guard:?}");
    assert!(next.token() > guard.token());
}

#[tokio::test]
async fn reconnect_preserves_held_locks_and_queued_requests() {
    let node = Node::start().await;
    let (proxy, client) = proxied_client(&node, Duration::from_secs(30)).await;
    let held = granted(acquire(&client, "held")).await;
    let elsewhere = node.client().await;
    let other = granted(acquire(&elsewhere, "wanted")).await;
    let waiting = enqueue(&client, "wanted").await;
    for _ in 0..3 {
        proxy.reset();
        soon("confirmed", held.confirm()).await.unwrap();
    }
    // The grant or its event may occur while the client is disconnected.
    proxy.reset();
    other.release().await.unwrap();
    let wanted = granted(waiting).await;
    assert_eq!((held.state(), wanted.state()), (State::Held, State::Held));
    held.release().await.unwrap();
    wanted.release().await.unwrap();
}

#[tokio::test]
async fn repeated_disconnects_preserve_exclusion_and_lose_no_requests() {
    const TASKS: usize = 16;
    const TURNS: usize = 25;
    let node = Node::start().await;
    let (proxy, client) = proxied_client(&node, Duration::from_secs(30)).await;
    let inside = Arc::new(AtomicU64::new(0));
    let newest = Arc::new(AtomicU64::new(0));
    let (done, mut progress) = watch::channel(0);
    let done = Arc::new(done);
    let tasks: Vec<_> = (0..TASKS)
        .map(|task| {
            let (client, inside, newest) = (client.clone(), inside.clone(), newest.clone());
            let done = Arc::clone(&done);
            tokio::spawn(async move {
                for turn in 0..TURNS {
                    let guard = client.lock("one").acquire().await.unwrap();
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two tasks hold the lock");
                    assert!(newest.fetch_max(guard.token(), Ordering::SeqCst) < guard.token());
                    // Mix failed attempts, explicit releases, dropped guards and aborted acquires.
                    client.lock("one").try_acquire().await.unwrap_err();
                    inside.fetch_sub(1, Ordering::SeqCst);
                    if (task + turn) % 2 == 0 {
                        guard.release().await.unwrap();
                    } else {
                        drop(guard);
                    }
                    acquire(&client, "other").abort();
                    done.send_modify(|count| *count += 1);
                }
            })
        })
        .collect();
    for round in 1..=(TASKS * TURNS / 10) {
        soon("progress", progress.wait_for(|count| *count >= round * 10)).await.unwrap();
        proxy.reset();
    }
    for task in tasks {
        soon("the task completes", task).await.unwrap();
    }
    assert!(proxy.connections() > 20, "the client must have reconnected many times");
    // Dropped guards and acquires are cleaned up before the session's next request completes.
    for name in ["one", "other"] {
        drop(soon("a free lock", client.lock(name).acquire()).await.unwrap());
    }
    client.close().await;
    let status = node.client().await.admin().cluster_status().await.unwrap();
    assert_eq!((status.hold_count, status.waiter_count, status.session_count), (0, 0, 0));
}

#[tokio::test]
async fn short_lease_is_renewed() {
    let node = Node::start().await;
    let client = node.builder().ttl(SHORT_TTL).connect().await.unwrap();
    let guard = granted(acquire(&client, "a")).await;
    let mut deadlines = guard.watch_deadline();
    let first = *deadlines.borrow_and_update();
    let much_later = first + SHORT_TTL + Duration::from_secs(1);
    soon("renewals", deadlines.wait_for(|deadline| *deadline >= much_later)).await.unwrap();
    guard.confirm().await.unwrap();
}

#[tokio::test]
async fn locks_outlive_a_restart_of_the_node() {
    let node = Node::start().await;
    let client = node.client().await;
    let held = granted(acquire(&client, "held")).await;
    let elsewhere = node.client().await;
    let waiting = enqueue(&elsewhere, "held").await;
    let node = node.restart().await;
    soon("confirmed", held.confirm()).await.unwrap();
    let token = held.token();
    soon("the release", held.release()).await.unwrap();
    assert!(granted(waiting).await.token() > token);
    drop(node);
}

#[tokio::test]
async fn held_locks_and_queued_requests_survive_the_loss_of_the_connected_server() {
    let mut cluster = Cluster::start().await;
    let one = soon("a client", cluster.builder(0).connect()).await.unwrap();
    let two = soon("a client", cluster.builder(1).connect()).await.unwrap();
    let held = granted(acquire(&one, "a")).await;
    let waiting = enqueue(&two, "a").await;
    soon("a server stops", cluster.servers[0].take().unwrap().stop()).await;
    soon("confirmed", held.confirm()).await.unwrap();
    assert!(held.state().is_held() && !waiting.is_finished());
    let token = held.token();
    soon("the release", held.release()).await.unwrap();
    let next = granted(waiting).await;
    assert!(next.token() > token);
    next.confirm().await.unwrap();
}

#[tokio::test]
async fn timeout_error_reports_queue_position_and_holder() {
    let node = Node::start().await;
    let (holder, client) = (node.client().await, node.client().await);
    let _guard = holder.lock("a").purpose("release 8.2").acquire().await.unwrap();
    let _first = enqueue(&holder, "a").await;
    let mut limit = Duration::from_millis(100);
    // On a slow machine, the timeout may expire while the session is opening. Retry with a longer
    // one.
    let error = loop {
        let error = client.lock("a").wait_at_most(limit).acquire().await.unwrap_err();
        if matches!(error, Error::TimedOut { .. }) || limit > TIMEOUT {
            break error;
        }
        limit *= 2;
    };
    let Error::TimedOut { place: Some(2), holder: Some(hold), .. } = &error else {
        panic!("{error:?}");
    };
    assert_eq!((hold.purpose.as_str(), hold.owner.pid), ("release 8.2", std::process::id()));
    assert!(error.to_string().contains("queue position 2"), "{error}");
    // The queue entry is cancelled in the background.
    let given_up =
        async { while client.admin().get_lock("a", 0).await.unwrap().unwrap().waiter_count > 1 {} };
    soon("the queue entry is cancelled", given_up).await;
}

#[tokio::test]
async fn operator_can_revoke_a_lock_gracefully_or_by_force() {
    let node = Node::start().await;
    let (holder, client) = (node.client().await, node.client().await);
    let guard = granted(acquire(&holder, "a")).await;
    let waiting = enqueue(&client, "a").await;
    let stale = client.admin().revoke("a", guard.token() + 1, false).await.unwrap_err();
    assert!(
        matches!(&stale, Error::Refused(no) if no.code == RefusedCode::StaleToken),
        "{stale:?}"
    );

    client.admin().revoke("a", guard.token(), false).await.unwrap();
    soon("the request", guard.revoked()).await;
    assert!(guard.state().is_held() && !waiting.is_finished());
    guard.release().await.unwrap();
    let guard = granted(waiting).await;

    let waiting = enqueue(&holder, "a").await;
    client.admin().revoke("a", guard.token(), true).await.unwrap();
    drop(granted(waiting).await);
    assert_eq!(soon("the lock is lost", guard.lost()).await, LossReason::Forced);
    // The session survives a forced revocation.
    drop(granted(acquire(&client, "a")).await);
}

#[tokio::test]
async fn holder_that_ignores_revocation_loses_the_lock_before_the_next_grant() {
    let node = Node::start().await;
    let holder = node.builder().ttl(SHORT_TTL).connect().await.unwrap();
    let client = node.client().await;
    let guard = granted(acquire(&holder, "a")).await;
    let waiting = enqueue(&client, "a").await;
    client.admin().revoke("a", guard.token(), false).await.unwrap();
    drop(granted(waiting).await);
    assert_eq!(guard.state(), State::Lost(LossReason::Revoked));
}

#[tokio::test]
async fn ending_a_session_with_its_secret_releases_its_locks() {
    let node = Node::start().await;
    let (holder, client) = (node.client().await, node.client().await);
    let guard = granted(acquire(&holder, "a")).await;
    let waiting = enqueue(&client, "a").await;
    let session = guard.session();
    assert!(session.is_same_boot);
    let wrong = end_session(&session.url, session.id, [0; 16]).await.unwrap_err();
    assert!(
        matches!(&wrong, Error::Refused(no) if no.code == RefusedCode::WrongSecret),
        "{wrong:?}"
    );
    end_session(&session.url, session.id, session.secret).await.unwrap();
    drop(granted(waiting).await);
    soon("the lock is lost", guard.lost()).await;
    end_session(&session.url, session.id, session.secret).await.unwrap();
    assert_eq!(client.admin().get_session(session.id).await.unwrap(), None);
}

#[tokio::test]
async fn closing_the_client_waits_for_its_guards_and_cancels_its_queued_requests() {
    let node = Node::start().await;
    let (holder, client) = (node.client().await, node.client().await);
    let guard = granted(acquire(&holder, "a")).await;
    let waiting = enqueue(&holder, "a").await;
    let closing = tokio::spawn(async move { holder.close().await });
    assert!(matches!(soon("completion", waiting).await.unwrap(), Err(Error::Closed)));
    assert_eq!(guard.state(), State::Lost(LossReason::Released));
    assert!(matches!(client.lock("a").try_acquire().await, Err(Error::Busy { .. })));
    assert!(!closing.is_finished());
    drop(guard);
    soon("closed", closing).await.unwrap();
    client.lock("a").try_acquire().await.unwrap().release().await.unwrap();
    assert_eq!(client.admin().get_lock("a", 0).await.unwrap(), None);
}

#[tokio::test]
async fn reentrant_lock_is_held_until_the_last_guard_is_released() {
    let node = Node::start().await;
    let (holder, client) = (node.client().await, node.client().await);
    let outer = granted(acquire(&holder, "a")).await;
    let inner = outer.reenter().await.unwrap();
    assert_eq!(inner.token(), outer.token());
    assert_eq!(outer.release().await.unwrap().remaining, 1);
    assert!(matches!(client.lock("a").try_acquire().await, Err(Error::Busy { .. })));
    assert_eq!(inner.release().await.unwrap().remaining, 0);
    drop(client.lock("a").try_acquire().await.unwrap());
}

#[tokio::test]
async fn invalid_lock_names_are_rejected() {
    let node = Node::start().await;
    let client = node.client().await;
    for name in ["", "a//b", "a/", "tab\tbed", &"x".repeat(1_025)] {
        let error = client.lock(name).acquire().await.unwrap_err();
        let is_refused = matches!(&error, Error::Refused(no)
            if matches!(no.code, RefusedCode::InvalidName | RefusedCode::LimitReached));
        assert!(is_refused, "{name:?}: {error:?}");
    }
    let error = client.lock("x".repeat(1 << 20)).acquire().await.unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error:?}");
    drop(client.lock("good").acquire().await.unwrap());
}

#[tokio::test]
async fn client_connects_over_a_unix_socket() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    let idle = Duration::from_secs(60);
    let config = ServerConfig::embedded(directory.path().join("data"), socket.clone(), idle);
    let _server = Server::start(config, Environment::system()).await.unwrap();
    let client = Client::connect(format!("unix:{}", socket.display())).await.unwrap();
    let guard = granted(acquire(&client, "a")).await;
    assert!(guard.session().is_same_boot);
    guard.release().await.unwrap();
}

#[test]
fn public_handles_and_errors_are_send_and_sync() {
    fn assert_send_sync<T: Send + Sync + 'static>() {}
    assert_send_sync::<Guard>();
    assert_send_sync::<Lease>();
    assert_send_sync::<Client>();
    assert_send_sync::<Error>();
}

#[tokio::test]
async fn many_tasks_share_one_connection() {
    let node = Node::start().await;
    let client = node.client().await;
    let tasks: Vec<_> = (0..64)
        .map(|i| {
            let client = client.clone();
            tokio::spawn(async move {
                for _ in 0..8 {
                    let guard = client.lock(format!("lock-{i}")).acquire().await.unwrap();
                    guard.release().await.unwrap();
                    drop(client.lock("shared by all").acquire().await.unwrap());
                }
            })
        })
        .collect();
    for task in tasks {
        soon("the task completes", task).await.unwrap();
    }
    client.close().await;
    let status = node.client().await.admin().cluster_status().await.unwrap();
    assert_eq!((status.hold_count, status.waiter_count), (0, 0), "{status:?}");
}

#[tokio::test]
async fn query_without_quorum_reports_the_missing_quorum() {
    let mut cluster = Cluster::start().await;
    let builder = cluster.builder(0).connect_timeout(SHORT_TTL);
    let client = soon("a client", builder.connect()).await.unwrap();
    for server in &mut cluster.servers[1..] {
        soon("a server stops", server.take().unwrap().stop()).await;
    }
    let error = soon("the error", client.admin().get_lock("a", 0)).await.unwrap_err();
    let text = error.to_string();
    match error {
        Error::NoQuorum { reached, of } => assert_eq!((reached, of), (1, 3)),
        Error::Unavailable { message } => assert!(message.contains("majority"), "{message}"),
        _ => panic!("{text}"),
    }
}
