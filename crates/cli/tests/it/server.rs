//! Tests the `server` and `dev` commands by running them as real processes.

use std::ffi::OsStr;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt;

use lockkeeper_test_support::ports::free_addresses;
use rustix::process::Signal;

use crate::home::{Finished, Home, wait_for};

#[test]
fn check_flag_validates_the_configuration_without_starting_a_server() {
    let home = Home::new();
    let check = |text: &str| {
        fs::write(home.path("lockkeeper.toml"), text).unwrap();
        let line = ["server", "--config", "lockkeeper.toml", "--data-dir=.", "--check"];
        Finished::run(&mut home.command(&line))
    };
    check("listen = \"127.0.0.1:4001\"\n").assert(78, &["--tls", "--insecure", "[LK-CONFIG]"]);
    let right = check("listen = \"127.0.0.1:4001\"\ninsecure = true\n");
    right.assert(0, &[]);
    assert_eq!(right.stdout, "the configuration is valid\n");
    check("lisen = \"127.0.0.1:4001\"\n").assert(78, &["lockkeeper.toml:1", "`listen`"]);
    check("listen = \"0.0.0.0:4001\"\n").assert(78, &["insecure", "[LK-CONFIG]"]);
    check("ttl_max = \"30\"\n").assert(78, &["unit", "[LK-CONFIG]"]);
    assert!(fs::read_dir(home.path(".")).unwrap().count() == 1, "--check must create no files");
}

#[test]
fn server_without_a_data_directory_opens_only_existing_data() {
    let [clients, peers] = free_addresses();
    let native = format!("server --insecure --listen {clients} --listen-peer {peers}");
    let etcd = format!(
        "--as etcd --listen-client-urls http://{clients} --listen-peer-urls http://{peers} \
         --initial-advertise-peer-urls http://{peers}"
    );
    for (line, default) in [(native, "lockkeeper-1.data"), (etcd, "default.etcd")] {
        let home = Home::new();
        let start = |more: &[&str]| {
            home.spawn_command(home.command(&Vec::from_iter(line.split(' '))).args(more))
        };
        let check = || Finished::run(&mut home.command(&["server", "--insecure", "--check"]));
        let refusal = ["--data-dir DIR", default, "[LK-CONFIG]"];
        start(&[]).assert(78, &refusal);
        check().assert(78, &["--data-dir DIR"]);
        fs::create_dir(home.path(default)).expect("the server has created nothing");
        start(&[]).assert(78, &refusal);

        let url = format!("--url=lockkeeper://{clients}");
        for (more, word) in [(&["--data-dir", default][..], "first"), (&[], "second")] {
            let mut server = start(more);
            wait_for("the server listens", || TcpStream::connect(&clients).ok());
            let job = [
                "once",
                "job",
                "--keep=forever",
                "--input=job",
                &url,
                "--wait=60s",
                "--",
                "echo",
                word,
            ];
            assert_eq!(Finished::run(&mut home.command(&job)).stdout, "first\n");
            server.signal(Signal::TERM);
            server.assert(0, &[]);
        }
        check().assert(if default == "default.etcd" { 78 } else { 0 }, &[]);
    }
}

