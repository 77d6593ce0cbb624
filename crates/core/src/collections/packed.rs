//! An ordered map from names to byte strings, with almost no memory overhead for each entry.
//!
//! Entries are concatenated into immutable blocks, and a write replaces one block. Like
//! [`Shards`](super::Shards), the map is cheap to clone, and iterates in the order of the same
//! shards. No observable behaviour depends on the block boundaries.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::marker::PhantomData;
use std::ops::Bound;
use std::sync::Arc;

use super::shards::shard_index;
use crate::LockName;

const SHARDS: usize = 1_024;

/// A larger block is split, unless it has only one entry. A lookup scans one block.
const BLOCK_BYTES_MAX: usize = 1_024;

/// Determines when an entry is due.
pub(crate) trait Deadline {
    /// Returns the time from which `value` is due, or `None` if it never is.
    fn of(value: &[u8]) -> Option<u64>;
}

/// One or more entries in key order. An entry is a key and a value, each with its length.
#[derive(Clone, Debug)]
struct Block {
    bytes: Arc<[u8]>,
    /// No entry is due before this time.
    deadline: u64,
}

impl Block {
    fn new<D: Deadline>(bytes: &[u8]) -> Self {
        let deadline = Entries(bytes).filter_map(|(_, value)| D::of(value)).min();
        Self { bytes: bytes.into(), deadline: deadline.unwrap_or(u64::MAX) }
    }

    fn entries(&self) -> Entries<'_> {
        Entries(&self.bytes)
    }
}

/// A key and its value.
type Entry<'a> = (&'a [u8], &'a [u8]);

#[derive(Clone, Debug)]
pub(crate) struct PackedMap<D> {
    /// The blocks of each shard, in key order.
    shards: Vec<Arc<Vec<Block>>>,
    len: usize,
    deadline: PhantomData<D>,
}

impl<D> Default for PackedMap<D> {
    fn default() -> Self {
        Self { shards: vec![Arc::default(); SHARDS], len: 0, deadline: PhantomData }
    }
}

