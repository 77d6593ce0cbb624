use lockkeeper_node::Start;

use super::*;

fn read(line: &str, variables: &[(&str, &str)]) -> Result<(ServerConfig, Vec<String>), String> {
    let arguments: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    let data_dir = (!line.contains("--data-dir")).then_some(&("ETCD_DATA_DIR", "/data"));
    let has_insecure = variables.iter().any(|(name, _)| *name == "LOCKKEEPER_INSECURE");
    let insecure = (!has_insecure).then_some(&("LOCKKEEPER_INSECURE", "true"));
    let variables = variables.iter().chain(data_dir).chain(insecure);
    let variables: Vec<_> = variables.map(|&(name, it)| (name.into(), it.into())).collect();
    match EtcdCommand::read(&arguments, &variables)? {
        EtcdCommand::Serve { config, warnings } => Ok((*config, warnings)),
        EtcdCommand::Print(text) => Err(text),
    }
}

#[test]
fn defaults_match_etcd() {
    let (config, warnings) =
        read("", &[("ETCD_VERSION", "3.6.1"), ("ETCD_DISCOVERY", "")]).unwrap();
    assert_eq!((config.node.id, config.node.start), (1, Start::Single));
    assert_eq!(config.listen.as_deref(), Some("127.0.0.1:2379"));
    assert_eq!(config.node.timers.election_min, Duration::from_secs(1));
    assert!(warnings.is_empty(), "{warnings:?}");
}

#[test]
fn plaintext_listener_needs_an_explicit_http_url() {
    let secure = ("LOCKKEEPER_INSECURE", "false");
    let clients = "--listen-client-urls https://localhost:1 --auto-tls";
    let peers = "--listen-peer-urls https://localhost:2 --peer-auto-tls";
    let both = format!("{clients} {peers}");
    for line in ["--listen-client-urls http://localhost:1", "--listen-peer-urls http://[::1]:2"] {
        read(line, &[secure]).unwrap();
    }
    read(&both, &[secure]).unwrap();

    for (line, flag) in [("", "client"), (peers, "client"), (clients, "peer")] {
        let error = read(line, &[secure]).unwrap_err();
        assert!(error.contains(&format!("Set --listen-{flag}-urls")), "{line}: {error}");
    }
    let error = read(&both, &[secure, ("LOCKKEEPER_CONSUL_LISTEN", "127.0.0.1:3")]).unwrap_err();
    assert!(error.contains("consul_listen") && error.contains("LOCKKEEPER_INSECURE"), "{error}");
}

#[test]
fn initial_member_ids_do_not_depend_on_list_order() {
    let start = |list| {
        let line =
            format!("-name b --initial-advertise-peer-urls=http://b:1 --initial-cluster {list}");
        let node = read(&line, &[]).unwrap().0.node;
        (node.id, node.start)
    };
    let sorted = start("a=http://a:1,b=http://b:1,c=http://c:1");
    assert_eq!(sorted, start("b=http://b:1,c=http://c:1,a=HTTP://a:1,"));
    assert_eq!(sorted.0, 2);
}

#[test]
fn etcd_limits_are_read_from_flags_and_environment_variables() {
    let line = "--max-txn-ops 1 --max-txn-ops=7 --unsafe-no-fsync --auto-compaction-retention 2 \
        --experimental-watch-progress-notify-interval=5s --quota-backend-bytes 8589934592 \
        --auth-token=jwt,pub-key=a,ttl=3s --enable-v2=false";
    let variables = [
        ("ETCD_MAX_TXN_OPS", "9"),
        ("ETCD_MAX_REQUEST_BYTES", "4096\r"),
        ("LOCKKEEPER_LEADER_PRIORITY", "5"),
    ];
    let (config, warnings) = read(line, &variables).unwrap();
    let etcd = config.etcd.unwrap();
    assert_eq!(
        (etcd.txn_ops_max, etcd.request_bytes_max, etcd.quota()),
        (7, 4_096, KEYS_BYTES_MAX)
    );
    let times = [etcd.retention.unwrap(), etcd.progress_interval, etcd.token_ttl];
    assert_eq!(times.map(|time| time.as_secs()), [7_200, 5, 3]);
    assert_eq!(config.node.leader_priority, 5);
    assert!(warnings[0].contains("--quota-backend-bytes was reduced"), "{warnings:?}");
    assert!(warnings[1].ends_with("--unsafe-no-fsync"), "{warnings:?}");
}

#[test]
fn invalid_flags_produce_descriptive_errors() {
    let of_etcd = tempfile::tempdir().unwrap();
    std::fs::create_dir(of_etcd.path().join("member")).unwrap();
    let https = "--listen-client-urls https://127.0.0.1:1";
    for (line, part) in [
        ("--data-dri x", "did you mean --data-dir?"),
        ("--name", "--name needs a value"),
        ("--auto-tls false", "\"false\" is not a flag"),
        ("--listen-client-urls 127.0.0.1:1", "is not a URL like"),
        ("--initial-cluster a=http://a:1", "--name, \"default\""),
        ("--initial-cluster default=http://a:1", "use the same URL in both"),
        ("--force-new-cluster", "cluster restore"),
        ("--peer-cert-allowed-cn a", "would weaken access control"),
        (https, "requires --cert-file"),
        (&format!("{https} --auto-tls --client-cert-auth"), "requires --cert-file"),
        (&format!("{https} --cert-file a --key-file a --client-cert-auth"), "--trusted-ca-file"),
        (&format!("--data-dir {}", of_etcd.path().display()), "contains etcd data"),
    ] {
        let error = read(line, &[]).unwrap_err();
        assert!(error.contains(part), "{line}: {error}");
    }
}

