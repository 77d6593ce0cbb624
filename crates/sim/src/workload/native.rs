//! The lock workload, which uses the real client library as an application would.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper::{Client, Error, Guard, LockRequest, LossReason, Notice, Owner};
use lockkeeper_core::{Mode, SessionId, Token};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::ClientContext;
use super::once::Worker;
use crate::recorder::Recorder;
use crate::rng::Rng;
use crate::simulation::{ClientClock, MachineClock};
use crate::{Attempt, ClientId, GiveUp, Nanos, Observation};

/// The contended read-write locks.
const LOCKS: [&str; 3] = ["batch/nightly", "report", "a"];
const PERMITS: &str = "pool";
const PERMITS_OF: u32 = 3;

/// The number of workers per process that send bursts of requests. With two such processes, the
/// load exceeds the batching threshold in `node::group_commit`.
const BURST_WORKERS: usize = 12;
const BURST_LOCKS: u64 = 24;
const BURST_INTERVAL: Nanos = 3_000_000_000;
const BURST_ROUNDS: usize = 4;

/// The number of locks that a large session acquires.
const LARGE_SESSION_LOCKS: usize = 1_500;
const LARGE_SESSION_BATCH: usize = 250;
const LARGE_SESSION_END_INTERVAL: Nanos = 8_000_000_000;

/// Runs one client process. The process opens one session after another, and runs several workers
/// in each.
pub async fn run(context: ClientContext) {
    let (has_bursts, has_large_sessions, has_once_jobs) =
        (context.has_bursts, context.has_large_sessions, context.has_once_jobs);
    let url = url(&context);
    let through_zookeeper = context.through_zookeeper;
    let ClientContext { clock, network, recorder, mut rng, host, servers, current, .. } = context;
    let network = Arc::new(network);
    if has_once_jobs && !through_zookeeper {
        // Fork a clone, so that this worker does not change the process's other RNG draws.
        let worker = Worker::new(&clock, &network, &recorder, &host, &servers);
        tokio::spawn(worker.run(rng.clone().fork()));
    }
    loop {
        let id = recorder.client();
        *current.lock() = Some(id);
        let owner = Owner { host: host.clone(), ..Owner::default() };
        let ttl = *rng.pick(&[500, 1_000, 1_000, 2_000, 3_000]);
        let client = Client::builder()
            .url(&url)
            .ttl(Duration::from_millis(ttl))
            .owner(owner)
            .clock(Arc::new(ClientClock(Arc::clone(&clock))))
            .network(Arc::clone(&network) as _)
            .runtime(Handle::current())
            .connect_timeout(Duration::from_millis(rng.between(500, 5_000)))
            .connect()
            .await;
        let Ok(client) = client else {
            sleep(Duration::from_millis(rng.between(10, 300))).await;
            continue;
        };
        recorder.record(clock.now(), Observation::Opened { client: id, session: None });
        let session = Session {
            id,
            client,
            clock: Arc::clone(&clock),
            recorder: recorder.clone(),
            is_over: Arc::new(AtomicBool::new(false)),
            holds_long: rng.one_in(3),
        };
        let mut workers = JoinSet::new();
        for _ in 0..if session.holds_long { 1 } else { rng.between(1, 3) } {
            workers.spawn(session.clone().work(rng.fork()));
        }
        for _ in 0..if has_bursts { BURST_WORKERS } else { 0 } {
            workers.spawn(session.clone().run_bursts(rng.fork()));
        }
        if has_large_sessions && !through_zookeeper {
            workers.spawn(session.clone().run_large_session());
        }
        if rng.one_in(2) {
            workers.spawn(session.clone().inspect_locks(rng.fork()));
        }
        if rng.one_in(4) {
            let life = Duration::from_millis(rng.between(1_000, 15_000));
            workers.spawn(session.clone().close_after(life));
        }
        // Each worker exits when it detects that the session has ended.
        while workers.join_next().await.is_some() {}
        session.end();
        *current.lock() = None;
        sleep(Duration::from_millis(rng.below(300))).await;
    }
}

fn url(context: &ClientContext) -> String {
    if context.through_zookeeper {
        let hosts: Vec<_> =
            context.zookeepers.iter().map(|(host, port)| format!("{host}:{port}")).collect();
        return format!("zookeeper://{}", hosts.join(","));
    }
    format!("lockkeeper://{}", context.servers)
}

