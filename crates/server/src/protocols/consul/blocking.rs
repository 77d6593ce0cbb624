//! Reads, their consistency modes, and blocking queries, which wait for their result to change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use hyper::header::HeaderValue;
#[cfg(feature = "mutations")]
use lockkeeper_core::mutation::{Mutation, mutated};
use lockkeeper_core::{ConsulStore, Event, Reply, Stamp, StateMachine};
use lockkeeper_node::{Sink, Unavailable, WatchId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

use super::call::Call;
use super::error::{Error, Result};
use super::{duration, prefix};
use crate::auth::Need;

const WAIT_DEFAULT: Duration = Duration::from_mins(5);
const WAIT_MAX: Duration = Duration::from_mins(10);

/// The queries of a subject with more watchers resume in groups of this size, so that the requests
/// of other clients do not wait for all of their responses.
pub(super) const FAN_OUT_MAX: usize = 32;

/// What a query reads.
#[derive(Clone, Debug)]
pub(super) enum Subject {
    Key(Arc<str>),
    Prefix(Arc<str>),
    Sessions,
    /// The cluster's members, which are reported with the index of the latest membership change.
    Members,
}

/// The state that a query responds from.
pub(super) struct Read {
    pub(super) store: ConsulStore,
    index: u64,
    is_stale: bool,
}

/// Wakes the blocking queries that a command affects.
#[derive(Default)]
pub(super) struct Wakeups(Mutex<Waiting>);

/// The subjects that have waiting queries. The queries of one subject share a channel.
#[derive(Default)]
struct Waiting {
    keys: Channels,
    /// Prefixes by their length, so that a changed key needs one lookup per length.
    prefixes: BTreeMap<usize, Channels>,
    sessions: watch::Sender<()>,
    /// The index of the sessions when `sessions` was last notified.
    sessions_index: u64,
}

type Channels = BTreeMap<Arc<str>, watch::Sender<()>>;

/// A query's registration for wake-ups.
struct Subscription<'a> {
    wakeups: &'a Wakeups,
    subject: &'a Subject,
    channel: watch::Sender<()>,
    woken: watch::Receiver<()>,
}

impl Wakeups {
    fn subscribe<'a>(&'a self, subject: &'a Subject) -> Subscription<'a> {
        let waiting = &mut *self.0.lock();
        let channel = match subject {
            Subject::Key(key) => waiting.keys.entry(Arc::clone(key)).or_default(),
            Subject::Prefix(prefix) => {
                let channels = waiting.prefixes.entry(prefix.len()).or_default();
                channels.entry(Arc::clone(prefix)).or_default()
            }
            Subject::Sessions | Subject::Members => &mut waiting.sessions,
        };
        Subscription {
            wakeups: self,
            subject,
            channel: channel.clone(),
            woken: channel.subscribe(),
        }
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let waiting = &mut *self.wakeups.0.lock();
        let leave = |channels: &mut Channels, name: &str| {
            if channels.get(name).is_some_and(|channel| channel.receiver_count() == 1) {
                channels.remove(name);
            }
            channels.is_empty()
        };
        match self.subject {
            Subject::Key(key) => _ = leave(&mut waiting.keys, key),
            Subject::Prefix(prefix) => {
                if waiting.prefixes.get_mut(&prefix.len()).is_some_and(|it| leave(it, prefix)) {
                    waiting.prefixes.remove(&prefix.len());
                }
            }
            Subject::Sessions | Subject::Members => {}
        }
    }
}

impl Sink for Wakeups {
    fn consul_changed(&self, state: &StateMachine) {
        let (waiting, store) = (&mut *self.0.lock(), state.consul());
        if std::mem::replace(&mut waiting.sessions_index, store.sessions_index())
            != store.sessions_index()
        {
            waiting.sessions.send_replace(());
        }
        for key in store.changes().iter().map(|change| &*change.key) {
            let prefixes = waiting.prefixes.range(..=key.len());
            let prefixes =
                prefixes.filter_map(|(length, channels)| channels.get(key.get(..*length)?));
            prefixes.chain(waiting.keys.get(key)).for_each(|channel| channel.send_replace(()));
        }
    }

