//! TCP proxies that inject network faults, separately for each pair of endpoints and each
//! direction.
//!
//! A [`Flow`] controls the bytes that one endpoint sends to another, regardless of which side
//! connected. This allows one-way partitions. A [`Link`] controls the connections that one endpoint
//! opens to another.
//!
//! All peers reach a cluster member at the same address, so its proxy identifies the connecting
//! peer from the handshake.

use std::collections::HashMap;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_sim::Rng;
use lockkeeper_sim::lasting_fault::{PACKET_BYTES_MAX, retransmission_delay};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The tokio runtime for the proxies between servers in the current test run. On the main runtime,
/// Raft heartbeats would be delayed by the test's clients and their proxies.
pub(crate) static PEER_RUNTIME: Mutex<Option<tokio::runtime::Handle>> = Mutex::new(None);

/// A network endpoint: a server ID, or a worker number starting at [`WORKERS`].
pub(crate) type Endpoint = u32;

/// The endpoint number of the first worker.
pub(crate) const WORKERS: Endpoint = 1_000;

/// The endpoint number of the first worker that uses the ZooKeeper protocol.
pub(crate) const ZOOKEEPER_WORKERS: Endpoint = 1_500;

/// How a proxy treats the bytes that one endpoint sends to another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Flow {
    Pass,
    /// Silently holds the bytes back and delivers them when the fault heals, like TCP
    /// retransmission.
    Hold,
    /// Silently drops the bytes. Affected connections are reset when the fault heals, because their
    /// streams have gaps.
    Swallow,
    /// Delays all bytes by this duration.
    Delay(Duration),
    /// Limits the bandwidth to this many bytes per second.
    Limit(u32),
    /// Delays the bytes as TCP retransmissions would with 30% packet loss.
    Lossy,
    /// Like [`Self::Hold`], but affects a connection only from its first large read onwards.
    MtuBlackHole,
}

/// How a proxy treats the connections that one endpoint opens to another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Link {
    Open,
    /// Resets existing and new connections.
    Cut,
    /// Delivers requests but drops responses.
    NoReplies,
    /// Like [`Self::NoReplies`], but an HTTP client can still open a handle, and then use it.
    OnlyHandles,
    /// Holds back requests, like a firewall in front of the listening port.
    Filtered,
}

/// The size of a proxy's read buffer in bytes.
const CHUNK: usize = 16 << 10;

/// The maximum number of chunks in flight in each direction. This limit models network buffers.
const CHUNKS_IN_FLIGHT: usize = 64;

/// The size of each write when the bandwidth is limited.
const LIMITED_CHUNK: usize = 512;

/// The fault settings of all proxies.
#[derive(Default)]
pub(crate) struct Net {
    flows: Mutex<HashMap<(Endpoint, Endpoint), watch::Sender<Flow>>>,
    links: Mutex<HashMap<(Endpoint, Endpoint), watch::Sender<Link>>>,
    /// The base one-way latency between endpoints, which applies in addition to any fault.
    latencies: Mutex<HashMap<(Endpoint, Endpoint), Duration>>,
}

impl Net {
    /// Sets how the bytes from `from` to `to` are treated.
    pub(crate) fn set_flow(&self, from: Endpoint, to: Endpoint, flow: Flow) {
        let mut flows = self.flows.lock();
        let sender = flows.entry((from, to)).or_insert_with(|| watch::Sender::new(Flow::Pass));
        sender.send_replace(flow);
    }

    /// Sets how the connections that `from` opens to `to` are treated.
    pub(crate) fn set_link(&self, from: Endpoint, to: Endpoint, link: Link) {
        let mut links = self.links.lock();
        let sender = links.entry((from, to)).or_insert_with(|| watch::Sender::new(Link::Open));
        sender.send_replace(link);
    }

    /// Sets the base one-way latency for new connections. [`Self::heal`] does not reset it.
    pub(crate) fn set_latency(&self, from: Endpoint, to: Endpoint, latency: Duration) {
        self.latencies.lock().insert((from, to), latency);
    }

    /// Clears all network faults.
    pub(crate) fn heal(&self) {
        for flow in self.flows.lock().values() {
            flow.send_replace(Flow::Pass);
        }
        for link in self.links.lock().values() {
            link.send_replace(Link::Open);
        }
    }

    fn latency(&self, from: Endpoint, to: Endpoint) -> Duration {
        self.latencies.lock().get(&(from, to)).copied().unwrap_or_default()
    }

