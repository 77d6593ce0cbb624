//! Records a simulation's history for the checkers. Also computes a hash of the trace, which
//! identifies the run.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::Arc;

use lockkeeper_core::{EndReason, Event, SessionId, StateMachine, Token};
use lockkeeper_node::{Applied, Observer};
use parking_lot::Mutex;

use crate::history::{Commit, Digest, Leadership, OnceEntry, OnceObservation};
use crate::key_history::{KeyEntry, KeyObservation};
use crate::simulation::MachineClock;
use crate::{Attempt, ClientId, History, Nanos, Observation, Transition, recipe};

/// A replica's state is hashed each time it has applied this many log entries.
const DIGEST_EVERY: u64 = 16;

/// Less than the shortest ZooKeeper session timeout. If a session expires this soon after it was
/// resumed, the leader had already decided to expire it.
const JUST_RESUMED: Nanos = 450_000_000;

/// Records the events of a simulation. Clones share the same state.
#[derive(Clone, Default)]
pub struct Recorder {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    history: History,
    log: BTreeMap<u64, Vec<Event>>,
    /// For each term, the time at which the first replica applied one of its entries.
    term_starts: BTreeMap<u64, Nanos>,
    /// Log entries for which replicas produced different events.
    contradictions: Vec<String>,
    marks: BTreeMap<&'static str, u64>,
    /// When each ZooKeeper session was last resumed.
    resumed_at: BTreeMap<SessionId, Nanos>,
    trace: DefaultHasher,
    /// The trace as text. It is kept only in verbose mode.
    text: Option<String>,
    clients: u32,
    attempts: u64,
    registers: BTreeMap<String, Token>,
}

/// The recorded output of a simulation.
#[derive(Debug)]
pub struct Record {
    /// The history to check.
    pub history: History,
    /// Log entries for which replicas produced different events.
    pub contradictions: Vec<String>,
    /// How often each coverage mark was reached.
    pub marks: BTreeMap<&'static str, u64>,
    /// A hash of all recorded events, in order.
    pub trace: u64,
    /// The trace as text. It is kept only in verbose mode.
    pub text: Option<String>,
}

impl Recorder {
    /// Creates a recorder that also keeps the trace as text.
    #[must_use]
    pub fn verbose() -> Self {
        let recorder = Self::default();
        recorder.inner.lock().text = Some(String::new());
        recorder
    }

    /// Records a client observation.
    pub fn record(&self, at: Nanos, observed: Observation) {
        let mut inner = self.inner.lock();
        inner.append_trace(at, &observed);
        inner.history.record(at, observed);
    }

    /// Records an observation of the run-once job `key`.
    pub fn record_once(&self, at: Nanos, (key, every): (&str, Nanos), observed: OnceObservation) {
        let mut inner = self.inner.lock();
        inner.append_trace(at, &(key, &observed));
        inner.history.once.push(OnceEntry { at, key: key.to_owned(), every, observed });
    }

    /// Records an observation of an etcd client. `requested_at` is the time at which the client
    /// sent the request.
    pub fn record_keys(&self, requested_at: Nanos, at: Nanos, observed: KeyObservation) {
        let mut inner = self.inner.lock();
        inner.append_trace(at, &observed);
        inner.history.keys.observed.push(KeyEntry { requested_at, at, observed });
    }

    /// Like [`Self::record_keys`], for a Consul client.
    pub fn record_consul(&self, requested_at: Nanos, at: Nanos, observed: KeyObservation) {
        let mut inner = self.inner.lock();
        inner.append_trace(at, &observed);
        inner.history.consul.observed.push(KeyEntry { requested_at, at, observed });
    }

    /// Records that a client relies on `session` until `deadline`.
    pub fn record_deadline(&self, session: SessionId, deadline: Nanos) {
        let mut inner = self.inner.lock();
        let latest = inner.history.deadlines.entry(session).or_default();
        *latest = deadline.max(*latest);
    }

    /// Records that a machine's wall clock jumped.
    pub fn record_clock_jump(&self, at: Nanos) {
        self.inner.lock().history.first_clock_jump.get_or_insert(at);
    }

    /// Returns the most recent attempt in `attempts` that performed its side effect. This models a
    /// query to an external system, such as a payment provider.
    #[must_use]
    pub fn latest_side_effect(&self, key: &str, attempts: &[Token]) -> Option<Token> {
        let inner = self.inner.lock();
        inner.history.once.iter().rev().find_map(|entry| match entry.observed {
            OnceObservation::SideEffect { token } if entry.key == key => {
                attempts.contains(&token).then_some(token)
            }
            _ => None,
        })
    }

    /// Adds a line to the trace, such as the start or end of a fault. The checkers do not see it.
    pub fn note(&self, at: Nanos, message: &str) {
        self.inner.lock().append_trace(at, &message);
    }

    /// Counts a coverage mark: a rare situation that the simulations should reach. Marks affect
    /// neither the simulation nor its trace.
    pub fn mark(&self, name: &'static str) {
        self.inner.lock().mark(name);
    }

    pub(crate) fn marks(&self, name: &str) -> u64 {
        self.inner.lock().marks.get(name).copied().unwrap_or(0)
    }

    /// Allocates a new client ID.
    #[must_use]
    pub fn client(&self) -> ClientId {
        let mut inner = self.inner.lock();
        inner.clients += 1;
        ClientId(inner.clients)
    }

    /// Allocates a new attempt ID.
    #[must_use]
    pub fn attempt(&self) -> Attempt {
        let mut inner = self.inner.lock();
        inner.attempts += 1;
        Attempt(inner.attempts)
    }

