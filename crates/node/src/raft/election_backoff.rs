//! Controls when this node may start an election.
//!
//! Voters and candidates persist their votes before responding. If that takes longer than the
//! election timeout, each new election invalidates the votes that are still being written, and no
//! leader is ever elected. A candidate therefore waits up to [`VOTE_WAIT`] for votes, and a node
//! that was slow to persist a vote backs off to give the current candidate enough time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::Monotonic;
use crate::raft::consensus::Consensus;

/// How long a candidate waits for a vote.
pub(crate) const VOTE_WAIT: Duration = Duration::from_secs(60);

/// The maximum election backoff.
const BACK_OFF_MAX: Duration = Duration::from_secs(10);

/// Enables openraft's election timer, except on a witness (a voter with priority 0). A witness
/// [campaigns](crate::members::preferred_leader) only if no other server is elected.
fn enable_elections(consensus: &Consensus) {
    let may_campaign = consensus.context.config.leader_priority > 0 || consensus.is_single_voter();
    consensus.raft().runtime_config().elect(may_campaign);
}

/// Enables elections on this node, after `delay`.
pub(crate) fn start_elections(consensus: &Arc<Consensus>, delay: Duration) {
    if delay.is_zero() {
        enable_elections(consensus);
    } else {
        back_off(consensus, delay);
    }
}

/// Records the time that it took to persist a vote. If two such writes would exceed the minimum
/// election timeout, this node delays its next election. The delay covers the four writes that an
/// election needs, plus jitter.
///
/// One slow write may be a stall that is over. `repeat` therefore starts another write, and the
/// delay is shortened if that one is fast.
pub(crate) fn record_vote_time<F>(
    consensus: &Arc<Consensus>,
    took: Duration,
    repeat: impl FnOnce() -> F,
) where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    *consensus.vote_time.lock() = took;
    let election_min = consensus.context.config.timers.election_min;
    if took * 2 < election_min || consensus.is_single_voter() {
        return;
    }
    tracing::warn!(
        took_ms = took.as_millis(),
        election_timeout_ms = election_min.as_millis(),
        "persisting a vote was slow, which delays elections: increase the election timeout to \
         avoid unnecessary elections"
    );
    let took = took.min(BACK_OFF_MAX);
    let jitter =
        u32::try_from(consensus.context.environment.random.next_u64() % 1_024).unwrap_or_default();
    let with_jitter = move |time: Duration| time + time * jitter / 1_024;
    let earlier = *consensus.no_election_until.lock();
    back_off(consensus, (4 * with_jitter(took)).min(BACK_OFF_MAX));
    let until = *consensus.no_election_until.lock();
    let (own, begun, repeated) = (Arc::clone(consensus), consensus.context.now(), repeat());
    consensus.context.spawn(async move {
        let is_written = repeated.await.is_ok();
        let now = own.context.now();
        if is_written && now.since(begun) * 2 < election_min {
            *own.vote_time.lock() = now.since(begun);
            let needed = with_jitter((4 * now.since(begun)).max(election_min / 2));
            shorten_back_off(&own, until, needed.max(earlier.since(now)));
        }
    });
}

/// Ends the backoff after `time` instead of at `until`, unless it has been extended.
fn shorten_back_off(consensus: &Arc<Consensus>, until: Monotonic, time: Duration) {
    let now = consensus.context.now();
    {
        let mut no_election_until = consensus.no_election_until.lock();
        if *no_election_until != until || now.plus(time) >= until {
            return;
        }
        *no_election_until = now;
    }
    if let Some(observer) = &consensus.context.environment.observer {
        observer.reached("election-backoff-shortened");
    }
    back_off(consensus, time);
}

/// Records the time that it took to apply entries. This node read no messages during that time, and
/// the leader may have been blocked by the same entries. Missing heartbeats therefore do not
/// indicate a leader failure.
pub(crate) fn record_apply_time(consensus: &Arc<Consensus>, took: Duration) {
    let election_min = consensus.context.config.timers.election_min;
    if took * 2 < election_min {
        return;
    }
    // While the log is replayed at the start, there are no elections.
    let has_started = consensus.raft.get().is_some();
    if has_started && !consensus.is_single_voter() {
        back_off(consensus, (election_min + 2 * took).min(BACK_OFF_MAX));
    }
}

/// Disables elections on this node for `time`.
pub(crate) fn back_off(consensus: &Arc<Consensus>, time: Duration) {
    let until = consensus.context.now().plus(time);
    {
        let mut no_election_until = consensus.no_election_until.lock();
        *no_election_until = until.max(*no_election_until);
        consensus.raft().runtime_config().elect(false);
    }
    let own = Arc::clone(consensus);
    consensus.context.spawn(async move {
        sleep(time).await;
        end_back_off(&own, until);
    });
}

/// Re-enables elections, unless the backoff has been extended.
fn end_back_off(consensus: &Consensus, until: Monotonic) {
    let no_election_until = consensus.no_election_until.lock();
    if *no_election_until <= until {
        enable_elections(consensus);
    }
}
