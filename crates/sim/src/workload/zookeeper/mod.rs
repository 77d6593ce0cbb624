//! The ZooKeeper workload: the standard lock recipe, mixed with reads, writes and watches.
//!
//! Each contender creates an ephemeral sequential znode in the lock's directory. The contender with
//! the lowest sequence number holds the lock, and every other contender watches its predecessor.
//! [`recipe`] translates the znode events into lock events for the lock checkers.

mod client;
mod dump;
mod machine;

use std::sync::Arc;
use std::time::Duration;

use lockkeeper::network::Network;
use lockkeeper_core::{Mode, SessionId, Token};
use lockkeeper_node::BoxFuture;
use lockkeeper_wire::jute::{
    Acl, Acls, Create, CreateOp, Delete, ErrorCode, Id, Multi, Op, OpCode, Read, Reply,
    ReplyHeader, Request, SetData, decode_reply, perms,
};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

pub use self::client::{Client, ClientError, Response};
pub use self::dump::{Znode, dump_tree};
pub use self::machine::{Machine, NullMachine};
use super::ClientContext;
use crate::history::Watch;
use crate::recipe::{self, LOCKS_DIRECTORY};
use crate::recorder::Recorder;
use crate::rng::Rng;
use crate::simulation::MachineClock;
use crate::{Attempt, ClientId, GiveUp, Nanos, Observation};

/// The contended locks.
const LOCKS: [&str; 2] = ["a", "batch"];
/// The parent of the znodes that clients read, write and watch.
const DATA_ROOT: &str = "/ground";
const NODES: [&str; 3] = ["/ground/x", "/ground/y", "/ground/x/z"];

/// Runs one ZooKeeper client process in a simulation.
pub async fn run(context: ClientContext) {
    let ClientContext { clock, network, recorder, rng, zookeepers, current, only_reads, .. } =
        context;
    let machine = Arc::new(Simulated { clock, recorder, current, only_reads });
    run_on(machine, Arc::new(network), zookeepers, rng).await;
}

/// Runs one client session after another on `machine`, until the machine is stopped.
pub async fn run_on(
    machine: Arc<dyn Machine>,
    network: Arc<dyn Network>,
    servers: Vec<(String, u16)>,
    mut rng: Rng,
) {
    while !machine.is_stopped() {
        let mut own = rng.fork();
        let timeouts = match machine.only_reads() {
            true => [500, 500, 500, 1_000, 1_000],
            false => [500, 1_000, 1_000, 2_000, 3_000],
        };
        let timeout = Duration::from_millis(*own.pick(&timeouts));
        let (environment, network) = (Arc::clone(&machine), Arc::clone(&network));
        let opened = Client::open(environment, network, servers.clone(), timeout, own);
        if let Some(mut client) = opened.await {
            let life = rng.between(2_000, 25_000);
            match run_session(&mut client, life, &mut rng).await {
                Ok(()) => client.close().await,
                Err(_) => client.record(Observation::Ended { client: client.id() }),
            }
        }
        machine.session_ended();
        sleep(Duration::from_millis(rng.below(300))).await;
    }
}

/// A [`Machine`] in the simulator.
struct Simulated {
    clock: Arc<MachineClock>,
    recorder: Recorder,
    /// The current session. It is shared so that the simulation can record the end of the session
    /// when it kills the process.
    current: Arc<Mutex<Option<ClientId>>>,
    only_reads: bool,
}

impl Machine for Simulated {
    fn local(&self) -> u64 {
        self.clock.local()
    }

    fn to_global(&self, local: u64) -> Nanos {
        self.clock.to_global(local)
    }

    fn now(&self) -> Nanos {
        self.clock.now()
    }

    fn record(&self, at: Nanos, observed: Observation) {
        self.recorder.record(at, observed);
    }

    fn record_deadline(&self, session: SessionId, deadline: Nanos) {
        self.recorder.record_deadline(session, deadline);
    }

    fn client(&self) -> ClientId {
        let id = self.recorder.client();
        *self.current.lock() = Some(id);
        id
    }

    fn session_ended(&self) {
        *self.current.lock() = None;
    }

    fn attempt(&self) -> Attempt {
        self.recorder.attempt()
    }

    fn write<'a>(&'a self, lock: &'a str, token: Token) -> BoxFuture<'a, ()> {
        let (lock, mode) = (lock.to_owned(), Mode::Exclusive);
        let accepted = self.recorder.write_fenced(&lock, token, true);
        self.record(self.now(), Observation::Wrote { lock, mode, token, accepted });
        Box::pin(std::future::ready(()))
    }

