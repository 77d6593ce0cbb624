//! The clients that the [progress checker](crate::checker::progress) observes. They run in the
//! simulator and against real servers.
//!
//! A canary is a healthy machine with one session for each kind of [`Holder`]. Every request uses a
//! new lock name, so the locks of a lost session never delay its replacement.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use futures_util::future::{join, join_all};
use lockkeeper::{Client, ClientBuilder, Guard, Owner};
use lockkeeper_core::{Mode, Token};
use tokio::time::{sleep, timeout};

use crate::{Attempt, ClientId, Entry, GiveUp, History, Nanos, Observation, Rng};

/// The prefix of all canary locks.
const PREFIX: &str = "canary/";

/// The delay before a session is replaced.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A kind of session that holds one lock for as long as it can.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    /// Has the library's default TTL of 10 s, and also acquires and releases the probe locks.
    Busy,
    /// Has a TTL of 10 s, and sends only heartbeats.
    Idle,
    /// Like `lockkeeper lock`, renews a TTL of 20 s every second, and gives up 5 s early.
    Command,
}

impl Holder {
    /// All kinds of holder.
    pub const ALL: [Self; 3] = [Self::Busy, Self::Idle, Self::Command];

    /// Returns the prefix of this holder's locks.
    #[must_use]
    pub fn prefix(self, canary: usize) -> String {
        format!("{PREFIX}{canary}/{self:?}/")
    }

    const fn ttl_and_grace(self) -> (Duration, Duration) {
        match self {
            Self::Busy | Self::Idle => (Duration::from_secs(10), Duration::ZERO),
            Self::Command => (Duration::from_secs(20), Duration::from_secs(5)),
        }
    }
}

/// Returns the prefix of the locks with which a canary measures the gaps between grants.
#[must_use]
pub fn probe_prefix(canary: usize) -> String {
    format!("{PREFIX}{canary}/probe/")
}

/// Returns the observations without the canaries' grants and losses, which would hide an idle
/// workload in the statistics.
pub fn other_observations(history: &History) -> impl Iterator<Item = &Entry> {
    let mut attempts = BTreeSet::new();
    history.observed.iter().filter(move |entry| match &entry.observed {
        Observation::Requested { attempt, lock, .. } if lock.starts_with(PREFIX) => {
            attempts.insert(*attempt);
            false
        }
        Observation::Held { attempt, .. } | Observation::Lost { attempt, .. } => {
            !attempts.contains(attempt)
        }
        _ => true,
    })
}

/// The clock, network and history recorder of a canary.
pub trait Host: Send + Sync {
    /// Returns a client builder with the cluster's URL.
    fn builder(&self) -> ClientBuilder;

    /// Returns the current time on the global clock.
    fn now(&self) -> Nanos;

    /// Converts a lease deadline to the global clock.
    fn to_global(&self, boottime: u64) -> Nanos;

    /// Records an observation at the current time.
    fn record(&self, observed: Observation);

    /// Allocates a unique client ID.
    fn client(&self) -> ClientId;

    /// Allocates a unique attempt ID.
    fn attempt(&self) -> Attempt;
}

/// The configuration of a canary.
#[derive(Clone, Copy, Debug)]
pub struct Canary {
    /// The number in the canary's lock names.
    pub number: usize,
    /// The canary's sessions.
    pub holders: &'static [Holder],
    /// The time between a grant of a probe lock and the next request.
    pub probe_interval: Duration,
    /// Whether the canary also causes log entries that are larger than one packet.
    pub has_large_writes: bool,
}

impl Canary {
    /// Runs the canary until the future is dropped.
    pub async fn run(self, host: &dyn Host, mut rng: Rng) {
        let sessions = join_all(self.holders.iter().map(|&holder| {
            // Stagger the sessions, so that their heartbeats do not coincide.
            let delay = Duration::from_millis(rng.below(1_000));
            async move {
                sleep(delay).await;
                loop {
                    self.run_session(host, holder).await;
                    sleep(RETRY_DELAY).await;
                }
            }
        }));
        if self.has_large_writes {
            join(sessions, write_large_entries(host, rng)).await;
        } else {
            sessions.await;
        }
    }

