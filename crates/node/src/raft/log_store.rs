//! Implements openraft's log storage trait on top of [`Log`].
//!
//! Recent entries are cached in decoded form and share their buffers with the original messages, so
//! they are rarely copied when they are replicated or applied. Older entries are read from disk on
//! a separate thread.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::base::OptionalSend;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::leadership::Event;
use crate::raft::codec::{self, StoredVote};
use crate::raft::consensus::Consensus;
use crate::raft::{Batch, EntryOf, LogId, Types, VoteOf};
use crate::storage::log::{Log, LogEntry, Recovered};
use crate::storage::meta::Id;
use crate::{BoxFuture, Environment, Fault};

/// The maximum total size of the entries in one append message, in bytes.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// openraft's view of the log. Clones share the same state.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Log,
    environment: Environment,
    marks: Arc<Mutex<Marks>>,
    tail: Arc<Mutex<Tail>>,
    /// The owning node. Set once the node is running.
    node: Weak<Consensus>,
}

/// The size of the entry cache, in bytes. Far larger than a healthy peer's replication lag.
const TAIL_BYTES: usize = 8 << 20;

/// The memory overhead of a cached entry, excluding its batch.
const ENTRY_BYTES: usize = 128;

/// A contiguous cache of the most recent entries.
#[derive(Default)]
struct Tail {
    entries: VecDeque<EntryOf>,
    bytes: usize,
}

fn bytes_of(entry: &EntryOf) -> usize {
    ENTRY_BYTES
        + match &entry.payload {
            EntryPayload::Normal(Batch(bytes)) => bytes.len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        }
}

impl Tail {
    fn push(&mut self, entry: EntryOf) {
        self.bytes += bytes_of(&entry);
        self.entries.push_back(entry);
        while self.bytes > TAIL_BYTES && self.entries.len() > 1 {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let oldest = self.entries.pop_front();
        self.bytes -= oldest.as_ref().map_or(0, bytes_of);
    }

    /// Removes the entries from `index` on.
    fn truncate(&mut self, index: u64) {
        while self.entries.back().is_some_and(|newest| newest.index() >= index) {
            let newest = self.entries.pop_back();
            self.bytes -= newest.as_ref().map_or(0, bytes_of);
        }
    }

    /// Removes the entries up to and including `index`.
    fn purge(&mut self, index: u64) {
        while self.entries.front().is_some_and(|oldest| oldest.index() <= index) {
            self.forget_oldest();
        }
    }

    /// Returns about `bytes_max` bytes of entries from `range`, or `None` if the range starts
    /// before the cache.
    fn read(&self, range: &Range<u64>, bytes_max: usize) -> Option<Vec<EntryOf>> {
        let first = self.entries.front()?.index();
        let skipped = usize::try_from(range.start.checked_sub(first)?).ok()?;
        let mut bytes = 0;
        let fits = |entry: &&EntryOf| {
            let is_wanted = entry.index() < range.end && bytes < bytes_max;
            bytes += bytes_of(entry);
            is_wanted
        };
        Some(self.entries.iter().skip(skipped).take_while(fits).cloned().collect())
    }
}

/// Cached copies of the log metadata that openraft reads often.
#[derive(Clone, Copy, Default)]
struct Marks {
    vote: Option<VoteOf>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
}

impl LogStore {
    /// Creates a store for a newly opened log.
    ///
    /// # Errors
    ///
    /// Returns [`Fault::Corrupted`] if a marker or the last entry has an unknown format.
    pub(crate) fn new(
        log: Log,
        recovered: &Recovered,
        environment: &Environment,
    ) -> Result<Self, Fault> {
        let mark = |bytes: &Bytes| codec::decode::<Id>(bytes).map(LogId::from);
        let vote = read_mark("vote", recovered.vote.as_ref(), |bytes| {
            codec::decode::<StoredVote>(bytes).map(VoteOf::from)
        })?;
        // A restarted leader must be re-elected. In its old term, it would serve reads before
        // knowing that its last entries are committed. The vote itself remains valid, so this node
        // votes for no other candidate in that term.
        let vote = vote.map(|vote| VoteOf { committed: false, ..vote });
        let committed = read_mark("commit marker", recovered.committed.as_ref(), mark)?;
        let purged = recovered.purged.as_ref().map(|(_, bytes)| bytes);
        let purged = read_mark("purge marker", purged, mark)?;
        let newest = match log.state().last() {
            None => None,
            Some(last) => {
                let entries = log.read(last..last + 1, 1).map_err(|error| unreadable(&error))?;
                let body = entries.first().map(|entry| &entry.body);
                read_mark("newest entry", body, |bytes| {
                    codec::decode_entry(bytes).map(|entry| entry.log_id())
                })?
            }
        };
        let marks = Marks { vote, committed, purged, last: newest.or(purged) };
        let environment = environment.clone();
        let (marks, node) = (Arc::new(Mutex::new(marks)), Weak::new());
        Ok(Self { log, environment, marks, tail: Arc::default(), node })
    }

