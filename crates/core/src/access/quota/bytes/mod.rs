//! Per-identity quotas for stored bytes.
//!
//! An etcd key version, a znode or a run-once record is charged to the client that wrote it last,
//! for each of that client's identities that had a byte quota at the time. Each store keeps its
//! [`Charges`] beside its data, so data that is written without a quota has no overhead.
//!
//! Only growth is checked. A quota therefore never prevents a deletion, a release or an expiry.

use std::borrow::Borrow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{PerIdentity, counted};
use crate::access::Ids;
use crate::collections::Pages;
use crate::{IdRef, KeyPlace, StateMachine};

/// A byte quota and its usage, as returned by a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteQuotaView<'a> {
    /// The identity that the quota applies to.
    pub id: IdRef<'a>,
    /// The maximum number of stored bytes.
    pub bytes_max: u64,
    /// The bytes charged to the identity. They exceed the maximum if the quota was lowered.
    pub bytes: u64,
}

/// The identities of a client that have a byte quota, as seen by one store during one command.
#[derive(Debug)]
pub(crate) struct Payer {
    ids: Ids,
    /// For each identity, its quota and its usage in the other stores.
    quotas: Vec<(u64, u64)>,
}

/// A write would exceed a byte quota of `max` bytes.
#[derive(Debug)]
pub(crate) struct OverQuota {
    pub(crate) max: u64,
}

/// The charges for the items of one store. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Charges<K> {
    items: Pages<K, Charge>,
    /// The sum of the charges of each identity. Identities without charges are omitted.
    totals: PerIdentity<u64>,
}

#[derive(Clone, Debug)]
struct Charge {
    ids: Ids,
    bytes: u64,
}

impl<K> Default for Charges<K> {
    fn default() -> Self {
        Self { items: Pages::default(), totals: PerIdentity::default() }
    }
}

impl<K: Clone + Ord> Charges<K> {
    fn total(&self, id: IdRef<'_>) -> u64 {
        self.totals.get(id).unwrap_or(0)
    }

    fn get<Q: Ord + ?Sized>(&self, item: &Q) -> Option<&Charge>
    where
        K: Borrow<Q>,
    {
        self.items.get(|own| own.borrow().cmp(item)).map(|(_, charge)| charge)
    }

    /// Checks that `payer` may store `bytes` as `item`, which replaces the item's current charge.
    ///
    /// # Errors
    ///
    /// Returns [`OverQuota`] if an identity's usage would grow beyond its quota.
    pub(crate) fn admit<Q: Ord + ?Sized>(
        &self,
        item: &Q,
        bytes: u64,
        payer: Option<&Payer>,
    ) -> Result<(), OverQuota>
    where
        K: Borrow<Q>,
    {
        self.admit_with_headroom(item, bytes, payer, |_| 0)
    }

    /// Like [`Self::admit`], but the usage may exceed a quota of `max` bytes by `headroom(max)`.
    ///
    /// # Errors
    ///
    /// Returns [`OverQuota`] if an identity's usage would grow beyond that headroom.
    pub(crate) fn admit_with_headroom<Q: Ord + ?Sized>(
        &self,
        item: &Q,
        bytes: u64,
        payer: Option<&Payer>,
        headroom: impl Fn(u64) -> u64,
    ) -> Result<(), OverQuota>
    where
        K: Borrow<Q>,
    {
        let Some(payer) = payer else { return Ok(()) };
        let current = self.get(item);
        for (id, &(max, elsewhere)) in payer.ids.iter().zip(&payer.quotas) {
            let own = current.filter(|charge| charge.ids.iter().any(|own| own == id));
            let growth = bytes.saturating_sub(own.map_or(0, |charge| charge.bytes));
            if growth > 0 && elsewhere + self.total(id) + growth > max.saturating_add(headroom(max))
            {
                return Err(OverQuota { max });
            }
        }
        Ok(())
    }

    /// Charges `payer` for an item that it has written, and removes any earlier charge.
    pub(crate) fn set(&mut self, item: &K, bytes: u64, payer: Option<&Payer>) {
        self.remove(item);
        if let Some(payer) = payer {
            self.insert(item, Charge { ids: payer.ids.clone(), bytes });
        }
    }

    /// Changes the size of an item's charge, if it has one.
    pub(crate) fn resize(&mut self, item: &K, bytes: u64) {
        if let Some(charge) = self.take(item) {
            self.insert(item, Charge { bytes, ..charge });
        }
    }

    pub(crate) fn remove(&mut self, item: &K) {
        self.take(item);
    }

    fn insert(&mut self, item: &K, charge: Charge) {
        for id in charge.ids.iter() {
            self.totals.set(id, Some(self.total(id) + charge.bytes));
        }
        self.items.insert(item.clone(), charge, |own| own.cmp(item));
    }

    fn take(&mut self, item: &K) -> Option<Charge> {
        // Unlike a removal, a lookup never copies a shared page.
        self.get(item)?;
        let (_, charge) = self.items.remove(|own| own.cmp(item))?;
        for id in charge.ids.iter() {
            self.totals.set(id, Some(self.total(id) - charge.bytes).filter(|total| *total > 0));
        }
        Some(charge)
    }

