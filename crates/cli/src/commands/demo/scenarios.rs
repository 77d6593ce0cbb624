//! The demo's scenarios and the cluster that they run on.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lockkeeper::{Client, Error, State};
use lockkeeper_node::{Environment, Member, Start, Timers};
use lockkeeper_server::{Server, ServerConfig};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::batch::Trucks;
use super::freezable::FreezableNetwork;
use super::network::Network;
use super::printer::Printer;

/// The lock that both data centres compete for.
const LOCK: &str = "nightly-batch";

/// The session TTL. It is short to keep the demo fast.
const TTL: Duration = Duration::from_secs(2);

/// The timeout for each step, so that the demo fails instead of hanging.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// The server names: two servers are in the west data centre and one is in the east.
const SERVERS: [&str; 3] = ["west-1", "west-2", "east-1"];

/// Starts a temporary cluster, runs all scenarios, and cleans up.
pub(crate) async fn run() -> Result<()> {
    let printer = Printer::new();
    let directory = std::env::temp_dir().join(format!("lockkeeper-demo-{}", std::process::id()));
    let cluster = Cluster::start(&directory).await.context("cannot start the demo cluster");
    let result = match cluster {
        Ok(cluster) => {
            let result = run_scenarios(&printer, &cluster).await;
            let stopped = cluster.stop();
            result.and(stopped)
        }
        Err(error) => Err(error),
    };
    let _ = std::fs::remove_dir_all(&directory);
    result?;
    printer.heading("Every step above was verified. The trucks were assigned once per night.")
}

async fn run_scenarios(printer: &Printer, cluster: &Cluster) -> Result<()> {
    printer.event(
        "servers",
        "west-1, west-2 (west data centre) and east-1 (east data centre) are running",
    )?;
    let scenarios = Scenarios { printer: *printer, cluster, trucks: Arc::new(Trucks::default()) };
    scenarios.concurrent_start().await?;
    scenarios.network_partition().await?;
    scenarios.holder_killed().await?;
    scenarios.holder_paused().await
}

/// The state shared by all scenarios.
struct Scenarios<'a> {
    printer: Printer,
    cluster: &'a Cluster,
    trucks: Arc<Trucks>,
}

