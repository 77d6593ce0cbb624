//! Groups client observations by the acquire attempt that they belong to.
//!
//! A client relies on a lock from the grant until the first of these events: it starts the release,
//! its local deadline passes, it considers its session ended, or an operator force-releases the
//! lock.

use std::collections::{BTreeMap, BTreeSet};

use lockkeeper_core::{Mode, SessionId, Token};

use crate::checker::violations::At;
use crate::{Attempt, ClientId, GiveUp, History, Nanos, Observation};

pub(super) struct Timeline<'a> {
    /// All acquire attempts, ordered by request time.
    pub(super) acquires: Vec<Acquire<'a>>,
    /// The time at which all faults had healed, or `None` if they never did.
    pub(super) healed_at: Option<Nanos>,
    /// When the run finished.
    pub(super) finished_at: Nanos,
    clients: BTreeMap<ClientId, Client>,
    forced: BTreeMap<(&'a str, Token), Nanos>,
    /// Descriptions of malformed observations.
    pub(super) errors: Vec<String>,
}

/// The timestamps of one acquire attempt, from request to release.
pub(super) struct Acquire<'a> {
    pub(super) attempt: Attempt,
    pub(super) client: ClientId,
    pub(super) lock: &'a str,
    pub(super) mode: Mode,
    pub(super) wait: bool,
    pub(super) requested_at: Nanos,
    pub(super) queued: Option<Nanos>,
    pub(super) held: Option<(Nanos, Token)>,
    pub(super) releasing: Option<Nanos>,
    pub(super) released: Option<Nanos>,
    /// If the lock was lost, the time at which the client stopped relying on it.
    pub(super) lost: Option<Nanos>,
    pub(super) gave_up: Option<(Nanos, GiveUp)>,
    /// When the client considered its session ended.
    pub(super) ended: Option<Nanos>,
    /// When an operator force-released the hold.
    pub(super) forced: Option<Nanos>,
    /// Whether the client already held the lock when it made this attempt.
    pub(super) is_reentry: bool,
}

/// The interval `from..until` during which a client relied on a lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold<'a> {
    pub(super) attempt: Attempt,
    pub(super) client: ClientId,
    pub(super) lock: &'a str,
    pub(super) mode: Mode,
    pub(super) token: Token,
    pub(super) from: Nanos,
    pub(super) until: Nanos,
}

#[derive(Default)]
struct Client {
    session: Option<SessionId>,
    ended: Option<Nanos>,
    /// The time at which the client sent its most recent request that received a response.
    last_completed: Nanos,
}

impl<'a> Timeline<'a> {
    pub(super) fn of(history: &'a History) -> Self {
        let finished_at = history.observed.last().map_or(0, |entry| entry.at);
        let mut timeline = Self {
            acquires: Vec::new(),
            healed_at: None,
            finished_at,
            clients: BTreeMap::new(),
            forced: BTreeMap::new(),
            errors: Vec::new(),
        };
        let mut by_attempt = BTreeMap::new();
        let mut last = 0;
        for entry in &history.observed {
            if entry.at < last {
                timeline.errors.push(format!(
                    "timestamps are out of order: {} follows {}",
                    At(entry.at),
                    At(last)
                ));
            }
            last = last.max(entry.at);
            timeline.read(entry.at, &entry.observed, &mut by_attempt);
        }
        let mut holders = BTreeSet::new();
        for acquire in &mut timeline.acquires {
            if let Some((_, token)) = acquire.held {
                acquire.is_reentry = !holders.insert((acquire.client, acquire.lock, token));
            }
            acquire.ended = timeline.clients.get(&acquire.client).and_then(|client| client.ended);
            let token = acquire.held.map(|(_, token)| token);
            acquire.forced =
                token.and_then(|token| timeline.forced.get(&(acquire.lock, token)).copied());
        }
        timeline
    }

