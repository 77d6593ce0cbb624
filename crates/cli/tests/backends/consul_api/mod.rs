//! Lockkeeper as a Consul server, for the `consul://` backend and for `consul lock`.

mod differential;

use std::fs;
use std::process::Command;

use crate::native::{LOCKKEEPER, Lockkeeper};
use crate::service::{Servers, Service, command, hosts, run};

pub(crate) struct ConsulApi(Lockkeeper);

impl ConsulApi {
    pub(crate) fn start() -> Self {
        let cluster = Lockkeeper::start_for_consul_clients();
        let servers = cluster.servers();
        let export = format!("cert authority {}", servers.path("cluster.pem"));
        fs::write(servers.path("ca.pem"), run(&mut command(LOCKKEEPER, &export))).unwrap();
        Self(cluster)
    }

    fn files(&self, account: &str) -> [String; 2] {
        ["ca.pem", &format!("{account}/secret")].map(|name| self.servers().path(name))
    }
}

impl Service for ConsulApi {
    fn servers(&self) -> &Servers {
        self.0.servers()
    }

    fn url(&self, account: &str, ports: &[u16]) -> String {
        let [authority, token] = self.files(account);
        format!("consul://{}?tls={authority}&token_file={token}", hosts(ports))
    }

    fn rotate(&self, account: &str) {
        self.0.rotate(account);
    }

    fn allow_writes(&self, account: &str, locks: &[&str], is_allowed: bool) {
        self.0.allow_writes(account, locks, is_allowed);
    }

    fn peer(&self, account: &str, ports: &[u16], lock: &str) -> Option<Command> {
        let [authority, token] = self.files(account);
        let mut peer = command("consul", &format!("lock -pass-stdin -shell=false {lock} sh -c"));
        peer.arg("echo held; exec cat").envs([
            ("CONSUL_HTTP_ADDR", format!("https://127.0.0.1:{}", ports[0])),
            ("CONSUL_HTTP_TOKEN_FILE", token),
            ("CONSUL_CACERT", authority),
        ]);
        Some(peer)
    }
}
