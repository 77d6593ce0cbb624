//! Load tests that check that no client can crash, hang or starve a server.
//!
//! Each test starts three servers with a low `client_bytes_max` and a memory cap, and sends them
//! large, parallel, cancelled, unread and expensive requests in one protocol. Meanwhile, unrelated
//! clients of every protocol hold locks with short leases. [`runner`] lists the checks.
//!
//! ```text
//! make stress                        # all protocols
//! make stress PROTOCOL=etcd_grpc     # one protocol
//! ```
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `LOCKKEEPER_BIN` | The server binary. The workload sizes assume a release build. | Required |
//! | `STRESS_SEED` | Selects the phase order, the request sizes and the target servers | Random |
//! | `STRESS_TTL` | The holders' TTL. The other timeouts scale with it. | `2s` |
//! | `STRESS_PHASE` | Runs only the phases whose name contains this text | All phases |

#![expect(clippy::print_stdout, reason = "test progress and reports")]

mod cluster;
mod consul;
mod etcd;
mod etcd_client;
mod holders;
mod http;
mod native;
mod runner;
mod sockets;
mod stalls;
mod zookeeper;

use etcd_client::{Grpc, Json};

#[test]
fn native() {
    runner::run(&native::workload());
}

#[test]
fn zookeeper() {
    runner::run(&zookeeper::workload());
}

#[test]
fn etcd_grpc() {
    runner::run(&etcd::workload::<Grpc>("etcd_grpc"));
}

#[test]
fn etcd_json() {
    runner::run(&etcd::workload::<Json>("etcd_json"));
}

#[test]
fn consul() {
    runner::run(&consul::workload());
}

#[test]
fn http() {
    runner::run_with_memory(&http::workload(), http::CLIENT_BYTES_MAX);
}