    fn read(
        &mut self,
        at: Nanos,
        observed: &'a Observation,
        by_attempt: &mut BTreeMap<Attempt, usize>,
    ) {
        match *observed {
            Observation::Opened { client, session } => {
                let known = Client { session, ended: None, last_completed: at };
                if self.clients.insert(client, known).is_some() {
                    self.errors.push(format!("{client} opens a second session at {}", At(at)));
                }
            }
            Observation::Ended { client } => {
                self.clients.entry(client).or_default().ended.get_or_insert(at);
            }
            Observation::Requested { attempt, client, ref lock, mode, wait } => {
                if by_attempt.insert(attempt, self.acquires.len()).is_some() {
                    self.errors.push(format!("{attempt} is requested again at {}", At(at)));
                }
                self.acquires.push(Acquire::new(attempt, client, lock, mode, wait, at));
            }
            Observation::Queued { attempt }
            | Observation::Held { attempt, .. }
            | Observation::Releasing { attempt }
            | Observation::Released { attempt }
            | Observation::Lost { attempt, .. }
            | Observation::GaveUp { attempt, .. } => {
                let Some(&index) = by_attempt.get(&attempt) else {
                    self.errors.push(format!("{attempt} was never requested: {observed:?}"));
                    return;
                };
                let acquire = &mut self.acquires[index];
                // A loss or a give-up does not prove that the server responded, but a rejection
                // does.
                let requested_at = match observed {
                    Observation::Queued { .. }
                    | Observation::Held { .. }
                    | Observation::GaveUp { why: GiveUp::Refused, .. } => {
                        Some(acquire.requested_at)
                    }
                    Observation::Released { .. } => acquire.releasing,
                    _ => None,
                };
                if let Err(error) = acquire.read(at, observed) {
                    self.errors.push(format!("{attempt} at {}: {error}", At(at)));
                }
                let known = self.clients.entry(acquire.client).or_default();
                known.last_completed = known.last_completed.max(requested_at.unwrap_or_default());
            }
            Observation::Forced { ref lock, token } => {
                self.forced.entry((lock, token)).or_insert(at);
            }
            Observation::Healed => self.healed_at = Some(at),
            Observation::Finished => self.finished_at = at,
            Observation::Wrote { .. } | Observation::LockRead { .. } | Observation::Tree { .. } => {
            }
        }
    }

    /// Returns all holds with a non-zero duration, ordered by start time.
    pub(super) fn holds(&self) -> Vec<Hold<'a>> {
        let mut holds: Vec<Hold<'a>> =
            self.acquires.iter().filter_map(|acquire| acquire.hold(self.finished_at)).collect();
        holds.sort_by_key(|hold| (hold.from, hold.attempt));
        holds
    }

    /// Groups `items` by lock name.
    pub(super) fn by_lock<T>(
        items: impl IntoIterator<Item = T>,
        lock: impl Fn(&T) -> &'a str,
    ) -> BTreeMap<&'a str, Vec<T>> {
        let mut sorted: BTreeMap<&'a str, Vec<T>> = BTreeMap::new();
        for item in items {
            sorted.entry(lock(&item)).or_default().push(item);
        }
        sorted
    }

    /// Returns the client's session ID in the log, if known.
    pub(super) fn session(&self, client: ClientId) -> Option<SessionId> {
        self.clients.get(&client)?.session
    }

    /// Returns whether this attempt may have been granted and then force-released without its
    /// client noticing. This is the case if, between the request and `at`, an operator
    /// force-released a hold on the same lock that no client had observed.
    pub(super) fn forced_unseen(&self, acquire: &Acquire<'_>, at: Nanos) -> bool {
        let mut forced = self.forced.iter().filter(|((lock, _), forced)| {
            *lock == acquire.lock && (acquire.requested_at..=at).contains(*forced)
        });
        forced.any(|((lock, token), _)| {
            let is_it = |other: &Acquire<'_>| {
                other.lock == *lock && other.held.is_some_and(|(_, held)| held == *token)
            };
            !self.acquires.iter().any(is_it)
        })
    }

    /// Returns whether it is certain that, at the time `at`, the client's session was alive and the
    /// client had received all responses sent so far. Either a response to a later request or a
    /// fault-free period of length `bound` proves this.
    pub(super) fn was_alive_at(&self, client: ClientId, at: Nanos, bound: Nanos) -> bool {
        let Some(known) = self.clients.get(&client) else { return false };
        let is_settled = self
            .healed_at
            .is_some_and(|healed_at| self.finished_at > healed_at.max(at).saturating_add(bound));
        match known.ended {
            None => known.last_completed > at || is_settled,
            Some(ended) => known.last_completed.min(ended) > at,
        }
    }

    /// Finds the attempts that may have been granted without the client receiving the response.
    /// Returns the earliest request time among these attempts for each lock.
    pub(super) fn unobserved_since(&self) -> BTreeMap<&'a str, Nanos> {
        let mut since = BTreeMap::new();
        let hidden = self.acquires.iter().filter(|acquire| acquire.may_have_held_unseen());
        for acquire in hidden {
            since.entry(acquire.lock).or_insert(acquire.requested_at);
        }
        since
    }

    /// Returns whether a read of `lock` overlaps the first attempt of a client. If that attempt's
    /// combined open has no response, the client ends that session before it asks again, so the
    /// attempt may hold the lock under another token until its outcome.
    pub(super) fn overlaps_opening(&self, lock: &str, from: Nanos, until: Nanos) -> bool {
        let mut clients = BTreeSet::new();
        self.acquires.iter().filter(|acquire| clients.insert(acquire.client)).any(|first| {
            first.lock == lock
                && first.requested_at <= until
                && first.answered_at().is_some_and(|at| at >= from)
        })
    }

    /// Returns the clients that requested a lock without opening a session.
    pub(super) fn unopened(&self) -> BTreeSet<ClientId> {
        let is_unknown = |acquire: &&Acquire<'_>| !self.clients.contains_key(&acquire.client);
        self.acquires.iter().filter(is_unknown).map(|acquire| acquire.client).collect()
    }
}

