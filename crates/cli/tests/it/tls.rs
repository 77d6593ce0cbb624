//! Tests TLS on real servers: setup, rejected connections, migration from plaintext and CA
//! rotation.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::pki::{CertSpec, Pki};
use lockkeeper_test_support::process::raise_file_limit;
use serde_json::Value;

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

/// Creates a cluster TLS file in the test directory and returns its path.
fn cluster_file(home: &Home, name: &str) -> String {
    Finished::run(&mut home.command(&["cert", "new", name])).assert(0, &[]);
    home.path(name).display().to_string()
}

/// Bootstraps a cluster of three servers, each started with `flags`.
fn bootstrap(group: &mut Cluster, flags: &[&str]) {
    for id in 1..=3 {
        group.start_member(id, flags);
    }
    if flags.contains(&"--tls") {
        group.allow_anyone();
    }
    group.wait_for_leader(1);
}

/// Returns a URL for clients that trust the CA in `file`.
fn tls_url(group: &Cluster, file: &str) -> String {
    format!("{}?tls={file}", group.url())
}

#[test]
fn cert_commands_create_rotate_and_retire_the_cluster_ca() {
    let home = Home::new();
    let run = |arguments: &[&str]| Finished::run(&mut home.command(arguments));
    let made = run(&["cert", "new", "cluster.pem"]);
    made.assert(0, &[]);
    assert!(made.stdout.contains("start the servers with --tls cluster.pem"), "{made:?}");
    let mode = fs::metadata(home.path("cluster.pem")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let first = home.read("cluster.pem");
    run(&["cert", "new", "cluster.pem"]).assert(78, &["cluster.pem exists", "--add"]);
    assert_eq!(home.read("cluster.pem"), first);

    run(&["cert", "retire", "cluster.pem"]).assert(78, &["only one CA", "--add"]);
    run(&["cert", "new", "--add", "cluster.pem"]).assert(0, &[]);
    run(&["cert", "new", "--add", "cluster.pem"]).assert(78, &["already contains 2 CAs", "retire"]);
    let mode = fs::metadata(home.path("cluster.pem")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let public = run(&["cert", "authority", "cluster.pem"]);
    public.assert(0, &[]);
    assert_eq!(public.stdout.matches("BEGIN CERTIFICATE").count(), 2);
    assert!(!public.stdout.contains("PRIVATE"));
    run(&["cert", "retire", "cluster.pem"]).assert(0, &[]);
    let newer = run(&["cert", "authority", "cluster.pem"]).stdout;
    assert!(public.stdout.contains("BEGIN") && !newer.is_empty() && !first.contains(&newer));
    assert_eq!(
        home.read("cluster.pem").matches("PRIVATE KEY").count(),
        2,
        "the BEGIN and END lines of one key"
    );

    fs::write(home.path("other.pem"), "nothing").unwrap();
    run(&["cert", "new", "--add", "other.pem"])
        .assert(78, &["was not created by `lockkeeper cert new`"]);
}

#[test]
fn server_refuses_a_ca_key_that_other_users_can_access() {
    let home = Home::new();
    let file = cluster_file(&home, "cluster.pem");
    let set_mode = |mode| fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
    // The Debian package and the Helm chart give the server's group a file that root owns.
    let is_root = rustix::process::geteuid().is_root();
    let modes = [(0o400, true), (0o640, is_root), (0o440, is_root), (0o604, false), (0o602, false)];
    for (mode, is_accepted) in modes {
        set_mode(mode);
        let checked = home.run(&["server", "--check", "--data-dir=.", "--tls", &file]);
        assert_eq!(checked.code, Some(if is_accepted { 0 } else { 78 }), "{mode:o}: {checked:?}");
    }
    set_mode(0o644);
    let start = "server --data-dir . --listen 127.0.0.1:0 --listen-peer 127.0.0.1:0 --tls";
    let start: Vec<_> = start.split(' ').chain([&*file]).collect();
    home.spawn(&start).assert(78, &["other users can access", "(mode 0644)", "chmod"]);
}

#[test]
fn secrets_on_stdout_make_a_file_private() {
    let (home, mut group) = (Home::new(), Cluster::new(LOCKKEEPER));
    group.start(1, &["--tls", &cluster_file(&home, "cluster.pem")]);
    for (line, mode) in
        [("access token ci read a", 0o600), ("cluster snapshot -", 0o600), ("access ls", 0o664)]
    {
        let file = fs::File::create(home.path("out")).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o664)).unwrap();
        let mut command = home.command(&line.split(' ').collect::<Vec<_>>());
        command.env("LOCKKEEPER_URL", group.administrator(1)).stdout(file);
        assert!(command.status().unwrap().success(), "{line}");
        let file = fs::metadata(home.path("out")).unwrap();
        assert_eq!((file.permissions().mode() & 0o777, file.len() > 0), (mode, true), "{line}");
    }
}

