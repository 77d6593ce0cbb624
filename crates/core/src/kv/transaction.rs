//! Atomic etcd transactions.
//!
//! All conditions, including those of nested transactions, are evaluated first, and the selected
//! operations are validated. Execution then cannot fail, so no rollback is needed.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{
    KeyAttribute, KeyCondition, KeyError, KeyOp, KeyPlace, KeyPut, KeyRange, KeyReply, KeyTxn,
    KeyTxnReply, KeyVersion, Keys, NewVersion, VERSION_BYTES,
};
use crate::access::{OverQuota, Payer};
use crate::{KEYS_BYTES_MAX, KEYS_PER_LEASE_MAX, SessionId};

/// How a transaction is run.
#[derive(Clone, Copy)]
pub(super) struct RunOptions<'a> {
    /// Whether range queries are executed. If not, the reply must not be used.
    pub(super) builds_reply: bool,
    /// Whether a transaction's own puts count towards the limit of keys per lease.
    pub(super) counts_own_keys: bool,
    /// The client, if it has a byte quota.
    pub(super) payer: Option<&'a Payer>,
}

impl Keys {
    /// Runs a transaction. `is_lease` reports whether a lease exists.
    ///
    /// # Errors
    ///
    /// Returns a [`KeyError`] without modifying the store.
    pub(super) fn run(
        &mut self,
        txn: &KeyTxn<'_>,
        options: RunOptions<'_>,
        is_lease: impl Fn(SessionId) -> bool,
    ) -> Result<KeyTxnReply, KeyError> {
        let mut plan = Plan::default();
        self.choose(txn, &is_lease, &mut plan)?;
        let Plan { branches, cost, unreadable, attached } = plan;
        let overflows = |(lease, added)| self.count_of_lease(lease) + added > KEYS_PER_LEASE_MAX;
        if options.counts_own_keys && attached.into_iter().any(overflows) {
            return Err(KeyError::LeaseFull);
        }
        if let Some(error) = unreadable {
            return Err(error);
        }
        if cost > 0 && (self.bytes + cost > KEYS_BYTES_MAX || !self.alarms.is_empty()) {
            return Err(KeyError::Full);
        }
        let position = KeyPlace::first_of(self.revision + 1);
        let admitted = self.charges.admit(&position, cost, options.payer);
        admitted.map_err(|OverQuota { max }| KeyError::OverQuota { max })?;
        let mut run = Run { keys: self, position, branches: branches.into_iter(), options };
        let reply = run.txn(txn)?;
        let has_changed = run.position.part > 0;
        self.revision += i64::from(has_changed);
        Ok(reply)
    }

    /// Runs a read-only transaction. Any writes go to a temporary clone and are discarded.
    ///
    /// # Errors
    ///
    /// Returns a [`KeyError`] if a selected operation is invalid.
    pub fn look(&self, txn: &KeyTxn<'_>) -> Result<KeyTxnReply, KeyError> {
        let options = RunOptions { builds_reply: true, counts_own_keys: true, payer: None };
        self.clone().run(txn, options, |_| false)
    }

    /// Decides which branch to execute in a transaction and in each nested transaction, in
    /// execution order. Also validates the selected operations and adds up the bytes that they will
    /// write.
    fn choose(
        &self,
        txn: &KeyTxn<'_>,
        is_lease: &impl Fn(SessionId) -> bool,
        plan: &mut Plan,
    ) -> Result<(), KeyError> {
        let has_held = txn.conditions.iter().all(|condition| self.holds(condition));
        plan.branches.push(has_held);
        for op in txn.branch(has_held) {
            match op {
                KeyOp::Select(select) => {
                    if let Err(error) = self.readable(select.revision) {
                        plan.unreadable.get_or_insert(error);
                    }
                }
                KeyOp::Put(put) => {
                    plan.cost += self.check_put(put, is_lease, &mut plan.attached)?
                }
                KeyOp::Delete { .. } => {}
                KeyOp::Txn(inner) => self.choose(inner, is_lease, plan)?,
            }
        }
        Ok(())
    }

    fn check_put(
        &self,
        put: &KeyPut<'_>,
        is_lease: &impl Fn(SessionId) -> bool,
        attached: &mut BTreeMap<SessionId, usize>,
    ) -> Result<u64, KeyError> {
        let old = self.get(put.key);
        if old.is_none() && (put.value.is_none() || put.lease.is_none()) {
            return Err(KeyError::NoSuchKey);
        }
        if let Some(lease) = put.lease.filter(|lease| *lease != SessionId(0)) {
            if !is_lease(lease) {
                return Err(KeyError::NoSuchLease);
            }
            let is_attached = old.is_some_and(|old| old.lease == lease);
            if !is_attached {
                if self.count_of_lease(lease) >= KEYS_PER_LEASE_MAX {
                    return Err(KeyError::LeaseFull);
                }
                *attached.entry(lease).or_default() += 1;
            }
        }
        let value = put.value.or_else(|| old.map(|old| &*old.value)).unwrap_or_default();
        Ok(VERSION_BYTES + (put.key.len() + value.len()) as u64)
    }

