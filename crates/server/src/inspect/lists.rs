//! Looks up and lists locks, sessions, jobs and the cluster's members.

use std::collections::{BTreeSet, HashMap};

use lockkeeper_api as api;
use lockkeeper_core::{Right, SessionId, StateMachine};
use lockkeeper_types::views;
use lockkeeper_wire::native::{self as wire, lock::Kind};

use super::{Error, Result, Scan, Scope};
use crate::auth::Need;
use crate::lock_view::{KINDS, Locks, convert};
use crate::net::limits::{LOCK_PATH_BYTES_MAX, SHORT_PAGE_MAX};
use crate::status::{cluster, jobs};

/// Selects one page of a list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filter {
    pub(crate) prefix: String,
    /// Text that a lock's name or a holder's description must contain, in any case.
    pub(crate) contains: String,
    /// The last name or ID of the previous page, or empty.
    pub(crate) after: String,
    pub(crate) count_max: usize,
}

impl Filter {
    fn scan(&self) -> Scan {
        let is_short = self.count_max <= SHORT_PAGE_MAX && self.contains.is_empty();
        if is_short { Scan::ShortList } else { Scan::LongList }
    }

    pub(super) fn after(&self) -> Option<&str> {
        Some(&*self.after).filter(|after| !after.is_empty())
    }
}

impl Scope {
    /// Returns the locks that have this name in any protocol, as [`Locks::named`] does.
    pub(crate) async fn locks_named(&self, name: &str, list_max: usize) -> Result<Vec<wire::Lock>> {
        if !(1..=LOCK_PATH_BYTES_MAX).contains(&name.len()) {
            return Err(Error::bad_request(format!("a name has 1 to {LOCK_PATH_BYTES_MAX} bytes")));
        }
        self.require(Need::On(Right::Read, name))?;
        let (this, name) = (self.clone(), name.to_owned());
        let find = move |locks: Locks<'_>| {
            let named = locks.named(&name, (list_max, list_max), |name| this.may_see(name));
            this.with_times(locks, named)
        };
        let mut locks = self.inspector.scan(Scan::Lookup, find).await?;
        self.inspector.add_leases(locks.iter_mut().flat_map(|it| &mut it.holds).collect()).await;
        Ok(locks)
    }

    fn with_times(
        &self,
        Locks { now, .. }: Locks<'_>,
        mut locks: Vec<wire::Lock>,
    ) -> Vec<wire::Lock> {
        locks.iter_mut().for_each(|lock| self.inspector.queues.lock().add_times(lock, now));
        locks
    }

    /// Lists locks in name order.
    pub(crate) async fn locks(&self, filter: Filter) -> Result<api::Locks> {
        let (this, kind) = (self.clone(), filter.scan());
        let list = move |locks: Locks<'_>| {
            let is_shown = |name: &str| this.may_see(name);
            let page = match filter.contains.is_empty() {
                true => locks.page((&filter.prefix, filter.after()), filter.count_max, is_shown),
                false => search(locks, &filter, is_shown),
            };
            (this.with_times(locks, page.locks), page.more)
        };
        let (mut locks, more) = self.inspector.scan(kind, list).await?;
        self.inspector.add_leases(locks.iter_mut().flat_map(|it| &mut it.holds).collect()).await;
        let locks = locks.into_iter().map(|lock| (&views::LockInfo::from(lock)).into()).collect();
        Ok(api::Locks { locks, more, is_partial: !self.may_see_all() })
    }

    /// Lists the run-once keys that are scheduled, running or interrupted.
    pub(crate) async fn jobs(&self, filter: Filter) -> Result<api::Onces> {
        let kind = filter.scan();
        let (Filter { prefix, after, count_max, .. }, this) = (filter, self.clone());
        let count_max = convert::count(count_max);
        let list = wire::ListOnces { prefix, after, count_max, noted: true, history: true };
        let page = move |locks @ Locks { state, now }: Locks<'_>| {
            let wire::Onces { onces, more, .. } = jobs::page(state, &list, now, &this.caller);
            let expected = &this.inspector.long_holds_expected;
            let listed = |job| api::Once::listed(&super::jobs::health_of(locks, job, expected));
            let doubt = state.once_doubt().map(|(since, until)| (since.0, until.0).into());
            api::Onces { onces: onces.into_iter().map(listed).collect(), more, doubt }
        };
        self.inspector.scan(kind, page).await
    }

    /// Lists sessions in ID order.
    pub(crate) async fn sessions(&self, filter: Filter) -> Result<api::Sessions> {
        self.require(Need::Everywhere(Right::Read))?;
        let after = filter.after().map(session_id).transpose()?.map_or(0, |id| id.0);
        let (list, kind) = (wire::ListSessions { after, count_max: 0 }, filter.scan());
        let page = move |Locks { state, now }: Locks<'_>| {
            convert::page_of_sessions(state, now, &list, filter.count_max)
        };
        let wire::Sessions { sessions, more } = self.inspector.scan(kind, page).await?;
        Ok(api::Sessions { sessions: self.with_leases(sessions).await, more })
    }

    /// Returns a session with its locks.
    pub(crate) async fn session(&self, id: &str) -> Result<api::Session> {
        self.require(Need::Everywhere(Right::Read))?;
        let id = session_id(id)?;
        let session = self.inspector.scan(Scan::Lookup, move |locks| locks.session(id)).await?;
        let session = self.with_leases(Vec::from_iter(session)).await.pop();
        session.ok_or_else(|| Error::not_found(format!("session {id} has ended or never existed")))
    }

    async fn with_leases(&self, sessions: Vec<wire::Session>) -> Vec<api::Session> {
        let left = self.inspector.leases_left(sessions.iter().map(|it| it.session).collect()).await;
        let convert = |mut session: wire::Session| {
            let left = left.get(&session.session).copied();
            convert::set_lease_left(&mut session, left);
            (&views::SessionDetails::from(session)).into()
        };
        sessions.into_iter().map(convert).collect()
    }

    /// Returns the cluster status. With `probe`, this server connects to all other members.
    pub(crate) async fn cluster(&self, probe: bool) -> api::Cluster {
        let local = (self.inspector.key_bytes_max, self.inspector.expired_certificate());
        let status = cluster::status(&self.inspector.node, &self.caller, local, probe).await;
        (&views::ClusterInfo::from(status)).into()
    }
}

