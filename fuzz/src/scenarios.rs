//! Valid command sequences for run-once jobs, access control, etcd keys, the Consul store and
//! multi-part commands.
//!
//! They seed the `commands` and `state` targets. Random mutation alone rarely builds the several
//! matching commands that each of these features needs.

use std::sync::Arc;

use lockkeeper_core::{
    AccessOp, Again, Begin, Calendar, Command, ConsulCommand, ConsulOp, ConsulSession, ConsulVerb,
    End, EndReason, FeatureLevel, IdRef, KeyAttribute, KeyCondition, KeyField, KeyOp, KeyOrder,
    KeyPut, KeyRange, KeySelect, KeyServer, KeyTxn, Mode, Number, Output, OwnerRef, Part,
    Permission, Relation, Reply, Request, Right, RunKind, SUPER_SCHEME, Schedule, ScheduleCheck,
    ScheduledTimes, Secret, SessionId, Stamp, StateMachine, TOKEN_SCHEME, TreeOp, UserOp,
};

/// Two sequences of encoded commands.
pub(crate) struct Scenario {
    /// Builds a state that uses the feature.
    pub(crate) setup: Vec<u8>,
    /// Reads, changes and removes what `setup` has stored.
    pub(crate) follow_up: Vec<u8>,
}

pub(crate) const SCENARIOS: [fn() -> Scenario; 6] = [once, access, keys, key_users, consul, upload];

/// Applies encoded commands, and returns their replies.
pub(crate) fn replay(state: &mut StateMachine, mut commands: &[u8]) -> Vec<Reply> {
    let mut replies = Vec::new();
    while let Some(decoded) = Command::decode(commands) {
        commands = decoded.rest;
        replies.push(state.apply(NOW, &decoded.command, &mut Vec::new()));
    }
    replies
}

const NOW: Stamp = Stamp(60_001);
const SESSION: SessionId = SessionId(1);
const LEASE: SessionId = SessionId(2);
const RANGE: KeyRange<'_> = KeyRange { start: b"a", end: b"z" };

fn scenario(setup: &[Command<'_>], follow_up: &[Command<'_>]) -> Scenario {
    let raise = Command::RaiseFeatureLevel { to: FeatureLevel::SUPPORTED };
    Scenario { setup: [encode(&[raise]), encode(setup)].concat(), follow_up: encode(follow_up) }
}

fn encode(commands: &[Command<'_>]) -> Vec<u8> {
    let mut encoded = Vec::new();
    commands.iter().for_each(|command| command.encode(&mut encoded));
    encoded
}

fn open() -> Command<'static> {
    let (secret, owner) = (Secret([1; 16]), OwnerRef::default());
    Command::OpenSession { session: SESSION, secret, ttl_ms: 10_000, owner }
}

fn request(number: u64, request: Request<'_>) -> Command<'_> {
    Command::Request { session: SESSION, number: Number(number), floor: Number(1), request }
}

fn acquire(number: u64, lock: &str) -> Command<'_> {
    request(number, Request::Acquire { lock, mode: Mode::Exclusive, wait: true, purpose: "" })
}

fn grant_lease() -> Command<'static> {
    Command::GrantLease { lease: LEASE, seconds: 9, owner: OwnerRef::default() }
}

fn txn(then: Vec<KeyOp<'_>>) -> Command<'_> {
    Command::Keys(KeyTxn { then, ..KeyTxn::default() })
}

fn put(key: &[u8], lease: SessionId) -> KeyOp<'_> {
    KeyOp::Put(KeyPut { key, value: Some(b"v"), lease: Some(lease), wants_previous: true })
}

fn once() -> Scenario {
    let begin = |every_ms, again| {
        let schedule = Schedule { asked: NOW, now: NOW, every_ms };
        Begin { input: b"in", schedule, keep_ms: 1_000, again }
    };
    let [previous, at, next, after_next] = [0, 60_000, 120_000, 180_000].map(Stamp);
    let times = ScheduledTimes { previous, at, next, after_next };
    let calendar = Arc::new(Calendar { expression: "* * * * *".into(), zone: "UTC".into(), times });
    let scheduled = || RunKind::Scheduled(Arc::clone(&calendar), ScheduleCheck::Same);
    let run = |again, kind| Request::BeginRun { acquire: Number(4), begin: begin(0, again), kind };
    let periodic = |again| Request::BeginOnce { acquire: Number(1), begin: begin(900_000, again) };
    let end = |acquire, end| Request::EndOnce { acquire: Number(acquire), end };
    let output = Output { result: b"out", errors: b"err" };
    scenario(
        &[
            open(),
            acquire(1, "a"),
            request(2, periodic(Again::Ask)),
            request(3, end(1, End::Failed { code: 3, output })),
            acquire(4, "b"),
            request(5, run(Again::Ask, scheduled())),
            request(6, end(4, End::Done(output))),
        ],
        &[
            request(7, periodic(Again::Repeat)),
            request(8, end(1, End::Undone)),
            request(9, run(Again::Ask, scheduled())),
            request(10, run(Again::Ask, RunKind::Extra)),
            Command::EndSession { session: SESSION, reason: EndReason::Expired },
            Command::PassTime { passed_ms: 1 << 32 },
            Command::TrustOnce,
        ],
    )
}

