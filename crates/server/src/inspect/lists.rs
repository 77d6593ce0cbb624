//! Looks up and lists locks, sessions, jobs and the cluster's members.

use lockkeeper_api as api;
use lockkeeper_core::{Right, SessionId};
use lockkeeper_types::views;
use lockkeeper_wire::native as wire;

use super::search::{self, Needle};
use super::{Error, Result, Scan, Scope};
use crate::auth::Need;
use crate::lock_view::Locks;
use crate::lock_view::convert::{self, ListSpace};
use crate::lock_view::page::PageOptions;
use crate::net::limits::{LOCK_PATH_BYTES_MAX, SHORT_PAGE_MAX};
use crate::status::{cluster, jobs};

/// Selects one page of a list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filter {
    pub(crate) prefix: String,
    /// Text that a lock's name or a client's description must contain, in any case.
    pub(crate) contains: String,
    /// The last name or ID of the previous page, or empty.
    pub(crate) after: String,
    pub(crate) count_max: usize,
    /// Whether to count the locks also after the first page, which takes a visit to each.
    pub(crate) is_always_counted: bool,
}

/// Selects a part of a list by position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) skip: usize,
    pub(crate) size: usize,
}

impl Window {
    pub(super) fn of<I: IntoIterator>(self, all: I) -> impl Iterator<Item = I::Item> {
        all.into_iter().skip(self.skip).take(self.size)
    }