    /// Opens a session and holds a lock until it is lost.
    async fn run_session(self, host: &dyn Host, holder: Holder) {
        let (ttl, grace) = holder.ttl_and_grace();
        let mut builder = host.builder().ttl(ttl);
        if holder == Holder::Command {
            builder = builder.heartbeat_interval(Duration::from_secs(1));
        }
        let Ok(client) = builder.connect().await else { return };
        let session = Session { host, client, id: host.client() };
        host.record(Observation::Opened { client: session.id, session: None });
        // The library retries in a new session, which may queue behind its own earlier grant.
        if let Some((attempt, guard)) = session.acquire(&holder.prefix(self.number), ttl).await {
            tokio::select! {
                biased;
                _ = guard.lost() => {}
                () = grace_period_starts(&guard, grace) => {}
                () = session.probe(self), if holder == Holder::Busy => {}
            }
            let since = host.to_global(guard.deadline_boottime_ns()).min(host.now());
            host.record(Observation::Lost { attempt, since });
        }
        host.record(Observation::Ended { client: session.id });
    }
}

async fn grace_period_starts(guard: &Guard, grace: Duration) {
    if grace.is_zero() {
        return pending().await;
    }
    while guard.remaining() > grace {
        sleep(guard.remaining().saturating_sub(grace)).await;
    }
}

/// Repeatedly opens a session with 2 kB of labels.
async fn write_large_entries(host: &dyn Host, mut rng: Rng) {
    loop {
        sleep(Duration::from_millis(rng.between(1_000, 5_000))).await;
        let labels = (0..16).map(|key| (format!("label{key}"), "x".repeat(120))).collect();
        let owner = Owner { labels, ..Owner::default() };
        if let Ok(client) = host.builder().owner(owner).connect().await {
            // The first request opens the session. The probes detect any failure.
            drop(client.lock(format!("{PREFIX}large")).shared().try_acquire().await);
            client.close().await;
        }
    }
}

struct Session<'a> {
    host: &'a dyn Host,
    client: Client,
    id: ClientId,
}

impl Session<'_> {
    async fn acquire(&self, prefix: &str, limit: Duration) -> Option<(Attempt, Guard)> {
        let (attempt, client, mode) = (self.host.attempt(), self.id, Mode::Exclusive);
        let lock = format!("{prefix}{}", attempt.0);
        let request = self.client.lock(&lock);
        self.host.record(Observation::Requested { attempt, client, lock, mode, wait: true });
        let guard = timeout(limit, request.acquire()).await.ok().and_then(Result::ok);
        let guard = guard.filter(|guard| guard.state().is_held());
        self.host.record(match &guard {
            Some(guard) => Observation::Held { attempt, token: Token(guard.token()) },
            None => Observation::GaveUp { attempt, why: GiveUp::Unknown },
        });
        Some((attempt, guard?))
    }

    /// Acquires one lock after another. Each release overlaps the next acquire request, so that a
    /// gap contains the latency of only one request.
    async fn probe(&self, canary: Canary) {
        let prefix = probe_prefix(canary.number);
        let mut held = None;
        loop {
            let next = async {
                sleep(canary.probe_interval).await;
                self.acquire(&prefix, Duration::MAX).await
            };
            ((), held) = join(self.release(held), next).await;
        }
    }

    async fn release(&self, held: Option<(Attempt, Guard)>) {
        let Some((attempt, guard)) = held else { return };
        self.host.record(Observation::Releasing { attempt });
        let since = self.host.now();
        let observed = match guard.release().await {
            Ok(_) => Observation::Released { attempt },
            Err(_) => Observation::Lost { attempt, since },
        };
        self.host.record(observed);
    }
}
