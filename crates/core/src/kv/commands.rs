//! Execution and authorization of commands on etcd keys, leases and users.
//!
//! A lease is a session without a secret, so any client that knows its ID may renew it. It ends
//! like any other session, and its keys are deleted in the same log entry.

use std::sync::Arc;

use super::transaction::RunOptions;
use super::{
    KeyCost, KeyError, KeyOp, KeyPlace, KeyRange, KeyTxn, KeyUsers, Keys, UserError, UserOp,
};
use crate::access::Ids;
use crate::model::{ApplyContext, Outcome};
use crate::sessions::Session;
use crate::{
    Command, EndReason, FeatureLevel, IdRef, LEASE_S_MAX, Limit, OwnerRef, Refusal, Reply, Right,
    SESSIONS_MAX, SessionId, StateMachine,
};

/// The amount by which a restore advances the etcd revision. Without this jump, a client that saw
/// revisions newer than the backup could mistake new changes for changes that it has already seen.
const RESTORE_LEAP: i64 = 1_000_000_000;

impl StateMachine {
    /// Returns the etcd key-value store.
    #[must_use]
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the TTL of an etcd lease in seconds, or `None` if the lease does not exist.
    #[must_use]
    pub fn lease_seconds(&self, lease: SessionId) -> Option<u64> {
        self.sessions.get(&lease)?.lease_s
    }

    /// Like [`Self::lease_seconds`], but also returns `None` if an operator has revoked the lease.
    #[must_use]
    pub fn renewable_lease_seconds(&self, lease: SessionId) -> Option<u64> {
        self.sessions.get(&lease).filter(|session| !session.must_expire())?.lease_s
    }

    /// Iterates over the IDs of all etcd leases in unspecified order.
    pub fn key_leases(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.sessions.iter().filter(|(_, session)| session.lease_s.is_some()).map(|(id, _)| *id)
    }

    /// Returns the etcd users and roles.
    #[must_use]
    pub fn key_users(&self) -> &KeyUsers {
        &self.key_users
    }

