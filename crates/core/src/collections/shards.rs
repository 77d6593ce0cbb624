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
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap, btree_map};
use std::iter::{Chain, repeat_with};
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::{mem, option};

use crate::{LockName, SessionId};

/// A map with `N` shards, where `N` is a power of two.
#[derive(Clone, Debug)]
pub(crate) struct Shards<K, V, const N: usize> {
    shards: Vec<Shard<K, V>>,
    len: usize,
}

/// Most maps have fewer entries than shards, so a single entry is stored without an index.
#[derive(Clone, Debug, Default)]
enum Shard<K, V> {
    #[default]
    Empty,
    One(K, Arc<V>),
    Many(Arc<BTreeMap<K, Arc<V>>>),
}

impl<K: ShardKey, V> Shard<K, V> {
    fn get(&self, key: &K::Lookup) -> Option<(&K, &V)> {
        match self {
            Self::Empty => None,
            Self::One(own, value) => (own.borrow() == key).then_some((own, value)),
            Self::Many(map) => map.get_key_value(key).map(|(key, value)| (key, &**value)),
        }
    }

    fn iter_from<'a>(&'a self, start: Bound<&K::Lookup>) -> Tail<'a, K, V> {
        let range = (start, Bound::Unbounded);
        let (one, many) = match self {
            Self::One(key, value) if RangeBounds::<K::Lookup>::contains(&range, key.borrow()) => {
                (Some((key, value)), btree_map::Range::default())
            }
            Self::Empty | Self::One(..) => (None, btree_map::Range::default()),
            Self::Many(map) => (None, map.range(range)),
        };
        one.into_iter().chain(many)
    }
}

/// The remaining entries of a shard.
type Tail<'a, K, V> = Chain<option::IntoIter<(&'a K, &'a Arc<V>)>, btree_map::Range<'a, K, Arc<V>>>;

impl<K: ShardKey, V: Clone, const N: usize> Shards<K, V, N> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: &K::Lookup) -> Option<&V> {
        self.get_key_value(key).map(|(_, value)| value)
    }

    /// Returns the stored key and its value. The key is included so that the caller can share its
    /// allocation.
    pub(crate) fn get_key_value(&self, key: &K::Lookup) -> Option<(&K, &V)> {
        // Several indexes are usually empty, and need no hash.
        if self.len == 0 { None } else { self.shards[Self::index(key)].get(key) }
    }

    /// Returns a mutable reference to a value. If the value and its shard are shared with a clone
    /// of the map, they are copied first.
    pub(crate) fn get_mut(&mut self, key: &K::Lookup) -> Option<&mut V> {
        let value = match &mut self.shards[Self::index(key)] {
            Shard::Empty => None,
            Shard::One(own, value) => ((*own).borrow() == key).then_some(value),
            Shard::Many(map) => Arc::make_mut(map).get_mut(key),
        };
        value.map(Arc::make_mut)
    }

    /// Modifies a value, which starts as the default value if `key` is absent.
    pub(crate) fn update<T>(&mut self, key: &K, change: impl FnOnce(&mut V) -> T) -> T
    where
        V: Default,
    {
        if let Some(value) = self.get_mut(key.borrow()) {
            return change(value);
        }
        let mut value = V::default();
        let result = change(&mut value);
        self.insert(key.clone(), value);
        result
    }

    /// Inserts or replaces a value. Returns whether the key is new.
    pub(crate) fn insert(&mut self, key: K, value: V) -> bool {
        let (shard, value) = (&mut self.shards[Self::index(key.borrow())], Arc::new(value));
        let is_new;
        (is_new, *shard) = match mem::take(shard) {
            Shard::Empty => (true, Shard::One(key, value)),
            Shard::One(own, _) if own == key => (false, Shard::One(own, value)),
            Shard::One(own, other) => {
                let mut map = BTreeMap::new();
                map.extend([(own, other), (key, value)]);
                (true, Shard::Many(Arc::new(map)))
            }
            Shard::Many(mut map) => {
                (Arc::make_mut(&mut map).insert(key, value).is_none(), Shard::Many(map))
            }
        };
        self.len += usize::from(is_new);
        is_new
    }

    /// Removes `key` and returns its value, which a clone may still share.
    pub(crate) fn remove(&mut self, key: &K::Lookup) -> Option<Arc<V>> {
        self.remove_if(key, |_| true)
    }

    /// Like [`Self::remove`], but keeps a value that does not match.
    pub(crate) fn remove_if(
        &mut self,
        key: &K::Lookup,
        matches: impl FnOnce(&V) -> bool,
    ) -> Option<Arc<V>> {
        let shard = &mut self.shards[Self::index(key)];
        shard.get(key).filter(|(_, value)| matches(value))?;
        self.len -= 1;
        match mem::take(shard) {
            Shard::Empty => None,
            Shard::One(_, value) => Some(value),
            Shard::Many(mut map) => {
                let value = Arc::make_mut(&mut map).remove(key);
                if !map.is_empty() {
                    *shard = Shard::Many(map);
                }
                value
            }
        }
    }

    /// Iterates over all entries shard by shard. The order is deterministic but is not key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let entries = self.occupied().flat_map(|shard| shard.iter_from(Bound::Unbounded));
        entries.map(|(key, value)| (key, &**value))
    }

    /// Iterates in key order from `start`.
    ///
    /// Creating the iterator takes one search per shard, and each item then takes O(log `N`) time.
    /// A paginated query therefore does not scan the whole map.
    pub(crate) fn iter_from(&self, start: Bound<&K::Lookup>) -> Ordered<'_, K, V> {
        let mut tails: Vec<_> = self.occupied().map(|shard| shard.iter_from(start)).collect();
        let heads = tails
            .iter_mut()
            .enumerate()
            .filter_map(|(index, tail)| tail.next().map(|(key, value)| Head { key, value, index }))
            .map(Reverse)
            .collect();
        Ordered { heads, tails }
    }

    fn occupied(&self) -> impl Iterator<Item = &Shard<K, V>> {
        self.shards.iter().filter(|shard| !matches!(shard, Shard::Empty))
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
        Self { shards: repeat_with(Shard::default).take(N).collect(), len: 0 }
    }
}

