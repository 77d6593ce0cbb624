//! The lines of `cluster status` that show how full the stores are.

use lockkeeper::views::{ClusterInfo, KeySpace};
use lockkeeper_api::text::usage;

/// Describes the etcd key space, and the other stores that are in use.
pub(super) fn describe(cluster: &ClusterInfo) -> impl Iterator<Item = String> {
    let line = |name: &str, space: KeySpace, if_full: &str, if_filling: &str| {
        let advice = match (space.is_full, space.is_filling) {
            (true, _) => format!("; FULL: {if_full}"),
            (false, true) => format!("; WARNING: nearly full. {if_filling}"),
            (false, false) => String::new(),
        };
        format!("{name}: {}{advice}", usage(space.bytes, space.bytes_max))
    };
    let etcd = cluster.key_space.map(|space| {
        let if_full = "puts and etcd locks fail. Run `etcdctl compact REVISION`, then `etcdctl \
                       alarm disarm`";
        let if_filling = "Run `etcdctl compact REVISION`, or set `etcd_retention`";
        line("etcd key space", space, if_full, if_filling)
    });
    let others = [
        ("run-once store", cluster.once_store, "Raise the limit with `cluster once-limit`"),
        ("Consul store", cluster.consul_store, "Delete keys that are not needed"),
    ];
    etcd.into_iter().chain(others.into_iter().filter_map(move |(name, space, advice)| {
        let space = space.filter(|space| space.bytes > 0)?;
        Some(line(name, space, &format!("new keys are rejected. {advice}"), advice))
    }))
}
