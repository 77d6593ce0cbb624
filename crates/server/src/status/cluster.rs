//! The cluster status.

use std::time::Duration;

use lockkeeper_core::FeatureLevel;
use lockkeeper_node::{NodeHandle, Unavailable};
use lockkeeper_wire::native as wire;

use super::key_space::KeySpace;
use super::stores;
use crate::auth::Caller;

/// Returns the cluster status as this node sees it. This is the only query that works without a
/// quorum, because operators need the status most when the quorum is lost.
///
/// A client without read permission on all names gets only the fields needed to check that its
/// servers belong to one cluster. `probe` is the time for which to try to connect to the members.
pub(crate) async fn status(
    node: &NodeHandle,
    caller: &Caller,
    (key_bytes_max, expired_certificate): (Option<u64>, Option<String>),
    probe: Option<Duration>,
) -> wire::Cluster {
    let mut cluster = whole_cluster_status(node);
    if node.query(|state, _| caller.may_see_all(state)) {
        // With an expired certificate, this server cannot connect to any member.
        if let Some(time_max) = probe.filter(|_| expired_certificate.is_none()) {
            let down = node.unreachable_members(time_max).await;
            cluster.members.iter_mut().for_each(|it| it.is_down = Some(down.contains(&it.node)));
        }
        let measure = |max| node.query(|state, _| KeySpace::of(state.keys(), max).into());
        cluster.expired_certificate = expired_certificate.unwrap_or_default();
        return wire::Cluster { key_space: key_bytes_max.map(measure), ..cluster };
    }
    let voter = |member: wire::Member| wire::Member {
        node: member.node,
        is_voter: member.is_voter,
        ..wire::Member::default()
    };
    wire::Cluster {
        cluster_id: cluster.cluster_id,
        node: cluster.node,
        leader: cluster.leader,
        members: cluster.members.into_iter().map(voter).collect(),
        version: cluster.version,
        is_silent: cluster.is_silent,
        silent_until_stamp_ms: cluster.silent_until_stamp_ms,
        is_ready: cluster.is_ready,
        feature_level: cluster.feature_level,
        supported_feature_level: cluster.supported_feature_level,
        hidden: true,
        ..wire::Cluster::default()
    }
}

fn whole_cluster_status(node: &NodeHandle) -> wire::Cluster {
    let status = node.status();
    let member = |member: &lockkeeper_node::MemberStatus| wire::Member {
        node: member.member.id,
        peer_address: member.member.peer_address.clone(),
        is_voter: member.is_voter,
        is_leader: status.leader == Some(member.member.id),
        heard_ms_ago: member.heard_ms_ago,
        matched_index: member.matched_index,
        round_trip_micros: member.round_trip_micros,
        leader_priority: member.leader_priority,
        request_percent: member.request_percent,
        is_better_leader: member.is_better_leader,
        is_down: None,
    };
    let old_cluster = match node.silence() {
        Some(Unavailable::OldCluster { servers }) => servers,
        _ => String::new(),
    };
    let of_state = node.query(|state, _| {
        let counts = state.counts();
        let grace_until = state.silence().and_then(|grace| grace.until);
        wire::Cluster {
            cluster_id: state.cluster().map(|id| id.to_string()).unwrap_or_default(),
            revision: state.revision().0,
            session_count: counts.sessions as u64,
            lock_count: counts.locks as u64,
            hold_count: counts.holds as u64,
            waiter_count: counts.waiters as u64,
            is_ready: status.is_ready,
            feature_level: state.feature_level().get(),
            supported_feature_level: FeatureLevel::SUPPORTED.get(),
            once_store: Some(stores::once(state)),
            consul_store: Some(stores::consul(state)).filter(|store| store.bytes > 0),
            is_silent: state.is_silent(),
            silent_until_stamp_ms: grace_until.map_or(0, |until| until.0),
            ..wire::Cluster::default()
        }
    });
    wire::Cluster {
        node: status.id,
        leader: status.leader.unwrap_or(0),
        term: status.term,
        members: status.members.iter().map(member).collect(),
        applied_index: status.applied_index,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        old_cluster,
        waits_for: status.waits_for.unwrap_or_default(),
        ..of_state
    }
}
