//! The scenarios. In each, one client holds a lock, another account waits for it, and the service's
//! own client holds a second lock over the same connections.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lockkeeper::{Begun, Client, Error, Guard, LossReason, RefusedCode};
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::pki::CertSpec;
use lockkeeper_test_support::process::raise_file_limit;
use lockkeeper_test_support::wait::{TIMEOUT, soon};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use crate::conformance::check_all_guarantees;
use crate::contention::contend_under_faults;
use crate::native::LOCKKEEPER;
use crate::service::{Holder, Service, lock_command};

/// The library's default TTL, which is also Consul's minimum.
const TTL: Duration = Duration::from_secs(10);
/// A lock that is still held after this time has been renewed.
const OUTLAST: Duration = Duration::from_secs(13);

/// Linux shares the CPU equally between sessions, and each holder's guardian has its own. The
/// holders of several concurrent tests would starve the servers, which share the test's session.
static MANY_PROCESSES: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// Runs all scenarios.
pub(crate) fn run(service: &dyn Service) {
    // Each concurrent test has 200 pipes to its holders.
    raise_file_limit();
    let short: Option<u64> = std::env::var("BACKENDS_SEED").ok().map(|it| it.parse().unwrap());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(wait_until_all_serve(service));
    runtime.block_on(check_all_guarantees(&service.url("holder", &service.servers().ports)));
    // The scenarios run blocking commands, so each needs its own thread.
    std::thread::scope(|scope| {
        scope.spawn(|| runtime.block_on(slow_replies(service)));
        scope.spawn(|| runtime.block_on(dropped_requests(service)));
        scope.spawn(|| runtime.block_on(contend_under_faults(service, short.unwrap_or(1))));
        scope.spawn(|| runtime.block_on(credential_rotation(service)));
        scope.spawn(|| runtime.block_on(permission_change(service)));
    });
    runtime.block_on(lock_sets(service));
    {
        let _turn = MANY_PROCESSES.lock();
        runtime.block_on(hundred_holders(service));
    }
    for server in (0..3).filter(|server| short.is_none_or(|seed| seed % 3 == *server as u64)) {
        runtime.block_on(server_loss(service, server));
    }
    // The soak test counts this line, so it must not continue a line of a concurrent test.
    println!("\nall scenarios passed");
}

pub(crate) async fn connect(url: &str) -> Client {
    let builder = Client::builder().url(url).ttl(TTL).connect_timeout(TIMEOUT);
    builder.connect().await.unwrap()
}

/// Starts a proxy for each server. Also returns their ports.
pub(crate) async fn proxies(service: &dyn Service) -> (Vec<FaultyProxy>, Vec<u16>) {
    let mut proxies = Vec::new();
    for port in service.servers().ports {
        proxies.push(FaultyProxy::start(port).await);
    }
    let ports = proxies.iter().map(|proxy| proxy.port).collect();
    (proxies, ports)
}

async fn wait_until_all_serve(service: &dyn Service) {
    for port in service.servers().ports {
        let serves = async || {
            let client = Client::connect_lazy(service.url("holder", &[port])).unwrap();
            let result = client.lock(format!("suite/ready-{port}")).try_acquire().await.map(drop);
            client.close().await;
            result.inspect_err(|error| println!("waiting for a server: {error}")).is_ok()
        };
        let poll = async {
            while !serves().await {
                sleep(Duration::from_secs(1)).await;
            }
        };
        soon("every server grants locks", poll).await;
    }
}

/// The service's own client, holding the lock `suite/NAME-peer`.
struct Peer(Option<Holder>, String);

impl Peer {
    fn start(service: &dyn Service, account: &str, ports: &[u16], name: &str) -> Self {
        let lock = format!("suite/{name}-peer");
        let command = service.peer(account, ports, &lock);
        let peer = command.map(|mut command| Holder::spawn(command.stderr(Stdio::null())));
        assert!(peer.as_ref().is_none_or(|peer| peer.acquires_within(TIMEOUT)), "{lock}");
        Self(peer, lock)
    }

    async fn has_kept(&mut self, other: &Client) -> Option<bool> {
        let is_running = self.0.as_mut()?.is_running();
        let lock = other.admin().lock(&self.1, 0).await.unwrap();
        Some(is_running && lock.is_some_and(|lock| lock.holder_count > 0))
    }
}

/// A held lock, and a waiter that checks mutual exclusion when it is granted.
struct Hold {
    name: String,
    client: Client,
    guard: Guard,
    other: Client,
    is_released: Arc<AtomicBool>,
    waiter: JoinHandle<()>,
}