pub(super) fn session_id(text: &str) -> Result<SessionId> {
    let id = text.parse::<views::SessionId>();
    id.map(|id| SessionId(id.0)).map_err(|_| Error::bad_request("a session ID is hexadecimal"))
}

/// Lists the locks whose name or holder matches the filter. It visits every lock once, in the order
/// that is fastest, and keeps only the first names.
fn search<'a>(
    locks: Locks<'a>,
    filter: &'a Filter,
    is_shown: impl Fn(&str) -> bool,
) -> wire::Locks {
    let (state, wanted) = (locks.state, filter.contains.to_lowercase());
    let has = |text: &str| match text.bytes().any(|it| it.is_ascii_uppercase() || !it.is_ascii()) {
        true => text.to_lowercase().contains(&wanted),
        false => text.contains(&wanted),
    };
    let mut sessions = HashMap::new();
    let mut holder_has = |(session, purpose): (SessionId, &str)| {
        has(purpose) || *sessions.entry(session).or_insert_with(|| client_has(state, session, has))
    };
    let mut first = BTreeSet::<(&str, Kind)>::new();
    let mut add = |name: &'a str, kind| {
        if is_shown(name) {
            first.insert((name, kind));
        }
        if first.len() > filter.count_max + KINDS.len() {
            first.pop_last();
        }
    };
    for (name, mut holders) in state.lock_holders() {
        let is_in_range = name.starts_with(&filter.prefix) && Some(&**name) > filter.after();
        if is_in_range && (has(name) || holders.any(&mut holder_has)) {
            add(name, Kind::Native);
        }
    }
    for kind in KINDS.into_iter().filter(|kind| *kind != Kind::Native) {
        for name in locks.names(kind, &filter.prefix, filter.after()) {
            let mut holders = locks.get(kind, name, 0).into_iter().flat_map(|lock| lock.holds);
            if has(name) || holders.any(|hold| holder_has((SessionId(hold.session), ""))) {
                add(name, kind);
            }
        }
    }
    let last = first.iter().take(filter.count_max).next_back().map_or("", |(name, _)| *name);
    let page = first.iter().take_while(|(name, _)| *name <= last);
    let page: Vec<_> = page.filter_map(|(name, kind)| locks.get(*kind, name, 0)).collect();
    wire::Locks { more: page.len() < first.len(), locks: page, hidden: false }
}

fn client_has(state: &StateMachine, session: SessionId, has: impl Fn(&str) -> bool) -> bool {
    let owner = state.owner(session).into_iter();
    let mut texts = owner.flat_map(|it| [&it.host, &it.user, &it.program, &it.purpose]);
    texts.any(|text| has(text)) || state.proved_id(session).is_some_and(|id| has(&id))
}
