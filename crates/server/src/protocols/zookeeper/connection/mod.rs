//! The lifecycle of a ZooKeeper connection: first bytes, read loop, write loop and shutdown.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use lockkeeper_node::Sink;
use lockkeeper_wire::jute::{ConnectRequest, Frames};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::admin::four_letter;
use super::admin::four_letter::MASK_BYTES;
use super::requests::{Outcome, Requests, Write};
use super::{Client, Shared};
use crate::auth::identity::Identity;
use crate::config::zookeeper::four_letter::FourLetterCommand;
use crate::net::limits::{
    CLOSE_TIMEOUT, CONFIRMATION_WAIT_MIN, CONNECTION_BYTES_FREE, FRAME_TIMEOUT, QUEUE_FULL_PAUSE,
    QUEUE_FULL_TIMEOUT, SHORT_FRAME_BYTES_MAX, WRITE_TIMEOUT, ZOOKEEPER_HANDSHAKE_TIMEOUT,
};
use crate::net::socket::{linger, read_some};
use outbox::{Outbox, Session, WriteStep};

pub(crate) mod handshake;
pub(crate) mod outbox;
pub(crate) mod session_confirmation;
pub(crate) mod traffic;

/// Serves a ZooKeeper client connection until it closes.
pub(super) async fn serve<S>(shared: &Arc<Shared>, socket: S, client: Client, is_secure: bool)
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (mut reader, mut writer) = tokio::io::split(socket);
    let bytes_max = shared.settings.max_buffer;
    let mut frames = Frames::new(bytes_max.min(SHORT_FRAME_BYTES_MAX));
    let deadline = Instant::now() + ZOOKEEPER_HANDSHAKE_TIMEOUT;
    let command = timeout_at(deadline, first_four_bytes(&mut reader, &mut frames)).await;
    let Ok(Ok(command)) = command else { return };
    if let Some(command) = FourLetterCommand::of(command) {
        let argument = timeout_at(deadline, argument(command, &mut reader, &mut frames)).await;
        let Ok(Ok(argument)) = argument else { return };
        let response = respond(shared, command, argument, client.address).await;
        let is_long = response.len() > CONNECTION_BYTES_FREE;
        let reserved = is_long.then(|| shared.memory.reserve(response.len(), true));
        let response = match reserved {
            Some(None) => {
                drop(response);
                "The output does not fit in client_bytes_max. Try again later.\n".to_owned()
            }
            _ => response,
        };
        // Use a single write, because clients expect the whole output in a single read.
        let replied_to = async {
            writer.write_all(response.as_bytes()).await?;
            writer.shutdown().await
        };
        if timeout(WRITE_TIMEOUT, replied_to).await.is_ok_and(|replied_to| replied_to.is_ok()) {
            linger(&mut reader).await;
        }
        return;
    }
    let first = timeout_at(deadline, first_frame(&mut reader, &mut frames)).await;
    let Ok(Some(first)) = first else { return };
    let Ok(request) = ConnectRequest::decode(&first) else { return };
    let connection = Connection::join(shared, client, is_secure);
    let Connection { outbox, sink, .. } = &connection;
    let reading = async {
        let session = handshake::handshake(shared, outbox, sink, &request).await;
        if let Some(session) = session {
            let requests = Requests::new(shared, outbox, sink, session);
            // Request confirmation of a resumed session. The client receives no response until it
            // arrives.
            requests.record_activity();
            frames.allow(bytes_max);
            read(&mut reader, &mut frames, shared, &requests, outbox, session).await;
        }
        outbox.finish();
        std::future::pending::<std::convert::Infallible>().await
    };
    let cut_off = async {
        outbox.is_closing().await;
        sleep(CLOSE_TIMEOUT).await;
    };
    let is_sent = tokio::select! {
        never = reading => match never {},
        () = cut_off => false,
        // A write error means that the client has disconnected.
        written = write(&mut writer, shared, outbox) => written.is_ok(),
    };
    drop(connection);
    if is_sent {
        linger(&mut reader).await;
    }
}

/// Runs a four-letter command. Expensive commands run on a separate thread, so they can delay other
/// scans but not client requests.
async fn respond(
    shared: &Arc<Shared>,
    command: FourLetterCommand,
    argument: [u8; MASK_BYTES],
    address: SocketAddr,
) -> String {
    let Shared { settings, scans, monitors, .. } = &**shared;
    if let Some(rejection) = shared.refuse_command(command) {
        return rejection;
    }
    if !command.scans() || !settings.words_whitelist.has(command, settings.read_only) {
        return four_letter::respond(command, argument, address, &**shared);
    }
    let source = Arc::clone(shared);
    let queue = if command == FourLetterCommand::Mntr { monitors } else { scans };
    queue.run(move || four_letter::respond(command, argument, address, &*source)).await
}

