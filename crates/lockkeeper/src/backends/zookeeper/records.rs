//! Run-once records in ZooKeeper.
//!
//! A record with a retention is a TTL znode. ZooKeeper disables those by default, and the record is
//! then persistent. It expires only under its key's lock, because a rewritten record has version 0
//! again, so a conditional delete could remove the record of a later run.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{try_join, try_join_all};
use lockkeeper_wire::jute::{
    Acl, Acls, Create, CreateOp, Delete, ErrorCode, Multi, Op, OpResult, ReadOp, Reply, Request,
};
use tokio::time::Instant;

use super::session::Session;
use super::znodes::{PERSISTENT, WITH_TTL, change, read, unexpected_response};
use super::{ZooKeeper, entries};
use crate::backends::{BackendError, EntrySpec, RecordPage, Stored};

/// The directory for run-once records. The records cannot be stored in the lock's own directory,
/// because lock recipes treat every child znode there as a queue entry.
const RECORDS: &str = "lockkeeper-once";
/// The number of records in a page of a listing.
const PAGE_RECORDS: usize = 1_024;
/// The number of records that one request reads.
const BATCH: usize = 64;
/// A listing can continue with its cached names if it has paused for less than this.
const LISTING_IDLE_MAX: Duration = Duration::from_secs(10);

/// The sorted names of all records, cached while a listing is in progress. ZooKeeper can only list
/// a whole directory.
pub(super) struct Listing {
    names: Arc<Vec<String>>,
    last_used: Instant,
}

fn stored(data: Option<&[u8]>) -> Stored {
    Stored { value: data.map(<[u8]>::to_vec), version: 1, ..Stored::default() }
}

/// Builds the operation that creates a TTL znode, or a persistent znode if `keep_ms` is `None`.
fn keep<'a>(path: &'a str, data: &'a [u8], acl: Vec<Acl<'a>>, keep_ms: Option<u64>) -> Op<'a> {
    let (op, flags) = match keep_ms {
        Some(_) => (CreateOp::Ttl, WITH_TTL),
        None => (CreateOp::Create, PERSISTENT),
    };
    let ttl_ms = keep_ms.map_or(-1, |keep_ms| i64::try_from(keep_ms).unwrap_or(i64::MAX));
    let (path, data, acl) = (Some(path), Some(data), Acls::of(acl));
    Op::Create(Create { op, path, data, acl, flags, ttl_ms })
}

impl ZooKeeper {
    pub(super) async fn read_record(
        &self,
        session: &Session,
        lock: &str,
    ) -> Result<Stored, BackendError> {
        let path = self.record(lock);
        let response = session.call(&Request::GetData(read(&path))).await?;
        match (response.header.err, response.reply()) {
            (ErrorCode::OK, Ok(Reply::DataStat(data, _))) => Ok(stored(data)),
            (ErrorCode::NO_NODE, _) => Ok(Stored::default()),
            (error, _) => Err(self.rejection(&path, error)),
        }
    }

    /// Returns whether the record was written at least `age_ms` before its lock's holder `spec`
    /// joined the queue. Both times come from ZooKeeper's clock.
    pub(super) async fn is_older_than(
        &self,
        spec: &EntrySpec,
        age_ms: u64,
    ) -> Result<bool, BackendError> {
        let session = self.session(spec.session)?;
        let stat = async |path: &str| {
            let response = session.call(&Request::Exists(read(path))).await?;
            match (response.header.err, response.reply()) {
                (ErrorCode::OK, Ok(Reply::Stat(stat))) => Ok(Some(stat)),
                (ErrorCode::NO_NODE, _) => Ok(None),
                (error, _) => Err(self.rejection(path, error)),
            }
        };
        let (record, entry) = (self.record(&spec.lock), self.paths(spec)?);
        let (Some(record), Some(entry)) = try_join(stat(&record), stat(&entry[0])).await? else {
            return Ok(false);
        };
        Ok(u64::try_from(entry.ctime.saturating_sub(record.mtime)).is_ok_and(|age| age >= age_ms))
    }

    pub(super) async fn write_record(
        &self,
        spec: &EntrySpec,
        mut stored: Stored,
        dequeues: bool,
    ) -> Result<bool, BackendError> {
        let session = self.session(spec.session)?;
        if !self.prepare_records(&session).await? {
            stored.keep_ms = None;
        }
        let (entry, path) = (self.paths(spec)?, self.record(&spec.lock));
        let parts = if dequeues { entries::deletions(&entry) } else { entries::checks(&entry) };
        match self.has_private_records {
            true => self.write_private(&session, parts, &path, &stored).await,
            false => self.write_with_acl(&session, parts, &path, &stored, self.acl()).await,
        }
    }

