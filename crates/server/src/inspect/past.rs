//! What the history says about locks.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use lockkeeper_api::jobs::{median, usual_ms};
use lockkeeper_api::{History, HistoryEntry, Holder, Kind, Lock, PastRun, Time};
use lockkeeper_core::StateMachine;
use lockkeeper_types::views::{self, LockInfo};
use lockkeeper_wire::native as wire;
use tokio::time::timeout;

use super::facts::{Examined, restore_period};
use super::history_queues::Searcher;
use super::lists::session_id;
use super::search::Needle;
use super::{Error, Inspector, Result, Scan, Scope};
use crate::history::{self, Query, Record};
use crate::lock_view::Locks;
use crate::lock_view::same_name::candidates;
use crate::status::jobs;

/// The number of recent holds whose median is a lock's usual duration.
const USUAL_HOLDS: usize = 20;

/// The maximum number of locks whose usual duration one analysis looks up. Later analyses look up
/// the rest.
const USUAL_LOOKUPS_MAX: usize = 32;

/// The length of a job's own history.
const JOB_RUNS_MAX: usize = 20;

/// A longer hold has probably done more than replay a result.
const REPLAY_MS_MAX: u64 = 1_000;

/// How far back, and how many, lost and revoked holds are listed.
const INCIDENTS_MS: u64 = 86_400_000;
const INCIDENTS_MAX: usize = 200;

/// How long the overview waits for a search of one client's own incidents.
const OWN_INCIDENTS_TIMEOUT: Duration = Duration::from_secs(3);

/// Narrows a query of the history.
#[derive(Clone, Default)]
pub(crate) struct Selection {
    /// Text that an entry must show.
    pub(crate) contains: String,
    /// Whether to omit waits.
    pub(crate) only_holds: bool,
}

impl Inspector {
    /// Runs a search of the history on another thread.
    async fn search<T: Send + 'static>(
        &self,
        searcher: Searcher,
        work: impl FnOnce(&history::History) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let history = self.history.clone().ok_or_else(|| {
            Error::new(StatusCode::NOT_FOUND, "LK-UNSUPPORTED", "this server keeps no lock history")
                .advise("The embedded server has none. Other servers need history_bytes_max.")
        })?;
        let turn = self.history_scans.turn(searcher).await;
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
            if let Some(job) = self.node.query(|state, _| running_job(state, &examined.lock)) {
                examined.usual_ms = Some(usual_ms(&job));
                continue;
            }
            let bare = wire::Lock { kind: examined.lock.kind, ..wire::Lock::default() };
            let kind = Kind::from(LockInfo::from(bare).protocol);
            let query =
                Query { names: vec![examined.lock.name.clone()], ..Query::latest(USUAL_HOLDS) };
            let is_usual =
                move |it: &Record| it.kind == kind && it.held_ms.is_some() && !it.is_incident();
            let search = move |it: &history::History| it.search(&query, is_usual);
            if let Ok(found) = self.search(Searcher::Diagnosis, search).await {
                let durations = found.records.iter().filter_map(|it| it.held_ms).collect();
                examined.usual_ms = Some(median(durations));
            }
        }
    }
}

/// Returns the job that a lock's holder is running. The lock's holds are no measure for such a run,
/// because most of them only replay a result.
fn running_job(state: &StateMachine, lock: &wire::Lock) -> Option<views::Once> {
    let job = views::Once::from(jobs::one(state, &lock.name, state.stamp())?);
    (job.running_for.is_some() && lock.kind() == wire::lock::Kind::Native).then_some(job)
}

/// Adds to each hold what its job did, as far as the job's own history reaches.
fn add_runs(Locks { state, now }: Locks<'_>, entries: &mut [HistoryEntry]) {
    for entry in entries.iter_mut().filter(|entry| entry.kind == Kind::Native) {
        let job = jobs::one(state, &entry.lock, now).map(views::Once::from);
        let (Some(job), Some(token)) = (job, entry.token) else { continue };
        let run = job.history.iter().rfind(|run| run.token == token);
        let is_covered = match job.history.first() {
            // A full history may have dropped a catch-up run before older attempts.
            Some(_) if job.history.len() >= JOB_RUNS_MAX && entry.held_ms > Some(REPLAY_MS_MAX) => {
                false
            }
            Some(oldest) => oldest.token < token,
            None => entry.since > Some(Time(job.begun_stamp_ms)),
        };
        let state = run.map(|run| PastRun::new(&job, run).summary);
        entry.run = state.or_else(|| is_covered.then(|| "no run".to_owned()));
    }
}

