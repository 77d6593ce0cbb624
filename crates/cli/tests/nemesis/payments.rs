//! Tests that each order is paid exactly once, although it is delivered three times to workers that
//! are killed, paused and partitioned.
//!
//! Each payer process follows `docs/concepts/once.md` and handles several orders concurrently. A
//! payer reports its attempts and any interruptions on standard output, one per line.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use lockkeeper::{Begun, Client, Error};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_postgres::NoTls;

use crate::payment_stores::Store;
use crate::payment_table::{self, Attempts, charge, find};
use crate::postgres::Postgres;
use crate::proxy::{Endpoint, WORKERS};
use crate::rng::TestRng;

/// The number of times that each order is delivered.
const DELIVERIES: usize = 3;
/// The number of orders that one payer processes concurrently.
const ORDERS_AT_A_TIME: usize = 8;
/// The number of faults per 100 orders.
const FAULTS: usize = 6;
/// The payers' session TTL. Pauses and partitions last longer than this.
const TTL: Duration = Duration::from_secs(1);
/// The time limit for the whole run.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The time limit for backends whose minimum lease exceeds [`TTL`].
const LONG_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The progress that the payers have reported.
#[derive(Default)]
struct Progress {
    /// The orders that each payer has received but not yet settled. They are redelivered if the
    /// payer is killed.
    open: BTreeMap<Endpoint, Vec<u64>>,
    settled: usize,
    /// The orders that a payer has started but not settled.
    paying: BTreeSet<(Endpoint, u64)>,
    attempts: Attempts,
}

struct Payer {
    endpoint: Endpoint,
    child: Child,
    orders: ChildStdin,
    reader: std::thread::JoinHandle<()>,
}

pub(crate) async fn payments() {
    let mut rng = rng();
    let store = Store::lockkeeper(&mut rng).await;
    payments_in(store, rng, TIMEOUT).await;
}

pub(crate) async fn payments_on_etcd() {
    payments_in(Store::etcd(), rng(), LONG_TIMEOUT).await;
}

pub(crate) async fn payments_on_zookeeper() {
    payments_in(Store::zookeeper(), rng(), LONG_TIMEOUT).await;
}

fn rng() -> TestRng {
    let seed = std::env::var("NEMESIS_SEED").map_or(26, |text| text.parse().expect("not a number"));
    println!("NEMESIS_SEED={seed}");
    TestRng::new(seed)
}

async fn payments_in(store: Store, mut rng: TestRng, time_limit: Duration) {
    let orders: u64 =
        std::env::var("PAYMENTS").map_or(100, |text| text.parse().expect("not a number"));
    println!("{orders} orders");
    let postgres = Postgres::start();
    let database = payment_table::create(&postgres).await;

    let progress = Arc::new(Mutex::new(Progress::default()));
    let mut payers = Vec::new();
    for endpoint in [WORKERS, WORKERS + 1] {
        let url = store.url(endpoint).await;
        payers.push((Payer::start(&store, &postgres, endpoint, &url, &progress), url));
    }
    let mut deliveries: Vec<(u64, u64)> = (1..=orders)
        .flat_map(|order| [order; DELIVERIES])
        .map(|order| (order + rng.below(2 * ORDERS_AT_A_TIME as u64), order))
        .collect();
    deliveries.sort_unstable();
    let (all, faults) = (deliveries.len(), FAULTS * deliveries.len().div_ceil(100 * DELIVERIES));
    let mut waiting: VecDeque<u64> = deliveries.into_iter().map(|(_, order)| order).collect();
    let limit = Instant::now() + time_limit;
    for fault in 0..=faults {
        // Spread the faults over the orders, and inject each one while payments are in progress.
        let due = all * (fault + 1) / (faults + 1);
        let victim = rng.below(2) as usize;
        loop {
            deliver(&mut waiting, &mut payers, &progress, due);
            let (settled, paying) = {
                let progress = progress.lock();
                (progress.settled, progress.paying(payers[victim].0.endpoint))
            };
            if settled >= due || fault < faults && paying > 1 {
                break;
            }
            assert!(Instant::now() < limit, "only {settled} of {all} deliveries settled");
            sleep(Duration::from_millis(5)).await;
        }
        if fault < faults {
            let (payer, url) = &mut payers[victim];
            let again =
                inject_fault(&store, &postgres, (payer, url), fault % 4, &progress, &mut rng).await;
            waiting.extend(again);
        }
    }
    payers.into_iter().for_each(|(payer, _)| payer.finish());
    let progress = std::mem::take(&mut *progress.lock());
    payment_table::check(&progress.attempts, orders, &database, &store.operator().await).await;
    store.stop();
}