    fn is_stopped(&self) -> bool {
        false
    }

    fn only_reads(&self) -> bool {
        self.only_reads
    }
}

/// Runs the workload for about `life` milliseconds. Fails if the session ends earlier.
async fn run_session(client: &mut Client, life: u64, rng: &mut Rng) -> Result<(), ClientError> {
    let over = tokio::time::Instant::now() + Duration::from_millis(life);
    for path in [LOCKS_DIRECTORY.to_owned(), DATA_ROOT.to_owned()] {
        ensure(client, &path).await?;
    }
    for lock in LOCKS {
        ensure(client, &recipe::directory(lock)).await?;
    }
    while tokio::time::Instant::now() < over && !client.machine.is_stopped() {
        client.idle(Duration::from_millis(rng.below(300)), false).await?;
        if rng.one_in(2) {
            lock(client, rng).await?;
        } else {
            match random_operation(client, rng).await {
                Err(ClientError::Session) => return Err(ClientError::Session),
                Ok(()) | Err(ClientError::Connection) => {}
            }
        }
    }
    Ok(())
}

/// Creates a persistent znode, retrying until it exists.
async fn ensure(client: &mut Client, path: &str) -> Result<(), ClientError> {
    loop {
        match client.call(create(path, CreateOp::Create, PERSISTENT)).await {
            Err(ClientError::Session) => return Err(ClientError::Session),
            Ok(response) if is_one_of(&response, &[ErrorCode::OK, ErrorCode::NODE_EXISTS]) => {
                return Ok(());
            }
            Ok(_) | Err(ClientError::Connection) => {
                client.idle(Duration::from_millis(50), false).await?
            }
        }
    }
}

// The lock recipe

/// A contender's znode in a lock's queue.
struct Contender {
    directory: String,
    /// The znode's name within the directory.
    name: String,
}

/// Acquires a lock, runs the critical section and releases the lock. Fails if the session ends.
async fn lock(client: &mut Client, rng: &mut Rng) -> Result<(), ClientError> {
    let lock = *rng.pick(&LOCKS);
    let attempt = client.machine.attempt();
    let lock_name = recipe::lock_name(lock);
    let (id, mode) = (client.id(), Mode::Exclusive);
    client.record(Observation::Requested {
        attempt,
        client: id,
        lock: lock_name.clone(),
        mode,
        wait: true,
    });
    let contender = match enqueue(client, lock, attempt).await {
        Ok(contender) => contender,
        Err(gone) => {
            client.record(Observation::GaveUp { attempt, why: GiveUp::SessionEnded });
            return Err(gone);
        }
    };
    let wait_limit = if rng.one_in(4) { rng.between(5, 1_500) } else { u64::MAX };
    match wait(client, &contender, attempt, wait_limit).await {
        Err(gone) => {
            client.record(Observation::GaveUp { attempt, why: GiveUp::SessionEnded });
            Err(gone)
        }
        Ok(None) => {
            let left = leave(client, &contender).await;
            let why = if left.is_ok() { GiveUp::Cancelled } else { GiveUp::SessionEnded };
            client.record(Observation::GaveUp { attempt, why });
            left
        }
        Ok(Some(token)) => {
            client.record(Observation::Held { attempt, token });
            hold(client, &lock_name, token, rng).await;
            // Read the clock before checking the deadline, because a real process may be paused
            // after the check.
            let releasing = client.machine.now();
            if !client.is_before_deadline() {
                let since = client.global_deadline().min(releasing);
                client.record(Observation::Lost { attempt, since });
                return leave(client, &contender).await;
            }
            client.machine.record(releasing, Observation::Releasing { attempt });
            let left = leave(client, &contender).await;
            client.record(match left {
                Ok(()) => Observation::Released { attempt },
                Err(_) => Observation::Lost { attempt, since: releasing },
            });
            left
        }
    }
}

/// Creates the contender's znode. If the response is lost, searches for the znode by the unique
/// prefix of its name.
async fn enqueue(
    client: &mut Client,
    lock: &str,
    Attempt(attempt): Attempt,
) -> Result<Contender, ClientError> {
    let directory = recipe::directory(lock);
    let prefix = format!("{attempt}-lock-");
    let path = format!("{directory}/{prefix}");
    loop {
        match client.call(create(&path, CreateOp::Create2, EPHEMERAL_SEQUENTIAL)).await {
            Err(ClientError::Session) => return Err(ClientError::Session),
            Ok(response) => {
                if let Some(Reply::PathStat(Some(path), _)) =
                    response.reply(CreateOp::Create2.code())
                    && let Some((_, name)) = path.rsplit_once('/')
                {
                    return Ok(Contender { directory, name: name.to_owned() });
                }
            }
            Err(ClientError::Connection) => {
                // The outcome is unknown until the children have been listed.
                loop {
                    match children(client, &directory).await {
                        Err(ClientError::Session) => return Err(ClientError::Session),
                        Err(ClientError::Connection) => {}
                        Ok(names) => {
                            let own = names.into_iter().find(|name| name.starts_with(&prefix));
                            if let Some(name) = own {
                                return Ok(Contender { directory, name });
                            }
                            break;
                        }
                    }
                }
            }
        }
        client.idle(Duration::from_millis(20), false).await?;
    }
}

