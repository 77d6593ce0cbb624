//! Tests of a full run-once store, and of a full byte quota.

use crate::test_support::{acquire, apply, open, request_command};
use crate::{
    AccessOp, Again, Begin, Begun, ClusterId, Command, End, EndReason, FeatureLevel, IdRef, Limit,
    Mode, Number, ONCE_LIMIT_BYTES_MAX, ONCE_LIMIT_BYTES_MIN, ONCE_RESULT_BYTES_MAX, OnceStatus,
    Output, Refusal, Reply, Request, Resolution, Right, SUPER_SCHEME, Schedule, SessionId, Stamp,
    StateMachine, TOKEN_SCHEME, Token,
};

const LIMIT: u64 = ONCE_LIMIT_BYTES_MIN;
const RESERVED: u64 = ONCE_RESULT_BYTES_MAX as u64;
const TENANT: IdRef<'_> = IdRef { scheme: TOKEN_SCHEME, id: "tenant" };

const DONE: End<'_> = End::Done(Output { result: b"receipt", errors: b"" });
const LARGE: Output<'_> = Output { result: &[0; ONCE_RESULT_BYTES_MAX], errors: b"" };
const FAILED: End<'_> =
    End::Failed { code: 1, output: Output { result: b"", errors: b"gateway timeout" } };

/// A state with one tenant, whose jobs run in separate sessions.
struct Store {
    state: StateMachine,
    now: Stamp,
}

impl Store {
    fn new(to: FeatureLevel, quota: u64) -> Self {
        let mut state = StateMachine::default();
        apply(&mut state, &Command::RaiseFeatureLevel { to });
        let by = vec![IdRef { scheme: SUPER_SCHEME, id: "" }];
        let ops = vec![
            AccessOp::Allow { id: TENANT, right: Right::Write, name: "*" },
            AccessOp::SetByteQuota { id: TENANT, bytes_max: Some(quota) },
        ];
        let reply = apply(&mut state, &Command::SetAccess { by, ops, if_version: None }).0;
        assert_eq!(reply, Reply::Done);
        Self { state, now: Stamp(1_000) }
    }

    /// Returns a store with a small limit, and one with a small quota.
    fn small() -> [(Self, Refusal); 2] {
        let mut store = Self::new(FeatureLevel::ONCE_CAPACITY, u64::MAX);
        assert_eq!(store.set_limit(LIMIT), Reply::Done);
        let full = |limit| Refusal::LimitReached { limit, max: LIMIT };
        let tenant = Self::new(FeatureLevel::ONCE_CAPACITY, LIMIT);
        [(store, full(Limit::OnceBytes)), (tenant, full(Limit::ByteQuota))]
    }

    fn apply(&mut self, command: &Command<'_>) -> Reply {
        self.state.apply(self.now, command, &mut Vec::new())
    }

    fn set_limit(&mut self, bytes_max: u64) -> Reply {
        self.apply(&Command::SetOnceLimit { bytes_max })
    }

    /// Returns the size of the store, which the tenant's usage and a snapshot must agree with.
    fn bytes(&self) -> u64 {
        let mut snapshot = Vec::new();
        self.state.write_snapshot(&mut snapshot).unwrap();
        let space = self.state.once_space();
        assert_eq!(StateMachine::read_snapshot(&mut &snapshot[..]).unwrap().once_space(), space);
        assert_eq!(self.state.byte_quotas().next().unwrap().bytes, space.bytes);
        self.state.check().unwrap();
        space.bytes
    }

    /// Acquires the key's lock and begins its job. The key `nightly` has an interval.
    fn begin(&mut self, key: &str, again: Again) -> (SessionId, Reply) {
        let session = SessionId(self.state.revision().0);
        let mut command = Vec::new();
        open(session).encode(&mut command);
        self.apply(&Command::Checked { ids: vec![TENANT], command: &command });
        self.apply(&request_command(session, 1, acquire(key, Mode::Exclusive)));
        let every_ms = if key == "nightly" { 1_000 } else { 0 };
        self.now.0 += every_ms;
        let schedule = Schedule { asked: self.now, now: self.now, every_ms };
        let begin = Begin { input: b"", schedule, keep_ms: 0, again };
        let request = Request::BeginOnce { acquire: Number(1), begin };
        (session, self.apply(&request_command(session, 2, request)))
    }