/// Delivers waiting orders to the payers, until the total number of deliveries reaches `due`.
fn deliver(
    waiting: &mut VecDeque<u64>,
    payers: &mut [(Payer, String)],
    progress: &Mutex<Progress>,
    due: usize,
) {
    for (payer, _) in payers {
        let mut progress = progress.lock();
        while progress.settled + progress.open.values().map(Vec::len).sum::<usize>() < due
            && progress.open.entry(payer.endpoint).or_default().len() < 2 * ORDERS_AT_A_TIME
            && let Some(order) = waiting.pop_front()
        {
            progress.open.entry(payer.endpoint).or_default().push(order);
            // A paused payer reads the order after it resumes.
            writeln!(payer.orders, "{order}").expect("the payer has exited");
        }
    }
}

/// Kills, pauses or partitions a payer, or disrupts the backend. Returns the orders to redeliver.
async fn inject_fault(
    store: &Store,
    postgres: &Postgres,
    (payer, url): (&mut Payer, &str),
    kind: usize,
    progress: &Arc<Mutex<Progress>>,
    rng: &mut TestRng,
) -> Vec<u64> {
    let duration = TTL + rng.millis(300, 1_200);
    match kind {
        0 => {
            let next = Payer::start(store, postgres, payer.endpoint, url, progress);
            std::mem::replace(payer, next).kill();
            // Redeliver the killed payer's orders, as a message queue would.
            let mut progress = progress.lock();
            progress.paying.retain(|(endpoint, _)| *endpoint != payer.endpoint);
            return progress.open.remove(&payer.endpoint).unwrap_or_default();
        }
        1 => {
            payer.signal(Signal::STOP);
            sleep(duration).await;
            payer.signal(Signal::CONT);
        }
        2 => {
            store.cut_off(payer.endpoint, duration).await;
        }
        _ => store.disrupt(duration).await,
    }
    Vec::new()
}

impl Payer {
    fn start(
        store: &Store,
        postgres: &Postgres,
        endpoint: Endpoint,
        url: &str,
        progress: &Arc<Mutex<Progress>>,
    ) -> Self {
        let log = store.directory().join(format!("payer-{endpoint}.log"));
        let log = File::options()
            .create(true)
            .append(true)
            .open(log)
            .expect("failed to open the log file");
        let mut child = Command::new(std::env::current_exe().expect("no executable path"))
            .arg("--payer")
            .env("PAYER_URL", url)
            .env("PAYER_DATABASE", postgres.config())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("failed to start the payer");
        let orders = child.stdin.take().expect("stdin is piped");
        let output = child.stdout.take().expect("stdout is piped");
        let progress = Arc::clone(progress);
        let reader = std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                progress.lock().read_output(endpoint, &line);
            }
        });
        Self { endpoint, child, orders, reader }
    }

    fn signal(&self, signal: Signal) {
        let id = Pid::from_child(&self.child);
        kill_process(id, signal).expect("failed to signal the payer");
    }

    /// Kills the payer with `SIGKILL`, and waits until all its output has been read.
    fn kill(mut self) {
        self.child.kill().expect("failed to kill the process");
        self.child.wait().expect("failed to wait");
        self.reader.join().expect("the reader thread panicked");
    }

    fn finish(mut self) {
        drop(self.orders);
        assert!(self.child.wait().expect("failed to wait").success(), "a payer has failed");
        self.reader.join().expect("the reader thread panicked");
    }
}

impl Progress {
    fn paying(&self, endpoint: Endpoint) -> usize {
        self.paying.iter().filter(|(payer, _)| *payer == endpoint).count()
    }

