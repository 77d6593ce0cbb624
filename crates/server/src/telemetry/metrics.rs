//! This node's Prometheus metrics.
//!
//! Labels derived from client input have bounded cardinality. See [`super::lock_metrics`] for lock
//! classes.
//!
//! Every replica applies every entry, so metrics derived from the state are almost equal on all
//! nodes. Aggregate them by taking one node's value or the maximum, never the sum. In contrast,
//! `refused`, `raft_commit_seconds` and the handover metrics count each event on only one node, so
//! they should be summed.

use std::fmt;
use std::sync::Arc;

use lockkeeper_node::{Clock, Defect, NodeHandle, Status};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeGaugeValue, EncodeMetric, NoLabelSet, prometheus_text, text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use super::histogram::seconds;
use super::job_runs::JobRuns;
use super::lock_metrics::{ClassQueues, LockMetrics};
use crate::net::connections::Connections;
use crate::status::stores;

const PREFIX: &str = "lockkeeper";

/// All metrics of a server.
pub(crate) struct Metrics {
    registry: Registry,
    /// Metrics without the prefix `lockkeeper`.
    unprefixed: Registry,
    /// Not in a registry, because the series of jobs depend on the scraper's permissions.
    pub(crate) job_runs: Arc<JobRuns>,
}

impl Metrics {
    pub(crate) fn new(
        node: NodeHandle,
        connections: Arc<Connections>,
        locks: Arc<LockMetrics>,
        problems: Box<dyn Collector>,
        collectors: Vec<Box<dyn Collector>>,
    ) -> Self {
        let clock = node.clock();
        let job_runs = Arc::clone(&locks.job_runs);
        let mut registry = Registry::with_prefix(PREFIX);
        let version = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        registry.register("build", "Server build information", version);
        locks.register(&mut registry);
        registry.register_collector(Box::new(NodeCollector { node, connections, locks, clock }));
        registry.register_collector(problems);
        let mut unprefixed = Registry::default();
        for collector in collectors {
            unprefixed.register_collector(collector);
        }
        Self { registry, unprefixed, job_runs }
    }

    /// Encodes all metrics in the OpenMetrics text format.
    pub(crate) fn encode(&self, jobs: impl Collector) -> String {
        let mut text = String::new();
        let encoded = text::encode_registry(&mut text, &self.registry)
            .and_then(|()| text::encode_registry(&mut text, &registry_of(jobs)))
            .and_then(|()| text::encode_registry(&mut text, &self.unprefixed))
            .and_then(|()| text::encode_eof(&mut text));
        encoded.expect("writing to a String cannot fail");
        text
    }

    /// Encodes all metrics in the Prometheus text format, for scrapers without OpenMetrics.
    pub(crate) fn encode_prometheus(&self, jobs: impl Collector) -> String {
        let mut text = String::new();
        for registry in [&self.registry, &registry_of(jobs), &self.unprefixed] {
            prometheus_text::encode(&mut text, registry).expect("writing to a String cannot fail");
        }
        text
    }
}

fn registry_of(jobs: impl Collector) -> Registry {
    let mut registry = Registry::with_prefix(PREFIX);
    registry.register_collector(Box::new(jobs));
    registry
}

/// Metrics that are read from the node and the connections at each scrape.
struct NodeCollector {
    node: NodeHandle,
    connections: Arc<Connections>,
    locks: Arc<LockMetrics>,
    clock: Arc<dyn Clock>,
}

impl fmt::Debug for NodeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OfNode")
    }
}

impl Collector for NodeCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut writer = Writer(encoder);
        self.encode_connections(&mut writer)?;
        self.encode_state(&mut writer)?;
        self.encode_queues(&mut writer)?;
        let status = self.node.status();
        encode_raft(&status, &mut writer)?;
        encode_log(&status, self.node.defect(), &mut writer)?;
        let help = "Time for which writes have made no progress";
        writer.gauge("write_stall_seconds", help, self.node.write_stall().as_secs())?;
        encode_peers(&status, &mut writer)?;
        self.encode_clocks(&mut writer)?;
        encode_leases(&status, &mut writer)
    }
}