    /// Makes an attempt, which crashes if `end` is `None`. Returns whether it was started.
    fn run(&mut self, key: &str, again: Again, end: Option<End<'_>>) -> Result<bool, Refusal> {
        let (session, reply) = self.begin(key, again);
        let has_begun = matches!(reply, Reply::Begun(Begun::Now { .. }));
        if let Some(end) = end.filter(|_| has_begun) {
            let request = Request::EndOnce { acquire: Number(1), end };
            assert_eq!(self.apply(&request_command(session, 3, request)), Reply::Done);
        }
        self.apply(&Command::EndSession { session, reason: EndReason::Expired });
        if let Reply::Refused(refusal) = reply { Err(refusal) } else { Ok(has_begun) }
    }

    /// Makes attempts for the keys 0, 1, … until one is rejected, and returns their number.
    fn fill(&mut self, again: Again, end: Option<End<'_>>) -> usize {
        (0..).take_while(|key: &u32| self.run(&key.to_string(), again, end).is_ok()).count()
    }

    fn token(&self, key: &str) -> Token {
        *self.state.once(key).unwrap().attempts.last().unwrap()
    }

    fn resolve(&mut self, name: &str, if_token: Token, resolution: Resolution<'_>) -> Reply {
        self.apply(&Command::ResolveOnce { name, if_token, resolution })
    }
}

const DAY_MS: u64 = 86_400_000;

impl Store {
    fn pass_days(&mut self, days: u64) {
        for passed_ms in [0, days * DAY_MS] {
            self.apply(&Command::PassTime { passed_ms });
        }
        self.bytes();
    }

    fn has_output(&self, key: &str) -> bool {
        self.state.once(key).expect("the record lasts").output.is_some()
    }
}

#[test]
fn records_of_earlier_levels_last_from_level_4() {
    for days_before in [0, 2] {
        let mut store = Store::new(FeatureLevel::JOB_REPAIRS, u64::MAX);
        for key in ["payment", "nightly"] {
            store.run(key, Again::Ask, Some(DONE)).unwrap();
        }
        store.pass_days(days_before);
        store.apply(&Command::RaiseFeatureLevel { to: FeatureLevel::LASTING_RECORDS });
        store.pass_days(20);
        store.pass_days(4_000);
        assert_eq!(store.has_output("payment"), days_before == 0);
        assert!(!store.has_output("nightly"));
        assert_eq!(store.state.once("payment").unwrap().kept_ms, None);
        assert_eq!(store.run("payment", Again::Ask, None), Ok(false));
    }
}

#[test]
fn old_results_are_dropped_only_while_the_store_or_quota_is_over_half_full() {
    for (mut store, _) in Store::small() {
        store.apply(&Command::RaiseFeatureLevel { to: FeatureLevel::LASTING_RECORDS });
        let run_all = |store: &mut Store, prefix: &str| {
            let keys = Vec::from_iter((0..10).map(|key| format!("{prefix}{key}")));
            keys.iter().for_each(|key| _ = store.run(key, Again::Ask, Some(End::Done(LARGE))));
            keys
        };
        store.run("empty", Again::Ask, Some(End::Done(Output::default()))).unwrap();
        let old = run_all(&mut store, "old");
        store.pass_days(30);
        assert!(old.iter().all(|key| store.has_output(key)));

        let new = run_all(&mut store, "new");
        store.pass_days(0);
        assert_eq!(old.iter().filter(|key| store.has_output(key)).count(), 5);
        assert!(store.bytes() <= LIMIT / 2);

        let newest = run_all(&mut store, "newest");
        store.pass_days(0);
        assert!(!old.iter().any(|key| store.has_output(key)));
        assert!(new.iter().chain(&newest).all(|key| store.has_output(key)));
        store.pass_days(1);
        assert!((LIMIT / 2 - RESERVED..=LIMIT / 2).contains(&store.bytes()));
        assert!(store.has_output("empty"));
    }
}

