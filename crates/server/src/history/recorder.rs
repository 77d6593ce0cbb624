//! Turns lock events into history records. It runs on the node's thread.

use std::collections::HashMap;
use std::sync::Arc;

use lockkeeper_core::{Command, Event, Revocation, SessionId, StateMachine, client_identity};
use lockkeeper_node::StateChange;
use lockkeeper_types::views::{Owner, Protocol};
use lockkeeper_wire::native::lock::Kind;

use super::History;
use super::record::{Client, Gap, GapCause, Line, Position, Record, Revoked, SHORT_MS, Series};
use crate::lock_view::event::{LockEvent, Step};

/// The maximum number of short holds that are recorded per second of log time.
const SHORT_PER_SECOND_MAX: u32 = 1_000;

/// Follows the lock events, and queues a record for each end.
pub(crate) struct Recorder {
    history: Arc<History>,
    /// The last position that each series had stored at startup. `None` before the first reset.
    stored: Option<[Position; 2]>,
    /// The position of the next end.
    next: Position,
    /// The time of the latest reset. The waits of earlier grants are unknown.
    reset_at: u64,
    /// How long each current native hold waited, by fencing token, if it waited.
    waits: HashMap<u64, u64>,
    /// The current second, and the number of short holds in it.
    short: (u64, u32),
    /// The client of the current command's last record. One command may end thousands of its holds.
    client: Option<Arc<Client>>,
}

impl Recorder {
    pub(crate) fn new(history: Arc<History>) -> Self {
        Self {
            history,
            stored: None,
            next: Position::default(),
            reset_at: 0,
            waits: HashMap::new(),
            short: (0, 0),
            client: None,
        }
    }

    pub(crate) fn history(&self) -> Arc<History> {
        Arc::clone(&self.history)
    }

    /// Continues from the state after log entry `index`.
    pub(crate) fn reset(&mut self, index: u64, state: &StateMachine) {
        let (era, at) = (state.era(), state.stamp().0);
        // A restored state has the backup's time, but the old cluster ran until the restore.
        let to = state.once_doubt().map_or(at, |(_, restored)| at.max(restored.0));
        if self.stored.is_none() {
            self.stored = Some(self.history.open(index, to));
        } else {
            let from = if self.next.era == era { self.next.at } else { 0 };
            let gap = Gap { from, to, cause: GapCause::NotRecorded };
            self.history.push(Series::Long, Line::Gap(gap));
        }
        (self.next, self.reset_at) = (Position { era, at, index, number: 0 }, at);
        self.waits.clear();
        let is_open = |session: u64| state.owner(SessionId(session)).is_some();
        self.history.revocations.lock().retain(|(session, _), _| is_open(*session));
    }

    /// Prepares for the events of a command.
    pub(crate) fn begin(&mut self, change: &StateChange<'_>) {
        let number = if self.next.index == change.index { self.next.number } else { 0 };
        let (era, at) = (change.state.era(), change.state.stamp().0);
        self.next = Position { era, at, index: change.index, number };
        // Check the events first, because decoding a wrapped command is slower.
        let session = change.events.iter().find_map(|event| match *event {
            Event::Revoked { session, .. }
            | Event::Lost { session, .. }
            | Event::SessionRevoked { session }
            | Event::SessionEnded { session, .. } => Some(session),
            _ => None,
        });
        let Some(session) = session else { return };
        let Some((revocation, reason)) = change.command.revocation() else { return };
        let by = match change.command {
            Command::Checked { ids, .. } => client_identity(ids.iter().copied()),
            _ => None,
        };
        let by = by.map(|id| id.to_string()).unwrap_or_default();
        let token = match revocation {
            Revocation::Hold { if_token, .. } => if_token.0,
            Revocation::Session { .. } => 0,
        };
        let mut all = self.history.revocations.lock();
        let earlier = all.get(&(session.0, token)).or_else(|| all.get(&(session.0, 0)));
        let revoked = Revoked { by, reason: reason.to_owned() }.after(earlier.map(|it| &**it));
        all.insert((session.0, token), Arc::new(revoked));
    }

