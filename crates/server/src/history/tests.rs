//! Records the commands of a state machine, across restarts and damage.

use std::fs;

use lockkeeper_api::HistoryEntry;
use lockkeeper_core::{
    Command, EndReason, Mode, Number, OwnerRef, Request, Revocation, Secret, SessionId, Stamp,
    StateMachine, Token,
};
use lockkeeper_node::StateChange;
use tempfile::TempDir;

use super::*;
use crate::lock_view::event::LockEvent;

const BYTES_MAX: u64 = 1 << 20;

/// A state machine with its log, its latest snapshot and its history.
struct Server {
    directory: TempDir,
    state: StateMachine,
    log: Vec<(u64, Command<'static>)>,
    snapshot: (usize, StateMachine),
    recorder: Recorder,
}

fn start(directory: &TempDir, index: usize, state: &StateMachine) -> Recorder {
    let mut recorder = Recorder::new(Arc::new(History::new(directory.path().into(), BYTES_MAX)));
    recorder.reset(index as u64, state);
    recorder
}

impl Server {
    fn new() -> Self {
        let (directory, state) = (tempfile::tempdir().unwrap(), StateMachine::default());
        let (recorder, snapshot) = (start(&directory, 0, &state), (0, state.clone()));
        let mut server = Self { directory, state, log: Vec::new(), snapshot, recorder };
        for (session, host) in [(1, "one"), (2, "two")] {
            let (session, owner) = (SessionId(session), OwnerRef { host, ..OwnerRef::default() });
            let secret = Secret([1; 16]);
            server.run(1, Command::OpenSession { session, secret, ttl_ms: 5_000, owner });
        }
        server
    }

    fn apply(&mut self, index: usize) {
        let ((at, command), mut events) = (&self.log[index - 1], Vec::new());
        self.state.apply(Stamp(*at), command, &mut events);
        let (state, index) = (&self.state, index as u64);
        let (changed_keys, changed_consul, is_leader) = (false, false, false);
        let events = &events[..];
        let change =
            StateChange { index, command, events, state, changed_keys, changed_consul, is_leader };
        self.recorder.begin(&change);
        for event in events.iter().filter_map(|event| LockEvent::native(event, state)) {
            self.recorder.record(&event, state);
        }
        self.recorder.end(state);
    }

    fn run(&mut self, at: u64, command: Command<'static>) -> Number {
        self.log.push((at, command));
        self.apply(self.log.len());
        Number(self.log.len() as u64)
    }

    fn request(&mut self, at: u64, session: u64, request: Request<'static>) -> Number {
        let (session, number) = (SessionId(session), Number(self.log.len() as u64 + 1));
        self.run(at, Command::Request { session, number, floor: number, request })
    }

    fn acquire(&mut self, at: u64, session: u64, lock: &'static str) -> Number {
        let mode = Mode::Exclusive;
        self.request(at, session, Request::Acquire { lock, mode, wait: true, purpose: "why" })
    }

    fn hold(&mut self, lock: &'static str, from: u64, to: u64) {
        let acquire = self.acquire(from, 1, lock);
        self.request(to, 1, Request::Release { acquire });
    }

    fn take_snapshot(&mut self, with_checkpoint: bool) {
        self.snapshot = (self.log.len(), self.state.clone());
        if with_checkpoint {
            self.recorder.history().checkpoint(self.log.len() as u64, self.state.stamp().0);
        }
    }

    /// Stops, calls `damage` with the first file of long holds, and replays the log.
    fn restart(&mut self, damage: impl FnOnce(&mut Vec<u8>)) {
        self.recorder.history().close().unwrap().join().unwrap();
        let path = self.directory.path().join("long-0000000000.jsonl");
        let mut bytes = fs::read(&path).unwrap();
        damage(&mut bytes);
        fs::write(&path, bytes).unwrap();
        self.state = self.snapshot.1.clone();
        self.recorder = start(&self.directory, self.snapshot.0, &self.state);
        (self.snapshot.0 + 1..=self.log.len()).for_each(|index| self.apply(index));
    }

    fn search(&self, query: &Query) -> (Vec<HistoryEntry>, Vec<String>) {
        let found = self.recorder.history().search(query, |_| true).unwrap();
        let gaps = found.gaps.iter().map(|gap| {
            let short = if gap.is_short_only { " short" } else { "" };
            format!("{} {}..{}{short}", gap.cause, gap.from.map_or(0, |it| it.0), gap.to.0)
        });
        (found.records.into_iter().map(Into::into).collect(), gaps.collect())
    }

