//! Defers replication messages that no request waits for, so that they share a write with the next
//! message. Lock watches on followers receive their events correspondingly later.
//!
//! After each commit, openraft sends every follower a *commit notice*: an append without entries.
//! Waking the follower for the notice, and the leader for its acknowledgement, costs about as much
//! CPU time as replicating the entry. Deferred messages are never dropped or reordered, so to Raft,
//! a deferral is the same as network latency.

use std::future::pending;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use lockkeeper_core::{Command, Request};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::io::AsyncWrite;
use tokio::time::{Instant, Sleep, sleep};

use super::frame;
use crate::NodeId;
use crate::raft::{Batch, EntryOf, LogId, Types, entry};

/// The maximum time for which a message is deferred. The timer's resolution adds up to 1 ms.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(5);

/// Larger entries are not inspected, because a notice adds little to their cost.
const INSPECTED_BYTES_MAX: usize = 4 << 10;

/// Frames that have not been written yet.
pub(super) struct Output {
    frames: Vec<u8>,
    is_deferred: bool,
    /// Reused, because registering a new timer can cost a system call.
    timer: Pin<Box<Sleep>>,
}

impl Output {
    pub(super) fn new() -> Self {
        Self { frames: Vec::new(), is_deferred: false, timer: Box::pin(sleep(DELAY_MAX)) }
    }

    /// Adds a frame; `write` appends its payload.
    pub(super) fn put(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        frame::put(&mut self.frames, write);
    }

    /// Writes the frames, or defers them if that is allowed and none is deferred already.
    pub(super) async fn send_or_defer(
        &mut self,
        writer: &mut (impl AsyncWrite + Unpin),
        may_defer: bool,
    ) -> io::Result<()> {
        if !may_defer || self.is_deferred {
            return self.send(writer).await;
        }
        self.is_deferred = true;
        self.timer.as_mut().reset(Instant::now() + DELAY_MAX);
        Ok(())
    }

    pub(super) async fn send(&mut self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        frame::send(writer, &self.frames).await?;
        self.frames.clear();
        self.is_deferred = false;
        Ok(())
    }

    pub(super) const fn is_deferred(&self) -> bool {
        self.is_deferred
    }

    /// Waits until deferred frames must be sent.
    pub(super) async fn due(&mut self) {
        if self.is_deferred { self.timer.as_mut().await } else { pending().await }
    }
}

/// Decides which commit notices one follower needs immediately.
pub(super) struct Notices {
    follower: NodeId,
    /// The commit index of the previous request.
    committed: Option<LogId>,
    /// The latest entry that a client of the follower may wait for.
    awaited: Option<LogId>,
    is_first: bool,
}

impl Notices {
    pub(super) const fn new(follower: NodeId) -> Self {
        Self { follower, committed: None, awaited: None, is_first: true }
    }

    /// Call this for every request of a replication session, in order.
    pub(super) fn may_defer(&mut self, request: &AppendEntriesRequest<Types>) -> bool {
        if std::mem::take(&mut self.is_first) {
            // The entries of earlier sessions are unknown.
            self.awaited = request.prev_log_id;
        }
        if let Some(entry) = request.entries.iter().rfind(|entry| self.may_be_awaited(entry)) {
            self.awaited = Some(entry.log_id);
        }
        let before = std::mem::replace(&mut self.committed, request.leader_commit);
        request.entries.is_empty() && before.is_some() && self.awaited <= before
    }

    /// Only the origin of an acquire or a release waits for it, unless it hands a lock over. The
    /// leader detects that when it applies the entry, and then sends the deferred notices.
    fn may_be_awaited(&self, entry: &EntryOf) -> bool {
        let EntryPayload::Normal(Batch(bytes)) = &entry.payload else { return true };
        entry::decode(bytes).is_none_or(|batch| {
            batch.id.origin == self.follower
                || batch.commands.len() > INSPECTED_BYTES_MAX
                || !only_acquires_and_releases(batch.commands)
        })
    }
}

fn only_acquires_and_releases(mut commands: &[u8]) -> bool {
    while let Some(decoded) = Command::decode(commands)
        && let Command::Request {
            request:
                Request::Acquire { .. }
                | Request::AcquireAndBegin { .. }
                | Request::Release { .. }
                | Request::EndAndRelease { .. },
            ..
        } = decoded.command.inner().as_ref().unwrap_or(&decoded.command)
    {
        commands = decoded.rest;
    }
    commands.is_empty()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use lockkeeper_core::{Number, SessionId};
    use openraft::entry::RaftEntry;

    use super::*;
    use crate::raft::entry::BatchId;
    use crate::raft::{VoteOf, log_id};

    const RELEASE: Command<'static> = Command::Request {
        session: SessionId(1),
        number: Number(2),
        floor: Number(1),
        request: Request::Release { acquire: Number(1) },
    };

    fn notice(last: u64, committed: u64) -> AppendEntriesRequest<Types> {
        AppendEntriesRequest {
            vote: VoteOf::new_committed(1, 1),
            prev_log_id: Some(log_id(1, last)),
            entries: Vec::new(),
            leader_commit: Some(log_id(1, committed)),
        }
    }

    /// Returns whether follower 2 can do without the commit notice for a batch.
    fn is_deferred(origin: NodeId, commands: &[Command<'_>]) -> bool {
        let mut batch = entry::begin();
        commands.iter().for_each(|command| command.encode(&mut batch));
        let batch = Batch(entry::seal(batch, BatchId { origin, incarnation: 1, number: 1 }));
        let entries = vec![EntryOf::new(log_id(1, 6), EntryPayload::Normal(batch))];
        let mut notices = Notices::new(2);
        assert!(!notices.may_defer(&notice(5, 5)), "the first request may be a probe");
        assert!(!notices.may_defer(&AppendEntriesRequest { entries, ..notice(5, 5) }));
        notices.may_defer(&notice(6, 6))
    }

    #[test]
    fn only_notices_for_lock_requests_of_other_servers_are_deferred() {
        assert!(is_deferred(1, &[RELEASE, RELEASE]));
        assert!(is_deferred(3, &[RELEASE]));
        assert!(!is_deferred(2, &[RELEASE]));
        assert!(!is_deferred(1, &[RELEASE, Command::GrantPending]));
        assert!(!is_deferred(1, &vec![RELEASE; 2_000]));
    }

    #[test]
    fn notices_for_entries_of_an_earlier_session_are_not_deferred() {
        let mut notices = Notices::new(2);
        assert!((3..=5).all(|committed| !notices.may_defer(&notice(5, committed))));
    }

    #[tokio::test(start_paused = true)]
    async fn deferred_frame_is_due_after_the_delay_and_precedes_the_next_frame() {
        let (mut out, mut written, mut expected) = (Output::new(), Vec::new(), Vec::new());
        sleep(10 * DELAY_MAX).await;
        out.put(|out| out.push(1));
        out.send_or_defer(&mut written, true).await.unwrap();
        let start = Instant::now();
        out.due().await;
        assert_eq!((start.elapsed(), written.len()), (DELAY_MAX, 0));
        out.put(|out| out.push(2));
        out.send_or_defer(&mut written, true).await.unwrap();
        (1..=2).for_each(|byte| frame::put(&mut expected, |out| out.push(byte)));
        assert_eq!(written, expected);
        assert_eq!(out.due().now_or_never(), None);
    }
}
