//! Pipelines log entries to one follower and receives their acknowledgements.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::deferred::{Notices, Output};
use super::frame::{Connection, FrameReader, FrameWriter, invalid};
use super::network::{Peer, unreachable};
use crate::NodeId;
use crate::raft::Types;
use crate::raft::codec::{self, Appended, Hint};
use crate::raft::consensus::Consensus;
use crate::raft::quorum::MessageId;

/// The maximum number of unacknowledged append messages per peer.
pub(super) const WINDOW: usize = 16;

/// Ends openraft's replication backoff for each peer that reconnects, until the node stops.
pub(crate) async fn reset_backoffs(consensus: Arc<Consensus>) {
    let mut reconnects = consensus.presence.subscribe_reconnects();
    let mut known = reconnects.borrow_and_update().clone();
    while reconnects.changed().await.is_ok() {
        let before = std::mem::replace(&mut known, reconnects.borrow_and_update().clone());
        let peers: Vec<NodeId> =
            known.keys().copied().filter(|peer| before.get(peer) != known.get(peer)).collect();
        // openraft fails only if the node stops.
        let _ = consensus.raft().trigger().reset_backoff(peers).await;
    }
}

/// Acknowledgements in the order of the requests.
pub(super) type Appends<'s> = BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>;

/// Streams append requests, with at most [`WINDOW`] unacknowledged. An empty frame in each
/// direction ends the session, after which the connection is reused.
pub(super) fn pipelined<'s, S>(
    peer: &'s mut Peer,
    Connection { reader, writer }: Connection,
    is_spare: bool,
    input: S,
) -> Appends<'s>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
{
    let window = Arc::new(Window { slots: Semaphore::new(WINDOW), sent: Mutex::default() });
    let writing =
        write_appends(Arc::clone(&peer.consensus), peer.id, input, writer, Arc::clone(&window));
    let writing = Writing(tokio::spawn(writing));
    let reconnects = peer.consensus.presence.reconnects(peer.id);
    let session = Session { peer, reader, writing, window, reconnects, is_untested: is_spare };
    stream::unfold(Some(session), |session| async move {
        let mut session = session?;
        match session.next().await {
            Ok(Some(Ok(matching))) => Some((Ok(Ok(matching)), Some(session))),
            // A rejection ends the connection.
            Ok(Some(rejection)) => Some((Ok(rejection), None)),
            Ok(None) => {
                session.keep().await;
                None
            }
            Err(error) => Some((Err(unreachable(&error)), None)),
        }
    })
    .boxed()
}

/// The unacknowledged messages of a replication session.
struct Window {
    slots: Semaphore,
    /// The appends, oldest first. The peer responds to each one, in order.
    sent: Mutex<VecDeque<MessageId>>,
}

struct Session<'s> {
    peer: &'s mut Peer,
    reader: FrameReader,
    writing: Writing,
    window: Arc<Window>,
    /// The number of times that the peer had reconnected when it last responded on this connection.
    reconnects: u64,
    /// Whether the connection was a spare and has not responded yet. A firewall may have dropped it
    /// while it was idle, so it gets the short timeout.
    is_untested: bool,
}

impl Session<'_> {
    /// Returns the next acknowledgement, or `None` at the end of the replication session.
    async fn next(&mut self) -> io::Result<Option<AppendResult<Types>>> {
        let (consensus, id) = (Arc::clone(&self.peer.consensus), self.peer.id);
        let frame = loop {
            let is_idle = || self.window.slots.available_permits() == WINDOW;
            let time_out = async {
                let (was_idle, since) = (is_idle(), consensus.context.now());
                let await_reconnect = consensus.presence.await_reconnect(id, self.reconnects);
                if !self.is_untested
                    && timeout(consensus.response_timeout(), await_reconnect).await.is_err()
                {
                    return was_idle || consensus.had_busy_disk(id, since);
                }
                let was_idle = is_idle();
                sleep(consensus.response_timeout_after_reconnect(id)).await;
                was_idle || (self.is_untested && consensus.had_busy_disk(id, since))
            };
            tokio::select! {
                biased;
                frame = self.reader.next() => break frame?,
                // No response is due on an idle connection, or while the peer waits for its disk.
                may_wait = time_out => if !may_wait {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
            self.reconnects = consensus.presence.reconnects(id);
        };
        consensus.record_contact(id);
        (self.reconnects, self.is_untested) = (consensus.presence.reconnects(id), false);
        if frame.is_empty() {
            return Ok(None);
        }
        let message = self.window.sent.lock().pop_front();
        let message = message.ok_or_else(|| invalid("received an unexpected append response"))?;
        self.window.slots.add_permits(1);
        let appended = decode_appended(&frame)?;
        if !matches!(appended, Appended::HigherVote(_)) {
            consensus.acknowledgements.record(id, message);
        }
        let hint = matches!(appended, Appended::Conflict(_)).then(|| self.hint()).flatten();
        Ok(Some(appended.into_result(hint)))
    }

    /// Reads the hint that was written together with a conflict. Does not wait, because earlier
    /// releases send none.
    fn hint(&mut self) -> Option<Hint> {
        codec::decode(&self.reader.next().now_or_never()?.ok()?)
    }

    /// Saves the connection for the next replication session if this session ended cleanly.
    async fn keep(self) {
        let Self { peer, reader, mut writing, .. } = self;
        if let Ok(Some(writer)) = (&mut writing.0).await {
            peer.append = Some(Connection { reader, writer });
        }
    }
}

fn decode_appended(frame: &Bytes) -> io::Result<Appended> {
    codec::decode(frame).ok_or_else(|| invalid("malformed append response"))
}

/// The task that writes the requests of a replication session. The task ends with the session.
struct Writing(JoinHandle<Option<FrameWriter>>);

impl Drop for Writing {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn write_appends<S>(
    consensus: Arc<Consensus>,
    follower: NodeId,
    mut input: S,
    mut writer: FrameWriter,
    window: Arc<Window>,
) -> Option<FrameWriter>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
{
    let (mut out, mut notices) = (Output::new(), Notices::new(follower));
    let mut awaited = consensus.commit_awaited.subscribe();
    loop {
        let request = tokio::select! {
            biased;
            request = input.next() => match request {
                None => break,
                request => request,
            },
            _ = awaited.changed(), if out.is_deferred() => None,
            () = out.due() => None,
        };
        let Some(request) = request else {
            out.send(&mut writer).await.ok()?;
            continue;
        };
        window.slots.acquire().await.ok()?.forget();
        window.sent.lock().push_back(consensus.register_append(&request));
        out.put(|out| codec::encode_append(&request, out));
        let may_defer = notices.may_defer(&request)
            // Without a free slot, the next request would block while this one is deferred.
            && window.slots.available_permits() > 0
            // Watches can make an entry slow to apply. All nodes must then apply it in parallel, or
            // the followers would miss the busy leader's heartbeats.
            && !consensus.replica.lock().subscribers.has_client_watches();
        out.send_or_defer(&mut writer, may_defer).await.ok()?;
    }
    // The end of the session is acknowledged, too.
    window.slots.acquire().await.ok()?.forget();
    out.put(|_| ());
    out.send(&mut writer).await.ok()?;
    Some(writer)
}
