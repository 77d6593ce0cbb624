//! Tests servers with certificates from an external CA: expiry, renewal and TLS versions.

use std::fs;
use std::process::{Command, Stdio};

use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::pki::{CertSpec, Pki};

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

/// Returns the number of days until the server's certificate expires, according to its metrics.
fn days_left(group: &Cluster) -> Option<f64> {
    let metrics = group.get(1, "/metrics")?;
    let prefix =
        format!("lockkeeper_tls_certificate_days_left{{subject=\"CN={}\"}} ", group.host(1));
    metrics.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
}

#[test]
fn server_starts_with_an_expired_certificate_and_loads_its_replacement() {
    let (home, pki, mut group) = (Home::new(), Pki::new(), Cluster::new(LOCKKEEPER));
    let (tls, host) = (home.path("tls"), group.host(1));
    let valid = CertSpec { names: &[&host], ..CertSpec::SERVER };
    pki.write(&tls, CertSpec { years: (2020, 2021), ..valid });
    group.start(1, &["--tls", tls.to_str().unwrap()]);
    group.wait_for_log(1, "TLS certificate has expired");
    group.allow_anyone();
    assert!(wait_for("the expiry metric", || days_left(&group)) < 0.0);
    let url = format!("{}?tls={}", group.url(), tls.join("ca.crt").display());
    let lock = || group.run_at(&url, &["lock", "x", "--", "true"]);
    lock().assert(78, &["expired at 2021-01-01"]);

    pki.write(&home.path("new"), valid);
    for name in ["tls.key", "tls.crt"] {
        fs::rename(home.path("new").join(name), tls.join(name)).unwrap();
    }
    wait_for("the new certificate is loaded", || days_left(&group).filter(|days| *days > 0.0));
    lock().assert(0, &[]);
}

#[test]
fn only_zookeeper_and_consul_ports_accept_tls_1_2() {
    let (home, pki, mut group) = (Home::new(), Pki::new(), Cluster::new(LOCKKEEPER));
    let (tls, host) = (home.path("tls"), group.host(1));
    pki.write(&tls, CertSpec { names: &[&host], ..CertSpec::SERVER });
    let [native, zookeeper, consul] = [2479, 2181, 8500].map(|port| format!("{host}:{port}"));
    group.start(
        1,
        &["--tls", tls.to_str().unwrap(), "--zookeeper", &zookeeper, "--consul", &consul],
    );
    group.wait_for_readyz(1, "200 OK");
    let handshake = |address: &str, version: &str| {
        let mut openssl = Command::new("openssl");
        openssl.args(["s_client", "-connect", address, version, "-verify_return_error"]);
        Finished::run(openssl.arg("-CAfile").arg(tls.join("ca.crt")).stdin(Stdio::null()))
    };
    for address in [&native, &zookeeper, &consul] {
        handshake(address, "-tls1_3").assert(0, &[]);
    }
    handshake(&zookeeper, "-tls1_2").assert(0, &[]);
    handshake(&consul, "-tls1_2").assert(0, &[]);
    handshake(&native, "-tls1_2").assert(1, &["alert"]);
}
