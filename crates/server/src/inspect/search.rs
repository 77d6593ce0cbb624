//! Finds text in locks, sessions and jobs, as the console shows them.

use std::collections::{BTreeSet, HashMap, HashSet};

use lockkeeper_api::jobs::JobHealth;
use lockkeeper_api::text::Printable;
use lockkeeper_api::{self as api, HistoryEntry};
use lockkeeper_core::{SessionId, StateMachine};
use lockkeeper_types::views;
use lockkeeper_wire::native::{self as wire, lock::Kind};

use super::Filter;
use crate::lock_view::convert::{self, ListSpace};
use crate::lock_view::{KINDS, Locks};

/// A shorter number is not taken for a part of a fencing token, because most would match.
const TOKEN_DIGITS_MIN: usize = 10;

/// The text of a search, in lower case. Every text contains the empty one.
pub(super) struct Needle(String);

impl Needle {
    pub(super) fn new(text: &str) -> Self {
        Self(Printable(text).to_string().to_lowercase())
    }

    pub(super) fn is_in(&self, text: &str) -> bool {
        let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) && !byte.is_ascii_uppercase();
        match self.0.is_empty() || text.bytes().all(is_plain) {
            true => text.contains(&self.0),
            false => Self::new(text).0.contains(&self.0),
        }
    }

    fn may_be_token(&self) -> bool {
        self.0.len() >= TOKEN_DIGITS_MIN && self.0.bytes().all(|it| it.is_ascii_digit())
    }

    fn is_token(&self, token: u64) -> bool {
        self.may_be_token() && token.to_string().contains(&self.0)
    }

    /// A session ID matches only as a whole, because it contains random words and numbers.
    fn is_session(&self, id: &str) -> bool {
        self.0 == id
    }

    /// Searches the description of a session's client. `purpose` is that of one of its requests.
    pub(super) fn is_in_client(&self, state: &StateMachine, id: SessionId, purpose: &str) -> bool {
        let Some(owner) = convert::owner_of(state, id) else { return false };
        let owner = api::Owner::from(&views::Owner::from(owner));
        let client = owner.describe(purpose, state.proved_id(id).as_deref(), None);
        self.is_in(&client)
            || self.is_session(&id.to_string())
            || owner.labels.iter().any(|(key, value)| self.is_in(&format!("{key} = {value}")))
    }

    fn is_in_lock(&self, lock: wire::Lock) -> bool {
        let api::Lock { holders, waiters, .. } = (&views::LockInfo::from(lock)).into();
        let is_session = |id: &Option<String>| id.as_ref().is_some_and(|id| self.is_session(id));
        holders.iter().any(|it| self.is_in(&it.client()) || self.is_token(it.token))
            || holders.iter().any(|it| is_session(&it.session))
            || waiters.iter().any(|it| self.is_in(&it.client()) || is_session(&it.session))
    }

    pub(super) fn is_in_entry(&self, entry: &HistoryEntry) -> bool {
        self.is_in(&entry.lock)
            || self.is_in(&entry.client())
            || self.is_in(&entry.outcome())
            || self.is_session(&entry.session)
            || entry.token.is_some_and(|token| self.is_token(token))
    }

    pub(super) fn is_in_job(&self, health: &JobHealth) -> bool {
        let (job, summary) = (&health.job, health.state().to_lowercase());
        let schedule = job.schedule.iter().flat_map(|it| [&it.expression, &it.zone]);
        let hosts = job.history.iter().map(|run| &run.host);
        let mut texts = [&job.name, &summary, &job.host].into_iter().chain(schedule).chain(hosts);
        texts.any(|text| self.is_in(text))
    }
}

/// Lists one page of the matching locks, and counts them all. It visits every lock once, in the
/// order that is fastest, and keeps only the first names.
pub(super) fn locks<'a>(
    locks: Locks<'a>,
    filter: &'a Filter,
    is_shown: impl Fn(&str) -> bool,
) -> (wire::Locks, usize) {
    let (state, needle) = (locks.state, Needle::new(&filter.contains));
    let (mut first, mut total) = (BTreeSet::<(&str, Kind)>::new(), 0);
    let mut add = |name: &'a str, kind| {
        total += 1;
        let is_full = first.len() > filter.count_max + KINDS.len();
        let is_later = is_full && first.last().is_some_and(|last| (name, kind) > *last);
        if Some(name) > filter.after() && !is_later && first.insert((name, kind)) && is_full {
            first.pop_last();
        }
    };
    let is_in_lock = |kind, name: &str| {
        let lock = locks.get_within(kind, name, usize::MAX, &mut ListSpace::unlimited());
        lock.is_some_and(|lock| needle.is_in_lock(lock))
    };
    // Most native locks have no waiters and share a few clients, so they need no full description.
    let awaited: HashSet<_> = state.awaited_locks().collect();
    let mut clients = HashMap::new();
    for (name, mut holders) in state.lock_holders() {
        let is_in_client = |(session, purpose)| {
            let search = || needle.is_in_client(state, session, purpose);
            *clients.entry((session, purpose)).or_insert_with(search)
        };
        if name.starts_with(&filter.prefix)
            && is_shown(name)
            && (needle.is_in(name)
                || holders.any(is_in_client)
                || (awaited.contains(name) || needle.may_be_token())
                    && is_in_lock(Kind::Native, name))
        {
            add(name, Kind::Native);
        }
    }
    for kind in KINDS.into_iter().filter(|kind| *kind != Kind::Native) {
        let names = locks.names(kind, &filter.prefix, None).filter(|name| is_shown(name));
        let found = names.filter(|name| needle.is_in(name) || is_in_lock(kind, name));
        found.for_each(|name| add(name, kind));
    }
    let last = first.iter().take(filter.count_max).next_back().map_or("", |(name, _)| *name);
    let page: Vec<_> = first.iter().take_while(|(name, _)| *name <= last).collect();
    let more = page.len() < first.len();
    let get = |&(name, kind): &(&str, Kind)| locks.get(kind, name, usize::from(kind == Kind::Etcd));
    let page = page.into_iter().filter_map(get).collect();
    (wire::Locks { more, locks: page, hidden: false }, total)
}