    /// Returns the name of an authenticated etcd user, after checking that its password has not
    /// changed since it logged in.
    ///
    /// # Errors
    ///
    /// Returns [`UserError::NoUser`] if `user` is `None`, and [`UserError::OldUser`] if the user
    /// was deleted or its password was changed.
    pub fn known_user<'a>(&self, user: Option<(&'a str, u64)>) -> Result<&'a str, UserError> {
        let (user, changed) = user.ok_or(UserError::NoUser)?;
        let is_known = self.key_users.password(user).is_some_and(|(_, now)| now == changed);
        if is_known { Ok(user) } else { Err(UserError::OldUser) }
    }

    /// Checks that an etcd user may execute `command`. `user` is the name and password revision, or
    /// `None` for an unauthenticated client.
    ///
    /// # Errors
    ///
    /// Returns a [`UserError`] if the user is not authenticated or lacks permission.
    pub fn judge_user(
        &self,
        user: Option<(&str, u64)>,
        command: &Command<'_>,
    ) -> Result<(), UserError> {
        let users = &self.key_users;
        // Granting a lease needs no permission, because a lease has no effect without keys.
        if !users.are_checked() || matches!(command, Command::GrantLease { .. }) {
            return Ok(());
        }
        let user = self.known_user(user)?;
        let is_allowed = match command {
            Command::Keys(txn) => users.may_run(user, txn, &self.keys),
            Command::RevokeLease { lease } => {
                let delete =
                    |key| KeyOp::Delete { range: KeyRange::one(key), wants_previous: false };
                let then = self.keys.of_lease(*lease).map(|key| delete(key)).collect();
                users.may_run(user, &KeyTxn { then, ..KeyTxn::default() }, &self.keys)
            }
            _ => users.is_root(user),
        };
        if is_allowed { Ok(()) } else { Err(UserError::NotAllowed) }
    }

    /// Executes an etcd command that [`Self::judge_user`] has authorized.
    pub(crate) fn execute_kv(
        &mut self,
        command: &Command<'_>,
        ids: Option<&[IdRef<'_>]>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        match *command {
            Command::Keys(ref txn) => self.change_keys(txn, ids, context.wants_reply),
            Command::CompactKeys { revision } => self.compact_keys(revision),
            Command::GrantLease { lease, seconds, ref owner } => {
                self.grant_lease(lease, seconds, owner, ids.map(Ids::new), context)
            }
            Command::RevokeLease { lease } => self.revoke_lease(lease, context),
            Command::ChangeKeyUsers(ref op) => self.change_users(op),
            Command::SetKeyAlarm { server, is_on } => {
                self.set_alarm(server, is_on);
                Ok(Reply::Done)
            }
            Command::SetKeyServer { server, ref profile } => {
                let servers = Arc::make_mut(&mut self.keys.servers);
                servers.remove(&server);
                servers.extend(profile.clone().map(|profile| (server, profile)));
                Ok(Reply::Done)
            }
            // No other command can be wrapped in `AsKeyUser`.
            _ => Err(Refusal::InvalidName),
        }
    }

    fn change_users(&mut self, op: &UserOp<'_>) -> Outcome {
        let mut op = *op;
        // As in etcd, the request succeeds, but a user created without a password does not get one.
        if self.feature_level >= FeatureLevel::VERSIONED_PASSWORDS
            && let UserOp::SetPassword { user, password } = &mut op
            && self.key_users.is_passwordless(user)
        {
            *password = None;
        }
        self.key_users.change(&op).map_err(Refusal::KeyUser)?;
        Ok(Reply::Done)
    }

    fn set_alarm(&mut self, server: u64, is_on: bool) {
        let _ = match is_on {
            true => self.keys.alarms.insert(server),
            false => self.keys.alarms.remove(&server),
        };
    }

    /// Runs a transaction. The reply is [`Reply::Done`] if no response was built.
    fn change_keys(
        &mut self,
        txn: &KeyTxn<'_>,
        ids: Option<&[IdRef<'_>]>,
        wants_reply: bool,
    ) -> Outcome {
        let has_budget = self.feature_level >= FeatureLevel::KEY_BUDGETS;
        let cost = || self.keys.cost(txn, KeyCost::MAX);
        if has_budget {
            cost().map_err(Refusal::Keys)?;
        }
        let builds_reply = wants_reply && (has_budget || cost().is_ok());
        let sessions = &self.sessions;
        let is_lease = |lease| sessions.get(&lease).is_some_and(|it| it.lease_s.is_some());
        let payer = self.payer(ids.unwrap_or_default().iter().copied(), &self.keys.charges);
        let options =
            RunOptions { builds_reply, counts_own_keys: has_budget, payer: payer.as_ref() };
        let reply = self.keys.run(txn, options, is_lease).map_err(Refusal::Keys)?;
        Ok(if builds_reply { Reply::Keys(reply) } else { Reply::Done })
    }

    fn compact_keys(&mut self, revision: i64) -> Outcome {
        self.keys.compact(revision).map_err(Refusal::Keys)?;
        Ok(Reply::Done)
    }

    pub(crate) fn sweep_keys(&mut self) {
        self.keys.sweep();
    }

    fn grant_lease(
        &mut self,
        lease: SessionId,
        seconds: u64,
        owner: &OwnerRef<'_>,
        ids: Option<Ids>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        if !self.keys.alarms.is_empty() {
            return Err(Refusal::Keys(KeyError::Full));
        }
        if lease == SessionId(0) || self.sessions.get(&lease).is_some() {
            return Err(Refusal::Keys(KeyError::LeaseExists));
        }
        if self.sessions.len() >= SESSIONS_MAX {
            return Err(Refusal::limit(Limit::Sessions));
        }
        if !(1..=LEASE_S_MAX).contains(&seconds) {
            return Err(Refusal::limit(Limit::LeaseSeconds));
        }
        let session = Session::lease(seconds, owner, context.at)?;
        self.add_session(lease, Session { ids, ..session }, context)
    }

    fn revoke_lease(&mut self, lease: SessionId, context: &mut ApplyContext<'_>) -> Outcome {
        if self.lease_seconds(lease).is_none() {
            return Err(Refusal::Keys(KeyError::NoSuchLease));
        }
        self.end_session(lease, EndReason::Closed, context)
    }

    /// Returns whether the access rules allow a client with identities `ids` to run a transaction.
    #[must_use]
    pub fn may_run(&self, ids: &[IdRef<'_>], txn: &KeyTxn<'_>) -> bool {
        self.authorize_txn(ids, txn).is_ok()
    }

    /// Checks that `ids` may execute every operation in both branches of a transaction.
    pub(crate) fn authorize_txn(&self, ids: &[IdRef<'_>], txn: &KeyTxn<'_>) -> Result<(), Refusal> {
        let require = |right, range| self.require_keys(ids, right, range);
        txn.conditions.iter().try_for_each(|it| require(Right::Read, it.range))?;
        txn.then.iter().chain(&txn.otherwise).try_for_each(|op| match op {
            KeyOp::Select(select) => require(Right::Read, select.range),
            KeyOp::Put(put) => require(Right::Write, KeyRange::one(put.key)),
            KeyOp::Delete { range, .. } => require(Right::Write, *range),
            KeyOp::Txn(inner) => self.authorize_txn(ids, inner),
        })
    }

    /// Checks that a client with identities `ids` may revoke a lease. The client needs write access
    /// to all keys that are attached to the lease.
    pub(crate) fn authorize_lease_revocation(
        &self,
        ids: &[IdRef<'_>],
        lease: SessionId,
    ) -> Result<(), Refusal> {
        let mut keys = self.keys.of_lease(lease);
        keys.try_for_each(|key| self.require_keys(ids, Right::Write, KeyRange::one(key)))
    }

    fn require_keys(
        &self,
        ids: &[IdRef<'_>],
        right: Right,
        range: KeyRange<'_>,
    ) -> Result<(), Refusal> {
        let is_allowed = self.access.allows_keys(ids.iter().copied(), right, range);
        if is_allowed { Ok(()) } else { Err(Refusal::NotAllowed { right }) }
    }
}

impl Keys {
    /// Returns the store as it should be after a restore from backup: all leases have ended, and
    /// all earlier revisions are compacted.
    pub(crate) fn restored(&self) -> Self {
        let mut keys = Self { servers: Arc::default(), ..self.clone() };
        if keys.is_unused() {
            return keys;
        }
        let leases: Vec<SessionId> = keys.leases().collect();
        leases.into_iter().for_each(|lease| keys.end_lease(lease, true));
        keys.revision += RESTORE_LEAP;
        keys.compacted = keys.revision;
        keys.unswept = KeyPlace::default();
        keys
    }
}
