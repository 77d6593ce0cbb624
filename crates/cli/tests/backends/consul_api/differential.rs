//! Sends the same random requests to Consul and Lockkeeper, and compares the responses.
//!
//! Eight clients run at the same time, each with its own keys and sessions. Session IDs and indexes
//! are compared by the order in which they first appear. After each request, a blocking query must
//! end if the request changed its result. `SEEDS` and `FIRST_SEED` select the seeds.

use std::net::TcpStream;

use lockkeeper_sim::Rng;
use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::consul::Client;
use lockkeeper_test_support::ports::free_ports;
use serde_json::{Value, json};

use crate::native::LOCKKEEPER;
use crate::service::{POLL, command};

const CLIENTS: u64 = 8;
const REQUESTS: usize = 150;
const KEYS: [&str; 5] = ["a", "a/", "a/b", "a/b/c", "ab"];
const VERBS: [&str; 12] = [
    "get",
    "get-tree",
    "check-index",
    "check-session",
    "check-not-exists",
    "set",
    "cas",
    "lock",
    "unlock",
    "delete",
    "delete-cas",
    "delete-tree",
];

/// Starts one server of each kind, and returns their ports.
fn start() -> (Cluster, [u16; 2]) {
    let [consul, own, rpc, gossip] = free_ports();
    let mut servers = Cluster::new(LOCKKEEPER);
    let flags = format!(
        "agent -dev -log-level warn -bind 127.0.0.1 -http-port {consul} -server-port {rpc} \
         -serf-lan-port {gossip} -serf-wan-port -1 -dns-port -1 -grpc-port -1 -grpc-tls-port -1 \
         -hcl disable_update_check=true -hcl limits{{http_max_conns_per_client=0}}"
    );
    servers.spawn(2, command("consul", &flags));
    servers.start(1, &["--cluster", &servers.member(1), "--consul", &format!("127.0.0.1:{own}")]);
    for address in [consul, own].map(|port| ("127.0.0.1", port)) {
        POLL.until("the server creates sessions", || {
            TcpStream::connect(address).is_ok()
                && Client::connect(address).call("PUT", "session/create", "").status == 200
        });
    }
    (servers, [consul, own])
}

/// One client's view of one server.
struct Side {
    port: u16,
    is_consul: bool,
    client: Client,
    prefix: String,
    sessions: Vec<String>,
    indexes: Vec<u64>,
}

impl Side {
    fn new(port: u16, is_consul: bool, prefix: String) -> Self {
        let client = Client::connect(("127.0.0.1", port));
        let sessions = vec!["00000000-0000-4000-8000-000000000001".to_owned()];
        Self { port, is_consul, client, prefix, sessions, indexes: vec![0] }
    }

    /// Returns the method, path and body of a random request.
    fn choose(&self, rng: &mut Rng) -> (&'static str, String, Value) {
        let recent =
            |rng: &mut Rng, count: usize| count - 1 - rng.below(count.min(3) as u64) as usize;
        let operands = |rng: &mut Rng| {
            let index = self.indexes[recent(rng, self.indexes.len())];
            let session = &self.sessions[recent(rng, self.sessions.len())];
            let key = format!("{}{}", self.prefix, rng.pick(&KEYS));
            (key, session, if rng.one_in(4) { 0 } else { index }, *rng.pick(&[0, 0, u64::MAX]))
        };
        let (key, session, index, flags) = operands(rng);
        let value = rng.pick(&[json!(null), json!(1), json!(2)]).clone();
        let kv = |query: &str| format!("kv/{key}?{query}");
        match rng.below(20) {
            0 => {
                let behavior = rng.pick(&["release", "delete"]);
                let delay = if rng.one_in(8) { "60s" } else { "0s" };
                let fields = json!({ "Behavior": behavior, "LockDelay": delay, "TTL": "10m" });
                ("PUT", "session/create".to_owned(), fields)
            }
            1 => ("PUT", format!("session/{}/{session}", rng.pick(&["destroy", "renew"])), value),
            2 => ("GET", format!("session/info/{session}"), Value::Null),
            3..=5 => {
                let query = rng.pick(&["", "raw", "recurse", "keys", "keys&separator=/"]);
                ("GET", kv(query), Value::Null)
            }
            6 => ("PUT", kv(&format!("flags={flags}")), value),
            7 | 8 => ("PUT", kv(&format!("cas={index}")), value),
            9..=11 => ("PUT", kv(&format!("acquire={session}&flags={flags}")), value),
            12 | 13 => ("PUT", kv(&format!("release={session}")), value),
            14 => (
                "DELETE",
                kv(&rng.pick(&["", "recurse", "cas="]).replace('=', &format!("={index}"))),
                Value::Null,
            ),
            _ => {
                let ops = (0..rng.between(1, 3)).map(|_| {
                    let (key, session, index, flags) = operands(rng);
                    json!({ "KV": {
                        "Verb": rng.pick(&VERBS), "Key": key, "Session": session, "Index": index,
                        "Flags": flags, "Value": rng.pick(&["", "MQ=="]),
                    }})
                });
                ("PUT", "txn".to_owned(), ops.collect())
            }
        }
    }