impl NodeCollector {
    fn encode_clocks(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let servers = self.node.health().into_iter();
        let skews = servers.map(|it| (it.id.to_string(), it.clock_skew_ms as f64 / 1_000.0));
        let help = "How far a server's clock is ahead of the median of the voters' clocks";
        writer.gauges("clock_skew_seconds", help, "server", skews)
    }

    fn encode_connections(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let connections = &self.connections;
        writer.gauge("connections", "Open client connections", connections.open_count() as u64)?;
        writer.counter(
            "connections_admitted",
            "Client connections accepted",
            connections.admitted_count(),
        )?;
        writer.counter(
            "connections_turned_away",
            "Client connections rejected at a connection limit",
            connections.rejected_count(),
        )
    }

    fn encode_state(&self, writer: &mut Writer<'_>) -> fmt::Result {
        // Counting the run-once keys is a scan, which must not hold the replica's mutex.
        let state = self.node.query(|state, _| state.clone());
        let (counts, revision) = (state.counts(), state.revision());
        writer.gauge("sessions", "Live sessions", counts.sessions as u64)?;
        writer.gauge("locks", "Locks that are held or waited for", counts.locks as u64)?;
        writer.gauge("holds", "Holds", counts.holds as u64)?;
        writer.gauge("waiters", "Number of waiters in lock queues", counts.waiters as u64)?;
        writer.counter("revision", "Current revision, the source of fencing tokens", revision.0)?;
        let once = state.once_counts();
        writer.gauge("once_keys", "Number of run-once records", once.keys as u64)?;
        let (jobs, consul) = (stores::once(&state), stores::consul(&state));
        writer.gauge("once_bytes", "Size of the run-once records in bytes", jobs.bytes)?;
        writer.gauge("once_bytes_max", "Limit of the run-once store in bytes", jobs.bytes_max)?;
        writer.gauge("consul_bytes", "Size of the Consul store in bytes", consul.bytes)?;
        writer.gauge("consul_bytes_max", "Limit of the Consul store in bytes", consul.bytes_max)?;
        let help = "Run-once keys whose latest run was interrupted";
        writer.gauge("once_interrupted", help, once.interrupted as u64)?;
        let needs_trust = state.once_doubt().is_some();
        let help = "1 after a restore, until `lockkeeper once trust` is run";
        writer.gauge("once_needs_trust", help, needs_trust.into())?;
        writer.gauge("is_silent", "1 during the restore grace period", state.is_silent().into())
    }

    /// Encodes the queue metrics. Wait times are measured up to the latest log timestamp or the
    /// local time, whichever is later. Both are needed because the log may be idle, and the local
    /// clock may be behind the leader's.
    fn encode_queues(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let queues = self.locks.queues();
        let now = self.node.query(|_, now| now).0.max(self.clock.wall_ms());
        let length = |queue: &ClassQueues| (queue.class.clone(), queue.length);
        writer.gauges(
            "queue_length",
            "Number of waiters in lock queues",
            "class",
            queues.iter().map(length),
        )?;
        let age = |queue: &ClassQueues| {
            let waited_ms = queue.oldest.map_or(0, |since| now.saturating_sub(since.0));
            (queue.class.clone(), seconds(1_000 * waited_ms))
        };
        let help = "Time that the oldest waiter has been queued";
        writer.gauges("queue_oldest_seconds", help, "class", queues.iter().map(age))
    }
}

fn encode_raft(status: &Status, writer: &mut Writer<'_>) -> fmt::Result {
    let voters = status.members.iter().filter(|member| member.is_voter).count();
    let leads = status.leader == Some(status.id);
    writer.gauge("ready", "1 if linearizable requests can be served", status.is_ready.into())?;
    writer.gauge("raft_is_leader", "1 on the leader", leads.into())?;
    writer.gauge("raft_term", "Current Raft term", status.term)?;
    writer.gauge("raft_applied_index", "The last applied log index", status.applied_index)?;
    writer.gauge("raft_voters", "Total number of voters", voters as u64)?;
    let reached = status.voters_reached.into();
    writer.gauge("raft_voters_reached", "Reachable voters, including this node", reached)?;
    writer.counter("raft_leader_changes", "Leader changes seen by this node", status.leader_changes)
}

