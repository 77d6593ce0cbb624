//! Splits writes that are too large for one log entry into parts.
//!
//! A long write has a pipeline slot like any other write. The server keeps reading later requests
//! so that pings are processed, but later writes must wait. The server proposes one long write at a
//! time. It proposes each part only after the previous part has been applied, so other clients'
//! commands can run between the parts.

use std::sync::Arc;

use lockkeeper_core::{Command, IdRef, Part, Refusal, Reply, Stamp, StateMachine, TreeError};
use lockkeeper_node::{Sink, Unavailable, WatchId};
use lockkeeper_wire::jute::{ErrorCode, decode_request};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::writes::{self, WriteKind};
use super::{Write, multi_ops};
use crate::auth::identity::Identity;
use crate::net::limits::{PART_BYTES, QUEUE_FULL_PAUSE, QUEUE_FULL_TIMEOUT};
use crate::protocols::zookeeper::Shared;
use crate::protocols::zookeeper::connection::outbox::{Outbox, Session};

/// Why a long write failed.
enum Failure {
    /// Nothing was written; the client may retry.
    Later,
    /// The session has ended or moved to another connection.
    Close,
}

/// Proposes the long writes of one connection.
pub(crate) struct LongWriter {
    pub(crate) shared: Arc<Shared>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) sink: Arc<dyn Sink>,
    pub(crate) session: Session,
}

impl LongWriter {
    /// Proposes a long write that already has a slot, and replies to it.
    pub(crate) async fn send(&self, write: Write) {
        let slot = write.slot;
        let Err(why) = self.propose(write).await else { return };
        match why {
            Failure::Later => self.outbox.fail_waiting(slot, ErrorCode::OPERATION_TIMEOUT),
            Failure::Close => return self.outbox.finish(),
        }
        self.shared.node.query(|state, _| self.outbox.reply_to_ready(state));
    }

    async fn propose(&self, write: Write) -> Result<(), Failure> {
        let Self { shared, outbox, session, .. } = self;
        let _turn = shared.long_write.lock().await;
        let Write { slot, frame, ids, reservation: _reservation } = write;
        let (encoding, session) = (Arc::clone(shared), *session);
        let encoded =
            shared.node.run_blocking(move || encode(&encoding, session, &frame, &ids)).await;
        let (command, kind) = encoded.map_err(|_| Failure::Later)?.ok_or(Failure::Close)?;
        let number = shared.random.next_u64();
        let part = |at: usize| Part {
            session: session.id,
            connection: session.connection,
            number,
            len: command.len() as u64,
            at: at as u64,
            bytes: &command[at..command.len().min(at + PART_BYTES)],
        };
        let last = (command.len() - 1) / PART_BYTES * PART_BYTES;
        let deadline = || Instant::now() + QUEUE_FULL_TIMEOUT;
        for at in (0..last).step_by(PART_BYTES) {
            self.add(&Command::Part(part(at)), deadline()).await?;
        }
        let (last, deadline) = (Command::Part(part(last)), deadline());
        loop {
            outbox.begin_held_write(slot, kind.clone());
            shared.node.propose(&last, slot, &self.sink);
            if outbox.was_queued() {
                return Ok(());
            }
            pause(deadline).await?;
        }
    }

    /// Proposes one of the parts before the final part, and waits until it has been applied.
    async fn add(&self, part: &Command<'_>, deadline: Instant) -> Result<(), Failure> {
        let (replied_to, mut replies) = mpsc::unbounded_channel();
        let sink: Arc<dyn Sink> = Arc::new(Replied(replied_to));
        loop {
            self.shared.node.propose(part, 0, &sink);
            match replies.recv().await {
                Some(Ok(Reply::Done)) => return Ok(()),
                // Long writes from other servers are using the upload capacity.
                Some(
                    Ok(Reply::Refused(Refusal::LimitReached { .. }))
                    | Err(Unavailable::Overloaded { .. }),
                ) => pause(deadline).await?,
                Some(Ok(Reply::Refused(
                    Refusal::UnknownSession | Refusal::Tree { error: TreeError::SessionMoved, .. },
                ))) => return Err(Failure::Close),
                _ => return Err(Failure::Later),
            }
        }
    }
}

async fn pause(deadline: Instant) -> Result<(), Failure> {
    sleep(QUEUE_FULL_PAUSE).await;
    if Instant::now() < deadline { Ok(()) } else { Err(Failure::Later) }
}

/// Encodes the request in `frame` as a command. This runs on a separate thread, because copying the
/// data is slow.
fn encode(
    shared: &Shared,
    session: Session,
    frame: &[u8],
    ids: &[Identity],
) -> Option<(Vec<u8>, WriteKind)> {
    let (_, request) = decode_request(frame).ok()?;
    let parts = multi_ops(&request);
    let (ops, kind) = writes::ops(&request, &parts, ids, &shared.settings)?.ok()?;
    let mut command = Vec::with_capacity(frame.len() + PART_BYTES);
    shared.encode(&shared.command(session, ids, ops), ids, &mut command);
    Some((command, kind))
}

impl Shared {
    /// Builds the command that applies a session's znode operations.
    pub(crate) fn command<'a>(
        &self,
        session: Session,
        ids: &'a [Identity],
        ops: Vec<lockkeeper_core::TreeOp<'a>>,
    ) -> Command<'a> {
        let mut ids: Vec<IdRef<'_>> = ids.iter().map(Identity::as_ref).collect();
        if self.settings.skip_acl {
            ids.push(IdRef { scheme: "super", id: "" });
        }
        let Session { id: session, connection, .. } = session;
        let enforce_quota = self.settings.enforce_quota;
        Command::Tree { session, connection, ids, enforce_quota, ops }
    }
}

/// Forwards the state machine's reply for one part of a long write.
struct Replied(mpsc::UnboundedSender<Result<Reply, Unavailable>>);

impl Sink for Replied {
    fn reply(&self, _: u64, reply: Result<&Reply, &Unavailable>, _: &StateMachine, _: Stamp) {
        // The receiver is gone if the connection has closed.
        let _ = self.0.send(reply.cloned().map_err(Clone::clone));
    }
    fn event(&self, _: Option<WatchId>, _: &lockkeeper_core::Event, _: &StateMachine, _: Stamp) {}
    fn confirmed(&self, _: u64) {}
    fn flush(&self) {}
    fn close(&self, _: &'static str) {}
}
