//! ZooKeeper admin interfaces: four-letter words, `/commands` and metrics.

use std::io::{Read, Write};

use lockkeeper_server::Whitelist;
use lockkeeper_wire::jute::OpCode;

use super::client::{SHORT_MS, Zk, exists, get_data};
use super::{connect, start, start_with};
use crate::harness::{Running, eventually, http};

/// Sends a four-letter word and returns the complete response.
fn send_word(server: &Running, word: &[u8]) -> String {
    let mut zk = Zk::raw(server);
    zk.write(word);
    let mut response = String::new();
    zk.stream.read_to_string(&mut response).unwrap();
    response
}

fn open_to_all() -> Running {
    start_with(|config| config.zookeeper.words_whitelist = Whitelist::All)
}

#[test]
fn four_letter_word_gets_a_response_and_closes_the_connection() {
    let server = open_to_all();
    let mut zk = connect(&server);
    zk.create("/a", 1);
    zk.done(&exists("/a", true));
    let session = format!("0x{:x}", zk.session);
    assert_eq!(send_word(&server, b"ruok"), "imok");
    assert_eq!(send_word(&server, b"isro\n"), "rw");
    let output = send_word(&server, b"srvr");
    assert!(output.starts_with("Zookeeper version: 3.9.5-lockkeeper-"), "{output}");
    assert!(output.contains("\nMode: standalone\nNode count: 6\n"), "{output}");
    assert!(output.contains("\nConnections: 2\n"), "{output}");
    let output = send_word(&server, b"cons");
    assert!(output.contains(&format!(",sid={session},lop=EXIS,")), "{output}");
    let output = send_word(&server, b"dump");
    assert!(
        output.contains(&format!("Sessions with Ephemerals (1):\n{session}:\n\t/a\n")),
        "{output}"
    );
    assert_eq!(send_word(&server, b"wchs"), "1 connections watching 1 paths\nTotal watches:1\n");
    assert_eq!(send_word(&server, b"wchc"), format!("{session}\n\t/a\n\n"));
    assert_eq!(send_word(&server, b"wchp"), format!("/a\n\t{session}\n\n"));
    let output = send_word(&server, b"mntr");
    assert!(output.contains("\nzk_ephemerals_count\t1\n"), "{output}");
    let output = send_word(&server, b"conf");
    let port = server.zookeeper.unwrap().port();
    assert!(output.starts_with(&format!("clientPort={port}\nsecureClientPort=-1\n")), "{output}");
    let output = send_word(&server, b"dirs");
    let bytes = output.lines().next().unwrap().strip_prefix("datadir_size: ").unwrap();
    assert!(bytes.parse::<u64>().unwrap() > 0, "{output}");
    assert_eq!(send_word(&server, b"stmk\0\0\0\0\0\0\x01\x02"), "258");
    zk.close();
}

#[test]
fn stat_command_counts_requests_since_the_last_reset() {
    let server = open_to_all();
    let mut zk = connect(&server);
    for _ in 0..10 {
        zk.done(&exists("/", false));
    }
    let received = |server: &Running| -> u64 {
        let output = send_word(server, b"stat");
        let line = output.lines().find_map(|line| line.strip_prefix("Received: "));
        line.unwrap().parse().unwrap()
    };
    let before = received(&server);
    assert!(before >= 10, "{before}");
    zk.done(&get_data("/", false));
    assert_eq!(received(&server), before + 1);
    assert_eq!(send_word(&server, b"srst"), "Server stats reset.\n");
    assert_eq!(received(&server), 0);
    assert_eq!(send_word(&server, b"crst"), "Connection stats reset.\n");
    assert!(send_word(&server, b"cons").contains("recved=0,"));
    zk.close();
}

#[test]
fn only_whitelisted_four_letter_words_are_executed() {
    let server = start();
    assert!(send_word(&server, b"srvr").contains("\nMode: standalone\n"));
    let output = "mntr is not executed because it is not in the whitelist.\n";
    assert_eq!(send_word(&server, b"mntr"), output);
    // An unknown word is parsed as a frame length, which exceeds the limit.
    assert_eq!(send_word(&server, b"lsnr"), "");
}

#[test]
fn four_letter_word_may_arrive_byte_by_byte() {
    let server = open_to_all();
    let mut zk = Zk::raw(&server);
    for letter in b"ruok" {
        zk.write(&[*letter]);
    }
    let mut response = String::new();
    zk.stream.read_to_string(&mut response).unwrap();
    assert_eq!(response, "imok");
    let mut zk = Zk::raw(&server);
    zk.stream.write_all(b"stmk\0\0").unwrap();
    zk.stream.shutdown(std::net::Shutdown::Write).unwrap();
    zk.assert_closed();
}