#[test]
fn tls_files_are_validated_before_startup() {
    let home = Home::new();
    let check = |tls: &str, more: &[&str]| {
        let flags = ["server", "--data-dir=.", "--check", "--tls", tls];
        Finished::run(&mut home.command(&[&flags, more].concat()))
    };
    cluster_file(&home, "cluster.pem");
    check("cluster.pem", &[]).assert(0, &[]);
    check("absent.pem", &[]).assert(78, &["tls: absent.pem: No such file"]);
    let others = ["--listen", "0.0.0.0:4001"];
    check("cluster.pem", &others).assert(0, &[]);
    let pki = Pki::new();
    pki.write(&home.path("tls"), CertSpec::SERVER);
    check("tls", &[]).assert(0, &[]);
    let cluster = ["--id", "1", "--cluster", "1=127.0.0.1:2380,2=127.0.0.1:2382"];
    check("tls", &cluster).assert(78, &["set `tls_peer_name`"]);
    check("tls/tls.crt", &[]).assert(78, &["was not created by `lockkeeper cert new`"]);
    fs::write(home.path("tls/tls.key"), pki.issue(CertSpec::SERVER).1).unwrap();
    check("tls", &[]).assert(78, &["tls.key: the key does not match the certificate"]);
}

#[test]
fn servers_and_clients_authenticate_with_one_cluster_file() {
    let home = Home::new();
    let (file, other) = (cluster_file(&home, "cluster.pem"), cluster_file(&home, "other.pem"));
    let mut group = Cluster::new(LOCKKEEPER);
    bootstrap(&mut group, &["--tls", &file]);
    let url = tls_url(&group, &file);
    group.run_at(&url, &["lock", "x", "--", "true"]).assert(0, &[]);
    let untrusted = group.run_at(&tls_url(&group, &other), &["lock", "x", "--", "true"]);
    untrusted.assert(78, &["the issuer is not a trusted CA"]);

    // Check HTTPS with an independent client.
    let authority = Finished::run(&mut home.command(&["cert", "authority", "cluster.pem"])).stdout;
    fs::write(home.path("ca.pem"), authority).unwrap();
    let curl = |url: String| {
        let ca = home.path("ca.pem").display().to_string();
        Finished::run(
            Command::new("curl").args(["-sS", "--cacert", &ca, &url]).stdin(Stdio::null()),
        )
    };
    let ready = curl(format!("https://{}:2479/readyz", group.host(1)));
    assert_eq!((ready.code, &*ready.stdout), (Some(0), "ok\n"), "{ready:?}");

    // Restart server 3 without TLS, then with another cluster's CA. The other servers must reject
    // it.
    group.kill(3);
    for (flags, theirs, ours) in [
        (
            &[][..],
            "its cluster's servers speak TLS with each other",
            "the peer connected without TLS",
        ),
        (&["--tls", &other], "the issuer is not a trusted CA", "peer connection refused"),
    ] {
        group.start_member(3, flags);
        group.wait_for_log(3, theirs);
        let logs = || [1, 2].map(|id| group.log(id)).concat();
        wait_for("another server logs the rejection", || logs().contains(ours).then_some(()));
        group.kill(3);
    }
    group.start_member(3, &["--tls", &file]);
    let lists_all_members = |status: Value| status["members"].as_array().map(Vec::len) == Some(3);
    wait_for("the node has rejoined the cluster", || {
        group.status(3).filter(|status| lists_all_members(status.clone()))
    });
    group.run_at(&url, &["lock", "x", "--", "true"]).assert(0, &[]);
}

