//! Many clients lose their server simultaneously and reconnect to the other servers. Each client
//! has a separate session, lock and connection.

#![expect(clippy::print_stdout, reason = "prints latencies for docs/reference/performance.md")]

use std::io::{BufRead, BufReader, Write};
use std::pin::Pin;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use lockkeeper::clock::{Alarm, Boottime, Clock, SystemClock};
use lockkeeper::{Client, Error, Guard};
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::process::raise_file_limit;
use rustix::process::setpriority_process;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep};

use crate::home::{LOCKKEEPER, TIMEOUT, wait_for};

/// The TTL for runs that take measurements. It is short enough that a heartbeat is sent during the
/// measurement. Other runs use the test timeout as the TTL, because on a busy machine 1,000 clients
/// on one thread may be starved until their leases expire.
const MEASURED_TTL: Duration = Duration::from_secs(20);

/// Upper bound for the median latency of an uncontended acquire. It detects a stalled server but
/// tolerates a slow machine.
const MEDIAN_MAX: Duration = Duration::from_secs(2);

/// Returns the number of clients: 1,000 × `LOCKKEEPER_CROWD`, up to 10,000.
fn client_count() -> usize {
    let times =
        std::env::var("LOCKKEEPER_CROWD").map_or(1, |factor| factor.parse().expect("number"));
    (1_000 * times).clamp(1, 10_000)
}

/// Raises the open file limit. Each client needs one file descriptor in this process and one in a
/// server. Each server also reserves 1,024 descriptors for its own use.
fn require_open_files(clients: usize) {
    let wanted = clients as u64 + 2_048;
    let limit = raise_file_limit();
    assert!(
        limit >= wanted,
        "{clients} clients need {wanted} open files, but the hard limit is {limit}: \
         raise it (`ulimit -Hn {wanted}` as root) or reduce LOCKKEEPER_CROWD"
    );
}

/// A clock that reads the system time but implements alarms with tokio timers. A system timer would
/// need another file descriptor per client, and is unnecessary because the test machine is never
/// suspended.
#[derive(Debug)]
struct TokioClock;

struct TokioAlarm {
    at: Boottime,
    timer: Pin<Box<Sleep>>,
}

impl Clock for TokioClock {
    fn boottime(&self) -> Boottime {
        SystemClock.boottime()
    }

    fn wall_nanos(&self) -> u64 {
        SystemClock.wall_nanos()
    }

    fn alarm(&self) -> std::io::Result<Box<dyn Alarm>> {
        let at = Boottime::default();
        Ok(Box::new(TokioAlarm { at, timer: Box::pin(sleep(Duration::ZERO)) }))
    }
}

impl Alarm for TokioAlarm {
    fn poll_at(&mut self, at: Boottime, cx: &mut Context<'_>) -> Poll<()> {
        /// The longest single sleep. Longer waits read the clock again after this time.
        const AT_MOST: Duration = Duration::from_secs(3_600);

        loop {
            let left = at.since(SystemClock.boottime());
            if left.is_zero() {
                return Poll::Ready(());
            }
            if self.at != at || self.timer.is_elapsed() {
                self.at = at;
                let until = tokio::time::Instant::now() + left.min(AT_MOST);
                self.timer.as_mut().reset(until);
            }
            std::task::ready!(self.timer.as_mut().poll(cx));
        }
    }
}

/// A `lockkeeper bench bystander` process, which repeatedly acquires and releases an uncontended
/// lock.
struct Bystander {
    process: Child,
    orders: ChildStdin,
    seen: BufReader<ChildStdout>,
}

/// Latency samples in ascending order.
struct Latencies(Vec<Duration>);

impl Bystander {
    fn start(url: &str, ttl: Duration) -> Self {
        let ttl = format!("{}s", ttl.as_secs());
        let mut process = Command::new(LOCKKEEPER)
            .args(["bench", "bystander", "--ttl", &ttl, "--url", url])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the bystander starts");
        let orders = process.stdin.take().expect("a pipe");
        let seen = BufReader::new(process.stdout.take().expect("a pipe"));
        let mut bystander = Self { process, orders, seen };
        assert_eq!(bystander.line(), "ready");
        bystander
    }

