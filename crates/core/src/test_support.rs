//! Fixtures and command builders for unit tests.

use crate::{
    AclRef, ClusterId, Command, Event, IdRef, Mode, NodeKind, Number, OwnerRef, Reply, Request,
    Secret, SessionId, Stamp, StateMachine, Token, TreeOp,
};

pub(crate) const A: SessionId = SessionId(0xa);
pub(crate) const B: SessionId = SessionId(0xb);
pub(crate) const C: SessionId = SessionId(0xc);

/// A seeded random number generator.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695);
        (self.0 >> 33) % limit
    }

    pub(crate) fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[usize::try_from(self.below(all.len() as u64)).unwrap()]
    }
}

/// Applies a command and returns its reply and events.
pub(crate) fn apply(state: &mut StateMachine, command: &Command<'_>) -> (Reply, Vec<Event>) {
    let mut events = Vec::new();
    let reply = state.apply(Stamp(1_000), command, &mut events);
    (reply, events)
}

/// Builds a command that opens `session`.
pub(crate) fn open(session: SessionId) -> Command<'static> {
    let secret = Secret([session.0 as u8; 16]);
    Command::OpenSession { session, secret, ttl_ms: 10_000, owner: OwnerRef::default() }
}

/// Builds a numbered request command for `session`.
pub(crate) fn request_command(
    session: SessionId,
    number: u64,
    request: Request<'_>,
) -> Command<'_> {
    Command::Request { session, number: Number(number), floor: Number(1), request }
}

/// Returns a state that exercises many features. It has two sessions, an exclusive lock that has
/// been re-entered and has a waiter, a shared lock, a semaphore, a revoked hold, cached replies,
/// labels, purposes and znodes.
pub(crate) fn busy_state() -> StateMachine {
    let mut state = StateMachine::default();
    let mut apply = |command: &Command<'_>| {
        let at = Stamp(1_000 + state.revision().0);
        state.apply(at, command, &mut Vec::new());
    };
    apply(&Command::FoundCluster { cluster: ClusterId(1 << 100) });
    for session in [A, B] {
        let labels = vec![("team", "blue"), ("zone", "")];
        let owner = OwnerRef { host: "alpha", pid: 7, user: "ünï", labels, ..Default::default() };
        let secret = Secret([session.0 as u8; 16]);
        apply(&Command::OpenSession { session, secret, ttl_ms: 10_000, owner });
    }
    let permits = Mode::Permits { take: 2, of: 3 };
    for (session, number, request) in [
        (A, 1, acquire("printer", Mode::Exclusive)),
        (B, 1, acquire("printer", Mode::Exclusive)),
        (A, 2, acquire("shared", Mode::Shared)),
        (B, 2, acquire("shared", Mode::Shared)),
        (A, 3, acquire("pool", permits)),
        (B, 3, acquire("pool", permits)),
        (A, 4, Request::Reenter { lock: "printer", token: Token(4) }),
        (A, 5, acquire("short", Mode::Exclusive)),
        (A, 6, Request::Release { acquire: Number(5) }),
        (B, 9, Request::Cancel { acquire: Number(8) }),
    ] {
        let number = Number(number);
        apply(&Command::Request { session, number, floor: Number(1), request });
    }
    apply(&Command::RevokeHold { lock: "shared", if_token: Token(6), now: false });
    populate_tree(&mut state);
    state
}

/// Adds ephemeral znodes for both sessions, a container, a TTL znode, an ACL, null data and a
/// quota.
fn populate_tree(state: &mut StateMachine) {
    let mut apply = |command: &Command<'_>| {
        let at = Stamp(1_000 + state.revision().0);
        let reply = state.apply(at, command, &mut Vec::new());
        assert!(!matches!(reply, Reply::Refused(_)), "{command:?}: {reply:?}");
    };
    let secret = Secret([B.0 as u8; 16]);
    apply(&Command::ResumeSession { session: B, secret, ttl_ms: 20_000, connection: 7 });
    let open = AclRef { perms: 31, id: IdRef { scheme: "world", id: "anyone" } };
    let own = AclRef { perms: 31, id: IdRef { scheme: "digest", id: "jo:x" } };
    let data = Some(&b"text"[..]);
    let create = |path, data, acl: AclRef<'static>, kind, sequential| TreeOp::Create {
        path,
        data,
        acl: vec![acl],
        kind,
        sequential,
    };
    let tree = |session, connection, ops| Command::Tree {
        session,
        connection,
        ids: vec![own.id],
        enforce_quota: false,
        ops,
    };
    let limits = Some(&b"count=5,bytes=100"[..]);
    apply(&tree(
        A,
        0,
        vec![
            create("/queue", Some(&[]), open, NodeKind::Container, false),
            create("/queue/lock-", data, open, NodeKind::Ephemeral, true),
            create("/own", None, own, NodeKind::Persistent, false),
            create("/own/brief", data, own, NodeKind::Ttl { ms: 50 }, false),
            create("/zookeeper/quota/own", None, open, NodeKind::Persistent, false),
            create(
                "/zookeeper/quota/own/zookeeper_limits",
                limits,
                open,
                NodeKind::Persistent,
                false,
            ),
            create("/zookeeper/quota/own/zookeeper_stats", data, open, NodeKind::Persistent, false),
        ],
    ));
    apply(&tree(
        B,
        7,
        vec![
            create("/queue/lock-", data, own, NodeKind::Ephemeral, true),
            TreeOp::SetData { path: "/own", data, version: 0 },
        ],
    ));
}

/// Builds a blocking acquire request.
pub(crate) fn acquire(lock: &str, mode: Mode) -> Request<'_> {
    Request::Acquire { lock, mode, wait: true, purpose: "for a test" }
}
