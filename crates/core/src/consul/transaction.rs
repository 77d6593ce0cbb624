//! Applies the operations of a Consul transaction.

use std::sync::Arc;

use super::{
    CONSUL_BYTES_MAX, CONSUL_KEY_BYTES_MAX, CONSUL_OPS_MAX, CONSUL_TREE_KEYS_MAX,
    CONSUL_VALUE_BYTES_MAX, ConsulEntry, ConsulError, ConsulHolder, ConsulOp, ConsulResult,
    ConsulSession, ConsulStore, ConsulVerb, Key, size,
};
use crate::access::{OverQuota, Payer};
use crate::machine::Sessions;
use crate::model::ApplyContext;
use crate::{FeatureLevel, ITEMS_PER_SESSION_MAX, IdRef, Stamp, StateMachine};

/// A transaction in progress. An operation that fails has changed nothing.
struct Transaction<'a> {
    store: &'a mut ConsulStore,
    /// The state that only writes need.
    sessions: Option<&'a Sessions>,
    payer: Option<Payer>,
    grants_locks: bool,
    joins_spellings: bool,
    index: u64,
    at: Stamp,
    tree_keys_left: usize,
    results: Vec<(Key, ConsulEntry)>,
}

impl StateMachine {
    pub(super) fn transact(
        &mut self,
        ops: &[ConsulOp<'_>],
        ids: Option<&[IdRef<'_>]>,
        context: &ApplyContext<'_>,
    ) -> ConsulResult {
        let payer = ids.and_then(|ids| self.payer(ids.iter().copied(), &self.consul.charges));
        let (grants_locks, before) =
            (!self.is_silent(), (ops.len() > 1).then(|| self.consul.clone()));
        let transaction = Transaction {
            sessions: Some(&self.sessions),
            payer,
            grants_locks,
            joins_spellings: self.feature_level >= FeatureLevel::CONSUL_LEADING_SLASH,
            index: self.revision.0,
            at: context.at,
            ..Transaction::new(&mut self.consul)
        };
        let result = transaction.run(ops);
        if let Some(before) = before.filter(|_| result.is_err()) {
            self.consul = before;
        }
        result
    }
}

impl ConsulStore {
    /// Evaluates a transaction without changing the store. Its verbs must be reads.
    ///
    /// # Errors
    ///
    /// Returns the operations that failed.
    pub fn read(&self, ops: &[ConsulOp<'_>]) -> ConsulResult {
        Transaction::new(&mut self.clone()).run(ops)
    }
}

impl<'a> Transaction<'a> {
    const fn new(store: &'a mut ConsulStore) -> Self {
        Self {
            store,
            sessions: None,
            payer: None,
            grants_locks: false,
            joins_spellings: false,
            index: 0,
            at: Stamp(0),
            tree_keys_left: CONSUL_TREE_KEYS_MAX,
            results: Vec::new(),
        }
    }

    /// Runs all operations, also after a failure, because Consul reports every error. Like Consul,
    /// it checks lock-delays first, and then reports only those.
    fn run(mut self, ops: &[ConsulOp<'_>]) -> ConsulResult {
        if ops.len() > CONSUL_OPS_MAX {
            return Err(vec![(CONSUL_OPS_MAX, ConsulError::Invalid)]);
        }
        let is_delayed = |(_, op): &(usize, &ConsulOp<'_>)| {
            op.verb == ConsulVerb::Lock
                && (!self.grants_locks
                    || self.store.is_delayed(op.key)
                    || self.other_spelling(op.key).is_some_and(|key| self.store.is_delayed(&key)))
        };
        let delayed = ops.iter().enumerate().filter(is_delayed);
        let delayed: Vec<_> =
            delayed.map(|(position, _)| (position, ConsulError::Delayed)).collect();
        if !delayed.is_empty() {
            return Err(delayed);
        }
        let failed = |(position, op)| Some((position, self.apply(op).err()?));
        let errors: Vec<_> = ops.iter().enumerate().filter_map(failed).collect();
        if errors.is_empty() { Ok(self.results) } else { Err(errors) }
    }

    fn apply(&mut self, op: &ConsulOp<'_>) -> Result<(), ConsulError> {
        let is_valid = (op.verb.is_tree() || !op.key.is_empty())
            && op.key.len() <= CONSUL_KEY_BYTES_MAX
            && op.value.len() <= CONSUL_VALUE_BYTES_MAX;
        if !is_valid {
            return Err(ConsulError::Invalid);
        }
        let stored = self.store.entries.get(|own| (**own).cmp(op.key));
        let key = stored.map_or_else(|| op.key.into(), |(key, _)| Arc::clone(key));
        let old = stored.map(|(_, entry)| entry.clone());
        let (index, holder) = old.as_ref().map_or((0, None), |old| (old.modified, old.holder));
        let session = holder.map(|holder| holder.uuid);
        let lock_index = old.as_ref().map_or(0, |old| old.lock_index);
        let entry = match op.verb {
            ConsulVerb::GetTree | ConsulVerb::DeleteTree => return self.apply_to_tree(op),
            ConsulVerb::Get | ConsulVerb::GetOrEmpty => {
                let empty = || (op.verb == ConsulVerb::GetOrEmpty).then(ConsulEntry::default);
                self.results.push((key, old.or_else(empty).ok_or(ConsulError::Missing)?));
                return Ok(());
            }
            ConsulVerb::CheckNotExists => return old.map_or(Ok(()), |_| Err(ConsulError::Exists)),
            ConsulVerb::Delete | ConsulVerb::DeleteCas if old.is_none() => return Ok(()),
            ConsulVerb::CheckIndex | ConsulVerb::CheckSession if old.is_none() => {
                return Err(ConsulError::Missing);
            }
            ConsulVerb::CheckIndex | ConsulVerb::Cas | ConsulVerb::DeleteCas
                if index != op.index =>
            {
                return Err(ConsulError::OtherIndex(index));
            }
            ConsulVerb::Lock | ConsulVerb::Unlock if op.session.is_none() => {
                return Err(ConsulError::NoSession);
            }
            ConsulVerb::CheckSession | ConsulVerb::Unlock if session != op.session => {
                return Err(ConsulError::OtherSession(session));
            }
            ConsulVerb::Delete | ConsulVerb::DeleteCas => {
                self.store.change(&key, None, self.index, None);
                return Ok(());
            }
            ConsulVerb::CheckIndex | ConsulVerb::CheckSession => old.unwrap_or_default(),
            ConsulVerb::Set | ConsulVerb::Cas => self.write(&key, op, old, (holder, 0))?,
            ConsulVerb::Unlock => self.write(&key, op, old, (None, lock_index))?,
            ConsulVerb::Lock => {
                let new = self.acquire(op, holder)?;
                self.write(&key, op, old, (Some(new), lock_index + u64::from(holder.is_none())))?
            }
        };
        // Only reads return values.
        self.results.push((key, ConsulEntry { value: Arc::default(), ..entry }));
        Ok(())
    }

    /// Returns the other key that shares the lock of `key`. Consul ignores a leading slash, so
    /// programs that differ in it must exclude each other. Each key keeps its own value.
    fn other_spelling(&self, key: &str) -> Option<String> {
        let other = || key.strip_prefix('/').map_or_else(|| format!("/{key}"), str::to_owned);
        (self.joins_spellings && !key.starts_with("//")).then(other)
    }

    /// Returns the hold that a key has after a lock operation.
    fn acquire(
        &self,
        op: &ConsulOp<'_>,
        holder: Option<ConsulHolder>,
    ) -> Result<ConsulHolder, ConsulError> {
        let uuid = op.session.ok_or(ConsulError::NoSession)?;
        let id = ConsulSession::id_of(uuid);
        let is_live = self.store.session(uuid).is_some()
            && self.sessions.and_then(|all| all.get(&id)).is_some_and(|it| !it.is_revoked);
        let rival = || self.store.get(&self.other_spelling(op.key)?)?.holder;
        match holder.or_else(|| rival().filter(|rival| rival.uuid != uuid)) {
            _ if !is_live => Err(ConsulError::InvalidSession),
            Some(holder) if holder.uuid == uuid => Ok(holder),
            Some(holder) => Err(ConsulError::OtherSession(Some(holder.uuid))),
            None if self.store.held_count(id) >= ITEMS_PER_SESSION_MAX => {
                Err(ConsulError::TooManyKeys)
            }
            None => Ok(ConsulHolder { uuid, token: self.index, since: self.at }),
        }
    }

    fn write(
        &mut self,
        key: &Key,
        op: &ConsulOp<'_>,
        old: Option<ConsulEntry>,
        (holder, lock_index): (Option<ConsulHolder>, u64),
    ) -> Result<ConsulEntry, ConsulError> {
        let (created, old_bytes) = match old {
            // As in Consul, a write that changes nothing wakes no query.
            Some(old)
                if (&*old.value, old.flags, old.holder, old.lock_index)
                    == (op.value, op.flags, holder, lock_index) =>
            {
                return Ok(old);
            }
            Some(old) => (old.created, size(key, &old.value)),
            None => (self.index, 0),
        };
        let bytes = size(key, op.value);
        if bytes > old_bytes && self.store.bytes - old_bytes + bytes > CONSUL_BYTES_MAX {
            return Err(ConsulError::Full(CONSUL_BYTES_MAX));
        }
        if op.verb == ConsulVerb::Unlock && bytes <= old_bytes {
            // A quota never prevents a release.
            self.store.charges.resize(key, bytes);
        } else {
            let admitted = self.store.charges.admit(key, bytes, self.payer.as_ref());
            admitted.map_err(|OverQuota { max }| ConsulError::Full(max))?;
            self.store.charges.set(key, bytes, self.payer.as_ref());
        }
        let (value, flags, modified) = (op.value.into(), op.flags, self.index);
        let entry = ConsulEntry { value, flags, lock_index, holder, created, modified };
        self.store.change(key, Some(entry.clone()), self.index, None);
        Ok(entry)
    }

    fn apply_to_tree(&mut self, op: &ConsulOp<'_>) -> Result<(), ConsulError> {
        let found = self.store.under(op.key).take(self.tree_keys_left + 1);
        let found: Vec<_> = found.map(|(key, entry)| (Arc::clone(key), entry.clone())).collect();
        let left = self.tree_keys_left.checked_sub(found.len());
        self.tree_keys_left = left.unwrap_or(0);
        match op.verb {
            _ if left.is_none() => return Err(ConsulError::TooManyKeys),
            ConsulVerb::GetTree => self.results.extend(found),
            _ => found.iter().for_each(|(key, _)| self.store.change(key, None, self.index, None)),
        }
        Ok(())
    }
}
