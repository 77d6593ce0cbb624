//! Runs a random lock workload on every client under random faults, and checks its history.
//!
//! A critical section lasts until the deadline that the client itself last reported, so the
//! checkers verify the clients' lease calculations.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper_core::{SessionId, Token};
use lockkeeper_sim::{Attempt, ClientId, GiveUp, Nanos, Observation};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::agent::{Agent, Call, Event, LANGUAGES, Language};
use crate::harness::Harness;
use crate::history::mode_text;
use crate::rng::TestRng;
use crate::worker::choose_lock;
use crate::{clock, report, runs};

/// The number of concurrent sessions per agent, and of concurrent requests per session.
const CONCURRENCY: usize = 2;

/// How often the test reads a session's deadline.
const CHECK_INTERVAL: Duration = Duration::from_millis(40);

struct Workload {
    harness: Arc<Harness>,
    is_stopped: AtomicBool,
    next_id: AtomicU32,
}

/// A session, which is known to be live while its keeper lock is held. An HTTP client instead has a
/// session for each request, and may replace it unnoticed while the request is queued.
struct Session<'a> {
    workload: &'a Workload,
    client: Call,
    id: ClientId,
    /// The ID, unless the client uses HTTP.
    session: Option<SessionId>,
    is_over: Cell<bool>,
    acquisitions: Cell<u32>,
}

pub(crate) async fn random_faults() {
    let seed = runs::seed();
    let mut rng = TestRng::new(seed);
    let harness = Harness::start("conformance", &[], &mut rng).await;
    let (is_stopped, next_id) = (AtomicBool::new(false), AtomicU32::new(1));
    let workload = Workload { harness: Arc::clone(&harness), is_stopped, next_id };
    let agents = join_all(LANGUAGES.map(|language| workload.run(language, rng.fork())));
    let faults = async {
        runs::inject_faults(&harness, 30, &mut rng).await;
        harness.heal().await;
        let stalls = runs::run_fault_free_phase(&harness).await;
        workload.is_stopped.store(true, Ordering::Relaxed);
        stalls
    };
    let (acquisitions, stalls) = tokio::join!(agents, faults);
    for (language, count) in LANGUAGES.into_iter().zip(acquisitions) {
        println!("{count:6} acquisitions in {language:?}");
        if count == 0 {
            harness.report_violation(format!("the {language:?} client never held a lock"));
        }
    }
    harness.finish();
    report::check(&harness, seed, stalls);
    harness.stop_servers();
}

impl Workload {
    /// Runs sessions in one language until the workload stops, replacing killed agents. Returns the
    /// number of acquisitions.
    async fn run(&self, language: Language, mut rng: TestRng) -> u32 {
        let mut acquisitions = 0;
        loop {
            let agent = Agent::start(&self.harness, language).await;
            let rngs = [(); CONCURRENCY].map(|()| rng.fork());
            let sessions = rngs.map(async |mut rng| {
                let mut acquisitions = 0;
                while !self.is_stopped.load(Ordering::Relaxed) && !agent.was_killed() {
                    acquisitions += self.run_session(&agent, &mut rng).await.unwrap_or(0);
                    sleep(rng.millis(0, 100)).await;
                }
                acquisitions
            });
            acquisitions += join_all(sessions).await.into_iter().sum::<u32>();
            if !agent.was_killed() {
                agent.finish().await;
                return acquisitions;
            }
        }
    }

    async fn run_session(&self, agent: &Arc<Agent>, rng: &mut TestRng) -> Option<u32> {
        let mut client = agent.connect(Duration::from_millis(*rng.pick(&[1_500, 2_000, 3_000])));
        client.next().await.filter(|event| event.event == "ok")?;
        let id = ClientId(self.next_id());
        let keeper = json!({ "lock": format!("keep/{}", id.0), "mode": "x", "wait": false });
        // After a pause, the grant may be observed later than the end of its session's lease.
        let requested_at = clock::now();
        let mut keeper = client.then("acquire", keeper);
        let held = keeper.next().await?;
        let (is_over, acquisitions) = (Cell::new(false), Cell::new(0));
        let session = (!agent.language.uses_http()).then_some(SessionId(held.session));
        let session = Session { workload: self, client, id, session, is_over, acquisitions };
        if held.event == "held" {
            let opened = Observation::Opened { client: id, session: session.session };
            self.record(requested_at, opened);
            let tasks = join_all([(); CONCURRENCY].map(|()| session.work(rng.fork())));
            // Close some sessions early on purpose.
            let length = if rng.percent(30) { rng.millis(500, 8_000) } else { Duration::MAX };
            let (_, deadline) = tokio::join!(tasks, session.watch(&keeper, held.at, length));
            self.record(deadline.min(clock::now()), Observation::Ended { client: id });
            keeper.release();
        }
        session.client.then("close", json!({})).next().await;
        Some(session.acquisitions.get())
    }

    fn next_id(&self) -> u32 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    fn record(&self, at: Nanos, observed: Observation) {
        self.harness.recorder.record(at, observed);
    }
}

