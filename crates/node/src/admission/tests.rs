//! Tests the admission rules over combinations of facts and events.

use super::sighting::TRANSFER_ATTEMPTS;
use super::*;

const OLD: ClusterId = ClusterId(1);
const SUCCESSOR: ClusterId = ClusterId(2);
const IGNORED: ClusterId = ClusterId(3);
const STRANGER: ClusterId = ClusterId(4);

fn all_facts() -> impl Iterator<Item = Facts> {
    (0..32).map(|bits| Facts {
        is_new: bits & 1 != 0,
        has_data: bits & 2 != 0,
        has_peers: bits & 4 != 0,
        is_only_voter: bits & 8 != 0,
        old_clusters: Vec::from_iter((bits & 16 != 0).then_some((OLD, 3))),
    })
}

fn started(facts: Facts) -> Admission {
    let mut admission = Admission::default();
    admission.handle(Event::Loaded(Stored { ignored: vec![IGNORED], ..Stored::default() }));
    admission.handle(Event::Started(facts));
    admission
}

fn member_of(cluster: ClusterId) -> Peer {
    Peer::OtherCluster { cluster, is_successor: [SUCCESSOR, IGNORED].contains(&cluster) }
}

/// Runs up to 8 probes, to which `peers` respond, and returns them.
fn probe(admission: &mut Admission, peers: &[Peer]) -> Vec<Step> {
    let next = || {
        let step = admission.step();
        let event = match step {
            Step::ProbeOldClusters => Event::OldClustersProbed,
            Step::ProbeOwnAddress => Event::OwnAddressProbed { has_copy: false },
            Step::ProbePeers => Event::PeersProbed((2..).zip(peers.iter().cloned()).collect()),
            _ => return None,
        };
        assert!(!admission.permissions().may_vote && !admission.permissions().may_grant);
        admission.handle(event);
        Some(step)
    };
    std::iter::from_fn(next).take(8).collect()
}

fn progress(admission: &Admission, progress: Progress) -> Event {
    Event::Progressed(admission.duty().map_or(0, |(number, _)| number), progress)
}

/// Calls `check` after every sequence of up to `depth` events.
fn explore(admission: &Admission, depth: u32, check: &impl Fn(&Admission)) {
    check(admission);
    let Some(depth) = depth.checked_sub(1) else { return };
    for event in [
        Event::Started(Facts::default()),
        Event::OldClustersProbed,
        Event::OwnAddressProbed { has_copy: false },
        Event::PeersProbed(Vec::new()),
        Event::OldClusterRan(OLD),
        Event::GraceSuspended,
        Event::RetirementReported,
        progress(admission, Progress::Done),
    ] {
        let mut next = admission.clone();
        next.handle(event);
        explore(&next, depth, check);
    }
}

fn assert_excluded(admission: &Admission) {
    let none = Permissions { accepts_peers: false, may_vote: false, may_grant: false };
    assert_eq!(admission.permissions(), none, "{admission:?}");
}

#[test]
fn server_is_admitted_after_the_probes_that_its_facts_require() {
    for facts in all_facts() {
        let mut admission = started(facts.clone());
        let steps = probe(&mut admission, &[]);
        assert!(admission.permissions().may_grant, "{facts:?}");
        let is_restored = facts.has_data && !facts.old_clusters.is_empty();
        assert_eq!(steps.contains(&Step::ProbeOldClusters), is_restored, "{facts:?}");
        let rounds = match facts.has_data {
            true if facts.has_peers || is_restored => 1 + usize::from(facts.is_only_voter),
            true => 0,
            false => usize::from(facts.has_peers && !facts.is_new),
        };
        assert_eq!(steps.iter().filter(|it| **it == Step::ProbePeers).count(), rounds, "{facts:?}");
    }
}

#[test]
fn responses_decide_whether_a_server_votes_now_and_after_the_peers_stop() {
    let [old, successor, ignored, stranger] = [OLD, SUCCESSOR, IGNORED, STRANGER].map(member_of);
    let (own, lost) = (Peer::OwnCluster, Peer::ReportsLostEntries(String::new()));
    // The responses, and whether the server votes now, votes later and grants later.
    for (peers, expected) in [
        ([&own, &own], [true, true, true]),
        ([&own, &successor], [true, true, true]),
        ([&ignored, &ignored], [true, true, true]),
        ([&stranger, &stranger], [false, true, true]),
        ([&old, &ignored], [false, true, true]),
        ([&old, &old], [false, true, false]),
        ([&successor, &stranger], [false, false, false]),
        ([&own, &lost], [false, false, false]),
    ] {
        for facts in all_facts().filter(|it| it.has_data && !it.old_clusters.is_empty()) {
            let mut admission = started(facts);
            probe(&mut admission, &peers.map(Peer::clone));
            let votes_now = admission.permissions().may_vote;
            probe(&mut admission, &[]);
            let later = admission.permissions();
            assert_eq!([votes_now, later.may_vote, later.may_grant], expected, "{peers:?}");
            if !later.may_vote {
                explore(&admission, 3, &assert_excluded);
            }
        }
    }
}

#[test]
fn retirement_is_final_in_every_state_unless_the_successor_is_ignored() {
    for facts in all_facts().filter(|it| it.has_peers && !it.is_new) {
        explore(&started(facts), 3, &|before| {
            let mut admission = before.clone();
            admission.handle(Event::Retired { successor: IGNORED, callee: None });
            assert_eq!(
                (admission.permissions(), admission.step()),
                (before.permissions(), before.step())
            );
            admission.handle(Event::Retired { successor: SUCCESSOR, callee: None });
            explore(&admission, 1, &assert_excluded);
        });
    }
}

#[test]
fn sighting_in_every_state_requires_a_marker_a_catch_up_and_a_later_restart() {
    explore(&started(Facts::default()), 4, &|before| {
        let mut admission = before.clone();
        admission.handle(Event::OldClusterRan(OLD));
        admission.handle(progress(before, Progress::Done));
        for expected in
            [Duty::StoreMarkers, Duty::CatchUp, Duty::RemoveMarkers { has_given_up: false }]
        {
            assert!(admission.must_suspend_grace());
            admission.handle(Event::GraceSuspended);
            assert_eq!(admission.duty().map(|(_, duty)| duty), Some(expected));
            assert!(!admission.permissions().may_grant);
            admission.handle(progress(&admission, Progress::Done));
        }
        assert!(admission.permissions().may_grant);
    });
}

#[test]
fn follower_requests_the_leadership_a_limited_number_of_times() {
    let (mut admission, mut requests) = (started(Facts::default()), 0);
    admission.handle(Event::OldClusterRan(OLD));
    for _ in 0..4 * TRANSFER_ATTEMPTS {
        admission.handle(progress(&admission, Progress::LeaderIsUnaware));
        requests +=
            u32::from(matches!(admission.duty(), Some((_, Duty::RequestLeadership { .. }))));
        admission.handle(progress(&admission, Progress::Done));
    }
    assert_eq!((requests, admission.duty()), (TRANSFER_ATTEMPTS, None));
}