#[test]
fn only_a_running_attempt_reserves_space() {
    let mut store = Store::new(FeatureLevel::ONCE_CAPACITY, u64::MAX);
    store.run("failed", Again::Ask, Some(FAILED)).unwrap();
    store.run("crashed", Again::Ask, None).unwrap();
    let interrupted = store.bytes();
    assert!(interrupted < 600, "{interrupted}");

    let (session, _) = store.begin("crashed", Again::Repeat);
    assert!((RESERVED..RESERVED + 1_000).contains(&store.bytes()));
    let restored = store.state.restored(ClusterId(9), None, store.now);
    assert!(Store { state: restored, now: store.now }.bytes() < 1_000);
    store.apply(&request_command(session, 3, Request::Release { acquire: Number(1) }));
    assert!(store.bytes() < 1_000);

    store.begin("revoked", Again::Ask);
    let if_token = store.token("revoked");
    store.apply(&Command::RevokeHold { lock: "revoked", if_token, now: true });
    assert!(store.bytes() < 1_300);
}

#[test]
fn raising_the_feature_level_frees_the_reservations_of_interrupted_runs() {
    let mut store = Store::new(FeatureLevel::SCHEDULES, u64::MAX);
    store.run("failed", Again::Ask, Some(FAILED)).unwrap();
    store.run("crashed", Again::Ask, None).unwrap();
    store.begin("running", Again::Ask);
    assert_eq!(store.bytes() / RESERVED, 3);
    let too_low = Reply::Refused(Refusal::FeatureLevelTooLow);
    assert_eq!(store.set_limit(LIMIT), too_low);
    assert_eq!(store.resolve("failed", store.token("failed"), Resolution::Forgotten), too_low);

    store.apply(&Command::RaiseFeatureLevel { to: FeatureLevel::ONCE_CAPACITY });
    assert_eq!(store.bytes() / RESERVED, 1);
}

#[test]
fn full_store_or_quota_rejects_only_new_keys() {
    for (mut store, full) in Store::small() {
        store.run("nightly", Again::Ask, Some(DONE)).unwrap();
        store.run("paid", Again::Ask, Some(DONE)).unwrap();
        let keys = store.fill(Again::Ask, Some(FAILED));
        assert!(keys > 3_000, "{keys} failures fit");
        assert_eq!(store.run("new", Again::Ask, None), Err(full));

        assert_eq!(store.run("paid", Again::Ask, None), Ok(false));
        for end in [Some(End::Done(LARGE)), None, Some(FAILED), None].into_iter().cycle().take(30) {
            assert_eq!(store.run("nightly", Again::Ask, end), Ok(true));
        }
        assert_eq!(store.run("0", Again::Repeat, Some(DONE)), Ok(true));
        assert_eq!(store.run("1", Again::Settled, Some(DONE)), Ok(true));
        assert_eq!(store.state.once_counts().keys, keys + 2);
    }
}

#[test]
fn retries_cannot_use_the_headroom_of_recurring_jobs() {
    for (mut store, _) in Store::small() {
        store.run("nightly", Again::Ask, Some(DONE)).unwrap();
        let keys = store.fill(Again::Ask, None);
        let retried = store.fill(Again::Repeat, Some(End::Done(LARGE)));
        assert!((2..keys).contains(&retried), "{retried} of {keys}");
        assert!(store.bytes() <= LIMIT + (128 << 10));
        assert_eq!(store.run("nightly", Again::Ask, Some(End::Done(LARGE))), Ok(true));

        // Resolving a run without a result needs no space.
        let last = (keys - 1).to_string();
        assert_eq!(
            store.resolve(&last, store.token(&last), Resolution::Completed(Output::default())),
            Reply::Done
        );
    }
}

#[test]
fn limit_can_be_raised_but_not_set_below_the_usage() {
    let [(mut store, _), _] = Store::small();
    store.fill(Again::Ask, Some(End::Done(LARGE)));
    assert_eq!(store.set_limit(2 * LIMIT), Reply::Done);
    assert_eq!(store.run("new", Again::Ask, Some(End::Done(LARGE))), Ok(true));
    let (limit, max) = (Limit::OnceLimitMin, store.bytes());
    assert_eq!(store.set_limit(LIMIT), Reply::Refused(Refusal::LimitReached { limit, max }));
    let too_high = Reply::Refused(Refusal::limit(Limit::OnceLimitMax));
    assert_eq!(store.set_limit(ONCE_LIMIT_BYTES_MAX + 1), too_high);
    let restored = store.state.restored(ClusterId(9), None, store.now);
    assert_eq!(restored.once_space().bytes_max, 2 * LIMIT);
}