fn encode_log(status: &Status, defect: Option<Defect>, writer: &mut Writer<'_>) -> fmt::Result {
    let queued = status.queued_bytes as u64;
    writer.gauge("log_queued_bytes", "Bytes of commands waiting to be logged", queued)?;
    writer.counter("log_fsyncs", "Fsyncs of the log", status.fsyncs)?;
    writer.counter(
        "log_fsync_microseconds",
        "Microseconds spent in fsyncs of the log",
        status.fsync_micros,
    )?;
    writer.gauge("log_disk_free_bytes", "Bytes free on the log's disk", status.disk_free_bytes)?;
    let is_refusing = (status.is_refusing_for_space || defect == Some(Defect::LowSpace)).into();
    let help =
        "1 while this server's disk is nearly full, or new work is refused for lack of space";
    writer.gauge("disk_full", help, is_refusing)
}

/// Encodes the per-peer metrics, labelled by node ID.
fn encode_peers(status: &Status, writer: &mut Writer<'_>) -> fmt::Result {
    let peers = || status.members.iter().filter(|member| member.member.id != status.id);
    let contact_ages = peers()
        .filter_map(|peer| Some((peer.member.id.to_string(), seconds(1_000 * peer.heard_ms_ago?))));
    writer.gauges(
        "peer_silence_seconds",
        "Time since a peer's last message",
        "peer",
        contact_ages,
    )?;
    let round_trip = peers()
        .filter_map(|peer| Some((peer.member.id.to_string(), seconds(peer.round_trip_micros?))));
    let help = "Round-trip time of the latest heartbeat to a peer; reported by the leader";
    writer.gauges("peer_rtt_seconds", help, "peer", round_trip)
}

/// Encodes the fraction of each session's TTL that remained when the session was renewed. Only the
/// leader has this data.
fn encode_leases(status: &Status, writer: &mut Writer<'_>) -> fmt::Result {
    let bounds = (1..).map(|tenths| f64::from(tenths) / 10.0);
    let margins = status.lease_margins;
    let buckets: Vec<(f64, u64)> = bounds.zip(margins.tenths).collect();
    let (last, buckets) = buckets.split_last().expect("there are ten buckets");
    let buckets: Vec<(f64, u64)> =
        buckets.iter().copied().chain([(f64::INFINITY, last.1)]).collect();
    let count = margins.tenths.iter().sum();
    let sum = seconds(1_000 * margins.sum_permille);
    let help = "Fraction of the TTL that remained when a session was renewed";
    let encoder =
        writer.0.encode_descriptor("lease_margin_ratio", help, None, MetricType::Histogram);
    encoder?.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
}

/// Encodes one gauge during a scrape.
pub(crate) fn encode_gauge<V: EncodeGaugeValue>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    value: V,
) -> fmt::Result {
    let gauge = ConstGauge::new(value);
    gauge.encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)
}

/// Encodes metrics during a scrape.
pub(crate) struct Writer<'a>(pub(crate) DescriptorEncoder<'a>);

impl Writer<'_> {
    fn gauge(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        encode_gauge(&mut self.0, name, help, value)
    }

    pub(crate) fn counter(&mut self, name: &str, help: &str, value: u64) -> fmt::Result {
        let counter = ConstCounter::new(value);
        counter.encode(self.0.encode_descriptor(name, help, None, counter.metric_type())?)
    }

    /// Encodes one gauge per label value.
    pub(crate) fn gauges<V: EncodeGaugeValue + Copy>(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl Iterator<Item = (String, V)>,
    ) -> fmt::Result {
        let mut family = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (value, figure) in values {
            let labels = [(label, value)];
            let mut encoder = family.encode_family(&labels)?;
            encoder.encode_gauge(&figure)?;
        }
        Ok(())
    }
}
