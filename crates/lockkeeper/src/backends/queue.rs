//! Queue rules: which entries hold the lock, and which entries each waiter must watch.

use super::QueueEntry;
use crate::views::Mode;

/// Whether the entry at index `at` holds the lock.
pub(super) fn is_granted(entries: &[QueueEntry], at: usize) -> bool {
    holders_and_waiters(&entries[..=at]).0.last() == Some(&at)
}

/// Returns the indices of the holders and the indices of the waiters, in linear time.
pub(super) fn holders_and_waiters(entries: &[QueueEntry]) -> (Vec<usize>, Vec<usize>) {
    let (mut are_all_shared, mut taken) = (true, Some(0));
    let mut smallest_total = u32::MAX;
    (0..entries.len()).partition(|at| {
        let mode = entries[*at].mode;
        are_all_shared &= mode == Mode::Shared;
        // Count waiting entries too, so that a small request cannot overtake a large one.
        taken = taken.zip(permits(&entries[*at])).map(|(taken, more)| taken + more);
        match mode {
            Mode::Exclusive => *at == 0,
            Mode::Shared => are_all_shared,
            Mode::Permits { of, .. } => {
                smallest_total = smallest_total.min(of);
                taken.is_some_and(|taken| taken <= u64::from(smallest_total))
            }
        }
    })
}

/// Returns the number of permits that a semaphore's entry requests.
fn permits(entry: &QueueEntry) -> Option<u64> {
    match entry.mode {
        Mode::Permits { take, .. } => Some(u64::from(take)),
        Mode::Exclusive | Mode::Shared => None,
    }
}

/// The entries that a waiter must watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Blockers {
    pub(crate) indices: Vec<usize>,
    /// The waiter cannot be granted before at least this many of the entries have been removed.
    pub(crate) needed: usize,
    /// Whether the waiter must also wake up when its only blocker is granted. A semaphore's entry
    /// is rewritten when it is granted, so that only the first waiter watches all holders.
    pub(crate) includes_grant: bool,
}

/// Returns the entries whose removal may unblock the entry at index `at`. The set is as small as
/// possible, so that releasing a lock wakes only a few clients.
pub(super) fn blockers(entries: &[QueueEntry], at: usize) -> Blockers {
    let (before, own) = (&entries[..at], entries[at].mode);
    let last = match own {
        Mode::Exclusive => at.checked_sub(1),
        Mode::Shared => before.iter().rposition(|entry| entry.mode != Mode::Shared),
        Mode::Permits { take, of } => {
            let taken: Vec<u64> = before.iter().filter_map(permits).collect();
            let taken_before: u64 = taken.iter().sum();

            // The predecessor must still be waiting. A client of 0.5.0 applies only its own total,
            // and the entries that were read decide only about this entry's total.
            if let [.., QueueEntry { mode: Mode::Permits { of: total, .. }, .. }] = before
                && *total == of
                && (taken.len() < at || taken_before > u64::from(of))
            {
                return Blockers { indices: vec![at - 1], needed: 1, includes_grant: true };
            }

            let wanted = taken_before + u64::from(take);
            let largest = taken.iter().copied().max().unwrap_or(1).max(1);
            let releases = wanted.saturating_sub(of.into()).div_ceil(largest);
            let needed = at - taken.len() + usize::try_from(releases).unwrap_or(0);
            // Any removal may lift a smaller total of another entry.
            let needed = needed.max(1);
            return Blockers { indices: (0..at).collect(), needed, includes_grant: false };
        }
    };
    Blockers { indices: last.into_iter().collect(), needed: 1, includes_grant: false }
}

/// Returns the mode of an earlier Lockkeeper entry that cannot share a queue with the entry at
/// index `at`. A name is either a lock or a semaphore while it is in use.
pub(super) fn conflict(entries: &[QueueEntry], at: usize) -> Option<Mode> {
    let is_semaphore = |mode: &Mode| matches!(mode, Mode::Permits { .. });
    let first = entries[..at].iter().find(|entry| entry.of.is_some())?;
    Some(first.mode).filter(|mode| is_semaphore(mode) != is_semaphore(&entries[at].mode))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backends::EntryMetadata;

    const X: Mode = Mode::Exclusive;
    const S: Mode = Mode::Shared;

    fn of(take: u32) -> Mode {
        Mode::Permits { take, of: 5 }
    }

    fn entries(modes: &[Mode]) -> Vec<QueueEntry> {
        let entry = |(at, mode): (usize, &Mode)| QueueEntry {
            names: vec![at.to_string()],
            of: None,
            mode: *mode,
            token: 0,
            is_persistent: false,
            metadata: EntryMetadata::default(),
        };
        modes.iter().enumerate().map(entry).collect()
    }

    /// Asserts that each entry either holds the lock (`Ok`) or is blocked by the given entries
    /// (`Err`).
    fn check(modes: &[Mode], expected: &[Result<(), &[usize]>]) {
        let entries = entries(modes);
        for (at, expected) in expected.iter().enumerate() {
            assert_eq!(is_granted(&entries, at), expected.is_ok(), "{modes:?}: {at}");
            if let Err(blockers) = expected {
                assert_eq!(super::blockers(&entries, at).indices, *blockers, "{modes:?}: {at}");
            }
        }
    }

    #[test]
    fn queue_order_determines_holders_and_blockers() {
        check(&[X, X, X], &[Ok(()), Err(&[0]), Err(&[1])]);
        check(&[S, S, X, S, S], &[Ok(()), Ok(()), Err(&[1]), Err(&[2]), Err(&[2])]);
        check(&[of(3), of(4), of(1)], &[Ok(()), Err(&[0]), Err(&[1])]);
        let larger = Mode::Permits { take: 1, of: 6 };
        check(&[of(3), of(4), larger], &[Ok(()), Err(&[0]), Err(&[0, 1])]);
        check(&[of(3), of(2), X], &[Ok(()), Ok(()), Err(&[1])]);
        check(&[X, of(1), S], &[Ok(()), Err(&[0]), Err(&[1])]);
    }

    #[test]
    fn smallest_total_among_the_holders_and_the_request_applies() {
        let [small, large] = [2, 20].map(|of| Mode::Permits { take: 1, of });
        check(&[small, large, large], &[Ok(()), Ok(()), Err(&[0, 1])]);
        check(&[large, large, small, large], &[Ok(()), Ok(()), Err(&[0, 1]), Err(&[0, 1, 2])]);
        check(&[small, small, large, large], &[Ok(()), Ok(()), Err(&[0, 1]), Err(&[0, 1, 2])]);
    }

    #[test]
    fn semaphore_waiter_is_never_granted_before_an_event_that_it_waits_for() {
        let kinds = [X, of(1), of(2), of(5), Mode::Permits { take: 1, of: 2 }];
        for case in 0..5_usize.pow(5) {
            let mut modes: Vec<_> = (0..5).map(|at| kinds[case / 5_usize.pow(at) % 5]).collect();
            modes.push(of(2));
            let Blockers { needed, includes_grant, .. } = blockers(&entries(&modes), 5);
            for removed in 0..32_u32 {
                let left = (0..6).filter(|at| removed >> at & 1 == 0).map(|at| modes[at]);
                let left = entries(&left.collect::<Vec<_>>());
                let has_woken = match includes_grant {
                    true => removed >> 4 == 1 || is_granted(&left, left.len() - 2),
                    false => removed.count_ones() as usize >= needed,
                };
                let is_granted = is_granted(&left, left.len() - 1);
                assert!(has_woken || !is_granted, "{modes:?} without {removed:b}");
            }
        }
    }
}