    /// Sets the node that is told of each vote and each membership entry.
    pub(crate) fn set_node(&mut self, node: &Arc<Consensus>) {
        node.revealed.record_vote(self.marks.lock().vote.map_or(0, |vote| vote.leader_id.term));
        self.node = Arc::downgrade(node);
    }

    /// The index of the latest entry that was ever written.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.marks.lock().last.map(|id| id.index)
    }

    /// Returns whether the log has never stored a vote or an entry.
    pub(crate) fn is_fresh(&self) -> bool {
        let marks = self.marks.lock();
        marks.vote.is_none() && marks.last.is_none()
    }

    async fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<EntryOf>> {
        if let Some(entries) = self.tail.lock().read(&range, bytes_max) {
            return Ok(entries);
        }
        let log = self.log.clone();
        self.environment.run(move || read_from(&log, range, bytes_max)).await
    }
}

fn read_from(log: &Log, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<EntryOf>> {
    let decode = |entry: LogEntry| {
        codec::decode_entry(&entry.body).ok_or_else(|| {
            let what = format!("log entry {} has an unknown format", entry.index);
            io::Error::new(io::ErrorKind::InvalidData, what)
        })
    };
    log.read(range, bytes_max)?.into_iter().map(decode).collect()
}

fn read_mark<T>(
    what: &str,
    bytes: Option<&Bytes>,
    read: impl FnOnce(&Bytes) -> Option<T>,
) -> Result<Option<T>, Fault> {
    let Some(bytes) = bytes else { return Ok(None) };
    let detail =
        || format!("the {what} has an unknown format; it may have been written by a newer version");
    match read(bytes) {
        Some(mark) => Ok(Some(mark)),
        None => Err(Fault::Corrupted { what: "the log".to_owned(), detail: detail() }),
    }
}

fn unreadable(error: &io::Error) -> Fault {
    Fault::Corrupted { what: "the log".to_owned(), detail: error.to_string() }
}

fn as_io(fault: &Fault) -> io::Error {
    io::Error::other(fault.to_string())
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<EntryOf>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start..end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf>, io::Error> {
        Ok(self.marks.lock().vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<EntryOf>, io::Error> {
        let mut entries = self.read(start..end, MESSAGE_BYTES_MAX).await?;
        // An outdated replication stream may request purged entries. openraft would send the
        // remaining ones as if they began at `start`; without entries it sends a heartbeat.
        if entries.first().is_some_and(|first| first.index() != start) {
            entries.clear();
        }
        Ok(entries)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let marks = self.marks.lock();
        Ok(LogState { last_purged_log_id: marks.purged, last_log_id: marks.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf) -> Result<(), io::Error> {
        self.marks.lock().vote = Some(*vote);
        let save = || {
            let bytes = codec::encode(&StoredVote::from(*vote)).into();
            durably(|done| self.log.save_vote(bytes, done))
        };
        if let Some(node) = self.node.upgrade() {
            node.revealed.record_vote(vote.leader_id.term);
            node.report(Event::SavingVote);
        }
        let start = self.environment.clock.monotonic();
        save().await?;
        let took = self.environment.clock.monotonic().since(start);
        if let Some(node) = self.node.upgrade() {
            // A repeated write is queued before this call returns, so it precedes any later vote.
            node.record_vote_time(took, save);
        }
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(id) = committed {
            self.marks.lock().committed = committed;
            self.log.record_committed(id.index, codec::encode(&Id::from(id)).into());
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.marks.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, done: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = EntryOf> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut last = None;
        let mut tail = self.tail.lock();
        let entries: Vec<_> = entries
            .into_iter()
            .map(|entry| {
                last = Some(entry.log_id());
                let index = entry.index();
                if matches!(entry.payload, EntryPayload::Membership(_))
                    && let Some(node) = self.node.upgrade()
                {
                    node.revealed.record_membership(index);
                }
                let body = codec::encode_entry(&entry);
                tail.push(entry);
                LogEntry { index, body }
            })
            .collect();
        drop(tail);
        if let Some(last) = last {
            self.marks.lock().last = Some(last);
        }
        self.log.append(entries, move |result| {
            done.io_completed(result.map_err(|fault| as_io(&fault)));
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        if last.is_some_and(|last| last.index + 1 >= self.log.state().next) {
            // There are no entries to truncate.
            return Ok(());
        }
        {
            let mut marks = self.marks.lock();
            marks.last = last.or(marks.purged);
        }
        self.tail.lock().truncate(last.map_or(0, |last| last.index + 1));
        durably(|done| self.log.truncate_after(last.map(|id| id.index), done)).await
    }

    /// Purges the log without waiting for the disk, provided that `up_to` is in the log. openraft
    /// handles no heartbeats during this call, and all nodes take snapshots at about the same time,
    /// so waiting for a slow disk would cause an election. Losing the purge in a crash is harmless,
    /// because the log then merely retains entries that the snapshot already covers.
    async fn purge(&mut self, up_to: LogId) -> Result<(), io::Error> {
        let is_within_log = up_to.index < self.log.state().next;
        {
            let mut marks = self.marks.lock();
            marks.purged = Some(up_to);
            marks.last = marks.last.max(Some(up_to));
        }
        self.tail.lock().purge(up_to.index);
        let marker = codec::encode(&Id::from(up_to)).into();
        if !is_within_log {
            return durably(|done| self.log.purge(up_to.index, marker, done)).await;
        }
        let node = self.node.clone();
        self.log.purge(up_to.index, marker, move |result| {
            if let (Err(fault), Some(node)) = (result, node.upgrade())
                && !node.context.is_stopping.load(Ordering::Relaxed)
            {
                node.context.fail(fault);
            }
        });
        Ok(())
    }
}

/// Submits a log operation and waits until it is durable.
fn durably(
    start: impl FnOnce(Box<dyn FnOnce(Result<(), Fault>) + Send>),
) -> BoxFuture<'static, io::Result<()>> {
    let (sender, receiver) = oneshot::channel();
    start(Box::new(move |result| drop(sender.send(result))));
    Box::pin(async {
        let result = receiver.await.map_err(|_| io::Error::other("the log has been closed"))?;
        result.map_err(|fault| as_io(&fault))
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use openraft::StorageError;
    use openraft::storage::RaftLogStorageExt;
    use openraft::testing::log::{StoreBuilder, Suite};
    use tempfile::TempDir;

    use super::*;
    use crate::node::start;
    use crate::raft::applier::Applier;
    use crate::raft::log_id;
    use crate::{Environment, NodeConfig};

    struct OnDisk;

    impl StoreBuilder<Types, LogStore, Applier, TempDir> for OnDisk {
        async fn build(&self) -> Result<(TempDir, LogStore, Applier), StorageError<Types>> {
            let directory = tempfile::tempdir().unwrap();
            let config = NodeConfig::new(1, directory.path().to_owned());
            let (node, store) = start::open_for_test(config, Environment::system());
            Ok((directory, store, Applier::new(Arc::clone(&node.consensus), node)))
        }
    }

    #[tokio::test]
    async fn replication_read_from_a_purged_index_returns_no_entries() {
        let (_directory, mut store, _) = OnDisk.build().await.unwrap();
        let entries = (0..10).map(|index| EntryOf::new(log_id(1, index), EntryPayload::Blank));
        store.blocking_append(entries).await.unwrap();
        store.purge(log_id(1, 4)).await.unwrap();
        assert_eq!(store.limited_get_log_entries(3, 10).await.unwrap(), []);
        assert_eq!(store.limited_get_log_entries(5, 10).await.unwrap().len(), 5);
    }

    #[tokio::test]
    async fn purging_part_of_the_log_does_not_wait_for_the_disk() {
        let (_directory, mut store, _) = OnDisk.build().await.unwrap();
        let entries = (0..10).map(|index| EntryOf::new(log_id(1, index), EntryPayload::Blank));
        store.blocking_append(entries).await.unwrap();
        // Block the log thread in a completion callback.
        let (unblock, blocked) = std::sync::mpsc::channel::<()>();
        store.log.save_vote(Bytes::new(), move |_| _ = blocked.recv());
        let purged = store.purge(log_id(1, 4)).now_or_never();
        drop(unblock);
        purged.expect("the purge waited for the log thread").unwrap();
        assert_eq!(store.try_get_log_entries(0..10).await.unwrap().len(), 5);
    }

    #[tokio::test]
    async fn log_store_passes_the_openraft_test_suite() {
        Suite::test_all(OnDisk).await.unwrap();
    }
}
