//! A scenario in which copies of a combined open arrive after its session has ended.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockkeeper_core::{
    Command, Mode, Number, Opening, OwnerRef, Reply, Request, Secret, Seen, SessionId,
};
use lockkeeper_node::{ClientConnection, Unavailable};

use super::cluster::Cluster;
use super::deposed_leader::stable_leader;
use crate::simulation::network::MachineId;

const SESSION: SessionId = SessionId(1);
const SECRET: Secret = Secret([1; 16]);
const ACQUIRE: Number = Number(1);
const TTL_MS: u32 = 1_000;

type Outcome = Arc<OnceLock<Result<Reply, Unavailable>>>;

/// A follower's copy is held in the network. Meanwhile, the client abandons the opening, or another
/// copy opens a session that is closed or expires. No later copy may open it again.
pub(super) fn opens_no_session_again(cluster: &mut Cluster) -> Result<(), String> {
    let leader = stable_leader(cluster)?;
    let follower = cluster.peers_of(leader)[0];
    let seen = cluster.wait_for("the cluster supports a combined open", |cluster| {
        cluster.node(follower).query(|state, _| state.seen())
    })?;
    cluster.net.set_link(follower, leader, true, Duration::ZERO);
    let delayed = send(cluster, follower, opening(seen));

    match cluster.rng.below(3) {
        0 => {
            let abandon =
                Command::AbandonOpening { session: SESSION, secret: SECRET, acquire: ACQUIRE };
            commit(cluster, leader, &abandon)?;
        }
        1 => {
            commit(cluster, leader, &opening(seen))?;
            let close = Command::ReleaseAndClose { session: SESSION, acquire: ACQUIRE, end: None };
            commit(cluster, leader, &close)?;
        }
        _ => _ = commit(cluster, leader, &opening(seen))?,
    }
    let has_ended = |cluster: &Cluster| (!cluster.has_session(leader, SESSION)).then_some(());
    cluster.wait_for("the session has ended", has_ended)?;

    cluster.net.set_link(follower, leader, false, Duration::ZERO);
    let mut replies =
        Vec::from_iter(cluster.wait_for("the copy arrives", |_| delayed.get().cloned())?);
    for server in 0..cluster.servers.len() {
        replies.push(commit(cluster, server, &opening(seen))?);
    }
    match replies.iter().all(|reply| matches!(reply, Reply::Refused(_))) {
        true => Ok(()),
        false => Err("a delayed copy opened a session again".to_owned()),
    }
}

fn opening(seen: Seen) -> Command<'static> {
    let opening = Opening {
        session: SESSION,
        secret: SECRET,
        ttl_ms: TTL_MS,
        waiter_ttl_ms: TTL_MS,
        owner: OwnerRef::default(),
        seen,
    };
    let request = Request::Acquire { lock: "a", mode: Mode::Exclusive, wait: true, purpose: "" };
    Command::OpenAndRequest { opening, number: ACQUIRE, request }
}

fn send(cluster: &Cluster, server: MachineId, command: Command<'static>) -> Outcome {
    let outcome = Outcome::default();
    let own = Arc::clone(&outcome);
    cluster.spawn(server, |node| async move {
        let reply = ClientConnection::new(node).execute(&command).await;
        own.get_or_init(|| reply);
    });
    outcome
}

/// Repeats a command until it has a reply.
fn commit(
    cluster: &mut Cluster,
    server: MachineId,
    command: &Command<'static>,
) -> Result<Reply, String> {
    for _ in 0..50 {
        let outcome = send(cluster, server, command.clone());
        if let Ok(reply) = cluster.wait_for("a command has ended", |_| outcome.get().cloned())? {
            return Ok(reply);
        }
        cluster.run_for(200, 200);
    }
    Err(format!("machine {server} did not commit a command"))
}