#[test]
fn admin_commands_are_served_over_http() {
    let server = start();
    let mut zk = connect(&server);
    zk.create("/a", 1);
    let get = |path: &str| {
        let response =
            http(&server, &format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"));
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{path}: {head}");
        body.to_owned()
    };
    assert!(get("/commands").contains("/commands/ruok"));
    let json = |path: &str| serde_json::from_str::<serde_json::Value>(&get(path)).unwrap();
    assert_eq!(json("/commands/ruok"), serde_json::json!({ "command": "ruok", "error": null }));
    let stats = json("/commands/stat");
    assert_eq!(stats["command"], "stats");
    assert_eq!(stats["server_stats"]["server_state"], "standalone");
    assert_eq!(stats["connections"].as_array().unwrap().len(), 1);
    assert_eq!(json("/commands/monitor")["ephemerals_count"], 1);
    assert!(json("/commands/nonsense")["error"].as_str().unwrap().contains("nonsense"));
    zk.close();
}

#[test]
fn admin_commands_are_disabled_without_a_zookeeper_listener() {
    let server = Running::start();
    let response =
        http(&server, "GET /commands/ruok HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
    assert!(!metrics(&server).contains("znode_count"));
}

#[test]
fn metrics_include_zookeeper_compatible_and_lockkeeper_specific_names() {
    let server = start_with(|config| {
        config.zookeeper.metrics_prefixes = vec!["/dedup".to_owned()];
    });
    let mut zk = connect(&server);
    zk.create("/dedup", 0);
    zk.create("/dedup/key", 0);
    zk.create("/dedup/key/lock-", 3);
    zk.create("/dedup/key/lock-", 3);
    zk.done(&exists("/dedup/key/lock-0000000000", true));
    zk.delete("/dedup/key/lock-0000000000");
    let output = metrics(&server);
    for line in [
        "ephemerals_count 1",
        "zk_watch_notifications_total{prefix=\"/dedup\"} 1",
        "zk_ephemeral_nodes_total{prefix=\"/dedup/key\"} 1",
        "zk_quorum_size 1",
        "zk_ensemble_size 1",
        "zk_session_expired_total 0",
        "zk_operation_latency_ms_count{operation=\"create\"} 4",
    ] {
        assert!(output.lines().any(|it| it == line), "{line} in {output}");
    }
    assert!(output.ends_with("# EOF\n") && output.matches("# EOF").count() == 1);
    assert!(OpCode::ALL.len() < 40, "each opcode has a histogram, so their number must stay small");
    let mut short = Zk::with_timeout(&server, SHORT_MS);
    short.create("/mine", 1);
    drop(short);
    eventually("a session expires", || metrics(&server).contains("zk_session_expired_total 1\n"));
    zk.close();
}

fn metrics(server: &Running) -> String {
    let accept = "Accept: application/openmetrics-text; version=1.0.0\r\n";
    let response = http(server, &format!("GET /metrics HTTP/1.0\r\nHost: a\r\n{accept}\r\n"));
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

#[test]
fn unread_dumps_count_toward_the_client_memory_limit() {
    const PAGE: &str = "GET /commands/dump HTTP/1.0\r\n\r\n";
    let server = start_with(|config| {
        config.zookeeper.words_whitelist = Whitelist::All;
        config.client_bytes_max = 32 << 20;
    });
    // The dump is larger than the socket buffers.
    let (mut zk, name) = (connect(&server), "n".repeat(100_000));
    (0..200).for_each(|index| drop(zk.create(&format!("/{name}{index}"), 1)));
    let start_reading = |mut stream: std::net::TcpStream, request: &str| {
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_exact(&mut [0]).unwrap();
        stream
    };

    let unread = start_reading(Zk::raw(&server).stream, "dump");
    assert!(send_word(&server, b"dump").contains("does not fit in client_bytes_max"));
    assert_eq!(send_word(&server, b"ruok"), "imok");
    drop(unread);
    eventually("a whole dump", || send_word(&server, b"dump").len() > 20_000_000);

    eventually("a whole page", || http(&server, PAGE).len() > 20_000_000);
    let _unread = start_reading(server.connect_raw(), PAGE);
    assert!(http(&server, PAGE).contains("503 Service Unavailable"));
}