impl<D: Deadline> PackedMap<D> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: &str) -> Option<&[u8]> {
        let blocks = &self.shards[shard_index::<LockName, SHARDS>(key)];
        let block = blocks.get(block_index(blocks, key.as_bytes()))?;
        block.entries().find(|entry| entry.0 == key.as_bytes()).map(|(_, value)| value)
    }

    /// Inserts or replaces an entry, or removes it if `value` is `None`.
    pub(crate) fn set(&mut self, key: &str, value: Option<&[u8]>) {
        let blocks = Arc::make_mut(&mut self.shards[shard_index::<LockName, SHARDS>(key)]);
        let key = key.as_bytes();
        let index = block_index(blocks, key);
        let old = blocks.get(index).map_or(&[][..], |block| &block.bytes);
        let mut after = Entries(old);
        after.skip_while_key(|other| other < key);
        let before = &old[..old.len() - after.0.len()];
        let existed = after.skip_while_key(|other| other == key);
        self.len = self.len + usize::from(value.is_some()) - usize::from(existed);

        let mut bytes =
            Vec::with_capacity(old.len() + key.len() + value.map_or(0, <[u8]>::len) + 8);
        bytes.extend_from_slice(before);
        for part in value.into_iter().flat_map(|value| [key, value]) {
            bytes = postcard::to_extend(&part.len(), bytes).expect("a vector can grow");
            bytes.extend_from_slice(part);
        }
        bytes.extend_from_slice(after.0);
        let mut new = Vec::new();
        split::<D>(&bytes, &mut new);
        blocks.splice(index..blocks.len().min(index + 1), new);
        if blocks.len() < blocks.capacity() / 4 {
            blocks.shrink_to_fit();
        }
    }

    /// Iterates over all entries shard by shard. The order is deterministic but is not key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let blocks = self.shards.iter().flat_map(|blocks| blocks.iter());
        blocks.flat_map(Block::entries).map(named)
    }

    /// Iterates over the keys that are due at `time`, in the order of [`Self::iter`]. Starts with
    /// the shard of the key `start`, if there is one. Blocks without a due entry are not read.
    pub(crate) fn due_keys<'a>(
        &'a self,
        start: Option<&str>,
        time: u64,
    ) -> impl Iterator<Item = &'a str> + use<'a, D> {
        let first = start.map_or(0, shard_index::<LockName, SHARDS>);
        let blocks = self.shards[first..].iter().flat_map(|blocks| blocks.iter());
        blocks
            .filter(move |block| block.deadline <= time)
            .flat_map(Block::entries)
            .filter(move |(_, value)| D::of(value).is_some_and(|deadline| deadline <= time))
            .map(|entry| named(entry).0)
    }

    /// Iterates in key order from `start`. Creating the iterator takes one search per shard.
    pub(crate) fn iter_from<'a>(
        &'a self,
        start: Bound<&str>,
    ) -> impl Iterator<Item = (&'a str, &'a [u8])> + use<'a, D> {
        let (first, is_excluded) = match start {
            Bound::Included(first) => (first.as_bytes(), false),
            Bound::Excluded(first) => (first.as_bytes(), true),
            Bound::Unbounded => (&[][..], false),
        };
        let tail = |blocks: &'a Arc<Vec<Block>>| {
            let (block, later) = blocks[block_index(blocks, first)..].split_first()?;
            let mut entries = block.entries();
            entries.skip_while_key(|key| key < first || (is_excluded && key == first));
            Some(entries.chain(later.iter().flat_map(Block::entries)))
        };
        let mut tails: Vec<_> = self.shards.iter().filter_map(tail).collect();
        let heads = tails.iter_mut().enumerate();
        let mut heads: BinaryHeap<_> =
            heads.filter_map(|(index, tail)| Some(Reverse((tail.next()?, index)))).collect();
        std::iter::from_fn(move || {
            let Reverse((entry, index)) = heads.pop()?;
            heads.extend(tails[index].next().map(|next| Reverse((next, index))));
            Some(named(entry))
        })
    }
}

fn named((key, value): Entry<'_>) -> (&str, &[u8]) {
    (str::from_utf8(key).expect("a key is a string"), value)
}

/// Returns the index of the block that would contain `key`, or 0 if there are no blocks.
fn block_index(blocks: &[Block], key: &[u8]) -> usize {
    let starts_before = |block: &Block| block.entries().next().is_some_and(|first| first.0 <= key);
    blocks.partition_point(starts_before).saturating_sub(1)
}

/// Divides encoded entries into blocks.
fn split<D: Deadline>(bytes: &[u8], blocks: &mut Vec<Block>) {
    if bytes.len() > BLOCK_BYTES_MAX {
        let mut entries = Entries(bytes);
        let ends = std::iter::from_fn(|| entries.next().map(|_| bytes.len() - entries.0.len()));
        let inner = ends.filter(|end| *end < bytes.len());
        if let Some(middle) = inner.min_by_key(|end| end.abs_diff(bytes.len() / 2)) {
            split::<D>(&bytes[..middle], blocks);
            return split::<D>(&bytes[middle..], blocks);
        }
    }
    blocks.extend((!bytes.is_empty()).then(|| Block::new::<D>(bytes)));
}

/// The remaining entries of a block.
#[derive(Clone, Copy)]
struct Entries<'a>(&'a [u8]);

