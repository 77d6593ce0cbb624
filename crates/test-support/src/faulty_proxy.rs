//! A TCP proxy that delays, loses and holds back traffic. It does not decrypt TLS.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// How long the server has to process a late request before it sees what the client sent next.
const LATE_GAP: Duration = Duration::from_millis(100);

/// A proxy for one server. It closes its connections on drop.
pub struct FaultyProxy {
    /// The loopback port on which the proxy listens.
    pub port: u16,
    shared: Arc<Shared>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    target: String,
    faults: watch::Sender<Faults>,
    connections: AtomicU64,
    bytes: AtomicU64,
}

/// Connections are numbered. Most faults apply to the connections below a number, so that a client
/// can recover by reconnecting.
#[derive(Clone, Copy, Default)]
struct Faults {
    reply_delay: Duration,
    stalled: u64,
    muted: u64,
    reset: u64,
    is_frozen: bool,
    drops_traffic: bool,
}

impl FaultyProxy {
    /// Starts a proxy for a port on 127.0.0.1, on the current runtime.
    pub async fn start(to: u16) -> Self {
        Self::start_at("127.0.0.1:0", format!("127.0.0.1:{to}")).await
    }

    /// Like [`Self::start`], with a `HOST:PORT` address for each side.
    pub async fn start_at(listen: &str, target: String) -> Self {
        let listener = TcpListener::bind(listen).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let shared = Arc::new(Shared { target, ..Shared::default() });
        let (mut task, state) = (JoinSet::new(), Arc::clone(&shared));
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(Arc::clone(&state), client));
            }
        });
        Self { port, shared, _task: task }
    }

    /// Forwards a connection that the caller has accepted, until the connection closes.
    pub async fn forward(&self, client: TcpStream) {
        forward(Arc::clone(&self.shared), client).await;
    }

    /// Pauses or resumes all traffic, on existing and new connections. No data is lost.
    pub fn freeze(&self, is_frozen: bool) {
        self.shared.faults.send_modify(|faults| faults.is_frozen = is_frozen);
    }

    /// Discards all further traffic, on existing and new connections, without closing them.
    pub fn drop_traffic(&self) {
        self.shared.faults.send_modify(|faults| faults.drops_traffic = true);
    }

    /// Delays all replies, on existing and new connections.
    pub fn delay_replies(&self, delay: Duration) {
        self.shared.faults.send_modify(|faults| faults.reply_delay = delay);
    }

    /// Holds back the requests on existing connections until [`Self::deliver_requests`].
    pub fn stall_requests(&self) {
        self.shared.faults.send_modify(|faults| faults.stalled = self.connections());
    }

    /// Delivers the stalled requests, even if their clients have disconnected.
    pub fn deliver_requests(&self) {
        self.shared.faults.send_modify(|faults| faults.stalled = 0);
    }

    /// Discards all further replies on existing connections.
    pub fn lose_replies(&self) {
        self.shared.faults.send_modify(|faults| faults.muted = self.connections());
    }

    /// Closes the existing connections.
    pub fn reset(&self) {
        self.shared.faults.send_modify(|faults| faults.reset = self.connections());
    }

    /// Returns the number of connections accepted so far.
    pub fn connections(&self) -> u64 {
        self.shared.connections.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes received so far, in both directions.
    pub fn bytes(&self) -> u64 {
        self.shared.bytes.load(Ordering::Relaxed)
    }
}

type Chunks = mpsc::UnboundedReceiver<(Instant, Vec<u8>)>;

async fn forward(shared: Arc<Shared>, client: TcpStream) {
    let number = shared.connections.fetch_add(1, Ordering::Relaxed);
    wait_until_thawed(&shared).await;
    let Ok(server) = TcpStream::connect(&shared.target).await else { return };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let ((from_client, to_client), (from_server, to_server)) =
        (client.into_split(), server.into_split());
    let ((requested, requests), (replied, replies)) =
        (mpsc::unbounded_channel(), mpsc::unbounded_channel());
    let both_ways = async {
        tokio::join!(
            read(&shared, from_client, requested),
            read(&shared, from_server, replied),
            write_requests(&shared, number, requests, to_server),
            write_replies(&shared, number, replies, to_client),
        )
    };
    let mut faults = shared.faults.subscribe();
    tokio::select! {
        _ = both_ways => {}
        _ = faults.wait_for(|faults| number < faults.reset) => {}
    }
}

async fn wait_until_thawed(shared: &Shared) {
    let _ = shared.faults.subscribe().wait_for(|faults| !faults.is_frozen).await;
}

async fn read(
    shared: &Shared,
    mut from: OwnedReadHalf,
    chunks: mpsc::UnboundedSender<(Instant, Vec<u8>)>,
) {
    let mut bytes = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut bytes).await {
        shared.bytes.fetch_add(count as u64, Ordering::Relaxed);
        wait_until_thawed(shared).await;
        if !shared.faults.borrow().drops_traffic {
            let _ = chunks.send((Instant::now(), bytes[..count].to_vec()));
        }
    }
}

async fn write_requests(shared: &Shared, number: u64, mut chunks: Chunks, mut to: OwnedWriteHalf) {
    let mut faults = shared.faults.subscribe();
    while let Some((received, bytes)) = chunks.recv().await {
        let _ = faults.wait_for(|faults| number >= faults.stalled).await;
        if to.write_all(&bytes).await.is_err() {
            return;
        }
        if received.elapsed() > 10 * LATE_GAP {
            sleep(LATE_GAP).await;
        }
    }
    // The server must not learn that the client has given up a stalled connection.
    let _ = faults.wait_for(|faults| number >= faults.stalled).await;
}

async fn write_replies(shared: &Shared, number: u64, mut chunks: Chunks, mut to: OwnedWriteHalf) {
    while let Some((received, bytes)) = chunks.recv().await {
        let Faults { reply_delay, muted, .. } = *shared.faults.borrow();
        if !reply_delay.is_zero() {
            sleep_until(received + reply_delay).await;
        }
        if number >= muted && to.write_all(&bytes).await.is_err() {
            return;
        }
    }
}