/// A connection that is registered with the node and in the watch table. Dropping it unregisters
/// it.
struct Connection {
    shared: Arc<Shared>,
    outbox: Arc<Outbox>,
    sink: Arc<dyn Sink>,
}

impl Connection {
    fn join(shared: &Arc<Shared>, client: Client, is_secure: bool) -> Self {
        let Client { address, ids } = client;
        let mut own = vec![Identity::new("ip", &address.ip().to_canonical().to_string())];
        for identity in ids {
            let Identity { scheme, id } = &identity;
            if scheme == "x509" && shared.settings.x509_super.as_ref() == Some(id) {
                own.push(Identity::new("super", ""));
            }
            own.push(identity);
        }
        shared.watch_table.subscribe(&shared.node, &shared.watch_sink);
        let outbox = Outbox::new(shared, address, is_secure, own);
        let sink: Arc<dyn Sink> = outbox.clone();
        Self { shared: Arc::clone(shared), outbox, sink }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.outbox.discard();
        self.shared.node.detach(&self.sink);
        let watch_table = Arc::clone(&self.shared.watch_table);
        let mut closed = watch_table.remove_connection(self.outbox.watcher());
        if watch_table.forget(&mut closed) {
            tokio::spawn(async move {
                while watch_table.forget(&mut closed) {
                    yield_now().await;
                }
            });
        }
    }
}

