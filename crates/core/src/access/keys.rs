//! Access rules for etcd keys. A rule covers the key that has the same name as the rule, and all
//! keys below that name.

use super::{Access, EVERY_NAME, Right};
use crate::{IdRef, KeyRange};

impl Access {
    /// Returns whether a client with identities `ids` has `right` on every key in `range`. Rules
    /// for `anyone` are included.
    #[must_use]
    pub fn allows_keys<'a>(
        &self,
        ids: impl IntoIterator<Item = IdRef<'a>>,
        right: Right,
        range: KeyRange<'_>,
    ) -> bool {
        self.allows(ids, right, covering_name(range).unwrap_or(EVERY_NAME))
    }
}

/// Returns the longest rule name that covers the whole range.
fn covering_name(range: KeyRange<'_>) -> Option<&str> {
    let KeyRange { start, end } = range;
    // The key `*` must not be confused with the wildcard rule name.
    if range.is_one() {
        return std::str::from_utf8(start).ok().filter(|name| *name != EVERY_NAME);
    }
    let common = start.iter().zip(end).take_while(|(one, other)| one == other).count();
    let is_covering = |&slash: &usize| {
        // `0` is the byte after `/`, so `name0` is the end of the range with prefix `name/`.
        let ends_within = |next: &u8| *next < b'0' || (*next == b'0' && end.len() == slash + 1);
        start.get(slash) == Some(&b'/') && end.get(slash).is_some_and(ends_within)
    };
    let above = (0..=common).rev().find(is_covering).map(|slash| &start[..slash]);
    std::str::from_utf8(above?).ok().filter(|name| !name.is_empty() && *name != EVERY_NAME)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_range_maps_to_the_longest_rule_name_that_covers_the_whole_range() {
        let name = |start: &'static str, end: &'static str| {
            covering_name(KeyRange { start: start.as_bytes(), end: end.as_bytes() })
        };
        assert_eq!(name("deploy/prod", ""), Some("deploy/prod"));
        assert_eq!(name("deploy/", "deploy0"), Some("deploy"));
        assert_eq!(name("a/b/", "a/b0"), Some("a/b"));
        assert_eq!(name("a/b/c", "a/b/d"), Some("a/b"));
        assert_eq!(name("a/b/c", "a/c"), Some("a"));
        // These ranges extend beyond a single name's descendants.
        for (start, end) in [("deploy/", "deploy1"), ("deploy/", "deploy00"), ("a", "b")] {
            assert_eq!(name(start, end), None, "{start} {end}");
        }
        assert_eq!(name("deploy/", "\0"), None);
        assert_eq!(name("/", "0"), None);
        assert_eq!(name("*", ""), None);
        assert_eq!(covering_name(KeyRange::one(b"\xff")), None);
    }

    #[test]
    fn covering_name_matches_its_definition_for_all_short_ranges() {
        let mut words = vec![String::new()];
        for at in 0..85 {
            words.extend(["/", "0", ".", "a"].map(|last| format!("{}{last}", words[at])));
        }
        for (start, end) in words.iter().flat_map(|one| words[1..].iter().map(move |it| (one, it)))
        {
            let names = start.rmatch_indices('/').map(|(slash, _)| &start[..slash]);
            let mut covering = names.filter(|name| {
                end.strip_prefix(name).is_some_and(|it| ("".."0\0").contains(&it) && !it.is_empty())
            });
            let range = KeyRange { start: start.as_bytes(), end: end.as_bytes() };
            assert_eq!(covering_name(range), covering.next().filter(|name| !name.is_empty()));
        }
    }
}