impl Scenarios<'_> {
    async fn concurrent_start(&self) -> Result<()> {
        self.printer.heading("1. At 3:00 both data centres start the same nightly batch.")?;
        let west = connect(&self.cluster.west()).await?;
        let east = connect(&self.cluster.east()).await?;
        let (first, second) =
            tokio::join!(west.lock(LOCK).try_acquire(), east.lock(LOCK).try_acquire());
        let (winner, guard, loser, rejection) = match (first, second) {
            (Ok(guard), Err(rejection)) => ("west", guard, "east", rejection),
            (Err(rejection), Ok(guard)) => ("east", guard, "west", rejection),
            (Ok(_), Ok(_)) => bail!("both data centres acquired the lock"),
            (Err(west), Err(east)) => {
                bail!("neither data centre acquired the lock: {west}; {east}")
            }
        };
        self.printer.event(
            winner,
            &format!("acquires the lock with token {} and runs its batch", guard.token()),
        )?;
        ensure!(
            matches!(rejection, Error::Busy { .. }),
            "expected a busy lock, but the second request failed with: {rejection}"
        );
        self.printer.event(loser, "finds the lock busy and skips its batch")?;
        self.trucks.assign(winner, guard.token())?;
        guard.release().await?;
        ensure!(self.trucks.written_by() == [winner], "the trucks were assigned more than once");
        self.printer.event(winner, "finishes and releases the lock")?;
        west.close().await;
        east.close().await;
        Ok(())
    }

    async fn network_partition(&self) -> Result<()> {
        self.printer
            .heading("2. The next night, a network partition separates the data centres.")?;
        self.cluster.network.isolate("east-1");
        self.printer
            .event("network", "east-1 is isolated; the west still has two of the three servers")?;
        let west = connect(&self.cluster.west()).await?;
        let east = Client::builder()
            .url(self.cluster.east())
            .ttl(TTL)
            .connect_timeout(Duration::from_secs(3))
            .connect()
            .await?;
        let guard = timeout(STEP_TIMEOUT, west.lock(LOCK).try_acquire()).await?;
        let guard =
            guard.context("the west data centre has a majority but failed to acquire the lock")?;
        self.printer.event("west", &format!("acquires the lock with token {}", guard.token()))?;
        match timeout(STEP_TIMEOUT, east.lock(LOCK).try_acquire()).await? {
            Ok(_) => bail!("the side without a majority granted the lock"),
            Err(error @ Error::NoQuorum { .. }) => {
                self.printer.event("east", &format!("cannot acquire the lock: {error}"))?;
            }
            Err(error) => {
                bail!("expected a no-quorum error in the east data centre, but got: {error}")
            }
        }
        self.trucks.assign("west", guard.token())?;
        guard.release().await?;
        self.cluster.network.heal();
        self.printer.event("network", "the partition heals")?;
        west.close().await;
        east.close().await;
        Ok(())
    }

    async fn holder_killed(&self) -> Result<()> {
        self.printer.heading("3. The holder is killed before it can release the lock.")?;
        let victim = Holder::start(&self.cluster.west())?;
        let token = victim.acquired.await.context("the first holder failed to acquire the lock")?;
        self.printer.event("west", &format!("acquires the lock with token {token}"))?;
        let east = connect(&self.cluster.east()).await?;
        let (sender, position) = oneshot::channel();
        let sender = std::sync::Mutex::new(Some(sender));
        let request = east.lock(LOCK).on_wait(move |queue| {
            if let Some(sender) = sender.lock().ok().and_then(|mut sender| sender.take()) {
                let _ = sender.send(queue.place);
            }
        });
        let next = tokio::spawn(request.acquire());
        let position = timeout(STEP_TIMEOUT, position).await??;
        self.printer.event("east", &format!("waits at queue position {position}"))?;
        let _ = victim.order.send(Fault::Die);
        self.printer.event("west", "is killed")?;
        let killed = Instant::now();
        let guard = timeout(STEP_TIMEOUT, next).await???;
        let seconds = killed.elapsed().as_secs_f64();
        ensure!(guard.token() > token, "the fencing token did not increase");
        self.printer.event(
            "east",
            &format!(
                "acquires the lock after {seconds:.1} s (the TTL is {} s) with token {}",
                TTL.as_secs(),
                guard.token()
            ),
        )?;
        self.trucks.assign("east", guard.token())?;
        guard.release().await?;
        east.close().await;
        Ok(())
    }

    async fn holder_paused(&self) -> Result<()> {
        self.printer.heading(
            "4. The holder pauses for longer than its TTL, as in a long garbage collection.",
        )?;
        let paused = Holder::start(&self.cluster.west())?;
        let old = paused
            .acquired
            .await
            .context("the holder failed to acquire the lock before its pause")?;
        self.printer.event("west", &format!("acquires the lock with token {old}, then pauses"))?;
        let east = connect(&self.cluster.east()).await?;
        let next = tokio::spawn(east.lock(LOCK).acquire());
        let (wake, woken) = mpsc::channel();
        paused
            .order
            .send(Fault::Pause(woken))
            .ok()
            .context("the holder exited before its pause")?;
        let guard = timeout(STEP_TIMEOUT, next).await???;
        ensure!(guard.token() > old, "the fencing token did not increase");
        self.printer.event(
            "east",
            &format!("acquires the lock with token {} and runs its batch", guard.token()),
        )?;
        self.trucks.assign("east", guard.token())?;

        wake.send(()).ok().context("the paused holder exited")?;
        let state = timeout(STEP_TIMEOUT, paused.awake).await??;
        self.printer.event("west", "resumes and writes, unaware that it has lost the lock")?;
        match self.trucks.assign("west", old) {
            Ok(()) => bail!("the paused holder's stale write was accepted"),
            Err(refused) => self
                .printer
                .event("trucks", &format!("the table rejects the stale write: {refused}"))?,
        }
        let State::Lost(reason) = state else {
            bail!("expected the paused holder to have lost the lock, but its state is {state:?}")
        };
        self.printer.event(
            "west",
            &format!("checks its guard and finds that the lock is lost: {reason}"),
        )?;
        guard.release().await?;
        east.close().await;
        Ok(())
    }
}