/// Waits until the contender is first in the queue. Returns `None` if this takes longer than
/// `wait_limit` milliseconds.
async fn wait(
    client: &mut Client,
    contender: &Contender,
    attempt: Attempt,
    wait_limit: u64,
) -> Result<Option<Token>, ClientError> {
    let Contender { directory, name } = contender;
    let began = tokio::time::Instant::now();
    let wait_limit = Duration::from_millis(wait_limit.min(3_600_000));
    let mut is_recorded = false;
    loop {
        let Some(left) = wait_limit.checked_sub(began.elapsed()) else { return Ok(None) };
        if client.machine.is_stopped() {
            return Ok(None);
        }
        client.has_notification = false;
        let position = read_position(client, directory, name).await;
        match position {
            Err(ClientError::Session) => return Err(ClientError::Session),
            Err(ClientError::Connection) => {}
            // The znode is gone, so the session has expired without the client noticing.
            Ok(Position::Missing) => return Err(ClientError::Session),
            Ok(Position::First(token)) if client.is_before_deadline() => return Ok(Some(token)),
            Ok(Position::First(_)) => {
                client.idle(Duration::from_millis(20), true).await.or_link()?
            }
            Ok(Position::Behind(before)) => {
                if !std::mem::replace(&mut is_recorded, true) {
                    client.record(Observation::Queued { attempt });
                }
                let path = format!("{directory}/{before}");
                match client.watch(&path, Watch::Exists).await {
                    Err(ClientError::Session) => return Err(ClientError::Session),
                    // The predecessor is already gone, so list the queue again.
                    Ok(response) if response.header.err == ErrorCode::NO_NODE => continue,
                    Ok(_) => client.idle(left, true).await.or_link()?,
                    Err(ClientError::Connection) => {}
                }
            }
        }
    }
}

/// A contender's position in the lock's queue.
enum Position {
    First(Token),
    Behind(String),
    Missing,
}

async fn read_position(
    client: &mut Client,
    directory: &str,
    name: &str,
) -> Result<Position, ClientError> {
    let mut names = children(client, directory).await?;
    names.sort_by_key(|name| recipe::sequence(name));
    let Some(own) = names.iter().position(|other| other == name) else {
        return Ok(Position::Missing);
    };
    if own > 0 {
        return Ok(Position::Behind(names.swap_remove(own - 1)));
    }
    // The fencing token is the znode's creation zxid.
    let path = format!("{directory}/{name}");
    let request = Request::Exists(Read { path: Some(&path), watch: false });
    let code = request.op();
    let response = client.call(request).await?;
    Ok(match response.reply(code) {
        Some(Reply::Stat(stat)) => Position::First(Token(stat.czxid as u64)),
        _ => Position::Missing,
    })
}

async fn children(client: &mut Client, directory: &str) -> Result<Vec<String>, ClientError> {
    let request = Request::GetChildren(Read { path: Some(directory), watch: false });
    let code = request.op();
    let response = client.call(request).await?;
    let Some(Reply::Strings(names)) = response.reply(code) else {
        return Err(ClientError::Connection);
    };
    Ok(names.iter().flatten().map(str::to_owned).collect())
}

/// Runs the critical section, and stops early if the session deadline passes.
async fn hold(client: &mut Client, lock: &str, token: Token, rng: &mut Rng) {
    // A read-only client holds the lock long enough for its session to expire on another server.
    let steps_max = if client.machine.only_reads() { 60 } else { 5 };
    for _ in 0..rng.below(steps_max) {
        let step = Duration::from_millis(*rng.pick(&[0, 5, 40, 200, 600]));
        let until = tokio::time::Instant::now() + step;
        loop {
            let left = until.saturating_duration_since(tokio::time::Instant::now());
            let remaining = client.time_to_deadline();
            if remaining.is_zero() {
                return;
            }
            // Each read response extends the deadline, so check it again soon.
            let part = if client.machine.only_reads() { left.min(remaining / 2) } else { left };
            match timeout(remaining, client.idle(part, false)).await {
                Ok(Ok(())) if part < left => {}
                Ok(Ok(())) => break,
                Ok(Err(_)) => return,
                // The timeout interrupted an operation, so the connection's state is unknown.
                Err(_) => client.drop_link(),
            }
        }
        client.machine.write(lock, token).await;
    }
}

