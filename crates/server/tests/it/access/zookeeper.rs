//! Access control for the ZooKeeper protocol.

use lockkeeper_wire::jute::{
    AddWatchMode, Check, CreateOp, Delete, ErrorCode, Multi, Op, OpCode, Read, ReadOp, Reconfig,
    Request, SetAcl, SetData, SetWatches, Strings, WatcherType,
};
use lockkeeper_wire::native as wire;

use super::{NAME, Scopes, SecuredServer, compare, table};
use crate::zookeeper::acls::{acl_of, create_with_acl, entry};
use crate::zookeeper::client::{OPEN, Zk, get_data, new_node, results, set_data};

const SCOPES: Scopes = Scopes { itself: "/a/b", parent: "/a", child: "/a/b/c", sibling: "/a/b2" };

pub(super) fn logged_in(secured: &SecuredServer) -> Zk {
    let mut zk = Zk::new(&secured.server);
    assert_eq!(zk.auth("digest", &format!("{NAME}:{}", secured.token)), ErrorCode::OK);
    zk
}

#[test]
fn each_zookeeper_operation_requires_the_expected_permission() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((wire::Right::Write, "*")));
    let mut zk = logged_in(&secured);
    for path in ["/a", "/a/b", "/a/b/c"] {
        zk.create(path, 0);
    }
    let requests = OpCode::ALL.iter().filter(|op| example(**op).is_some());
    let requests: Vec<_> = requests.map(|op| op.name().unwrap().to_owned()).collect();
    let found = table(&mut secured, &SCOPES, &requests, |secured, name| {
        let op = OpCode::ALL.iter().find(|op| op.name() == Some(name)).unwrap();
        is_allowed(secured, *op)
    });
    compare("zookeeper.txt", &found);
}

fn is_allowed(secured: &SecuredServer, op: OpCode) -> bool {
    let mut zk = logged_in(secured);
    let (error, body) = zk.call(&example(op).unwrap());
    let part = format!("error {}", ErrorCode::NO_AUTH.0);
    let is_multi = matches!(op, OpCode::MULTI | OpCode::MULTI_READ) && error == ErrorCode::OK;
    error != ErrorCode::NO_AUTH && !(is_multi && results(&body).contains(&part))
}

/// Builds a request that targets `/a/b` and has no effect, for example because its version is
/// wrong. Returns `None` for opcodes that clients do not send as standalone requests.
fn example(op: OpCode) -> Option<Request<'static>> {
    let path = Some("/a/b");
    let read = Read { path, watch: true };
    let watches = || SetWatches {
        relative_zxid: 0,
        data: Strings::of([path]),
        exist: Strings::of([]),
        child: Strings::of([]),
    };
    let create = |op| Request::Create(new_node(op, "/a/b", 0));
    Some(match op {
        OpCode::CREATE => create(CreateOp::Create),
        OpCode::CREATE2 => create(CreateOp::Create2),
        OpCode::CREATE_CONTAINER => Request::Create(new_node(CreateOp::Container, "/a/b", 4)),
        OpCode::CREATE_TTL => {
            let mut new = new_node(CreateOp::Ttl, "/a/b", 5);
            new.ttl_ms = 60_000;
            Request::Create(new)
        }
        OpCode::DELETE => Request::Delete(Delete { path, version: 99 }),
        OpCode::EXISTS => Request::Exists(read),
        OpCode::GET_DATA => Request::GetData(read),
        OpCode::SET_DATA => set_data("/a/b", None, 99),
        OpCode::GET_ACL => Request::GetAcl(path),
        OpCode::SET_ACL => {
            let acl = lockkeeper_wire::jute::Acls::of([OPEN]);
            Request::SetAcl(SetAcl { path, acl, version: 99 })
        }
        OpCode::GET_CHILDREN => Request::GetChildren(read),
        OpCode::GET_CHILDREN2 => Request::GetChildren2(read),
        OpCode::SYNC => Request::Sync(path),
        OpCode::MULTI => {
            let check = Op::Check(Check { path, version: 0 });
            let set = Op::SetData(SetData { path, data: None, version: 99 });
            Request::Multi(Multi::of([check, set]))
        }
        OpCode::MULTI_READ => Request::MultiRead(Multi::of([ReadOp::GetData(read)])),
        OpCode::RECONFIG => {
            let (joining, leaving, new_members) = (None, Some("77"), None);
            Request::Reconfig(Reconfig { joining, leaving, new_members, current_config: 99 })
        }
        OpCode::CHECK_WATCHES => Request::CheckWatches(path, WatcherType::Any),
        OpCode::REMOVE_WATCHES => Request::RemoveWatches(path, WatcherType::Any),
        OpCode::SET_WATCHES => Request::SetWatches(watches()),
        OpCode::SET_WATCHES2 => Request::SetWatches2 {
            watches: watches(),
            persistent: Strings::of([]),
            persistent_recursive: Strings::of([]),
        },
        OpCode::ADD_WATCH => Request::AddWatch(path, AddWatchMode::Persistent),
        OpCode::GET_EPHEMERALS => Request::GetEphemerals(path),
        OpCode::GET_ALL_CHILDREN_NUMBER => Request::GetAllChildrenNumber(path),
        OpCode::WHO_AM_I => Request::WhoAmI,
        OpCode::CLOSE_SESSION => Request::CloseSession,
        // These use a reserved xid or are part of authentication.
        OpCode::PING | OpCode::AUTH | OpCode::SASL => return None,
        // These occur only inside a multi, or are never sent by clients.
        OpCode::CHECK | OpCode::DELETE_CONTAINER | OpCode::CREATE_SESSION | OpCode::ERROR => {
            return None;
        }
        _ => panic!("add an example for the new opcode {op}"),
    })
}

