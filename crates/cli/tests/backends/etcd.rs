//! An etcd cluster that requires client certificates and passwords.

use std::process::Command;

use lockkeeper_test_support::ports::free_ports;

use crate::service::{ACCOUNTS, Servers, Service, command, hosts, run};

pub(crate) struct Etcd(Servers);

impl Etcd {
    pub(crate) fn start() -> Self {
        let [a, b, c, peers @ ..]: [u16; 6] = free_ports();
        let etcd = Self(Servers::new([a, b, c]));
        let (servers, tls) = (&etcd.0, etcd.0.path("server"));
        let members = [0, 1, 2].map(|n| format!("n{n}=http://127.0.0.1:{}", peers[n])).join(",");
        for (n, (port, peer)) in servers.ports.iter().zip(peers).enumerate() {
            let (clients, peer) =
                (format!("https://127.0.0.1:{port}"), format!("http://127.0.0.1:{peer}"));
            let flags = format!(
                "--name n{n} --data-dir {} --initial-cluster {members} --listen-client-urls \
                 {clients} --advertise-client-urls {clients} --listen-peer-urls {peer} \
                 --initial-advertise-peer-urls {peer} --cert-file {tls}/tls.crt --key-file \
                 {tls}/tls.key --trusted-ca-file {tls}/ca.crt --client-cert-auth \
                 --enable-grpc-gateway=false",
                servers.path(&format!("data{n}"))
            );
            servers.cluster().spawn(n as u64 + 1, command("etcd", &flags));
        }
        servers.issue("root");
        for line in ["get ready", "user add root --no-password", "user grant-role root root"] {
            etcd.admin(line);
        }
        for account in ACCOUNTS {
            etcd.admin(&format!("user add {account}:first"));
            etcd.admin(&format!("role add {account}"));
            etcd.admin(&format!("user grant-role {account} {account}"));
            etcd.admin(&format!(
                "role grant-permission {account} --prefix readwrite lockkeeper-once/"
            ));
            etcd.allow_writes(account, &[], true);
        }
        etcd.admin("auth enable");
        etcd
    }

    fn etcdctl(&self, account: &str, ports: &[u16], line: &str) -> Command {
        let tls = self.0.path(account);
        let flags = format!("--cacert {tls}/ca.crt --cert {tls}/tls.crt --key {tls}/tls.key");
        command("etcdctl", &format!("--endpoints {} {flags} {line}", hosts(ports)))
    }

    fn admin(&self, line: &str) {
        run(&mut self.etcdctl("root", &self.0.ports, line));
    }
}

impl Service for Etcd {
    fn servers(&self) -> &Servers {
        &self.0
    }

    fn url(&self, account: &str, ports: &[u16]) -> String {
        let path = self.0.path(account);
        format!("etcd://{}?tls={path}&user={account}&password_file={path}/secret", hosts(ports))
    }

    fn rotate(&self, account: &str) {
        let mut passwd = self.etcdctl("root", &self.0.ports, "user passwd --interactive=false");
        let next = self.0.path("next-password");
        std::fs::write(&next, "second\n").unwrap();
        run(passwd.arg(account).stdin(std::fs::File::open(next).unwrap()));
        self.0.set_secret(account, "second");
    }

    fn allow_writes(&self, account: &str, _locks: &[&str], is_allowed: bool) {
        let permission = if is_allowed { "readwrite" } else { "read" };
        self.admin(&format!("role grant-permission {account} --prefix {permission} suite/"));
    }

    fn peer(&self, account: &str, ports: &[u16], lock: &str) -> Option<Command> {
        let line = format!(
            "--user {account}:{} --dial-timeout 30s lock --ttl 10 {lock}",
            self.0.secret(account)
        );
        Some(self.etcdctl(account, ports, &line))
    }
}
