//! The Consul workload. Each process runs two clients on separate connections: a check-and-set
//! writer, and a lock holder with a session. Both use blocking queries, and switch servers after a
//! failure or at random.

mod connection;

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::sleep;

use self::connection::Connection;
use super::ClientContext;
use crate::key_history::{CONSUL_PREFIX, KeyObservation, Version};
use crate::{Nanos, Rng};

const KEYS: [&str; 3] = ["k/a", "k/b", "k/c"];

/// Runs until the process is killed.
pub async fn run(mut context: ClientContext) {
    let rngs = [(); 2].map(|()| context.rng.fork());
    let [mut writer, mut holder] = rngs.map(|rng| Client { context: &context, rng });
    tokio::join!(
        async {
            loop {
                writer.swap_keys().await;
            }
        },
        async {
            loop {
                holder.hold_lock().await;
            }
        },
    );
}

struct Client<'a> {
    context: &'a ClientContext,
    rng: Rng,
}

/// A session's UUID, and its ID in the log.
struct Session {
    uuid: String,
    id: i64,
}

impl Client<'_> {
    fn now(&self) -> Nanos {
        self.context.clock.now()
    }

    fn record(&self, requested_at: Nanos, observed: KeyObservation) {
        self.context.recorder.record_consul(requested_at, self.now(), observed);
    }

    async fn pause(&mut self, ms_max: u64) {
        sleep(Duration::from_millis(self.rng.between(1, ms_max))).await;
    }

    async fn connect(&mut self) -> Option<Connection> {
        self.pause(50).await;
        let servers: Vec<&str> = self.context.servers.split(',').collect();
        let (host, _) = self.rng.pick(&servers).split_once(':')?;
        Connection::open(&self.context.network, host).await
    }

    /// Repeatedly reads all keys and updates one of them.
    async fn swap_keys(&mut self) -> Option<()> {
        let (mut server, mut revision) = (self.connect().await?, 0);
        while !self.rng.one_in(30) {
            let seen = if self.rng.one_in(3) { revision } else { 0 };
            let (prefix, requested_at) = (CONSUL_PREFIX, self.now());
            let query = format!("kv/{prefix}?recurse&wait=500ms&index={seen}");
            let read = server.call("GET", &query, &Value::Null).await?;
            let entries = read.json.as_array().into_iter().flatten();
            let found: Vec<_> = entries.filter_map(version).collect();
            let key = *self.rng.pick(&KEYS);
            let expected = found.iter().find(|it| it.key == key).map_or(0, |it| it.revision);
            revision = read.index;
            self.record(requested_at, KeyObservation::Read { prefix, revision, found });
            self.pause(100).await;

            let (value, requested_at) = (self.context.recorder.attempt().to_string(), self.now());
            let encoded = STANDARD.encode(&value);
            let cas = json!({ "Verb": "cas", "Key": key, "Index": expected, "Value": encoded });
            if let Some(revision) = transact(&mut server, cas).await? {
                let succeeded = true;
                let swapped = KeyObservation::Swapped { key, expected, value, succeeded, revision };
                self.record(requested_at, swapped);
            }
            self.pause(200).await;
        }
        Some(())
    }

    /// Competes for the lock with one session, and then destroys the session or lets it expire.
    async fn hold_lock(&mut self) -> Option<()> {
        let mut server = self.connect().await?;
        let (delay_ms, requested_at) = (*self.rng.pick(&[0, 300, 1_000]), self.now());
        let fields = json!({
            "TTL": self.rng.pick(&["500ms", "1s"]),
            "LockDelay": format!("{delay_ms}ms"),
            "Behavior": self.rng.pick(&["release", "delete"]),
        });
        let created = server.call("PUT", "session/create", &fields).await?;
        let uuid = created.json["ID"].as_str()?.to_owned();
        let id = u64::from_str_radix(&uuid.replace('-', "")[..16], 16).ok()?.cast_signed();
        let session = Session { uuid, id };
        self.record(requested_at, KeyObservation::Renewed(id));
        while !self.rng.one_in(12) {
            let op = |verb| json!({ "Verb": verb, "Key": "lock", "Session": session.uuid });
            let requested_at = self.now();
            if let Some(token) = transact(&mut server, op("lock")).await? {
                let delay = delay_ms * 1_000_000;
                self.record(requested_at, KeyObservation::Acquired { session: id, token, delay });
                self.renew(&mut server, &session).await?;
                if self.rng.one_in(4) {
                    break;
                }
                self.record(self.now(), KeyObservation::Releasing(id));
                transact(&mut server, op("unlock")).await?;
            } else {
                let seen = server.call("GET", "kv/lock", &Value::Null).await?.index;
                server
                    .call("GET", &format!("kv/lock?wait=200ms&index={seen}"), &Value::Null)
                    .await?;
            }
            self.renew(&mut server, &session).await?;
        }
        if self.rng.one_in(2) {
            self.record(self.now(), KeyObservation::Revoking(id));
            server.call("PUT", &format!("session/destroy/{}", session.uuid), &Value::Null).await?;
        }
        Some(())
    }

    async fn renew(&mut self, server: &mut Connection, session: &Session) -> Option<()> {
        self.pause(200).await;
        let (path, requested_at) = (format!("session/renew/{}", session.uuid), self.now());
        self.record(requested_at, KeyObservation::Renewing(session.id));
        let renewed = server.call("PUT", &path, &Value::Null).await?;
        renewed.json.get(0).map(|_| self.record(requested_at, KeyObservation::Renewed(session.id)))
    }
}

/// Executes one operation. Returns the key's new index, or `Some(None)` if it was rolled back.
async fn transact(server: &mut Connection, op: Value) -> Option<Option<i64>> {
    let response = server.call("PUT", "txn", &json!([{ "KV": op }])).await?;
    Some(response.json["Results"][0]["KV"]["ModifyIndex"].as_i64())
}

fn version(entry: &Value) -> Option<Version> {
    let (modified, created) = (entry["ModifyIndex"].as_i64()?, entry["CreateIndex"].as_i64()?);
    let value = STANDARD.decode(entry["Value"].as_str()?).ok()?;
    Some(Version::new(modified, created, entry["Key"].as_str()?.as_bytes(), &value))
}