impl Scope {
    /// Finds the records that the client may read.
    async fn search(&self, query: Query, selection: Selection) -> Result<history::Found> {
        let (is_all, needle) = (selection.contains.is_empty(), Needle::new(&selection.contains));
        let searcher =
            if self.may_see_all() && is_all { Searcher::Unlimited } else { Searcher::Limited };
        let (this, now) = (self.clone(), self.inspector.now());
        let state = (!is_all).then(|| self.inspector.node.query(|state, _| state.clone()));
        let has_text = move |record: &Record, state: &StateMachine| {
            let mut entry = [record.clone().into()];
            add_runs(Locks { state, now }, &mut entry);
            needle.is_in_entry(&entry[0])
        };
        let is_shown = move |it: &Record| {
            (it.token.is_some() || !selection.only_holds)
                && this.may_see(&it.lock)
                && state.as_ref().is_none_or(|state| has_text(it, state))
        };
        self.inspector.search(searcher, move |it| it.search(&query, is_shown)).await
    }

    /// Lists the holds and waits that overlap a period, for one name in all protocols or for all
    /// locks. The current holds are listed only for a name.
    pub(crate) async fn history(
        &self,
        name: Option<&str>,
        mut query: Query,
        selection: Selection,
    ) -> Result<History> {
        let mut entries = Vec::new();
        if let Some(name) = name {
            let locks = self.locks_named(name, query.count_max).await?.into_iter();
            let locks = locks.filter(|_| query.after.is_none()).map(|it| Lock::from(&it.into()));
            for Lock { holders, kind, .. } in locks {
                entries.extend(holders.into_iter().map(|holder| self.current(holder, kind)));
            }
            let has_begun = query.since <= self.now_ms();
            entries.retain(|it| has_begun && it.since.is_none_or(|since| since.0 <= query.until));
            query.names = candidates(name).into_iter().map(|(_, name)| name).collect();
            query.names.sort();
            query.names.dedup();
        }
        let restore = self.inspector.node.query(|state, _| restore_period(state));
        let restore = restore.filter(|restore| restore.until_ms >= query.since);
        let found = self.search(query, selection).await?;
        let next =
            found.records.last().filter(|_| found.has_more).map(|it| it.position.to_string());
        // A hold may have ended since the state was read.
        let ended: HashSet<_> = found.records.iter().map(|it| (it.kind, it.token)).collect();
        entries.retain(|entry| !ended.contains(&(entry.kind, entry.token)));
        entries.extend(found.records.into_iter().map(Into::into));
        let annotate = move |locks: Locks<'_>| {
            add_runs(locks, &mut entries);
            entries
        };
        let entries = self.inspector.scan(Scan::Lookup, annotate).await?;
        let mut history = History { entries, gaps: found.gaps, next };
        if let Some(restore) = restore {
            history.add_restore_gap(Time(restore.until_ms));
        }
        Ok(history)
    }

    /// Returns the latest holds that were lost or revoked in the last 24 hours.
    pub(crate) async fn incidents(&self, count_max: usize) -> Result<Vec<HistoryEntry>> {
        let since = self.now_ms().saturating_sub(INCIDENTS_MS);
        let query = Query { since, only_incidents: true, ..Query::latest(INCIDENTS_MAX) };
        let mut older = query.clone();
        let search = move |it: &history::History| Ok(it.search(&query, |_| true)?.records);
        let search = |_| self.inspector.search(Searcher::Diagnosis, search);
        let all = self.inspector.incidents.get(self.age_max, search);
        let all: Arc<Vec<Record>> = all.await?;
        let shown = all.iter().filter(|record| self.may_see(&record.lock));
        let mut shown: Vec<_> = shown.take(count_max).cloned().collect();
        // The shared list can be full of locks that this client may not read.
        if let Some(last) = all.get(INCIDENTS_MAX - 1).filter(|_| shown.len() < count_max) {
            (older.after, older.count_max) = (Some(last.position), count_max - shown.len());
            if let Ok(found) =
                timeout(OWN_INCIDENTS_TIMEOUT, self.search(older, Selection::default())).await
            {
                shown.extend(found?.records);
            }
        }
        Ok(shown.into_iter().map(Into::into).collect())
    }

    /// Describes a hold that has not ended.
    fn current(&self, holder: Holder, kind: Kind) -> HistoryEntry {
        let session = holder.session.as_deref().and_then(|id| session_id(id).ok());
        let history = self.inspector.history.as_ref().filter(|_| holder.is_revoked);
        match history.zip(session).and_then(|(it, id)| it.revocation(id.0, holder.token)) {
            Some((by, reason)) => HistoryEntry {
                revoked_by: Some(by),
                revocation_reason: reason,
                ..current(holder, kind)
            },
            None => current(holder, kind),
        }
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
        run: None,
    }
}