    fn flow(&self, from: Endpoint, to: Endpoint) -> watch::Receiver<Flow> {
        let mut flows = self.flows.lock();
        flows.entry((from, to)).or_insert_with(|| watch::Sender::new(Flow::Pass)).subscribe()
    }

    fn link(&self, from: Endpoint, to: Endpoint) -> watch::Receiver<Link> {
        let mut links = self.links.lock();
        links.entry((from, to)).or_insert_with(|| watch::Sender::new(Link::Open)).subscribe()
    }

    /// Starts a proxy for the connections from one client to one server.
    pub(crate) async fn client(
        self: &Arc<Self>,
        at: SocketAddr,
        from: Endpoint,
        to: Endpoint,
        target: SocketAddr,
    ) -> io::Result<()> {
        self.serve(TcpListener::bind(at).await?, Some(from), to, target);
        Ok(())
    }

    /// Starts a proxy for a server's incoming peer connections.
    pub(crate) async fn peers(
        self: &Arc<Self>,
        at: SocketAddr,
        to: Endpoint,
        target: SocketAddr,
    ) -> io::Result<()> {
        let listener = TcpListener::bind(at).await?.into_std()?;
        let runtime = PEER_RUNTIME.lock().clone().expect("main starts the peer runtime");
        let _entered = runtime.enter();
        self.serve(TcpListener::from_std(listener)?, None, to, target);
        Ok(())
    }

    fn serve(
        self: &Arc<Self>,
        listener: TcpListener,
        from: Option<Endpoint>,
        to: Endpoint,
        target: SocketAddr,
    ) {
        let net = Arc::clone(self);
        tokio::spawn(async move {
            loop {
                let Ok((near, _)) = listener.accept().await else {
                    sleep(Duration::from_millis(20)).await;
                    continue;
                };
                // Ignore errors, because both endpoints see the connection close.
                let net = Arc::clone(&net);
                tokio::spawn(async move { drop(net.carry(near, from, to, target).await) });
            }
        });
    }

    async fn carry(
        &self,
        mut near: TcpStream,
        from: Option<Endpoint>,
        to: Endpoint,
        target: SocketAddr,
    ) -> io::Result<()> {
        let (from, handshake) = match from {
            Some(from) => (from, Vec::new()),
            None => read_handshake(&mut near).await?,
        };
        let mut link = self.link(from, to);
        if *link.borrow() == Link::Cut {
            return near.set_zero_linger();
        }
        let Ok(far) = TcpStream::connect(target).await else { return near.set_zero_linger() };
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        let (near_reader, near_writer) = near.into_split();
        let (far_reader, far_writer) = far.into_split();
        let (latency, flow) = (self.latency(from, to), self.flow(from, to));
        let forth = Conditions { latency, flow, link: link.clone(), is_response: false };
        let (latency, flow) = (self.latency(to, from), self.flow(to, from));
        let back = Conditions { latency, flow, link: link.clone(), is_response: true };
        let mut forth =
            Pipe { reader: near_reader, writer: far_writer, conditions: forth, handshake };
        let mut back = Pipe {
            reader: far_reader,
            writer: near_writer,
            conditions: back,
            handshake: Vec::new(),
        };
        let is_whole = tokio::select! {
            // An error in either direction ends the whole connection.
            broken = async { tokio::try_join!(forth.carry(), back.carry()) } => broken.is_ok(),
            _ = link.wait_for(|link| *link == Link::Cut) => false,
        };
        if !is_whole {
            forth.writer.as_ref().set_zero_linger()?;
            back.writer.as_ref().set_zero_linger()?;
        }
        Ok(())
    }
}