impl Hold {
    async fn start(service: &dyn Service, account: &str, ports: &[u16], name: &str) -> Self {
        let client = connect(&service.url(account, ports)).await;
        let guard = soon(name, client.lock(format!("suite/{name}")).acquire()).await.unwrap();
        let other = connect(&service.url("waiter", &service.servers().ports)).await;
        let (request, lease) = (other.lock(guard.name()), guard.lease());
        let (is_released, is_queued) =
            (Arc::new(AtomicBool::new(false)), Arc::new(tokio::sync::Notify::new()));
        let (released, queued) = (Arc::clone(&is_released), Arc::clone(&is_queued));
        let waiter = tokio::spawn(async move {
            let next = request.on_wait(move |_| queued.notify_one()).acquire().await.unwrap();
            assert!(released.load(Ordering::SeqCst) || !lease.state().is_held(), "two holders");
            assert!(next.token() > lease.token());
        });
        soon("the waiter is queued", is_queued.notified()).await;
        Self { name: name.to_owned(), client, guard, other, is_released, waiter }
    }

    /// Checks that the lock was kept if it had to be, or if the service's own client kept its lock.
    async fn check(&self, must_keep: bool, mut peer: Peer) {
        let (state, peer) = (self.guard.check(), peer.has_kept(&self.other).await);
        let outcome = |has_kept| if has_kept { "kept" } else { "lost" };
        println!(
            "{}, {}: lock {}; own client: {}",
            self.client.promises().engine,
            self.name,
            outcome(state.is_ok()),
            peer.map_or("none", outcome)
        );
        assert!(state.is_ok() || !(must_keep || peer == Some(true)), "{}: {state:?}", self.name);
    }

    /// Releases the lock, and waits until the waiter has received it.
    async fn finish(self) {
        self.finish_unless_ended(false).await;
    }

    /// With `may_end`, the release may be the first to report that the service ended the session.
    async fn finish_unless_ended(self, may_end: bool) {
        let is_held = self.guard.check().is_ok();
        self.is_released.store(true, Ordering::SeqCst);
        let released = soon("the release", self.guard.release()).await;
        let has_ended = matches!(released, Err(Error::Lost(LossReason::SessionEnded { .. })));
        assert!(
            released.is_ok() || !is_held || (may_end && has_ended),
            "{}: {released:?}",
            self.name
        );
        soon("the waiter's grant", self.waiter).await.unwrap();
        tokio::join!(self.client.close(), self.other.close());
    }
}

async fn slow_replies(service: &dyn Service) {
    let (proxies, ports) = proxies(service).await;
    let peer = Peer::start(service, "holder", &ports, "slow-replies");
    let hold = Hold::start(service, "holder", &ports, "slow-replies").await;
    proxies.iter().for_each(|proxy| proxy.delay_replies(Duration::from_secs(1)));
    let until = Instant::now() + OUTLAST;
    // A client with default settings also works if the link is slow from the start.
    let client = Client::connect(service.url("holder", &ports)).await.unwrap();
    let guard = soon("a lock", client.lock("suite/slow-start").try_acquire()).await.unwrap();
    let view = hold.client.admin().lock("suite/slow-start", 0).await.unwrap().unwrap();
    assert_eq!(view.holder_count, 1);
    if client.promises().has_once {
        let begun = soon("a run", client.once("suite/slow-job").keep(Duration::MAX).begin::<u8>())
            .await
            .unwrap();
        let Begun::Now(attempt) = begun else { panic!("{begun:?}") };
        soon("the result is stored", attempt.done(&1)).await.unwrap();
    }
    sleep_until(until).await;
    soon("the release", guard.release()).await.unwrap();
    hold.check(true, peer).await;
    tokio::join!(hold.finish(), client.close());
}

async fn dropped_requests(service: &dyn Service) {
    let (proxies, ports) = proxies(service).await;
    let peer = Peer::start(service, "holder", &ports, "dropped-requests");
    let hold = Hold::start(service, "holder", &ports, "dropped-requests").await;
    proxies.iter().for_each(FaultyProxy::stall_requests);
    sleep(OUTLAST).await;
    proxies.iter().for_each(FaultyProxy::deliver_requests);
    proxies.iter().for_each(FaultyProxy::lose_replies);
    sleep(OUTLAST).await;
    hold.check(true, peer).await;
    hold.finish().await;
}

async fn credential_rotation(service: &dyn Service) {
    let ((proxies, ports), servers) = (proxies(service).await, service.servers());
    let peer = Peer::start(service, "rotated", &ports, "rotation");
    let spec = CertSpec { names: &["rotated"], ..CertSpec::CLIENT };
    servers.pki.write_expiring(servers.path("rotated").as_ref(), spec, TTL);
    let expired = Instant::now() + TTL + Duration::from_secs(2);
    let hold = Hold::start(service, "rotated", &ports, "rotation").await;
    servers.issue("rotated");
    service.rotate("rotated");
    sleep_until(expired).await;
    proxies.iter().for_each(FaultyProxy::reset);
    sleep(OUTLAST).await;
    hold.check(true, peer).await;
    drop(soon("another lock", hold.client.lock("suite/rotated").acquire()).await.unwrap());
    hold.finish().await;
}

