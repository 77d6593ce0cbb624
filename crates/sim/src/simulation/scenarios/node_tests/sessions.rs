//! Session lifetime: heartbeats, confirmations, expiry, revocation, and moves between nodes.

use std::time::Duration;

use lockkeeper_core::{Command, EndReason, Event, LossReason, Reply, Request, Secret};

use super::client::{Client, Received};
use super::cluster::Cluster;
use super::time::{Instant, eventually, sleep};

/// The session TTL in these tests.
const TTL_MS: u32 = 6_000;

/// The shortest valid duration of a lease. A simulated clock runs up to 0.5% fast.
fn lease_min(ttl_ms: u32) -> Duration {
    Duration::from_millis(ttl_ms.into()) * 995 / 1_000
}

#[test]
fn single_node_confirms_heartbeats() {
    let cluster = Cluster::single();
    let client = Client::open(cluster.node(1));
    client.heartbeat_until_confirmed();
}

#[test]
fn every_node_of_a_cluster_confirms_heartbeats() {
    let cluster = Cluster::bootstrap(3);
    for id in 1..=3 {
        let client = Client::open(cluster.node(id));
        client.heartbeat_until_confirmed();
    }
}

#[test]
fn session_without_heartbeats_expires_and_its_lock_goes_to_the_next_waiter() {
    let cluster = Cluster::bootstrap(3);
    let begin = |id| {
        let name = format!("lock-{id}");
        let mut waiter = Client::open(cluster.node(1 + id % 3));
        let begun = Instant::now();
        let mut idle = Client::open_with_ttl(cluster.node(id), TTL_MS);
        let (_, token) = idle.acquire_free(&name);
        let queued = waiter.queue(&name);
        (idle, token, waiter, queued, begun)
    };
    // Open all sessions first, so that their leases expire concurrently.
    let all: Vec<_> = (1..=3).map(begin).collect();
    for (idle, token, waiter, queued, begun) in all {
        assert!(waiter.granted(queued) > token);
        assert!(begun.elapsed() > lease_min(TTL_MS), "the session expired too early");
        let reason = LossReason::SessionEnded(EndReason::Expired);
        idle.sink.wait("the lock is lost", |received| match received {
            Received::Event(None, Event::Lost { reason: received, .. }) if *received == reason => {
                Some(())
            }
            _ => None,
        });
        idle.sink.wait("completion", |received| {
            matches!(received, Received::Event(None, Event::SessionEnded { .. })).then_some(())
        });
    }
}

#[test]
fn a_session_with_heartbeats_stays_alive() {
    let cluster = Cluster::bootstrap(3);
    let clients: Vec<_> =
        (1..=3).map(|id| Client::open_with_ttl(cluster.node(id), TTL_MS)).collect();
    // Keep the sessions alive for 1.5 × TTL.
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(u64::from(TTL_MS) * 3 / 2) {
        for client in &clients {
            client.node().heard(client.session);
        }
        sleep(Duration::from_millis(100));
    }
    for client in &clients {
        client.heartbeat_until_confirmed();
    }
}

#[test]
fn node_without_quorum_confirms_no_heartbeats_and_grants_no_locks() {
    let cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let mut inside = Client::open(cluster.node(leader));
    inside.acquire_free("before");
    inside.heartbeat_until_confirmed();

    cluster.network.cut_off(leader);
    // Messages that are already in flight may still arrive.
    eventually("the isolated leader is no longer ready", || {
        !cluster.node(leader).status().is_ready
    });
    let heartbeats: Vec<_> = (0..10).map(|_| inside.heartbeat()).collect();
    let number = inside.next_number();
    let session = inside.session;
    let lone = inside.try_execute(&Command::Request {
        session,
        number: lockkeeper_core::Number(number),
        floor: lockkeeper_core::Number(1),
        request: super::client::acquire("minority"),
    });
    // The request has failed only after any confirmation would have arrived.
    assert!(lone.is_err(), "an isolated leader replied {lone:?}");
    assert!(
        !heartbeats.iter().any(|heartbeat| inside.is_confirmed(*heartbeat)),
        "confirmed without a quorum"
    );

    // The majority continues, and the partitioned client still holds its lock.
    let other = if leader == 1 { 2 } else { 1 };
    let mut outside = Client::open(cluster.node(other));
    outside.queue("before");
    outside.acquire_free("minority");
    cluster.network.heal();
    cluster.leader();
    inside.heartbeat_until_confirmed();
}

#[test]
fn a_new_leader_gives_every_session_a_full_lease() {
    let mut cluster = Cluster::bootstrap(3);
    let leader = cluster.leader();
    let survivor = cluster.followers()[0];
    let mut other = Client::open(cluster.node(survivor));
    let mut client = Client::open_with_ttl(cluster.node(survivor), 8_000);
    let (held, token) = client.acquire_free("kept");
    let queued = other.queue("kept");
    // Let 3 s of the lease pass without a heartbeat, then kill the leader.
    sleep(Duration::from_secs(3));
    let begun = Instant::now();
    cluster.kill(leader);
    let next = other.granted(queued);
    assert!(next > token);
    // The old leader would have expired the session after another 5 s.
    assert!(begun.elapsed() > lease_min(8_000), "{:?}", begun.elapsed());
    let released = client.release(held);
    assert!(matches!(released, Reply::Refused(_)), "{released:?}");
}

