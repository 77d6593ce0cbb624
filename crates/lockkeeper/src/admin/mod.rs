//! Administrative queries and commands.
//!
//! Queries about locks and sessions are linearizable: they reflect every operation that completed
//! before the query was sent. Each query costs one round trip to a server and one between servers.

pub(crate) mod access;
pub(crate) mod http;
#[cfg(feature = "schedule")]
pub(crate) mod mark;
#[cfg(feature = "schedule")]
mod pause;
mod survey;

use std::fmt;
use std::sync::Arc;

use lockkeeper_types::responses;
use lockkeeper_wire::native::resolve_once::Resolution;
use lockkeeper_wire::native::{self, request, response};
use tokio::time::Instant;

use crate::error::{Error, RefusedCode};
use crate::settings::Settings;
use crate::transport::control::{ControlConnection, ControlPool, Failed, Kind};
use crate::views::{
    Cluster, ClusterInfo, Lock, LockChange, LockEvent, LockInfo, Once, Onces, Output, Session,
    SessionDetails, SessionId, Silence,
};

/// The administrative API, returned by [`Client::admin`](crate::Client::admin).
///
/// Queries are retried on all endpoints for up to `connect_timeout`.
///
/// # Errors
///
/// Every call can fail with [`Error::Unreachable`], [`Error::NoQuorum`] or [`Error::Unavailable`].
/// A command that changes state fails with [`Error::Unknown`] if its response is lost. Check the
/// current state before you retry such a command.
#[derive(Clone, Copy)]
pub struct Admin<'a> {
    pub(crate) settings: &'a Arc<Settings>,
    pub(crate) control_pool: &'a ControlPool,
}

/// One page of a paginated list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// The items on this page, in order.
    pub items: Vec<T>,
    /// Whether more items follow. To get them, repeat the query with the last item as `after`.
    pub more: bool,
}

/// A stream of events for the locks with a given name prefix, returned by [`Admin::watch`].
pub struct Watch {
    connection: ControlConnection,
}

impl<'a> Admin<'a> {
    pub(crate) const fn new(settings: &'a Arc<Settings>, control_pool: &'a ControlPool) -> Self {
        Self { settings, control_pool }
    }

    /// Returns a lock with its holders and waiters, or `None` if the lock is not in use.
    ///
    /// `list_max` limits the length of the holder list and of the waiter list. The maximum is
    /// 1,000, and 0 selects the default of 100.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] if the name is invalid.
    pub async fn lock(&self, name: &str, list_max: u32) -> Result<Option<LockInfo>, Error> {
        let lock = name.to_owned();
        let query =
            request::Body::GetLock(native::GetLock { lock, list_max, with_same_name: false });
        match found(self.call(query, Kind::Repeatable).await)? {
            None => Ok(None),
            Some(response::Body::Lock(lock)) => {
                let is_in_use = lock.hold_count > 0 || lock.waiter_count > 0;
                Ok(is_in_use.then(|| lock.into()))
            }
            Some(other) => Err(unexpected(&other)),
        }
    }

    /// Returns the locks in use that have this name in any protocol. For `deploy`, these include
    /// ZooKeeper's `/deploy` and Consul's `deploy/.lock`. They do not exclude each other.
    ///
    /// The result of [`Admin::lock`] comes first. The other locks list only their first holder.
    ///
    /// # Errors
    ///
    /// The same errors as [`Admin::lock`].
    pub async fn locks_named(&self, name: &str, list_max: u32) -> Result<Vec<LockInfo>, Error> {
        let query = native::GetLock { lock: name.to_owned(), list_max, with_same_name: true };
        match found(self.call(request::Body::GetLock(query), Kind::Repeatable).await)? {
            None => Ok(Vec::new()),
            Some(response::Body::Lock(mut lock)) => {
                let others = std::mem::take(&mut lock.same_name);
                let own = (lock.hold_count > 0 || lock.waiter_count > 0).then_some(lock);
                Ok(own.into_iter().chain(others).map(Into::into).collect())
            }
            Some(other) => Err(unexpected(&other)),
        }
    }

    /// Like [`Admin::lock`], but returns the older [`Lock`] type, which has fewer fields.
    ///
    /// # Errors
    ///
    /// The same errors as [`Admin::lock`].
    pub async fn get_lock(&self, name: &str, list_max: u32) -> Result<Option<Lock>, Error> {
        Ok(self.lock(name, list_max).await?.map(Into::into))
    }

