//! Searches the history files, newest first.

use std::io;
use std::sync::Arc;

use lockkeeper_api as api;

use super::History;
use super::record::{Gap, GapCause, Line, Position, Record, SHORT_MS, Series};
use super::segment::{Segment, Summary};

/// The maximum number of gaps of each series in a result. Older gaps are merged.
const GAPS_MAX: usize = 20;

/// Which records to find.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    /// The lock names. Empty for all locks.
    pub(crate) names: Vec<String>,
    /// Omit what ended before this time.
    pub(crate) since: u64,
    /// Omit what began after this time.
    pub(crate) until: u64,
    /// The last position of the previous page.
    pub(crate) after: Option<Position>,
    pub(crate) count_max: usize,
    /// Find only holds that were lost or revoked.
    pub(crate) only_incidents: bool,
}

/// The result of a search.
#[derive(Default)]
pub(crate) struct Found {
    /// The latest end comes first.
    pub(crate) records: Vec<Record>,
    pub(crate) has_more: bool,
    pub(crate) gaps: Vec<api::Gap>,
}

impl Query {
    /// Selects the latest records of all locks.
    pub(crate) fn latest(count_max: usize) -> Self {
        let (names, until) = (Vec::new(), u64::MAX);
        Self { names, since: 0, until, after: None, count_max, only_incidents: false }
    }

    /// Returns the latest time at which a matching record of `series` can have ended.
    fn last_end(&self, series: Series) -> u64 {
        if series == Series::Short { self.until.saturating_add(SHORT_MS) } else { u64::MAX }
    }

    fn may_match(&self, summary: &Summary, series: Series) -> bool {
        // Records of an earlier era can have any time.
        let after = self.after.filter(|it| it.era <= summary.first_era);
        summary.first_at <= self.last_end(series).min(after.map_or(u64::MAX, |it| it.at))
            && (summary.has_incident || !self.only_incidents)
            && (self.names.is_empty() || self.names.iter().any(|name| summary.may_contain(name)))
    }

    /// Returns text of which each matching line has some. Parsing a line is much slower.
    fn needles(&self) -> Vec<String> {
        let field = |name| format!("\"lock\":{}", serde_json::json!(name));
        match (&self.names[..], self.only_incidents) {
            ([], true) => vec!["\"reason\":".to_owned()],
            ([], false) => vec![String::new()],
            (names, _) => names.iter().map(field).collect(),
        }
    }

    fn matches(&self, record: &Record) -> bool {
        (self.names.is_empty() || self.names.contains(&record.lock))
            && record.position.at >= self.since
            && record.since().is_none_or(|since| since <= self.until)
            && self.after.is_none_or(|after| record.position < after)
            && (record.is_incident() || !self.only_incidents)
    }
}

impl History {
    /// Finds the records that match `query` and `is_shown`. This method blocks.
    pub(crate) fn search(
        &self,
        query: &Query,
        is_shown: impl Fn(&Record) -> bool,
    ) -> io::Result<Found> {
        let mut found = Found::default();
        for series in [Series::Long, Series::Short] {
            let (segments, failed) = self.files(series)?;
            let records = records(&segments, series, query, &is_shown)?;
            found.records.extend(records);
            // List the files again, because the oldest may have been deleted during the search.
            let gaps = gaps(&self.files(series)?.0, failed, series, query)?;
            found.gaps.extend(gaps.into_iter().map(|gap| gap.to_api(series)));
        }
        // After a restart, a hold of unknown duration can be in both series.
        found.records.sort_by_key(|it| std::cmp::Reverse((it.position, it.held_ms)));
        found.records.dedup_by_key(|record| record.position);
        found.has_more = found.records.len() > query.count_max;
        found.records.truncate(query.count_max);
        found.gaps.sort_by_key(|gap| gap.to);
        Ok(found)
    }

    fn files(&self, series: Series) -> io::Result<(Vec<Arc<Segment>>, Option<Gap>)> {
        let store = self.current().ok_or_else(|| io::Error::other("the disk is not responding"))?;
        let store = store.as_ref().ok_or_else(|| io::Error::other("see the server's log"))?;
        Ok((store.segments(series), store.failed().filter(|_| series == Series::Long)))
    }
}

/// Returns the newest matching records of one series, and one more than the query asks for.
fn records(
    segments: &[Arc<Segment>],
    series: Series,
    query: &Query,
    is_shown: impl Fn(&Record) -> bool,
) -> io::Result<Vec<Record>> {
    let (mut records, needles) = (Vec::new(), query.needles());
    for segment in segments.iter().rev() {
        let summary = segment.summary()?;
        if records.len() > query.count_max || (1..query.since).contains(&summary.last_at) {
            break;
        }
        if !query.may_match(&summary, series) {
            continue;
        }
        let text = segment.read()?;
        let lines = text.lines().rev().filter(|line| needles.iter().any(|it| line.contains(it)));
        let all = lines.filter_map(|line| match serde_json::from_str(line) {
            Ok(Line::End(record)) => Some(*record),
            _ => None,
        });
        let matching = all.filter(|record| query.matches(record) && is_shown(record));
        records.extend(matching.take(query.count_max + 1 - records.len()));
    }
    Ok(records)
}

/// Returns the gaps of one series in which a matching record could have ended.
fn gaps(
    segments: &[Arc<Segment>],
    failed: Option<Gap>,
    series: Series,
    query: &Query,
) -> io::Result<Vec<Gap>> {
    let (mut all, mut newer_at) = (Vec::from_iter(failed), None);
    for (at, segment) in segments.iter().enumerate().rev() {
        let summary = segment.summary()?;
        all.extend(&summary.gaps);
        newer_at = Some(summary.first_at).filter(|at| *at != u64::MAX).or(newer_at);
        if (1..query.since).contains(&summary.last_at) {
            break;
        }
        let previous = at.checked_sub(1).map(|at| &segments[at]);
        if let Some(to) = newer_at
            && previous.map_or(0, |it| it.number + 1) != segment.number
        {
            all.push(match previous {
                Some(it) => Gap { from: it.summary()?.last_at, to, cause: GapCause::Corrupted },
                None => Gap { from: 0, to, cause: GapCause::Retention },
            });
        }
    }
    all.retain(|gap| gap.to >= query.since && gap.from <= query.last_end(series));
    all.sort_by_key(|gap| gap.from);
    let mut gaps = Vec::new();
    all.into_iter().for_each(|gap| gap.add_to(&mut gaps));
    if let Some(excess) = gaps.len().checked_sub(GAPS_MAX) {
        gaps[0].to = gaps[..=excess].iter().map(|gap| gap.to).max().unwrap_or(0);
        gaps.drain(1..=excess);
    }
    Ok(gaps)
}