    pub(super) fn holds(&self, condition: &KeyCondition<'_>) -> bool {
        let KeyCondition { range, .. } = *condition;
        if range.is_one() {
            return has(self.get(range.start), condition);
        }
        let mut keys = self.range(range, i64::MAX).peekable();
        match keys.peek() {
            None => has(None, condition),
            Some(_) => keys.all(|key| has(Some(key), condition)),
        }
    }
}

/// The execution plan of a transaction.
#[derive(Default)]
struct Plan {
    /// For each transaction, in execution order, whether its conditions were true.
    branches: Vec<bool>,
    /// The total number of bytes to be written.
    cost: u64,
    /// The first error from a range query. It is reported last, because an error from a put takes
    /// precedence.
    unreadable: Option<KeyError>,
    /// The number of keys that are newly attached to each lease.
    attached: BTreeMap<SessionId, usize>,
}

/// Returns whether a key satisfies a condition. `key` is `None` if the key does not exist.
fn has(key: Option<&Arc<KeyVersion>>, condition: &KeyCondition<'_>) -> bool {
    let number = |of: fn(&KeyVersion) -> i64| key.map_or(0, |key| of(key));
    let order = match condition.attribute {
        KeyAttribute::Version(version) => number(|key| key.version).cmp(&version),
        KeyAttribute::Created(created) => number(|key| key.created).cmp(&created),
        KeyAttribute::Modified(revision) => number(|key| key.place.revision).cmp(&revision),
        KeyAttribute::Lease(lease) => number(|key| key.lease.0.cast_signed()).cmp(&lease),
        KeyAttribute::Value(value) => match key {
            Some(key) => (*key.value).cmp(value),
            None => return false,
        },
    };
    condition.relation.holds(order)
}

impl<'a> KeyTxn<'a> {
    /// Returns whether the transaction is read-only, which means that none of its branches modifies
    /// keys.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.then.iter().chain(&self.otherwise).all(|op| match op {
            KeyOp::Select(_) => true,
            KeyOp::Txn(inner) => inner.is_read_only(),
            KeyOp::Put(_) | KeyOp::Delete { .. } => false,
        })
    }

    pub(super) fn branch(&self, has_held: bool) -> &[KeyOp<'a>] {
        if has_held { &self.then } else { &self.otherwise }
    }
}

/// Executes a validated transaction.
struct Run<'a> {
    keys: &'a mut Keys,
    /// The history position of the next change.
    position: KeyPlace,
    /// The selected branches, in execution order.
    branches: std::vec::IntoIter<bool>,
    options: RunOptions<'a>,
}

impl Run<'_> {
    fn txn(&mut self, txn: &KeyTxn<'_>) -> Result<KeyTxnReply, KeyError> {
        let has_held = self.branches.next().unwrap_or_default();
        let mut replies = Vec::new();
        for op in txn.branch(has_held) {
            if self.options.builds_reply {
                replies.push(self.op(op)?);
            } else if !matches!(op, KeyOp::Select(_)) {
                self.op(op)?;
            }
        }
        Ok(KeyTxnReply { has_held, revision: self.revision(), replies })
    }

    fn op(&mut self, op: &KeyOp<'_>) -> Result<KeyReply, KeyError> {
        Ok(match op {
            KeyOp::Select(select) => {
                let selected = self.keys.select(select)?;
                let revision = self.revision();
                KeyReply::Selected(super::Selected { revision, ..selected })
            }
            KeyOp::Put(put) => {
                let previous = self.put(put);
                KeyReply::Put { revision: self.revision(), previous }
            }
            KeyOp::Delete { range, wants_previous } => {
                let deleted = self.delete(*range);
                let (revision, count) = (self.revision(), deleted.len());
                let previous = if *wants_previous { deleted } else { Vec::new() };
                KeyReply::Deleted { revision, count, previous }
            }
            KeyOp::Txn(txn) => KeyReply::Txn(self.txn(txn)?),
        })
    }

    /// Returns the store revision that results from the operations executed so far.
    fn revision(&self) -> i64 {
        self.keys.revision + i64::from(self.position.part > 0)
    }

    fn put(&mut self, put: &KeyPut<'_>) -> Option<Arc<KeyVersion>> {
        let old = self.keys.get(put.key).cloned();
        let value: Arc<[u8]> = match (put.value, &old) {
            (Some(value), _) => value.into(),
            (None, Some(old)) => Arc::clone(&old.value),
            (None, None) => Arc::default(),
        };
        let lease = put.lease.or_else(|| old.as_ref().map(|old| old.lease)).unwrap_or(SessionId(0));
        let bytes = VERSION_BYTES + (put.key.len() + value.len()) as u64;
        self.keys.charges.set(&self.position, bytes, self.options.payer);
        self.keys
            .write(self.position, NewVersion { key: put.key, value, lease, is_deleted: false });
        self.position = self.position.next();
        old.filter(|_| put.wants_previous)
    }

    fn delete(&mut self, range: KeyRange<'_>) -> Vec<Arc<KeyVersion>> {
        let deleted: Vec<_> = match range.is_one() {
            true => self.keys.get(range.start).cloned().into_iter().collect(),
            false => self.keys.range(range, i64::MAX).cloned().collect(),
        };
        for key in &deleted {
            self.keys.write(self.position, NewVersion::deleted(&key.key));
            self.position = self.position.next();
        }
        deleted
    }
}
