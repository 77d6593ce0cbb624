//! Tests how real servers handle misbehaving connections. Memory use must stay bounded and the
//! cluster must stay available.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::process::{Command, Stdio};

use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::process::raise_file_limit;
use rustix::process::Pid;

use crate::home::{LOCKKEEPER, wait_for};

/// The client handshake of the native protocol, as documented in the protocol reference.
const HANDSHAKE: [u8; 12] = *b"\x89LOCKKPR\0\0\0\x01";

/// The first bytes of a peer connection.
const PEER_MAGIC: [u8; 8] = *b"LKPEER\0\x01";

fn connect(address: &str, first: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("the server accepts");
    // The write may fail if the server closes the connection immediately.
    let _ = stream.write_all(first);
    stream
}

/// Returns the resident memory of a process in bytes.
fn memory(pid: Pid) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the server runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a VmRSS line");
    let kilobytes = line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number");
    kilobytes << 10
}

/// Asserts that a lock can be acquired and released through any server.
fn assert_locks(servers: &Cluster) {
    let status = Command::new(LOCKKEEPER)
        .args(["lock", "beside-strangers", "--url", &servers.url_of(&[1, 2, 3]), "--", "true"])
        .stdin(Stdio::null())
        .status()
        .expect("the program runs");
    assert!(status.success());
}

/// Case LI-1: clients connect to both ports, declare a frame length such as -1, 0 or 2^31 - 1, and
/// then send nothing.
#[test]
fn li_1_server_does_not_preallocate_memory_for_a_declared_frame_length() {
    raise_file_limit();
    let servers = Cluster::of_three(LOCKKEEPER);
    assert_locks(&servers);
    let (clients, peers) = (servers.client_address(1), servers.peer(1));
    let before = memory(servers.pid(1));
    let mut connections = Vec::new();
    for index in 0..1_000_usize {
        let length: u32 = [u32::MAX, 0, 0x7fff_ffff, 0xffff][index % 4];
        connections.push(connect(&clients, &[&HANDSHAKE[..], &length.to_be_bytes()].concat()));
        let head = [length.to_le_bytes(), [0; 4]].concat();
        connections.push(connect(&peers, &[&PEER_MAGIC[..], &head].concat()));
    }
    assert_locks(&servers);
    let grown = memory(servers.pid(1)).saturating_sub(before);
    // Each connection uses a few kilobytes. Allocating the announced lengths would need terabytes.
    assert!(grown < 32 << 20, "{grown} bytes for {} connections", connections.len());
    drop(connections);
    assert_locks(&servers);
}

/// Idle connections must not prevent peers from reconnecting, for example after the leader fails.
#[test]
fn two_thousand_idle_connections_do_not_block_peer_connections() {
    raise_file_limit();
    let mut servers = Cluster::of_three(LOCKKEEPER);
    let mut connections = Vec::new();
    let mut flood = |servers: &Cluster| {
        for index in 0..2_000 {
            let sent = [&b""[..], &PEER_MAGIC[..3], &PEER_MAGIC[..], b"GET / HTTP"][index % 4];
            connections.push(connect(&servers.peer(index as u64 % 3 + 1), sent));
        }
    };
    flood(&servers);
    assert_locks(&servers);
    let leader = servers.leader();
    servers.kill(leader);
    assert_locks(&servers);
    servers.start_member(leader, &[]);
    flood(&servers);
    wait_for("all three servers are in contact", || {
        let status = servers.status(servers.leader())?;
        let has_recent_contact = |member: &serde_json::Value| {
            member["heard_ms_ago"].as_u64().is_none_or(|ago| ago < 1_000)
        };
        let members = status["members"].as_array()?;
        (members.len() == 3 && members.iter().all(has_recent_contact)).then_some(())
    });
    assert_locks(&servers);
}

/// Case OV-1: 100 clients start a watch and never read its events. The server buffers a limited
/// amount of data for each client and then closes the watch.
#[test]
fn ov_1_watch_clients_that_never_read_use_bounded_server_memory() {
    const WATCHES: u64 = 100;
    raise_file_limit();
    let servers = Cluster::of_three(LOCKKEEPER);
    let before = memory(servers.pid(1));
    // A request with ID 1 (field 1) and an empty watch (field 35), which matches every lock.
    let watch = [&HANDSHAKE[..], &[0, 0, 0, 5], &[0x08, 0x01, 0x9a, 0x02, 0x00]].concat();
    let connections: Vec<_> =
        (0..WATCHES).map(|_| connect(&servers.client_address(1), &watch)).collect();
    let bench = Command::new(LOCKKEEPER)
        .args(["bench", "uncontended", "--workers", "64", "--sessions", "4"])
        .args(["--duration", "3s", "--warm-up", "1s", "--url", &servers.url()])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .expect("the program runs");
    assert!(bench.success());
    let grown = memory(servers.pid(1)).saturating_sub(before);
    // Allow 1 MiB of queued events, 1 MiB being written, and overhead from buffer growth.
    assert!(grown < WATCHES * (4 << 20), "{grown} bytes for {WATCHES} watches");
    assert_locks(&servers);
    drop(connections);
}