#[test]
fn arbitrary_flag_values_do_not_panic() {
    let pieces =
        ["", "0", "-1", ",", "=", "é", "4294967295", "99999999999h", "http://", "a:1", "ttl="];
    for name in flags::USED.split_whitespace().map(|name| name.trim_end_matches('?')) {
        for (first, second) in pieces.iter().flat_map(|first| pieces.map(|it| (first, it))) {
            let line = format!("--{name}={first}{second}");
            assert!(read(&line, &[]).err().is_none_or(|error| error.contains(' ')), "{line}");
        }
    }
}

#[test]
fn container_defaults_are_accepted_and_misspelt_variables_are_reported() {
    let line = "--name a --initial-advertise-peer-urls http://0.0.0.0:2380 \
        --initial-cluster default=http://localhost:2380";
    let (config, warnings) = read(line, &[("ETCD_DATADIR", "x")]).unwrap();
    assert_eq!((config.node.start, config.node.advertise_peer), (Start::Single, None));
    assert!(warnings[0].ends_with("did you mean --data-dir?"), "{warnings:?}");
}

fn read_file(bytes: &[u8], line: &str) -> Result<(ServerConfig, Vec<String>), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    read(line, &[("ETCD_CONFIG_FILE", file.path().to_str().unwrap()), ("ETCD_NAME", "other")])
}

#[test]
fn config_file_replaces_flags_and_variables_in_every_encoding() {
    let text = "name: 'one' # a comment\nData-Dir: /from-file\nwal-dir:\ninitial-cluster: ~\n\
        max-txn-ops: 7\nexperimental-watch-progress-notify-interval: 5000000000\n\
        auto-compaction-retention: 1\nlog-outputs: [stderr]\nproxy: off\nforce-new-cluster: no\n\
        listen-client-urls: https://localhost:1\nlisten-peer-urls: https://localhost:2\n\
        client-transport-security: &tls\n  auto-tls: yes\n  allowed-cn: []\n\
        peer-transport-security:\n  <<: *tls\ndata-dri: x\nclient-cert-auth: true\n";
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [text.as_bytes(), windows.as_bytes(), &utf16] {
        let (config, warnings) = read_file(bytes, "--max-txn-ops 9 --force-new-cluster").unwrap();
        let (as_etcd, etcd) = (config.as_etcd.unwrap(), config.etcd.unwrap());
        assert_eq!((&*as_etcd.profile.name, config.node.data_dir), ("one", "/from-file".into()));
        assert_eq!((etcd.txn_ops_max, etcd.progress_interval.as_secs()), (7, 5));
        assert_eq!(etcd.retention, Some(Duration::from_secs(3_600)));
        assert!(matches!(as_etcd.client_tls, Some(Certificates::SelfSigned)));
        assert!(matches!(as_etcd.peer_tls, Some(Certificates::SelfSigned)));
        let parts = ["--max-txn-ops, --name", "client-cert-auth is", "--data-dir?", "log-outputs"];
        assert_eq!(warnings.len(), parts.len(), "{warnings:?}");
        assert!(warnings.iter().zip(parts).all(|(it, part)| it.contains(part)), "{warnings:?}");
    }
    assert!(read_file(b"# empty\n", "").unwrap_err().contains("data in default.etcd"));
}

#[test]
fn invalid_config_files_produce_descriptive_errors() {
    for (text, part) in [
        ("name: 'a", "invalid YAML"),
        ("name=a", "`key: value` lines"),
        ("name: a\0\nproxy: on", "not UTF-8 text"),
        ("name: {a: b}", "name cannot have nested values"),
        ("name: &a [*a]", "name cannot have nested values"),
        (&format!("name: {}", "[".repeat(99_999)), "invalid YAML"),
        (&format!("name:\n{}a", "- ".repeat(99_999)), "invalid YAML"),
        ("data-dir: a\nmax-txn-ops: many", "max-txn-ops=many is invalid"),
        ("force-new-cluster: yes", "cluster restore"),
        ("discovery-config: {endpoints: [a]}", "use --initial-cluster"),
        ("client-transport-security: {allowed-cn: [a]}", "would weaken access control"),
        ("peer-transport-security: {allowed-hostname: [a]}", "would weaken access control"),
    ] {
        let error = read_file(text.as_bytes(), "").unwrap_err();
        assert!(error.contains(part), "{text}: {error}");
    }
    assert!(read("--config-file /no/such", &[]).unwrap_err().starts_with("/no/such: "));
}

#[test]
fn retention_in_revision_mode_accepts_a_duration() {
    let retention = |value| {
        let line = format!("--auto-compaction-mode=revision --auto-compaction-retention={value}");
        let (config, warnings) = read(&line, &[]).unwrap();
        let etcd = config.etcd.unwrap();
        (etcd.retention, etcd.retention_revisions, warnings.len())
    };
    assert_eq!(retention("1000"), (None, Some(1_000), 0));
    assert_eq!(retention("1ms"), (None, Some(1_000_000), 0));
    assert_eq!(retention("5m"), (None, None, 1));
}

#[test]
fn repeated_listen_addresses_share_one_listener() {
    let line = "--auto-tls --advertise-client-urls http://a:1 --listen-client-urls \
        http://0.0.0.0:1,https://[::]:1,https://localhost:2,https://127.0.0.1:2,http://localhost:3";
    let listeners = read(line, &[]).unwrap().0.as_etcd.unwrap().listeners();
    let found: Vec<_> = listeners
        .iter()
        .map(|it| (it.host_port().unwrap(), it.tls.is_some(), it.allows_plaintext))
        .collect();
    let expected =
        [("0.0.0.0:1", true, true), ("127.0.0.1:2", true, false), ("127.0.0.1:3", false, true)];
    assert_eq!(found, expected);
}
