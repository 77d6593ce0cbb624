//! The cost and the index of a query for a prefix.

use std::sync::Arc;

use lockkeeper_core::{Access, ConsulOp, ConsulStore, ConsulVerb};

use super::call::Call;
use crate::auth::{Need, Principal};
use crate::scans::Size;

/// More keys or sessions than this are scanned on another thread.
pub(super) const SHORT_KEYS: usize = 256;

/// A key counts as one more key for each multiple of this length.
const KEY_BYTES: usize = 256;

/// Classifies a scan of keys, in bounded time.
pub(super) fn scan_size<'a, V>(entries: impl Iterator<Item = (&'a Arc<str>, V)>) -> Size {
    Size::of_sum(entries.map(|(key, _)| 1 + key.len() / KEY_BYTES), SHORT_KEYS)
}

/// The access rules, and a client that may not read all keys with a prefix.
pub(super) type Filter = (Access, Arc<Principal>);

impl Call<'_> {
    /// Returns `None` if the client may read all keys with the prefix.
    pub(super) fn filter(&self, prefix: &str) -> Option<Filter> {
        let read = ConsulOp { verb: ConsulVerb::GetTree, key: prefix, ..ConsulOp::default() };
        let ((right, name), client) = (read.requirement(), self.caller.principal());
        let access = self.caller.is_checked().then(|| self.query(|it| it.access().clone()))?;
        (!client.has(&access, Need::On(right, name))).then_some((access, client))
    }
}

/// Returns the index of the keys with a prefix that a client may read. The index of all keys would
/// reveal whether hidden keys exist, and when they change.
pub(super) fn index(store: &ConsulStore, prefix: &str, filter: Option<&Filter>) -> u64 {
    let Some((access, client)) = filter else { return store.index_under(prefix) };
    // The empty key never exists, so it has the index of an empty result.
    let mut index = store.index_of("");
    for name in client.rules(access).map(|rule| rule.name) {
        let below = if name == "/" { name.to_owned() } else { format!("{name}/") };
        if prefix.starts_with(&below) {
            return store.index_under(prefix);
        }
        if name.starts_with(prefix) {
            index = index.max(store.index_of(name)).max(store.index_under(&below));
        }
    }
    index
}
