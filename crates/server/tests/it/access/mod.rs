//! Access control in every protocol. For each request in the protocol definitions, the tests
//! determine the required permission and record it in a table. Set `UPDATE=1` to regenerate the
//! tables, and then review the diff.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;

use lockkeeper_test_support::pki::write_private;
use lockkeeper_test_support::wait::eventually;
use lockkeeper_tls::{Authority, Pin, Token};
use lockkeeper_wire::native::{
    self as wire, AccessChange, Rule, SetAccess, access_change::Change,
    request::Body as RequestBody, response::Body,
};

use crate::harness::{Client, Running, TIMEOUT};

mod anonymous;
mod audit;
mod consul;
mod etcd;
mod http;
mod leases;
mod names;
mod native;
mod quotas;
mod revocation;
mod web;
mod zookeeper;

/// The name of the client whose permissions are tested.
const NAME: &str = "ci";

/// A server with access control enabled, and an administrator connection to it.
struct SecuredServer {
    server: Running,
    administrator: Client<UnixStream>,
    requests: u64,
    token: String,
    /// The resource name in the test client's only rule.
    rule: Option<String>,
}

impl SecuredServer {
    fn start() -> Self {
        Self::start_in(tempfile::tempdir().unwrap())
    }

    fn start_in(directory: tempfile::TempDir) -> Self {
        Self::start_as(directory, false)
    }

    /// Starts a server. If `insecure` is set, it only reports denials.
    fn start_as(directory: tempfile::TempDir, insecure: bool) -> Self {
        let file = directory.path().join("cluster.pem");
        write_private(&file, &Authority::generate().unwrap().reveal().unwrap());
        let server = Running::start_in(directory, |config| {
            config.tls = Some(file);
            config.insecure = insecure;
            config.zookeeper.listen = Some("127.0.0.1:0".to_owned());
            config.consul.listen = Some("127.0.0.1:0".to_owned());
            config.etcd = Some(Default::default());
            config.zookeeper.reconfig = true;
        });
        let socket = UnixStream::connect(server.data_dir().join("admin.sock")).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let token = Token::new(Pin([0; 16]), false, [7; 16]);
        let hash = token.secret_sum().to_vec();
        let mut secured = Self {
            server,
            administrator: Client::new(socket),
            requests: 0,
            token: token.reveal(),
            rule: None,
        };
        let new = wire::NewToken { name: NAME.to_owned(), sum: hash, only: false };
        secured.change(vec![Change::AddToken(new)]);
        secured
    }

    fn change(&mut self, changes: Vec<Change>) {
        self.requests += 1;
        let changes = changes.into_iter().map(|change| AccessChange { change: Some(change) });
        let changes = changes.collect();
        let set = SetAccess { changes, ..SetAccess::default() };
        self.administrator.request(self.requests, RequestBody::SetAccess(set));
        assert_eq!(self.administrator.response(self.requests), Body::Done(wire::Done {}));
    }

    /// Waits until the cluster has raised its feature level.
    fn at_newest_level(mut self) -> Self {
        eventually("the feature level is raised", || {
            self.requests += 1;
            let status = RequestBody::ClusterStatus(wire::ClusterStatus::default());
            self.administrator.request(self.requests, status);
            let status = self.administrator.response(self.requests);
            matches!(status, Body::Cluster(it) if it.feature_level == it.supported_feature_level)
        });
        self
    }

    /// Creates another client with `right` on `on`, and returns its access token.
    fn add_client(&mut self, name: &str, right: wire::Right, on: &str) -> String {
        let token = Token::new(Pin([0; 16]), false, [name.as_bytes()[0]; 16]);
        let (name, sum) = (name.to_owned(), token.secret_sum().to_vec());
        let rule = Rule { id: name.clone(), right: right.into(), name: on.to_owned() };
        let new = wire::NewToken { name, sum, only: false };
        self.change(vec![Change::AddToken(new), Change::Allow(rule)]);
        token.reveal()
    }

    /// Opens a native connection that is authenticated with `token`.
    fn connect_as(&self, token: &str) -> Client {
        let (mut client, id) = (self.server.connect(), u64::MAX);
        client
            .request(id, RequestBody::Authenticate(wire::Authenticate { token: token.to_owned() }));
        assert_eq!(client.response(id), Body::Done(wire::Done {}));
        client
    }

    /// Replaces the test client's rule with `allowed`.
    fn allow_only(&mut self, allowed: Option<(wire::Right, &str)>) {
        let rule = |right: wire::Right, name: &str| Rule {
            id: NAME.to_owned(),
            right: right.into(),
            name: name.to_owned(),
        };
        let before =
            self.rule.take().map(|name| Change::Withdraw(rule(wire::Right::Unspecified, &name)));
        let after = allowed.map(|(right, name)| Change::Allow(rule(right, name)));
        self.rule = allowed.map(|(_, name)| name.to_owned());
        let changes: Vec<_> = before.into_iter().chain(after).collect();
        if !changes.is_empty() {
            self.change(changes);
        }
    }
}

const RIGHTS: [wire::Right; 4] =
    [wire::Right::Read, wire::Right::Write, wire::Right::Operate, wire::Right::Admin];

/// The names used in the rules under test. Each has a different scope relative to the resource that
/// the request targets.
struct Scopes {
    itself: &'static str,
    parent: &'static str,
    child: &'static str,
    sibling: &'static str,
}

/// Builds a table of the lowest permission that allows each request, with one column per rule
/// scope.
fn table(
    secured: &mut SecuredServer,
    scopes: &Scopes,
    requests: &[String],
    mut is_allowed: impl FnMut(&mut SecuredServer, &str) -> bool,
) -> String {
    let scopes = [scopes.itself, scopes.parent, scopes.child, scopes.sibling, "*"];
    let mut least = vec![[None; 5]; requests.len()];
    secured.allow_only(None);
    let is_free: Vec<bool> = requests.iter().map(|it| is_allowed(secured, it)).collect();
    for (at, scope) in scopes.into_iter().enumerate() {
        for right in RIGHTS {
            if right == wire::Right::Admin && scope != "*" {
                continue;
            }
            secured.allow_only(Some((right, scope)));
            for (row, request) in requests.iter().enumerate().filter(|(row, _)| !is_free[*row]) {
                let is_allowed = is_allowed(secured, request);
                let known = &mut least[row][at];
                assert!(
                    known.is_none() || is_allowed,
                    "{request}: {right:?} on {scope} is denied, but less is allowed"
                );
                *known = known.or(is_allowed.then_some(right));
            }
        }
    }
    let mut text = format!("{:<22}", "request");
    for scope in ["itself", "parent", "child", "sibling", "every"] {
        write!(text, "{scope:<9}").unwrap();
    }
    for (row, request) in requests.iter().enumerate() {
        write!(text, "\n{request:<22}").unwrap();
        for right in least[row] {
            let shown = match right {
                _ if is_free[row] => "nothing".to_owned(),
                None => "–".to_owned(),
                Some(right) => right.as_str_name().to_lowercase(),
            };
            write!(text, "{shown:<9}").unwrap();
        }
    }
    text.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// Compares a table with the golden file `name`.
fn compare(name: &str, found: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/access").join(name);
    if std::env::var_os("UPDATE").is_some() {
        fs::write(&path, found).unwrap();
    }
    let expected = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        expected == found,
        "{} is out of date (UPDATE=1 regenerates it):\n{found}",
        path.display()
    );
}