#[test]
fn resolution_is_rejected_unless_it_names_an_idle_interrupted_attempt() {
    let completed = Resolution::Completed(Output { result: b"null", errors: b"" });
    for resolution in [completed, Resolution::Forgotten] {
        let mut store = Store::new(FeatureLevel::ONCE_CAPACITY, u64::MAX);
        let refused = Reply::Refused;
        assert_eq!(store.resolve("x", Token(1), resolution), refused(Refusal::NotBegun));
        store.run("x", Again::Ask, Some(FAILED)).unwrap();
        let first = store.token("x");
        for again in [Again::Ask, Again::Repeat] {
            let (session, _) = store.begin("x", again);
            assert_eq!(store.resolve("x", store.token("x"), resolution), refused(Refusal::Busy));
            store.apply(&Command::EndSession { session, reason: EndReason::Expired });
        }
        assert_eq!(store.resolve("x", first, resolution), refused(Refusal::NotInterrupted));

        let second = store.token("x");
        assert_eq!(store.resolve("x", second, completed), Reply::Done);
        assert_eq!(store.resolve("x", second, resolution), refused(Refusal::NotInterrupted));
        let view = store.state.once("x").unwrap();
        assert_eq!((view.status, view.output), (OnceStatus::Done, Some((b"null".into(), vec![]))));
        assert_eq!(store.run("x", Again::Repeat, None), Ok(false));
        assert!(store.bytes() < 400);
    }
}

#[test]
fn expiry_of_many_records_is_divided_among_commands() {
    let mut store = Store::new(FeatureLevel::ONCE_CAPACITY, u64::MAX);
    (0..2_500)
        .for_each(|key| assert_eq!(store.run(&key.to_string(), Again::Ask, Some(DONE)), Ok(true)));
    let left = [0, 0, 16 * 86_400_000, 0].map(|passed_ms| {
        store.apply(&Command::PassTime { passed_ms });
        store.state.once_counts().keys
    });
    assert_eq!(left, [2_500, 2_500, 500, 0]);
}

#[test]
fn sweep_of_a_large_store_needs_one_command_unless_old_servers_may_apply_it() {
    let sweep = |store: &mut Store| {
        (1..100).find(|_| {
            store.apply(&Command::PassTime { passed_ms: 1 });
            !store.state.is_sweeping_once_records()
        })
    };
    let mut store = Store::new(FeatureLevel::KEPT_RECORDS, u64::MAX);
    (0..10_001)
        .for_each(|key| assert_eq!(store.run(&key.to_string(), Again::Ask, Some(DONE)), Ok(true)));
    assert_eq!([sweep(&mut store), sweep(&mut store)], [Some(2); 2]);

    // The level rises in the middle of a sweep.
    store.apply(&Command::PassTime { passed_ms: 1 });
    store.apply(&Command::RaiseFeatureLevel { to: FeatureLevel::ONCE_CAPACITY });
    assert_eq!([sweep(&mut store), sweep(&mut store)], [Some(1); 2]);
    assert_eq!(store.state.once_counts().keys, 10_001);

    // A server that loads a snapshot has other blocks, but must delete the same records.
    let snapshot = |state: &StateMachine| {
        let mut bytes = Vec::new();
        state.write_snapshot(&mut bytes).unwrap();
        bytes
    };
    for left in [8_001, 6_001, 4_001, 2_001, 1, 0] {
        let mut loaded = StateMachine::read_snapshot(&mut &snapshot(&store.state)[..]).unwrap();
        let command = Command::PassTime { passed_ms: 16 * 86_400_000 };
        store.apply(&command);
        loaded.apply(store.now, &command, &mut Vec::new());
        assert!(snapshot(&loaded) == snapshot(&store.state));
        assert_eq!(store.state.once_counts().keys, left);
    }
}