/// Reads the start of the peer handshake to identify the connecting server. The handshake contains
/// `LKPEER`, the version, the first frame's length and checksum, the connection's purpose, and the
/// server ID. The ID is a varint, which takes one byte in these tests.
async fn read_handshake(near: &mut TcpStream) -> io::Result<(Endpoint, Vec<u8>)> {
    let mut handshake = vec![0; 18];
    timeout(Duration::from_secs(10), near.read_exact(&mut handshake)).await??;
    if !handshake.starts_with(b"LKPEER\0") || handshake[17] >= 0x80 {
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok((Endpoint::from(handshake[17]), handshake))
}

/// The network conditions for one direction of a connection.
struct Conditions {
    latency: Duration,
    flow: watch::Receiver<Flow>,
    link: watch::Receiver<Link>,
    /// Whether this direction leads to the side that opened the connection.
    is_response: bool,
}

impl Conditions {
    fn now(&mut self) -> Flow {
        let flow = *self.flow.borrow_and_update();
        match *self.link.borrow_and_update() {
            Link::NoReplies | Link::OnlyHandles if self.is_response => Flow::Swallow,
            Link::Filtered if !self.is_response => Flow::Hold,
            _ => flow,
        }
    }

    fn exempts(&self, chunk: &[u8]) -> bool {
        // Only a handle in the body has a quote. Every response has the start of one in a header.
        let handle = || format!("\"{}", lockkeeper_api::detached::HANDLE_PREFIX);
        *self.link.borrow() == Link::OnlyHandles
            && self.is_response
            && String::from_utf8_lossy(chunk).contains(&handle())
    }

    fn holds_back(&mut self, chunk: &[u8]) -> bool {
        let flow = self.now();
        flow == Flow::Hold || (flow == Flow::MtuBlackHole && chunk.len() > PACKET_BYTES_MAX)
    }

    async fn changed(&mut self) {
        tokio::select! {
            _ = self.flow.changed() => {}
            _ = self.link.changed() => {}
        }
    }
}

/// One direction of one connection.
struct Pipe {
    reader: OwnedReadHalf,
    writer: OwnedWriteHalf,
    conditions: Conditions,
    /// Handshake bytes that were already read and must be forwarded first.
    handshake: Vec<u8>,
}

impl Pipe {
    /// Forwards bytes until the sender closes the connection.
    ///
    /// # Errors
    ///
    /// Fails if the connection must be reset.
    async fn carry(&mut self) -> io::Result<()> {
        let Self { reader, writer, conditions, handshake } = self;
        let (to, chunks) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let latency = conditions.latency;
        let flow = conditions.flow.clone();
        let (mut rng, mut retransmission) = (Rng::new(crate::clock::now()), Instant::now());
        let first = std::mem::take(handshake);
        let read = async move {
            if !first.is_empty() && to.send((Instant::now(), first)).await.is_err() {
                return;
            }
            let mut buffer = vec![0; CHUNK];
            while let Ok(length @ 1..) = reader.read(&mut buffer).await {
                let now = Instant::now();
                let delay = match *flow.borrow() {
                    Flow::Delay(delay) => delay,
                    Flow::Lossy => {
                        // Bytes that queue behind a lost packet are sent with its retransmission.
                        if retransmission < now {
                            retransmission = now + retransmission_delay(&mut rng);
                        }
                        retransmission - now
                    }
                    _ => Duration::ZERO,
                };
                let chunk = buffer[..length].to_vec();
                if to.send((now + delay + latency, chunk)).await.is_err() {
                    return;
                }
            }
        };
        // When the reader finishes, it closes the channel, which ends the writer.
        tokio::select! {
            written = write(chunks, writer, conditions) => written,
            never = async {
                read.await;
                pending().await
            } => never,
        }
    }
}

async fn write(
    mut chunks: mpsc::Receiver<(Instant, Vec<u8>)>,
    writer: &mut OwnedWriteHalf,
    conditions: &mut Conditions,
) -> io::Result<()> {
    let gap = || io::Error::from(io::ErrorKind::ConnectionReset);
    let mut has_gap = false;
    loop {
        let (due, chunk) = loop {
            if has_gap && conditions.now() != Flow::Swallow {
                return Err(gap());
            }
            tokio::select! {
                chunk = chunks.recv() => match chunk {
                    Some(chunk) => break chunk,
                    None => return writer.shutdown().await,
                },
                () = conditions.changed(), if has_gap => {}
            }
        };
        sleep_until(due).await;
        while conditions.holds_back(&chunk) {
            conditions.changed().await;
        }
        match conditions.now() {
            Flow::Swallow if !has_gap && conditions.exempts(&chunk) => {
                writer.write_all(&chunk).await?
            }
            Flow::Swallow => {
                has_gap = true;
                continue;
            }
            _ if has_gap => return Err(gap()),
            Flow::Limit(rate) => write_slowly(writer, &chunk, rate).await?,
            Flow::Pass | Flow::Hold | Flow::Delay(_) | Flow::Lossy | Flow::MtuBlackHole => {
                writer.write_all(&chunk).await?
            }
        }
    }
}

async fn write_slowly(writer: &mut OwnedWriteHalf, bytes: &[u8], rate: u32) -> io::Result<()> {
    for part in bytes.chunks(LIMITED_CHUNK) {
        writer.write_all(part).await?;
        let length = u32::try_from(part.len()).unwrap_or(u32::MAX);
        sleep(Duration::from_secs(1) * length / rate).await;
    }
    Ok(())
}
