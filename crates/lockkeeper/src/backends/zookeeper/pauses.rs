//! Stores the pauses of a job in a znode beside its record.
//!
//! Like a record, the znode is replaced by deleting and creating it, so its version is always 0. A
//! child with a random name, the *stamp*, identifies its contents instead. The holder of the key's
//! lock checks the stamp in each write of a recurring job's record.
//!
//! An operator leaves the record alone, because nothing shows whether its holder has replaced it.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_wire::jute::{
    Acl, Check, ErrorCode, Multi, Op, OpResult, ReadOp, Reply, Request, perms,
};
use tokio::time::{sleep, timeout};

use super::ZooKeeper;
use super::link::RawReply;
use super::session::Session;
use super::znodes::{ANYONE, PERSISTENT, change, create, delete, read, unexpected_response};
use crate::backends::{Backend, BackendError, StoredPauses};

/// What precedes the key in the name of the znode. No key is encoded like this.
pub(super) const PREFIX: &str = "%pauses-";
const CLOSE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl ZooKeeper {
    pub(super) async fn read_pauses(
        &self,
        session: &Session,
        lock: &str,
    ) -> Result<StoredPauses, BackendError> {
        // If a write separates the two reads, the stamp is the stale one.
        let path = self.pauses(lock);
        let reads = Multi::of([ReadOp::GetChildren(read(&path)), ReadOp::GetData(read(&path))]);
        let response = session.call(&Request::MultiRead(reads)).await?;
        let results = match (response.header.err, response.reply()) {
            (ErrorCode::OK, Ok(Reply::Multi(results))) => results,
            (ErrorCode::OK, _) => return Err(unexpected_response()),
            (error, _) => return Err(self.rejection(&path, error)),
        };

        let mut results = results.iter();
        match results.next().zip(results.next()) {
            Some((OpResult::Children(names), data)) => {
                let stamps = names.iter().flatten().map(|name| format!("{path}/{name}")).collect();
                Ok(StoredPauses { stamps, ..self.pauses_in(&data, &path)? })
            }
            Some((failed, _)) => self.pauses_in(&failed, &path),
            None => Err(unexpected_response()),
        }
    }

    /// Converts the result of reading the data at `path`. The pauses have no stamp.
    pub(super) fn pauses_in(
        &self,
        result: &OpResult<'_>,
        path: &str,
    ) -> Result<StoredPauses, BackendError> {
        let value = match result {
            OpResult::Data { data, .. } => Some(data.unwrap_or_default().to_vec()),
            OpResult::Failed(ErrorCode::NO_NODE) => None,
            OpResult::Failed(error) => return Err(self.rejection(path, *error)),
            _ => return Err(unexpected_response()),
        };
        Ok(StoredPauses { value, ..StoredPauses::default() })
    }

    /// Replaces the pauses `old` in a session of its own. No late copy of the request can follow
    /// the end of that session.
    pub(super) async fn replace_pauses(
        &self,
        lock: &str,
        old: &StoredPauses,
        new: Option<&[u8]>,
    ) -> Result<bool, BackendError> {
        let ttl = Self::CAPABILITIES.shortest_lease;
        let session = Arc::new(Session::open(&self.ensemble, ttl).await?);
        let replaced = self.replace_in(&session, lock, old, new).await;

        let is_doubtful = replaced.as_ref().is_err_and(BackendError::is_transient);
        let close = async {
            while session.call(&Request::CloseSession).await.is_err_and(|it| it.is_transient())
                && is_doubtful
            {
                sleep(CLOSE_RETRY_INTERVAL).await;
            }
        };
        // The session expires within this time.
        let _ = timeout(2 * session.timeout(), close).await;

        replaced.map_err(|error| match error {
            BackendError::SessionGone => {
                BackendError::Unreachable("the request's ZooKeeper session expired".to_owned())
            }
            error => error,
        })
    }

    async fn replace_in(
        &self,
        session: &Arc<Session>,
        lock: &str,
        old: &StoredPauses,
        new: Option<&[u8]>,
    ) -> Result<bool, BackendError> {
        let directory = self.prepare_directory(session).await?;
        let directory = directory.as_ref().map(RawReply::reply).transpose();
        let directory = directory.map_err(|_| unexpected_response())?;
        let mut acl = self.record_acl(directory.as_ref(), new.is_some())?;
        // Every client that may replace the pauses must be able to delete their stamp.
        acl.push(Acl { perms: perms::DELETE, id: ANYONE });

        let (record, path) = (self.record(lock), self.pauses(lock));
        let random = getrandom::u64().map_err(|why| BackendError::Refused(why.to_string()))?;
        let stamp = format!("{path}/{random:016x}");
        let mut parts = vec![exists(&record)];
        parts.extend(deletion(&path, old));
        if let Some(new) = new {
            parts.push(create(&path, new, acl, PERSISTENT));
            parts.push(create(&stamp, &[], self.acl(), PERSISTENT));
        }

        match change(session, parts).await? {
            Ok(_) => Ok(true),
            Err(ErrorCode::NO_NODE | ErrorCode::NODE_EXISTS) => Ok(false),
            Err(error) => Err(self.rejection(&path, error)),
        }
    }

    /// Builds what a write of the record does with the `pauses` at `path`.
    pub(super) fn pause_operations<'a>(
        &self,
        path: &'a str,
        pauses: &'a StoredPauses,
    ) -> Vec<Op<'a>> {
        match &pauses.value {
            Some(_) if pauses.are_kept => {
                vec![exists(pauses.stamps.first().map_or(path, String::as_str))]
            }
            Some(_) => deletion(path, pauses),
            // ZooKeeper has no check for a missing znode.
            None if pauses.may_change => {
                vec![create(path, &[], self.acl(), PERSISTENT), delete(path)]
            }
            None => Vec::new(),
        }
    }
}

const fn exists(path: &str) -> Op<'_> {
    Op::Check(Check { path: Some(path), version: -1 })
}

/// Builds the operations that delete the `pauses` at `path`, and fail if they were replaced.
fn deletion<'a>(path: &'a str, pauses: &'a StoredPauses) -> Vec<Op<'a>> {
    let stamps = pauses.stamps.iter().map(|stamp| delete(stamp));
    stamps.chain(pauses.value.is_some().then(|| delete(path))).collect()
}