    /// Returns the end times of all records of a lock, and the gaps.
    fn ends(&self, lock: &str) -> (Vec<u64>, Vec<String>) {
        let (entries, gaps) =
            self.search(&Query { names: vec![lock.into()], ..Query::latest(9_999) });
        (entries.iter().map(|entry| entry.until.unwrap().0).collect(), gaps)
    }
}

#[test]
fn record_has_the_client_the_purpose_the_wait_the_duration_and_the_end() {
    let mut server = Server::new();
    let acquire = server.acquire(1_000, 1, "a");
    server.acquire(2_000, 2, "a");
    server.acquire(2_000, 2, "b");
    server.request(5_000, 1, Request::Release { acquire });
    let acquire = server.acquire(6_000, 1, "a");
    server.request(6_100, 1, Request::Cancel { acquire });
    let if_token: Token = server.state.lock("a", 1).unwrap().holds[0].token;
    let revocation = Revocation::Hold { lock: "a", if_token, now: false };
    server.run(7_000, Command::Revoke { revocation, reason: "stuck" });
    server.run(9_000, Command::EndSession { session: SessionId(2), reason: EndReason::Revoked });
    let describe = |it: &HistoryEntry| {
        format!("{} {} {:?} {:?} {}", it.lock, it.client(), it.waited_ms, it.held_ms, it.outcome())
    };
    let lost = "lost: not released in time, revoked by an operator";
    let expected = [
        format!(r#"b two ("why") Some(0) Some(7000) {lost}"#),
        format!(r#"a two ("why") Some(3000) Some(4000) {lost}: "stuck""#),
        r#"a one ("why") Some(100) None stopped waiting"#.to_owned(),
        r#"a one ("why") Some(0) Some(4000) released"#.to_owned(),
    ];
    let all = |query| server.search(&query).0.iter().map(describe).collect::<Vec<_>>();
    assert_eq!(all(Query::latest(9)), expected);
    assert_eq!(all(Query { only_incidents: true, ..Query::latest(9) }), expected[..2]);
    let at = |at| Query { names: vec!["a".into()], since: at, until: at, ..Query::latest(9) };
    assert_eq!(all(at(4_000)), expected[3..]);
    assert_eq!(all(at(6_050)), expected[1..3]);
    assert_eq!(all(at(500)), [""; 0]);
}

#[test]
fn revocation_survives_a_restart_from_a_snapshot() {
    let mut server = Server::new();
    let acquire = server.acquire(1_000, 1, "a");
    let if_token = server.state.lock("a", 1).unwrap().holds[0].token;
    let revocation = Revocation::Hold { lock: "a", if_token, now: false };
    server.run(2_000, Command::Revoke { revocation, reason: "stuck" });
    server.take_snapshot(true);
    server.restart(|_| {});
    server.request(3_000, 1, Request::Release { acquire });
    let (incidents, _) = server.search(&Query { only_incidents: true, ..Query::latest(9) });
    assert_eq!(incidents[0].outcome(), r#"released, revoked by an operator: "stuck""#);
}

#[test]
fn loss_of_synced_records_is_reported_once() {
    let mut server = Server::new();
    server.hold("a", 1_000, 3_000);
    server.take_snapshot(true);
    server.restart(Vec::clear);
    server.restart(|_| {});
    assert_eq!(server.ends("a"), (vec![], vec!["corrupted 0..3000".into()]));
}

#[test]
fn replay_restores_a_torn_tail_without_duplicates() {
    let mut server = Server::new();
    server.hold("a", 1_000, 3_000);
    server.take_snapshot(true);
    server.hold("a", 4_000, 6_000);
    server.hold("a", 6_000, 6_010);
    server.hold("a", 7_000, 9_000);
    let expected = (vec![9_000, 6_010, 6_000, 3_000], Vec::new());
    for lost_bytes in [0, 1, 20, 400] {
        server.restart(|bytes| bytes.truncate(bytes.len() - lost_bytes));
        assert_eq!(server.ends("a"), expected, "{lost_bytes}");
        let text = fs::read_to_string(server.directory.path().join("long-0000000000.jsonl"));
        assert_eq!(text.unwrap().lines().count(), 3);
    }
}

#[test]
fn missing_and_damaged_records_are_reported_as_gaps() {
    let mut server = Server::new();
    [1_000, 4_000, 7_000].into_iter().for_each(|at| server.hold("a", at, at + 2_000));
    server.take_snapshot(false);
    let lines = |bytes: &[u8]| bytes.len() / 3;
    server.restart(|bytes| bytes.truncate(2 * lines(bytes) + 10));
    assert_eq!(server.ends("a"), (vec![6_000, 3_000], vec!["not_recorded 6000..9000".into()]));
    server.restart(|bytes| bytes[5..15].fill(0xff));
    let gaps = ["corrupted 0..6000", "not_recorded 6000..9000"].map(String::from).into();
    assert_eq!(server.ends("a"), (vec![6_000], gaps));

    // The server installs a snapshot.
    server.hold("a", 20_000, 22_000);
    server.state.apply(Stamp(30_000), &Command::GrantPending, &mut Vec::new());
    server.recorder.reset(99, &server.state);
    let since = |since| server.search(&Query { since, ..Query::latest(9) }).1;
    assert_eq!((since(25_000), since(31_000)), (vec!["not_recorded 22000..30000".into()], vec![]));
}

#[test]
fn busy_lock_neither_exceeds_the_size_limit_nor_displaces_a_long_hold() {
    let mut server = Server::new();
    server.hold("nightly", 1_000, 9_000);
    for step in 0..12_000 {
        let at = 10_000 + step / 2;
        server.hold("busy", at, at);
    }
    let (ends, gaps) = server.ends("busy");
    assert_eq!(ends[0], 15_499, "each second has 1,000 records");
    assert!(gaps[0].starts_with("retention 0..") && gaps[1].starts_with("rate_limit"), "{gaps:?}");
    assert!(gaps.iter().all(|gap| gap.ends_with("short")) && gaps.len() == 2, "{gaps:?}");
    assert_eq!(server.ends("nightly").0, [9_000]);

    (0..5_000).for_each(|step| server.hold("slow", 20_000 + step * 1_000, 21_000 + step * 1_000));
    let (ends, gaps) = server.ends("slow");
    assert!(gaps.contains(&format!("retention 0..{}", ends[ends.len() - 1])), "{gaps:?}");
    let files = fs::read_dir(server.directory.path()).unwrap();
    let bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
    assert!((BYTES_MAX * 9 / 10..BYTES_MAX + 1_000).contains(&bytes), "{bytes}");

    // Pages neither overlap nor skip.
    let (mut query, mut paged) =
        (Query { names: vec!["slow".into()], ..Query::latest(700) }, Vec::new());
    while let page @ [.., last] = &server.search(&query).0[..] {
        query.after = last.id.as_ref().unwrap().parse().ok();
        paged.extend(page.iter().map(|entry| entry.until.unwrap().0));
    }
    assert_eq!(paged, ends);
}

#[test]
fn failed_writes_are_counted_and_reported_after_the_disk_recovers() {
    let mut server = Server::new();
    // A directory in the place of the second file makes its creation fail.
    let obstacle = server.directory.path().join("long-0000000001.jsonl");
    fs::create_dir(&obstacle).unwrap();
    (0..100).for_each(|step| server.hold("a", 1_000 + step * 1_000, 2_000 + step * 1_000));
    let (ends, gaps) = server.ends("a");
    assert!(ends.len() < 100 && server.recorder.history().dropped() > 0);
    assert!(gaps[0].starts_with("write_error") && gaps[0].ends_with("..101000"), "{gaps:?}");
    fs::remove_dir(obstacle).unwrap();
    server.hold("a", 200_000, 202_000);
    server.take_snapshot(true);
    server.restart(|_| {});
    let (ends, later_gaps) = server.ends("a");
    assert_eq!((ends[0], later_gaps), (202_000, gaps));
}

#[test]
fn records_keep_their_order_after_time_is_set_back() {
    let mut server = Server::new();
    server.run(1, Command::RaiseFeatureLevel { to: lockkeeper_core::FeatureLevel::SUCCESSION });
    let mut expected = Vec::new();
    for start in [9_000_000, 1_000_000] {
        server.run(start, Command::RewindTime);
        // Each era fills several files.
        for at in (0..200).map(|n| start + n * 2_000) {
            server.hold("a", at, at + 1_500);
            expected.insert(0, at + 1_500);
        }
        server.restart(|_| {});
    }
    assert_eq!(server.ends("a"), (expected.clone(), vec![]));
    let mut query = Query::latest(30);
    for page in expected.chunks(30) {
        let records = server.recorder.history().search(&query, |_| true).unwrap().records;
        assert_eq!(records.iter().map(|it| it.position.at).collect::<Vec<_>>(), page);
        query.after = records.last().map(|it| it.position.to_string().parse().unwrap());
    }
}