/// The state shared by the workers of one session.
#[derive(Clone)]
struct Session {
    id: ClientId,
    client: Client,
    clock: Arc<MachineClock>,
    recorder: Recorder,
    is_over: Arc<AtomicBool>,
    /// Whether the session holds one lock for a long time, so that only heartbeats keep it alive.
    holds_long: bool,
}

/// An acquire attempt with its lock name and mode.
struct Acquire {
    attempt: Attempt,
    lock: String,
    mode: Mode,
}

impl Session {
    fn record(&self, observed: Observation) {
        self.recorder.record(self.clock.now(), observed);
    }

    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    fn end(&self) {
        if !self.is_over.swap(true, Ordering::Relaxed) {
            self.record(Observation::Ended { client: self.id });
        }
    }

    /// Acquires and releases random locks until the session ends.
    async fn work(self, mut rng: Rng) {
        while !self.is_over() {
            sleep(Duration::from_millis(rng.below(400))).await;
            if self.is_over() {
                return;
            }
            let (lock, mode) = choose(&mut rng);
            let target = Acquire { attempt: self.recorder.attempt(), lock, mode };
            if let Some(guard) = self.acquire(&target, &mut rng).await {
                self.hold(&target, guard, &mut rng).await;
            }
        }
    }

    /// Acquires and releases locks in bursts that are synchronized across all burst workers.
    async fn run_bursts(self, mut rng: Rng) {
        while !self.is_over() {
            let wait = BURST_INTERVAL - self.clock.now() % BURST_INTERVAL;
            sleep(Duration::from_nanos(wait)).await;
            for _ in 0..BURST_ROUNDS {
                if self.is_over() {
                    return;
                }
                let lock = format!("crowd/{}", rng.below(BURST_LOCKS));
                let target =
                    Acquire { attempt: self.recorder.attempt(), lock, mode: Mode::Exclusive };
                if let Some(guard) = self.acquire(&target, &mut rng).await {
                    self.write(&target, &guard);
                    self.release(target.attempt, guard).await;
                }
            }
        }
    }

    /// Acquires many uncontended locks, and closes the session at the same time as the other large
    /// sessions. These locks are verified only by the checkers that read the log.
    async fn run_large_session(self) {
        let mut guards = Vec::new();
        while guards.len() < LARGE_SESSION_LOCKS && !self.is_over() {
            let first = guards.len();
            let names =
                (first..first + LARGE_SESSION_BATCH).map(|n| format!("hoard/{}/{n}", self.id));
            let taken = join_all(names.map(|name| self.client.lock(name).try_acquire())).await;
            guards.extend(taken.into_iter().filter_map(Result::ok));
            sleep(Duration::from_millis(20)).await;
        }
        let wait = LARGE_SESSION_END_INTERVAL - self.clock.now() % LARGE_SESSION_END_INTERVAL;
        sleep(Duration::from_nanos(wait)).await;
        self.end();
        self.client.close_with_unused_guards().await;
    }

    async fn acquire(&self, target: &Acquire, rng: &mut Rng) -> Option<Guard> {
        let Acquire { attempt, lock, mode } = target;
        let attempt = *attempt;
        let wait = !rng.one_in(5);
        let (client, lock, mode) = (self.id, lock.clone(), *mode);
        self.record(Observation::Requested { attempt, client, lock: lock.clone(), mode, wait });
        let (notify, mut lost) = watch::channel(None);
        let request = with_mode(self.client.lock(lock), mode).on_notice(move |notice| {
            if let Notice::PlaceLost(reason) = notice {
                notify.send_replace(Some(*reason));
            }
        });
        // A `ClientId` has exactly one session, so give up instead of requeueing under a new
        // session.
        tokio::select! {
            biased;
            Ok(reason) = lost.wait_for(Option::is_some) => {
                let reason = reason.unwrap_or(LossReason::Released);
                self.outcome(attempt, Err(Error::Lost(reason)))
            }
            guard = self.send_request(attempt, request, wait, rng) => guard,
        }
    }

