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
use crate::model::encoding::encode_to;

const SHARDS: usize = 1_024;

/// A larger block is split, unless it has only one entry. A lookup scans one block. With its
/// reference counts, a full block is an allocation of 1 KiB.
const BLOCK_BYTES_MAX: usize = 1_008;

/// The deadline of an entry that is never due, but that [`PackedMap::spare_keys`] finds.
pub(crate) const SPARE: u64 = u64::MAX - 1;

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
    /// Whether an entry has the deadline [`SPARE`].
    has_spare: bool,
}

impl Block {
    fn new<D: Deadline>(bytes: &[u8]) -> Self {
        let mut block = Self { bytes: bytes.into(), deadline: u64::MAX, has_spare: false };
        for deadline in Entries(bytes).filter_map(|(_, value)| D::of(value)) {
            block.deadline = block.deadline.min(deadline);
            block.has_spare |= deadline == SPARE;
        }
        block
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
    #[cfg(test)]
    fn set(&mut self, key: &str, value: Option<&[u8]>) {
        self.replace(key, value, |_| ());
    }

    /// Inserts or replaces an entry, or removes it if `value` is `None`. Passes any previous value
    /// to `replaced`.
    pub(crate) fn replace(
        &mut self,
        key: &str,
        value: Option<&[u8]>,
        replaced: impl FnOnce(&[u8]),
    ) {
        let blocks = Arc::make_mut(&mut self.shards[shard_index::<LockName, SHARDS>(key)]);
        let key = key.as_bytes();
        let index = block_index(blocks, key);
        let old = blocks.get(index).map_or(&[][..], |block| &block.bytes);
        let mut after = Entries(old);
        after.skip_while_key(|other| other < key);
        let (before, mut rest) = (&old[..old.len() - after.0.len()], after);
        if let Some((_, previous)) = rest.next().filter(|(other, _)| *other == key) {
            replaced(previous);
            (after, self.len) = (rest, self.len - 1);
        }

        let mut bytes =
            Vec::with_capacity(old.len() + key.len() + value.map_or(0, <[u8]>::len) + 8);
        bytes.extend_from_slice(before);
        if let Some(value) = value {
            encode_entry((key, value), &mut bytes);
            self.len += 1;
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

    /// Iterates over the shards, each with its keys whose deadline is [`SPARE`]. `rotation` selects
    /// the first shard.
    pub(crate) fn spare_keys(
        &self,
        rotation: u64,
    ) -> impl Iterator<Item = impl Iterator<Item = &str>> {
        let shards = self.shards.iter().cycle().skip((rotation % SHARDS as u64) as usize);
        shards.take(SHARDS).map(|blocks| {
            let entries = blocks.iter().filter(|block| block.has_spare).flat_map(Block::entries);
            entries.filter(|(_, value)| D::of(value) == Some(SPARE)).map(|entry| named(entry).0)
        })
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

/// Fills a map from entries in the order of [`PackedMap::iter`], and writes each block only once.
/// The map must not be used until [`Appender::flush`] has been called.
#[derive(Default)]
pub(crate) struct Appender {
    shard: usize,
    /// The last block of `shard`, which is missing from the map.
    block: Vec<u8>,
    /// The highest key of `shard`, unless `block` is empty.
    last_key: Vec<u8>,
}

impl Appender {
    /// Adds an entry. Returns `false` instead if the key does not follow all keys of its shard.
    pub(crate) fn push<D: Deadline>(
        &mut self,
        map: &mut PackedMap<D>,
        key: &str,
        value: &[u8],
    ) -> bool {
        let (shard, key) = (shard_index::<LockName, SHARDS>(key), key.as_bytes());
        if shard != self.shard || self.block.is_empty() {
            self.flush(map);
            self.shard = shard;
            if let Some(last) = Arc::make_mut(&mut map.shards[shard]).pop() {
                self.block.extend_from_slice(&last.bytes);
                last.entries().last().unwrap_or_default().0.clone_into(&mut self.last_key);
            }
        }
        if !self.block.is_empty() && *key <= *self.last_key {
            return false;
        }
        let earlier = self.block.len();
        encode_entry((key, value), &mut self.block);
        if self.block.len() > BLOCK_BYTES_MAX {
            self.store(map, earlier);
        }
        key.clone_into(&mut self.last_key);
        map.len += 1;
        true
    }

    pub(crate) fn flush<D: Deadline>(&mut self, map: &mut PackedMap<D>) {
        self.store(map, self.block.len());
    }

    fn store<D: Deadline>(&mut self, map: &mut PackedMap<D>, len: usize) {
        if len > 0 {
            Arc::make_mut(&mut map.shards[self.shard]).push(Block::new::<D>(&self.block[..len]));
            self.block.drain(..len);
        }
    }
}

fn encode_entry((key, value): Entry<'_>, out: &mut Vec<u8>) {
    for part in [key, value] {
        encode_to(&part.len(), out);
        out.extend_from_slice(part);
    }
}

fn named((key, value): Entry<'_>) -> (&str, &[u8]) {
    (str::from_utf8(key).expect("a key is a string"), value)
}

/// Returns the index of the block that would contain `key`, or 0 if there are no blocks.
fn block_index(blocks: &[Block], key: &[u8]) -> usize {
    let starts_before =
        |block: &Block| block.entries().take_part().is_some_and(|first| first <= key);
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

impl<'a> Entries<'a> {
    /// Takes a key or a value. Returns `None` at the end of the block.
    #[inline]
    fn take_part(&mut self) -> Option<&'a [u8]> {
        let part;
        (part, self.0) = match self.0.split_first()? {
            (&len @ ..0x80, rest) => rest.split_at_checked(len.into())?,
            _ => postcard::take_from_bytes(self.0).ok()?,
        };
        Some(part)
    }

    /// Skips the leading entries whose keys match.
    fn skip_while_key(&mut self, matches: impl Fn(&[u8]) -> bool) {
        let mut rest = *self;
        while rest.next().is_some_and(|(key, _)| matches(key)) {
            *self = rest;
        }
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        Some((self.take_part()?, self.take_part()?))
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
    fn appender_accepts_exactly_the_keys_that_extend_their_shard() {
        let (mut rng, shard) = (Rng(9), shard_index::<LockName, SHARDS>);
        for disorder in [0, 1, 10, 300] {
            let mut keys = crowded_keys();
            keys.sort_by_key(|key| (shard(key), key.clone()));
            for _ in 0..disorder {
                keys.insert(rng.below(300) as usize, keys[rng.below(300) as usize].clone());
            }
            let (mut map, mut model) = (PackedMap::default(), BTreeMap::<String, _>::new());
            let mut appender = Appender::default();
            for key in keys {
                let value = vec![rng.below(250) as u8; [0, 60, 128, 3_000][rng.below(4) as usize]];
                let is_last = model.range(key.clone()..).all(|(it, _)| shard(it) != shard(&key));
                assert_eq!(appender.push(&mut map, &key, &value), is_last);
                if !is_last || rng.below(9) == 0 {
                    appender.flush(&mut map);
                    map.set(&key, Some(&value));
                }
                model.insert(key, value);
            }
            appender.flush(&mut map);
            assert_same(&map, &model, Bound::Unbounded);
            assert!(model.iter().all(|(key, value)| map.get(key) == Some(value)));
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