impl<'a> Acquire<'a> {
    fn new(
        attempt: Attempt,
        client: ClientId,
        lock: &'a str,
        mode: Mode,
        wait: bool,
        requested_at: Nanos,
    ) -> Self {
        Self {
            attempt,
            client,
            lock,
            mode,
            wait,
            requested_at,
            queued: None,
            held: None,
            releasing: None,
            released: None,
            lost: None,
            gave_up: None,
            ended: None,
            forced: None,
            is_reentry: false,
        }
    }

    fn read(&mut self, at: Nanos, observed: &Observation) -> Result<(), &'static str> {
        match *observed {
            // A reconnect can repeat this observation. Keep the first.
            Observation::Queued { .. } => _ = self.queued.get_or_insert(at),
            Observation::Held { token, .. } => {
                if self.held.is_some() {
                    return Err("the lock was granted a second time");
                }
                if self.gave_up.is_some() {
                    return Err("the lock was granted after the attempt had failed");
                }
                self.held = Some((at, token));
            }
            Observation::Releasing { .. } => {
                if self.held.is_none() {
                    return Err("the lock was released, but never held");
                }
                self.releasing.get_or_insert(at);
            }
            Observation::Released { .. } => {
                if self.releasing.is_none() {
                    return Err("a release was acknowledged, but never sent");
                }
                self.released.get_or_insert(at);
            }
            Observation::Lost { since, .. } => {
                if self.held.is_none() {
                    return Err("the lock was lost, but never held");
                }
                if since > at {
                    return Err("the time of the loss is in the future");
                }
                self.lost.get_or_insert(since);
            }
            Observation::GaveUp { why, .. } => _ = self.gave_up.get_or_insert((at, why)),
            _ => {}
        }
        Ok(())
    }

    /// Returns when the client stopped relying on the lock, or `finished_at` if it never did.
    pub(super) fn until(&self, finished_at: Nanos) -> Nanos {
        self.hold_ended().unwrap_or(finished_at)
    }

    /// Returns when the client stopped relying on the lock, if it did.
    pub(super) fn hold_ended(&self) -> Option<Nanos> {
        let gave_up = self.gave_up.map(|(at, _)| at);
        let ends = [self.releasing, self.lost, self.ended, self.forced, gave_up];
        ends.into_iter().flatten().min()
    }

    fn hold(&self, finished_at: Nanos) -> Option<Hold<'a>> {
        let (from, token) = self.held?;
        let until = self.until(finished_at);
        let Self { attempt, client, lock, mode, .. } = *self;
        (from < until).then_some(Hold { attempt, client, lock, mode, token, from, until })
    }

    /// Returns the time at which the attempt received its first response or its session ended.
    /// Returns `None` if the attempt is still pending.
    pub(super) fn first_response(&self) -> Option<Nanos> {
        let held = self.held.map(|(at, _)| at);
        let gave_up = self.gave_up.map(|(at, _)| at);
        [self.queued, held, gave_up, self.ended].into_iter().flatten().min()
    }

    /// Returns when the client received the first response to this attempt.
    fn answered_at(&self) -> Option<Nanos> {
        let refused = self.gave_up.filter(|(_, why)| *why == GiveUp::Refused).map(|(at, _)| at);
        [self.queued, self.held.map(|(at, _)| at), refused].into_iter().flatten().min()
    }

    /// Returns whether the lock may have been granted without the client receiving the response.
    pub(super) fn may_have_held_unseen(&self) -> bool {
        let is_refused = matches!(self.gave_up, Some((_, GiveUp::Refused)));
        self.held.is_none() && !is_refused
    }
}

/// Returns whether two lock modes conflict.
pub(super) fn excludes(a: Mode, b: Mode) -> bool {
    match (a, b) {
        (Mode::Shared, Mode::Shared) => false,
        (Mode::Permits { take: a, of }, Mode::Permits { take: b, of: other }) => {
            of != other || u64::from(a) + u64::from(b) > u64::from(of)
        }
        (Mode::Exclusive | Mode::Shared | Mode::Permits { .. }, _) => true,
    }
}

/// Returns whether `mode` is compatible with the modes of all current holders.
pub(super) fn admits(held: impl Iterator<Item = Mode>, mode: Mode) -> bool {
    let mut permits = 0;
    for other in held {
        if excludes(other, mode) {
            return false;
        }
        if let Mode::Permits { take, .. } = other {
            permits += u64::from(take);
        }
    }
    match mode {
        Mode::Permits { take, of } => permits + u64::from(take) <= u64::from(of),
        Mode::Exclusive | Mode::Shared => true,
    }
}