    async fn send_request(
        &self,
        attempt: Attempt,
        request: LockRequest,
        wait: bool,
        rng: &mut Rng,
    ) -> Option<Guard> {
        if !wait {
            return self.outcome(attempt, request.try_acquire().await);
        }
        let request = self.record_when_queued(attempt, request);
        match rng.below(6) {
            // Wait with a timeout.
            0 | 1 => {
                let limit = Duration::from_millis(rng.between(5, 2_000));
                self.outcome(attempt, request.wait_at_most(limit).acquire().await)
            }
            // Cancel by dropping the future at an arbitrary point.
            2 => {
                let wait_limit = Duration::from_millis(rng.between(0, 1_000));
                match tokio::time::timeout(wait_limit, request.acquire()).await {
                    Ok(outcome) => self.outcome(attempt, outcome),
                    Err(_) => {
                        self.record(Observation::GaveUp { attempt, why: GiveUp::Unknown });
                        None
                    }
                }
            }
            _ => self.outcome(attempt, request.acquire().await),
        }
    }

    fn record_when_queued(&self, attempt: Attempt, request: LockRequest) -> LockRequest {
        let (clock, recorder) = (Arc::clone(&self.clock), self.recorder.clone());
        let is_recorded = Mutex::new(false);
        request.on_wait(move |_| {
            if !std::mem::replace(&mut *is_recorded.lock(), true) {
                recorder.record(clock.now(), Observation::Queued { attempt });
            }
        })
    }

    /// Records the outcome of an acquire attempt.
    fn outcome(&self, attempt: Attempt, outcome: Result<Guard, Error>) -> Option<Guard> {
        let why = match outcome {
            Ok(guard) if guard.state().is_held() => {
                let token = Token(guard.token());
                self.record(Observation::Held { attempt, token });
                self.record_deadline(&guard);
                return Some(guard);
            }
            Ok(_) => {
                self.end();
                GiveUp::SessionEnded
            }
            Err(Error::Busy { .. } | Error::Refused(_)) => GiveUp::Refused,
            // The lock was granted and force-released before the client received the grant.
            Err(Error::Lost(reason)) if !ends_session(reason) => GiveUp::Unknown,
            Err(Error::Lost(_) | Error::Closed) => {
                self.end();
                GiveUp::SessionEnded
            }
            Err(_) => GiveUp::Unknown,
        };
        self.record(Observation::GaveUp { attempt, why });
        None
    }

    /// Runs the critical section. Like a real application, each step writes to the fenced resource
    /// without checking the guard first.
    async fn hold(&self, target: &Acquire, guard: Guard, rng: &mut Rng) {
        let attempt = target.attempt;
        let steps = rng.below(6);
        let lengths: &[u64] = if self.holds_long { &[500, 1_000] } else { &[0, 5, 40, 200, 500] };
        let length = *rng.pick(lengths);
        let heeds_revocation = rng.one_in(2);
        for _ in 0..steps {
            let step = sleep(Duration::from_millis(length));
            let is_revoked = tokio::select! {
                biased;
                reason = guard.lost() => return self.lost(attempt, &guard, reason),
                () = guard.revoked(), if heeds_revocation => true,
                () = step => false,
            };
            self.write(target, &guard);
            if is_revoked {
                break;
            }
        }
        if rng.one_in(10) && !self.reenter(attempt, &guard, Duration::from_millis(length)).await {
            return;
        }
        self.release(attempt, guard).await;
    }

    /// Reenters a lock for `duration`. Returns false if it has recorded the loss of the lock.
    async fn reenter(&self, attempt: Attempt, guard: &Guard, duration: Duration) -> bool {
        let Ok(again) = guard.reenter().await else { return true };
        tokio::select! {
            biased;
            reason = guard.lost() => {
                self.recorder.mark("reentered-lock-lost");
                self.lost(attempt, guard, reason);
                return false;
            }
            () = sleep(duration) => {}
        }
        // The outer guard keeps the lock held.
        let _ = again.release().await;
        true
    }

    async fn release(&self, attempt: Attempt, guard: Guard) {
        if let lockkeeper::State::Lost(reason) = guard.state() {
            return self.lost(attempt, &guard, reason);
        }
        self.record_deadline(&guard);
        self.record(Observation::Releasing { attempt });
        let releasing = self.clock.now();
        match guard.release().await {
            Ok(_) => self.record(Observation::Released { attempt }),
            // The lock was lost during the release, or the outcome is unknown.
            Err(error) => {
                self.record(Observation::Lost { attempt, since: releasing });
                if matches!(error, Error::Lost(reason) if ends_session(reason)) {
                    self.end();
                }
            }
        }
    }

