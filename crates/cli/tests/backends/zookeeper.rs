//! A ZooKeeper ensemble that requires client certificates, with a read-only root and digest ACLs.

use std::fs;
use std::path::Path;
use std::process::Command;

use lockkeeper_test_support::ports::free_ports;

use crate::service::{ACCOUNTS, Servers, Service, command, hosts, repository, run};

/// Builds a command that runs `kazoo_client.py`.
pub(crate) fn kazoo(ports: &[u16], line: &str) -> Command {
    let venv = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("zookeeper/venv-kazoo-client");
    let mut kazoo = Command::new(venv.join("bin/python"));
    kazoo.arg(repository("crates/lockkeeper/tests/common/kazoo_client.py")).arg(hosts(ports));
    kazoo.args(line.split_whitespace());
    kazoo
}

pub(crate) struct ZooKeeper(Servers);

impl ZooKeeper {
    pub(crate) fn start() -> Self {
        let [a, b, c, peers @ ..]: [u16; 9] = free_ports();
        let ensemble = Self(Servers::new([a, b, c]));
        let servers = &ensemble.0;
        // ZooKeeper detects the format of a file from its extension.
        let read =
            |file: &str| fs::read_to_string(servers.path(&format!("server/{file}"))).unwrap();
        fs::write(servers.path("server.pem"), read("tls.key") + &read("tls.crt")).unwrap();
        fs::write(servers.path("ca.pem"), read("ca.crt")).unwrap();
        let member =
            |n: usize| format!("server.{}=127.0.0.1:{}:{}\n", n + 1, peers[n], peers[n + 3]);
        let properties = "-Dzookeeper.ssl.hostnameVerification=false \
            -Dzookeeper.extendedTypesEnabled=true \
            -Dzookeeper.X509AuthenticationProvider.superUser=CN=root";
        for (id, port) in (1..).zip(servers.ports) {
            let mut server = command(repository("compat/zookeeper/servers/zookeeper.sh"), "");
            server.envs([
                ("SRV_ID", id.to_string()),
                ("SRV_DIR", servers.path(&format!("data{id}"))),
                ("SRV_PEERS", (0..3).map(member).collect()),
                ("SRV_TLS_PORT", port.to_string()),
                ("SRV_TLS_PEM", servers.path("server.pem")),
                ("SRV_TLS_CA", servers.path("ca.pem")),
                ("SRV_JVM", properties.to_owned()),
                // Restore ZooKeeper's default connection limit.
                ("SRV_CFG", "secureClientPortAddress=127.0.0.1\nmaxClientCnxns=60".to_owned()),
            ]);
            servers.cluster().spawn(id, server);
        }
        servers.issue("root");
        ensemble.admit("/suite", &ACCOUNTS);
        ensemble.admit("/lockkeeper-once", &ACCOUNTS);
        ensemble.admit("/", &[]);
        ensemble
    }

    /// Gives only these accounts access to a znode, and creates the znode if it is missing.
    fn admit(&self, path: &str, accounts: &[&str]) {
        let acl = accounts.iter().map(|it| format!(" {it}:{}:cdrwa", self.0.secret(it)));
        let line = format!("acl {path} anyone::r{}", acl.collect::<String>());
        run(kazoo(&self.0.ports, &line).env("KAZOO_TLS", self.0.path("root")));
    }
}

impl Service for ZooKeeper {
    fn servers(&self) -> &Servers {
        &self.0
    }

    fn url(&self, account: &str, ports: &[u16]) -> String {
        let (hosts, path) = (hosts(ports), self.0.path(account));
        format!("zookeeper://{hosts}?tls={path}&user={account}&password_file={path}/secret")
    }

    fn rotate(&self, account: &str) {
        self.0.set_secret(account, "second");
        self.admit("/suite", &ACCOUNTS);
    }

    fn allow_writes(&self, _account: &str, locks: &[&str], is_allowed: bool) {
        let accounts: &[&str] = if is_allowed { &ACCOUNTS } else { &["waiter"] };
        locks.iter().for_each(|lock| self.admit(&format!("/{lock}"), accounts));
    }

    fn peer(&self, account: &str, ports: &[u16], lock: &str) -> Option<Command> {
        let mut peer = kazoo(ports, &format!("Lock /{lock}"));
        peer.env("KAZOO_TLS", self.0.path(account));
        peer.env("KAZOO_USER", format!("{account}:{}", self.0.secret(account)));
        Some(peer)
    }
}
