//! An ordered map with cheap clones, implemented as copy-on-write shards.
//!
//! A clone shares every shard with the original. The first write to a shard after a clone copies
//! that shard's index and the modified value, and leaves the clone unchanged. Another thread can
//! therefore iterate over a clone while commands are applied, and no write copies more than one
//! shard.
//!
//! A key's shard is a fixed function of the key. No observable behaviour depends on insertion
//! order, the host or the process.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, btree_map};
use std::ops::Bound;
use std::sync::Arc;

use crate::{LockName, SessionId};

/// A map with `N` shards, where `N` is a power of two.
#[derive(Clone, Debug)]
pub(crate) struct Shards<K, V, const N: usize> {
    shards: Vec<Arc<BTreeMap<K, Arc<V>>>>,
    len: usize,
}

impl<K: ShardKey, V: Clone, const N: usize> Shards<K, V, N> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: &K::Lookup) -> Option<&V> {
        self.shards[Self::index(key)].get(key).map(|value| &**value)
    }

    /// Returns the stored key and its value. The key is included so that the caller can share its
    /// allocation.
    pub(crate) fn get_key_value(&self, key: &K::Lookup) -> Option<(&K, &V)> {
        let found = self.shards[Self::index(key)].get_key_value(key);
        found.map(|(key, value)| (key, &**value))
    }

    /// Returns a mutable reference to a value. If the value and its shard are shared with a clone
    /// of the map, they are copied first.
    pub(crate) fn get_mut(&mut self, key: &K::Lookup) -> Option<&mut V> {
        let shard = Arc::make_mut(&mut self.shards[Self::index(key)]);
        shard.get_mut(key).map(Arc::make_mut)
    }

    /// Returns a mutable reference to a value, inserting the default value if `key` is absent.
    pub(crate) fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        let shard = Arc::make_mut(&mut self.shards[Self::index(key.borrow())]);
        Arc::make_mut(shard.entry(key).or_insert_with(|| {
            self.len += 1;
            Arc::default()
        }))
    }

    /// Inserts or replaces a value. Returns whether the key is new.
    pub(crate) fn insert(&mut self, key: K, value: V) -> bool {
        let shard = Arc::make_mut(&mut self.shards[Self::index(key.borrow())]);
        let is_new = shard.insert(key, Arc::new(value)).is_none();
        self.len += usize::from(is_new);
        is_new
    }

    /// Removes `key` and returns its value, which a clone may still share.
    pub(crate) fn remove(&mut self, key: &K::Lookup) -> Option<Arc<V>> {
        let old = Arc::make_mut(&mut self.shards[Self::index(key)]).remove(key);
        self.len -= usize::from(old.is_some());
        old
    }

    /// Iterates over all entries shard by shard. The order is deterministic but is not key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.shards.iter().flat_map(|shard| shard.iter().map(|(key, value)| (key, &**value)))
    }

    /// Iterates in key order from `start`.
    ///
    /// Creating the iterator takes one search per shard, and each item then takes O(log `N`) time.
    /// A paginated query therefore does not scan the whole map.
    pub(crate) fn iter_from(&self, start: Bound<&K::Lookup>) -> Ordered<'_, K, V> {
        let mut tails: Vec<_> = self
            .shards
            .iter()
            .filter(|shard| !shard.is_empty())
            .map(|shard| shard.range((start, Bound::Unbounded)))
            .collect();
        let heads = tails
            .iter_mut()
            .enumerate()
            .filter_map(|(index, tail)| tail.next().map(|(key, value)| Head { key, value, index }))
            .map(Reverse)
            .collect();
        Ordered { heads, tails }
    }

    fn index(key: &K::Lookup) -> usize {
        shard_index::<K, N>(key)
    }
}

/// Returns which of `N` shards contains `key`.
pub(super) fn shard_index<K: ShardKey, const N: usize>(key: &K::Lookup) -> usize {
    // The top bits of a multiplicative hash are the best mixed.
    (K::shard_hash(key) >> (u64::BITS - N.trailing_zeros())) as usize
}

impl<K, V, const N: usize> Default for Shards<K, V, N> {
    fn default() -> Self {
        const { assert!(N.is_power_of_two() && N > 1, "N must be a power of two above 1") }
        // All shards share one empty map until they are written.
        Self { shards: vec![Arc::default(); N], len: 0 }
    }
}

/// A key that can be hashed to a shard.
pub(crate) trait ShardKey: Ord + Clone + Borrow<Self::Lookup> {
    /// The borrowed form of the key.
    type Lookup: Ord + ?Sized;

    /// Returns a platform-independent hash whose top bits select the shard. The hash determines the
    /// order of snapshot records. Readers accept any order, so the hash may change between
    /// releases.
    fn shard_hash(key: &Self::Lookup) -> u64;
}

impl ShardKey for LockName {
    type Lookup = str;

    /// Hashes the name eight bytes at a time, hashes the remaining bytes with FNV-1a, and then
    /// mixes the result.
    ///
    /// Names that are chosen to collide end up in the same shard. A shard is an ordered map, so
    /// lookups still take logarithmic time.
    fn shard_hash(name: &str) -> u64 {
        let mut chunks = name.as_bytes().chunks_exact(8);
        let mut hash = FNV_OFFSET ^ name.len() as u64;
        for chunk in &mut chunks {
            let word = u64::from_le_bytes(chunk.try_into().expect("chunks of eight bytes"));
            hash = mix(hash ^ word);
        }
        for &byte in chunks.remainder() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
        }
        mix(hash)
    }
}

impl ShardKey for SessionId {
    type Lookup = Self;

    fn shard_hash(id: &Self) -> u64 {
        mix(id.0)
    }
}

/// An iterator that merges the shards of a [`Shards`] map in key order.
pub(crate) struct Ordered<'a, K, V> {
    heads: BinaryHeap<Reverse<Head<'a, K, V>>>,
    tails: Vec<btree_map::Range<'a, K, Arc<V>>>,
}

impl<'a, K: Ord, V> Iterator for Ordered<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        let Reverse(Head { key, value, index }) = self.heads.pop()?;
        if let Some((key, value)) = self.tails[index].next() {
            self.heads.push(Reverse(Head { key, value, index }));
        }
        Some((key, &**value))
    }
}

/// The next entry of one shard. Entries are compared by key only, because keys are unique across
/// shards.
struct Head<'a, K, V> {
    key: &'a K,
    value: &'a Arc<V>,
    index: usize,
}

impl<K: Ord, V> Ord for Head<'_, K, V> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.key.cmp(other.key)
    }
}

impl<K: Ord, V> PartialOrd for Head<'_, K, V> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<K: Ord, V> PartialEq for Head<'_, K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl<K: Ord, V> Eq for Head<'_, K, V> {}

/// Mixes every bit of `hash` into the top bits. The multiplier is 2^64 divided by the golden ratio.
fn mix(hash: u64) -> u64 {
    let product = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (product ^ (product >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;