async fn connect(url: &str) -> Result<Client> {
    Ok(Client::builder().url(url).ttl(TTL).connect().await?)
}

/// A lock holder with a dedicated thread and runtime, so that the demo can simulate a crash or a
/// pause.
struct Holder {
    acquired: oneshot::Receiver<u64>,
    order: oneshot::Sender<Fault>,
    awake: oneshot::Receiver<State>,
}

enum Fault {
    /// Stop without releasing the lock or closing the session.
    Die,
    /// Pause until the channel receives a message. No heartbeats are sent and no timers run.
    Pause(mpsc::Receiver<()>),
}

impl Holder {
    fn start(url: &str) -> Result<Self> {
        let (acquired_sender, acquired) = oneshot::channel();
        let (order, order_receiver) = oneshot::channel();
        let (awake_sender, awake) = oneshot::channel();
        let url = url.to_owned();
        thread::Builder::new().name("actor".to_owned()).spawn(move || -> Result<()> {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let freezable = FreezableNetwork::new();
            let network = Arc::new(freezable.clone());
            let (guard, order) = runtime.block_on(async {
                let client = Client::builder().url(&url).ttl(TTL).network(network);
                let client = client.connect().await?;
                let guard = client.lock(LOCK).acquire().await?;
                let _ = acquired_sender.send(guard.token());
                anyhow::Ok((guard, order_receiver.await?))
            })?;
            freezable.freeze();
            match order {
                Fault::Die => runtime.shutdown_background(),
                Fault::Pause(woken) => {
                    woken.recv()?;
                    let _ = awake_sender.send(guard.state());
                }
            }
            Ok(())
        })?;
        Ok(Self { acquired, order, awake })
    }
}

/// The demo's three servers, each with its own thread and data directory.
struct Cluster {
    network: Network,
    addresses: Vec<SocketAddr>,
    stop: watch::Sender<bool>,
    threads: Vec<thread::JoinHandle<Result<()>>>,
}

impl Cluster {
    async fn start(directory: &std::path::Path) -> Result<Self> {
        let network = Network::new();
        let stop = watch::Sender::new(false);
        let mut threads = Vec::new();
        let mut addresses = Vec::new();
        for (index, name) in SERVERS.iter().enumerate() {
            let mut config = ServerConfig::loopback(1 + index as u64, directory.join(name));
            config.node.listen_peer = Some((*name).to_owned());
            // The demo's short TTL and timeouts need quicker elections than the default.
            let [election_min, election_max] = [100, 200].map(Duration::from_millis);
            config.node.timers = Timers { election_min, election_max, ..Timers::LAN };
            config.node.start = Start::Together(members());
            let environment = Environment {
                transport: Arc::new(network.transport(name)),
                ..Environment::system()
            };
            let (ready, is_ready) = oneshot::channel();
            let mut stopped = stop.subscribe();
            let thread = thread::Builder::new().name((*name).to_owned()).spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(async {
                    let server = Server::start(config, environment).await?;
                    let _ = ready.send(server.tcp_address());
                    tokio::select! {
                        _ = stopped.wait_for(|stop| *stop) => server.stop().await,
                        fault = server.fault() => bail!(fault),
                    }
                    Ok(())
                })
            })?;
            threads.push(thread);
            addresses.push(is_ready);
        }
        let mut ready = Vec::new();
        for address in addresses {
            ready.push(
                timeout(STEP_TIMEOUT, address)
                    .await??
                    .context("a demo server has no TCP address")?,
            );
        }
        Ok(Self { network, addresses: ready, stop, threads })
    }

    /// Returns the URL of the servers in the west data centre.
    fn west(&self) -> String {
        format!("lockkeeper://{},{}", self.addresses[0], self.addresses[1])
    }

    /// Returns the URL of the server in the east data centre.
    fn east(&self) -> String {
        format!("lockkeeper://{}", self.addresses[2])
    }

    fn stop(self) -> Result<()> {
        self.stop.send_replace(true);
        for thread in self.threads {
            thread.join().map_err(|_| anyhow::anyhow!("a server panicked"))??;
        }
        Ok(())
    }
}

fn members() -> Vec<Member> {
    (1_u64..).zip(SERVERS).map(|(id, name)| Member { id, peer_address: name.to_owned() }).collect()
}