    /// Writes the record at `path`, in one transaction with `parts`.
    pub(super) async fn write_with_acl<'a>(
        &self,
        session: &Session,
        mut parts: Vec<Op<'a>>,
        path: &'a str,
        stored: &'a Stored,
        acl: Vec<Acl<'a>>,
    ) -> Result<bool, BackendError> {
        // A znode's create mode cannot change, so delete and recreate it.
        if stored.version > 0 {
            parts.push(Op::Delete(Delete { path: Some(path), version: -1 }));
        }
        if let Some(value) = &stored.value {
            parts.push(keep(path, value, acl, stored.keep_ms));
        }
        match change(session, parts).await? {
            Ok(_) => Ok(true),
            Err(error) => self.not_written(path, error),
        }
    }

    /// Converts the failure of a write. The result is `false` if the caller must start over.
    pub(super) fn not_written(&self, path: &str, error: ErrorCode) -> Result<bool, BackendError> {
        match error {
            ErrorCode::NO_NODE | ErrorCode::NODE_EXISTS | ErrorCode::BAD_VERSION => {
                // An operator may have deleted the directory.
                *self.supports_ttl.lock() = None;
                Ok(false)
            }
            error => Err(self.rejection(path, error)),
        }
    }

    /// Reads a page of records on the query session, so that it cannot delay renewals.
    pub(super) async fn record_page(
        &self,
        prefix: &str,
        after: &str,
    ) -> Result<RecordPage, BackendError> {
        let session = self.query_session().await?;
        let names = self.record_names(&session, after.is_empty()).await?;
        let first = names.partition_point(|name| **name < *prefix || **name <= *after);
        let count = names[first..].partition_point(|name| name.starts_with(prefix));
        let page = &names[first..first + count.min(PAGE_RECORDS)];
        let reads: Vec<_> = page.chunks(BATCH).map(|it| self.read_batch(&session, it)).collect();
        let stored = try_join_all(reads).await?.into_iter().flatten();
        let records = page.iter().cloned().zip(stored).collect();
        let has_more = count > PAGE_RECORDS;
        if !has_more {
            *self.listing.lock() = None;
        }
        Ok(RecordPage { records, has_more })
    }

    /// Reads several records, in one request if the servers support that.
    async fn read_batch(
        &self,
        session: &Session,
        locks: &[String],
    ) -> Result<Vec<Stored>, BackendError> {
        if self.lacks_multi_read.load(Ordering::Relaxed) {
            let reads: Vec<_> = locks.iter().map(|lock| self.read_record(session, lock)).collect();
            return try_join_all(reads).await;
        }
        let paths: Vec<String> = locks.iter().map(|lock| self.record(lock)).collect();
        let reads = Multi::of(paths.iter().map(|path| ReadOp::GetData(read(path))));
        let response = session.call_slow(&Request::MultiRead(reads)).await?;
        let results = match (response.header.err, response.reply()) {
            (ErrorCode::OK, Ok(Reply::Multi(results))) if results.len() == paths.len() => results,
            (ErrorCode::UNIMPLEMENTED, _) => {
                self.lacks_multi_read.store(true, Ordering::Relaxed);
                return Err(BackendError::Unreachable("ZooKeeper is older than 3.6".to_owned()));
            }
            _ => return Err(unexpected_response()),
        };
        let convert = |(result, path): (OpResult<'_>, &String)| match result {
            OpResult::Data { data, .. } => Ok(stored(data)),
            OpResult::Failed(ErrorCode::NO_NODE) => Ok(Stored::default()),
            OpResult::Failed(error) => Err(self.rejection(path, error)),
            _ => Err(unexpected_response()),
        };
        results.iter().zip(&paths).map(convert).collect()
    }

    async fn record_names(
        &self,
        session: &Session,
        is_first: bool,
    ) -> Result<Arc<Vec<String>>, BackendError> {
        if let Some(listing) = &mut *self.listing.lock()
            && !is_first
            && listing.last_used.elapsed() < LISTING_IDLE_MAX
        {
            listing.last_used = Instant::now();
            return Ok(Arc::clone(&listing.names));
        }
        session.catch_up().await?;
        let directory = self.records_directory();
        let response = session.call_slow(&Request::GetChildren(read(&directory))).await?;
        let decode = |name: &str| name.replace("%2F", "/").replace("%25", "%");
        let mut names: Vec<_> =
            self.children(&directory, &response, |it| it.map(decode).collect())?;
        names.sort_unstable();
        let names = Arc::new(names);
        *self.listing.lock() =
            Some(Listing { names: Arc::clone(&names), last_used: Instant::now() });
        Ok(names)
    }

    pub(super) fn records_directory(&self) -> String {
        format!("{}/{RECORDS}", self.chroot)
    }

    /// Returns the path of a lock's run-once record. All records are in one flat directory, because
    /// a TTL znode with children does not expire.
    fn record(&self, lock: &str) -> String {
        let name = lock.replace('%', "%25").replace('/', "%2F");
        format!("{}/{RECORDS}/{name}", self.chroot)
    }

    /// Creates the records directory if it is missing. Returns whether TTL znodes are supported.
    async fn prepare_records(&self, session: &Session) -> Result<bool, BackendError> {
        if let Some(supports_ttl) = *self.supports_ttl.lock() {
            return Ok(supports_ttl);
        }
        let directory = self.records_directory();
        let path = format!("{directory}/%");
        let delete = || Op::Delete(Delete { path: Some(&path), version: -1 });
        let probe =
            |keep_ms| change(session, vec![keep(&path, &[], self.acl(), keep_ms), delete()]);
        let (mut keep_ms, mut has_made_directory) = (Some(1_000), false);
        loop {
            match probe(keep_ms).await? {
                // `NODE_EXISTS` means that another client is running the same probe.
                Ok(_) | Err(ErrorCode::NODE_EXISTS) => break,
                Err(ErrorCode::UNIMPLEMENTED) if keep_ms.is_some() => keep_ms = None,
                Err(ErrorCode::NO_NODE) if !has_made_directory => {
                    self.make_directory(session, &directory, PERSISTENT).await?;
                    has_made_directory = true;
                }
                Err(error) => return Err(self.rejection(&directory, error)),
            }
        }
        Ok(*self.supports_ttl.lock().insert(keep_ms.is_some()))
    }
}
