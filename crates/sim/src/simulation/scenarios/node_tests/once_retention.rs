//! Tests that the leader expires run-once records.

use std::time::Duration;

use lockkeeper_core::{Again, Begin, Command, End, Number, Output, Request, Schedule, Stamp};

use super::client::{Client, acquire};
use super::cluster::Cluster;
use super::time::{Instant, eventually};

/// Completes `count` jobs with new keys, and waits until the last one has a record.
fn run_jobs(client: &mut Client, count: u64, keep: Duration) {
    let schedule = Schedule { asked: Stamp(0), now: Stamp(0), every_ms: 0 };
    let keep_ms = keep.as_millis() as u64;
    let begin = Begin { input: b"", schedule, keep_ms, again: Again::Ask };
    let end = End::Done(Output { result: b"", errors: b"" });
    for job in 1..=count {
        let (key, hold) = (format!("{}/{job}", client.session), Number(client.next_number()));
        let propose = |number, request| {
            let (session, floor) = (client.session, hold);
            let command = Command::Request { session, number, floor, request };
            client.node().propose(&command, u64::MAX - number.0, &client.sink());
        };
        propose(hold, acquire(&key));
        propose(Number(hold.0 + 1), Request::BeginOnce { acquire: hold, begin });
        propose(Number(hold.0 + 2), Request::EndOnce { acquire: hold, end });
        (0..2).for_each(|_| _ = client.next_number());
        if job % 500 == 0 || job == count {
            client.reply(u64::MAX - (hold.0 + 2)).unwrap();
        }
    }
}

/// One log entry changes 2,000 records.
#[test]
fn large_table_expires_within_the_first_minute_of_a_term() {
    let mut cluster = Cluster::single();
    let keep = Duration::from_secs(1);
    // A session can hold 10,000 locks.
    for _ in 0..5 {
        run_jobs(&mut Client::open(cluster.node(1)), 9_000, keep);
    }
    cluster.stop(1);
    cluster.start(1);
    let started = Instant::now();
    cluster.leader();
    assert!(cluster.node(1).query(|state, _| state.has_once_records()));
    eventually("all records expire", || {
        !cluster.node(1).query(|state, _| state.has_once_records())
    });
    assert!(started.elapsed() < Duration::from_secs(60), "{:?}", started.elapsed());
}

#[test]
fn record_expires_but_not_early_while_the_leader_keeps_changing() {
    let mut cluster = Cluster::bootstrap(3);
    let (keep, started) = (Duration::from_secs(3), Instant::now());
    run_jobs(&mut Client::open(cluster.node(cluster.leader())), 1, keep);
    let mut term_started = Instant::now();
    eventually("the record expires", || {
        if term_started.elapsed() > Duration::from_secs(4) {
            let leader = cluster.leader();
            cluster.kill(leader);
            cluster.start(leader);
            cluster.leader();
            term_started = Instant::now();
        }
        // A restarted node has no records until it has applied its log.
        (1..=3).all(|id| !cluster.node(id).query(|state, _| state.has_once_records()))
    });
    assert!(started.elapsed() >= keep, "the record expired after {:?}", started.elapsed());
}
