//! Access control for the native protocol.

use std::fs;
use std::path::Path;

use lockkeeper_tls::{Pin, Token};
use lockkeeper_wire::native::access_change::Change;
use lockkeeper_wire::native::{
    self as wire, refused::Code, request::Body as RequestBody, response::Body,
};

use super::{Scopes, SecuredServer, compare, table};
use crate::harness::{Client, LONG_TTL_MS, SECRET, acquire, fresh_id, open, resume};
use crate::openings::{self, UNNUMBERED, open_and_acquire, opening_of_another_cluster};

const SCOPES: Scopes = Scopes { itself: "a/b", parent: "a", child: "a/b/c", sibling: "a/b2" };

/// The test client's session, and the sequence number of the request that acquired `a/b`.
struct HeldLock {
    session: u64,
    held: u64,
}

#[test]
fn each_native_request_requires_the_expected_permission() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((wire::Right::Write, "a/b")));
    let mut client = logged_in(&secured);
    let (session, held) = (fresh_id(), fresh_id());
    client.request(held - 1, open(session, LONG_TTL_MS));
    client.session_state(held - 1);
    client.acquire(held, "a/b");
    let own = HeldLock { session, held };
    let found = table(&mut secured, &SCOPES, &requests(), |secured, request| {
        is_allowed(secured, &own, request)
    });
    compare("native.txt", &found);
}

/// If a different client presents the correct session ID and secret, it gets the same error as it
/// would for a wrong secret.
#[test]
fn session_secret_is_rejected_from_a_different_client_identity() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((wire::Right::Write, "a")));
    let token = Token::new(Pin([0; 16]), false, [8; 16]);
    let (name, hash) = ("thief".to_owned(), token.secret_sum().to_vec());
    secured.change(vec![Change::AddToken(wire::NewToken { name, sum: hash, only: false })]);
    let session = fresh_id();
    let mut own = logged_in(&secured);
    own.open(session);
    own.acquire(2, "a");

    let mut thief = secured.server.connect();
    thief.request(1, RequestBody::Authenticate(wire::Authenticate { token: token.reveal() }));
    assert_eq!(thief.response(1), Body::Done(wire::Done {}));
    let mut rejection_code = |id, request| {
        thief.request(id, request);
        thief.rejection(id).code()
    };
    let end = |secret: &[u8; 16]| {
        RequestBody::EndSession(wire::EndSession { session, secret: secret.to_vec() })
    };
    assert_eq!(
        rejection_code(2, resume(session, &SECRET)),
        rejection_code(3, resume(session, &[0; 16]))
    );
    assert_eq!(rejection_code(4, end(&SECRET)), rejection_code(5, end(&[0; 16])));
    own.request(3, RequestBody::Release(wire::Release { acquire: 2 }));
    assert!(matches!(own.response(3), Body::Released(_)), "the session must still hold its lock");
}

#[test]
fn reader_can_neither_acquire_nor_replay_with_its_first_request() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((wire::Right::Write, "a")));
    let mut writer = logged_in(&secured);
    let opening = openings::await_opening(&mut writer);
    let job = open_and_acquire(&opening, fresh_id(), true);
    let RequestBody::OpenAndAcquire(parts) = job.clone() else { unreachable!() };
    let replay = RequestBody::Replay(parts.acquire.unwrap());

    let mut holder = openings::holder(logged_in(&secured), job);
    let output = wire::Output { result: b"secret".to_vec(), errors: Vec::new() };
    holder.request(2, openings::release_and_close(Some(wire::end_once::End::Done(output))));
    assert!(matches!(holder.response(2), Body::Released(_)));
    assert!(matches!(writer.call_with_retry(2, &replay), Body::Once(_)));

    secured.allow_only(Some((wire::Right::Read, "a")));
    let mut reader = logged_in(&secured);
    assert_eq!(reader.call_with_retry(2, &replay), Body::Done(wire::Done {}));
    reader.request(UNNUMBERED, open_and_acquire(&opening, fresh_id(), false));
    reader.session_state(UNNUMBERED);
    assert_eq!(reader.rejection(1).code(), Code::NotAllowed);
}