async fn permission_change(service: &dyn Service) {
    let ports = service.servers().ports;
    let peer = Peer::start(service, "restricted", &ports, "permission");
    let hold = Hold::start(service, "restricted", &ports, "permission").await;
    let locks = ["suite/permission", "suite/permission-peer"];
    service.allow_writes("restricted", &locks, false);
    let client = connect(&service.url("restricted", &ports)).await;
    // Consul's servers cache a policy for up to 30 s.
    let is_denied = async {
        loop {
            match client.lock(locks[0]).try_acquire().await.unwrap_err() {
                Error::Busy { .. } => sleep(Duration::from_secs(1)).await,
                error => break error,
            }
        }
    };
    let error = soon("a denial", is_denied).await;
    assert!(
        matches!(&error, Error::Refused(no) if no.code == RefusedCode::NotAllowed),
        "{error:?}"
    );
    client.close().await;
    sleep(OUTLAST).await;
    hold.check(false, peer).await;
    service.allow_writes("restricted", &locks, true);
    hold.finish().await;
}

async fn hundred_holders(service: &dyn Service) {
    let ports = service.servers().ports;
    let peer = Peer::start(service, "holder", &ports, "100-holders");
    let hold = Hold::start(service, "holder", &ports, "100-holders").await;
    let url = service.url("holder", &ports);
    let mut holders = Vec::new();
    for batch in 0..10 {
        let lock = |n| lock_command(LOCKKEEPER, &url, &format!("suite/many/{batch}{n} --ttl 10s"));
        holders.extend((0..10).map(|n| Holder::spawn(&mut lock(n))));
        assert!(holders[10 * batch..].iter().all(|holder| holder.acquires_within(TIMEOUT)));
    }
    sleep(OUTLAST).await;
    hold.check(true, peer).await;
    holders.iter_mut().for_each(Holder::release);
    let codes: Vec<_> = holders.iter_mut().map(Holder::exit_code).collect();
    assert_eq!(codes, [Some(0); 100]);
    hold.finish().await;
}

async fn server_loss(service: &dyn Service, server: usize) {
    let (mut ports, name) = (service.servers().ports, format!("loss-of-server-{server}"));
    ports.rotate_left(server);
    let peer = Peer::start(service, "holder", &ports, &name);
    let hold = Hold::start(service, "holder", &ports, &name).await;
    let resilient = connect(&service.resilient_url("holder", &ports)).await;
    let guard =
        soon("a lock", resilient.lock(format!("suite/{name}-kept")).acquire()).await.unwrap();
    service.servers().cluster().kill(server as u64 + 1);
    sleep(OUTLAST).await;
    soon("the release", guard.release()).await.unwrap();
    let must_keep = hold.client.promises().survives_server_loss;
    hold.check(must_keep, peer).await;
    // A client that starts during the outage also finds the other servers.
    let client = connect(&service.url("holder", &ports)).await;
    drop(soon("a lock", client.lock(format!("suite/{name}-new")).acquire()).await.unwrap());
    // Consul ends the sessions of a dead agent when it deregisters the agent, at about this time.
    tokio::join!(hold.finish_unless_ended(!must_keep), client.close(), resilient.close());
    service.servers().cluster().respawn(server as u64 + 1);
    wait_until_all_serve(service).await;
    service.wait_for_voters();
}

/// A session with 64 pending requests keeps its other lock, and takes the first free one.
async fn lock_sets(service: &dyn Service) {
    let url = service.url("holder", &service.servers().ports);
    let (holder, waiter) = (connect(&url).await, connect(&url).await);
    let names: Vec<_> = (0..64).map(|n| format!("suite/pool-{n:02}")).collect();
    let mut all = soon("all locks", holder.lock_all(&names).acquire()).await.unwrap();
    let kept = waiter.lock("suite/pool-kept").acquire().await.unwrap();
    let any = tokio::spawn(waiter.lock_any(&names).acquire());
    sleep(OUTLAST).await;
    assert!(!any.is_finished());
    kept.confirm().await.unwrap();
    all.swap_remove(40).release().await.unwrap();
    let one = soon("one lock", any).await.unwrap().unwrap();
    assert_eq!(one.name(), names[40]);
    drop((all, one, kept));
    drop(soon("no request remains", holder.lock_all(&names).acquire()).await.unwrap());
    tokio::join!(holder.close(), waiter.close());
}