async fn first_four_bytes(
    reader: &mut (impl AsyncRead + Unpin),
    frames: &mut Frames,
) -> io::Result<[u8; 4]> {
    loop {
        if let Some(command) = frames.first_word() {
            return Ok(command);
        }
        if read_some(reader, frames.input()).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Reads the argument of the `stmk` command. Returns zeros for other commands.
async fn argument(
    command: FourLetterCommand,
    reader: &mut (impl AsyncRead + Unpin),
    frames: &mut Frames,
) -> io::Result<[u8; MASK_BYTES]> {
    if command != FourLetterCommand::Stmk {
        return Ok([0; MASK_BYTES]);
    }
    loop {
        if let Some(argument) = frames.input().get(4..).and_then(<[u8]>::first_chunk) {
            return Ok(*argument);
        }
        if read_some(reader, frames.input()).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

async fn first_frame(reader: &mut (impl AsyncRead + Unpin), frames: &mut Frames) -> Option<Bytes> {
    loop {
        match frames.next_frame() {
            Ok(Some(frame)) => return Some(frame),
            Ok(None) if read_some(reader, frames.input()).await.unwrap_or(0) > 0 => {}
            Ok(None) | Err(_) => return None,
        }
    }
}

/// The read loop: handles requests until the client disconnects or must be disconnected. While a
/// request is blocked, later input is not read, which applies backpressure to the client.
async fn read(
    reader: &mut (impl AsyncRead + Unpin),
    frames: &mut Frames,
    shared: &Shared,
    requests: &Requests,
    outbox: &Outbox,
    session: Session,
) {
    let mut evicted = pin!(wait_for_eviction(shared, requests));
    // The longest time that the session can survive without a heartbeat.
    let session_idle_max = session.timeout + shared.settings.tick_time;
    let mut idle_timer = pin!(sleep(session_idle_max));
    let mut late = pin!(sleep(FRAME_TIMEOUT));
    let mut unconfirmed = pin!(sleep(session.timeout));
    let mut is_inside = false;
    let mut awaits_confirmation = false;
    loop {
        let drained = drain(frames, shared, requests, outbox, session).await;
        let Some(Drained { taken, mut is_full }) = drained else { return };
        let next_bytes = frames.next_bytes();
        let awaits_memory = !is_full && !requests.reserve_memory(next_bytes);
        is_full |= awaits_memory;
        if !is_full && next_bytes > SHORT_FRAME_BYTES_MAX {
            frames.reserve_next();
        }
        if taken {
            idle_timer.as_mut().reset(Instant::now() + session_idle_max);
        }
        let has_begun = !is_full && !frames.input().is_empty();
        // The deadline counts from the frame's first byte, and later bytes don't extend it.
        if has_begun && (taken || !is_inside) {
            late.as_mut().reset(Instant::now() + FRAME_TIMEOUT);
        }
        is_inside = has_begun;
        if !awaits_confirmation && let Some(time_left) = outbox.confirmation_time_left() {
            // After a process pause, allow time to read pending input first.
            let time_left = time_left.max(CONFIRMATION_WAIT_MIN);
            unconfirmed.as_mut().reset(Instant::now() + time_left);
            awaits_confirmation = true;
        }
        tokio::select! {
            read = read_some(reader, frames.input()), if !is_full => {
                if read.unwrap_or(0) == 0 {
                    return;
                }
            }
            () = outbox.wait_for_reply(), if is_full || requests.has_held_writes() => {
                if is_full {
                    idle_timer.as_mut().reset(Instant::now() + session_idle_max);
                }
            }
            () = shared.memory.freed_for_requests(), if awaits_memory => {}
            () = &mut evicted => return,
            () = &mut late, if is_inside => return,
            () = &mut unconfirmed, if awaits_confirmation => {
                if outbox.confirmation_timed_out() {
                    tracing::warn!(session = %session.id, "session unconfirmed: disconnecting");
                    return;
                }
                awaits_confirmation = false;
            }
            () = &mut idle_timer, if !is_full => {
                tracing::debug!(session = %session.id, "client timed out: closing the connection");
                return;
            }
        }
    }
}

/// Waits until the server is stopping, or the client has lost its access.
async fn wait_for_eviction(shared: &Shared, requests: &Requests) {
    let mut stopping = shared.stopping.subscribe();
    tokio::select! {
        _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
        () = requests.access_lost() => {}
    }
}

/// The result of processing the complete frames in the input buffer.
struct Drained {
    /// Whether at least one frame was processed.
    taken: bool,
    /// Whether processing stopped because capacity ran out. If so, the buffer may still contain
    /// frames.
    is_full: bool,
}

/// Processes complete frames while capacity remains. Returns `None` if the connection must close.
async fn drain(
    frames: &mut Frames,
    shared: &Shared,
    requests: &Requests,
    outbox: &Outbox,
    session: Session,
) -> Option<Drained> {
    while let Some(write) = requests.next_released() {
        match requests.propose_write(write) {
            Outcome::Done => {}
            Outcome::QueueFull(write) => retry_write(requests, write).await?,
            Outcome::Close => return None,
        }
    }
    let mut taken = false;
    let mut is_full = false;
    loop {
        if !outbox.has_capacity() {
            is_full = true;
            break;
        }
        let frame = match frames.next_frame() {
            Ok(Some(frame)) => frame,
            Ok(None) => break,
            Err(bad) => {
                tracing::warn!(session = %session.id, client = %outbox.address, %bad,
                    "frame too long: closing the connection");
                return None;
            }
        };
        taken = true;
        match requests.take(&frame) {
            Outcome::Done => {}
            Outcome::QueueFull(write) => {
                // Keep the session alive for as long as the write has to wait.
                requests.record_activity();
                retry_write(requests, write).await?;
            }
            Outcome::Close => return None,
        }
    }
    if taken {
        requests.record_activity();
    }
    if outbox.has_ready_request() {
        shared.node.query(|state, _| outbox.reply_to_ready(state));
    }
    Some(Drained { taken, is_full })
}

/// Retries a write that could not be proposed because the node's queue was full. No later request
/// is handled until then. The ZooKeeper protocol has no "retry later" error, and forcing the client
/// to reconnect would only add load.
async fn retry_write(requests: &Requests, mut write: Write) -> Option<()> {
    let deadline = Instant::now() + QUEUE_FULL_TIMEOUT;
    let mut pause = QUEUE_FULL_PAUSE;
    while Instant::now() < deadline {
        sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(500));
        write = match requests.propose_write(write) {
            Outcome::Done => return Some(()),
            Outcome::QueueFull(write) => write,
            Outcome::Close => return None,
        };
    }
    None
}

/// The write loop: sends all pending output in a single write per iteration.
async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    shared: &Shared,
    outbox: &Outbox,
) -> io::Result<()> {
    /// Maximum size of the buffer that an idle connection keeps allocated.
    const KEPT_BYTES_MAX: usize = 64 << 10;

    let mut buffer = BytesMut::new();
    let reply_to_ready = || shared.node.query(|state, _| outbox.reply_to_ready(state));
    loop {
        let step = outbox.take(&mut buffer, &shared.memory).await;
        if matches!(step, WriteStep::BuildReplies) {
            reply_to_ready();
            shared.memory.wake_next();
            continue;
        }
        if matches!(step, WriteStep::BuildLongReply) {
            Box::pin(outbox.reply_to_long_read(shared)).await;
            continue;
        }
        let sent = async {
            writer.write_all(&buffer).await?;
            // TLS may buffer the last bytes while the client reads slowly.
            writer.flush().await
        };
        timeout(WRITE_TIMEOUT, sent).await??;
        match step {
            WriteStep::SendAndClose => return writer.shutdown().await,
            _ if buffer.capacity() <= KEPT_BYTES_MAX => buffer.clear(),
            _ => buffer = BytesMut::new(),
        }
        // Replies that were waiting for capacity can now be built.
        if outbox.has_ready_request() {
            yield_now().await;
            reply_to_ready();
        }
    }
}

#[cfg(test)]
mod tests;
