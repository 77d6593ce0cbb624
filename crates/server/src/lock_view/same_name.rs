//! Finds locks of different protocols that users expect to be one lock.
//!
//! kazoo's `/deploy`, `etcdctl lock deploy`, `consul lock deploy` and `lockkeeper lock deploy` all
//! have the base name `deploy`, but do not exclude each other.

use lockkeeper_wire::native::{self as wire, lock::Kind};

use super::Locks;

/// What `consul lock` appends to its argument.
const CONSUL_SUFFIX: &str = "/.lock";

/// Removes the parts of a lock name that only its protocol requires.
pub(crate) fn base(name: &str) -> &str {
    let name = name.strip_prefix('/').unwrap_or(name);
    name.strip_suffix(CONSUL_SUFFIX).unwrap_or(name)
}

/// Returns the name with which Lockkeeper's backend for a protocol takes this lock, if it can.
pub(crate) fn backend_name(kind: Kind, name: &str) -> Option<&str> {
    match kind {
        Kind::Native => None,
        Kind::Zookeeper => name.strip_prefix('/'),
        Kind::Etcd => Some(name),
        Kind::Consul => name.strip_suffix(CONSUL_SUFFIX),
    }
}

/// The spellings of a base name in each protocol: a prefix and a suffix.
pub(crate) const SPELLINGS: [(Kind, &str, &str); 6] = [
    (Kind::Native, "", ""),
    (Kind::Zookeeper, "/", ""),
    (Kind::Etcd, "", ""),
    (Kind::Etcd, "/", ""),
    (Kind::Consul, "", ""),
    (Kind::Consul, "", CONSUL_SUFFIX),
];

/// Returns every lock that could have the same base name as `name`. Those spelled exactly like
/// `name` come first.
pub(crate) fn candidates(name: &str) -> Vec<(Kind, String)> {
    let spell = |(kind, prefix, suffix)| (kind, format!("{prefix}{}{suffix}", base(name)));
    let mut all = Vec::from(SPELLINGS.map(spell));
    // A name such as `/a/.lock` is not one of the spellings of its base name.
    if all.iter().all(|(_, spelled)| spelled != name) {
        all.extend([Kind::Zookeeper, Kind::Etcd, Kind::Consul].map(|it| (it, name.to_owned())));
    }
    if name.ends_with(CONSUL_SUFFIX) {
        all.insert(0, (Kind::Native, name.to_owned()));
    }
    all.sort_by_key(|(_, spelled)| spelled != name);
    all
}

impl Locks<'_> {
    /// Returns the locks in use that have the same base name as `name`. The result of
    /// [`Locks::find`] comes first, and lists `list_max` clients. The others list `others_max`.
    pub(crate) fn named(
        self,
        name: &str,
        (list_max, others_max): (usize, usize),
        is_shown: impl Fn(&str) -> bool,
    ) -> Vec<wire::Lock> {
        let mut locks = Vec::from_iter(self.find(name, list_max).filter(|_| is_shown(name)));
        let found = locks.first().map(wire::Lock::kind);
        let others = candidates(name).into_iter().filter(|(kind, spelled)| {
            (spelled != name || Some(*kind) != found) && is_shown(spelled)
        });
        locks.extend(others.filter_map(|(kind, spelled)| self.get(kind, &spelled, others_max)));
        locks
    }
}
