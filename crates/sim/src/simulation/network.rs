//! A simulated network of TCP-like streams over links that can be delayed, blocked or reset.
//!
//! A connection consists of two *pipes*, one per direction. Each pipe preserves byte order, and
//! different pipes have independent latencies. Links are directional. A blocked link holds its
//! segments, as a sender's kernel would retransmit them. When the link recovers, the segments
//! arrive late or the connection is reset.
//!
//! The network never duplicates data. Duplicates arise when a client or a peer retries a delivered
//! request after a reset.

mod impairment;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use lockkeeper_node::{BoxFuture, PeerStream, Transport, TransportListener};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(crate) use self::impairment::Impairment;
use self::impairment::Path;
use crate::Nanos;
use crate::rng::Rng;

const MILLI: u64 = 1_000_000;

/// The maximum number of in-flight and unread bytes in one pipe before writes block.
const WINDOW_BYTES: usize = 64 << 10;

/// The index of a machine in the simulation.
pub(crate) type MachineId = usize;

/// The simulated network. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Net {
    state: Arc<Mutex<State>>,
}

struct State {
    now: Nanos,
    rng: Rng,
    names: BTreeMap<String, MachineId>,
    machines: BTreeMap<MachineId, Port>,
    links: BTreeMap<(MachineId, MachineId), Link>,
    pipes: BTreeMap<PipeId, Pipe>,
    next_pipe: PipeId,
    next_generation: u64,
    /// The segments in flight, ordered by arrival time.
    in_flight: BTreeMap<(Nanos, u64), (MachineId, MachineId, Segment)>,
    sequence: u64,
    /// The machines that have had network activity since `take_activity` was last called for them.
    activity: BTreeSet<MachineId>,
    /// The number of bytes delivered so far, which is included in the trace.
    delivered: u64,
    /// The number of refused connections by pair of machines and by the second in which the attempt
    /// started. Arrival times would mislead, because a healed link delivers its backlog at once.
    refused: BTreeMap<(MachineId, MachineId, Nanos), u64>,
    /// The sender, the receiver and the delay of each packet that a healthy link has lost.
    retransmissions: Vec<(MachineId, MachineId, Range<Nanos>)>,
}

/// The network state of one machine.
#[derive(Default)]
struct Port {
    /// A counter that identifies the current process. Connections that belong to earlier processes
    /// are dead.
    generation: u64,
    is_up: bool,
    /// Whether the machine is unreachable, so that connections are neither accepted nor refused.
    is_unreachable: bool,
    listeners: BTreeMap<u16, Backlog>,
}

#[derive(Default)]
struct Backlog {
    waiting: VecDeque<(Stream, String)>,
    waker: Option<Waker>,
}

/// The state of one direction between two machines.
#[derive(Debug, Default)]
struct Link {
    /// Whether the link holds back all segments.
    is_blocked: bool,
    /// The extra latency of each segment.
    slow: Duration,
    /// The segments that the link has held back, oldest first. Each is stored with the time at
    /// which it should have arrived.
    held: VecDeque<(Nanos, Segment)>,
    path: Path,
}

/// Identifies a pipe. The pipe from the connecting side to the listener has an odd ID.
type PipeId = u64;

/// One direction of a connection.
struct Pipe {
    from: MachineId,
    to: MachineId,
    /// The pipe for the opposite direction.
    back: PipeId,
    inbox: VecDeque<u8>,
    in_flight: usize,
    /// The arrival time of the last segment sent. Later segments must not arrive earlier.
    last_arrival: Nanos,
    end: Option<End>,
    /// Whether the reader has closed its end. Any further data causes a connection reset.
    is_unread: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The writer closed the pipe normally.
    Closed,
    /// The connection was reset.
    Reset,
}

#[derive(Debug)]
enum Segment {
    Bytes(PipeId, Vec<u8>),
    End(PipeId, End),
    /// A connection request. Both pipes already exist. `to_server` is the pipe that carries data
    /// from the connecting side to the listener.
    Connect {
        port: u16,
        to_server: PipeId,
        started: Nanos,
        caller: Arc<PendingConnect>,
    },
    /// The response to a connection request.
    ConnectResult {
        caller: Arc<PendingConnect>,
        is_accepted: bool,
    },
}