/// Deletes the contender's znode, retrying until it is gone.
async fn leave(client: &mut Client, contender: &Contender) -> Result<(), ClientError> {
    let path = format!("{}/{}", contender.directory, contender.name);
    loop {
        match client.call(Request::Delete(Delete { path: Some(&path), version: -1 })).await {
            Err(ClientError::Session) => return Err(ClientError::Session),
            Ok(response) if is_one_of(&response, &[ErrorCode::OK, ErrorCode::NO_NODE]) => {
                return Ok(());
            }
            Ok(_) | Err(ClientError::Connection) => {
                client.idle(Duration::from_millis(20), false).await?
            }
        }
    }
}

// Reads, writes and watches

/// Performs one random znode operation.
async fn random_operation(client: &mut Client, rng: &mut Rng) -> Result<(), ClientError> {
    let path = *rng.pick(&NODES);
    match rng.below(9) {
        0 => drop(client.call(create(path, CreateOp::Create, PERSISTENT)).await?),
        1 => drop(client.call(create(path, CreateOp::Create, EPHEMERAL)).await?),
        2 => {
            let path = format!("{DATA_ROOT}/s-");
            let flags = if rng.one_in(2) { EPHEMERAL_SEQUENTIAL } else { SEQUENTIAL };
            drop(client.call(create(&path, CreateOp::Create, flags)).await?);
        }
        3 => drop(client.call(Request::Delete(Delete { path: Some(path), version: -1 })).await?),
        4 => {
            let data: &[u8] = &rng.next_u64().to_le_bytes();
            let set = SetData { path: Some(path), data: Some(data), version: -1 };
            drop(client.call(Request::SetData(set)).await?);
        }
        5 => {
            let other = *rng.pick(&NODES);
            let set = SetData { path: Some(other), data: None, version: -1 };
            let parts = [
                Op::Create(create_part(path, CreateOp::Create, PERSISTENT)),
                Op::SetData(set),
                Op::Delete(Delete { path: Some(path), version: -1 }),
            ];
            let kept = rng.between(1, 3) as usize;
            let multi = Multi::of(parts.into_iter().take(kept));
            drop(client.call(Request::Multi(multi)).await?);
        }
        6 => drop(client.call(Request::Sync(Some(path))).await?),
        _ => {
            let watch = *rng.pick(&[Watch::Data, Watch::Exists, Watch::Children]);
            let path = if rng.one_in(3) { DATA_ROOT } else { path };
            drop(client.watch(path, watch).await?);
        }
    }
    Ok(())
}

/// The create flags for a persistent znode.
pub const PERSISTENT: i32 = 0;
/// The create flags for an ephemeral znode.
pub const EPHEMERAL: i32 = 1;
const SEQUENTIAL: i32 = 2;
const EPHEMERAL_SEQUENTIAL: i32 = 3;

/// Builds a request that creates a znode with an open ACL.
#[must_use]
pub fn create(path: &str, op: CreateOp, flags: i32) -> Request<'_> {
    Request::Create(create_part(path, op, flags))
}

fn create_part(path: &str, op: CreateOp, flags: i32) -> Create<'_> {
    let id = Id { scheme: Some("world"), id: Some("anyone") };
    let acl = Acls::of([Acl { perms: perms::ALL, id }]);
    Create { op, path: Some(path), data: Some(b"1"), acl, flags, ttl_ms: -1 }
}

fn is_one_of(response: &Response, codes: &[ErrorCode]) -> bool {
    codes.contains(&response.header.err)
}

impl Response {
    /// Decodes the reply body. Returns `None` if the request failed.
    #[must_use]
    pub fn reply(&self, op: OpCode) -> Option<Reply<'_>> {
        let (header, body): (ReplyHeader, _) = decode_reply(&self.frame).ok()?;
        Reply::decode(op, &header, body).ok().filter(|_| header.err == ErrorCode::OK)
    }
}

trait OrLink {
    /// Treats a lost connection as success, because the waiting client reconnects and checks again.
    fn or_link(self) -> Result<(), ClientError>;
}

impl OrLink for Result<(), ClientError> {
    fn or_link(self) -> Result<(), ClientError> {
        match self {
            Err(ClientError::Connection) => Ok(()),
            other => other,
        }
    }
}
