//! Lists the locks of all protocols in pages.

use std::collections::{BTreeSet, HashSet};

use lockkeeper_core::LockEntry;
use lockkeeper_wire::native::{self as wire, lock::Kind};

use super::convert::{self, ListSpace};
use super::{KINDS, LOCK_CHILDREN_SCANNED_MAX, Locks};

/// What a page contains. The fields are those of [`wire::ListLocks`].
#[derive(Clone, Copy, Default)]
pub(crate) struct PageOptions {
    pub(crate) count_max: usize,
    pub(crate) only_awaited: bool,
    pub(crate) is_compact: bool,
}

/// A name, and its lock if that needs no further lookup.
type Found<'a> = (&'a str, Option<LockEntry<'a>>);

impl<'a> Locks<'a> {
    /// Lists locks in name order, each with its first holder. Locks with the same name are always
    /// on the same page.
    pub(crate) fn page(
        self,
        range: (&'a str, Option<&'a str>),
        PageOptions { count_max, only_awaited, is_compact }: PageOptions,
        is_shown: impl Fn(&str) -> bool,
    ) -> wire::Locks {
        let mut lists = KINDS.map(|kind| (kind, self.list(kind, range, only_awaited).peekable()));
        let mut page = wire::Locks::default();
        let mut space = ListSpace::default();
        let mut described = HashSet::new();
        let mut steps = LOCK_CHILDREN_SCANNED_MAX;

        while let Some(name) = lists.iter_mut().filter_map(|(_, it)| Some(it.peek()?.0)).min() {
            let found =
                lists.each_mut().map(|(kind, it)| Some((*kind, it.next_if(|it| it.0 == name)?.1)));
            if !is_shown(name) {
                page.hidden = true;
                continue;
            }
            let is_wanted =
                |(kind, _): &(Kind, _)| !only_awaited || !self.waiters(*kind, name).is_empty();
            let found = found.map(|it| it.filter(is_wanted));
            if found.iter().all(Option::is_none) {
                continue;
            }
            page.more = page.locks.len() >= count_max || steps == 0;
            if page.more {
                break;
            }

            let mut is_described = |session| is_compact && !described.insert(session);
            let get = |(kind, entry): (Kind, Option<LockEntry<'_>>)| match entry {
                Some(it) => {
                    Some(convert::listed_lock(&it.view(), &mut is_described, self.state, self.now))
                }
                // Only an etcd lock lists its first waiter.
                None => self.get(kind, name, usize::from(kind == Kind::Etcd)),
            };
            let start = page.locks.len();
            page.locks.extend(found.into_iter().flatten().filter_map(get));
            page.more = !page.locks[start..].iter().all(|lock| space.fits(lock));
            if page.more {
                page.locks.truncate(start);
                break;
            }

            for lock in page.locks[start..].iter().filter(|lock| lock.kind() != Kind::Native) {
                steps = steps.saturating_sub((lock.hold_count + lock.waiter_count) as usize);
            }
        }
        page
    }

    fn list(
        self,
        kind: Kind,
        (prefix, after): (&'a str, Option<&'a str>),
        only_awaited: bool,
    ) -> Box<dyn Iterator<Item = Found<'a>> + 'a> {
        match kind {
            Kind::Native if only_awaited => {
                let names = self.state.awaited_locks().map(|name| &**name);
                let names = names.filter(|name| name.starts_with(prefix) && Some(*name) > after);
                Box::new(names.collect::<BTreeSet<_>>().into_iter().map(|name| (name, None)))
            }
            Kind::Native => {
                Box::new(self.state.lock_entries(prefix, after).map(|it| (it.name(), Some(it))))
            }
            _ => Box::new(self.names(kind, prefix, after).map(|name| (name, None))),
        }
    }
}