/// A company CA also issues certificates to clients and other services. Such certificates must not
/// be accepted from a peer.
#[test]
fn client_certificate_is_rejected_on_the_peer_port() {
    let home = Home::new();
    let pki = Pki::new();
    let names = |last: &'static str| -> CertSpec<'static> {
        let names: &'static [&'static str] = Box::leak(Box::new(["localhost", last]));
        CertSpec { names, ..CertSpec::SERVER }
    };
    pki.write(&home.path("server"), names("locks.peer"));
    pki.write(&home.path("web"), names("web.example"));
    let client = CertSpec { names: names("locks.peer").names, ..CertSpec::CLIENT };
    pki.write(&home.path("client"), client);
    let config = home.path("peer.toml").display().to_string();
    fs::write(&config, "tls_peer_name = \"locks.peer\"\n").unwrap();
    let flags = |name: &str| {
        ["--config", &config, "--tls"]
            .map(str::to_owned)
            .into_iter()
            .chain([home.path(name).display().to_string()])
            .collect::<Vec<_>>()
    };
    let mut group = Cluster::new(LOCKKEEPER);
    let start = |group: &mut Cluster, id, name| {
        let flags = flags(name);
        group.start_member(id, &flags.iter().map(String::as_str).collect::<Vec<_>>());
    };
    for id in 1..=3 {
        start(&mut group, id, "server");
    }
    group.allow_anyone();
    group.wait_for_leader(1);
    group.assert_lock_works();
    group.kill(3);
    for (name, reason) in [
        ("web", "valid for localhost, web.example, but not for locks.peer"),
        ("client", "wrong extended key usage"),
    ] {
        start(&mut group, 3, name);
        let logs = || [1, 2].map(|id| group.log(id)).concat();
        wait_for(reason, || logs().contains(reason).then_some(()));
        group.kill(3);
    }
}

/// Migrates from `--insecure` to TLS and then rotates the CA, while a lock is held.
#[test]
fn cluster_enables_tls_and_rotates_its_ca_without_losing_a_lock() {
    let home = Home::new();
    let file = cluster_file(&home, "cluster.pem");
    let mut group = Cluster::new(LOCKKEEPER);
    bootstrap(&mut group, &["--insecure"]);
    let plain = group.url();
    let mut holder = home.command(&["lock", "held", "--ttl", "60s", "--url", &plain, "--"]);
    let mut holder =
        home.spawn_command(holder.args(["sh", "-c", "until [ -e end ]; do sleep 0.05; done"]));
    let is_held = |group: &Cluster| {
        let printed = group.run(&["who", "held", "-o", "json"]).stdout;
        let who: Value = serde_json::from_str(&printed).ok()?;
        (who["holder_count"] == 1).then_some(who["holders"][0]["token"].clone())
    };
    let token = wait_for("the lock is held", || is_held(&group));
    let restart = |group: &mut Cluster, flags: &[&str]| {
        for id in 1..=3 {
            group.kill(id);
            group.start_member(id, flags);
            wait_for("all three servers are in contact", || {
                let status = group.status(group.wait_for_leader(id))?;
                let has_recent_contact =
                    |member: &Value| member["heard_ms_ago"].as_u64().is_none_or(|ago| ago < 500);
                status["members"].as_array()?.iter().all(has_recent_contact).then_some(())
            });
            assert_eq!(is_held(group), Some(token.clone()));
        }
    };
    restart(&mut group, &["--tls", &file, "--insecure"]);
    assert!(group.log(1).contains("only because `insecure` is set: anonymous clients"));
    group.allow_anyone();
    restart(&mut group, &["--tls", &file]);
    let url = tls_url(&group, &file);
    group.run_at(&url, &["lock", "x", "--", "true"]).assert(0, &[]);

    // The servers share one file, but each reloads it at a different time.
    for step in [&["cert", "new", "--add", "cluster.pem"][..], &["cert", "retire", "cluster.pem"]] {
        let used = |group: &Cluster| {
            [1, 2, 3].map(|id| group.log(id).matches("TLS files changed").count())
        };
        let before = used(&group);
        Finished::run(&mut home.command(step)).assert(0, &[]);
        wait_for("all servers reload the file", || {
            (used(&group) == before.map(|count| count + 1)).then_some(())
        });
        group.kill(1);
        group.start_member(1, &["--tls", &file]);
        group.run_at(&url, &["lock", "x", "--wait", "60s", "--", "true"]).assert(0, &[]);
        assert_eq!(is_held(&group), Some(token.clone()));
    }
    home.touch("end");
    holder.assert(0, &[]);
}

