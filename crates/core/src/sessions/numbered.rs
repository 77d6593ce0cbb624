//! A map from request numbers to values, stored as a sorted ring buffer.
//!
//! A session's newest request has the highest number, and its oldest usually ends first. Both cases
//! take amortized constant time. Other changes move up to half of the entries, whose number the
//! session limits bound.

use std::collections::VecDeque;

use crate::Number;

/// A buffer of up to this many entries is not shrunk. Every idle session may keep that much.
const KEPT_CAPACITY: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Numbered<V>(VecDeque<(Number, V)>);

impl<V> Default for Numbered<V> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<V> Numbered<V> {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, number: &Number) -> Option<&V> {
        self.search(*number).ok().map(|at| &self.0[at].1)
    }

    pub(crate) fn contains_key(&self, number: &Number) -> bool {
        self.search(*number).is_ok()
    }

    /// Inserts a value, and returns the one that it replaces.
    pub(crate) fn insert(&mut self, number: Number, value: V) -> Option<V> {
        match self.search(number) {
            Ok(at) => return Some(std::mem::replace(&mut self.0[at].1, value)),
            Err(at) if at == self.0.len() => self.0.push_back((number, value)),
            Err(at) => self.0.insert(at, (number, value)),
        }
        None
    }

    pub(crate) fn remove(&mut self, number: &Number) -> Option<V> {
        let at = self.search(*number).ok()?;
        let removed = if at == 0 { self.0.pop_front() } else { self.0.remove(at) };
        self.shrink();
        removed.map(|(_, value)| value)
    }

    pub(crate) fn remove_below(&mut self, floor: Number) {
        while self.0.front().is_some_and(|(number, _)| *number < floor) {
            self.0.pop_front();
        }
        self.shrink();
    }

    /// Iterates in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Number, &V)> {
        self.0.iter().map(|(number, value)| (number, value))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }

    fn search(&self, number: Number) -> Result<usize, usize> {
        if self.0.back().is_none_or(|(last, _)| *last < number) {
            Err(self.0.len())
        } else if self.0[0].0 == number {
            Ok(0)
        } else {
            self.0.binary_search_by_key(&number, |(own, _)| *own)
        }
    }

    fn shrink(&mut self) {
        if self.0.capacity() > KEPT_CAPACITY.max(4 * self.0.len()) {
            self.0.shrink_to(KEPT_CAPACITY.max(2 * self.0.len()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::test_support::Rng;

    #[test]
    fn map_matches_a_btree_map_and_returns_unused_memory() {
        let (mut map, mut model, mut rng) = (Numbered::default(), BTreeMap::new(), Rng(5));
        for step in 0..9_000 {
            let number = Number(step / 2 + rng.below([2, 20, 900][step as usize / 1_000 % 3]));
            assert_eq!(map.get(&number), model.get(&number));
            match rng.below(300) {
                0 => {
                    map.remove_below(number);
                    model = model.split_off(&number);
                }
                1..100 => assert_eq!(map.remove(&number), model.remove(&number)),
                _ => assert_eq!(map.insert(number, step), model.insert(number, step)),
            }
            assert!(map.iter().eq(&model));
            assert!(map.0.capacity() <= 4 * map.len().max(2));
        }
    }
}
