//! Property tests that compare the state machine with a simple reference model.
//!
//! The model keeps one list of holds and one list of waiters for all locks, and uses only linear
//! scans. After every random command, both must agree on the reply, the events and all queries.

use lockkeeper_core::{
    AclRef, Again, Begin, Command, End, EndReason, Event, FeatureLevel, IdRef, Mode, NodeAcl,
    NodeKind, Number, Output, OwnerRef, Request, Resolution, Revision, Schedule, Secret, SessionId,
    Silence, Stamp, StateMachine, Token, TreeError, TreeOp,
};
use proptest::prelude::*;

use crate::reference::Model;

proptest! {
    #![proptest_config(ProptestConfig { cases: 250, ..ProptestConfig::default() })]

    #[test]
    fn state_machine_agrees_with_reference_model(
        steps in prop::collection::vec(step(), 1..120),
        has_grace_period in prop::bool::weighted(0.3),
        // Cover both a log from an earlier release and a log with a clock-based revision.
        now_ms in prop::sample::select(&[0, 1_800_000_000_000_u64][..]),
    ) {
        let mut harness = Harness::new(has_grace_period, now_ms);
        for step in &steps {
            harness.take(step);
        }
        harness.compare_bytes();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn run_once_jobs_agree_with_reference_model(
        steps in prop::collection::vec(once_step(), 1..100),
        // The restore time is in the past, present or future relative to the test's clock.
        restored_ms in prop::sample::select(&[0, 2_000, 1_800_000_000_000_u64][..]),
    ) {
        let mut harness = Harness::new(false, restored_ms);
        for step in &steps {
            harness.take(step);
        }
        harness.compare_bytes();
    }
}

/// The test harness. It contains the state machine under test, the reference model, a second
/// replica, and clones of the state taken during the test.
struct Harness {
    machine: StateMachine,
    replica: StateMachine,
    model: Model,
    /// Clones of the state, each with the snapshot that it produced when it was taken.
    frozen: Vec<(StateMachine, Vec<u8>)>,
    now_ms: u64,
    /// The latest request number of each session.
    numbers: [u64; SESSIONS.len()],
    /// The latest connection ID of each session.
    connections: [u64; SESSIONS.len()],
}

impl Harness {
    fn new(has_grace_period: bool, now_ms: u64) -> Self {
        let cluster = lockkeeper_core::ClusterId(7);
        let start = StateMachine::default().restored(
            cluster,
            has_grace_period.then(Silence::default),
            Stamp(now_ms),
        );
        let mut harness = Self {
            replica: start.clone(),
            model: Model::new(start.revision().0, has_grace_period, Stamp(now_ms)),
            machine: start,
            frozen: Vec::new(),
            now_ms: 1_000,
            numbers: [0; SESSIONS.len()],
            connections: [0; SESSIONS.len()],
        };
        for session in 0..SESSIONS.len() {
            harness.apply(&open(session, 1));
        }
        harness
    }

    fn raise(&mut self, by: u64) {
        let to = Revision((self.machine.revision().0 + 50).saturating_sub(by));
        self.apply(&Command::RaiseRevision { to });
    }

    fn record_grace_progress(&mut self, ms: u64) {
        self.apply(&Command::NoteSilence { passed_ms: ms, left_ms: 100 - ms });
    }

    /// Resolves a key's latest run. Without a resolution, deletes its record in any state.
    fn resolve(&mut self, name: &str, is_stale: bool, resolution: Option<Resolution<'_>>) {
        let newest = self.machine.once(name).and_then(|view| view.attempts.last().copied());
        let if_token = if is_stale { Token(4) } else { newest.unwrap_or(Token(0)) };
        self.apply(&match resolution {
            Some(resolution) => Command::ResolveOnce { name, if_token, resolution },
            None => Command::ForgetOnce { name, if_token },
        });
    }

    fn take(&mut self, step: &Step) {
        self.now_ms += 7;
        match step {
            Step::Request { session, back, lag, request } => {
                self.request(*session, *back, *lag, *request)
            }
            Step::Open { session, secret } => self.apply(&open(*session, *secret)),
            Step::End { session } => {
                let session_id = SESSIONS[*session];
                let reason = EndReason::Expired;
                self.apply(&Command::EndSession { session: session_id, reason });
                self.numbers[*session] = 0;
                self.connections[*session] = 0;
                self.apply(&open(*session, 1));
            }
            Step::RevokeSession { session } => {
                self.apply(&Command::RevokeSession { session: SESSIONS[*session] });
            }
            Step::RevokeHold { lock, nth, now } => {
                let if_token = self.token(*lock, *nth);
                self.apply(&Command::RevokeHold { lock: LOCKS[*lock], if_token, now: *now });
            }
            Step::Tree { session, late, as_jo, enforce_quota, ops } => {
                let connection = self.connections[*session].saturating_sub(u64::from(*late));
                self.apply(&Command::Tree {
                    session: SESSIONS[*session],
                    connection,
                    ids: if *as_jo { vec![JO] } else { Vec::new() },
                    enforce_quota: *enforce_quota,
                    ops: ops.clone(),
                });
            }
            Step::Resume { session, secret } => self.resume(*session, *secret),
            Step::Collect { path } => self.apply(&Command::CollectNode { path }),
            Step::Raise(by) => self.raise(*by),
            Step::NoteSilence(ms) => self.record_grace_progress(*ms),
            Step::RenewSilence => self.apply(&Command::RenewSilence { left_ms: None }),
            Step::EndSilence => self.apply(&Command::EndSilence),
            Step::Work { session, lock, work } => self.work(*session, *lock, work),
            Step::Later(ms) => self.now_ms += ms,
            Step::PassTime(passed_ms) => {
                self.apply(&Command::PassTime { passed_ms: *passed_ms });
            }
            Step::Resolve { lock, is_stale, resolution } => {
                self.resolve(LOCKS[*lock], *is_stale, *resolution);
            }
            Step::RaiseLevel(to) => self.apply(&Command::RaiseFeatureLevel { to: *to }),
            Step::Trust => self.apply(&Command::TrustOnce),
            Step::Freeze => self.frozen.push((self.machine.clone(), snapshot_bytes(&self.machine))),
            Step::Reload => {
                let bytes = snapshot_bytes(&self.machine);
                assert_eq!(bytes, snapshot_bytes(&self.replica), "the replicas differ");
                self.machine = StateMachine::read_snapshot(&mut &bytes[..]).unwrap();
                assert_eq!(bytes, snapshot_bytes(&self.machine), "reading changed the state");
            }
        }
    }

    /// Sends a request. It gets a new request number if `back` is `None`, and otherwise reuses the
    /// number that is `back` below the latest.
    fn request(&mut self, session: usize, back: Option<u64>, lag: u64, request: RequestStep) {
        let newest = &mut self.numbers[session];
        let number = match back {
            None => {
                *newest += 1;
                *newest
            }
            Some(back) => newest.saturating_sub(back),
        };
        let (newest, floor) = (*newest, number.saturating_sub(lag));
        let target = |back: u64| Number(newest.saturating_sub(back));
        let request = match request {
            RequestStep::Acquire { lock, mode, wait } => {
                Request::Acquire { lock: LOCKS[lock], mode, wait, purpose: "test" }
            }
            RequestStep::Reenter { lock, nth } => {
                Request::Reenter { lock: LOCKS[lock], token: self.token(lock, nth) }
            }
            RequestStep::Release(back) => Request::Release { acquire: target(back) },
            RequestStep::Cancel(back) => Request::Cancel { acquire: target(back) },
        };
        let session = SESSIONS[session];
        let floor = Number(floor);
        self.apply(&Command::Request { session, number: Number(number), floor, request });
    }

    fn resume(&mut self, session: usize, secret: u8) {
        let connection = self.connections[session] + 1;
        let (id, ttl_ms, secret) = (SESSIONS[session], 2_000, Secret([secret; 16]));
        if self.machine.authenticate(id, &secret) == Some(true) {
            self.connections[session] = connection;
        }
        let from = connection - 1;
        if connection.is_multiple_of(2) {
            self.apply(&Command::MoveSession { session: id, secret, from, to: connection });
        } else {
            self.apply(&Command::ResumeSession { session: id, secret, ttl_ms, connection });
        }
        // A delayed move from the previous connection must not take the session back.
        let before = self.machine.connection(id);
        self.apply(&Command::MoveSession { session: id, secret, from, to: u64::MAX });
        assert_eq!(self.machine.connection(id), before);
    }

    fn apply(&mut self, command: &Command<'_>) {
        let at = Stamp(self.now_ms);
        let (mut events, mut replicas_events) = (Vec::new(), Vec::new());
        let reply = self.machine.apply(at, command, &mut events);
        let (model_reply, model_events) = self.model.apply(at, command);
        assert_eq!(reply, model_reply, "reply to {command:?}");
        assert_eq!(without_untracked_fields(&events), model_events, "events of {command:?}");
        self.machine.check().unwrap_or_else(|violation| panic!("after {command:?}: {violation}"));
        self.compare_views();

        assert_eq!(self.replica.apply(at, command, &mut replicas_events), reply);
        assert_eq!(replicas_events, events);
    }

    fn compare_views(&self) {
        let now = self.machine.stamp();
        self.model.tree.compare(self.machine.tree(), &SESSIONS, now);
        assert_eq!(self.machine.revision().0, self.model.revision);
        assert_eq!(self.machine.counts(), self.model.counts());
        for name in LOCKS {
            assert_eq!(self.machine.lock(name, usize::MAX), self.model.lock(name));
            assert_eq!(self.machine.once(name), self.model.once(name));
        }
        let in_use = LOCKS.iter().filter_map(|name| self.model.lock(name)).map(|lock| lock.name);
        let listed = self.machine.locks("", None, usize::MAX);
        assert!(listed.iter().map(|lock| &lock.name).eq(in_use.collect::<Vec<_>>().iter()));
        for id in SESSIONS {
            assert_eq!(self.machine.session(id), self.model.session(id));
            assert_eq!(self.machine.lease(id), self.model.lease(id));
        }
    }

    /// Picks a fencing token for a command. It prefers the token of a current hold, so that
    /// generated commands often refer to a hold that exists.
    fn token(&self, lock: usize, nth: usize) -> Token {
        let view = self.machine.lock(LOCKS[lock], usize::MAX);
        let tokens = view.iter().flat_map(|view| view.holds.iter().map(|hold| hold.token));
        tokens.chain([Token(3)]).nth(nth).unwrap_or(Token(4))
    }

    /// Starts or ends a run-once attempt as the lock's holder. If the lock is free, `session`
    /// acquires it first.
    fn work(&mut self, session: usize, lock: usize, work: &Work) {
        if let Work::AcquireAndBegin { plan, wait } = *work {
            let (lock, begin) = (LOCKS[lock], plan.begin(self.now_ms));
            self.send_next(
                session,
                Request::AcquireAndBegin { lock, wait, purpose: "test", begin },
            );
            return;
        }
        let hold = self.machine.lock(LOCKS[lock], 1).and_then(|view| view.holds.first().cloned());
        let (session, acquire) = match hold {
            Some(hold) => {
                let holder = SESSIONS.iter().position(|id| *id == hold.session);
                (holder.expect("the holder is a test session"), hold.number)
            }
            None => {
                let (mode, wait) = (Mode::Exclusive, true);
                let acquire = Request::Acquire { lock: LOCKS[lock], mode, wait, purpose: "test" };
                (session, self.send_next(session, acquire))
            }
        };
        let request = match *work {
            Work::Begin(plan) => Request::BeginOnce { acquire, begin: plan.begin(self.now_ms) },
            Work::End(end) => Request::EndOnce { acquire, end },
            Work::EndAndRelease(end) => Request::EndAndRelease { acquire, end },
            Work::UndoAndCancel => Request::UndoAndCancel { acquire },
            Work::AcquireAndBegin { .. } => unreachable!("it needs no lock"),
        };
        self.send_next(session, request);
    }

    fn send_next(&mut self, session: usize, request: Request<'static>) -> Number {
        self.numbers[session] += 1;
        let (number, floor) = (Number(self.numbers[session]), Number(1));
        self.apply(&Command::Request { session: SESSIONS[session], number, floor, request });
        number
    }

    /// Checks that both replicas write identical snapshots and that later commands did not affect
    /// any clone.
    fn compare_bytes(&self) {
        assert_eq!(
            snapshot_bytes(&self.replica),
            snapshot_bytes(&self.machine),
            "the replicas differ"
        );
        for (clone, bytes) in &self.frozen {
            assert_eq!(&snapshot_bytes(clone), bytes, "a clone changed");
            clone.check().unwrap();
        }
    }
}

/// Clears the znode event fields that the reference model does not track.
fn without_untracked_fields(events: &[Event]) -> Vec<Event> {
    let mut events = events.to_vec();
    for event in &mut events {
        if let Event::Node { acl, acl_above, czxid, ctime, .. } = event {
            (*acl, *acl_above) = (NodeAcl::default(), None);
            (*czxid, *ctime) = (Revision(0), Stamp(0));
        }
    }
    events
}

fn snapshot_bytes(machine: &StateMachine) -> Vec<u8> {
    let mut bytes = Vec::new();
    machine.write_snapshot(&mut bytes).unwrap();
    bytes
}

fn open(session: usize, secret: u8) -> Command<'static> {
    let owner = OwnerRef { host: "here", pid: 1, ..OwnerRef::default() };
    let secret = Secret([secret; 16]);
    Command::OpenSession { session: SESSIONS[session], secret, ttl_ms: 1_000, owner }
}

