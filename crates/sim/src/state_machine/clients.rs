//! Generates random client and operator commands.

use lockkeeper_core::{
    Command, EndReason, Mode, Number, OwnerRef, Request, Secret, SessionId, StateMachine, Token,
};

use super::{once, tree};
use crate::Rng;

/// The clients and operators that send commands.
pub(super) struct Clients {
    clients: Vec<Client>,
    sessions_opened: u64,
    locks: &'static [&'static str],
    /// How each lock is usually used: as an exclusive lock, as a read-write lock, or as a semaphore
    /// of one of two sizes.
    families: Vec<u64>,
    weights: [u64; KINDS],
}

/// A client with one session.
struct Client {
    session: SessionId,
    next: u64,
    /// Requests for which the client has received no reply.
    pending: Vec<Command<'static>>,
    /// Requests that are delayed in the network.
    late: Vec<Command<'static>>,
    /// The sequence number and the lock name of each acquire request.
    acquires: Vec<(Number, &'static str)>,
    secret: Secret,
    /// The ID of the client's current ZooKeeper connection.
    connection: u64,
}

const KINDS: usize = 20;

impl Clients {
    pub(super) fn new(rng: &mut Rng) -> Self {
        let locks = &NAMES[..rng.between(1, NAMES.len() as u64) as usize];
        let families = locks.iter().map(|_| rng.below(4)).collect();
        let weights = std::array::from_fn(|kind| BASE_WEIGHTS[kind] * *rng.pick(&[0, 1, 1, 2, 6]));
        Self { clients: Vec::new(), sessions_opened: 0, locks, families, weights }
    }

    /// Removes all clients after a restore has ended their sessions.
    pub(super) fn forget_all(&mut self) {
        self.clients.clear();
    }

    /// Generates the next command. It uses only those parts of `state` that a client or an operator
    /// could know.
    pub(super) fn next(&mut self, rng: &mut Rng, state: &StateMachine) -> Command<'static> {
        if self.clients.len() < 2 {
            return self.open(rng);
        }
        let total: u64 = self.weights.iter().sum();
        let mut drawn = rng.below(total.max(1));
        let kind = self.weights.iter().position(|&weight| {
            let is_selected = drawn < weight;
            drawn = drawn.saturating_sub(weight);
            is_selected
        });
        match kind.unwrap_or(0) {
            5 => self.retry(rng),
            6 if self.clients.len() < CLIENTS_MAX => self.open(rng),
            7 => self.end(rng),
            8 => Command::RevokeSession { session: self.any(rng).session },
            9 | 10 => self.revoke_hold(rng, state),
            11 => self.late(rng),
            12 | 13 => tree::command(self.any(rng).sender(rng, state), rng, state),
            14 => self.any(rng).resume(rng),
            15 => tree::collect(rng, state),
            18 => {
                let name = *rng.pick(self.locks);
                once::forget(name, rng, state)
            }
            19 => once::pass_time(rng),
            kind => self.request(kind, rng, state),
        }
    }

    fn any(&mut self, rng: &mut Rng) -> &mut Client {
        let at = rng.below(self.clients.len() as u64) as usize;
        &mut self.clients[at]
    }

