//! The worker process, which is a real client with several sessions. It acquires locks, writes to
//! the fenced register, and reports its observations on standard output.
//!
//! Each observation is written immediately as one line, so none is lost if the worker is killed.
//! The worker exits when its standard input is closed.

use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use lockkeeper::{Client, Error, Guard, Lease};
use lockkeeper_core::{Mode, SessionId, Token};
use lockkeeper_sim::{Attempt, ClientId, GiveUp, Nanos, Observation};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::history::{mode_text, to_line};
use crate::rng::TestRng;
use crate::{clock, detached, lock_sets, zookeeper};

/// The names of the read-write locks.
pub(crate) const EXCLUSIVE: [&str; 3] = ["work/a", "work/b", "work/c"];
/// The names of the semaphores, which have [`PERMITS`] permits each.
pub(crate) const SEMAPHORES: [&str; 2] = ["pool/a", "pool/b"];
/// The number of permits of each semaphore.
pub(crate) const PERMITS: u32 = 3;

/// The number of concurrent sessions per worker.
const SESSIONS: u32 = 2;
/// The number of concurrent tasks per session.
const TASKS: u32 = 2;
/// The number of client IDs and attempt IDs that are reserved for each worker.
pub(crate) const IDS: u32 = 100_000;

/// A worker's configuration, which the test passes in environment variables.
pub(crate) struct WorkerConfig {
    /// A unique number for each worker process.
    pub(crate) number: u32,
    pub(crate) url: String,
    pub(crate) register: PathBuf,
    pub(crate) seed: u64,
    /// The factor by which the worker's leases are lengthened.
    pub(crate) ttl_factor: u64,
}

