//! Writes run-once records to ZooKeeper.
//!
//! A record is replaced by deleting and creating it, because its writer may have no permission on
//! the old znode. Its version is therefore always 0, and cannot reject a late copy of an earlier
//! write. Instead, each write advances the version of a znode of the holder's queue entry.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lockkeeper_wire::jute::{Acl, Check, ErrorCode, Op, Request, SetData, perms};

use super::link::RawReply;
use super::session::Session;
use super::ttl_guard::{GUARD, TOMBSTONE};
use super::znodes::{ANYONE, PERSISTENT, change, create, delete, unexpected_response};
use super::{ZooKeeper, entries};
use crate::backends::{BackendError, EntrySpec, Stored, value};

/// The index of the znode that counts a holder's writes. Fewest waiters watch this one.
const COUNTER: usize = 1;

impl ZooKeeper {
    pub(super) async fn write_record(
        &self,
        spec: &EntrySpec,
        stored: Stored,
        dequeues: bool,
    ) -> Result<bool, BackendError> {
        let (session, entry) = (self.session(spec.session)?, self.paths(spec)?);
        let writes = self.ledger.lock().get(spec).map_or(0, |entry| entry.writes);
        let is_guarded = self.needs_guard(&session, spec, &stored.znode).await?;
        let data = stored.value.as_deref().or_else(|| is_guarded.then_some(TOMBSTONE));

        let directory = self.prepare_directory(&session).await?;
        let directory = directory.as_ref().map(RawReply::reply).transpose();
        let directory = directory.map_err(|_| unexpected_response())?;
        // A run that has started must be able to record its outcome.
        let mut acl = self.record_acl(directory.as_ref(), writes == 0 && stored.value.is_some())?;

        let description = value::of(spec);
        let mut parts = fence(&entry, writes, &description, dequeues);
        let pauses = self.pauses(&spec.lock);
        parts.extend(self.pause_operations(&pauses, &stored.pauses));

        let path = self.record(&spec.lock);
        let guard = format!("{path}/{GUARD}");
        if stored.znode.is_guarded {
            parts.push(delete(&guard));
        }
        if stored.version > 0 {
            parts.push(delete(&path));
        } else if data.is_some() {
            // A job must not start if its outcome cannot replace this record.
            parts.extend([create(&path, &[], self.acl(), PERSISTENT), delete(&path)]);
        }
        if is_guarded {
            // Every client that may replace the record must be able to delete its child.
            acl.push(Acl { perms: perms::DELETE, id: ANYONE });
        }
        parts.extend(data.map(|data| create(&path, data, acl, PERSISTENT)));
        parts.extend(is_guarded.then(|| create(&guard, &[], self.acl(), PERSISTENT)));

        match change(&session, parts).await? {
            Ok(_) => {
                self.ledger.lock().update(spec, |entry| entry.writes = writes + 1);
                Ok(true)
            }
            // An earlier write has succeeded without a response.
            Err(ErrorCode::BAD_VERSION) => {
                let version =
                    self.stat(&session, &entry[COUNTER]).await?.map_or(0, |it| it.version);
                self.ledger.lock().update(spec, |entry| entry.writes = version);
                Ok(false)
            }
            Err(ErrorCode::NO_NODE | ErrorCode::NODE_EXISTS) => {
                // An operator may have deleted the directory.
                self.has_records_directory.store(false, Ordering::Relaxed);
                Ok(false)
            }
            Err(error) => Err(self.rejection(&path, error)),
        }
    }

    /// Creates the records directory if it is missing. If records are private, returns the response
    /// that contains its ACL.
    pub(super) async fn prepare_directory(
        &self,
        session: &Arc<Session>,
    ) -> Result<Option<RawReply>, BackendError> {
        if !self.has_private_records && self.has_records_directory.load(Ordering::Relaxed) {
            return Ok(None);
        }

        let directory = self.records_directory();
        let request = Request::GetAcl(Some(&directory));
        let mut response = session.call(&request).await?;
        if response.header.err == ErrorCode::NO_NODE {
            self.make_directory(session, &directory, PERSISTENT).await?;
            response = session.call(&request).await?;
        }
        if response.header.err != ErrorCode::OK {
            return Err(self.rejection(&directory, response.header.err));
        }

        self.has_records_directory.store(true, Ordering::Relaxed);
        Ok(self.has_private_records.then_some(response))
    }
}

/// Builds the operations that fail a write unless the entry with the znodes `paths` exists and has
/// made `writes` writes. They count this write, or with `dequeues` delete the entry.
fn fence<'a>(paths: &'a [String], writes: i32, data: &'a [u8], dequeues: bool) -> Vec<Op<'a>> {
    let (path, version) = (Some(paths[COUNTER].as_str()), writes);
    let (counter, others) = match dequeues {
        true => (Op::Check(Check { path, version }), entries::deletions(paths)),
        false => (Op::SetData(SetData { path, data: Some(data), version }), entries::checks(paths)),
    };
    [counter].into_iter().chain(others).collect()
}