    fn open(&mut self, rng: &mut Rng) -> Command<'static> {
        self.sessions_opened += 1;
        let session = SessionId(rng.next_u64());
        let secret = Secret([self.sessions_opened as u8; 16]);
        self.clients.push(Client {
            session,
            next: 1,
            pending: Vec::new(),
            late: Vec::new(),
            acquires: Vec::new(),
            secret,
            connection: 0,
        });
        let owner = OwnerRef { host: "here", pid: 7, ..OwnerRef::default() };
        Command::OpenSession { session, secret, ttl_ms: 10_000, owner }
    }

    fn end(&mut self, rng: &mut Rng) -> Command<'static> {
        let at = rng.below(self.clients.len() as u64) as usize;
        let session = self.clients.swap_remove(at).session;
        let reasons =
            [EndReason::Closed, EndReason::Expired, EndReason::Revoked, EndReason::Forced];
        Command::EndSession { session, reason: *rng.pick(&reasons) }
    }

    fn revoke_hold(&mut self, rng: &mut Rng, state: &StateMachine) -> Command<'static> {
        let lock = *rng.pick(self.locks);
        let view = state.lock(lock, 0);
        let holds = view.map_or_else(Vec::new, |view| view.holds);
        let if_token = match holds.is_empty() || rng.one_in(8) {
            true => Token(rng.below(20)),
            false => rng.pick(&holds).token,
        };
        let revocation = lockkeeper_core::Revocation::Hold { lock, if_token, now: rng.one_in(2) };
        match if_token.0.is_multiple_of(2) {
            true => revocation.into(),
            false => Command::Revoke { revocation, reason: "stuck" },
        }
    }

    /// Generates a new request, which is either delivered now or delayed.
    fn request(&mut self, kind: usize, rng: &mut Rng, state: &StateMachine) -> Command<'static> {
        let at = rng.below(self.locks.len() as u64) as usize;
        let (lock, mode) = (self.locks[at], mode(self.families[at], rng));
        let client = self.any(rng);
        let number = Number(client.next);
        client.next += 1;
        // Usually target a lock that the client holds.
        let is_exclusive = |lock: &str| {
            let view = state.lock(lock, 1);
            view.is_some_and(|view| view.holds.iter().any(|hold| hold.mode == Mode::Exclusive))
        };
        let is_held = |(number, lock): &&(Number, &str)| {
            let is_held = state.token(client.session, *number).is_some();
            is_held && (!matches!(kind, 16 | 17) || is_exclusive(lock))
        };
        let held = client.acquires.iter().rev().find(is_held).copied();
        let acquire = match (kind, held) {
            (2 | 4 | 16 | 17, Some(held)) if !rng.one_in(6) => Some(held),
            _ => client.some_acquire(rng),
        };
        let request = match (kind, acquire) {
            (2, Some((acquire, _))) => Request::Release { acquire },
            // Sometimes cancel an acquire request that has not been sent yet.
            (3, _) if rng.one_in(10) => Request::Cancel { acquire: Number(number.0 + 1) },
            (3, Some((acquire, _))) => Request::Cancel { acquire },
            (4, Some((acquire, lock))) => {
                let token = state.token(client.session, acquire).unwrap_or(Token(1));
                client.acquires.push((number, lock));
                Request::Reenter { lock, token }
            }
            (16 | 17, Some((acquire, _))) => once::request(kind == 17, acquire, rng, state),
            _ => {
                let lock = if rng.one_in(60) { "no//name" } else { lock };
                client.acquires.push((number, lock));
                let purpose = if rng.one_in(4) { "nightly" } else { "" };
                Request::Acquire { lock, mode, wait: kind != 1, purpose }
            }
        };
        let floor = client.floor(number);
        let command = Command::Request { session: client.session, number, floor, request };
        if rng.one_in(12) && client.late.len() < LATE_MAX {
            client.late.push(command);
            return self.late(rng);
        }
        if rng.one_in(4) {
            client.pending.push(command.clone());
        }
        command
    }

    /// Delivers a delayed request. If the client has no delayed request, retries a request instead.
    fn late(&mut self, rng: &mut Rng) -> Command<'static> {
        let client = self.any(rng);
        match client.late.is_empty() {
            true => self.retry(rng),
            false => {
                let at = rng.below(client.late.len() as u64) as usize;
                client.late.swap_remove(at)
            }
        }
    }

    /// Retries a request that has received no reply.
    fn retry(&mut self, rng: &mut Rng) -> Command<'static> {
        let client = self.any(rng);
        if client.pending.is_empty() {
            let (number, session) = (Number(client.next), client.session);
            client.next += 1;
            let request = Request::Cancel { acquire: Number(number.0.saturating_sub(1).max(1)) };
            let floor = client.floor(number);
            // Request 1 cancels itself. The state machine rejects it, including on retries.
            return Command::Request { session, number, floor, request };
        }
        let at = rng.below(client.pending.len() as u64) as usize;
        if rng.one_in(2) {
            return client.pending.swap_remove(at);
        }
        client.pending[at].clone()
    }
}

impl Client {
    /// Returns the session and the connection on which to send a request. Occasionally returns a
    /// stale connection.
    fn sender(&self, rng: &mut Rng, state: &StateMachine) -> (SessionId, u64) {
        let connection = state.connection(self.session).unwrap_or(self.connection);
        (self.session, connection.saturating_sub(u64::from(rng.one_in(20))))
    }

    /// Resumes the session, usually on a new connection.
    fn resume(&mut self, rng: &mut Rng) -> Command<'static> {
        self.connection += u64::from(!rng.one_in(5));
        Command::ResumeSession {
            session: self.session,
            secret: if rng.one_in(10) { Secret([255; 16]) } else { self.secret },
            ttl_ms: *rng.pick(&[10_000, 10_000, 30_000, 1]),
            connection: self.connection,
        }
    }

    /// Picks one of the client's acquire requests, usually a recent one.
    fn some_acquire(&self, rng: &mut Rng) -> Option<(Number, &'static str)> {
        let count = self.acquires.len() as u64;
        let among = if rng.one_in(5) { count } else { count.min(4) };
        let back = rng.below(among);
        let at = count.checked_sub(1 + back)?;
        self.acquires.get(at as usize).copied()
    }

    /// Returns the low watermark to send with request `number`. This is the lowest sequence number
    /// for which the client has not received a reply.
    fn floor(&self, number: Number) -> Number {
        let open = self.pending.iter().chain(&self.late).filter_map(|command| match command {
            Command::Request { number, .. } => Some(*number),
            _ => None,
        });
        open.min().unwrap_or(number).min(number)
    }
}

fn mode(family: u64, rng: &mut Rng) -> Mode {
    let family = if rng.one_in(20) { rng.below(4) } else { family };
    // The two semaphore families use different permit totals.
    let of = if family == 3 { 5 } else { *rng.pick(&[2, 2, 3]) };
    match family {
        0 => Mode::Exclusive,
        1 if !rng.one_in(3) => Mode::Shared,
        1 => Mode::Exclusive,
        // Occasionally request zero permits, or more than the total.
        _ if rng.one_in(15) => Mode::Permits { take: *rng.pick(&[0, 9]), of },
        _ => Mode::Permits { take: rng.between(1, of.into()) as u32, of },
    }
}

/// The base weight of each command kind: acquire, try-acquire, release, cancel, re-enter, retry,
/// open session, end session, revoke session, revoke hold (twice), late delivery, znode operation
/// (twice), resume session, collect znode, begin once, end once, forget once, advance time.
const BASE_WEIGHTS: [u64; KINDS] =
    [40, 8, 24, 12, 5, 10, 3, 3, 1, 2, 2, 6, 30, 20, 2, 2, 30, 15, 3, 2];

const NAMES: [&str; 3] = ["a", "batch/nightly", "ü"];

const CLIENTS_MAX: usize = 6;

const LATE_MAX: usize = 4;