fn access() -> Scenario {
    let id = IdRef { scheme: TOKEN_SCHEME, id: "ci" };
    let by = || vec![IdRef { scheme: SUPER_SCHEME, id: "" }];
    let set = |ops| Command::SetAccess { by: by(), ops, if_version: None };
    let inner = [open(), acquire(1, "a"), grant_lease(), txn(vec![put(b"a", LEASE)])];
    let inner = inner.map(|command| encode(&[command]));
    let checked = |index: usize| Command::Checked { ids: vec![id], command: &inner[index] };
    let rules = vec![
        AccessOp::AddToken { name: "ci", sum: [7; 32], is_only: false },
        AccessOp::Allow { id, right: Right::Write, name: "*" },
        AccessOp::SetSessionQuota { id, sessions_max: Some(3) },
        AccessOp::SetByteQuota { id, bytes_max: Some(4_000) },
    ];
    scenario(
        &[set(rules), checked(0), checked(1), checked(2), checked(3)],
        &[
            checked(3),
            set(vec![AccessOp::Withdraw { id, name: "*" }, AccessOp::RemoveTokens { name: "ci" }]),
            Command::RevokeLease { lease: LEASE },
            Command::EndSession { session: SESSION, reason: EndReason::Closed },
        ],
    )
}

fn keys() -> Scenario {
    let select = KeyOp::Select(KeySelect {
        range: RANGE,
        revision: 2,
        limit: 1,
        order: KeyOrder::Descending,
        by: KeyField::Modified,
        modified: (1, 9),
        created: (1, 9),
        keys_only: false,
        count_only: false,
    });
    let attribute = KeyAttribute::Version(0);
    let conditional = KeyTxn {
        conditions: vec![KeyCondition { range: RANGE, relation: Relation::Greater, attribute }],
        then: vec![select, put(b"c", LEASE)],
        otherwise: vec![put(b"d", SessionId(0))],
    };
    let profile = Some(KeyServer { name: "n".into(), client_urls: vec!["u".into()] });
    scenario(
        &[
            grant_lease(),
            txn(vec![put(b"a", LEASE), put(b"b", SessionId(0))]),
            txn(vec![put(b"b", SessionId(0))]),
            Command::SetKeyServer { server: 1, profile },
        ],
        &[
            txn(vec![KeyOp::Txn(conditional)]),
            Command::RevokeLease { lease: LEASE },
            txn(vec![KeyOp::Delete { range: RANGE, wants_previous: true }]),
            Command::CompactKeys { revision: 4 },
            Command::SweepKeys,
            Command::SetKeyAlarm { server: 1, is_on: true },
        ],
    )
}

fn key_users() -> Scenario {
    let (user, role) = ("root", "root");
    let setup = [
        UserOp::AddUser { user, password: Some(b"hash") },
        UserOp::AddRole { role },
        UserOp::GrantRole { user, role },
        UserOp::AddRole { role: "r" },
        UserOp::Allow { role: "r", range: RANGE, permission: Permission::ReadWrite },
        UserOp::GrantRole { user, role: "r" },
    ];
    let write = encode(&[txn(vec![put(b"a", SessionId(0))])]);
    let follow_up = [
        Command::ChangeKeyUsers(UserOp::Forbid { role: "r", range: RANGE }),
        Command::ChangeKeyUsers(UserOp::DeleteRole { role: "r" }),
        Command::ChangeKeyUsers(UserOp::Enable { secret: b"secret" }),
        Command::AsKeyUser { user, changed: 1, command: &write },
    ];
    scenario(&setup.map(Command::ChangeKeyUsers), &follow_up)
}

fn consul() -> Scenario {
    let create = |uuid, deletes_keys| {
        let (ttl_ms, lock_delay_ns) = (10_000, 1_000_000_000);
        let session =
            ConsulSession { uuid, ttl_ms, lock_delay_ns, deletes_keys, ..ConsulSession::default() };
        Command::Consul(ConsulCommand::CreateSession(Box::new(session)))
    };
    let op = |verb, key, session| ConsulOp { verb, key, value: b"v", flags: 1, index: 0, session };
    let txn = |ops| Command::Consul(ConsulCommand::Transaction(ops));
    let (first, second): (u128, u128) = (1 << 64, 2 << 64);
    scenario(
        &[
            create(first, false),
            create(second, true),
            txn(vec![op(ConsulVerb::Lock, "a/1", Some(first)), op(ConsulVerb::Cas, "a/2", None)]),
            txn(vec![op(ConsulVerb::Lock, "b", Some(second))]),
            Command::Consul(ConsulCommand::DestroySession(second)),
        ],
        &[
            txn(vec![op(ConsulVerb::GetTree, "a/", None), op(ConsulVerb::Set, "a/2", None)]),
            txn(vec![op(ConsulVerb::Unlock, "a/1", Some(first))]),
            txn(vec![op(ConsulVerb::Lock, "a/2", Some(first))]),
            Command::Consul(ConsulCommand::DestroySession(first)),
            Command::Consul(ConsulCommand::EndDelays((1..16).collect())),
            txn(vec![op(ConsulVerb::DeleteTree, "a/", None)]),
        ],
    )
}

fn upload() -> Scenario {
    let ops = vec![TreeOp::SetData { path: "/", data: Some(b"data"), version: -1 }];
    let (session, connection) = (SESSION, 0);
    let tree = Command::Tree { session, connection, ids: Vec::new(), enforce_quota: false, ops };
    let encoded = encode(&[tree]);
    let (first, last) = encoded.split_at(5);
    let len = encoded.len() as u64;
    let part = |at, bytes| Command::Part(Part { session, connection, number: 1, len, at, bytes });
    scenario(&[open(), part(0, first)], &[part(5, last)])
}