/// Returns the names of all requests in `native.proto`. Two fields may share a message type, so
/// the name is that of the field, in camel case.
fn requests() -> Vec<String> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../wire/proto/native.proto");
    let text = fs::read_to_string(file).unwrap();
    let message = text.split("message Request {").nth(1).unwrap().split("\n}").next().unwrap();
    let fields = message.lines().filter(|line| line.contains(" = ") && line.starts_with("    "));
    let capitalised = |word: &str| word[..1].to_uppercase() + &word[1..];
    let fields = fields.map(|line| line.split_whitespace().nth(1).unwrap());
    let names = fields.map(|field| field.split('_').map(capitalised).collect::<String>());
    let names: Vec<_> = names.collect();
    assert!(names.len() > 30, "{names:?}");
    names
}

fn logged_in(secured: &SecuredServer) -> Client {
    let mut client = secured.server.connect();
    let id = fresh_id();
    client.request(
        id,
        RequestBody::Authenticate(wire::Authenticate { token: secured.token.clone() }),
    );
    assert_eq!(client.response(id), Body::Done(wire::Done {}));
    client
}

fn is_allowed(secured: &SecuredServer, own: &HeldLock, request: &str) -> bool {
    let mut client = logged_in(secured);
    if !request.starts_with("Open") {
        let id = fresh_id();
        client.request(id, resume(own.session, &SECRET));
        client.session_state(id);
    }
    let id = fresh_id();
    client.request(id, example(request, secured, own));
    loop {
        let response = client.receive().expect("a response");
        if response.id == id {
            let Some(Body::Refused(no)) = response.body else { return true };
            assert!(no.code() != Code::NotAllowed || no.message.contains("an administrator can"));
            return no.code() != Code::NotAllowed;
        }
    }
}