/// A connection attempt that is waiting for its response.
#[derive(Debug, Default)]
struct PendingConnect {
    result: Mutex<(Option<bool>, Option<Waker>)>,
}

impl Net {
    pub(crate) fn new(rng: Rng) -> Self {
        let state = State {
            now: 0,
            rng,
            names: BTreeMap::new(),
            machines: BTreeMap::new(),
            links: BTreeMap::new(),
            pipes: BTreeMap::new(),
            next_pipe: 1,
            next_generation: 1,
            in_flight: BTreeMap::new(),
            sequence: 0,
            activity: BTreeSet::new(),
            delivered: 0,
            refused: BTreeMap::new(),
            retransmissions: Vec::new(),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Registers a machine under a host name.
    pub(crate) fn name(&self, machine: MachineId, name: &str) {
        let mut state = self.state.lock();
        state.names.insert(name.to_owned(), machine);
        state.machines.insert(machine, Port::default());
    }

    /// Registers a new process on the machine and returns its socket interface.
    pub(crate) fn boot(&self, machine: MachineId) -> Sockets {
        let mut state = self.state.lock();
        let generation = state.next_generation;
        state.next_generation += 1;
        let port = state.machines.entry(machine).or_default();
        *port = Port { generation, is_up: true, is_unreachable: false, listeners: BTreeMap::new() };
        Sockets { net: self.clone(), machine, generation }
    }

    /// Removes the machine's process and resets its connections. If `is_unreachable` is set, the
    /// machine becomes unreachable and peers receive no resets.
    pub(crate) fn halt(&self, machine: MachineId, is_unreachable: bool) {
        let mut wake = Vec::new();
        let mut state = self.state.lock();
        let port = state.machines.entry(machine).or_default();
        port.is_up = false;
        port.is_unreachable = is_unreachable;
        let listeners = std::mem::take(&mut port.listeners);
        let outgoing: Vec<PipeId> = state
            .pipes
            .iter()
            .filter(|(_, pipe)| pipe.from == machine)
            .map(|(&id, _)| id)
            .collect();
        for id in outgoing {
            let Some(pipe) = state.pipes.get_mut(&id) else { continue };
            let back = pipe.back;
            if let Some(back) = state.pipes.get_mut(&back) {
                back.is_unread = true;
            }
            if !is_unreachable {
                state.end(id, End::Reset, &mut wake);
            }
        }
        drop(state);
        // Dropping the backlog's streams locks the network state, so unlock it first.
        drop(listeners);
        wake.into_iter().for_each(Waker::wake);
    }

    /// Advances the network to `now` and delivers all segments that are due.
    pub(crate) fn advance(&self, now: Nanos) {
        let mut wake = Vec::new();
        {
            let mut state = self.state.lock();
            state.now = now;
            while let Some(entry) = state.in_flight.first_entry()
                && entry.key().0 <= now
            {
                let (from, to, segment) = entry.remove();
                if state.links.get(&(from, to)).is_some_and(|link| link.is_blocked) {
                    state.links.entry((from, to)).or_default().held.push_back((now, segment));
                } else {
                    state.deliver((from, to), segment, &mut wake, self);
                }
            }
        }
        wake.into_iter().for_each(Waker::wake);
    }

    /// Returns whether the machine has had network activity since the previous call.
    pub(crate) fn take_activity(&self, machine: MachineId) -> bool {
        self.state.lock().activity.remove(&machine)
    }

    /// Sets whether a link is blocked, and its extra latency. When a link is unblocked, each
    /// connection with held-back segments is randomly either reset or resumed. If it is resumed,
    /// those segments arrive before any later ones.
    pub(crate) fn set_link(
        &self,
        from: MachineId,
        to: MachineId,
        is_blocked: bool,
        slow: Duration,
    ) {
        let mut wake = Vec::new();
        let mut state = self.state.lock();
        let link = state.links.entry((from, to)).or_default();
        link.slow = slow;
        link.is_blocked = is_blocked;
        let held = if is_blocked { VecDeque::new() } else { std::mem::take(&mut link.held) };
        let mut dead = BTreeMap::new();
        for (_, segment) in held {
            if let Segment::Bytes(pipe, _) | Segment::End(pipe, _) = segment {
                let rng = &mut state.rng;
                if *dead.entry(pipe).or_insert_with(|| rng.one_in(2)) {
                    state.kill(pipe, &mut wake);
                    continue;
                }
            }
            // Deliver immediately. With a new latency, segments in flight could overtake this one.
            let now = state.now;
            state.put(now, from, to, segment);
        }
        drop(state);
        wake.into_iter().for_each(Waker::wake);
    }

    /// Delivers the oldest segment that a link has held back, provided that it should have arrived
    /// no later than `due_by`. The link stays blocked and no connection is reset. Returns false if
    /// there is no such segment.
    pub(crate) fn deliver_held(&self, from: MachineId, to: MachineId, due_by: Nanos) -> bool {
        let mut wake = Vec::new();
        let mut state = self.state.lock();
        let held = &mut state.links.entry((from, to)).or_default().held;
        let Some((_, segment)) = held.pop_front_if(|(due, _)| *due <= due_by) else { return false };
        state.deliver((from, to), segment, &mut wake, self);
        drop(state);
        wake.into_iter().for_each(Waker::wake);
        true
    }

    /// Resets all connections between two machines, and notifies both sides.
    pub(crate) fn reset(&self, one: MachineId, other: MachineId) {
        let mut wake = Vec::new();
        let mut state = self.state.lock();
        let between: Vec<PipeId> = state
            .pipes
            .iter()
            .filter(|(_, pipe)| (pipe.from, pipe.to) == (one, other))
            .map(|(&id, _)| id)
            .collect();
        for id in between {
            state.kill(id, &mut wake);
        }
        drop(state);
        wake.into_iter().for_each(Waker::wake);
    }

    /// Returns the machine at the other end of the most recent connection that `machine` still has
    /// open.
    pub(crate) fn reached_by(&self, machine: MachineId) -> Option<MachineId> {
        let state = self.state.lock();
        let mut open = state.pipes.values().rev().filter(|pipe| pipe.end.is_none());
        open.find(|pipe| pipe.from == machine).map(|pipe| pipe.to)
    }

    /// Unblocks all links and removes their extra latency and impairments.
    pub(crate) fn heal(&self) {
        let links: Vec<_> = self.state.lock().links.keys().copied().collect();
        for (from, to) in links {
            self.set_link(from, to, false, Duration::ZERO);
            self.impair(from, to, None);
        }
    }

    /// Returns when packets between the machines in `among` awaited retransmission, in order.
    pub(crate) fn retransmissions(&self, among: &BTreeSet<MachineId>) -> Vec<Range<Nanos>> {
        let state = self.state.lock();
        let all = state.retransmissions.iter();
        let within = all.filter(|(from, to, _)| among.contains(from) && among.contains(to));
        within.map(|(_, _, period)| period.clone()).collect()
    }

    /// Finds a pair of machines in `among` between which more than `times_max` refused connections
    /// were attempted in one second. Returns the pair and their number.
    pub(crate) fn most_refused(
        &self,
        among: &BTreeSet<MachineId>,
        times_max: u64,
    ) -> Option<(MachineId, MachineId, u64)> {
        let state = self.state.lock();
        let mut pairs = state.refused.iter().map(|(&(from, to, _), &times)| (from, to, times));
        pairs.find(|(from, to, times)| {
            *times > times_max && among.contains(from) && among.contains(to)
        })
    }

    /// Returns the total number of bytes delivered.
    pub(crate) fn delivered(&self) -> u64 {
        self.state.lock().delivered
    }
}

impl State {
    /// Sends a segment with a random latency, preserving the order within `pipe`.
    fn send(&mut self, from: MachineId, to: MachineId, segment: Segment, pipe: PipeId) {
        let Link { slow, path, .. } = self.links.entry((from, to)).or_default();
        let Some((segment, delay)) = path.transmit(pipe, segment, self.now, &mut self.rng) else {
            return;
        };
        let usual = if from == to { 0 } else { MILLI / 2 + self.rng.below(2 * MILLI) };
        // Occasionally simulate a lost packet that is retransmitted after 200 ms.
        let lost = if from != to && self.rng.one_in(500) { 200 * MILLI } else { 0 };
        if lost > 0 {
            self.retransmissions.push((from, to, self.now..self.now + lost));
        }
        let extra = self.rng.below(slow.as_nanos() as u64 + 1) + slow.as_nanos() as u64 / 2;
        let mut arrival = self.now + usual + lost + extra + delay;
        if let Some(pipe) = self.pipes.get_mut(&pipe) {
            arrival = arrival.max(pipe.last_arrival);
            pipe.last_arrival = arrival;
        }
        self.put(arrival, from, to, segment);
    }

    /// Schedules a segment to be delivered at the time `arrival`, after any other segments with the
    /// same arrival time.
    fn put(&mut self, arrival: Nanos, from: MachineId, to: MachineId, segment: Segment) {
        self.sequence += 1;
        self.in_flight.insert((arrival, self.sequence), (from, to, segment));
    }

    /// Immediately resets the connection that pipe `id` belongs to, and wakes both sides.
    fn kill(&mut self, id: PipeId, wake: &mut Vec<Waker>) {
        let Some(back) = self.pipes.get(&id).map(|pipe| pipe.back) else { return };
        for id in [id, back] {
            let Some(pipe) = self.pipes.get_mut(&id) else { continue };
            pipe.end = Some(End::Reset);
            wake.extend(pipe.reader.take());
            wake.extend(pipe.writer.take());
            self.activity.insert(pipe.to);
        }
    }

    /// Closes or resets a pipe from the writer's side. The reader sees the change only when the
    /// corresponding segment arrives.
    fn end(&mut self, id: PipeId, end: End, wake: &mut Vec<Waker>) {
        let Some(pipe) = self.pipes.get_mut(&id) else { return };
        wake.extend(pipe.writer.take());
        let (from, to) = (pipe.from, pipe.to);
        self.send(from, to, Segment::End(id, end), id);
    }

    fn deliver(
        &mut self,
        (from, to): (MachineId, MachineId),
        segment: Segment,
        wake: &mut Vec<Waker>,
        net: &Net,
    ) {
        if self.machines.get(&to).is_some_and(|machine| machine.is_unreachable) {
            return;
        }
        self.activity.insert(to);
        match segment {
            Segment::Bytes(id, bytes) => {
                let Some(pipe) = self.pipes.get_mut(&id) else { return };
                pipe.in_flight = pipe.in_flight.saturating_sub(bytes.len());
                if pipe.is_unread {
                    let back = pipe.back;
                    return self.end(back, End::Reset, wake);
                }
                if pipe.end.is_none() {
                    self.delivered += bytes.len() as u64;
                    pipe.inbox.extend(bytes);
                    wake.extend(pipe.reader.take());
                }
            }
            Segment::End(id, end) => {
                let Some(pipe) = self.pipes.get_mut(&id) else { return };
                pipe.end = Some(pipe.end.unwrap_or(end));
                wake.extend(pipe.reader.take());
                if end == End::Reset {
                    let back = pipe.back;
                    if let Some(back) = self.pipes.get_mut(&back) {
                        back.end = Some(End::Reset);
                        wake.extend(back.writer.take());
                    }
                }
            }
            Segment::Connect { port, to_server, started, caller } => {
                let machine = self.machines.entry(to).or_default();
                let back = self.pipes.get(&to_server).map_or(0, |pipe| pipe.back);
                let generation = machine.generation;
                let backlog = machine.listeners.get_mut(&port).filter(|_| machine.is_up);
                let is_accepted = backlog.is_some();
                if !is_accepted {
                    *self.refused.entry((from, to, started / (1_000 * MILLI))).or_default() += 1;
                }
                if let Some(backlog) = backlog {
                    let net = net.clone();
                    let stream =
                        Stream { net, machine: to, generation, read: to_server, write: back };
                    backlog.waiting.push_back((stream, format!("machine {from}")));
                    wake.extend(backlog.waker.take());
                }
                self.send(to, from, Segment::ConnectResult { caller, is_accepted }, back);
            }
            Segment::ConnectResult { caller, is_accepted } => {
                let mut result = caller.result.lock();
                result.0 = Some(is_accepted);
                wake.extend(result.1.take());
            }
        }
    }

    /// Removes a connection's pipes once both readers have closed.
    fn forget(&mut self, id: PipeId) {
        let Some(pipe) = self.pipes.get(&id) else { return };
        let back = pipe.back;
        let is_over = |pipe: Option<&Pipe>| pipe.is_none_or(|pipe| pipe.is_unread);
        if is_over(self.pipes.get(&id)) && is_over(self.pipes.get(&back)) {
            self.pipes.remove(&id);
            self.pipes.remove(&back);
        }
    }
}

/// The sockets of one process.
#[derive(Clone)]
pub(crate) struct Sockets {
    net: Net,
    machine: MachineId,
    generation: u64,
}

impl std::fmt::Debug for Sockets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Sockets of machine {}", self.machine)
    }
}

