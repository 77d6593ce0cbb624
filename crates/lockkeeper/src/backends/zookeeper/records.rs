//! Reads and lists the run-once records in ZooKeeper.
//!
//! A record is a persistent znode. It expires only under its key's lock, because a rewritten record
//! has version 0 again, so a conditional delete could remove the record of a later run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join, try_join_all};
use lockkeeper_wire::jute::{ErrorCode, Multi, OpResult, ReadOp, Reply, Request, Stat};
use tokio::time::Instant;

use super::session::Session;
use super::ttl_guard::TOMBSTONE;
use super::znodes::{read, unexpected_response};
use super::{ZooKeeper, pauses};
use crate::backends::once::Record;
use crate::backends::{BackendError, EntrySpec, RecordPage, Stored};

/// The directory for run-once records. The records cannot be stored in the lock's own directory,
/// because lock recipes treat every child znode there as a queue entry.
const RECORDS: &str = "lockkeeper-once";
/// The name of the znode in that directory that belongs to no key. No key is encoded like this.
pub(super) const MEAN_SIZE: &str = "%size";
/// The number of records in a page of a listing.
const PAGE_RECORDS: usize = 1_024;
/// The size to which a page of large records is reduced, so that a query can finish it in time.
const PAGE_BYTES: usize = 2 << 20;
/// The number of records that one request reads.
pub(super) const BATCH: usize = 64;
/// A listing can continue with its cached names if it has paused for less than this.
const LISTING_IDLE_MAX: Duration = Duration::from_secs(10);

/// The sorted names of all records, cached while a listing is in progress. ZooKeeper can only list
/// a whole directory.
pub(super) struct Listing {
    names: Arc<Names>,
    last_used: Instant,
}

/// The keys in the records directory.
#[derive(Default)]
pub(super) struct Names {
    /// The keys that have a record or pauses.
    pub(super) all: Vec<String>,
    /// The keys that have pauses.
    pub(super) paused: BTreeSet<String>,
}

/// The state of a record's znode.
#[derive(Debug, Default)]
pub(in crate::backends) struct RecordZnode {
    /// When it was written, on ZooKeeper's clock.
    pub(super) written_ms: i64,
    /// Whether it has a [guard](super::ttl_guard).
    pub(super) is_guarded: bool,
    /// Whether it may be a TTL znode, which its metadata does not show. Listings leave this false.
    pub(super) may_have_ttl: bool,
}

impl RecordZnode {
    /// Returns the time since the write, from which the retention counts.
    pub(super) const fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.written_ms.cast_unsigned())
    }
}

fn stored(data: Option<&[u8]>, stat: &Stat) -> Stored {
    // A znode without data is a damaged record.
    let value = Some(data.unwrap_or_default()).filter(|data| *data != TOMBSTONE);
    let znode = RecordZnode {
        written_ms: stat.mtime,
        is_guarded: stat.num_children > 0,
        may_have_ttl: false,
    };
    Stored { value: value.map(<[u8]>::to_vec), version: 1, znode, ..Stored::default() }
}

fn encode(lock: &str) -> String {
    lock.replace('%', "%25").replace('/', "%2F")
}

fn decode(name: &str) -> String {
    name.replace("%2F", "/").replace("%25", "%")
}

impl ZooKeeper {
    pub(super) async fn read_record(
        &self,
        session: &Session,
        lock: &str,
        seems_one_time: bool,
    ) -> Result<Stored, BackendError> {
        let path = self.record(lock);
        let get = Request::GetData(read(&path));
        let pauses = OptionFuture::from((!seems_one_time).then(|| self.read_pauses(session, lock)));
        let (response, pauses) = join(session.call(&get), pauses).await;
        let response = response?;
        let mut stored = match (response.header.err, response.reply()) {
            (ErrorCode::OK, Ok(Reply::DataStat(data, stat))) => stored(data, &stat),
            (ErrorCode::NO_NODE, _) => Stored::default(),
            (error, _) => return Err(self.rejection(&path, error)),
        };

        let record = Record::parse(stored.value.as_deref());
        stored.znode.may_have_ttl = record.as_ref().map_or(true, Record::may_have_ttl);
        if let Some(pauses) = pauses {
            stored.pauses = pauses?;
        } else if record.is_ok_and(|record| record.is_recurring()) {
            stored.pauses = self.read_pauses(session, lock).await?;
        }
        Ok(stored)
    }

    /// Returns whether a record was written at least `age_ms` before its lock's holder `spec`
    /// joined the queue. Both times come from ZooKeeper's clock.
    pub(super) fn is_older_than(
        &self,
        spec: &EntrySpec,
        record: &RecordZnode,
        age_ms: u64,
    ) -> bool {
        let created_ms = self.ledger.lock().get(spec).and_then(|entry| entry.created_ms);
        let age =
            created_ms.and_then(|ms| u64::try_from(ms.saturating_sub(record.written_ms)).ok());
        age.is_some_and(|age| age >= age_ms)
    }

