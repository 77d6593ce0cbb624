//! Server startup, shutdown and restart.

use std::os::unix::net::UnixStream;
use std::time::Duration;

use lockkeeper_node::{Environment, Timers};
use lockkeeper_server::{Server, ServerConfig};
use lockkeeper_wire::native::{
    self as wire, refused::Code, request::Body as RequestBody, response::Body,
};

use crate::harness::{
    Client, LONG_TTL_MS, Members, Running, SECRET, acquire, fresh_id, http, open, resume, runtime,
    start_error,
};

#[test]
fn a_port_in_use_is_reported() {
    let server = Running::start();
    let directory = tempfile::tempdir().unwrap();
    let mut config = ServerConfig::loopback(1, directory.path().to_owned());
    config.listen = Some(server.address.to_string());
    let message = start_error(config).to_string();
    assert!(message.contains(&server.address.to_string()), "{message}");
    assert!(message.contains("another process is using"), "{message}");
    server.assert_serves();
}

#[test]
fn only_a_stale_unix_socket_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("lockkeeper.sock");
    let listen = |config: &mut ServerConfig| config.listen_unix = Some(path.clone());
    let refused = || {
        let mut config = ServerConfig::loopback(1, directory.path().join("data"));
        listen(&mut config);
        start_error(config).to_string()
    };
    std::fs::write(&path, "precious").unwrap();
    let message = refused();
    for part in [path.to_str().unwrap(), "is not a socket", "listen_unix"] {
        assert!(message.contains(part), "{message}");
    }
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
    std::fs::remove_file(&path).unwrap();

    // A socket file remains after its process exits.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let server = Running::start_with(listen);
    let message = refused();
    assert!(message.contains("another process is using"), "{message}");
    UnixStream::connect(&path).unwrap();

    // The server does not remove a file that has replaced its socket.
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, "precious").unwrap();
    server.stop();
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
}

#[test]
fn a_data_directory_in_use_is_reported() {
    let server = Running::start();
    let message = start_error(ServerConfig::loopback(1, server.data_dir().to_owned())).to_string();
    assert!(message.contains(&server.data_dir().display().to_string()), "{message}");
    assert!(message.contains("in use"), "{message}");
    server.assert_serves();
}

#[test]
fn invalid_configuration_prevents_startup() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = ServerConfig::loopback(1, directory.path().to_owned());
    config.listen = Some("0.0.0.0:0".to_owned());
    let message = start_error(config).to_string();
    assert!(message.contains("`insecure = true`"), "{message}");
}

#[test]
fn graceful_stop_notifies_clients_and_preserves_sessions() {
    let server = Running::start();
    let session = fresh_id();
    let mut client = server.connect();
    client.open(session);
    let token = client.acquire(2, "a");

    let data_dir = server.stop();
    client.goodbye();
    let server = Running::start_in(data_dir, |_| {});
    let mut client = server.connect();
    client.request(3, resume(session, &SECRET));
    let state = client.session_state(3);
    assert_eq!((state.holds[0].lock.as_str(), state.holds[0].token), ("a", token));
    server.assert_serves();
}

#[test]
fn clients_keep_their_locks_when_the_leader_stops() {
    let members = Members::three();
    let mut servers: Vec<Running> = (1..=3).map(|id| members.start(id, |_| {})).collect();
    let session = fresh_id();
    let (leader, mut client, token) = with_a_lock_at_the_leader(&servers, session);

    servers.remove(leader).stop();
    client.goodbye();
    // The session and its holds can be resumed on any other server.
    let mut client = servers[0].connect();
    client.request(100, resume(session, &SECRET));
    let state = client.session_state(100);
    assert_eq!((state.holds[0].lock.as_str(), state.holds[0].token), ("a", token));
    client.request(101, RequestBody::Heartbeat(wire::Heartbeat {}));
    assert_eq!(client.response(101), Body::HeartbeatConfirmed(wire::HeartbeatConfirmed::default()));
}

/// Connects to the leader and acquires the lock `a`. Returns the leader's index, the client and the
/// fencing token.
pub(crate) fn with_a_lock_at_the_leader(servers: &[Running], session: u64) -> (usize, Client, u64) {
    loop {
        for (index, server) in servers.iter().enumerate() {
            let mut client = server.connect();
            client.request(1, RequestBody::ClusterStatus(wire::ClusterStatus::default()));
            let Body::Cluster(cluster) = client.response(1) else { panic!("no status") };
            if cluster.leader == cluster.node && cluster.hold_count == 0 {
                client.request(2, open(session, LONG_TTL_MS));
                if let Body::SessionState(_) = client.response(2) {
                    let Body::Granted(granted) = client.call_with_retry(3, &acquire("a")) else {
                        panic!("an uncontended lock must be granted");
                    };
                    return (index, client, granted.token);
                }
            }
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn idle_http_connections_do_not_block_shutdown() {
    let server = Running::start();
    let idle = server.connect_raw();
    std::io::Write::write_all(&mut &idle, b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    assert!(http(&server, "HEAD /livez HTTP/1.0\r\n\r\n").starts_with("HTTP/1."));
    server.stop();
}

#[test]
fn embedded_node_becomes_idle_after_its_last_client_disconnects() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("lockkeeper.sock");
    // The socket of a crashed server is replaced.
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let data_dir = directory.path().join("data");
    let mut config = ServerConfig::embedded(data_dir, socket.clone(), Duration::from_millis(50));
    config.node.free_space_bytes_min = 0;
    // Use WAN timers, as the harness does, so that a slow disk does not fail requests.
    config.node.timers = Timers::WAN;

    runtime().block_on(async {
        let server = Server::start(config, Environment::system()).await.unwrap();
        assert_eq!(server.addresses(), [format!("unix:{}", socket.display())]);
        let user = std::thread::spawn({
            let socket = socket.clone();
            move || {
                let mut client = Client::new(UnixStream::connect(&socket).unwrap());
                client.open(fresh_id());
                client.acquire(2, "a");
                let end = wire::EndSession::default();
                client.request(3, RequestBody::EndSession(end));
                while client.receive().unwrap().id != 3 {}
            }
        });
        tokio::task::spawn_blocking(move || user.join().unwrap()).await.unwrap();
        server.idle().await;
        server.stop().await;
    });
    assert!(!socket.exists());
}

#[test]
fn sessions_created_before_a_host_reboot_are_ended_at_startup() {
    let start = |data_dir| {
        Running::start_in(data_dir, |config| config.ends_sessions_of_earlier_boots = true)
    };
    let server = start(tempfile::tempdir().unwrap());
    let session = fresh_id();
    let mut client = server.connect();
    client.open(session);
    client.acquire(2, "a");

    // The session survives a restart within the same boot.
    let server = start(server.stop());
    let mut client = server.connect();
    client.request(3, resume(session, &SECRET));
    assert_eq!(client.session_state(3).holds.len(), 1);

    let data_dir = server.stop();
    std::fs::write(data_dir.path().join("boot-id"), "another boot").unwrap();
    let server = start(data_dir);
    let mut client = server.connect();
    client.request(4, resume(session, &SECRET));
    assert_eq!(client.rejection(4).code(), Code::UnknownSession);
    client.open(fresh_id());
    client.acquire(5, "a");
}