impl Sockets {
    /// Connects to `host` at `port`.
    pub(crate) async fn connect(&self, host: &str, port: u16) -> io::Result<Stream> {
        let caller = Arc::new(PendingConnect::default());
        let stream = {
            let mut state = self.net.state.lock();
            let Some(&to) = state.names.get(host) else {
                return Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    format!("unknown host {host}"),
                ));
            };
            let (to_server, back) = (state.next_pipe, state.next_pipe + 1);
            state.next_pipe += 2;
            let from = self.machine;
            state.pipes.insert(to_server, Pipe::new(from, to, back));
            state.pipes.insert(back, Pipe::new(to, from, to_server));
            let segment = Segment::Connect {
                port,
                to_server,
                started: state.now,
                caller: Arc::clone(&caller),
            };
            state.send(from, to, segment, to_server);
            let net = self.net.clone();
            Stream { net, machine: from, generation: self.generation, read: back, write: to_server }
        };
        let completed = std::future::poll_fn(|cx| {
            let mut result = caller.result.lock();
            match result.0 {
                Some(is_accepted) => Poll::Ready(is_accepted),
                None => {
                    result.1 = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        });
        if completed.await { Ok(stream) } else { Err(io::ErrorKind::ConnectionRefused.into()) }
    }

    /// Listens on a port of this machine.
    pub(crate) fn bind(&self, port: u16) -> io::Result<Accept> {
        let mut state = self.net.state.lock();
        let machine = state.machines.entry(self.machine).or_default();
        if machine.generation != self.generation || machine.listeners.contains_key(&port) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        machine.listeners.insert(port, Backlog::default());
        Ok(Accept { sockets: self.clone(), port })
    }
}

