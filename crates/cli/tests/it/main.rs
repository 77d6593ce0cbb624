//! End-to-end tests that run the `lockkeeper` binary as real processes on this machine.

#![expect(clippy::print_stderr, reason = "failed tests print diagnostics")]

mod access;
mod as_etcd;
mod backends;
mod backup;
mod bad_connections;
mod bench;
mod bootstrap;
mod certificates;
mod cluster;
mod consul;
mod deployment;
mod discovery;
mod embedded;
mod etcd_import;
mod explain;
mod fence;
mod flock;
mod home;
mod locks;
mod logs;
mod manual;
mod mass_reconnect;
mod membership;
mod old_cluster;
mod once;
mod once_output;
mod once_restored;
mod once_scheduled;
mod operator;
mod quotas;
mod released;
mod restore;
mod rust_client;
mod server;
mod silent_server;
mod slow_link;
mod stored_output;
mod suggested_commands;
mod supervision;
mod terminal;
mod tls;
mod unattended;
mod usage;
mod zookeeper;
