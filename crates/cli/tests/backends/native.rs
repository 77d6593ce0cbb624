//! A Lockkeeper cluster with its built-in CA and access tokens.

use std::fs;
use std::process::Command;

use lockkeeper_test_support::ports::free_ports;

use crate::service::{ACCOUNTS, Servers, Service, command, hosts, run};

pub(crate) const LOCKKEEPER: &str = env!("CARGO_BIN_EXE_lockkeeper");

pub(crate) struct Lockkeeper(Servers);

impl Lockkeeper {
    pub(crate) fn start() -> Self {
        Self::start_with("--listen")
    }

    /// Starts a cluster whose client ports serve the Consul API.
    pub(crate) fn start_for_consul_clients() -> Self {
        Self::start_with("--consul")
    }

    fn start_with(listen: &str) -> Self {
        let cluster = Self(Servers::new(free_ports()));
        let (servers, tls) = (&cluster.0, cluster.0.path("cluster.pem"));
        run(&mut command(LOCKKEEPER, &format!("cert new {tls}")));
        servers.cluster().variables = [("LOCKKEEPER_NETWORK", "wan".to_owned())].into();
        for (id, port) in (1..).zip(servers.ports) {
            servers.cluster().start_member(id, &[listen, &hosts(&[port]), "--tls", &tls]);
        }
        ACCOUNTS.iter().for_each(|account| cluster.issue_token(account, "write suite"));
        cluster
    }

    fn access(&self, line: &str) -> String {
        let url = self.0.cluster().administrator(1);
        run(&mut command(LOCKKEEPER, &format!("--url {url} access {line}")))
    }

    fn issue_token(&self, account: &str, arguments: &str) {
        let output = self.access(&format!("token {account} {arguments}"));
        let token = output.split_once("lockkeeper://").and_then(|(_, rest)| rest.split_once('@'));
        self.0.set_secret(account, token.unwrap().0);
    }
}

impl Service for Lockkeeper {
    fn servers(&self) -> &Servers {
        &self.0
    }

    fn url(&self, account: &str, ports: &[u16]) -> String {
        let (url, file) = (
            format!("lockkeeper://{}@{}", self.0.secret(account), hosts(ports)),
            self.0.path(&format!("{account}/url-{}-{}", ports[0], ports.len())),
        );
        // Other clients may be reading an existing file.
        let temporary = format!("{file}.{:?}", std::thread::current().id());
        fs::write(&temporary, url).unwrap();
        fs::rename(temporary, &file).unwrap();
        format!("file:{file}")
    }

    fn rotate(&self, account: &str) {
        let old = self.0.secret(account);
        self.issue_token(account, "--only");
        for file in fs::read_dir(self.0.path(account)).unwrap().map(|it| it.unwrap().path()) {
            let text = fs::read_to_string(&file).unwrap();
            fs::write(file, text.replace(&old, &self.0.secret(account))).unwrap();
        }
    }

    fn allow_writes(&self, account: &str, _locks: &[&str], is_allowed: bool) {
        self.access(&match is_allowed {
            true => format!("allow {account} write suite"),
            false => format!("withdraw {account} suite"),
        });
    }

    fn peer(&self, _account: &str, _ports: &[u16], _lock: &str) -> Option<Command> {
        None
    }
}
