//! What the history says about locks.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;

use hyper::StatusCode;
use lockkeeper::views::LockInfo;
use lockkeeper_api::{History, HistoryEntry, Holder, Kind, Lock, Time};
use lockkeeper_wire::native as wire;

use super::facts::Examined;
use super::{Error, Inspector, Result, Scope};
use crate::history::{self, Query, Record};
use crate::lock_view::same_name::candidates;

/// The number of recent holds whose median is a lock's usual duration.
const USUAL_HOLDS: usize = 20;

/// The maximum number of locks whose usual duration one analysis looks up. Later analyses look up
/// the rest.
const USUAL_LOOKUPS_MAX: usize = 32;

/// How far back, and how many, lost and revoked holds are listed.
const INCIDENTS_MS: u64 = 86_400_000;
const INCIDENTS_MAX: usize = 200;

impl Inspector {
    /// Runs a search of the history on another thread.
    async fn search<T: Send + 'static>(
        &self,
        work: impl FnOnce(&history::History) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let history = self.history.clone().ok_or_else(|| {
            Error::new(StatusCode::NOT_FOUND, "LK-UNSUPPORTED", "this server keeps no lock history")
                .advise("The embedded server has none. Other servers need history_bytes_max.")
        })?;
        let turn = self.history_scans.turn().await;
        let found = self.node.run_blocking(move || (work(&history), drop(turn)).0).await?;
        found.map_err(|error| Error::unavailable(format!("cannot read the lock history: {error}")))
    }

    /// Looks up the usual duration of the locks that have been held for at least `held_ms_min`.
    pub(super) async fn add_usual_durations(
        &self,
        mut locks: Vec<&mut Examined>,
        held_ms_min: u64,
    ) {
        let held_ms = |it: &Examined| it.lock.holds.first().map(|hold| hold.held_ms);
        locks.retain(|it| it.usual_ms.is_none() && held_ms(it) >= Some(held_ms_min));
        locks.sort_by_key(|it| Reverse(held_ms(it)));
        for examined in locks.into_iter().take(USUAL_LOOKUPS_MAX) {
            let bare = wire::Lock { kind: examined.lock.kind, ..wire::Lock::default() };
            let kind = Kind::from(LockInfo::from(bare).protocol);
            let query =
                Query { names: vec![examined.lock.name.clone()], ..Query::latest(USUAL_HOLDS) };
            let is_usual =
                move |it: &Record| it.kind == kind && it.held_ms.is_some() && !it.is_incident();
            let Ok(found) = self.search(move |it| it.search(&query, is_usual)).await else {
                return;
            };
            let mut durations: Vec<_> = found.records.iter().filter_map(|it| it.held_ms).collect();
            durations.sort_unstable();
            examined.usual_ms = Some(durations.get(durations.len() / 2).copied());
        }
    }
}

impl Scope {
    /// Lists the holds and waits that overlap a period, for one name in all protocols or for all
    /// locks. The current holds are listed only for a name.
    pub(crate) async fn history(&self, name: Option<&str>, mut query: Query) -> Result<History> {
        let mut entries = Vec::new();
        if let Some(name) = name {
            let locks = self.locks_named(name, query.count_max).await?.into_iter();
            let locks = locks.filter(|_| query.after.is_none()).map(|it| Lock::from(&it.into()));
            for Lock { holders, kind, .. } in locks {
                entries.extend(holders.into_iter().map(|holder| current(holder, kind)));
            }
            entries.retain(|entry| entry.since.is_none_or(|since| since.0 <= query.until));
            query.names = candidates(name).into_iter().map(|(_, name)| name).collect();
            query.names.sort();
            query.names.dedup();
        }
        let this = self.clone();
        let search = move |it: &history::History| it.search(&query, |it| this.may_see(&it.lock));
        let found = self.inspector.search(search).await?;
        let next =
            found.records.last().filter(|_| found.has_more).map(|it| it.position.to_string());
        // A hold may have ended since the state was read.
        let ended: HashSet<_> = found.records.iter().map(|it| (it.kind, it.token)).collect();
        entries.retain(|entry| !ended.contains(&(entry.kind, entry.token)));
        entries.extend(found.records.into_iter().map(Into::into));
        Ok(History { entries, gaps: found.gaps, next })
    }

    /// Returns the latest holds that were lost or revoked in the last 24 hours.
    pub(crate) async fn incidents(&self, count_max: usize) -> Result<Vec<HistoryEntry>> {
        let since = self.now_ms().saturating_sub(INCIDENTS_MS);
        let query = Query { since, only_incidents: true, ..Query::latest(INCIDENTS_MAX) };
        let search = move |it: &history::History| Ok(it.search(&query, |_| true)?.records);
        let all = self.inspector.incidents.get(self.age_max, |_| self.inspector.search(search));
        let all: Arc<Vec<Record>> = all.await?;
        let shown = all.iter().filter(|record| self.may_see(&record.lock));
        Ok(shown.take(count_max).cloned().map(Into::into).collect())
    }
}

fn current(holder: Holder, kind: Kind) -> HistoryEntry {
    let since: Option<Time> = holder.since.and_then(|since| since.parse().ok());
    HistoryEntry {
        id: None,
        event: "held".to_owned(),
        lock: holder.lock,
        kind,
        session: holder.session.unwrap_or_default(),
        token: Some(holder.token),
        owner: holder.owner,
        purpose: holder.purpose,
        proven: holder.proven,
        since,
        until: None,
        waited_ms: None,
        held_ms: since.map(|_| holder.held_ms),
        reason: String::new(),
        revoked_by: holder.is_revoked.then(String::new),
        revocation_reason: String::new(),
    }
}
