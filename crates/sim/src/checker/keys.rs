//! Checks that etcd and Consul keys are linearizable and that watches have no gaps or duplicates.
//!
//! Every response includes its revision, so the checker does not have to search for a valid order.
//! A response must match the log at that revision. The revision must be at least as new as every
//! revision that a client had observed when the request was sent.

use std::collections::BTreeSet;

use crate::History;
use crate::checker::Violation;
use crate::checker::violations::{At, Violations};
use crate::key_history::{KeyEntry, KeyHistory, KeyObservation};

/// Compares the observations of clients with the log.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    [&history.keys, &history.consul].into_iter().flat_map(check_store).collect()
}

fn check_store(keys: &KeyHistory) -> Vec<Violation> {
    let mut violations = Violations::of("keys");
    let mut written = BTreeSet::new();
    for version in keys.log.iter().filter(|it| !it.value.is_empty() && !written.insert(&it.value)) {
        violations.add(|| format!("one request was executed twice: {version:?}"));
    }
    // For each observation, the highest revision that any client had seen by then.
    let mut newest: Vec<i64> = Vec::new();
    for KeyEntry { requested_at, at, observed } in &keys.observed {
        let before = keys.observed.partition_point(|entry| entry.at < *requested_at);
        let known = newest[..before].last().copied().unwrap_or(0);
        let (revision, least) = match *observed {
            KeyObservation::Swapped { revision, succeeded, .. } => {
                (revision, known + i64::from(succeeded))
            }
            KeyObservation::Read { revision, .. } | KeyObservation::Locked { revision, .. } => {
                (revision, known)
            }
            KeyObservation::Watched { revision, .. } => (revision, 0),
            KeyObservation::Renewing(_)
            | KeyObservation::Renewed(_)
            | KeyObservation::Revoking(_)
            | KeyObservation::Acquired { .. }
            | KeyObservation::Releasing(_) => (0, 0),
        };
        if revision < least {
            violations.add(|| {
                format!(
                    "stale response: revision {known} was already observed before the request at \
                     {}. Response: {observed:?}",
                    At(*requested_at)
                )
            });
        }
        if !is_in_log(keys, observed) {
            violations.add(|| {
                format!("the response at {} does not match the log: {observed:?}", At(*at))
            });
        }
        newest.push(revision.max(newest.last().copied().unwrap_or(0)));
    }
    violations.into_vec()
}

fn is_in_log(keys: &KeyHistory, observed: &KeyObservation) -> bool {
    match *observed {
        KeyObservation::Read { prefix, revision, ref found } => {
            keys.at(prefix, revision).into_values().eq(found)
        }
        KeyObservation::Swapped { key, expected, ref value, succeeded, revision } => {
            let before = revision - i64::from(succeeded);
            let found = keys.at(key, before).get(key).map_or(0, |it| it.revision);
            let matches_log = match succeeded {
                true => keys.changes(key, before, revision).map(|it| &it.value).eq([value]),
                false => value.is_empty() || keys.log.iter().all(|it| it.value != *value),
            };
            matches_log && succeeded == (found == expected)
        }
        KeyObservation::Locked { prefix, ref key, revision } => {
            let first = keys.at(prefix, revision).into_values().min_by_key(|it| it.created);
            first.is_some_and(|first| first.key == *key)
        }
        KeyObservation::Watched { prefix, after, revision, ref events } => {
            revision >= after && keys.changes(prefix, after, revision).eq(events)
        }
        KeyObservation::Renewing(_)
        | KeyObservation::Renewed(_)
        | KeyObservation::Revoking(_)
        | KeyObservation::Acquired { .. }
        | KeyObservation::Releasing(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_history::Version;

    fn version(revision: i64) -> Version {
        Version::new(revision, 2, b"a", revision.to_string().as_bytes())
    }

    /// Checks consecutive observations of a key that was written at revisions 2 to 4.
    fn is_valid<const N: usize>(observed: [KeyObservation; N]) -> bool {
        let observed = (1..)
            .zip(observed)
            .map(|(at, observed)| KeyEntry { requested_at: at, at, observed })
            .collect();
        let keys =
            KeyHistory { log: (2..=4).map(version).collect(), observed, ..Default::default() };
        check(&History { keys, ..History::default() }).is_empty()
    }

    #[test]
    fn detects_stale_and_incorrect_responses() {
        let read =
            |revision, of| KeyObservation::Read { prefix: "a", revision, found: vec![version(of)] };
        let swap = |expected, succeeded| KeyObservation::Swapped {
            key: "a",
            expected,
            value: "4".to_owned(),
            succeeded,
            revision: 4,
        };
        assert!(is_valid([read(3, 3), swap(3, true), read(4, 4)]));
        assert!(!is_valid([swap(3, true), read(3, 3)]));
        assert!(!is_valid([read(4, 3)]));
        assert!(!is_valid([swap(2, true)]));
        assert!(!is_valid([swap(3, false)]));
        assert!(!is_valid([KeyObservation::Locked {
            prefix: "a",
            key: "ab".to_owned(),
            revision: 4
        }]));
    }

    #[test]
    fn detects_watch_gaps_and_duplicates() {
        for (revisions, is_right) in
            [(&[3, 4][..], true), (&[4], false), (&[2, 3, 4], false), (&[], false)]
        {
            let events = revisions.iter().copied().map(version).collect();
            let watched = KeyObservation::Watched { prefix: "a", after: 2, revision: 4, events };
            assert_eq!(is_valid([watched]), is_right, "{revisions:?}");
        }
    }
}
