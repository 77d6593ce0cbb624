//! Operator commands and health queries for a [`Cluster`].

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::Cluster;
use crate::process::Finished;
use crate::wait::wait_for;

impl Cluster {
    /// Returns a URL that lists all running servers.
    pub fn url(&self) -> String {
        self.url_of(&self.running.keys().copied().collect::<Vec<_>>())
    }

    /// Returns a URL that lists the given servers.
    pub fn url_of(&self, ids: &[u64]) -> String {
        let addresses: Vec<_> = ids.iter().map(|&id| self.client_address(id)).collect();
        format!("lockkeeper://{}", addresses.join(","))
    }

    /// Runs a CLI command with a URL that lists all running servers.
    pub fn run(&self, arguments: &[&str]) -> Finished {
        self.run_at(&self.url(), arguments)
    }

    /// Runs a CLI command with the given URL.
    pub fn run_at(&self, url: &str, arguments: &[&str]) -> Finished {
        let mut command = Command::new(&self.cli);
        Finished::run(command.args(arguments).env("LOCKKEEPER_URL", url).stdin(Stdio::null()))
    }

    /// Returns the URL of the admin socket of a server that has TLS enabled.
    pub fn administrator(&self, id: u64) -> String {
        format!("unix:{}", self.data_dir(id).join("admin.sock").display())
    }

    /// Allows all clients to acquire all locks.
    pub fn allow_anyone(&self) {
        let allow = ["access", "allow", "anyone", "write", "*"];
        self.run_at(&self.administrator(1), &allow).assert(0, &[]);
    }

    /// Asserts that a lock can be acquired and released.
    pub fn assert_lock_works(&self) {
        self.run(&["lock", "x", "--wait", "60s", "--", "true"]).assert(0, &[]);
    }

    /// Returns a server's `cluster status -o json`, or `None` if the command prints no JSON.
    pub fn status(&self, id: u64) -> Option<Value> {
        let url = self.url_of(&[id]);
        let printed = self.run_at(&url, &["cluster", "status", "-o", "json"]);
        serde_json::from_str(&printed.stdout).ok()
    }

    /// Waits until any running server reports a leader that is also running, and returns its ID.
    pub fn leader(&self) -> u64 {
        wait_for("a leader", || {
            let reported = |&id| self.status(id)?["leader"].as_u64();
            self.running.keys().filter_map(reported).find(|&leader| self.is_started(leader))
        })
    }

    /// Waits until server `at` reports a leader, and returns the leader's ID. Also waits for the
    /// cluster ID, which a new cluster commits only after its first election.
    pub fn wait_for_leader(&self, at: u64) -> u64 {
        wait_for("a leader", || {
            let status = self.status(at)?;
            status["cluster_id"].as_str().filter(|id| !id.is_empty())?;
            status["leader"].as_u64().filter(|&leader| leader > 0)
        })
    }

    /// Returns the IDs of the voters, as reported by the server with ID `at`.
    pub fn voters(&self, at: u64) -> Vec<u64> {
        let status = self.status(at).unwrap_or_default();
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let voters = members.iter().filter(|member| member["is_voter"] == true);
        voters.filter_map(|member| member["node"].as_u64()).collect()
    }

    /// Waits until a server's log contains `text`.
    pub fn wait_for_log(&self, id: u64, text: &str) {
        wait_for(&format!("server {id} logs {text:?}"), || self.log(id).find(text));
    }

    /// Waits until the `/readyz` response of a server contains `text`.
    pub fn wait_for_readyz(&self, id: u64, text: &str) {
        wait_for(&format!("/readyz of server {id} contains {text:?}"), || {
            self.get(id, "/readyz").filter(|printed| printed.contains(text))
        });
    }

    /// Returns the response to a plaintext GET request, or `None` if the server does not respond.
    pub fn get(&self, id: u64, path: &str) -> Option<String> {
        let mut stream = TcpStream::connect(self.client_address(id)).ok()?;
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        Some(response)
    }
}