#[test]
fn session_moved_to_another_node_receives_events_from_the_new_node() {
    let cluster = Cluster::bootstrap(3);
    let mut holder = Client::open(cluster.node(1));
    let (held, _) = holder.acquire_free("moving");
    let mut waiter = Client::open(cluster.node(2));
    let queued = waiter.queue("moving");
    let first = std::sync::Arc::clone(&waiter.sink);

    waiter.resume(cluster.node(2), |waiter| attach(&cluster, 2, waiter));
    first.wait("completion", |received| (*received == Received::Closed).then_some(()));
    waiter.resume(cluster.node(3), |waiter| attach(&cluster, 3, waiter));
    holder.release(held);
    waiter.granted(queued);
}

fn attach(cluster: &Cluster, node: u64, client: &Client) {
    let (session, secret, sink) = (client.session, client.secret, client.sink());
    let attached = cluster
        .node(node)
        .run(async move |node| node.attach(session, &secret, &sink).await)
        .expect("the node is available")
        .expect("the session is alive");
    assert_eq!(attached.session.id, session);
}

#[test]
fn attaching_with_a_wrong_secret_does_not_disconnect_the_session_owner() {
    let cluster = Cluster::single();
    let client = Client::open(cluster.node(1));
    let (session, sink) = (client.session, client.sink());
    let refused_attach = cluster
        .node(1)
        .run(async move |node| node.attach(session, &Secret([9; 16]), &sink).await)
        .expect("the node is available");
    assert!(refused_attach.is_err());
    assert!(!client.sink.has(|received| *received == Received::Closed));
}

#[test]
fn revoked_session_gets_no_heartbeat_confirmations_and_ends_after_one_ttl() {
    let cluster = Cluster::bootstrap(3);
    let follower = cluster.followers()[0];
    let mut client = Client::open_with_ttl(cluster.node(follower), TTL_MS);
    let (_, token) = client.acquire_free("asked-back");
    client.heartbeat_until_confirmed();
    let begun = Instant::now();
    let revoked = client.execute(|| Command::RevokeSession { session: client.session });
    assert_eq!(revoked, Reply::Done);
    // The client keeps sending heartbeats, which must not extend the lease.
    let mut heartbeats = Vec::new();
    eventually("the end of the session", || {
        heartbeats.push(client.heartbeat());
        // Much more frequent than real heartbeats, but not a busy loop.
        sleep(Duration::from_millis(50));
        client.sink.has(|received| {
            matches!(received, Received::Event(None, Event::SessionEnded { reason, .. })
                if *reason == EndReason::Revoked)
        })
    });
    assert!(begun.elapsed() > lease_min(TTL_MS), "the session expired too early");
    assert!(!heartbeats.iter().any(|heartbeat| client.is_confirmed(*heartbeat)));
    let mut next = Client::open(cluster.node(follower));
    assert!(next.acquire_free("asked-back").1 > token);
}

#[test]
fn heartbeats_are_confirmed_again_after_a_session_releases_its_revoked_lock() {
    let cluster = Cluster::bootstrap(3);
    let mut client = Client::open(cluster.node(1));
    let (held, if_token) = client.acquire_free("asked-back");
    let revoke =
        client.execute(|| Command::RevokeHold { lock: "asked-back", if_token, now: false });
    assert_eq!(revoke, Reply::Done);
    client.sink.wait("the request", |received| {
        matches!(received, Received::Event(None, Event::Revoked { .. })).then_some(())
    });
    assert!(matches!(client.release(held), Reply::Released { .. }));
    client.heartbeat_until_confirmed();
}

#[test]
fn every_node_reports_the_remaining_lease() {
    let cluster = Cluster::bootstrap(3);
    let client = Client::open_with_ttl(cluster.node(1), 50_000);
    let (session, unknown) = (client.session, lockkeeper_core::SessionId(1));
    for id in 1..=3 {
        let left =
            cluster.node(id).run(async move |node| node.leases_left(&[session, unknown]).await);
        assert!(matches!(left[..], [Some(49_000..=50_000), None]), "{left:?}");
    }
}

#[test]
fn forced_revocation_grants_the_lock_to_the_next_waiter_immediately() {
    let cluster = Cluster::bootstrap(3);
    let mut holder = Client::open(cluster.node(1));
    let (held, if_token) = holder.acquire_free("forced");
    let mut waiter = Client::open(cluster.node(2));
    let queued = waiter.queue("forced");
    let forced = waiter.execute(|| Command::RevokeHold { lock: "forced", if_token, now: true });
    assert_eq!(forced, Reply::Done);
    assert!(waiter.granted(queued) > if_token);
    let number = holder.next_number();
    let acquire = lockkeeper_core::Number(held);
    let released = holder.request(number, &Request::Release { acquire });
    assert!(matches!(released, Reply::Refused(_)));
}