/// All local users can read the command line of a process.
#[test]
fn access_token_is_hidden_from_the_process_command_line() {
    let home = Home::new();
    let token = lockkeeper_tls::Token::new(lockkeeper_tls::Pin([7; 16]), false, [9; 16]).reveal();
    let url = format!("lockkeeper://{token}@127.0.0.1:1");
    for arguments in [vec!["--url", &url], vec![&*format!("--url={url}")]] {
        let mut command = home.command(&["lock", "x"]);
        let mut waiting = home.spawn_command(command.args(arguments).args(["--", "true"]));
        let pid = waiting.pid();
        let line = wait_for("the process has re-executed itself", || {
            // Several reads could return parts of the old and the new command line.
            let mut line = [0; 4096];
            let mut file = fs::File::open(format!("/proc/{pid}/cmdline")).ok()?;
            let len = std::io::Read::read(&mut file, &mut line).ok()?;
            let line = String::from_utf8_lossy(&line[..len]).into_owned();
            // The command line is empty during `exec`.
            (!line.is_empty() && !line.contains(&token)).then_some(line)
        });
        assert!(line.ends_with("lock\0x\0--\0true\0"), "{line:?}");
        let guardian =
            fs::read(format!("/proc/{}/cmdline", waiting.guardian())).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&guardian).contains("lk1_"));
        wait_for("the connection error is printed", || {
            waiting.output_text().contains("127.0.0.1").then_some(())
        });
        assert!(!waiting.output_text().contains("lk1_"), "{}", waiting.output_text());
        waiting.signal(rustix::process::Signal::TERM);
        waiting.wait();
    }
}

/// Incomplete TLS handshakes on both ports of the leader must not block locking or trigger an
/// election.
#[test]
fn incomplete_tls_handshakes_do_not_block_clients_or_peers() {
    raise_file_limit();
    let home = Home::new();
    let file = cluster_file(&home, "cluster.pem");
    let mut group = Cluster::new(LOCKKEEPER);
    bootstrap(&mut group, &["--tls", &file]);
    let url = tls_url(&group, &file);
    group.run_at(&url, &["lock", "x", "--", "true"]).assert(0, &[]);
    let leader = group.wait_for_leader(1);
    let term = group.status(leader).unwrap()["term"].clone();
    let hello = client_hello();
    let mut connections = Vec::new();
    for index in 0..2_000_usize {
        for address in [group.client_address(leader), group.peer(leader)] {
            let mut stream = TcpStream::connect(address).expect("the server accepts");
            // Send nothing, a record header, or a complete ClientHello.
            let printed = [0, 5, hello.len()][index % 3];
            let _ = stream.write_all(&hello[..printed]);
            connections.push(stream);
        }
    }
    group.run_at(&url, &["lock", "x", "--wait", "20s", "--", "true"]).assert(0, &[]);
    let status = group.status(leader).unwrap();
    assert_eq!((&status["term"], status["leader"].as_u64()), (&term, Some(leader)), "no election");
    drop(connections);
}

/// Returns a TLS ClientHello message.
fn client_hello() -> Vec<u8> {
    use std::sync::Arc;

    let config = rustls::ClientConfig::builder_with_provider(lockkeeper_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let name = lockkeeper_tls::server_name();
    let mut connection = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let mut message = Vec::new();
    connection.write_tls(&mut message).unwrap();
    message
}
