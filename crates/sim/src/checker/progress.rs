//! Checks that the cluster makes progress while a fault continues.
//!
//! The test declares a [`Window`] for each period in which a majority of the voters is healthy and
//! its [canaries](crate::workload::canary) can reach that majority. During a window, each canary
//! must receive grants at bounded intervals and keep its locks. Canaries use uncontended locks, so
//! no other client can explain a delay.

use std::collections::BTreeSet;
use std::fmt;

use crate::checker::Violation;
use crate::checker::timeline::{Acquire, Timeline};
use crate::checker::violations::{At, Violations};
use crate::workload::canary::{Holder, probe_prefix};
use crate::{History, Nanos};

/// A period during which the cluster must make progress.
#[derive(Clone, Debug)]
pub struct Window {
    /// The name of the active fault.
    pub fault: &'static str,
    /// The start of the period.
    pub from: Nanos,
    /// The end of the period.
    pub until: Nanos,
    /// The number of canaries. They are numbered from 0.
    pub canaries: usize,
    /// The longest permitted time without a grant, for each canary.
    pub gap_max: Nanos,
    /// The holders that must keep their locks.
    pub survivors: &'static [Holder],
    /// How long after `from` an earlier outage may still cause a lock loss.
    pub recovery: Nanos,
    /// Whether an election is a violation.
    pub forbids_elections: bool,
}

/// What the canaries observed during one or more windows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Measurement {
    /// The number of windows.
    pub windows: usize,
    /// The longest time that a canary received no grant.
    pub gap: Nanos,
    /// The largest bound of the windows.
    pub gap_max: Nanos,
    /// The number of holders that had a lock.
    pub holders: usize,
    /// The number of holders that lost a lock, including permitted losses.
    pub lost: usize,
    /// The number of new terms with a leader.
    pub elections: usize,
}

impl Measurement {
    /// Includes the windows of `other`.
    pub fn add(&mut self, other: &Self) {
        self.windows += other.windows;
        self.gap = self.gap.max(other.gap);
        self.gap_max = self.gap_max.max(other.gap_max);
        self.holders += other.holders;
        self.lost += other.lost;
        self.elections += other.elections;
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { windows, holders, lost, elections, .. } = self;
        let [gap, bound] = [self.gap, self.gap_max].map(|nanos| nanos as f64 / 1e9);
        write!(
            f,
            "longest gap {gap:5.2} s (bound {bound:4.1} s), {lost} of {holders} holders lost, \
             {elections} elections, {windows} windows"
        )
    }
}

/// Checks every window of the history.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    evaluate(history).1
}

/// Returns one measurement for each window of the history.
#[must_use]
pub fn measure(history: &History) -> Vec<Measurement> {
    evaluate(history).0
}

fn evaluate(history: &History) -> (Vec<Measurement>, Vec<Violation>) {
    if history.windows.is_empty() {
        return (Vec::new(), Vec::new());
    }
    let mut violations = Violations::of("progress");
    let acquires = Timeline::of(history).acquires;
    let measure = |window: &Window| {
        let gap = check_grants(window, &acquires, &mut violations);
        let (holders, lost) = check_holders(window, &acquires, &mut violations);
        let elections = check_elections(window, history, &mut violations);
        Measurement { windows: 1, gap, gap_max: window.gap_max, holders, lost, elections }
    };
    (history.windows.iter().map(measure).collect(), violations.into_vec())
}