impl Session<'_> {
    /// Waits until the session is lost or should end. Returns its last known deadline.
    async fn watch(&self, keeper: &Call, mut deadline: Nanos, length: Duration) -> Nanos {
        let begun = Instant::now();
        while let Some(renewed) = keeper.deadline().await {
            deadline = renewed;
            if begun.elapsed() > length || self.workload.is_stopped.load(Ordering::Relaxed) {
                break;
            }
            sleep(CHECK_INTERVAL).await;
        }
        self.is_over.set(true);
        deadline
    }

    async fn work(&self, mut rng: TestRng) {
        while !self.is_over.get() {
            let (lock, mode) = choose_lock(&mut rng);
            let wait = rng.percent(85);
            let mut command = json!({ "lock": lock, "mode": mode_text(mode), "wait": wait });
            if wait && rng.percent(40) {
                command["timeout_ms"] = (20 + rng.below(1_500)).into();
            }
            let requested = |attempt, client| Observation::Requested {
                attempt,
                client,
                lock: lock.to_owned(),
                mode,
                wait,
            };
            let (mut attempt, requested_at) = (self.next_attempt(), clock::now());
            let open = |session| {
                let client = ClientId(self.workload.next_id());
                self.workload.record(requested_at, Observation::Opened { client, session });
                client
            };
            let mut client = if self.session.is_some() { self.id } else { open(None) };
            self.workload.record(requested_at, requested(attempt, client));
            let mut call = self.client.then("acquire", command);
            if let Some(held) = self.await_grant(attempt, &mut call, &mut rng).await {
                // The client opens a new session if the old one is lost during the request.
                if self.session.is_some_and(|session| session.0 != held.session) {
                    let why = GiveUp::SessionEnded;
                    self.workload.record(held.at, Observation::GaveUp { attempt, why });
                    (client, attempt) = (open(Some(SessionId(held.session))), self.next_attempt());
                    self.workload.record(requested_at, requested(attempt, client));
                }
                self.hold(attempt, &call, &held, &mut rng).await;
            }
            if client != self.id {
                self.workload.record(clock::now(), Observation::Ended { client });
            }
            sleep(rng.millis(0, 60)).await;
        }
    }

    fn next_attempt(&self) -> Attempt {
        Attempt(self.workload.next_id().into())
    }

    /// Waits for the outcome of a request, and cancels some requests at an arbitrary point.
    async fn await_grant(
        &self,
        attempt: Attempt,
        call: &mut Call,
        rng: &mut TestRng,
    ) -> Option<Event> {
        let time_limit = if rng.percent(12) { rng.millis(0, 200) } else { Duration::MAX };
        let (begun, mut is_queued, mut is_cancelled) = (Instant::now(), false, false);
        let why = loop {
            if !is_cancelled && (self.is_over.get() || begun.elapsed() > time_limit) {
                call.cancel();
                is_cancelled = true;
            }
            let event = tokio::select! {
                event = call.next() => event,
                () = sleep(CHECK_INTERVAL.min(time_limit)), if !is_cancelled => continue,
            };
            let Some(event) = event else { break GiveUp::Unknown };
            match (event.event.as_str(), event.code.as_str()) {
                ("held", _) => return Some(event),
                ("queued", _) if is_queued || self.session.is_none() => {}
                ("queued", _) => {
                    self.workload.record(event.at, Observation::Queued { attempt });
                    is_queued = true;
                }
                // Unlike an unknown outcome, these do not excuse a lock that stays held.
                ("cancelled", _) | (_, "LK-TIMEOUT") => break GiveUp::Cancelled,
                (_, "LK-BUSY") => break GiveUp::Refused,
                ("error", code) if code.starts_with("LK-") => break GiveUp::Unknown,
                _ => panic!("{call:?}: unexpected {event:?}"),
            }
        };
        self.workload.record(clock::now(), Observation::GaveUp { attempt, why });
        None
    }

    /// Holds a lock for a random time, and then releases it.
    async fn hold(&self, attempt: Attempt, call: &Call, held: &Event, rng: &mut TestRng) {
        let record = |observed| self.workload.record(clock::now(), observed);
        self.workload.record(held.at, Observation::Held { attempt, token: Token(held.token) });
        self.acquisitions.set(self.acquisitions.get() + 1);
        let until = Instant::now() + crate::worker::hold_time(rng);
        let mut deadline = held.at;
        while let Some(renewed) = call.deadline().await {
            deadline = renewed;
            if Instant::now() >= until {
                break;
            }
            sleep(rng.millis(1, 40)).await;
        }
        let since = clock::now();
        if Instant::now() < until || deadline <= since {
            record(Observation::Lost { attempt, since: since.min(deadline) });
            call.release().next().await;
            return;
        }
        self.workload.record(since, Observation::Releasing { attempt });
        match call.release().next().await {
            Some(event) if event.event == "ok" => record(Observation::Released { attempt }),
            _ => record(Observation::Lost { attempt, since }),
        }
    }
}