/// Builds a request that targets `a/b` and has as few side effects as possible.
fn example(request: &str, secured: &SecuredServer, own: &HeldLock) -> RequestBody {
    // A table.
    const UNKNOWN: u64 = 77;

    let (lock, acquire_id) = ("a/b".to_owned(), own.held);
    match request {
        "OpenSession" => open(fresh_id(), LONG_TTL_MS),
        "ResumeSession" => resume(own.session, &SECRET),
        "Heartbeat" => RequestBody::Heartbeat(wire::Heartbeat {}),
        "EndSession" => {
            let secret = SECRET.to_vec();
            RequestBody::EndSession(wire::EndSession { session: UNKNOWN, secret })
        }
        "GetOpening" => RequestBody::GetOpening(wire::GetOpening {}),
        // The row shows what the session needs. The acquire has its own response.
        "OpenAndAcquire" => open_and_acquire(&opening_of_another_cluster(), fresh_id(), false),
        "AbandonOpening" => RequestBody::AbandonOpening(wire::AbandonOpening {
            session: UNKNOWN,
            secret: SECRET.to_vec(),
            acquire: 1,
        }),
        "ReleaseAndClose" => {
            let end = Some(wire::EndOnce::default());
            RequestBody::ReleaseAndClose(wire::ReleaseAndClose { acquire: UNKNOWN, end })
        }
        "Replay" => RequestBody::Replay(wire::Acquire { lock, ..Default::default() }),
        "Authenticate" => {
            RequestBody::Authenticate(wire::Authenticate { token: secured.token.clone() })
        }
        "Acquire" => acquire("a/b"),
        "Reenter" => RequestBody::Reenter(wire::Reenter { lock, token: 1 }),
        "Release" => RequestBody::Release(wire::Release { acquire: UNKNOWN }),
        "Cancel" => RequestBody::Cancel(wire::Cancel { acquire: UNKNOWN, undo: false }),
        "BeginOnce" => RequestBody::BeginOnce(wire::BeginOnce {
            acquire: acquire_id,
            ..wire::BeginOnce::default()
        }),
        "BeginRun" => RequestBody::BeginRun(wire::BeginOnce {
            acquire: acquire_id,
            extra: true,
            ..wire::BeginOnce::default()
        }),
        "CatchUp" | "SetSchedule" => {
            let schedule = Some(wire::Schedule::default());
            let begin = wire::BeginOnce { acquire: acquire_id, schedule, ..Default::default() };
            match request {
                "CatchUp" => RequestBody::CatchUp(begin),
                _ => RequestBody::SetSchedule(begin),
            }
        }
        "EndOnce" => RequestBody::EndOnce(wire::EndOnce { acquire: UNKNOWN, ..Default::default() }),
        "GetLock" => {
            RequestBody::GetLock(wire::GetLock { lock, list_max: 0, with_same_name: false })
        }
        "ListLocks" => RequestBody::ListLocks(wire::ListLocks::default()),
        "GetSession" => RequestBody::GetSession(wire::GetSession { session: UNKNOWN }),
        "ListSessions" => RequestBody::ListSessions(wire::ListSessions::default()),
        "ClusterStatus" => RequestBody::ClusterStatus(wire::ClusterStatus::default()),
        "Watch" => RequestBody::Watch(wire::Watch { prefix: "a/".to_owned() }),
        "StopWatch" => RequestBody::StopWatch(wire::StopWatch { watch: UNKNOWN }),
        "Confirm" => RequestBody::Confirm(wire::Confirm { acquire: acquire_id }),
        "GetOnce" => RequestBody::GetOnce(wire::GetOnce { name: lock }),
        "ListOnces" => RequestBody::ListOnces(wire::ListOnces::default()),
        "Revoke" => RequestBody::Revoke(wire::Revoke {
            lock,
            if_token: 1,
            now: false,
            reason: String::new(),
        }),
        "RevokeSession" => RequestBody::RevokeSession(wire::RevokeSession {
            session: UNKNOWN,
            now: false,
            reason: String::new(),
        }),
        "AddMember" => RequestBody::AddMember(wire::AddMember::default()),
        "RemoveMember" => RequestBody::RemoveMember(wire::RemoveMember { node: UNKNOWN }),
        "TransferLeadership" => {
            RequestBody::TransferLeadership(wire::TransferLeadership { to: UNKNOWN })
        }
        "TakeBackup" => RequestBody::TakeBackup(wire::TakeBackup {}),
        "AddMembers" => RequestBody::AddMembers(wire::AddMembers::default()),
        "EndSilence" => RequestBody::EndSilence(wire::EndSilence {}),
        "ForgetOnce" => RequestBody::ForgetOnce(wire::ForgetOnce { name: lock, if_token: 1 }),
        "ResolveOnce" => {
            let resolution = Some(wire::resolve_once::Resolution::Forgotten(true));
            RequestBody::ResolveOnce(wire::ResolveOnce { name: lock, if_token: 1, resolution })
        }
        "SetOnceLimit" => RequestBody::SetOnceLimit(wire::SetOnceLimit { bytes_max: 1 << 30 }),
        "TrustOnces" => RequestBody::TrustOnces(wire::TrustOnces {}),
        "SetAccess" => {
            let change = Change::RemoveTokens("nobody".to_owned());
            let changes = vec![wire::AccessChange { change: Some(change) }];
            RequestBody::SetAccess(wire::SetAccess { changes, ..wire::SetAccess::default() })
        }
        "RevokeSessionsOf" => RequestBody::RevokeSessionsOf(wire::RevokeSessionsOf {
            id: "nobody".to_owned(),
            ..Default::default()
        }),
        "Http" => RequestBody::Http(wire::HttpRequest::default()),
        "GetAccess" => RequestBody::GetAccess(wire::GetAccess::default()),
        _ => panic!("add an example for the new request type {request}"),
    }
}