    pub(super) const fn end(self) -> usize {
        self.skip.saturating_add(self.size)
    }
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
        self.add_leases(locks.iter_mut().flat_map(|it| &mut it.holds).collect()).await;
        Ok(locks)
    }

    /// Returns a lock with one part of its holders and one of its waiters.
    pub(crate) async fn lock(
        &self,
        name: &str,
        holders: Window,
        waiters: Window,
    ) -> Result<api::Lock> {
        let mut named = self.locks_named(name, holders.size).await?;
        let own = named.first_mut().filter(|lock| lock.name == name);
        if let Some(own) = own.filter(|_| holders.skip > 0 || waiters.skip > 0) {
            let (this, kind, name) = (self.clone(), own.kind(), name.to_owned());
            let page = move |locks: Locks<'_>| {
                let end = holders.end().max(waiters.end());
                let lock = locks.get_within(kind, &name, end, &mut ListSpace::unlimited());
                let lock = this.with_times(locks, Vec::from_iter(lock)).pop()?;
                let holds = holders.of(lock.holds).collect();
                Some(wire::Lock { holds, waiters: waiters.of(lock.waiters).collect(), ..lock })
            };
            // The lock may have been released since the first lookup.
            *own = self.inspector.scan(Scan::Lookup, page).await?.unwrap_or_default();
            self.add_leases(own.holds.iter_mut().collect()).await;
        }
        let named = named.into_iter().filter(|lock| !lock.name.is_empty());
        Ok(api::Lock::named(name, &named.map(views::LockInfo::from).collect::<Vec<_>>()))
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
            let is_counted = filter.is_always_counted || filter.after.is_empty();
            let (page, total) = if is_counted || !filter.contains.is_empty() {
                let (page, total) = search::locks(locks, &filter, is_shown);
                (page, Some(total))
            } else {
                let range = (&*filter.prefix, filter.after());
                let options = PageOptions { count_max: filter.count_max, ..PageOptions::default() };
                (locks.page(range, options, is_shown), None)
            };
            (this.with_times(locks, page.locks), page.more, total)
        };
        let (mut locks, more, total) = self.inspector.scan(kind, list).await?;
        self.add_leases(locks.iter_mut().flat_map(|it| &mut it.holds).collect()).await;
        let locks = locks.into_iter().map(|lock| (&views::LockInfo::from(lock)).into()).collect();
        Ok(api::Locks { locks, total, more, is_partial: !self.may_see_all() })
    }

    /// Lists the run-once keys that are scheduled, running or interrupted.
    pub(crate) async fn jobs(&self, filter: Filter) -> Result<api::Onces> {
        let kind = filter.scan();
        let (Filter { prefix, after, count_max, .. }, this) = (filter, self.clone());
        let count_max = convert::count(count_max);
        let list = wire::ListOnces {
            prefix,
            after,
            count_max,
            noted: true,
            history: true,
            expired: false,
        };
        let page = move |locks @ Locks { state, now }: Locks<'_>| {
            let wire::Onces { onces, more, .. } = jobs::page(state, &list, now, &this.caller);
            let expected = &this.inspector.long_holds_expected;
            let listed = |job| api::Once::listed(&super::jobs::health_of(locks, job, expected));
            let doubt = state.once_doubt().map(|(since, until)| (since.0, until.0).into());
            let count = || super::jobs::count(state, &list.prefix, true, |it| this.may_see(it));
            let total = list.after.is_empty().then(count);
            api::Onces { onces: onces.into_iter().map(listed).collect(), total, more, doubt }
        };
        self.inspector.scan(kind, page).await
    }

    /// Lists sessions in ID order.
    pub(crate) async fn sessions(&self, filter: Filter) -> Result<api::Sessions> {
        self.require(Need::Everywhere(Right::Read))?;
        let after = filter.after().map(session_id).transpose()?.map_or(0, |id| id.0);
        let (list, kind) = (wire::ListSessions { after, count_max: 0 }, filter.scan());
        let page = move |Locks { state, now }: Locks<'_>| {
            (
                convert::page_of_sessions(state, now, &list, filter.count_max),
                state.counts().sessions,
            )
        };
        let (wire::Sessions { sessions, more }, total) = self.inspector.scan(kind, page).await?;
        Ok(api::Sessions { sessions: self.with_leases(sessions).await, total: Some(total), more })
    }

    /// Lists the sessions whose client matches a text: the revoked ones first, and then by client.
    pub(crate) async fn session_rows(&self, text: &str, window: Window) -> Result<api::Sessions> {
        self.require(Need::Everywhere(Right::Read))?;
        let (is_all, needle) = (text.is_empty(), Needle::new(text));
        let list = move |Locks { state, now }: Locks<'_>| {
            let ids = state.leases().map(|lease| lease.session);
            let ids = ids.filter(|id| is_all || needle.is_in_client(state, *id, ""));
            let rank = |id| {
                let client = state.owner(id).map(|it| (&it.host, &it.user, it.pid));
                (!state.is_session_revoked(id), client, id)
            };
            let mut all: Vec<_> = ids.map(rank).collect();
            all.sort_unstable();
            let page = window.of(&all).filter_map(|(.., id)| state.session(*id));
            let page = page.map(|view| convert::session(&view, &mut ListSpace::new(0), state, now));
            (page.collect(), all.len())
        };
        let (page, total) = self.inspector.scan(Scan::LongList, list).await?;
        let (sessions, more) = (self.with_leases(page).await, window.end() < total);
        Ok(api::Sessions { sessions, total: Some(total), more })
    }

    /// Returns a session with one part of its waits and holds, and their number. Waits come first.
    pub(crate) async fn session(&self, id: &str, window: Window) -> Result<(api::Session, usize)> {
        self.require(Need::Everywhere(Right::Read))?;
        let id = session_id(id)?;
        let find = move |locks: Locks<'_>| {
            let all = locks.session_within(id, &mut ListSpace::unlimited())?;
            let (wait_count, total) = (all.waits.len(), all.waits.len() + all.holds.len());
            let mut space = ListSpace::default();
            let waits: Vec<_> = window.of(all.waits).take_while(|it| space.fits(it)).collect();
            let skip = window.skip.saturating_sub(wait_count);
            let rest = Window { skip, size: window.size - waits.len() };
            let holds = rest.of(all.holds).take_while(|it| space.fits(it)).collect();
            Some((wire::Session { waits, holds, ..all }, total))
        };
        let (session, total) = self.inspector.scan(Scan::Lookup, find).await?.unzip();
        let session = self.with_leases(Vec::from_iter(session)).await.pop().zip(total);
        session.ok_or_else(|| Error::not_found(format!("session {id} has ended or never existed")))
    }

    async fn with_leases(&self, sessions: Vec<wire::Session>) -> Vec<api::Session> {
        let left = self.leases_left(sessions.iter().map(|it| it.session).collect()).await;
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
        let probe = probe.then(|| self.time_left());
        let status = cluster::status(&self.inspector.node, &self.caller, local, probe).await;
        (&views::ClusterInfo::from(status)).into()
    }
}

pub(super) fn session_id(text: &str) -> Result<SessionId> {
    let id = text.parse::<views::SessionId>();
    id.map(|id| SessionId(id.0)).map_err(|_| Error::bad_request("a session ID is hexadecimal"))
}