#[derive(Clone, Debug)]
enum Step {
    /// A session request. If `back` is set, the request reuses the number that is `back` below the
    /// latest. `lag` is the difference between the request number and the low watermark.
    Request {
        session: usize,
        back: Option<u64>,
        lag: u64,
        request: RequestStep,
    },
    Open {
        session: usize,
        secret: u8,
    },
    End {
        session: usize,
    },
    RevokeSession {
        session: usize,
    },
    RevokeHold {
        lock: usize,
        nth: usize,
        now: bool,
    },
    /// Znode operations. If `late` is set, they are sent on the previous connection.
    Tree {
        session: usize,
        late: bool,
        as_jo: bool,
        enforce_quota: bool,
        ops: Vec<TreeOp<'static>>,
    },
    Resume {
        session: usize,
        secret: u8,
    },
    Collect {
        path: &'static str,
    },
    /// Requests a revision of `current + 50 - value`, which has no effect unless it is higher.
    Raise(u64),
    NoteSilence(u64),
    RenewSilence,
    EndSilence,
    Work {
        session: usize,
        lock: usize,
        work: Work,
    },
    /// Advances the clocks by this many milliseconds.
    Later(u64),
    PassTime(u64),
    Resolve {
        lock: usize,
        is_stale: bool,
        resolution: Option<Resolution<'static>>,
    },
    RaiseLevel(FeatureLevel),
    Trust,
    Freeze,
    Reload,
}