    /// Parses one line of payer output, such as `begun 7 1234`, `shown 7 1234` or `settled 7 0`.
    fn read_output(&mut self, endpoint: Endpoint, line: &str) {
        let words: Vec<_> = line.split(' ').collect();
        let [kind, order, token] = words[..] else { panic!("invalid payer output: {line:?}") };
        let [order, token] = [order, token].map(|text| text.parse().expect("not a number"));
        match kind {
            "begun" => {
                self.paying.insert((endpoint, order));
                self.attempts.begun.entry(order).or_default().insert(token);
            }
            "shown" => drop(self.attempts.shown.entry(order).or_default().insert(token)),
            _ => {
                self.paying.remove(&(endpoint, order));
                let open = self.open.entry(endpoint).or_default();
                // The order may have been reassigned if the payer was killed.
                if let Some(at) = open.iter().position(|one| *one == order) {
                    open.swap_remove(at);
                    self.settled += 1;
                }
            }
        }
    }
}

// The payer process

/// Pays the orders read from standard input until it is closed.
pub(crate) fn pay() {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all().build().expect("failed to build the runtime").block_on(
        async {
            let variable = |name| std::env::var(name).expect("missing payer environment variable");
            let (url, database) = (variable("PAYER_URL"), variable("PAYER_DATABASE"));
            let client =
                Client::builder().url(url).ttl(TTL).connect_lazy().expect("invalid PAYER_URL");
            let (orders, due) = mpsc::unbounded_channel();
            let due = Arc::new(tokio::sync::Mutex::new(due));
            let tasks = (0..ORDERS_AT_A_TIME).map(|_| {
                let (client, database, due) = (client.clone(), database.clone(), Arc::clone(&due));
                tokio::spawn(async move {
                    let (mut database, connection) = tokio_postgres::connect(&database, NoTls)
                        .await
                        .expect("failed to connect to PostgreSQL");
                    tokio::spawn(connection);
                    loop {
                        let Some(order) = due.lock().await.recv().await else { return };
                        settle(&client, &mut database, order).await;
                        emit("settled", order, 0);
                    }
                })
            });
            let tasks: Vec<_> = tasks.collect();
            let reading = tokio::task::spawn_blocking(move || {
                for line in std::io::stdin().lines().map_while(Result::ok) {
                    orders
                        .send(line.parse::<u64>().expect("invalid order"))
                        .expect("the payer tasks have exited");
                }
            });
            reading.await.expect("the input task panicked");
            for task in tasks {
                task.await.expect("a payer task panicked");
            }
            client.close().await;
        },
    );
}

/// Reports an event to the test process as a single line.
fn emit(kind: &str, order: u64, token: u64) {
    println!("{kind} {order} {token}");
}

/// Retries an order after any error until it is known to be paid.
async fn settle(client: &Client, database: &mut tokio_postgres::Client, order: u64) {
    while let Err(error) = pay_once(client, database, order).await {
        eprintln!("order {order}: {error}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Pays an order as described in `docs/concepts/once.md`. Returns the fencing token of the payment.
async fn pay_once(
    client: &Client,
    database: &mut tokio_postgres::Client,
    order: u64,
) -> Result<i64, Error> {
    let request = client.once(payment_table::key(order)).keep(Duration::MAX).input(&order);
    let attempt = match request.begin().await? {
        Begun::Done(receipt) => return Ok(receipt),
        Begun::Now(attempt) => attempt,
        Begun::Interrupted { attempt, .. } => {
            attempt.attempts().iter().for_each(|token| emit("shown", order, *token));
            match find(database, order, attempt.token()).await {
                Ok(Some(receipt)) => {
                    attempt.done(&receipt).await?;
                    return Ok(receipt);
                }
                Ok(None) => attempt.again().await?,
                Err(error) => return Err(Error::Unknown { message: error.to_string() }),
            }
        }
    };
    emit("begun", order, attempt.token());
    let paid = attempt.run(|lease| charge(database, order, lease.token())).await?;
    let receipt = paid.map_err(|error| Error::Unknown { message: error.to_string() })?;
    attempt.done(&receipt).await?;
    Ok(receipt)
}
