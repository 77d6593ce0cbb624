//! The clients of both clusters, and the checks of what they are granted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{
    Again, Begin, Begun, Command, EndReason, Number, OwnerRef, Reply, Request, Schedule, Secret,
    SessionId,
};
use lockkeeper_node::{ClientConnection, NodeHandle};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::sites::MACHINES;
use crate::Nanos;
use crate::simulation::network::MachineId;
use crate::simulation::{MILLI, MachineClock, SECOND};

/// The longest TTL that the operator declares for the old cluster.
pub(super) const LEASE: Nanos = 8 * SECOND;

/// How long a client relies on a lock. The margin is that of the client library.
const RELIANCE: Nanos = LEASE - LEASE / 50 - 10 * MILLI;

const PAUSE: Duration = Duration::from_millis(400);

/// What the clients have observed, and what the restored servers must know.
#[derive(Default)]
pub(super) struct Ledger {
    /// The restored servers that must account for the old cluster's work.
    pub(super) informed: BTreeSet<MachineId>,
    /// The time until which a client of the old cluster may rely on a lock.
    pub(super) old_lease_end: Nanos,
    /// The number of grants on each machine.
    pub(super) grants: [u64; MACHINES],
    pub(super) violation: Option<String>,
    old_token_max: u64,
    old_jobs: BTreeSet<u64>,
    calls: u64,
}

impl Ledger {
    /// Returns a session and a job. An informed server is tested with the old cluster's last job.
    fn next_call(&mut self, machine: MachineId) -> (SessionId, u64) {
        self.calls += 1;
        let repeated = self.old_jobs.last().filter(|_| self.informed.contains(&machine));
        (SessionId(self.calls), repeated.copied().unwrap_or(self.calls))
    }

    fn record(&mut self, client: &Client, token: u64, started_job: Option<u64>) {
        let (machine, now) = (client.machine, client.clock.now());
        self.grants[machine] += 1;
        if client.is_old {
            self.old_lease_end = now + RELIANCE;
            self.old_token_max = self.old_token_max.max(token);
            self.old_jobs.extend(started_job);
        }
        let what = if !self.informed.contains(&machine) {
            return;
        } else if now < self.old_lease_end {
            "granted a lock that a client of the old cluster may hold"
        } else if started_job.is_some_and(|job| self.old_jobs.contains(&job)) {
            "repeated a job of the old cluster"
        } else if token <= self.old_token_max {
            "issued a lower fencing token than the old cluster"
        } else {
            return;
        };
        self.violation.get_or_insert_with(|| format!("machine {machine} {what}"));
    }
}

/// A client in a server's process. Its first request waits for the server's first leader.
pub(super) struct Client {
    pub(super) machine: MachineId,
    pub(super) is_old: bool,
    pub(super) clock: Arc<MachineClock>,
    pub(super) ledger: Arc<Mutex<Ledger>>,
}

impl Client {
    pub(super) async fn run(self, node: NodeHandle) {
        let connection = ClientConnection::new(node);
        loop {
            let (session, job) = self.ledger.lock().next_call(self.machine);
            let (secret, owner) = (Secret([0; 16]), OwnerRef::default());
            let open = Command::OpenSession { session, secret, ttl_ms: 1_000, owner };
            let (lock, schedule) = (&format!("job/{job}"), Schedule::default());
            let begin = Begin { input: &[], schedule, keep_ms: 0, again: Again::Ask };
            let request = Request::AcquireAndBegin { lock, wait: false, purpose: "", begin };
            let call = Command::Request { session, number: Number(1), floor: Number(1), request };
            let close = Command::EndSession { session, reason: EndReason::Closed };
            let [open, call, close] = [&open, &call, &close].map(|it| connection.execute(it));
            let (_, reply, _) = futures_util::future::join3(open, call, close).await;
            if let Ok(Reply::GrantedAndBegun { token, begun }) = reply {
                let started_job = matches!(begun, Begun::Now { .. }).then_some(job);
                self.ledger.lock().record(&self, token.0, started_job);
            }
            sleep(PAUSE).await;
        }
    }
}