#[test]
fn removing_an_access_token_closes_its_zookeeper_connections() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((wire::Right::Write, "/a")));
    let mut zk = logged_in(&secured);
    zk.create("/a", 0);
    secured.change(vec![wire::access_change::Change::RemoveTokens(NAME.to_owned())]);
    zk.assert_closed();
    let token = secured.token.clone();
    assert_eq!(
        Zk::new(&secured.server).auth("digest", &format!("{NAME}:{token}")),
        ErrorCode::AUTH_FAILED
    );
}

/// A watch stops delivering events when the client loses the permission that allowed it.
#[test]
fn watch_stops_delivering_events_when_its_access_rule_is_removed() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((wire::Right::Write, "/a")));
    let (mut watcher, mut writer) = (logged_in(&secured), logged_in(&secured));
    writer.create("/a", 0);
    writer.get("/zookeeper/config");
    watcher.done(&Request::AddWatch(Some("/a"), AddWatchMode::Persistent));
    writer.set("/a", "1");
    assert_eq!(watcher.events().len(), 1);
    secured.allow_only(Some((wire::Right::Write, "/b")));
    let (id, name) = ("anyone".to_owned(), "/a/x".to_owned());
    let right = wire::Right::Write.into();
    let rule = wire::Rule { id, right, name };
    secured.change(vec![wire::access_change::Change::Allow(rule)]);
    writer.create("/a/x", 0);
    assert!(watcher.events().is_empty(), "the client must not be notified without read access");
}

#[test]
fn auth_acl_expands_to_the_access_token_unless_a_user_has_authenticated() {
    let mut secured = SecuredServer::start();
    let (id, name, right) = ("anyone".to_owned(), "/a".to_owned(), wire::Right::Write.into());
    secured.change(vec![wire::access_change::Change::Allow(wire::Rule { id, right, name })]);
    let (mut zk, creator) = (logged_in(&secured), [entry(31, "auth", "")]);
    assert_eq!(create_with_acl(&mut zk, "/a", &creator), ErrorCode::OK);
    assert_eq!(acl_of(&mut zk, "/a"), [format!("31 token:{NAME}")]);
    logged_in(&secured).set("/a", "1");
    assert_eq!(Zk::new(&secured.server).fails(&set_data("/a", None, -1)), ErrorCode::NO_AUTH);
    // Clients copy the ACLs that they have read.
    assert_eq!(create_with_acl(&mut zk, "/a/copy", &[entry(31, "token", NAME)]), ErrorCode::OK);

    assert_eq!(zk.auth("digest", "user:pass"), ErrorCode::OK);
    assert_eq!(create_with_acl(&mut zk, "/a/private", &creator), ErrorCode::OK);
    assert_eq!(logged_in(&secured).fails(&set_data("/a/private", None, -1)), ErrorCode::NO_AUTH);
}

#[test]
fn reading_a_run_once_record_requires_write_permission() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((wire::Right::Write, "/a")));
    let (mut zk, record) = (logged_in(&secured), "/a/lockkeeper-once/job");
    for path in ["/a", "/a/lockkeeper-once", record] {
        zk.create(path, 0);
    }
    zk.get(record);
    secured.allow_only(Some((wire::Right::Read, "*")));
    assert_eq!(zk.children("/a/lockkeeper-once"), ["job"]);
    assert_eq!(zk.fails(&get_data(record, false)), ErrorCode::NO_AUTH);

    let read = ReadOp::GetData(Read { path: Some(record), watch: false });
    let (_, body) = zk.call(&Request::MultiRead(Multi::of([read])));
    assert_eq!(results(&body), ["error -102"]);
}
