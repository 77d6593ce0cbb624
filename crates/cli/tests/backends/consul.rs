//! A Consul cluster that requires client certificates and ACL tokens.

use std::fs;
use std::process::Command;

use lockkeeper_test_support::ports::free_ports;
use serde_json::{Value, json};

use crate::service::{ACCOUNTS, POLL, Servers, Service, command, hosts, run};

const ROOT: &str = "5d3a1f0e-8b46-4c9b-9d57-2f6f0a1b7c11";

pub(crate) struct Consul(Servers);

impl Consul {
    pub(crate) fn start() -> Self {
        let [a, b, c, others @ ..]: [u16; 9] = free_ports();
        let consul = Self(Servers::new([a, b, c]));
        let (servers, tls) = (&consul.0, consul.0.path("server"));
        let (rpc, gossip) = others.split_at(3);
        for n in 0..3 {
            let config = json!({
                "server": true, "bootstrap_expect": 3, "node_name": format!("n{n}"),
                "bind_addr": "127.0.0.1", "client_addr": "127.0.0.1", "disable_update_check": true,
                "data_dir": servers.path(&format!("data{n}")), "connect": {"enabled": false},
                "retry_join": hosts(gossip).split(',').collect::<Vec<_>>(), "retry_interval": "1s",
                "rejoin_after_leave": true, "performance": {"raft_multiplier": 1},
                "ports": {
                    "http": -1, "https": servers.ports[n], "server": rpc[n], "serf_lan": gossip[n],
                    "serf_wan": -1, "dns": -1, "grpc": -1, "grpc_tls": -1,
                },
                "acl": {
                    "enabled": true, "default_policy": "deny",
                    "tokens": {"initial_management": ROOT, "agent": ROOT},
                },
                "tls": {"https": {
                    "ca_file": format!("{tls}/ca.crt"), "cert_file": format!("{tls}/tls.crt"),
                    "key_file": format!("{tls}/tls.key"), "verify_incoming": true,
                }},
            });
            let path = servers.path(&format!("n{n}.json"));
            fs::write(&path, config.to_string()).unwrap();
            servers
                .cluster()
                .spawn(n as u64 + 1, command("consul", &format!("agent -config-file {path}")));
        }
        servers.issue("root");
        servers.set_secret("root", ROOT);
        for account in ACCOUNTS {
            run(consul
                .admin(&format!("acl policy create -name {account} -rules"))
                .arg(rules("write")));
            consul.issue_token(account);
        }
        consul
    }

    fn cli(&self, account: &str, port: u16, line: &str) -> Command {
        let (mut cli, path) = (command("consul", line), self.0.path(account));
        cli.envs([
            ("CONSUL_HTTP_ADDR", format!("https://127.0.0.1:{port}")),
            ("CONSUL_HTTP_TOKEN_FILE", format!("{path}/secret")),
            ("CONSUL_CACERT", format!("{path}/ca.crt")),
            ("CONSUL_CLIENT_CERT", format!("{path}/tls.crt")),
            ("CONSUL_CLIENT_KEY", format!("{path}/tls.key")),
        ]);
        cli
    }

    fn admin(&self, line: &str) -> Command {
        self.cli("root", self.0.ports[0], line)
    }

    fn issue_token(&self, account: &str) {
        let token =
            run(&mut self.admin(&format!("acl token create -policy-name {account} -format json")));
        let token: Value = serde_json::from_str(&token).unwrap();
        self.0.set_secret(account, token["SecretID"].as_str().unwrap());
        fs::write(self.0.path(&format!("{account}/id")), token["AccessorID"].as_str().unwrap())
            .unwrap();
    }
}

/// Returns the ACL rules of an account. Only `consul lock` needs to read the agent.
fn rules(keys: &str) -> String {
    let policy = |prefix: &str, policy: &str| json!({prefix: {"policy": policy}});
    json!({
        "session_prefix": policy("", "write"), "key_prefix": policy("suite/", keys),
        "agent_prefix": policy("", "read"),
    })
    .to_string()
}

impl Service for Consul {
    fn servers(&self) -> &Servers {
        &self.0
    }

    fn url(&self, account: &str, ports: &[u16]) -> String {
        let path = self.0.path(account);
        format!("consul://{}?tls={path}&token_file={path}/secret", hosts(ports))
    }

    fn resilient_url(&self, account: &str, ports: &[u16]) -> String {
        let tls = self.0.path("root");
        let flags = format!(
            "--fail --cacert {tls}/ca.crt --cert {tls}/tls.crt --key {tls}/tls.key --noproxy * \
             --header X-Consul-Token:{ROOT} --request PUT \
             https://127.0.0.1:{}/v1/catalog/register --data",
            ports[0]
        );
        run(command("curl", &flags).arg(r#"{"Node": "locks", "Address": "127.0.0.1"}"#));
        self.url(account, ports) + "&node=locks"
    }

    fn rotate(&self, account: &str) {
        let old = fs::read_to_string(self.0.path(&format!("{account}/id"))).unwrap();
        self.issue_token(account);
        run(&mut self.admin(&format!("acl token delete -id {old}")));
    }

    fn allow_writes(&self, account: &str, _locks: &[&str], is_allowed: bool) {
        let rules = rules(if is_allowed { "write" } else { "read" });
        run(self.admin(&format!("acl policy update -name {account} -rules")).arg(rules));
    }

    fn wait_for_voters(&self) {
        // Autopilot removes a dead server, and promotes it only after it has been stable for 10 s.
        let peers = || run(&mut self.admin("operator raft list-peers"));
        POLL.until("three voters", || peers().matches("true").count() == 3);
    }

    fn peer(&self, account: &str, ports: &[u16], lock: &str) -> Option<Command> {
        let mut peer =
            self.cli(account, ports[0], &format!("lock -pass-stdin -shell=false {lock} sh -c"));
        peer.arg("echo held; exec cat");
        Some(peer)
    }
}