/// A listening socket.
pub(crate) struct Accept {
    sockets: Sockets,
    port: u16,
}

impl Accept {
    /// Accepts the next connection and returns it with its remote address.
    pub(crate) async fn next(&mut self) -> io::Result<(Stream, String)> {
        std::future::poll_fn(|cx| {
            let mut state = self.sockets.net.state.lock();
            let machine = state.machines.entry(self.sockets.machine).or_default();
            let Some(backlog) = machine.listeners.get_mut(&self.port) else {
                return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
            };
            if let Some(accepted) = backlog.waiting.pop_front() {
                return Poll::Ready(Ok(accepted));
            }
            backlog.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }
}

impl Drop for Accept {
    fn drop(&mut self) {
        let backlog = {
            let mut state = self.sockets.net.state.lock();
            let generation = self.sockets.generation;
            let machine = state.machines.entry(self.sockets.machine).or_default();
            if machine.generation == generation {
                machine.listeners.remove(&self.port)
            } else {
                None
            }
        };
        // Dropping the backlog's streams locks the network state, so unlock it first.
        drop(backlog);
    }
}

/// One end of a connection.
pub(crate) struct Stream {
    net: Net,
    machine: MachineId,
    generation: u64,
    read: PipeId,
    write: PipeId,
}

impl Pipe {
    fn new(from: MachineId, to: MachineId, back: PipeId) -> Self {
        Self {
            from,
            to,
            back,
            inbox: VecDeque::new(),
            in_flight: 0,
            last_arrival: 0,
            end: None,
            is_unread: false,
            reader: None,
            writer: None,
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.net.state.lock();
        let Some(pipe) = state.pipes.get_mut(&self.read) else { return Poll::Ready(Ok(())) };
        if pipe.end == Some(End::Reset) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if pipe.inbox.is_empty() {
            if pipe.end.is_some() {
                return Poll::Ready(Ok(()));
            }
            pipe.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = pipe.inbox.len().min(buffer.remaining());
        let (front, back) = pipe.inbox.as_slices();
        let from_front = front.len().min(count);
        buffer.put_slice(&front[..from_front]);
        buffer.put_slice(&back[..count - from_front]);
        pipe.inbox.drain(..count);
        let (writer, from) = (pipe.writer.take(), pipe.from);
        if writer.is_some() {
            state.activity.insert(from);
        }
        drop(state);
        writer.into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.net.state.lock();
        let Some(pipe) = state.pipes.get_mut(&self.write) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        if pipe.end.is_some() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let available = WINDOW_BYTES.saturating_sub(pipe.in_flight + pipe.inbox.len());
        if available == 0 {
            pipe.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = available.min(bytes.len());
        pipe.in_flight += count;
        let (from, to) = (pipe.from, pipe.to);
        let segment = Segment::Bytes(self.write, bytes[..count].to_vec());
        state.send(from, to, segment, self.write);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut wake = Vec::new();
        let mut state = self.net.state.lock();
        state.end(self.write, End::Closed, &mut wake);
        drop(state);
        wake.into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    /// Closes the connection, unless the process was killed and `halt` has already handled it.
    fn drop(&mut self) {
        let mut wake = Vec::new();
        let mut state = self.net.state.lock();
        let is_alive = state
            .machines
            .get(&self.machine)
            .is_some_and(|machine| machine.is_up && machine.generation == self.generation);
        if let Some(pipe) = state.pipes.get_mut(&self.read) {
            pipe.is_unread = true;
            pipe.inbox.clear();
        }
        if is_alive {
            state.end(self.write, End::Closed, &mut wake);
        }
        state.forget(self.read);
        drop(state);
        wake.into_iter().for_each(Waker::wake);
    }
}

/// The Raft peer transport over a process's simulated sockets.
pub(crate) struct Peers(pub(crate) Sockets);

impl Transport for Peers {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>> {
        Box::pin(async move {
            let (host, port) = split(address)?;
            let stream = self.0.connect(host, port).await?;
            Ok(Box::new(stream) as Box<dyn PeerStream>)
        })
    }

    fn listen<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<Box<dyn TransportListener>>> {
        Box::pin(async move {
            let (_, port) = split(address)?;
            let accept = self.0.bind(port)?;
            let address = address.to_owned();
            Ok(Box::new(PeerListener { accept, address }) as Box<dyn TransportListener>)
        })
    }
}

fn split(address: &str) -> io::Result<(&str, u16)> {
    let parts = address.split_once(':');
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    parts.ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

struct PeerListener {
    accept: Accept,
    address: String,
}

impl TransportListener for PeerListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(Box<dyn PeerStream>, String)>> {
        Box::pin(async move {
            let (stream, from) = self.accept.next().await?;
            Ok((Box::new(stream) as Box<dyn PeerStream>, from))
        })
    }

    fn local_address(&self) -> String {
        self.address.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT: MachineId = 1;
    const SERVER: MachineId = 2;

    /// Under any link faults, the received bytes are a prefix of the sent bytes. All bytes arrive
    /// unless the connection is reset.
    #[test]
    fn stream_preserves_byte_order_under_link_faults() {
        let (mut whole, mut broken) = (0, 0);
        for seed in 0..500 {
            let mut rng = Rng::new(seed);
            let net = Net::new(rng.fork());
            let (mut client, mut server) = connected(&net);
            let (mut written, mut read) = (Vec::new(), Vec::new());
            let mut is_dead = false;
            for step in 1..=200_u64 {
                match rng.below(32) {
                    0 => net.set_link(CLIENT, SERVER, true, Duration::ZERO),
                    1 => net.set_link(CLIENT, SERVER, false, Duration::from_millis(5)),
                    2 | 3 => net.set_link(CLIENT, SERVER, false, Duration::ZERO),
                    _ => {
                        let bytes = [written.len() as u8, step as u8, 7];
                        let wrote = now(Pin::new(&mut client).poll_write(&mut cx(), &bytes));
                        written.extend(&bytes[..wrote.and_then(Result::ok).unwrap_or(0)]);
                    }
                }
                net.advance(SECOND + step * MILLI / 2);
                is_dead |= !read_all(&mut server, &mut read);
            }
            net.heal();
            net.advance(SECOND * 10);
            is_dead |= !read_all(&mut server, &mut read);
            assert!(written.starts_with(&read), "seed {seed}: {read:?} of {written:?}");
            assert!(is_dead || read == written, "seed {seed}: {read:?} of {written:?}");
            *if is_dead { &mut broken } else { &mut whole } += 1;
        }
        assert!(whole > 50 && broken > 50, "{whole} intact, {broken} reset");
    }

    #[test]
    fn delayed_network_segments_are_delivered_in_order_up_to_a_cutoff_time() {
        let net = Net::new(Rng::new(1));
        let (mut client, mut server) = connected(&net);
        net.set_link(CLIENT, SERVER, true, Duration::ZERO);
        for byte in 1..=3_u8 {
            assert!(Pin::new(&mut client).poll_write(&mut cx(), &[byte]).is_ready());
            net.advance((1 + u64::from(byte)) * SECOND);
        }
        let mut read = Vec::new();
        for expected in [&[1][..], &[1, 2]] {
            assert!(net.deliver_held(CLIENT, SERVER, 3 * SECOND));
            assert!(read_all(&mut server, &mut read));
            assert_eq!(read, expected);
        }
        assert!(!net.deliver_held(CLIENT, SERVER, 3 * SECOND));
    }

    #[test]
    fn connection_reset_reaches_both_sides() {
        let net = Net::new(Rng::new(1));
        let (mut client, mut server) = connected(&net);
        assert!(read_all(&mut client, &mut Vec::new()) && read_all(&mut server, &mut Vec::new()));
        while net.take_activity(CLIENT) || net.take_activity(SERVER) {}
        net.reset(CLIENT, SERVER);
        assert!(net.take_activity(CLIENT) && net.take_activity(SERVER));
        assert!(!read_all(&mut client, &mut Vec::new()));
        assert!(!read_all(&mut server, &mut Vec::new()));
    }

    #[test]
    fn refused_connections_count_in_the_second_in_which_they_were_attempted() {
        for (interval, expected) in [(MILLI, 50), (SECOND / 5, 5)] {
            let net = Net::new(Rng::new(1));
            net.name(SERVER, "server");
            let (client, _server) = (net.boot(CLIENT), net.boot(SERVER));
            net.set_link(CLIENT, SERVER, true, Duration::ZERO);
            let mut attempts: Vec<_> =
                (0..50).map(|_| Box::pin(client.connect("server", 1))).collect();
            for (number, attempt) in (0..).zip(&mut attempts) {
                net.advance(number * interval);
                assert!(attempt.as_mut().poll(&mut cx()).is_pending());
            }
            net.advance(20 * SECOND);
            while net.deliver_held(CLIENT, SERVER, 20 * SECOND) {}
            let among = BTreeSet::from([CLIENT, SERVER]);
            assert_eq!(net.most_refused(&among, expected - 1), Some((CLIENT, SERVER, expected)));
            assert_eq!(net.most_refused(&among, expected), None);
        }
    }

    const SECOND: Nanos = 1_000 * MILLI;

    fn connected(net: &Net) -> (Stream, Stream) {
        net.name(CLIENT, "client");
        net.name(SERVER, "server");
        let (client, server) = (net.boot(CLIENT), net.boot(SERVER));
        let mut accept = server.bind(1).unwrap();
        let mut connecting = std::pin::pin!(client.connect("server", 1));
        assert!(connecting.as_mut().poll(&mut cx()).is_pending());
        net.advance(SECOND / 2);
        let accepted = now(std::pin::pin!(accept.next()).poll(&mut cx()));
        net.advance(SECOND);
        let connected = now(connecting.as_mut().poll(&mut cx()));
        (connected.unwrap().unwrap(), accepted.unwrap().unwrap().0)
    }

    /// Reads all available bytes. Returns false if the connection was reset.
    fn read_all(stream: &mut Stream, into: &mut Vec<u8>) -> bool {
        loop {
            let mut bytes = [0; 64];
            let mut buffer = ReadBuf::new(&mut bytes);
            match Pin::new(&mut *stream).poll_read(&mut cx(), &mut buffer) {
                Poll::Ready(Ok(())) => into.extend(buffer.filled()),
                Poll::Ready(Err(_)) => return false,
                Poll::Pending => return true,
            }
        }
    }

    fn cx() -> Context<'static> {
        Context::from_waker(Waker::noop())
    }

    fn now<T>(poll: Poll<T>) -> Option<T> {
        match poll {
            Poll::Ready(value) => Some(value),
            Poll::Pending => None,
        }
    }
}
