//! The conformance suite, which runs the same tests on all client libraries.
//!
//! Each client runs in an *agent*: a process that executes commands from its standard input. The
//! commands are specified in `clients/conformance/README.md`. Run the suite with `make
//! conformance`, which builds the clients.

pub(crate) mod addresses;
pub(crate) mod agent;
pub(crate) mod locks;
pub(crate) mod once;
pub(crate) mod outages;
pub(crate) mod payments;
pub(crate) mod rust_agent;
pub(crate) mod workload;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper::{Client, Guard, views};
use lockkeeper_sim::Nanos;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use self::agent::{Agent, Call, TIMEOUT, languages};
use crate::harness::Harness;
use crate::proxy::{Endpoint, Flow, Link};
use crate::rng::TestRng;
use crate::servers::{INITIAL_SERVERS, listener};

/// A TTL that no test outlasts.
const LONG_TTL: Duration = Duration::from_secs(120);

/// One client under test, with its cluster.
#[derive(Clone)]
struct Subject {
    harness: Arc<Harness>,
    agent: Arc<Agent>,
    /// A Rust client that no network fault affects. It competes for locks and acts as the operator.
    rival: Client,
    /// A lock name that only this subject uses.
    lock: String,
}

/// Starts three servers and one agent for each client.
async fn start(case: &str) -> Vec<Subject> {
    start_with_hosts(case, None).await
}

/// Like [`start`], and gives the agents their own `/etc/hosts`.
async fn start_with_hosts(case: &str, names: Option<&str>) -> Vec<Subject> {
    let harness = Harness::start(case, &[], &mut TestRng::new(1)).await;
    let hosts = INITIAL_SERVERS.map(|id| listener(id).to_string());
    let rival = format!("{}://{}", crate::backend::scheme(), hosts.join(","));
    let rival = Client::builder().url(rival).ttl(LONG_TTL);
    let rival = rival.connect_timeout(TIMEOUT).connect().await.expect("failed to connect");
    let mut subjects = Vec::new();
    for &language in languages() {
        let agent = Agent::start_with_hosts(&harness, language, names).await;
        let (harness, lock) = (Arc::clone(&harness), format!("{language:?}/lock"));
        subjects.push(Subject { harness, agent, rival: rival.clone(), lock });
    }
    subjects
}

/// Checks that every agent exits cleanly, and stops the servers.
async fn finish(subjects: &[Subject]) {
    join_all(subjects.iter().map(|subject| subject.agent.finish())).await;
    let harness = &subjects[0].harness;
    harness.finish();
    harness.stop_servers();
    assert_eq!(*harness.violations.lock(), Vec::<String>::new());
}

/// Runs `test` on all clients concurrently, in one cluster.
async fn for_each_client(case: &str, test: impl AsyncFn(&Subject)) {
    let subjects = start(case).await;
    join_all(subjects.iter().map(|subject| test(subject))).await;
    finish(&subjects).await;
}

/// Sets how the traffic between a client and all servers is treated, in both directions.
fn set_flows(harness: &Harness, client: Endpoint, flow: Flow) {
    for id in INITIAL_SERVERS {
        harness.net.set_flow(client, id, flow);
        harness.net.set_flow(id, client, flow);
    }
}

fn set_links(harness: &Harness, client: Endpoint, link: Link) {
    for id in INITIAL_SERVERS {
        harness.net.set_link(client, id, link);
    }
}

/// Kills the leader, waits for its successor, and restarts the killed server.
async fn kill_leader(harness: &Harness) {
    let leader = harness.wait_for_leader().await.expect("no leader was elected");
    harness.servers.lock().kill(leader);
    harness.wait_for_leader().await.expect("no leader was elected");
    harness.servers.lock().start(leader);
}

impl Subject {
    /// Creates a client in the agent.
    async fn connect(&self, ttl: Duration) -> Call {
        let mut client = self.agent.connect(ttl);
        client.expect("ok").await;
        client
    }

    /// Requests the subject's lock. `options` override the defaults of the `acquire` command.
    fn request(&self, client: &Call, options: Value) -> Call {
        let mut command = json!({ "lock": self.lock, "mode": "x", "wait": true });
        let Value::Object(options) = options else { panic!("options must be an object") };
        command.as_object_mut().expect("an object").extend(options);
        client.then("acquire", command)
    }

    /// Acquires the subject's lock, and returns the hold and its fencing token.
    async fn acquire(&self, client: &Call, options: Value) -> (Call, u64) {
        let mut hold = self.request(client, options);
        let token = hold.expect("held").await.token;
        (hold, token)
    }

    async fn rival_acquires(&self) -> Guard {
        let request = self.rival.lock(&self.lock).wait_at_most(TIMEOUT);
        request.acquire().await.unwrap_or_else(|error| panic!("{}: {error}", self.lock))
    }

    /// Waits until the subject's lock has these numbers of holders and waiters.
    async fn until_lock_has(&self, holders: usize, waiters: u32) -> Option<views::Lock> {
        let limit = Instant::now() + TIMEOUT;
        loop {
            let read = self.rival.admin().get_lock(&self.lock, 10).await;
            if let Ok(view) = &read
                && view.as_ref().map_or((0, 0), |view| (view.holds.len(), view.waiter_count))
                    == (holders, waiters)
            {
                return view.clone();
            }
            assert!(
                Instant::now() < limit,
                "expected {holders} holders, {waiters} waiters: {read:?}"
            );
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until the client reports a lease deadline after `time`. The lock must stay held.
    async fn until_renewed_past(&self, hold: &Call, time: Nanos) {
        let limit = Instant::now() + TIMEOUT;
        while hold.deadline().await.unwrap_or_else(|| panic!("{} was lost", self.lock)) <= time {
            assert!(Instant::now() < limit, "the lease of {} was not renewed", self.lock);
            sleep(Duration::from_millis(20)).await;
        }
    }
}
