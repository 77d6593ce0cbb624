//! One connection to a ZooKeeper server: requests, their replies, and watches.
//!
//! A dedicated task owns the socket, so a cancelled caller cannot leave a half-written request.
//! When the connection closes, all its pending requests and watches end.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicI32, Ordering};

use bytes::{Bytes, BytesMut};
use lockkeeper_wire::jute::{
    BadLength, ErrorCode, Frames, Malformed, OpCode, OpResult, Reply, ReplyHeader, Request,
    WatcherEvent, decode_reply, encode_request, xids,
};
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};

use crate::network::{Connection, send};

/// The channel that signals when a watch fires. This sender is dropped when the connection closes.
pub(super) type Changed = mpsc::UnboundedSender<()>;

/// A connection that is bound to a ZooKeeper session.
pub(super) struct Link {
    requests: mpsc::UnboundedSender<Outgoing>,
    next_xid: AtomicI32,
}

type ReplyTo = oneshot::Sender<io::Result<(ReplyHeader, Bytes)>>;

struct Outgoing {
    xid: i32,
    frame: BytesMut,
    reply: ReplyTo,
    /// The path on which the request sets a watch, and the channel to notify when the watch fires.
    watch: Option<(String, Changed)>,
}

/// A reply whose body is still encoded.
pub(super) struct RawReply {
    pub(super) header: ReplyHeader,
    op: OpCode,
    frame: Bytes,
}

impl RawReply {
    /// Returns the result code of the request, or of the operation that failed a transaction.
    pub(super) fn error(&self) -> ErrorCode {
        let Some(Ok(Reply::Multi(results))) = (self.op == OpCode::MULTI).then(|| self.reply())
        else {
            return self.header.err;
        };
        let failure = results.iter().find_map(|result| match result {
            // These codes mark the operations before and after the one that failed.
            OpResult::Failed(ErrorCode::OK | ErrorCode::RUNTIME_INCONSISTENCY) => None,
            OpResult::Failed(error) => Some(error),
            _ => None,
        });
        failure.unwrap_or(self.header.err)
    }

    pub(super) fn reply(&self) -> Result<Reply<'_>, Malformed> {
        let (header, body) = decode_reply(&self.frame)?;
        Reply::decode(self.op, &header, body)
    }
}

impl Link {
    /// Spawns the I/O task for a connection that has completed its handshake.
    pub(super) fn start(connection: Connection, frames: Frames) -> Self {
        let (requests, receiver) = mpsc::unbounded_channel();
        tokio::spawn(serve(connection, frames, receiver));
        // Negative xids are reserved.
        Self { requests, next_xid: AtomicI32::new(1) }
    }

    pub(super) fn is_over(&self) -> bool {
        self.requests.is_closed()
    }

    /// Sends a request and waits for the reply. Dropping the future does not cancel the request.
    pub(super) async fn call(
        &self,
        request: &Request<'_>,
        watch: Option<(String, Changed)>,
    ) -> io::Result<RawReply> {
        let xid = match request {
            Request::Auth(_) => xids::AUTH,
            Request::Ping => xids::PING,
            _ => self.next_xid.fetch_add(1, Ordering::Relaxed) & i32::MAX,
        };
        let mut frame = BytesMut::new();
        encode_request(xid, request, &mut frame).map_err(io::Error::other)?;
        let (reply, response) = oneshot::channel();
        let ended = || io::Error::other("the server closed the connection");
        self.requests.send(Outgoing { xid, frame, reply, watch }).map_err(|_| ended())?;
        let (header, frame) = response.await.map_err(|_| ended())??;
        Ok(RawReply { header, op: request.op(), frame })
    }
}

/// The pending requests and active watches of a connection.
#[derive(Default)]
struct Waiting {
    replies: BTreeMap<i32, (ReplyTo, Option<(String, Changed)>)>,
    watches: BTreeMap<String, Vec<Changed>>,
}

/// Runs the connection's I/O until it closes or its [`Link`] is dropped.
async fn serve(
    mut connection: Connection,
    mut frames: Frames,
    mut receiver: mpsc::UnboundedReceiver<Outgoing>,
) -> io::Result<()> {
    let mut waiting = Waiting::default();
    let (mut out, mut is_flushed) = (BytesMut::new(), true);
    loop {
        while let Some(frame) = frames.next_frame().map_err(|why| waiting.reject_next(why))? {
            waiting.take(&frame).map_err(io::Error::other)?;
        }
        tokio::select! {
            request = receiver.recv() => {
                let Some(Outgoing { xid, frame, reply, watch }) = request else { return Ok(()) };
                out.extend_from_slice(&frame);
                waiting.begin(xid, reply, watch);
            }
            written = send(&mut connection.writer, &mut out, &mut is_flushed),
                if !out.is_empty() || !is_flushed => written?,
            read = connection.reader.read_buf(frames.input()) => {
                if read? == 0 {
                    return Ok(());
                }
            }
        }
    }
}

impl Waiting {
    fn begin(&mut self, xid: i32, reply: ReplyTo, watch: Option<(String, Changed)>) {
        if let Some((path, changed)) = &watch {
            // Register the watch now, because its event can arrive before the reply.
            let watching = self.watches.entry(path.clone()).or_default();
            watching.retain(|other| !other.is_closed());
            watching.push(changed.clone());
        }
        self.replies.insert(xid, (reply, watch));
    }

    /// Fails the request whose reply is too long. Replies arrive in the order of their requests.
    fn reject_next(&mut self, why: BadLength) -> io::Error {
        if let Some((_, (reply, _))) = self.replies.pop_first() {
            let _ = reply.send(Err(io::Error::new(io::ErrorKind::FileTooLarge, why)));
        }
        io::Error::other(why)
    }

    fn take(&mut self, frame: &Bytes) -> Result<(), Malformed> {
        let (header, mut body) = decode_reply(frame)?;
        if header.xid == xids::NOTIFICATION {
            let event: WatcherEvent<'_> = body.read()?;
            for changed in self.watches.remove(event.path.unwrap_or_default()).unwrap_or_default() {
                let _ = changed.send(());
            }
        } else if let Some((reply, watch)) = self.replies.remove(&header.xid) {
            if let Some((path, changed)) = watch
                && header.err != ErrorCode::OK
                && let Some(watching) = self.watches.get_mut(&path)
            {
                watching.retain(|other| !other.same_channel(&changed));
                if watching.is_empty() {
                    self.watches.remove(&path);
                }
            }
            let _ = reply.send(Ok((header, frame.clone())));
        }
        Ok(())
    }
}
