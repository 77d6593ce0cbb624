//! Programs that were written for a released version of the library, against today's server.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use lockkeeper_node::Environment;
use lockkeeper_server::{Server, ServerConfig};
use lockkeeper_tls::Authority;
use tokio::process::Command;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn program_for_d30e6e2_passes() {
    run_anonymously(env!("CARGO_BIN_EXE_released-d30e6e2")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn program_for_51a58a4_passes() {
    run_as_administrator(env!("CARGO_BIN_EXE_released-51a58a4")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn program_for_d56ea9f_passes() {
    run_as_administrator(env!("CARGO_BIN_EXE_released-d56ea9f")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn program_for_9ad02a4_passes() {
    run_as_administrator(env!("CARGO_BIN_EXE_released-9ad02a4")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn program_for_24d416c_passes() {
    run_anonymously(env!("CARGO_BIN_EXE_released-24d416c")).await;
}

async fn run_anonymously(program: &str) {
    let directory = tempfile::tempdir().unwrap();
    let server = start(ServerConfig::loopback(1, directory.path().join("data"))).await;
    run(program, &format!("lockkeeper://{}", server.tcp_address().unwrap())).await;
    server.stop().await;
}

/// Runs a program that changes access rules or quotas, which requires TLS and an administrator.
async fn run_as_administrator(program: &str) {
    let directory = tempfile::tempdir().unwrap();
    let (data, ca) = (directory.path().join("data"), directory.path().join("cluster.pem"));
    std::fs::write(&ca, Authority::generate().unwrap().reveal().unwrap()).unwrap();
    std::fs::set_permissions(&ca, PermissionsExt::from_mode(0o600)).unwrap();
    let url = format!("unix:{}", data.join("admin.sock").display());
    let mut config = ServerConfig::loopback(1, data);
    config.tls = Some(ca);
    let server = start(config).await;
    run(program, &url).await;
    server.stop().await;
}

async fn start(mut config: ServerConfig) -> Server {
    config.node.free_space_bytes_min = 0;
    Server::start(config, Environment::system()).await.unwrap()
}

async fn run(program: &str, url: &str) {
    let output = Command::new(program).arg(url).kill_on_drop(true).output();
    let output = timeout(Duration::from_secs(180), output).await.expect("timed out").unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}\n{stderr}", output.status);
    assert_eq!(output.stdout, b"released program: ok\n", "the program exited early");
}