impl WorkerConfig {
    /// Returns the configuration as environment variables.
    pub(crate) fn variables(&self) -> [(&'static str, String); 5] {
        [
            ("NEMESIS_WORKER", self.number.to_string()),
            ("NEMESIS_URL", self.url.clone()),
            ("NEMESIS_REGISTER", self.register.display().to_string()),
            ("NEMESIS_SEED", self.seed.to_string()),
            ("NEMESIS_TTL_FACTOR", self.ttl_factor.to_string()),
        ]
    }

    fn from_env() -> Option<Self> {
        let variable = |name| std::env::var(name).ok();
        Some(Self {
            number: variable("NEMESIS_WORKER")?.parse().ok()?,
            url: variable("NEMESIS_URL")?,
            register: variable("NEMESIS_REGISTER")?.into(),
            seed: variable("NEMESIS_SEED")?.parse().ok()?,
            ttl_factor: variable("NEMESIS_TTL_FACTOR")?.parse().ok()?,
        })
    }
}

/// Runs the worker until its standard input is closed.
pub(crate) fn run() {
    let config = WorkerConfig::from_env().expect("missing or invalid worker environment variables");
    let mut builder = match config.number % 2 {
        0 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime =
        builder.worker_threads(2).enable_all().build().expect("failed to build the runtime");
    runtime.block_on(async {
        let mut rng = TestRng::new(config.seed);
        let (stop, stopped) = watch::channel(false);
        let worker = Arc::new(Worker::new(config, stopped).await);
        let mut sessions = JoinSet::new();
        for _ in 0..SESSIONS {
            let (worker, rng) = (Arc::clone(&worker), rng.fork());
            sessions.spawn(async move { worker.run_sessions(rng).await });
        }
        if let Some(servers) = worker.config.url.strip_prefix("lockkeeper://") {
            sessions.spawn(detached::run(Arc::clone(&worker), servers.to_owned(), rng.fork()));
            sessions.spawn(lock_sets::run(
                Arc::clone(&worker),
                worker.config.url.clone(),
                rng.fork(),
            ));
        }
        let mut ignored = Vec::new();
        // Treat a read error like the end of input.
        let _ = tokio::io::stdin().read_to_end(&mut ignored).await;
        stop.send_replace(true);
        while let Some(ended) = sessions.join_next().await {
            ended.expect("a session task panicked");
        }
    });
}

pub(crate) struct Worker {
    config: WorkerConfig,
    stopped: watch::Receiver<bool>,
    register: Mutex<BufReader<UnixStream>>,
    next_client: AtomicU32,
    next_attempt: AtomicU64,
}

/// The state shared by the tasks of one session.
struct Session {
    worker: Arc<Worker>,
    client: Client,
    id: AtomicU32,
    session: SessionId,
    /// The lease of a lock that is held for the whole session. Losing this lock shows that the
    /// session has ended.
    keeper: Lease,
    ended: AtomicBool,
    /// Set when the session's tasks should stop.
    leaving: watch::Receiver<bool>,
}

pub(crate) fn emit(at: Nanos, observed: &Observation) {
    let mut line = to_line(at, observed);
    line.push('\n');
    // A single write keeps the line atomic. A failure means that the test process has exited.
    if std::io::stdout().lock().write_all(line.as_bytes()).is_err() {
        std::process::exit(1);
    }
}

impl Worker {
    async fn new(config: WorkerConfig, stopped: watch::Receiver<bool>) -> Self {
        let register =
            UnixStream::connect(&config.register).await.expect("cannot reach the register");
        let first = config.number * IDS;
        Self {
            config,
            stopped,
            register: Mutex::new(BufReader::new(register)),
            next_client: AtomicU32::new(first),
            next_attempt: AtomicU64::new(u64::from(first)),
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        *self.stopped.borrow()
    }

    pub(crate) fn client_id(&self) -> ClientId {
        ClientId(self.next_client.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn attempt(&self) -> Attempt {
        Attempt(self.next_attempt.fetch_add(1, Ordering::Relaxed))
    }

    /// Runs one session after another until the worker is stopped.
    async fn run_sessions(self: Arc<Self>, mut rng: TestRng) {
        if let Some(servers) = zookeeper::servers_of(&self.config.url) {
            return zookeeper::run_sessions(self, servers, rng).await;
        }
        while !self.is_stopped() {
            let begun = Arc::clone(&self).begin(&mut rng).await;
            match begun {
                Ok((state, leave, keeper)) => state.run(leave, keeper, rng.fork()).await,
                Err(error) => {
                    eprintln!("cannot open a session: {error}");
                    sleep(rng.millis(20, 300)).await;
                }
            }
        }
    }

    async fn begin(
        self: Arc<Self>,
        rng: &mut TestRng,
    ) -> Result<(Arc<Session>, watch::Sender<bool>, Guard), Error> {
        let ttl = *rng.pick(&[1_500, 2_000, 3_000]) * self.config.ttl_factor;
        let client = Client::builder()
            .url(self.config.url.as_str())
            .ttl(Duration::from_millis(ttl))
            .connect_timeout(Duration::from_secs(3));
        let client = client.connect().await?;
        let id = self.client_id();
        // After a pause, the grant may be observed later than the end of its session's lease.
        let requested_at = clock::now();
        let keeper = client.lock(format!("keep/{}", id.0)).acquire().await?;
        let session = keeper.session().id;
        let session = SessionId(session.0);
        emit(requested_at, &Observation::Opened { client: id, session: Some(session) });
        let (leave, leaving) = watch::channel(false);
        let state = Session {
            worker: self,
            client,
            id: AtomicU32::new(id.0),
            session,
            keeper: keeper.lease(),
            ended: AtomicBool::new(false),
            leaving,
        };
        Ok((Arc::new(state), leave, keeper))
    }

    /// Writes to the fenced register. Returns whether the write was accepted.
    pub(crate) async fn write(&self, lock: &str, mode: Mode, token: u64) -> bool {
        let mut register = self.register.lock().await;
        let line = format!("{lock} {} {token}\n", mode_text(mode));
        let mut response = String::new();
        let written = async {
            register.get_mut().write_all(line.as_bytes()).await?;
            register.read_line(&mut response).await
        };
        if written.await.is_err() {
            std::process::exit(1);
        }
        response.starts_with('1')
    }
}

impl Session {
    async fn run(self: Arc<Self>, leave: watch::Sender<bool>, keeper: Guard, mut rng: TestRng) {
        let mut tasks = JoinSet::new();
        for _ in 0..TASKS {
            let (state, rng) = (Arc::clone(&self), rng.fork());
            tasks.spawn(async move { state.work(rng).await });
        }
        let (state, inspector_rng) = (Arc::clone(&self), rng.fork());
        let inspector = tokio::spawn(async move { state.inspect_locks(inspector_rng).await });
        // Close some sessions early on purpose.
        let length = if rng.percent(30) { rng.millis(500, 8_000) } else { Duration::MAX };
        let mut stopped = self.worker.stopped.clone();
        tokio::select! {
            _ = keeper.lost() => self.end(),
            () = sleep(length) => {}
            _ = stopped.wait_for(|stopped| *stopped) => {}
        }
        leave.send_replace(true);
        let mut left = Vec::new();
        while let Some(ended) = tasks.join_next().await {
            left.extend(ended.expect("a worker task panicked"));
        }
        inspector.abort();
        let now = clock::now();
        for (attempt, guard) in &left {
            emit(now, &Observation::Lost { attempt: *attempt, since: now.min(deadline(guard)) });
        }
        self.end();
        // The servers must release the remaining locks together with the session.
        self.client.close_with_unused_guards().await;
    }

    fn id(&self) -> ClientId {
        ClientId(self.id.load(Ordering::Relaxed))
    }

    /// Records that the session has ended or is about to be closed. Only the first call has an
    /// effect.
    fn end(&self) {
        if !self.ended.swap(true, Ordering::Relaxed) {
            let at = clock::now().min(deadline(&self.keeper));
            emit(at, &Observation::Ended { client: self.id() });
        }
    }

    fn is_over(&self) -> bool {
        self.ended.load(Ordering::Relaxed) || *self.leaving.borrow() || self.keeper.check().is_err()
    }

    /// Acquires and releases locks until the session ends. Returns any guard that is still held.
    async fn work(&self, mut rng: TestRng) -> Option<(Attempt, Guard)> {
        while !self.is_over() {
            let (lock, mode) = choose_lock(&mut rng);
            let attempt = self.worker.attempt();
            if let Some(guard) = self.acquire(attempt, lock, mode, &mut rng).await
                && let Some(left) = self.hold(attempt, guard, lock, mode, &mut rng).await
            {
                return Some((attempt, left));
            }
            sleep(rng.millis(0, 60)).await;
        }
        None
    }

    async fn acquire(
        &self,
        attempt: Attempt,
        lock: &'static str,
        mode: Mode,
        rng: &mut TestRng,
    ) -> Option<Guard> {
        let wait = rng.percent(85);
        let request = self.client.lock(lock).purpose(attempt.0.to_string());
        let mut request = match mode {
            Mode::Exclusive => request,
            Mode::Shared => request.shared(),
            Mode::Permits { take, of } => request.permits(take, of),
        };
        if wait && rng.percent(40) {
            request = request.wait_at_most(rng.millis(20, 1_500));
        }
        let queued = AtomicBool::new(false);
        request = request.on_wait(move |_| {
            if !queued.swap(true, Ordering::Relaxed) {
                emit(clock::now(), &Observation::Queued { attempt });
            }
        });
        // Drop some futures at an arbitrary point, as a `select!` would.
        let time_limit = if rng.percent(12) { rng.millis(0, 200) } else { Duration::MAX };
        let mut leaving = self.leaving.clone();
        let requested_at = clock::now();
        let lock = lock.to_owned();
        let acquire = Observation::Requested { attempt, client: self.id(), lock, mode, wait };
        emit(requested_at, &acquire);
        let response =
            async { if wait { request.acquire().await } else { request.try_acquire().await } };
        let why = tokio::select! {
            response = response => match response {
                Ok(guard) => return self.granted(attempt, guard, requested_at, acquire),
                Err(error) => reason(&error),
            },
            () = sleep(time_limit) => GiveUp::Unknown,
            _ = leaving.wait_for(|leaving| *leaving) => GiveUp::Unknown,
        };
        emit(clock::now(), &Observation::GaveUp { attempt, why });
        None
    }

    /// Records a grant and returns its guard if it belongs to this session.
    ///
    /// The client library opens a new session automatically if the old one was lost just before the
    /// request. Such a grant is recorded under a new client ID and then released.
    fn granted(
        &self,
        attempt: Attempt,
        guard: Guard,
        requested_at: Nanos,
        mut acquire: Observation,
    ) -> Option<Guard> {
        let session = SessionId(guard.session().id.0);
        let token = Token(guard.token());
        let now = clock::now();
        if session == self.session {
            emit(now, &Observation::Held { attempt, token });
            return Some(guard);
        }
        self.end();
        emit(now, &Observation::GaveUp { attempt, why: GiveUp::SessionEnded });
        let (client, attempt) = (self.worker.client_id(), self.worker.attempt());
        if let Observation::Requested { attempt: of, client: by, .. } = &mut acquire {
            (*of, *by) = (attempt, client);
        }
        emit(requested_at, &Observation::Opened { client, session: Some(session) });
        emit(requested_at, &acquire);
        emit(now, &Observation::Held { attempt, token });
        let now = clock::now();
        emit(now, &Observation::Lost { attempt, since: now.min(deadline(&guard)) });
        emit(now, &Observation::Ended { client });
        None
    }

    /// Runs the critical section, and then releases or drops the guard. Returns the guard instead
    /// if it should be held until the session closes.
    async fn hold(
        &self,
        attempt: Attempt,
        guard: Guard,
        lock: &str,
        mode: Mode,
        rng: &mut TestRng,
    ) -> Option<Guard> {
        let until = tokio::time::Instant::now() + hold_time(rng);
        let listens = rng.percent(80);
        loop {
            if guard.check().is_err() {
                let now = clock::now();
                emit(now, &Observation::Lost { attempt, since: now.min(deadline(&guard)) });
                if rng.percent(50) {
                    // Simulate a write that was already in flight.
                    self.worker.write(lock, mode, guard.token()).await;
                }
                return None;
            }
            // If this write arrives late, the register's fencing check must reject it.
            self.worker.write(lock, mode, guard.token()).await;
            if tokio::time::Instant::now() >= until || *self.leaving.borrow() {
                break;
            }
            tokio::select! {
                _ = guard.lost() => {}
                () = guard.revoked(), if listens => break,
                () = sleep(rng.millis(1, 40)) => {}
            }
        }
        if *self.leaving.borrow() && rng.percent(40) {
            return Some(guard);
        }
        if rng.percent(5) {
            // Re-enter with the same fencing token. Releasing the inner guard keeps the lock held.
            if let Ok(again) = guard.reenter().await {
                drop(again.release().await);
            }
        }
        if rng.percent(5) {
            // Ignore the result, because the guard is checked below.
            drop(guard.confirm().await);
        }
        let now = clock::now();
        if guard.check().is_err() {
            emit(now, &Observation::Lost { attempt, since: now.min(deadline(&guard)) });
            return None;
        }
        if rng.percent(15) {
            // Drop the guard. The release happens in the background, without an observable
            // acknowledgement.
            emit(now, &Observation::Lost { attempt, since: now });
            return None;
        }
        emit(now, &Observation::Releasing { attempt });
        let end = match guard.release().await {
            Ok(_) => Observation::Released { attempt },
            Err(_) => Observation::Lost { attempt, since: now },
        };
        emit(clock::now(), &end);
        None
    }

    /// Periodically reads the state of a random lock, as an operator would.
    async fn inspect_locks(&self, mut rng: TestRng) {
        loop {
            sleep(rng.millis(100, 600)).await;
            let lock = match rng.below(2) {
                0 => *rng.pick(&EXCLUSIVE),
                _ => *rng.pick(&SEMAPHORES),
            };
            let requested_at = clock::now();
            // A failed read is not recorded.
            let Ok(view) = self.client.admin().get_lock(lock, 1_000).await else { continue };
            let (holders, waiters) = view.map_or((Vec::new(), 0), |view| {
                let holders = view.holds.iter().map(|hold| Token(hold.token)).collect();
                (holders, usize::try_from(view.waiter_count).unwrap_or(usize::MAX))
            });
            let lock = lock.to_owned();
            emit(clock::now(), &Observation::LockRead { lock, requested_at, holders, waiters });
        }
    }
}

/// Picks the lock and the mode of a request.
pub(crate) fn choose_lock(rng: &mut TestRng) -> (&'static str, Mode) {
    match rng.below(10) {
        0..=4 => (*rng.pick(&EXCLUSIVE), Mode::Exclusive),
        5..=6 => (*rng.pick(&EXCLUSIVE), Mode::Shared),
        _ => {
            let take = if rng.percent(75) { 1 } else { 2 };
            (*rng.pick(&SEMAPHORES), Mode::Permits { take, of: PERMITS })
        }
    }
}

/// Picks the length of a critical section.
pub(crate) fn hold_time(rng: &mut TestRng) -> Duration {
    match rng.below(100) {
        0..=69 => rng.millis(0, 15),
        70..=94 => rng.millis(15, 250),
        _ => rng.millis(500, 2_500),
    }
}

/// Returns the lease's current deadline on the global clock.
pub(crate) fn deadline(lease: &Lease) -> Nanos {
    clock::from_boottime(lease.deadline_boottime_ns())
}

const fn reason(error: &Error) -> GiveUp {
    match error {
        Error::TimedOut { .. } => GiveUp::Cancelled,
        Error::Busy { .. } | Error::Refused(_) => GiveUp::Refused,
        Error::Lost(_) => GiveUp::SessionEnded,
        // If the lock is still granted later, the library releases it in the background.
        _ => GiveUp::Unknown,
    }
}
