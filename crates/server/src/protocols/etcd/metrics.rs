//! Metrics with etcd's names, for existing etcd dashboards and alerts.

use std::collections::BTreeMap;
use std::fmt;

use lockkeeper_node::NodeHandle;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use tonic::Code;

use crate::config::etcd::ETCD_VERSION;
use crate::status::key_space::KeySpace;
use crate::telemetry::metrics::encode_gauge;

/// Response counts by gRPC method and status code.
#[derive(Debug, Default)]
pub(super) struct ResponseCounts(Mutex<BTreeMap<(&'static str, i32), u64>>);

impl ResponseCounts {
    /// Counts a response. `path` must be a known gRPC method path.
    pub(super) fn count(&self, path: &'static str, code: Code) {
        *self.0.lock().entry((path, code.into())).or_default() += 1;
    }
}

pub(super) struct EtcdMetrics(pub(super) std::sync::Arc<super::Etcd>);

impl fmt::Debug for EtcdMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EtcdMetrics")
    }
}

impl Collector for EtcdMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let etcd = &*self.0;
        let (revision, compacted, keys, bytes) = etcd.node.query(|state, _| {
            let keys = state.keys();
            (keys.revision(), keys.compacted(), keys.len(), keys.bytes())
        });
        let number = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let keys = i64::try_from(keys).unwrap_or(i64::MAX);
        let status = etcd.node.status();
        let (name, help) =
            ("etcd_server_leader_changes_seen", "Equivalent to the etcd metric of the same name");
        let mut changes = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        changes.encode_counter::<NoLabelSet, u64, u64>(&status.leader_changes, None)?;
        for (name, value) in [
            ("etcd_server_proposals_applied_total", number(status.applied_index)),
            ("etcd_server_has_leader", has_leader(&etcd.node)),
            ("etcd_server_is_leader", i64::from(etcd.node.leads())),
            ("etcd_server_quota_backend_bytes", number(etcd.settings.quota())),
            ("etcd_mvcc_db_total_size_in_bytes", number(bytes)),
            ("etcd_mvcc_db_total_size_in_use_in_bytes", number(bytes)),
            ("etcd_debugging_mvcc_current_revision", revision),
            ("etcd_debugging_mvcc_compact_revision", compacted),
            ("etcd_debugging_mvcc_keys_total", keys),
            ("process_resident_memory_bytes", resident_bytes()),
        ] {
            encode_gauge(&mut encoder, name, help, value)?;
        }
        encode_key_space(&mut encoder, etcd.key_space())?;
        let help = "The emulated etcd version";
        let mut version =
            encoder.encode_descriptor("etcd_server_version", help, None, MetricType::Gauge)?;
        version.encode_family(&[("server_version", ETCD_VERSION)])?.encode_gauge(&1_i64)?;
        let help = "gRPC responses by method and status code";
        let mut family =
            encoder.encode_descriptor("grpc_server_handled", help, None, MetricType::Counter)?;
        for ((path, code), count) in etcd.response_counts.0.lock().clone() {
            let (service, method) =
                path.trim_start_matches('/').split_once('/').unwrap_or_default();
            let code = format!("{:?}", Code::from(code)).replace("Ok", "OK");
            let labels = [
                ("grpc_type", "unary"),
                ("grpc_service", service),
                ("grpc_method", method),
                ("grpc_code", &*code),
            ];
            family.encode_family(&labels)?.encode_counter::<NoLabelSet, u64, u64>(&count, None)?;
        }
        Ok(())
    }
}

fn encode_key_space(encoder: &mut DescriptorEncoder<'_>, space: KeySpace) -> fmt::Result {
    let help = "Whether at least 80% of the etcd key space is used";
    encode_gauge(encoder, "lockkeeper_key_space_filling", help, i64::from(space.is_filling()))?;
    let help = "Whether etcd puts are rejected for lack of space";
    encode_gauge(encoder, "lockkeeper_key_space_full", help, i64::from(space.is_full()))
}

fn has_leader(node: &NodeHandle) -> i64 {
    i64::from(node.readiness().borrow().is_ready)
}

/// Returns the process's resident memory in bytes, or 0 if the OS does not report it.
fn resident_bytes() -> i64 {
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    let pages = pages.and_then(|pages| pages.split(' ').nth(1)?.parse::<i64>().ok());
    let page_bytes = i64::try_from(rustix::param::page_size()).unwrap_or(0);
    pages.map_or(0, |pages| pages * page_bytes)
}