    /// Sends a random request. Returns the request, and its comparable response and effect.
    fn step(&mut self, mut rng: Rng) -> (String, Value) {
        let (method, path, body) = self.choose(&mut rng);
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let (all, mut waiter) =
            (format!("kv/{}?recurse", self.prefix), Client::connect(("127.0.0.1", self.port)));
        let before = self.client.get(&all);
        waiter.send("GET", &format!("{all}&index={}", before.index()), "");
        let response = self.client.call(method, &path, &body);
        let after = self.client.get(&all);
        let request = format!("{method} {path} {body}");
        if after.text != before.text {
            // Consul may also wake a query without a change.
            let woken = waiter.receive();
            assert!(self.is_consul || woken.text == after.text, "{request}: {woken:?}");
        }
        if path == "session/create" {
            self.sessions.push(response.json()["ID"].as_str().unwrap().to_owned());
        }
        let bodies = [response.text, after.text].map(|text| self.comparable(&text));
        (request, json!([response.status, bodies]))
    }

    fn comparable(&mut self, text: &str) -> Value {
        // Patroni requires that errors have no such prefix.
        let mut text = text.replace("raft apply failed: ", "");
        for (number, session) in self.sessions.iter().enumerate() {
            text = text.replace(session, &format!("session {number}"));
        }
        let mut value = serde_json::from_str(&text).unwrap_or(Value::String(text));
        self.renumber("", &mut value);
        value
    }

    fn renumber(&mut self, name: &str, value: &mut Value) {
        match (name, &mut *value) {
            ("CreateIndex" | "ModifyIndex", Value::Number(index)) => {
                let index = index.as_u64().unwrap();
                if !self.indexes.contains(&index) {
                    self.indexes.push(index);
                }
                *value = json!(self.indexes.iter().position(|known| *known == index));
            }
            ("Node", _) => *value = Value::Null,
            ("What", Value::String(text)) => {
                text.truncate(text.find("current modify index").unwrap_or(text.len()));
            }
            (_, Value::Array(items)) => items.iter_mut().for_each(|item| self.renumber("", item)),
            (_, Value::Object(fields)) => {
                // Consul adds internal fields to the result of a read-only transaction.
                if fields.contains_key("Results") {
                    fields.retain(|name, _| ["Results", "Errors"].contains(&&**name));
                }
                fields.sort_keys();
                fields.iter_mut().for_each(|(name, field)| self.renumber(name, field));
            }
            _ => {}
        }
    }
}

/// Clients compete for one lock, and increment a counter while they hold it.
fn count_under_a_lock(port: u16, seed: u64) -> String {
    let (lock, counter) = (format!("lock-{seed}"), format!("kv/counter-{seed}?raw"));
    std::thread::scope(|scope| {
        for _ in 0..CLIENTS {
            scope.spawn(|| {
                let mut client = Client::connect(("127.0.0.1", port));
                let session = client.create_session("");
                for _ in 0..5 {
                    while !client.acquire(&lock, &session) {
                        let seen = client.get(&format!("kv/{lock}"));
                        if seen.text.contains("Session") {
                            client.get(&format!("kv/{lock}?index={}", seen.index()));
                        }
                    }
                    let count = client.get(&counter).text.parse().unwrap_or(0_u64);
                    assert!(client.put(&counter, &(count + 1).to_string()));
                    assert!(client.put(&format!("kv/{lock}?release={session}"), ""));
                }
            });
        }
    });
    Client::connect(("127.0.0.1", port)).get(&counter).text
}

#[test]
fn random_requests_get_the_same_responses_as_from_consul() {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let ((_servers, ports), first) = (start(), number("FIRST_SEED", 1_u64));
    for seed in first..first + number("SEEDS", 10) {
        let mut seeds = Rng::new(seed);
        std::thread::scope(|scope| {
            for (client, mut rng) in (0..CLIENTS).map(|client| (client, seeds.fork())) {
                scope.spawn(move || {
                    let mut sides = ports
                        .map(|port| Side::new(port, port == ports[0], format!("{seed}/{client}/")));
                    for _ in 0..REQUESTS {
                        let step = rng.next_u64();
                        let [(request, consul), (_, own)] =
                            sides.each_mut().map(|side| side.step(Rng::new(step)));
                        assert!(
                            consul == own,
                            "seed {seed}: {request}\nConsul {consul}\nours   {own}"
                        );
                    }
                });
            }
        });
        assert_eq!(ports.map(|port| count_under_a_lock(port, seed)), ["40", "40"], "seed {seed}");
        println!("seed {seed}: no difference");
    }
}
