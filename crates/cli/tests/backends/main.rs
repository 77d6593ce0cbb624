//! Runs one suite of fault scenarios against three-server clusters of Lockkeeper, etcd, ZooKeeper
//! and Consul, with TLS and accounts. The client selects the backend by its URL alone. Each
//! service's own lock client goes through the same scenarios.
//!
//! `make engines` runs everything. `make soak` sets `BACKENDS_SEED`, which selects the short form:
//! one server of each cluster is lost, instead of each in turn.

#![expect(clippy::print_stdout, reason = "reports the outcome of each scenario")]

#[path = "../../../lockkeeper/tests/common/conformance.rs"]
mod conformance;
mod consul;
mod consul_api;
mod contention;
mod etcd;
mod interoperation;
mod native;
mod pauses;
mod scenarios;
mod schedules;
mod service;
mod zookeeper;

#[test]
fn scenarios_pass_on_lockkeeper() {
    scenarios::run(&native::Lockkeeper::start());
}

#[test]
fn scenarios_pass_on_etcd() {
    scenarios::run(&etcd::Etcd::start());
}

#[test]
fn scenarios_pass_on_zookeeper() {
    scenarios::run(&zookeeper::ZooKeeper::start());
}

#[test]
fn scenarios_pass_on_consul() {
    scenarios::run(&consul::Consul::start());
}

#[test]
fn scenarios_pass_on_the_consul_api_of_lockkeeper() {
    scenarios::run(&consul_api::ConsulApi::start());
}
