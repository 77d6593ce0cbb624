//! The demo's scenarios and the cluster that they run on.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lockkeeper::{Begun, Client, Error, OnceRequest, State};
use lockkeeper_node::{Environment, Member, Start, Timers};
use lockkeeper_server::{Server, ServerConfig};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::batch::Trucks;
use super::freezable::FreezableNetwork;
use super::network::Network;
use super::printer::Printer;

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
    let scenarios = Scenarios { printer: *printer, cluster, trucks: Trucks::default() };
    scenarios.concurrent_start().await?;
    scenarios.network_partition().await?;
    scenarios.holder_killed().await?;
    scenarios.holder_paused().await?;
    ensure!(scenarios.trucks.nights() == [1, 2, 3, 4], "a night was skipped or repeated");
    Ok(())
}

/// The state shared by all scenarios.
struct Scenarios<'a> {
    printer: Printer,
    cluster: &'a Cluster,
    trucks: Trucks,
}

impl Scenarios<'_> {
    async fn concurrent_start(&self) -> Result<()> {
        self.printer.heading("1. At 3:00 both data centres start the same nightly batch.")?;
        let west = connect(&self.cluster.west()).await?;
        let east = connect(&self.cluster.east()).await?;
        tokio::try_join!(self.start_batch("west", &west, 1), self.start_batch("east", &east, 1))?;
        tokio::join!(west.close(), east.close());
        Ok(())
    }

    async fn network_partition(&self) -> Result<()> {
        self.printer
            .heading("2. The next night, a network partition separates the data centres.")?;
        self.cluster.network.isolate("east-1");
        self.printer
            .event("network", "east-1 is isolated; the west still has two of the three servers")?;
        let west = connect(&self.cluster.west()).await?;
        self.start_batch("west", &west, 2).await?;
        let east = Client::builder().url(self.cluster.east()).ttl(TTL);
        let east = east.connect_timeout(Duration::from_secs(3)).connect().await?;
        let begun = batch(&east, 2).wait_at_most(Duration::ZERO).begin::<String>();
        match timeout(STEP_TIMEOUT, begun).await? {
            Err(error @ Error::NoQuorum { .. }) => {
                self.printer.event("east", &format!("cannot start its batch: {error}"))?;
            }
            other => bail!("expected a no-quorum error in the east data centre, but got {other:?}"),
        }
        self.cluster.network.heal();
        self.printer.event("network", "the partition heals, and the east tries again")?;
        let retry = connect(&self.cluster.east()).await?;
        self.start_batch("east", &retry, 2).await?;
        tokio::join!(west.close(), east.close(), retry.close());
        Ok(())
    }

    async fn holder_killed(&self) -> Result<()> {
        self.printer.heading("3. The batch is killed before it assigns the trucks.")?;
        let victim = Holder::start(&self.cluster.west(), 3)?;
        let token = victim.started.await.context("the first batch failed to start")?;
        self.printer.event("west", &format!("starts the batch with token {token}"))?;
        let _ = victim.order.send(Fault::Die);
        let ttl = TTL.as_secs();
        self.printer.event("west", &format!("is killed; its lock has a TTL of {ttl} s"))?;
        let east = connect(&self.cluster.east()).await?;
        self.start_batch("east", &east, 3).await?;
        east.close().await;
        Ok(())
    }

    async fn holder_paused(&self) -> Result<()> {
        self.printer.heading(
            "4. The batch pauses for longer than its TTL, as in a long garbage collection.",
        )?;
        let paused = Holder::start(&self.cluster.west(), 4)?;
        let old = paused.started.await.context("the first batch failed to start")?;
        self.printer.event("west", &format!("starts the batch with token {old}, then pauses"))?;
        let (wake, woken) = mpsc::channel();
        paused.order.send(Fault::Pause(woken)).ok().context("the batch exited before its pause")?;
        let east = connect(&self.cluster.east()).await?;
        self.start_batch("east", &east, 4).await?;
        east.close().await;

        wake.send(()).ok().context("the paused batch exited")?;
        let state = timeout(STEP_TIMEOUT, paused.awake).await??;
        self.printer.event("west", "resumes and writes, unaware that it has lost the lock")?;
        let Err(refused) = self.trucks.assign(4, old) else {
            bail!("the paused batch's stale write was accepted")
        };
        self.printer.event("trucks", &format!("the table rejects the stale write: {refused}"))?;
        let State::Lost(reason) = state else {
            bail!("expected the paused batch to have lost the lock, but its state is {state:?}")
        };
        self.printer.event("west", &format!("finds that its lock is lost: {reason}"))
    }

    /// Runs the batch of `night` in the data centre `site`, unless it has already completed.
    async fn start_batch(&self, site: &str, client: &Client, night: u8) -> Result<()> {
        let event = |what: String| self.printer.event(site, &what);
        let attempt = match timeout(STEP_TIMEOUT, batch(client, night).begin::<String>()).await?? {
            Begun::Done(result) => return event(format!("receives the stored result: {result}")),
            Begun::Now(attempt) => attempt,
            Begun::Interrupted { attempt, .. } => {
                ensure!(!self.trucks.nights().contains(&night), "the interrupted run has written");
                event("learns that a run was interrupted, and finds no trucks assigned".into())?;
                attempt.again().await?
            }
        };
        let token = attempt.lease().token();
        event(format!("runs the batch with token {token}"))?;
        self.trucks.assign(night, token)?;
        Ok(attempt.done(&format!("the {site} assigned the trucks")).await?)
    }
}

/// Returns the run-once job of a night.
fn batch(client: &Client, night: u8) -> OnceRequest {
    client.once(format!("batch/night-{night}"))
}

async fn connect(url: &str) -> Result<Client> {
    Ok(Client::builder().url(url).ttl(TTL).connect().await?)
}

/// A running batch with a dedicated thread and runtime, so that the demo can simulate a crash or a
/// pause.
struct Holder {
    started: oneshot::Receiver<u64>,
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
    fn start(url: &str, night: u8) -> Result<Self> {
        let (started_sender, started) = oneshot::channel();
        let (order, order_receiver) = oneshot::channel();
        let (awake_sender, awake) = oneshot::channel();
        let url = url.to_owned();
        thread::Builder::new().name("actor".to_owned()).spawn(move || -> Result<()> {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let freezable = FreezableNetwork::new();
            let network = Arc::new(freezable.clone());
            let (attempt, order) = runtime.block_on(async {
                let client = Client::builder().url(&url).ttl(TTL).network(network);
                let client = client.connect().await?;
                let Begun::Now(attempt) = batch(&client, night).begin::<String>().await? else {
                    bail!("the batch has already run")
                };
                let _ = started_sender.send(attempt.lease().token());
                anyhow::Ok((attempt, order_receiver.await?))
            })?;
            freezable.freeze();
            match order {
                Fault::Die => runtime.shutdown_background(),
                Fault::Pause(woken) => {
                    woken.recv()?;
                    let _ = awake_sender.send(attempt.lease().state());
                }
            }
            Ok(())
        })?;
        Ok(Self { started, order, awake })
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