/// Returns the longest gap. The window's start and end also delimit gaps.
fn check_grants(window: &Window, acquires: &[Acquire<'_>], violations: &mut Violations) -> Nanos {
    let Window { fault, from, until, gap_max, .. } = *window;
    let mut longest = 0;
    for canary in 0..window.canaries {
        let prefix = probe_prefix(canary);
        let probes = acquires.iter().filter(|it| it.lock.starts_with(&prefix));
        let grants = probes.filter_map(|it| Some(it.held?.0));
        let mut times: Vec<Nanos> = grants.filter(|at| (from..until).contains(at)).collect();
        times.extend([from, until]);
        times.sort_unstable();
        let gaps = times.windows(2).map(|pair| (pair[1] - pair[0], pair[0]));
        let (gap, since) = gaps.max().unwrap_or_default();
        longest = longest.max(gap);
        if gap > gap_max {
            let [from, gap, since, bound] = [from, gap, since, gap_max].map(At);
            violations.add(|| {
                format!(
                    "{fault} from {from}: canary {canary} received no grant for {gap} after \
                     {since}, but the bound is {bound}"
                )
            });
        }
    }
    longest
}

/// Returns how many holders had a lock, and how many of them lost it.
fn check_holders(
    window: &Window,
    acquires: &[Acquire<'_>],
    violations: &mut Violations,
) -> (usize, usize) {
    let period = window.from + window.recovery..window.until;
    let (mut holders, mut lost) = (0, 0);
    for (canary, holder) in (0..window.canaries).flat_map(|n| Holder::ALL.map(|it| (n, it))) {
        let prefix = holder.prefix(canary);
        let hold = acquires.iter().find(|it| {
            it.lock.starts_with(&prefix)
                && it.held.is_some_and(|(at, _)| at < period.end)
                && it.lost.or(it.ended).is_none_or(|at| at >= period.start)
        });
        holders += usize::from(hold.is_some());
        let problem = match hold.map(|it| it.lost) {
            None => "held no lock".to_owned(),
            Some(Some(at)) if period.contains(&at) => {
                lost += 1;
                format!("lost its lock at {}", At(at))
            }
            Some(_) => continue,
        };
        if window.survivors.contains(&holder) {
            let (fault, from) = (window.fault, At(window.from));
            violations.add(|| format!("{fault} from {from}: the holder of {prefix} {problem}"));
        }
    }
    (holders, lost)
}

/// Returns the number of terms whose leader was first observed during the window.
fn check_elections(window: &Window, history: &History, violations: &mut Violations) -> usize {
    let terms_by = |at| history.leaders.iter().filter(move |it| it.at <= at).map(|it| it.term);
    let initial = terms_by(window.from).max();
    let terms: BTreeSet<u64> = terms_by(window.until).filter(|&it| Some(it) > initial).collect();
    if window.forbids_elections && !terms.is_empty() {
        let (fault, from) = (window.fault, At(window.from));
        violations.add(|| format!("{fault} from {from}: needless elections in terms {terms:?}"));
    }
    terms.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Leadership;
    use crate::checker::testing::{HistoryBuilder, S, assert_violation};
    use lockkeeper_core::Mode::Exclusive;

    const STEADY: [u64; 3] = [13, 16, 19];

    /// Returns a history with a window from 10 s to 20 s. The arguments are in seconds.
    fn history(grants: &[u64], loss: Option<u64>) -> History {
        let mut builder = HistoryBuilder::new(1);
        builder.acquire((0, 0), &Holder::Idle.prefix(0), Exclusive, 1, S);
        for &at in grants {
            builder.acquire((0, at), &format!("{}{at}", probe_prefix(0)), Exclusive, at, at * S);
        }
        if let Some(at) = loss {
            builder.lose(0, at * S, at * S);
        }
        let window = Window {
            fault: "test",
            from: 10 * S,
            until: 20 * S,
            canaries: 1,
            gap_max: 3 * S,
            survivors: &[Holder::Idle],
            recovery: 0,
            forbids_elections: true,
        };
        History { windows: vec![window], ..builder.done_at(60 * S) }
    }

    #[test]
    fn accepts_gaps_and_losses_outside_the_window() {
        assert_eq!(check(&history(&[2, 13, 16, 19, 40], Some(21))), []);
    }

    #[test]
    fn detects_gap_at_the_start_middle_or_end_of_the_window() {
        for (grants, since) in [([14, 17], 10), ([13, 17], 13), ([13, 16], 16)] {
            let expected = format!("for 4.000000 s after {since}.0");
            assert_violation(&check(&history(&grants, None)), &[&expected]);
        }
    }

    #[test]
    fn grants_of_one_canary_do_not_hide_the_gap_of_another() {
        let mut history = history(&STEADY, None);
        (history.windows[0].canaries, history.windows[0].survivors) = (2, &[]);
        assert_violation(&check(&history), &["canary 1", "for 10.000000 s"]);
    }

    #[test]
    fn detects_lost_or_missing_holder() {
        assert_violation(&check(&history(&STEADY, Some(15))), &["lost its lock at 15.0"]);
        assert_violation(&check(&history(&STEADY, Some(5))), &["held no lock"]);
    }

    #[test]
    fn permitted_loss_is_only_measured() {
        let mut history = history(&STEADY, Some(15));
        history.windows[0].survivors = &[];
        assert_eq!((check(&history).len(), measure(&history)[0].lost), (0, 1));
    }

    #[test]
    fn detects_needless_election() {
        let mut history = history(&STEADY, None);
        let leader = |(at, term)| Leadership { at, node: 1, term };
        history.leaders.extend([(S, 1), (12 * S, 1), (21 * S, 3)].map(leader));
        assert_eq!(check(&history), []);
        history.leaders.push(leader((15 * S, 2)));
        assert_violation(&check(&history), &["elections in terms {2}"]);
    }
}