    fn write(&self, target: &Acquire, guard: &Guard) {
        let Acquire { lock, mode, .. } = target;
        let token = Token(guard.token());
        let accepted = self.recorder.write_fenced(lock, token, *mode == Mode::Exclusive);
        self.record(Observation::Wrote { lock: lock.clone(), mode: *mode, token, accepted });
    }

    fn record_deadline(&self, guard: &Guard) {
        let deadline = self.clock.to_global(guard.deadline_boottime_ns());
        self.recorder.record_deadline(SessionId(guard.session().id.0), deadline);
    }

    fn lost(&self, attempt: Attempt, guard: &Guard, reason: LossReason) {
        self.record_deadline(guard);
        let since = self.held_until(guard, reason);
        self.record(Observation::Lost { attempt, since });
        self.recorder.note(self.clock.now(), &format!("{attempt:?} was lost: {reason}"));
        if ends_session(reason) {
            self.end();
        }
    }

    /// Returns when the holder stopped relying on the lock: its local deadline or now, whichever is
    /// earlier.
    fn held_until(&self, guard: &Guard, reason: LossReason) -> Nanos {
        let deadline = self.clock.to_global(guard.deadline_boottime_ns());
        match reason {
            LossReason::Expired { .. } => deadline.min(self.clock.now()),
            _ => self.clock.now().min(deadline),
        }
    }

    /// Simulates an operator who inspects locks and occasionally revokes one from its holder.
    async fn inspect_locks(self, mut rng: Rng) {
        while !self.is_over() {
            sleep(Duration::from_millis(rng.between(50, 1_500))).await;
            let (lock, _) = choose(&mut rng);
            let requested_at = self.clock.now();
            let Ok(view) = self.client.admin().get_lock(&lock, 1_000).await else { continue };
            let holders: Vec<Token> =
                view.iter().flat_map(|lock| &lock.holds).map(|hold| Token(hold.token)).collect();
            let waiters = view.map_or(0, |lock| lock.waiter_count as usize);
            let oldest = holders.first().copied();
            self.record(Observation::LockRead {
                lock: lock.clone(),
                requested_at,
                holders,
                waiters,
            });
            let Some(token) = oldest.filter(|_| rng.one_in(6)) else { continue };
            let now = rng.one_in(3);
            if now {
                self.record(Observation::Forced { lock: lock.clone(), token });
            }
            // The hold may have ended already, or the outcome may be unknown. Both are valid.
            let _ = self.client.admin().revoke(&lock, token.0, now).await;
        }
    }

    /// Closes the session once the duration `life` has elapsed, while its workers are still active.
    async fn close_after(self, life: Duration) {
        let until = tokio::time::Instant::now() + life;
        while tokio::time::Instant::now() < until {
            if self.is_over() {
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
        self.end();
        self.client.close().await;
    }
}

/// Runs only the step of the workload that reenters a lock.
#[cfg(test)]
pub(crate) async fn reenter_for_a_minute(
    client: Client,
    guard: &Guard,
    clock: Arc<MachineClock>,
    recorder: Recorder,
) {
    let (id, attempt, is_over) = (recorder.client(), recorder.attempt(), Arc::default());
    let session = Session { id, client, clock, recorder, is_over, holds_long: true };
    session.reenter(attempt, guard, Duration::from_secs(60)).await;
}

/// Returns whether `reason` means that the whole session has ended, rather than that a single lock
/// was lost.
fn ends_session(reason: LossReason) -> bool {
    !matches!(reason, LossReason::Forced | LossReason::Released)
}

fn choose(rng: &mut Rng) -> (String, Mode) {
    if rng.one_in(4) {
        let take = rng.between(1, u64::from(PERMITS_OF)) as u32;
        return (PERMITS.to_owned(), Mode::Permits { take, of: PERMITS_OF });
    }
    let mode = if rng.one_in(3) { Mode::Shared } else { Mode::Exclusive };
    ((*rng.pick(&LOCKS)).to_owned(), mode)
}

fn with_mode(request: LockRequest, mode: Mode) -> LockRequest {
    match mode {
        Mode::Exclusive => request,
        Mode::Shared => request.shared(),
        Mode::Permits { take, of } => request.permits(take, of),
    }
}