impl Entries<'_> {
    /// Skips the leading entries whose keys match. Returns whether there were any.
    fn skip_while_key(&mut self, matches: impl Fn(&[u8]) -> bool) -> bool {
        let (len, mut rest) = (self.0.len(), *self);
        while rest.next().is_some_and(|(key, _)| matches(key)) {
            *self = rest;
        }
        self.0.len() < len
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        // Decoding fails only at the end of the block.
        let (entry, rest) = postcard::take_from_bytes(self.0).ok()?;
        self.0 = rest;
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::BTreeMap;

    use super::*;
    use crate::test_support::Rng;

    thread_local! {
        static VALUES_READ: Cell<usize> = const { Cell::new(0) };
    }

    #[derive(Clone)]
    struct FirstByte;

    impl Deadline for FirstByte {
        fn of(value: &[u8]) -> Option<u64> {
            VALUES_READ.set(VALUES_READ.get() + 1);
            value.first().map(|byte| u64::from(*byte))
        }
    }

    /// Returns keys of only a few shards, so that blocks are split and removed.
    fn crowded_keys() -> Vec<String> {
        let keys = (0..).map(|number| format!("key-{number}"));
        keys.filter(|key| shard_index::<LockName, SHARDS>(key) < 3).take(300).collect()
    }

    fn assert_same(
        map: &PackedMap<FirstByte>,
        model: &BTreeMap<String, Vec<u8>>,
        start: Bound<&str>,
    ) {
        let expected = model.range::<str, _>((start, Bound::Unbounded));
        assert!(map.iter_from(start).eq(expected.map(|(key, value)| (&**key, &**value))));
        assert_eq!((map.len(), map.iter().count()), (model.len(), model.len()));
        let start = if let Bound::Included(key) = start { Some(key) } else { None };
        let shard = shard_index::<LockName, SHARDS>;
        for time in [0, 10, 125, u64::MAX] {
            let due = map.iter().filter(|(key, value)| {
                shard(key) >= start.map_or(0, shard)
                    && FirstByte::of(value).is_some_and(|deadline| deadline <= time)
            });
            assert!(map.due_keys(start, time).eq(due.map(|(key, _)| key)));
        }
    }

    #[test]
    fn search_for_due_keys_reads_only_their_blocks() {
        let (keys, mut map) = (crowded_keys(), PackedMap::<FirstByte>::default());
        for deadline in [0, 9] {
            keys.iter().for_each(|key| map.set(key, Some(&[deadline; 100])));
        }
        map.set(&keys[7], Some(&[5; 100]));
        VALUES_READ.set(0);
        assert_eq!((map.due_keys(None, 4).count(), VALUES_READ.get()), (0, 0));
        assert!(map.due_keys(None, 5).eq([&*keys[7]]));
        assert!(VALUES_READ.get() <= BLOCK_BYTES_MAX / 100);
    }

    #[test]
    fn map_matches_a_btree_map_and_its_clones_do_not_change() {
        let (keys, mut rng) = (crowded_keys(), Rng(7));
        let (mut map, mut model) = (PackedMap::default(), BTreeMap::new());
        let mut clones = Vec::new();
        for step in 0..6_000 {
            let key = &keys[rng.below(300) as usize];
            let len = [0, 1, 60, 127, 128, 400, 3_000][rng.below(7) as usize];
            // The map alternately grows and shrinks.
            let is_removal = rng.below(10) < [1, 9][step / 1_500 % 2];
            let value = (!is_removal).then(|| vec![(step % 251) as u8; len]);
            assert_eq!(map.get(key), model.get(key).map(Vec::as_slice));
            map.set(key, value.as_deref());
            match value {
                Some(value) => model.insert(key.clone(), value),
                None => model.remove(key),
            };
            if step % 100 == 0 {
                assert_same(&map, &model, Bound::Included(key));
                assert_same(&map, &model, Bound::Excluded(key));
                clones.push((map.clone(), model.clone()));
            }
        }
        for (map, model) in &clones {
            assert_same(map, model, Bound::Unbounded);
            let mut blocks = map.shards.iter().flat_map(|blocks| blocks.iter());
            assert!(blocks.all(|it| match it.entries().count() {
                0 => false,
                count => count == 1 || it.bytes.len() <= BLOCK_BYTES_MAX,
            }));
        }
    }
}