/// A key that can be hashed to a shard.
pub(crate) trait ShardKey: Ord + Clone + Borrow<Self::Lookup> {
    /// The borrowed form of the key.
    type Lookup: Ord + ?Sized;

    /// Returns a platform-independent hash whose top bits select the shard. The hash determines the
    /// order in which run-once records expire, so all servers of a cluster must use the same one.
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
        let (chunks, remainder) = name.as_bytes().as_chunks();
        let mut hash = FNV_OFFSET ^ name.len() as u64;
        for &chunk in chunks {
            hash = mix(hash ^ u64::from_le_bytes(chunk));
        }
        for &byte in remainder {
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
    tails: Vec<Tail<'a, K, V>>,
}

impl<'a, K: Ord, V> Iterator for Ordered<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        let mut first = self.heads.peek_mut()?;
        let Head { key, value, index } = first.0;

        // Replacing the first entry reorders the heap once instead of twice.
        match self.tails[index].next() {
            Some((key, value)) => first.0 = Head { key, value, index },
            None => _ = PeekMut::pop(first),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::Rng;

    #[test]
    fn map_matches_a_btree_map_and_its_clones_do_not_change() {
        let (mut map, mut model) = (Shards::<SessionId, u64, 4>::default(), BTreeMap::new());
        let (mut rng, mut clones) = (Rng(3), Vec::new());
        for step in 0..4_000 {
            let key = SessionId(rng.below(10));
            match rng.below(5) {
                0 => assert_eq!(map.insert(key, step), model.insert(key, step).is_none()),
                1 => {
                    map.update(&key, |value| *value += 1);
                    *model.entry(key).or_default() += 1;
                }
                2 => {
                    let expected = model.extract_if(key..=key, |_, it| *it % 2 == 1).next();
                    assert_eq!(
                        map.remove_if(&key, |it| it % 2 == 1).map(|it| (key, *it)),
                        expected
                    );
                }
                _ => assert_eq!(map.remove(&key).map(|it| *it), model.remove(&key)),
            }
            if step % 3 == 0 {
                clones.push((map.clone(), model.clone(), key));
            }
        }
        for (map, model, key) in &clones {
            assert_eq!((map.len(), map.get(key)), (model.len(), model.get(key)));
            for start in [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded] {
                assert!(map.iter_from(start).eq(model.range((start, Bound::Unbounded))));
            }
            let mut by_shard = Vec::from_iter(model);
            by_shard.sort_by_key(|(key, _)| shard_index::<SessionId, 4>(key));
            assert!(map.iter().eq(by_shard));
        }
    }
}