#[derive(Clone, Copy, Debug)]
enum Work {
    Begin(Plan),
    End(End<'static>),
    AcquireAndBegin { plan: Plan, wait: bool },
    EndAndRelease(End<'static>),
    UndoAndCancel,
}

/// The parameters for starting a run-once attempt.
#[derive(Clone, Copy, Debug)]
struct Plan {
    input: &'static [u8],
    every_ms: u64,
    keep_ms: u64,
    /// The time since the run was requested, in milliseconds.
    waited_ms: u64,
    /// How far the client's clock is ahead of the leader's, in milliseconds. [`AHEAD_MS`] is added
    /// to the value so that it can also represent a clock that is behind.
    ahead_ms: u64,
    again: Again,
}

impl Plan {
    fn begin(self, leader_ms: u64) -> Begin<'static> {
        let Self { input, every_ms, keep_ms, waited_ms, ahead_ms, again } = self;
        let now_ms = leader_ms + ahead_ms - AHEAD_MS;
        let schedule = Schedule { asked: Stamp(now_ms - waited_ms), now: Stamp(now_ms), every_ms };
        Begin { input, schedule, keep_ms, again }
    }
}

#[derive(Clone, Copy, Debug)]
enum RequestStep {
    Acquire {
        lock: usize,
        mode: Mode,
        wait: bool,
    },
    Reenter {
        lock: usize,
        nth: usize,
    },
    /// Releases an earlier acquire request. The value is how many requests to count back from the
    /// latest.
    Release(u64),
    Cancel(u64),
}

/// Generates steps that exercise run-once jobs.
fn once_step() -> impl Strategy<Value = Step> {
    let (session, lock) = (0..SESSIONS.len(), 0..LOCKS.len());
    let work = prop_oneof![
        6 => plan().prop_map(Work::Begin),
        3 => prop::sample::select(&ENDS[..]).prop_map(Work::End),
        3 => (plan(), any::<bool>()).prop_map(|(plan, wait)| Work::AcquireAndBegin { plan, wait }),
        2 => prop::sample::select(&ENDS[..]).prop_map(Work::EndAndRelease),
        1 => Just(Work::UndoAndCancel),
    ];
    let work = (session.clone(), lock.clone(), work).prop_map(|(session, lock, work)| Step::Work {
        session,
        lock,
        work,
    });
    let back = prop_oneof![6 => Just(None), 1 => (0..5_u64).prop_map(Some)];
    let request = (session.clone(), back, 0..8_u64, request())
        .prop_map(|(session, back, lag, request)| Step::Request { session, back, lag, request });
    let revoke = (lock.clone(), 0..2_usize).prop_map(|(lock, nth)| Step::RevokeHold {
        lock,
        nth,
        now: true,
    });
    let output = Output { result: b"null", errors: b"" };
    let resolutions = [
        Resolution::Forgotten,
        Resolution::Completed(Output::default()),
        Resolution::Completed(output),
    ];
    let resolution = prop::option::weighted(0.7, prop::sample::select(resolutions.to_vec()));
    let resolve = (lock, prop::bool::weighted(0.2), resolution)
        .prop_map(|(lock, is_stale, resolution)| Step::Resolve { lock, is_stale, resolution });
    let days = [1_000, 60_000, 43_200_000, 86_400_000, 15 * 86_400_000];
    prop_oneof![
        40 => work,
        10 => request,
        3 => session.prop_map(|session| Step::End { session }),
        2 => revoke,
        6 => prop::sample::select(&[50, 100, 800, 900, 1_000, 1_700][..]).prop_map(Step::Later),
        3 => prop::sample::select(days.to_vec()).prop_map(Step::PassTime),
        7 => resolve,
        3 => Just(Step::RaiseLevel(FeatureLevel::ONCE_CAPACITY)),
        1 => Just(Step::Trust),
        1 => Just(Step::Freeze),
        2 => Just(Step::Reload),
    ]
}

fn plan() -> impl Strategy<Value = Plan> {
    let again = [Again::Ask, Again::Ask, Again::Repeat, Again::Settled];
    let times = (
        prop::sample::select(&[0, 0, 1_000, 2_000_u64][..]),
        prop::sample::select(&[0, 0, 60_000, 1_000_000_000_u64][..]),
        prop::sample::select(&[0, 0, 0, 100, 500_u64][..]),
        prop::sample::select(&[0, 99, 100, 100, 100, 100, 100, 101, 200, 201_u64][..]),
    );
    (prop::sample::select(&INPUTS[..]), times, prop::sample::select(again.to_vec())).prop_map(
        |(input, (every_ms, keep_ms, waited_ms, ahead_ms), again)| Plan {
            input,
            every_ms,
            keep_ms,
            waited_ms,
            ahead_ms,
            again,
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    let session = 0..SESSIONS.len();
    let lock = 0..LOCKS.len();
    let back = prop_oneof![6 => Just(None), 1 => (0..5_u64).prop_map(Some)];
    let request_step = (session.clone(), back, 0..8_u64, request())
        .prop_map(|(session, back, lag, request)| Step::Request { session, back, lag, request });
    let open_step =
        (session.clone(), 1..3_u8).prop_map(|(session, secret)| Step::Open { session, secret });
    let revoke = (lock, 0..3_usize, any::<bool>()).prop_map(|(lock, nth, now)| Step::RevokeHold {
        lock,
        nth,
        now,
    });
    let resume =
        (session.clone(), 1..3_u8).prop_map(|(session, secret)| Step::Resume { session, secret });
    prop_oneof![
        60 => request_step,
        60 => tree_step(),
        2 => resume,
        2 => prop::sample::select(&PATHS[..]).prop_map(|path| Step::Collect { path }),
        1 => open_step,
        3 => session.clone().prop_map(|session| Step::End { session }),
        1 => session.prop_map(|session| Step::RevokeSession { session }),
        3 => revoke,
        1 => (0..100_u64).prop_map(Step::Raise),
        1 => (0..100_u64).prop_map(Step::NoteSilence),
        2 => Just(Step::RaiseLevel(FeatureLevel::REVOKED_WAITERS)),
        2 => Just(Step::RaiseLevel(FeatureLevel::SMALLEST_TOTAL)),
        1 => Just(Step::RenewSilence),
        1 => Just(Step::EndSilence),
        1 => Just(Step::Freeze),
        1 => Just(Step::Reload),
    ]
}

fn tree_step() -> impl Strategy<Value = Step> {
    let count = prop_oneof![3 => Just(1_usize), 1 => 2..5_usize];
    let ops = count.prop_flat_map(|count| prop::collection::vec(operation(), count));
    let flags = (prop::bool::weighted(0.05), prop::bool::weighted(0.3), any::<bool>());
    (0..SESSIONS.len(), flags, ops).prop_map(|(session, (late, as_jo, enforce_quota), ops)| {
        Step::Tree { session, late, as_jo, enforce_quota, ops }
    })
}

fn operation() -> impl Strategy<Value = TreeOp<'static>> {
    let path = || prop::sample::select(&PATHS[..]);
    let data = || prop::sample::select(&DATA[..]);
    let version = || prop_oneof![4 => Just(-1), 2 => Just(0), 1 => Just(1)];
    let kinds = [
        NodeKind::Persistent,
        NodeKind::Ephemeral,
        NodeKind::Ephemeral,
        NodeKind::Container,
        NodeKind::Ttl { ms: 30 },
        NodeKind::Ttl { ms: 0 },
    ];
    let kind = prop::sample::select(kinds.to_vec());
    let create = (path(), data(), acl(), kind, prop::bool::weighted(0.3)).prop_map(
        |(path, data, acl, kind, sequential)| TreeOp::Create { path, data, acl, kind, sequential },
    );
    let set_data = (path(), data(), version()).prop_map(|(path, data, version)| TreeOp::SetData {
        path,
        data,
        version,
    });
    let set_acl = (path(), acl(), version()).prop_map(|(path, acl, version)| TreeOp::SetAcl {
        path,
        acl,
        version,
    });
    prop_oneof![
        16 => create,
        8 => (path(), version()).prop_map(|(path, version)| TreeOp::Delete { path, version }),
        4 => set_data,
        2 => set_acl,
        2 => (path(), version()).prop_map(|(path, version)| TreeOp::Check { path, version }),
        2 => prop::sample::select(&QUOTA[..]).prop_map(limit),
        1 => Just(TreeOp::Fail(TreeError::Unimplemented)),
    ]
}

/// Builds an operation that creates one of the znodes that define the quota on `/q`.
fn limit(path: &'static str) -> TreeOp<'static> {
    let data = Some(&b"count=1,bytes=1=;byteHardLimit=20;countHardLimit=4"[..]);
    TreeOp::Create { path, data, acl: vec![OPEN], kind: NodeKind::Persistent, sequential: false }
}

fn acl() -> impl Strategy<Value = Vec<AclRef<'static>>> {
    prop_oneof![
        12 => Just(vec![OPEN]),
        1 => Just(vec![AclRef { perms: 1, ..OPEN }, AclRef { perms: 30, id: JO }]),
        1 => Just(vec![AclRef { perms: 31, id: JO }]),
        1 => Just(Vec::new()),
    ]
}

fn request() -> impl Strategy<Value = RequestStep> {
    let lock = 0..LOCKS.len();
    let acquire = (lock.clone(), mode(), prop::bool::weighted(0.8))
        .prop_map(|(lock, mode, wait)| RequestStep::Acquire { lock, mode, wait });
    prop_oneof![
        6 => acquire,
        1 => (lock, 0..3_usize).prop_map(|(lock, nth)| RequestStep::Reenter { lock, nth }),
        4 => (0..9_u64).prop_map(RequestStep::Release),
        2 => (0..6_u64).prop_map(RequestStep::Cancel),
    ]
}

fn mode() -> impl Strategy<Value = Mode> {
    prop_oneof![
        3 => Just(Mode::Exclusive),
        3 => Just(Mode::Shared),
        4 => (0..4_u32).prop_map(|take| Mode::Permits { take, of: 3 }),
        1 => Just(Mode::Permits { take: 1, of: 2 }),
    ]
}

const OPEN: AclRef<'static> = AclRef { perms: 31, id: IdRef { scheme: "world", id: "anyone" } };

const JO: IdRef<'static> = IdRef { scheme: "digest", id: "jo:x" };

/// Test paths, including invalid paths and paths that collide with sequential znodes.
const PATHS: [&str; 12] = [
    "/a",
    "/a",
    "/a/n-",
    "/a/n-0000000000",
    "/a/n-0000000001",
    "/a/b",
    "/q",
    "/q/x",
    "/q/x/y",
    "/a/",
    "/",
    "odd",
];

const DATA: [Option<&[u8]>; 4] = [None, Some(b""), Some(b"text"), Some(b"long text")];

const QUOTA: [&str; 3] = [
    "/zookeeper/quota/q",
    "/zookeeper/quota/q/zookeeper_limits",
    "/zookeeper/quota/q/zookeeper_stats",
];

/// The clock tolerance of the shortest job interval, which is 10% of that interval.
const AHEAD_MS: u64 = 100;

const INPUTS: [&[u8]; 4] = [b"", b"", b"10 EUR", b"99 EUR"];

const ENDS: [End<'_>; 4] = [
    End::Done(Output { result: b"receipt", errors: b"" }),
    End::Done(Output { result: b"", errors: b"" }),
    End::Undone,
    End::Failed { code: 3, output: Output { result: b"half", errors: b"oops" } },
];

/// The lock names used in tests. They are sorted, because lock queries return names in order.
const LOCKS: [&str; 3] = ["batch/daily", "batch/nightly", "printer"];

const SESSIONS: [SessionId; 3] = [SessionId(0xa), SessionId(0xb), SessionId(0xc)];