    /// Returns whether the totals match the charges, and `is_valid` accepts each item and size.
    pub(crate) fn is_consistent(&self, is_valid: impl Fn(&K, u64) -> bool) -> bool {
        let mut rebuilt = Self::default();
        self.items.iter().for_each(|(item, charge)| rebuilt.insert(item, charge.clone()));
        rebuilt.totals == self.totals
            && self.items.iter().all(|(item, charge)| is_valid(item, charge.bytes))
    }

    fn records<'a>(
        &'a self,
        item: impl Fn(&'a K) -> Item<'a>,
    ) -> impl Iterator<Item = ChargeRecord<'a>> {
        self.items.iter().map(move |(key, charge)| ChargeRecord {
            item: item(key),
            ids: charge.ids.iter().collect(),
            bytes: charge.bytes,
        })
    }
}

/// The snapshot record of a charge.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ChargeRecord<'a> {
    #[serde(borrow)]
    item: Item<'a>,
    ids: Vec<IdRef<'a>>,
    bytes: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Item<'a> {
    Key(KeyPlace),
    Znode(&'a str),
    Once(&'a str),
    Consul(&'a str),
}

impl StateMachine {
    /// Iterates over the byte quotas, ordered by identity.
    pub fn byte_quotas(&self) -> impl Iterator<Item = ByteQuotaView<'_>> {
        let quotas = self.access.0.byte_quotas.iter();
        quotas.map(|(id, bytes_max)| ByteQuotaView { id, bytes_max, bytes: self.stored_bytes(id) })
    }

    /// Iterates over the byte quotas that run-once records are charged to.
    pub fn once_quotas(&self) -> impl Iterator<Item = ByteQuotaView<'_>> {
        self.byte_quotas().filter(|quota| self.once.charges.total(quota.id) > 0)
    }

    /// Iterates over the byte quotas that the record of a run-once key is charged to.
    pub(crate) fn quotas_of_once(&self, name: &str) -> impl Iterator<Item = ByteQuotaView<'_>> {
        let ids = self.once.charges.get(name).into_iter().flat_map(|charge| charge.ids.iter());
        ids.filter_map(|id| {
            let bytes_max = self.access.0.byte_quotas.get(id)?;
            Some(ByteQuotaView { id, bytes_max, bytes: self.stored_bytes(id) })
        })
    }

    fn stored_bytes(&self, id: IdRef<'_>) -> u64 {
        self.keys.charges.total(id)
            + self.tree.charges.total(id)
            + self.once.charges.total(id)
            + self.consul.charges.total(id)
    }

    /// Returns the client with identities `ids` as a payer in the store that has `charges`.
    /// Returns `None` if the client has no byte quota.
    pub(crate) fn payer<'a, K: Clone + Ord>(
        &self,
        ids: impl IntoIterator<Item = IdRef<'a>>,
        charges: &Charges<K>,
    ) -> Option<Payer> {
        let quotas = &self.access.0.byte_quotas;
        let limited = counted(ids.into_iter().filter(|id| quotas.get(*id).is_some()));
        let quota = |id| Some((id, (quotas.get(id)?, self.stored_bytes(id) - charges.total(id))));
        let (ids, quotas): (Vec<_>, Vec<_>) = limited.filter_map(quota).unzip();
        (!ids.is_empty()).then(|| Payer { ids: Ids::new(&ids), quotas })
    }

    /// Returns the snapshot records of all charges.
    pub(crate) fn charge_records(&self) -> impl Iterator<Item = ChargeRecord<'_>> {
        let keys = self.keys.charges.records(|position| Item::Key(*position));
        let znodes = self.tree.charges.records(|path| Item::Znode(path));
        keys.chain(znodes)
            .chain(self.once.charges.records(|name| Item::Once(name)))
            .chain(self.consul.charges.records(|key| Item::Consul(key)))
    }

    /// Adds a charge from a snapshot. [`StateMachine::check`] verifies that its item exists.
    ///
    /// # Errors
    ///
    /// Returns a description if the record is invalid.
    pub(crate) fn add_charge(&mut self, record: &ChargeRecord<'_>) -> Result<(), String> {
        let ChargeRecord { ref item, ref ids, bytes } = *record;
        let is_valid = (1..=u32::MAX.into()).contains(&bytes)
            && !ids.is_empty()
            && counted(ids.iter().copied()).eq(ids.iter().copied());
        if !is_valid {
            return Err("invalid byte quota charge".to_owned());
        }
        let payer = Some(&Payer { ids: Ids::new(ids), quotas: Vec::new() });
        match *item {
            Item::Key(position) => self.keys.charges.set(&position, bytes, payer),
            Item::Znode(path) => self.tree.charges.set(&Arc::from(path), bytes, payer),
            Item::Consul(key) => self.consul.charges.set(&key.into(), bytes, payer),
            Item::Once(name) => self.once.charges.set(&name.into(), bytes, payer),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
