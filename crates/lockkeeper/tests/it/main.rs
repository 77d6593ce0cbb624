//! Tests of the client library's public API, against a scripted server and against real servers.

mod admin;
#[cfg(all(feature = "etcd", feature = "zookeeper"))]
mod all_backends;
mod combined_session;
#[cfg(all(feature = "etcd", feature = "zookeeper"))]
#[path = "../common/conformance.rs"]
mod conformance;
mod connection_errors;
#[cfg(feature = "etcd")]
mod etcd;
#[cfg(feature = "etcd")]
mod etcd_data;
#[cfg(feature = "zookeeper")]
mod gateway;
mod high_level;
#[cfg(feature = "zookeeper")]
#[path = "../common/kazoo.rs"]
mod kazoo;
mod lease;
mod limits;
mod load_balancer;
mod once;
mod once_combined;
#[cfg(feature = "zookeeper")]
#[path = "../common/partition.rs"]
mod partition;
mod peer;
mod real_servers;
mod requests;
mod run;
mod runtimes;
mod schedules;
mod servers;
mod standby;
#[cfg(feature = "tls")]
mod tls;
#[cfg(feature = "zookeeper")]
mod zookeeper;
#[cfg(feature = "zookeeper")]
mod zookeeper_data;
#[cfg(feature = "zookeeper")]
mod zookeeper_late;
#[cfg(feature = "zookeeper")]
mod zookeeper_limits;
#[cfg(feature = "zookeeper")]
mod zookeeper_retention;