#[test]
fn invalid_log_level_is_rejected_from_file_flag_and_environment() {
    let home = Home::new();
    fs::write(home.path("loud.toml"), "log_level = \"loud\"\n").unwrap();
    fs::write(home.path("quiet.toml"), "log_level = \"warning\"\n").unwrap();
    let server = |flags: &[&str], variable: &str, value: &str| {
        let mut command =
            home.command(&[&["server", "--insecure", "--data-dir=."], flags].concat());
        Finished::run(command.env(variable, value).env("OWNER", OsStr::from_bytes(b"M\xfcller")))
    };
    for check in [&[][..], &["--check"]] {
        let with = |more: &[&'static str]| [check, more].concat();
        for finished in [
            server(&with(&["--config", "loud.toml"]), "A", "b"),
            server(&with(&[]), "LOCKKEEPER_LOG_LEVEL", "loud"),
            server(&with(&["--log", "loud"]), "A", "b"),
            server(&with(&[]), "LOCKKEEPER_LOG", "loud"),
        ] {
            finished.assert(78, &["\"loud\"", "expected error, warn, info, debug, trace or off"]);
        }
    }
    for level in ["WARNING", " info ", "info,lockkeeper::lock=warning"] {
        server(&["--check"], "LOCKKEEPER_LOG_LEVEL", level).assert(0, &[]);
    }
    server(&["--check", "--config", "quiet.toml"], "A", "b").assert(0, &[]);
}

#[test]
fn unknown_environment_variable_is_rejected() {
    let home = Home::new();
    let server = |options: &[&str], variable: &str, value: &str| {
        let mut command = home.command(&["server", "--listen=127.0.0.1:0", "--data-dir=."]);
        command.arg("--insecure");
        Finished::run(command.args(options).env(variable, value))
    };
    let text = ["LOCKKEEPER_CLUSTR is not a known setting", "did you mean LOCKKEEPER_CLUSTER?"];
    for options in [&["--check"][..], &[]] {
        server(options, "LOCKKEEPER_CLUSTR", "1=a:1,2=b:1,3=c:1").assert(78, &text);
    }
    assert!(!home.path("identity").exists());
    server(&["--check"], "LOCKKEEPER_PORT", "tcp://10.0.0.1:2379").assert(0, &[]);
    server(&["--check"], "LOCKKEEPER_HANDLE_FILE", "deploy.handle").assert(0, &[]);
}

#[test]
fn default_ttl_is_capped_at_the_maximum_and_reported_hold_time_increases() {
    let home = Home::new();
    let mut server =
        home.command(&["server", "--insecure", "--listen=127.0.0.1:0", "--listen-peer"]);
    server.arg("127.0.0.1:0").args(["--data-dir", "."]).env("LOCKKEEPER_TTL_MAX", "5s");
    let mut server = home.spawn_command(&mut server);
    let address = wait_for("the server prints its address", || {
        let printed = server.output_text();
        let (_, rest) = printed.split_once("addresses=")?;
        Some(rest.split_whitespace().next()?.to_owned())
    });
    let url = format!("lockkeeper://{address}");
    let mut holder = home.spawn(&[
        "lock",
        "x",
        "--url",
        &url,
        "--",
        "sh",
        "-c",
        "until [ -e go ]; do sleep 0.02; done",
    ]);
    // The log has no entries after the grant, but the hold duration must still increase.
    wait_for("the hold duration increases", || {
        let who = Finished::run(&mut home.command(&["who", "x", "--url", &url, "-o", "json"]));
        let lock: serde_json::Value = serde_json::from_str(&who.stdout).ok()?;
        let hold = &lock["holders"][0];
        (hold["held_ms"].as_u64()? > 500 && hold["ttl_ms"] == 5_000).then_some(())
    });
    home.touch("go");
    assert_eq!(holder.wait(), Some(0));
    server.signal(Signal::TERM);
    server.assert(0, &[]);
    assert!(!server.output_text().contains("ERROR"), "{}", server.output_text());
}

#[test]
fn dev_server_removes_its_data_directory_on_exit() {
    let home = Home::new();
    let directory = home.path("tmp");
    fs::create_dir(&directory).unwrap();
    let dev = |address: &str| {
        let mut command = home.command(&["dev", "--listen", address]);
        command.env("TMPDIR", &directory);
        command
    };
    let mut server = home.spawn_command(&mut dev("127.0.0.1:0"));
    let url = wait_for("the server prints its URL", || {
        let printed = server.output_text();
        let mut lines = printed.lines().map(str::trim);
        lines.find_map(|line| line.strip_prefix("export LOCKKEEPER_URL=")).map(str::to_owned)
    });
    Finished::run(&mut home.command(&["lock", "x", "--url", &url, "--", "true"])).assert(0, &[]);
    let taken = url.trim_start_matches("lockkeeper://");
    Finished::run(&mut dev(taken)).assert(69, &["another process is using", "[LK-LISTEN]"]);

    server.signal(Signal::TERM);
    server.assert(0, &[]);
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0, "the data directory must be removed");
}

#[test]
fn dev_server_serves_zookeeper_clients_at_the_printed_address() {
    let home = Home::new();
    let line = ["dev", "--listen", "127.0.0.1:0", "--zookeeper", "127.0.0.1:0"];
    let mut server = home.spawn_command(&mut home.command(&line));
    let address = wait_for("the server prints its address", || {
        let printed = server.output_text();
        let mut lines = printed.lines().map(str::trim);
        lines.find_map(|line| line.strip_prefix("For ZooKeeper clients: ")).map(str::to_owned)
    });
    let srvr = || {
        let mut stream = TcpStream::connect(&address).unwrap();
        stream.write_all(b"srvr").unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text
    };
    wait_for("a leader", || srvr().contains("\nMode: standalone\n").then_some(()));
    server.signal(Signal::TERM);
    server.assert(0, &[]);
}