    /// Models a write to a fenced resource. Accepts the write unless its fencing token is older
    /// than that of the latest exclusive write.
    #[must_use]
    pub fn write_fenced(&self, lock: &str, token: Token, is_exclusive: bool) -> bool {
        let mut inner = self.inner.lock();
        let newest = inner.registers.entry(lock.to_owned()).or_insert(Token(0));
        let accepted = token >= *newest;
        if accepted && is_exclusive {
            *newest = token;
        }
        accepted
    }

    /// Returns an observer that records the entries that `node` applies and the terms in which it
    /// is the leader.
    #[must_use]
    pub fn observer(&self, node: u64, clock: Arc<MachineClock>) -> Arc<dyn Observer> {
        Arc::new(NodeObserver { recorder: self.clone(), node, clock })
    }

    /// Stops recording and returns the result.
    #[must_use]
    pub fn finish(&self) -> Record {
        let mut inner = std::mem::take(&mut *self.inner.lock());
        for (index, events) in inner.log {
            let transitions = events.into_iter().map(|event| Transition { index, event });
            inner.history.log.extend(transitions);
        }
        inner.history.log = recipe::read(&inner.history.log);
        // Processes run in turn, so their observations are not recorded in strict time order.
        inner.history.observed.sort_by_key(|entry| entry.at);
        inner.history.once.sort_by_key(|entry| entry.at);
        Record {
            history: inner.history,
            contradictions: inner.contradictions,
            marks: inner.marks,
            trace: inner.trace.finish(),
            text: inner.text,
        }
    }
}

impl Inner {
    fn mark(&mut self, name: &'static str) {
        *self.marks.entry(name).or_default() += 1;
    }

    fn mark_expiries_of_resumed_sessions(&mut self, at: Nanos, events: &[Event]) {
        for event in events {
            match event {
                Event::SessionMoved { session, .. } => _ = self.resumed_at.insert(*session, at),
                Event::SessionEnded { session, reason: EndReason::Expired } => {
                    let resumed_at = self.resumed_at.remove(session);
                    if resumed_at.is_some_and(|resumed_at| at < resumed_at + JUST_RESUMED) {
                        self.mark("resumed-session-expired");
                    }
                }
                _ => {}
            }
        }
    }

    fn append_trace(&mut self, at: Nanos, message: &impl std::fmt::Debug) {
        let line = format!("{at} {message:?}");
        line.hash(&mut self.trace);
        if let Some(text) = &mut self.text {
            let _ = writeln!(text, "{:>10.3} s  {message:?}", at as f64 / 1e9);
        }
    }
}

struct NodeObserver {
    recorder: Recorder,
    node: u64,
    clock: Arc<MachineClock>,
}

impl Observer for NodeObserver {
    fn applied(&self, entry: Applied<'_>) {
        let Applied { index, term, bytes, events, state } = entry;
        let node = self.node;
        let mut inner = self.recorder.inner.lock();
        inner.append_trace(self.clock.now(), &(node, index, term, events));
        inner.history.commits.push(Commit { node, index, term, digest: digest_of(bytes) });
        if index.is_multiple_of(DIGEST_EVERY) {
            let digest = digest_of_state(state);
            inner.history.digests.push(Digest { node, index, digest });
        }
        match inner.log.get(&index) {
            None => {
                inner.log.insert(index, events.to_vec());
                inner.term_starts.entry(term).or_insert_with(|| self.clock.now());
                inner.mark_expiries_of_resumed_sessions(self.clock.now(), events);
                inner.history.record_expiries(self.clock.now(), events);
                inner.history.keys.applied(self.clock.now(), events, state);
                inner.history.consul.applied_to_consul(self.clock.now(), events, state);
            }
            Some(known) if known == events => {}
            Some(known) => {
                let message = format!(
                    "entry {index}: node {node} produced {events:?}, but another node produced \
                     {known:?}"
                );
                inner.contradictions.push(message);
            }
        }
    }

    fn leads(&self, term: u64) {
        let at = self.clock.now();
        let node = self.node;
        let mut inner = self.recorder.inner.lock();
        inner.append_trace(at, &format_args!("node {node} leads in term {term}"));
        // A follower can apply the term's first entry before the leader does.
        let at = inner.term_starts.get(&term).map_or(at, |start| at.min(*start));
        inner.history.leaders.push(Leadership { at, node, term });
    }

    fn reached(&self, mark: &'static str) {
        self.recorder.mark(mark);
    }
}

fn digest_of(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    hasher.finish()
}

fn digest_of_state(state: &StateMachine) -> u64 {
    struct HashWriter(DefaultHasher);
    impl io::Write for HashWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.write(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut writer = HashWriter(DefaultHasher::new());
    state.write_snapshot(&mut writer).expect("writing to a hasher cannot fail");
    writer.0.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::GlobalClock;

    #[test]
    fn election_is_recorded_when_a_follower_applies_the_first_entry_of_its_term() {
        let (recorder, time) = (Recorder::default(), GlobalClock::default());
        let clock = Arc::new(MachineClock::new(0, 0, 0, time.clone(), Arc::default()));
        let [leader, follower] = [1, 2].map(|node| recorder.observer(node, Arc::clone(&clock)));
        let state = &StateMachine::default();
        for (at, replica) in [(100, &follower), (400, &leader)] {
            time.set(at);
            replica.applied(Applied { index: 1, term: 3, bytes: &[], events: &[], state });
        }
        leader.leads(3);
        assert_eq!(recorder.finish().history.leaders, [Leadership { at: 100, node: 1, term: 3 }]);
    }
}
