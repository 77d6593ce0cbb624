//! Checks that a Consul lock never passes to another session early, and that its tokens increase.
//!
//! A client may rely on its lock until it sends a release. Without a release, it may rely on the
//! lock until the lock-delay has passed after the earliest time at which its session could end.

use crate::checker::Violation;
use crate::checker::leases::guaranteed_until;
use crate::checker::violations::{At, Violations};
use crate::key_history::{KeyEntry, KeyObservation};
use crate::{History, Nanos};

/// A grant that a client has observed.
struct Hold<'a> {
    entry: &'a KeyEntry,
    token: i64,
    until: Nanos,
}

/// Compares each grant with the previous one.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let (mut violations, consul) = (Violations::of("lock_delay"), &history.consul);
    let mut holds = Vec::new();
    for (position, entry) in consul.observed.iter().enumerate() {
        let KeyObservation::Acquired { session, token, delay } = entry.observed else { continue };
        let is_release =
            |it: &&KeyEntry| matches!(it.observed, KeyObservation::Releasing(id) if id == session);
        let released = consul.observed[position..].iter().find(is_release);
        // Allow for clock drift, as for the lease.
        let protected = guaranteed_until(consul, session) + delay - delay / 100;
        holds.push(Hold {
            entry,
            token,
            until: released.map_or(protected, |it| it.at.min(protected)),
        });
    }
    holds.sort_by_key(|hold| hold.token);
    for (earlier, later) in holds.iter().zip(holds.iter().skip(1)) {
        if later.entry.at < earlier.until {
            let (entry, until) = (later.entry, At(earlier.until));
            violations
                .add(|| format!("{entry:?}, but {:?} is protected until {until}", earlier.entry));
        }
        if later.token == earlier.token || later.entry.at < earlier.entry.requested_at {
            violations.add(|| format!("the token fell: {:?}, {:?}", later.entry, earlier.entry));
        }
    }
    violations.into_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_history::LeaseLife;

    /// Session 1 has a lease of 1,000 and a lock-delay of 500, and acquires the lock at 100.
    fn is_valid(then: Option<KeyObservation>, next_at: Nanos, next_token: i64) -> bool {
        let acquired = |session, token| KeyObservation::Acquired { session, token, delay: 500 };
        let observed = [(100, KeyObservation::Renewed(1)), (100, acquired(1, 10))];
        let observed = observed.into_iter().chain(then.map(|observed| (200, observed)));
        let observed = observed.chain([(next_at, acquired(2, next_token))]);
        let mut history = History::default();
        history.consul.leases.insert(1, LeaseLife { ttl: 1_000, granted: 100, ended: None });
        history.consul.observed =
            observed.map(|(at, observed)| KeyEntry { requested_at: at, at, observed }).collect();
        check(&history).is_empty()
    }

    #[test]
    fn detects_early_handover_and_falling_tokens() {
        let (release, destroy) = (KeyObservation::Releasing(1), KeyObservation::Revoking(1));
        assert!(is_valid(None, 1_600, 11) && !is_valid(None, 1_500, 11));
        assert!(is_valid(Some(destroy.clone()), 700, 11) && !is_valid(Some(destroy), 600, 11));
        assert!(is_valid(Some(release.clone()), 200, 11));
        assert!(!is_valid(Some(release.clone()), 300, 10) && !is_valid(Some(release), 300, 9));
    }
}