    /// Lists the locks that are in use and whose names start with `prefix`. The list is sorted by
    /// name and starts after the name `after`.
    ///
    /// `count_max` is the page size. The maximum is 10,000, and 0 selects the default of 1,000.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn locks(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: u32,
    ) -> Result<Page<LockInfo>, Error> {
        let (prefix, after) = (prefix.to_owned(), after.unwrap_or_default().to_owned());
        self.lock_page(native::ListLocks {
            prefix,
            after,
            count_max,
            only_awaited: false,
            compact: true,
        })
        .await
    }

    /// Like [`Admin::locks`], but lists only the locks that have waiters.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn awaited_locks(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: u32,
    ) -> Result<Page<LockInfo>, Error> {
        let (prefix, after) = (prefix.to_owned(), after.unwrap_or_default().to_owned());
        self.lock_page(native::ListLocks {
            prefix,
            after,
            count_max,
            only_awaited: true,
            compact: true,
        })
        .await
    }

    async fn lock_page(&self, query: native::ListLocks) -> Result<Page<LockInfo>, Error> {
        match self.call(request::Body::ListLocks(query), Kind::Repeatable).await? {
            response::Body::Locks(mut page) => {
                responses::expand_holds(&mut page.locks);
                Ok(Page::new(page.locks, page.more))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Like [`Admin::locks`], but returns the older [`Lock`] type.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn list_locks(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: u32,
    ) -> Result<Page<Lock>, Error> {
        let page = self.locks(prefix, after, count_max).await?;
        Ok(Page::new(page.items, page.more))
    }

    /// Returns a session with its held locks and queued requests, or `None` if it has ended.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn session(&self, id: SessionId) -> Result<Option<SessionDetails>, Error> {
        let query = request::Body::GetSession(native::GetSession { session: id.0 });
        match found(self.call(query, Kind::Repeatable).await)? {
            None => Ok(None),
            Some(response::Body::Session(session)) => Ok(Some(session.into())),
            Some(other) => Err(unexpected(&other)),
        }
    }

    /// Like [`Admin::session`], but returns the older [`Session`] type.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn get_session(&self, id: SessionId) -> Result<Option<Session>, Error> {
        Ok(self.session(id).await?.map(|details| details.session))
    }

    /// Lists live sessions without their locks. The list is sorted by ID and starts after the ID
    /// `after`.
    ///
    /// `count_max` is the page size, and 0 selects the server's default.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn sessions(
        &self,
        after: Option<SessionId>,
        count_max: u32,
    ) -> Result<Page<SessionDetails>, Error> {
        let after = after.map_or(0, |id| id.0);
        let query = request::Body::ListSessions(native::ListSessions { after, count_max });
        match self.call(query, Kind::Repeatable).await? {
            response::Body::Sessions(sessions) => Ok(Page::new(sessions.sessions, sessions.more)),
            other => Err(unexpected(&other)),
        }
    }

    /// Like [`Admin::sessions`], but returns the older [`Session`] type.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn list_sessions(
        &self,
        after: Option<SessionId>,
        count_max: u32,
    ) -> Result<Page<Session>, Error> {
        let Page { items, more } = self.sessions(after, count_max).await?;
        Ok(Page { items: items.into_iter().map(|details| details.session).collect(), more })
    }

    /// Returns the cluster status as seen by the responding server. This query works without a
    /// quorum.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn cluster(&self) -> Result<ClusterInfo, Error> {
        self.query_cluster(false).await
    }

    /// Like [`Admin::cluster`], but the responding server also connects to all other servers, and
    /// reports which of them are [down](crate::views::ServerInfo::is_down). This can take a few
    /// seconds. A server without a quorum is used only if no other server in the URL has one.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn probe_cluster(&self) -> Result<ClusterInfo, Error> {
        self.query_cluster(true).await
    }

    async fn query_cluster(&self, probe: bool) -> Result<ClusterInfo, Error> {
        let query = request::Body::ClusterStatus(native::ClusterStatus { probe });
        let is_final = |response: &response::Body| {
            !probe || matches!(response, response::Body::Cluster(it) if it.is_ready)
        };
        match self.query_current(query, is_final).await? {
            response::Body::Cluster(cluster) => Ok(cluster.into()),
            other => Err(unexpected(&other)),
        }
    }

    /// Like [`Admin::cluster`], but returns the older [`Cluster`] type.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn cluster_status(&self) -> Result<Cluster, Error> {
        Ok(self.cluster().await?.cluster)
    }

    /// Returns the restore grace period, or `None` if no grace period is in effect. The cluster
    /// grants no locks during this period.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn silence(&self) -> Result<Option<Silence>, Error> {
        Ok(self.cluster().await?.silence)
    }

    /// Returns the condition that must be met before the responding server joins a cluster. Returns
    /// `None` if the server has already joined.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn waits_for(&self) -> Result<Option<String>, Error> {
        Ok(self.cluster().await?.waits_for)
    }

    /// Returns the record of the run-once key `name` with its output, or `None` if there is no
    /// record.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn get_once(&self, name: &str) -> Result<Option<Once>, Error> {
        let query = request::Body::GetOnce(native::GetOnce { name: name.to_owned() });
        match found(self.call(query, Kind::Repeatable).await)? {
            None => Ok(None),
            Some(response::Body::Once(once)) => Ok(Some(once.into())),
            Some(other) => Err(unexpected(&other)),
        }
    }

    /// Lists the run-once keys that start with `prefix`, without their output. The list is sorted
    /// by name and starts after the name `after`.
    ///
    /// If `noted` is set, the list contains only running, interrupted and periodic keys.
    /// `count_max` is the page size. The maximum is 10,000, and 0 selects the default of 1,000.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn list_onces(
        &self,
        prefix: &str,
        after: Option<&str>,
        noted: bool,
        count_max: u32,
    ) -> Result<Onces, Error> {
        self.onces(native::ListOnces { noted, ..onces_query(prefix, after, count_max) }).await
    }

    /// Like [`Admin::list_onces`], but with the history of each recurring or unfinished key.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn list_onces_with_history(
        &self,
        prefix: &str,
        after: Option<&str>,
        noted: bool,
        count_max: u32,
    ) -> Result<Onces, Error> {
        let query = onces_query(prefix, after, count_max);
        self.onces(native::ListOnces { noted, history: true, ..query }).await
    }

    /// Like [`Admin::list_onces`], for the keys whose [expired records](Admin::forget_expired)
    /// still take up space on ZooKeeper. This machine's clock selects them.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn list_expired_onces(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: u32,
    ) -> Result<Onces, Error> {
        let query = onces_query(prefix, after, count_max);
        self.onces(native::ListOnces { expired: true, ..query }).await
    }

    async fn onces(&self, mut query: native::ListOnces) -> Result<Onces, Error> {
        let wanted = if query.count_max == 0 { 1_000 } else { query.count_max.min(10_000) };
        let mut page = self.onces_page(query.clone()).await?;

        // An external backend returns a partial page if a scan takes long.
        while !page.scanned.is_empty() && page.onces.len() < wanted as usize {
            query.after = std::mem::take(&mut page.scanned);
            query.count_max = wanted - u32::try_from(page.onces.len()).unwrap_or(0);
            let mut rest = self.onces_page(query.clone()).await?;
            page.onces.append(&mut rest.onces);
            page.damaged.append(&mut rest.damaged);
            page.more = rest.more;
            page.scanned = rest.scanned;
        }
        Ok(page.into())
    }

    async fn onces_page(&self, query: native::ListOnces) -> Result<native::Onces, Error> {
        match self.call(request::Body::ListOnces(query), Kind::Repeatable).await? {
            response::Body::Onces(onces) => Ok(onces),
            other => Err(unexpected(&other)),
        }
    }

    /// Deletes the record of a run-once key if its latest attempt has the fencing token `if_token`.
    /// The next request for the key then runs the job, even after a restore from a backup.
    ///
    /// Pass 0 as `if_token` for a damaged record, and after a restore for a key that has no record.
    ///
    /// # Errors
    ///
    /// - [`Error::Busy`] while a client is running the job.
    /// - [`Error::Refused`] with [`RefusedCode::StaleToken`] or [`RefusedCode::NotBegun`].
    /// - [`Error::Unknown`] if the response was lost.
    pub async fn forget_once(&self, name: &str, if_token: u64) -> Result<(), Error> {
        let name = name.to_owned();
        self.change(request::Body::ForgetOnce(native::ForgetOnce { name, if_token })).await
    }

    /// Records that an interrupted run did complete, without running anything. Later calls replay
    /// `output`. `if_token` is the fencing token of the run's latest attempt.
    ///
    /// In a restored cluster that is not trusted yet, token 0 records a one-time key that has no
    /// record.
    ///
    /// # Errors
    ///
    /// - [`Error::Busy`] while a client holds the key's lock.
    /// - [`Error::Refused`] with [`RefusedCode::StaleToken`] if that attempt has completed or is
    ///   not the latest, or [`RefusedCode::NotBegun`] if the key has no record.
    /// - [`Error::Unknown`] if the response was lost.
    pub async fn complete_interrupted(
        &self,
        name: &str,
        if_token: u64,
        output: Output,
    ) -> Result<(), Error> {
        self.resolve(name, if_token, Resolution::Completed(output.into())).await
    }

    /// Like [`Admin::forget_once`], but only if the attempt `if_token` is still interrupted. A key
    /// that has been marked as completed in the meantime keeps its record.
    ///
    /// # Errors
    ///
    /// The same errors as [`Admin::complete_interrupted`].
    pub async fn forget_interrupted(&self, name: &str, if_token: u64) -> Result<(), Error> {
        self.resolve(name, if_token, Resolution::Forgotten(true)).await
    }

    /// Deletes a key's record from ZooKeeper if its retention has elapsed on ZooKeeper's clock.
    /// Such a record counts as absent, but takes up space until a client sweeps it.
    ///
    /// # Errors
    ///
    /// [`Error::Busy`] while a client holds the key's lock, and [`Error::Refused`] with
    /// [`RefusedCode::StaleToken`] if the record has not expired, or [`RefusedCode::NotBegun`] if
    /// there is none.
    pub async fn forget_expired(&self, name: &str) -> Result<(), Error> {
        self.resolve(name, 0, Resolution::Expired(true)).await
    }

    async fn resolve(&self, name: &str, if_token: u64, how: Resolution) -> Result<(), Error> {
        let resolve =
            native::ResolveOnce { name: name.to_owned(), if_token, resolution: Some(how) };
        self.change(request::Body::ResolveOnce(resolve)).await
    }

    /// Sets the size from which the run-once store rejects new keys. Every server keeps the whole
    /// store in memory.
    ///
    /// # Errors
    ///
    /// - [`Error::Refused`] with [`RefusedCode::LimitReached`] if the limit is below 1 MiB or the
    ///   current usage, or above 1 TiB.
    /// - [`Error::Unknown`] if the response was lost. The call is safe to retry.
    pub async fn set_once_limit(&self, bytes_max: u64) -> Result<(), Error> {
        self.change(request::Body::SetOnceLimit(native::SetOnceLimit { bytes_max })).await
    }

    /// Declares that no run-once job ran between the time of the backup and the time of the
    /// restore. Keys without a record are then treated as new.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if the response was lost. The call is safe to retry.
    pub async fn trust_onces(&self) -> Result<(), Error> {
        self.change(request::Body::TrustOnces(native::TrustOnces {})).await
    }

    /// Ends the restore grace period, so that the cluster grants locks again. Call this only when
    /// no client of the old cluster is still running.
    ///
    /// # Errors
    ///
    /// [`Error::Unknown`] if the response was lost. The call is safe to retry.
    pub async fn end_silence(&self) -> Result<(), Error> {
        self.change(request::Body::EndSilence(native::EndSilence {})).await
    }

    /// Subscribes to all future events of the locks whose names start with `prefix`.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn watch(&self, prefix: &str) -> Result<Watch, Error> {
        let query = request::Body::Watch(native::Watch { prefix: prefix.to_owned() });
        let result = self.control_pool.call(self.settings, query, Kind::Repeatable).await;
        match result? {
            (response::Body::Done(_), connection) => Ok(Watch { connection }),
            (other, _) => Err(unexpected(&other)),
        }
    }

    /// Revokes the grant of `lock` that has the fencing token `if_token`. The lock passes to the
    /// next waiter when the holder releases it, or after one TTL.
    ///
    /// If `now` is set, the lock passes on immediately. Mutual exclusion is then not guaranteed for
    /// up to one TTL, because the holder may not have been notified yet.
    ///
    /// # Errors
    ///
    /// - [`Error::Refused`] with [`RefusedCode::StaleToken`] if that hold has ended.
    /// - [`Error::Unknown`] if the response was lost.
    pub async fn revoke(&self, lock: &str, if_token: u64, now: bool) -> Result<(), Error> {
        self.revoke_with_reason(lock, if_token, now, "").await
    }

    /// Like [`Admin::revoke`], with a reason of at most 256 bytes for the lock's history.
    ///
    /// # Errors
    ///
    /// The same errors as [`Admin::revoke`].
    pub async fn revoke_with_reason(
        &self,
        lock: &str,
        if_token: u64,
        now: bool,
        reason: &str,
    ) -> Result<(), Error> {
        let (lock, reason) = (lock.to_owned(), reason.to_owned());
        self.change(request::Body::Revoke(native::Revoke { lock, if_token, now, reason })).await
    }

    /// Revokes a session in the same way as [`Admin::revoke`] revokes a lock. If `now` is set, the
    /// session ends immediately.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with [`RefusedCode::UnknownSession`], or [`Error::Unknown`].
    pub async fn revoke_session(&self, id: SessionId, now: bool) -> Result<(), Error> {
        self.revoke_session_with_reason(id, now, "").await
    }

    /// Like [`Admin::revoke_session`], with a reason of at most 256 bytes for the lock history.
    ///
    /// # Errors
    ///
    /// The same errors as [`Admin::revoke_session`].
    pub async fn revoke_session_with_reason(
        &self,
        id: SessionId,
        now: bool,
        reason: &str,
    ) -> Result<(), Error> {
        let revoke = native::RevokeSession { session: id.0, now, reason: reason.to_owned() };
        self.change(request::Body::RevokeSession(revoke)).await
    }

    /// Adds a server that was started in join mode, and waits until it has caught up and is a
    /// voter. If the server is already a member, the call updates its peer address.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with [`RefusedCode::Membership`], or [`Error::Unknown`].
    pub async fn add_member(&self, node: u64, peer_address: &str) -> Result<(), Error> {
        self.add(node, peer_address, false).await
    }

    /// Adds several servers, each given as a node ID and a peer address. They all become voters in
    /// one step. A single-node cluster can therefore grow without ever having exactly two voters. A
    /// cluster with two voters stalls if either one fails.
    ///
    /// # Errors
    ///
    /// - [`Error::Refused`] with [`RefusedCode::Membership`], or with [`RefusedCode::BadRequest`]
    ///   if the server is too old to support this request.
    /// - [`Error::Unknown`] if the response was lost.
    pub async fn add_members(&self, members: &[(u64, String)]) -> Result<(), Error> {
        let member = |(node, peer_address): &(u64, String)| native::AddMember {
            node: *node,
            peer_address: peer_address.clone(),
            learner: false,
        };
        let members = members.iter().map(member).collect();
        self.change(request::Body::AddMembers(native::AddMembers { members })).await
    }

    /// Adds a server as a learner (a non-voting member), and waits until it has caught up.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with [`RefusedCode::Membership`], or [`Error::Unknown`].
    pub async fn add_learner(&self, node: u64, peer_address: &str) -> Result<(), Error> {
        self.add(node, peer_address, true).await
    }

    async fn add(&self, node: u64, peer_address: &str, learner: bool) -> Result<(), Error> {
        let peer_address = peer_address.to_owned();
        let add = native::AddMember { node, peer_address, learner };
        self.change(request::Body::AddMember(add)).await
    }

    /// Removes a server from the cluster. If it is the leader, it transfers leadership first.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with [`RefusedCode::Membership`], or [`Error::Unknown`].
    pub async fn remove_member(&self, node: u64) -> Result<(), Error> {
        self.change(request::Body::RemoveMember(native::RemoveMember { node })).await
    }

    /// Transfers leadership to the node `to`, or to the best candidate if `to` is `None`.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] with [`RefusedCode::Membership`], or [`Error::Unknown`].
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<(), Error> {
        let to = to.unwrap_or(0);
        let body = request::Body::TransferLeadership(native::TransferLeadership { to });
        self.change(body).await
    }

    /// Returns a point-in-time backup in the file format that `cluster restore` reads. The whole
    /// backup is held in memory, and is about as large as the servers' in-memory state.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Admin#errors).
    pub async fn backup(&self) -> Result<Vec<u8>, Error> {
        let query = request::Body::TakeBackup(native::TakeBackup {});
        let result = self.control_pool.call(self.settings, query, Kind::Repeatable).await;
        let (mut response, mut connection) = result?;
        let mut backup = Vec::new();
        loop {
            match response {
                response::Body::BackupChunk(chunk) => {
                    backup.extend_from_slice(&chunk.data);
                    if chunk.last {
                        self.control_pool.keep(connection);
                        return Ok(backup);
                    }
                }
                response::Body::Unavailable(why) => return Err(responses::unavailable(&why)),
                other => return Err(unexpected(&other)),
            }
            response = self.settings.background.within(connection.receive_next_part()).await?;
        }
    }

    pub(crate) async fn end_session(&self, id: SessionId, secret: [u8; 16]) -> Result<(), Error> {
        let (session, secret) = (id.0, secret.to_vec());
        let body = request::Body::EndSession(native::EndSession { session, secret });
        match self.call(body, Kind::Repeatable).await {
            Ok(_) => Ok(()),
            // The request was a retry, or the session had already expired.
            Err(Error::Refused(rejection)) if rejection.code == RefusedCode::UnknownSession => {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    async fn change(&self, body: request::Body) -> Result<(), Error> {
        match self.call(body, Kind::Change).await? {
            response::Body::Done(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends a command that consists of several requests over one connection.
    pub(crate) async fn change_in_parts(&self, bodies: Vec<request::Body>) -> Result<(), Error> {
        let mut bodies = bodies.into_iter();
        let Some(first) = bodies.next() else { return Ok(()) };
        let (mut response, mut connection) =
            self.control_pool.call(self.settings, first, Kind::Change).await?;
        for body in bodies {
            let until = Instant::now() + self.settings.connect_timeout;
            let result = connection.call_once(body, Kind::Change, until).await;
            response = match result {
                Ok(response) => response,
                Err(Failed::Retryable(error) | Failed::Permanent(error)) => return Err(error),
            };
        }
        self.control_pool.keep(connection);
        match response {
            response::Body::Done(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns 64 random bits.
    #[cfg(feature = "tls")]
    pub(crate) fn random(&self) -> Result<u64, Error> {
        let bits = self.settings.network.random();
        bits.map_err(|error| {
            Error::Config(format!("cannot get random numbers from the system: {error}"))
        })
    }

    async fn call(&self, body: request::Body, kind: Kind) -> Result<response::Body, Error> {
        let (response, connection) = self.control_pool.call(self.settings, body, kind).await?;
        self.control_pool.keep(connection);
        Ok(response)
    }
}

impl<T> Page<T> {
    fn new<U: Into<T>>(items: Vec<U>, more: bool) -> Self {
        Self { items: items.into_iter().map(Into::into).collect(), more }
    }
}

impl Watch {
    /// Like [`Watch::next_change`], but returns the older [`LockEvent`] type.
    ///
    /// # Errors
    ///
    /// The same errors as [`Watch::next_change`].
    pub async fn next(&mut self) -> Result<LockEvent, Error> {
        Ok(self.next_change().await?.event)
    }

    /// Waits for the next lock event. This method is cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks, or if the server closes the watch because the caller reads
    /// events too slowly. A new watch does not replay missed events, so query the locks again after
    /// you start one.
    pub async fn next_change(&mut self) -> Result<LockChange, Error> {
        match self.connection.receive().await? {
            response::Body::WatchEvent(event) => Ok(event.into()),
            response::Body::Unavailable(why) => Err(Error::Unavailable { message: why.message }),
            other => Err(unexpected(&other)),
        }
    }
}

impl fmt::Debug for Admin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Admin({})", self.settings.url)
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Watch")
    }
}

fn onces_query(prefix: &str, after: Option<&str>, count_max: u32) -> native::ListOnces {
    let prefix = prefix.to_owned();
    let after = after.unwrap_or_default().to_owned();
    native::ListOnces { prefix, after, count_max, ..Default::default() }
}

/// Maps a "not found" error to `None`.
fn found(response: Result<response::Body, Error>) -> Result<Option<response::Body>, Error> {
    match response {
        Ok(response) => Ok(Some(response)),
        Err(Error::Refused(rejection))
            if matches!(rejection.code, RefusedCode::NotFound | RefusedCode::UnknownSession) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

pub(crate) fn unexpected(response: &response::Body) -> Error {
    Error::Unknown { message: format!("unexpected response from the server: {response:?}") }
}