    /// Reads a page of records on the query session, so that it cannot delay renewals.
    pub(super) async fn record_page(
        &self,
        prefix: &str,
        after: &str,
    ) -> Result<RecordPage, BackendError> {
        let session = self.query_session().await?;
        let Names { all: names, paused } = &*self.sorted_names(&session, after.is_empty()).await?;
        let first = names.partition_point(|name| **name < *prefix || **name <= *after);
        let count = names[first..].partition_point(|name| name.starts_with(prefix));
        let names = &names[first..first + count];

        // The first batch shows how many more records fit in the page.
        let (head, rest) = names.split_at(count.min(BATCH));
        let mut stored = self.read_batch(&session, head, paused).await?;
        let bytes: usize = stored.iter().flatten().flat_map(|it| &it.value).map(Vec::len).sum();
        let fitting = (PAGE_BYTES * BATCH / bytes.max(1)).min(PAGE_RECORDS).saturating_sub(BATCH);
        let rest = &rest[..rest.len().min(fitting)];
        let reads = rest.chunks(BATCH).map(|batch| self.read_batch(&session, batch, paused));
        let reads: Vec<_> = reads.collect();
        stored.extend(try_join_all(reads).await?.into_iter().flatten());

        let records = names.iter().zip(stored).map(|(name, stored)| Ok((name.clone(), stored?)));
        let records = records.collect::<Result<Vec<_>, BackendError>>()?;
        let has_more = records.len() < count;
        if !has_more {
            *self.listing.lock() = None;
        }
        Ok(RecordPage { records, has_more })
    }

    /// Reads several records in one request, with the pauses of those in `paused`. This account may
    /// lack the permission for some of them.
    pub(super) async fn read_batch(
        &self,
        session: &Session,
        locks: &[String],
        paused: &BTreeSet<String>,
    ) -> Result<Vec<Result<Stored, BackendError>>, BackendError> {
        if locks.is_empty() {
            return Ok(Vec::new());
        }

        let paths_of = |lock: &String| {
            [Some(self.record(lock)), paused.contains(lock).then(|| self.pauses(lock))]
        };
        let paths: Vec<String> = locks.iter().flat_map(paths_of).flatten().collect();
        let reads = Multi::of(paths.iter().map(|path| ReadOp::GetData(read(path))));
        let response = session.call_slow(&Request::MultiRead(reads)).await?;
        let results = match (response.header.err, response.reply()) {
            (ErrorCode::OK, Ok(Reply::Multi(results))) if results.len() == paths.len() => results,
            _ => return Err(unexpected_response()),
        };

        let convert = |(result, path): (OpResult<'_>, &String)| match result {
            OpResult::Data { data, stat } => Ok(stored(data, &stat)),
            OpResult::Failed(ErrorCode::NO_NODE) => Ok(Stored::default()),
            OpResult::Failed(error) => Err(self.rejection(path, error)),
            _ => Err(unexpected_response()),
        };
        let mut results = results.iter().zip(&paths);
        let next = |lock: &String| {
            let record = results.next().ok_or_else(unexpected_response)?;
            let pauses = paused.contains(lock).then(|| results.next()).flatten();
            let pauses = pauses.map(|(result, path)| self.pauses_in(&result, path)).transpose()?;
            Ok(Stored { pauses: pauses.unwrap_or_default(), ..convert(record)? })
        };
        Ok(locks.iter().map(next).collect())
    }

    async fn sorted_names(
        &self,
        session: &Session,
        is_first: bool,
    ) -> Result<Arc<Names>, BackendError> {
        if let Some(listing) = &mut *self.listing.lock()
            && !is_first
            && listing.last_used.elapsed() < LISTING_IDLE_MAX
        {
            listing.last_used = Instant::now();
            return Ok(Arc::clone(&listing.names));
        }

        session.catch_up().await?;
        let mut names = self.record_names(session).await?;
        names.all.sort_unstable();

        let names = Arc::new(names);
        *self.listing.lock() =
            Some(Listing { names: Arc::clone(&names), last_used: Instant::now() });
        Ok(names)
    }

    /// Returns all keys, in no particular order.
    pub(super) async fn record_names(&self, session: &Session) -> Result<Names, BackendError> {
        let directory = self.records_directory();
        let response = session.call_slow(&Request::GetChildren(read(&directory))).await?;
        let mut names = Names::default();
        self.children(&directory, &response, |children| {
            for child in children.filter(|child| *child != MEAN_SIZE) {
                match child.strip_prefix(pauses::PREFIX) {
                    Some(name) => names.paused.extend([decode(name)]),
                    None => names.all.push(decode(child)),
                }
            }
        })?;

        // Release 0.5.0 deletes a record without its pauses.
        names.all.retain(|name| !names.paused.contains(name));
        names.all.extend(names.paused.iter().cloned());
        Ok(names)
    }

    pub(super) fn records_directory(&self) -> String {
        format!("{}/{RECORDS}", self.chroot)
    }

    /// Returns the path of a lock's run-once record. All records are in one flat directory.
    pub(super) fn record(&self, lock: &str) -> String {
        format!("{}/{RECORDS}/{}", self.chroot, encode(lock))
    }

    /// Returns the path of a job's pauses.
    pub(super) fn pauses(&self, lock: &str) -> String {
        format!("{}/{RECORDS}/{}{}", self.chroot, pauses::PREFIX, encode(lock))
    }
}