    fn measure_during<T>(&mut self, work: impl FnOnce() -> T) -> (Latencies, T) {
        self.orders.write_all(b"begin\n").expect("the bystander is running");
        let done = work();
        self.orders.write_all(b"end\n").expect("the bystander is running");
        let mut latencies = Vec::new();
        for word in self.line().split_whitespace() {
            let (nanos, count) = word.split_once(':').expect("a latency and a count");
            let latency = Duration::from_nanos(nanos.parse().expect("nanoseconds"));
            latencies.extend(vec![latency; count.parse().expect("a count")]);
        }
        assert!(!latencies.is_empty(), "the bystander completed no operations");
        (Latencies(latencies), done)
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.seen.read_line(&mut line).expect("the bystander's output");
        line.trim().to_owned()
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Latencies {
    fn of(mut latencies: Vec<Duration>) -> Self {
        latencies.sort();
        Self(latencies)
    }

    fn percentile(&self, percent: usize) -> Duration {
        self.0[(self.0.len() - 1) * percent / 100]
    }

    fn report(&self, of: &str) {
        println!(
            "{of}: p50 {:.2?}, p99 {:.2?}, max {:.2?} of {}",
            self.percentile(50),
            self.percentile(99),
            self.percentile(100),
            self.0.len()
        );
    }
}

/// Lowers the thread's priority, because real clients do not share CPUs with the servers. Use this
/// only for measurements on an idle machine. When competing with six busy processes, the client
/// thread ran for only 0.5 s out of 100 s, and its leases expired.
fn lower_priority() {
    let _ = setpriority_process(None, 19);
}

/// Connects clients that each hold one lock. The clients alternate between the URLs in `urls`. All
/// of these URLs list the same server first, but they have different fallback servers.
fn connect_clients(
    runtime: &Runtime,
    clients: usize,
    urls: &[String; 2],
    ttl: Duration,
) -> Vec<(Client, Guard)> {
    /// The number of concurrent connection attempts, limited by the listen backlog.
    const CONCURRENT_CONNECTS: usize = 100;

    let mut gathered = Vec::with_capacity(clients);
    while gathered.len() < clients {
        let mut joining = JoinSet::new();
        let until = clients.min(gathered.len() + CONCURRENT_CONNECTS);
        for number in gathered.len()..until {
            let url = urls[number % 2].clone();
            let client = Client::builder().url(url).ttl(ttl).connect_timeout(TIMEOUT);
            let client = client.clock(Arc::new(TokioClock));
            joining.spawn_on(
                async move {
                    let client = client.connect().await.expect("the client connects");
                    let lock = client.lock(format!("crowd/{number}"));
                    let guard =
                        lock.try_acquire().await.expect("an uncontended lock must be granted");
                    (client, guard)
                },
                runtime.handle(),
            );
        }
        gathered.extend(runtime.block_on(joining.join_all()));
    }
    gathered
}

/// Waits until every client has confirmed that it still holds its lock, which it can do only after
/// resuming its session. Returns the time from `since` to each confirmation.
fn wait_for_all(runtime: &Runtime, holders: Vec<(Client, Guard)>, since: Instant) -> Reconnected {
    let mut confirmations = JoinSet::new();
    for (client, guard) in holders {
        confirmations.spawn_on(
            async move {
                while let Err(error) = guard.confirm().await {
                    let is_lost = matches!(error, Error::Lost(_)) || !error.is_retryable();
                    assert!(!is_lost, "{}: {error}", guard.name());
                    assert!(since.elapsed() < TIMEOUT, "{}: {error}", guard.name());
                    sleep(Duration::from_millis(20)).await;
                }
                (since.elapsed(), (client, guard))
            },
            runtime.handle(),
        );
    }
    let all = async { tokio::time::timeout(2 * TIMEOUT, confirmations.join_all()).await };
    let (after, held) = runtime.block_on(all).expect("all clients reconnect").into_iter().unzip();
    Reconnected { after: Latencies::of(after), held }
}

struct Reconnected {
    after: Latencies,
    held: Vec<(Client, Guard)>,
}

#[test]
fn many_clients_keep_their_locks_when_the_leader_is_killed() {
    lose_a_server(Leader::TheirServer);
}

/// No election is needed, so this measures only the cost of the reconnecting clients.
#[test]
fn many_clients_keep_their_locks_when_the_follower_they_use_is_killed() {
    lose_a_server(Leader::AnotherServer);
}

/// Selects which server is the leader when the clients' server is killed.
#[derive(Clone, Copy)]
enum Leader {
    TheirServer,
    AnotherServer,
}

impl Leader {
    /// Transfers leadership to the intended server. On a busy machine, the leader may have changed.
    fn ensure(self, servers: &Cluster, theirs: u64, other: u64) {
        let next = match self {
            Self::TheirServer => theirs,
            Self::AnotherServer => other,
        };
        wait_for("the intended server is the leader", || {
            if servers.leader() == next {
                return Some(());
            }
            // On a stalled machine, the transfer may fail or another server may be elected.
            let member = next.to_string();
            let arguments = ["cluster", "transfer", &member, "--url", &servers.url()];
            Command::new(LOCKKEEPER).args(arguments).output().expect("the program runs");
            None
        });
    }
}

/// Measured runs use the default timers. Other runs need relaxed timers for a busy machine.
fn start_cluster(is_measured: bool) -> Cluster {
    let mut servers = Cluster::new(LOCKKEEPER);
    if is_measured {
        servers.variables.clear();
    }
    (1..=3).for_each(|id| servers.start_member(id, &[]));
    servers.leader();
    servers
}

/// Connects all clients to one server, kills that server and checks that no lock is lost.
fn lose_a_server(leader: Leader) {
    let clients = client_count();
    require_open_files(clients);
    let is_measured = std::env::var_os("LOCKKEEPER_CROWD").is_some();
    let mut servers = start_cluster(is_measured);
    let ttl = if is_measured { MEASURED_TTL } else { TIMEOUT };
    let (theirs, one, other) = (1, 2, 3);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("crowd")
        .on_thread_start(move || {
            if is_measured {
                lower_priority();
            }
        })
        .enable_all()
        .build()
        .expect("a runtime");
    // The bystander never reconnects, so its latency reflects only the load on the servers.
    let mut bystander = Bystander::start(&servers.url_of(&[one, other]), ttl);
    let urls = [[theirs, one, other], [theirs, other, one]].map(|ways| servers.url_of(&ways));
    let holders = connect_clients(&runtime, clients, &urls, ttl);
    leader.ensure(&servers, theirs, one);
    let mut tokens: Vec<u64> = holders.iter().map(|(_, guard)| guard.token()).collect();
    // Long enough for at least 100 acquisitions on a slow disk.
    let (baseline, ()) = bystander.measure_during(|| std::thread::sleep(Duration::from_secs(2)));

    let (during, back) = bystander.measure_during(|| {
        let killed = Instant::now();
        servers.kill(theirs);
        let back = wait_for_all(&runtime, holders, killed);
        // Measure for at least 1 s, even if the clients reconnect sooner.
        std::thread::sleep(Duration::from_secs(1).saturating_sub(killed.elapsed()));
        back
    });

    println!("{clients} clients lose their server simultaneously");
    back.after.report("time to reconnect and confirm the lock");
    baseline.report("uncontended acquire and release, baseline");
    during.report("uncontended acquire and release, during the reconnects");
    let status = wait_for("a status", || servers.status(one));
    println!("terms so far: {}", status["term"]);
    assert_eq!(back.held.len(), clients);
    assert!(back.held.iter().all(|(_, guard)| guard.state().is_held()), "a client lost its lock");
    let (admin, mut kept) = (back.held[0].0.admin(), Vec::new());
    for (_, guard) in &back.held {
        let lock = runtime.block_on(admin.lock(guard.name(), 2)).expect("the server responds");
        kept.extend(lock.expect("the server has the lock").holders.iter().map(|it| it.token));
    }
    tokens.sort_unstable();
    kept.sort_unstable();
    assert_eq!(kept, tokens, "all fencing tokens must be unchanged");
    let sessions = back.held.iter().map(|(_, guard)| guard.session().id.to_string());
    assert_eq!(sessions.collect::<std::collections::BTreeSet<_>>().len(), clients);
    assert!(
        during.percentile(50) < MEDIAN_MAX,
        "the median latency of an uncontended lock is too high"
    );

    // Check that every client can still release its lock and close its session.
    let mut leaving = JoinSet::new();
    for (client, guard) in back.held {
        let leave = async move {
            guard.release().await.expect("the release succeeds");
            client.close().await;
        };
        leaving.spawn_on(leave, runtime.handle());
    }
    runtime.block_on(leaving.join_all());
}