    /// Wakes all queries, because the node has replaced its state with a snapshot.
    fn close(&self, _: &'static str) {
        let waiting = self.0.lock();
        let named = waiting.prefixes.values().chain([&waiting.keys]).flat_map(BTreeMap::values);
        named.chain([&waiting.sessions]).for_each(|channel| channel.send_replace(()));
    }

    fn reply(
        &self,
        _: u64,
        _: std::result::Result<&Reply, &Unavailable>,
        _: &StateMachine,
        _: Stamp,
    ) {
    }

    fn event(&self, _: Option<WatchId>, _: &Event, _: &StateMachine, _: Stamp) {}

    fn confirmed(&self, _: u64) {}

    fn flush(&self) {}
}

impl Call<'_> {
    /// Reads the store. If the request has an `index`, waits until the subject has a higher index
    /// or the request's `wait` has passed. `need` is checked for as long as the query waits.
    pub(super) async fn read(&self, subject: &Subject, need: Need<'_>) -> Result<Read> {
        let (seen, until) = self.blocking_parameters()?;
        // A repeated query has already finished its wait.
        let seen = if self.is_repeated() { 0 } else { seen };
        let (node, is_stale) = (&self.consul.node, self.is_stale()?);
        #[cfg(feature = "mutations")]
        let is_stale = is_stale || mutated(Mutation::ReadKeysLocally);
        let mut subscription = (seen > 0).then(|| self.consul.wakeups.subscribe(subject));
        let (mut readiness, mut rules) = (node.readiness(), node.access_changes());
        // A later wake-up needs no further confirmation, because it only makes the state newer.
        let mut must_confirm = true;
        loop {
            readiness.mark_unchanged();
            if must_confirm && !is_stale {
                self.read_index().await?;
            }
            self.authorize(need)?;
            if subscription.is_some() {
                // Installing a snapshot removes the node's subscribers.
                node.watch_tree(&(Arc::clone(&self.consul.wakeups) as Arc<dyn Sink>));
            }
            let store = self.query(|state| state.consul().clone());
            let index = self.index_of(subject, &store).await?;
            let waits = index <= seen && Instant::now() < until;
            let Some(subscription) = subscription.as_mut().filter(|_| waits) else {
                return Ok(Read { store, index, is_stale });
            };
            // A waiting query must not keep an old version of the store in memory.
            drop(store);
            must_confirm = tokio::select! {
                biased;
                _ = subscription.woken.changed() => false,
                _ = rules.changed() => false,
                // Fail without a leader, so that a lock holder's client stops its work in time.
                _ = readiness.changed() => true,
                () = sleep_until(until) => true,
                () = self.consul.stopped() => return Err(Unavailable::Stopping.into()),
            };
            if subscription.channel.receiver_count() > FAN_OUT_MAX {
                let _turn = self.consul.fan_out.acquire().await;
                yield_now().await;
            }
        }
    }

    async fn index_of(&self, subject: &Subject, store: &ConsulStore) -> Result<u64> {
        Ok(match subject {
            Subject::Key(key) => store.index_of(key),
            Subject::Prefix(prefix) => {
                let (size, filter) = (prefix::scan_size(store.under(prefix)), self.filter(prefix));
                let (store, prefix) = (store.clone(), Arc::clone(prefix));
                self.convert(size, move || prefix::index(&store, &prefix, filter.as_ref())).await?
            }
            Subject::Sessions => store.sessions_index(),
            Subject::Members => self.consul.node.readiness().borrow().members_since.max(1),
        })
    }

    /// Returns the index that the client has seen, and the end of the wait.
    fn blocking_parameters(&self) -> Result<(u64, Instant)> {
        let given = |name| self.parameter(name).filter(|value| !value.is_empty());
        let wait = given("wait").map_or(Some(0), |wait| duration::parse(&wait));
        let wait = match u64::try_from(wait.ok_or_else(|| Error::bad_request("Invalid wait time"))?)
        {
            Ok(ns @ 1..) => Duration::from_nanos(ns).min(WAIT_MAX),
            _ => WAIT_DEFAULT,
        };
        let index = given("index").map_or(Ok(0), |index| index.parse());
        let index = index.map_err(|_| Error::bad_request("Invalid index"))?;
        // As in Consul, up to 1/16 is added, so that queries do not all end together.
        let jitter = wait / 16 * u32::from(self.consul.random.next_u64().to_le_bytes()[0]) / 256;
        Ok((index, Instant::now() + wait + jitter))
    }

    /// Returns whether the client accepts this server's local state.
    fn is_stale(&self) -> Result<bool> {
        let max_stale = self.parameter("max_stale").filter(|age| !age.is_empty());
        let max_stale = max_stale.map(|age| {
            duration::parse(&age)
                .ok_or_else(|| Error::bad_request(format!("Invalid max_stale value {age:?}")))
        });
        let max_stale = max_stale.transpose()?.filter(|ns| *ns > 0);
        if self.has("consistent") && (self.has("stale") || max_stale.is_some()) {
            let what = "Cannot specify ?stale with ?consistent, conflicting semantics.";
            return Err(Error::bad_request(what));
        }
        // A linearizable read satisfies any bound on the age.
        Ok(self.has("stale") && max_stale.is_none())
    }

    /// Adds the headers that describe a read to its response.
    pub(super) fn describe(&self, read: &Read, mut response: Response) -> Response {
        let (mut has_leader, mut last_contact_ms) = (true, 0);
        if read.is_stale {
            let status = self.consul.node.status();
            let leader = status.members.iter().find(|it| Some(it.member.id) == status.leader);
            has_leader = status.is_ready;
            last_contact_ms = match leader {
                Some(leader) => leader.heard_ms_ago.unwrap_or(0),
                // The age is unknown, and must not satisfy a client's bound.
                None => u64::from(u32::MAX),
            };
        }
        let consistency = match read.is_stale {
            true => "stale",
            false if self.has("consistent") => "consistent",
            false => "leader",
        };
        let headers = response.headers_mut();
        headers.insert("x-consul-index", read.index.into());
        headers.insert("x-consul-lastcontact", last_contact_ms.into());
        let has_leader = HeaderValue::from_static(if has_leader { "true" } else { "false" });
        headers.insert("x-consul-knownleader", has_leader);
        headers.insert("x-consul-effective-consistency", HeaderValue::from_static(consistency));
        response
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{Command, ConsulCommand, ConsulOp, ConsulVerb, FeatureLevel};

    use super::*;

    #[test]
    fn write_wakes_only_the_queries_that_cover_its_key() {
        let (wakeups, mut state) = (Wakeups::default(), StateMachine::default());
        let op = ConsulOp { verb: ConsulVerb::Set, key: "é/b", ..ConsulOp::default() };
        for command in [
            Command::RaiseFeatureLevel { to: FeatureLevel::CONSUL },
            Command::Consul(ConsulCommand::Transaction(vec![op])),
        ] {
            state.apply(Stamp(0), &command, &mut Vec::new());
        }
        let keys = ["é/b", "é/b", "é", "é/bc"].map(|key| Subject::Key(key.into()));
        let prefixes = ["", "é/", "é/b", "e", "é/c", "é/b/"].map(|it| Subject::Prefix(it.into()));
        let all: Vec<_> = keys.iter().chain(&prefixes).map(|it| wakeups.subscribe(it)).collect();
        wakeups.consul_changed(&state);
        let woken: Vec<_> =
            all.iter().map(|it| u8::from(it.woken.has_changed().unwrap())).collect();
        assert_eq!(woken, [1, 1, 0, 0, 1, 1, 1, 0, 0, 0]);
        drop(all);
        let waiting = wakeups.0.lock();
        assert!(waiting.keys.is_empty() && waiting.prefixes.is_empty());
    }
}
