//! Semaphores on ZooKeeper. Their entries have the names of exclusive ones, so every other lock
//! recipe waits for them. The permits are in the data.

use futures_util::future::try_join_all;
use lockkeeper_wire::jute::{ErrorCode, Op, Read, Reply, Request, SetData};
use tokio::sync::mpsc;

use super::ZooKeeper;
use super::session::Session;
use super::znodes::{change, read};
use crate::backends::{Backend, BackendError, EntrySpec, QueueEntry, value};
use crate::views::Mode;

impl ZooKeeper {
    /// Loads the modes that decide whether `own` is granted, or else which entries are holders.
    /// Removes the entries that were deleted since the listing.
    pub(super) async fn load_permits(
        &self,
        session: &Session,
        lock: &str,
        entries: &mut Vec<QueueEntry>,
        own: Option<&EntrySpec>,
    ) -> Result<(), BackendError> {
        let names = own.map(|own| self.names(own));
        let is_own = |entry: &QueueEntry| Some(&entry.names) == names.as_ref();
        let mode = match (own, entries.first()) {
            (Some(own), _) => Some(own.mode),
            (None, Some(first)) => self.mode_of(session, lock, first).await?,
            (None, None) => None,
        };
        let Some(mode @ Mode::Permits { of, .. }) = mode else { return Ok(()) };
        // Each entry takes a permit, so only the first `of` can be holders. A deleted entry makes
        // room for another, which is then loaded too.
        let mut before = entries.iter().position(is_own).unwrap_or(entries.len());
        let mut loaded = 0;
        while let unknown @ [_, ..] = &entries[loaded..before.min(of as usize)] {
            let loads: Vec<_> = unknown.iter().map(|it| self.mode_of(session, lock, it)).collect();
            for mode in try_join_all(loads).await? {
                if let Some(mode) = mode {
                    entries[loaded].mode = mode;
                    loaded += 1;
                } else {
                    entries.remove(loaded);
                    before -= 1;
                }
            }
        }
        let Some(own) = entries.get_mut(before) else { return Ok(()) };
        own.mode = mode;
        if let [.., predecessor] = &mut entries[loaded..before] {
            predecessor.mode = self.mode_of(session, lock, predecessor).await?.unwrap_or(mode);
        }
        Ok(())
    }

    /// Returns `None` if the entry has been deleted.
    async fn mode_of(
        &self,
        session: &Session,
        lock: &str,
        entry: &QueueEntry,
    ) -> Result<Option<Mode>, BackendError> {
        if entry.of.is_none() {
            return Ok(Some(entry.mode));
        }
        let path = format!("{}/{}", self.directory(lock), entry.names[0]);
        let response = session.call(&Request::GetData(read(&path))).await?;
        match (response.header.err, response.reply()) {
            (ErrorCode::OK, Ok(Reply::DataStat(data, _))) => {
                Ok(Some(data.and_then(value::read).map_or(entry.mode, |(mode, _)| mode)))
            }
            (ErrorCode::NO_NODE, _) => Ok(None),
            (error, _) => Err(self.rejection(&path, error)),
        }
    }

    /// Rewrites the last znode of a granted entry, which wakes the next waiter.
    pub(super) async fn announce_grant(&self, spec: &EntrySpec) -> Result<(), BackendError> {
        let (session, paths) = (self.session(spec.session)?, self.paths(spec)?);
        let (path, data) = (paths.last().map(String::as_str), value::of(spec));
        let rewrite = Op::SetData(SetData { path, data: Some(&data), version: -1 });
        match change(&session, vec![rewrite]).await? {
            // A deletion wakes the waiter too.
            Ok(_) | Err(ErrorCode::NO_NODE) => Ok(()),
            Err(error) => Err(self.rejection(&paths[0], error)),
        }
    }

    /// Waits until the znode at `path` has been rewritten or deleted, or the connection closes.
    pub(super) async fn await_grant(
        &self,
        session: &Session,
        path: &str,
    ) -> Result<(), BackendError> {
        let (changed, mut events) = mpsc::unbounded_channel();
        let get = Request::GetData(Read { path: Some(path), watch: true });
        let response = session.watch(&get, path, &changed).await?;
        drop(changed);
        match (response.header.err, response.reply()) {
            (ErrorCode::OK, Ok(Reply::DataStat(_, stat))) if stat.version == 0 => {
                events.recv().await;
                Ok(())
            }
            (ErrorCode::OK | ErrorCode::NO_NODE, _) => Ok(()),
            (error, _) => Err(self.rejection(path, error)),
        }
    }
}