    /// Forgets the command, and the session that it ended.
    pub(crate) fn end(&mut self, state: &StateMachine) {
        self.client = None;
        if let Some((session, _)) = state.ended_session() {
            let own = (session.0, 0)..=(session.0, u64::MAX);
            self.history.revocations.lock().extract_if(own, |_, _| true).for_each(drop);
        }
    }

    pub(crate) fn record(&mut self, event: &LockEvent<'_>, state: &StateMachine) {
        match event.step {
            Step::Granted if event.kind == Kind::Native && !event.is_first => {
                self.waits.extend(event.waited_ms.map(|ms| (event.token, ms)));
            }
            Step::Queued | Step::Granted | Step::Revoked => {}
            Step::Released | Step::Lost | Step::Cancelled => self.record_end(event, state),
        }
    }

    fn record_end(&mut self, event: &LockEvent<'_>, state: &StateMachine) {
        let (position, is_hold) = (self.next, event.step != Step::Cancelled);
        self.next.number += 1;
        let waited_ms = event.waited_ms.or_else(|| self.wait_of(event, position.at));
        let revoked = is_hold.then(|| self.revocation_of(event, state)).flatten();
        let is_short = (if is_hold { event.held_ms } else { waited_ms })
            .is_some_and(|ms| ms < SHORT_MS)
            && revoked.is_none()
            && matches!(event.reason, "" | "closed");
        let series = if is_short { Series::Short } else { Series::Long };
        if self.stored.is_some_and(|stored| position <= stored[series as usize]) {
            return;
        }
        if is_short {
            let second = position.at / 1_000;
            self.short = (second, if self.short.0 == second { self.short.1 + 1 } else { 1 });
            if self.short.1 > SHORT_PER_SECOND_MAX {
                return self.history.omit(position.at);
            }
        }
        let record = Record {
            position,
            lock: event.lock.to_owned(),
            kind: protocol(event.kind).into(),
            event: event.step.name().to_owned(),
            token: is_hold.then_some(event.token),
            waited_ms,
            held_ms: event.held_ms,
            client: self.client_of(event, state),
            purpose: event.purpose.to_owned(),
            reason: event.reason.to_owned(),
            revoked,
        };
        self.history.push(series, Line::End(Box::new(record)));
    }

    /// Returns how long a native hold that ends at time `at` had waited.
    fn wait_of(&mut self, event: &LockEvent<'_>, at: u64) -> Option<u64> {
        if event.kind != Kind::Native {
            return None;
        }
        let waited_ms = if self.waits.is_empty() { None } else { self.waits.remove(&event.token) };
        let saw_grant = at.saturating_sub(event.held_ms?) > self.reset_at;
        waited_ms.or_else(|| saw_grant.then_some(0))
    }

    fn revocation_of(&self, event: &LockEvent<'_>, state: &StateMachine) -> Option<Arc<Revoked>> {
        let (mut revocations, session) = (self.history.revocations.lock(), event.session.0);
        // When a session ends, one revoked hold also explains the loss of its other holds.
        let own = match state.ended_session() {
            Some(_) => revocations.get(&(session, event.token)).cloned(),
            None => revocations.remove(&(session, event.token)),
        };
        own.or_else(|| match revocations.range((session, 0)..=(session, u64::MAX)).next()? {
            ((_, 0), revoked) => Some(Arc::clone(revoked)),
            // The reason is about another lock, which may have other readers.
            (_, other) => (event.reason == "revoked")
                .then(|| Arc::new(Revoked { by: other.by.clone(), reason: String::new() })),
        })
    }

    fn client_of(&mut self, event: &LockEvent<'_>, state: &StateMachine) -> Arc<Client> {
        let session = event.session;
        let known =
            self.client.take().filter(|it| it.session == session.0 && event.kind == Kind::Native);
        let client = known.unwrap_or_else(|| {
            let owner = Owner::from(event.owner(state).unwrap_or_default());
            let proven = state.proved_id(session);
            Arc::new(Client { session: session.0, owner: (&owner).into(), proven })
        });
        Arc::clone(self.client.insert(client))
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.history.close();
    }
}

const fn protocol(kind: Kind) -> Protocol {
    match kind {
        Kind::Native => Protocol::Native,
        Kind::Zookeeper => Protocol::ZooKeeper,
        Kind::Etcd => Protocol::Etcd,
        Kind::Consul => Protocol::Consul,
    }
}
