//! Tests access control on real servers: access tokens, rules and recovery of administrator access.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use lockkeeper_test_support::cluster::Cluster;
use serde_json::Value;

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

/// A cluster of three servers that use TLS, together with the URL for its administrator.
struct Secure {
    home: Home,
    group: Cluster,
    file: String,
    me: String,
}

impl Secure {
    fn bootstrap() -> Self {
        let home = Home::new();
        Finished::run(&mut home.command(&["cert", "new", "cluster.pem"])).assert(0, &[]);
        let file = home.path("cluster.pem").display().to_string();
        let mut secure = Self { home, group: Cluster::new(LOCKKEEPER), file, me: String::new() };
        (1..=3).for_each(|id| secure.start(id));
        secure.me = secure.url_of(&["me", "admin"]);
        secure
    }

    fn start(&mut self, id: u64) {
        let members = [1, 2, 3].map(|id| self.group.member(id)).join(",");
        let zookeeper = format!("{}:2481", self.group.host(id));
        let flags = ["--cluster", &members, "--tls", &self.file, "--zookeeper", &zookeeper];
        self.group.start(id, &flags);
    }

    /// Runs a command through the admin socket of server `id`.
    fn locally(&self, id: u64, arguments: &[&str]) -> Finished {
        self.group.run_at(&self.group.administrator(id), arguments)
    }

    /// Creates an access token and returns the URL that `access token` prints.
    fn url_of(&self, token: &[&str]) -> String {
        let created = self.locally(2, &[&["access", "token"], token].concat());
        assert_prints(&created, &["LOCKKEEPER_URL=lockkeeper://lk1_"]);
        created.stdout.trim().strip_prefix("LOCKKEEPER_URL=").unwrap().to_owned()
    }

    fn as_admin(&self, arguments: &[&str]) -> Finished {
        self.group.run_at(&self.me, arguments)
    }
}

/// Asserts that a command succeeded and that its stdout contains each of `parts`.
#[track_caller]
fn assert_prints(finished: &Finished, parts: &[&str]) {
    finished.assert(0, &[]);
    for part in parts {
        assert!(finished.stdout.contains(part), "{part:?} is not in {finished:?}");
    }
}

#[test]
fn rules_determine_which_commands_a_client_may_run() {
    let secure = Secure::bootstrap();
    let ci = secure.url_of(&["ci", "write", "deploy"]);
    let ci = |arguments: &[&str]| secure.group.run_at(&ci, arguments);
    ci(&["lock", "deploy/prod", "--", "true"]).assert(0, &[]);
    let refused = ci(&["lock", "deploy2", "--", "true"]);
    refused.assert(
        77,
        &["ci may not acquire lock \"deploy2\"", "lockkeeper access allow ci write deploy2"],
    );
    ci(&["who", "deploy2"]).assert(77, &["ci may not read lock"]);
    ci(&["unlock", "deploy", "--yes"]).assert(75, &["is not held"]);
    ci(&["session", "ls"]).assert(77, &["read cluster-wide state"]);
    ci(&["status"]).assert(77, &["may not see the whole cluster"]);
    ci(&["cluster", "snapshot", "x"]).assert(77, &["administer"]);
    ci(&["access", "allow", "ci", "write", "*"]).assert(77, &["administer"]);
    let anonymous = secure.group.run(&["lock", "deploy", "--", "true"]);
    anonymous.assert(77, &["anonymous clients may not", "access token NAME write LOCK"]);

    let who = |lock: &str| secure.as_admin(&["access", "test", "ci", "write", lock]);
    assert_prints(&who("deploy/prod"), &["yes", "by the rule ci write deploy"]);
    let no = who("deploy2");
    assert!(no.code == Some(77) && no.stdout.contains("no: no rule"), "{no:?}");
    let spiffe = "uri:spiffe://acme/batch";
    secure.as_admin(&["access", "allow", spiffe, "write", "nightly"]).assert(0, &[]);
    let listed = secure.as_admin(&["access", "ls"]);
    assert_prints(&listed, &[spiffe, "nightly", "tokens: ci, me"]);

    // The output of `access ls` is valid input for `access apply`, which applies only the
    // difference.
    fs::write(secure.home.path("rules"), &listed.stdout).unwrap();
    let rules = secure.home.path("rules").display().to_string();
    assert_prints(&secure.as_admin(&["access", "apply", &rules]), &["already match the file"]);
    let fewer = listed.stdout.replace(&format!("{spiffe}  write  nightly"), "");
    fs::write(&rules, fewer + "ci read nightly\n").unwrap();
    let applied = secure.as_admin(&["access", "apply", &rules]);
    assert_prints(&applied, &["withdraw uri:spiffe://acme/batch nightly", "allow ci read nightly"]);
    let changes = secure.as_admin(&["access", "log"]);
    assert_prints(&changes, &["uid:", "token me", "me ", "allow ci read nightly"]);
    assert_prints(&ci(&["who", "nightly"]), &["free"]);
}

/// Covers mistakes that would lock out a client or leave the cluster without an administrator.
#[test]
fn invalid_access_changes_are_rejected_without_effect() {
    let secure = Secure::bootstrap();
    let rules = secure.as_admin(&["access", "ls"]).stdout;
    fs::write(secure.home.path("empty"), "").unwrap();
    let empty = secure.home.path("empty").display().to_string();
    secure.as_admin(&["access", "apply", &empty]).assert(64, &["leaves no administrator"]);
    secure.as_admin(&["access", "allow", "ci", "write", "deploy/*"]).assert(64, &["use deploy."]);
    assert_eq!(secure.as_admin(&["access", "ls"]).stdout, rules);

    let first = secure.url_of(&["ci", "write", "deploy"]);
    secure.url_of(&["ci"]);
    secure
        .as_admin(&["access", "token", "ci"])
        .assert(64, &["maximum of 2 access tokens", "--end-older"]);
    secure.group.run_at(&first, &["lock", "deploy", "--", "true"]).assert(0, &[]);
    secure.url_of(&["ci", "--end-older"]);
    secure.group.run_at(&first, &["lock", "deploy", "--", "true"]).assert(77, &["is not valid"]);

    // Pass the cluster's key file where a URL file is expected.
    let url = format!("file:{}", secure.file);
    let wrong = secure.group.run_at(&url, &["lock", "deploy", "--", "true"]);
    wrong.assert(78, &["there is no URL in"]);
    assert!(!wrong.stderr.contains("BEGIN"), "{wrong:?}");
    let url = first.split('@').next().unwrap();
    let wrong = secure.group.run_at(url, &["lock", "deploy", "--", "true"]);
    wrong.assert(78, &["access token but no servers"]);
    assert!(!wrong.stderr.contains(&url[40..]), "{wrong:?}");
}

#[test]
fn revoking_access_takes_effect_immediately_on_every_server() {
    let secure = Secure::bootstrap();
    let old = secure.url_of(&["ci", "write", "deploy"]);
    let port = secure.group.url();
    let hosts = port.strip_prefix("lockkeeper://").unwrap();
    assert!(old.ends_with(&format!("@{hosts}")), "{old} names {hosts}");

    let mut command = secure.home.command(&["lock", "deploy/prod", "--ttl", "60s", "--url", &old]);
    let mut holder = secure.home.spawn_command(command.args(["--", "sleep", "600"]));
    wait_for("the lock is held", || {
        let who = secure.as_admin(&["who", "deploy/prod", "-o", "json"]).stdout;
        let who: Value = serde_json::from_str(&who).ok()?;
        (who["holders"][0]["proven"] == "ci").then_some(())
    });
    let shown = secure.as_admin(&["access", "withdraw", "ci", "deploy"]);
    assert_prints(&shown, &["still holds these locks", "deploy/prod", "--end"]);
    for id in 1..=3 {
        let own = format!("{}@{}:2479", old.split('@').next().unwrap(), secure.group.host(id));
        secure.group.run_at(&own, &["lock", "deploy/x", "--", "true"]).assert(77, &[]);
    }
    assert_prints(&secure.as_admin(&["access", "withdraw", "ci", "deploy", "--end"]), &["ended"]);
    holder.assert(76, &["LOST"]);

    // `--only` issues a new access token and revokes the old one.
    secure.as_admin(&["access", "allow", "ci", "write", "deploy"]).assert(0, &[]);
    let new = secure.url_of(&["ci", "--only"]);
    for (url, code) in [(&old, 77), (&new, 0)] {
        secure.group.run_at(url, &["lock", "deploy/x", "--", "true"]).assert(code, &[]);
    }
}

/// The last administrator withdraws its own access, then recovers it through the admin socket.
#[test]
fn admin_socket_of_a_follower_restores_administrator_access() {
    let secure = Secure::bootstrap();
    secure.as_admin(&["access", "withdraw", "me"]).assert(0, &[]);
    secure.as_admin(&["access", "ls"]).assert(77, &["is not valid"]);
    let leader = wait_for("a leader", || {
        let status = secure.locally(1, &["cluster", "status", "-o", "json"]).stdout;
        serde_json::from_str::<Value>(&status).ok()?["leader"].as_u64().filter(|id| *id > 0)
    });
    let follower = leader % 3 + 1;
    let created = secure.locally(follower, &["access", "token", "me", "admin"]);
    assert_prints(&created, &["LOCKKEEPER_URL="]);
    let url = created.stdout.trim().strip_prefix("LOCKKEEPER_URL=").unwrap().to_owned();
    assert_prints(&secure.group.run_at(&url, &["access", "ls"]), &["me", "admin"]);
}

/// The secret of an access token appears only in the output of `access token`.
#[test]
fn access_tokens_do_not_leak_into_logs_metrics_or_files() {
    let secure = Secure::bootstrap();
    let ci = secure.url_of(&["ci", "write", "deploy"]);
    let token = ci.split(['/', '@']).find(|part| part.starts_with("lk1_")).unwrap().to_owned();
    secure.group.run_at(&ci, &["lock", "deploy", "--", "true"]).assert(0, &[]);
    secure.group.run_at(&ci, &["lock", "other", "--", "true"]).assert(77, &[]);
    let backup = secure.home.path("backup").display().to_string();
    secure.as_admin(&["cluster", "snapshot", &backup]).assert(0, &[]);
    let me = secure.me.split(['/', '@']).find(|part| part.starts_with("lk1_")).unwrap();
    let metrics = format!("http://{}:2479/metrics", secure.group.host(1));
    let header = format!("Authorization: Bearer {me}");
    let mut curl = Command::new("curl");
    let metrics = Finished::run(curl.args(["-sS", "-H", &header, &metrics]).stdin(Stdio::null()));
    assert!(metrics.stdout.contains("lockkeeper_access_refused_total"), "{metrics:?}");

    let mut outputs = vec![("the metrics".to_owned(), metrics.stdout.into_bytes())];
    outputs.push(("the backup".to_owned(), fs::read(&backup).unwrap()));
    for words in [&["access", "ls"][..], &["access", "log"], &["session", "ls"], &["status"]] {
        let printed = secure.as_admin(words);
        outputs.push((words.join(" "), [printed.stdout, printed.stderr].concat().into_bytes()));
    }
    for id in 1..=3 {
        outputs.push((format!("the log of {id}"), secure.group.log(id).into_bytes()));
        for file in fs::read_dir(secure.group.data_dir(id)).unwrap().flatten() {
            outputs.push((
                file.path().display().to_string(),
                fs::read(file.path()).unwrap_or_default(),
            ));
        }
    }
    for (source, bytes) in outputs {
        for token in [&*token, me] {
            // Skip the CA fingerprint, which is not secret.
            let secret = &token.as_bytes()[27..];
            assert!(
                !bytes.windows(secret.len()).any(|it| it == secret),
                "{source} contains an access token"
            );
        }
    }
}

#[test]
fn metrics_token_cannot_read_stored_output() {
    let secure = Secure::bootstrap();
    secure.as_admin(&["once", "job", "--keep=forever", "--", "echo", "secret"]).assert(0, &[]);
    let scrape = |url: &str| {
        let token = url.split(['/', '@']).find(|part| part.starts_with("lk1_")).unwrap();
        let header = format!("Authorization: Bearer {token}");
        let metrics = format!("http://{}:2479/metrics", secure.group.host(1));
        Finished::run(Command::new("curl").args(["-sS", "-H", &header, &metrics])).stdout
    };
    let monitor = secure.url_of(&["monitor", "read", "@metrics"]);
    assert!(scrape(&monitor).contains("lockkeeper_once_keys 1"));
    assert!(scrape(&secure.url_of(&["ci", "write", "job"])).contains("may not"));
    secure.group.run_at(&monitor, &["once", "show", "job"]).assert(77, &[]);
    secure.group.run_at(&monitor, &["once", "check", "--all"]).assert(77, &[]);
}

#[test]
fn check_of_all_jobs_fails_for_a_blind_token_and_a_filling_quota() {
    let secure = Secure::bootstrap();
    let [own, other] = ["a", "b"].map(|name| secure.url_of(&[name, "write", name]));
    let run = |url: &str, line: &str| secure.group.run_at(url, &Vec::from_iter(line.split(' ')));
    wait_for("the quota", || {
        (secure.as_admin(&["access", "quota", "a", "--bytes", "200KiB"]).code == Some(0))
            .then_some(())
    });
    run(&own, "once a/job --every 1h -- true").assert(0, &[]);
    run(&other, "once b/job --every 1h -- true").assert(0, &[]);
    run(&other, "once check --all a/").assert(77, &["nothing was checked"]);
    run(&other, "once check --all b/").assert(0, &[]);
    for key in 0..6 {
        run(&own, &format!("once a/{key} --keep forever -- head -c 28000 /dev/zero"))
            .assert(0, &[]);
    }
    for url in [&own, &secure.me] {
        run(url, "once check --all").assert(65, &["byte quota of", "access quota"]);
    }
    run(&other, "once check --all b/").assert(0, &[]);
}

#[test]
fn waiter_does_not_start_after_its_session_or_access_was_ended() {
    let secure = Secure::bootstrap();
    let json = |arguments: &[&str]| -> Value {
        serde_json::from_str(&secure.as_admin(&[arguments, &["-o", "json"]].concat()).stdout)
            .unwrap()
    };
    wait_for("the newest feature level", || {
        let level = json(&["cluster", "status"])["feature_level"].as_u64();
        (level >= Some(4)).then_some(())
    });
    let endings = [
        ("session end SESSION --yes", 69),
        ("session end SESSION --yes --now", 69),
        ("session end --identity NAME --yes", 69),
        ("access withdraw NAME NAME", 77),
        // This client keeps trying, because its credentials may be replaced.
        ("access token NAME --only", 143),
    ];
    for (command, option) in [("lock", "--wait=1h"), ("once", "--keep=1d")] {
        for (index, (ending, code)) in endings.into_iter().enumerate() {
            let name = format!("{command}{index}");
            let url = secure.url_of(&[&name, "write", &name]);
            let holder = secure.home.spawn(&["lock", &name, "--until-signal", "--url", &secure.me]);
            wait_for("the holder", || json(&["who", &name])["holders"].get(0).map(drop));
            let mut waiter = secure.home.spawn(&[
                command, &name, option, "--ttl", "4s", "--url", &url, "--", "touch", "ran",
            ]);
            let session = wait_for("the waiter", || {
                json(&["who", &name])["waiters"][0]["session"].as_str().map(str::to_owned)
            });
            let ending = ending.replace("SESSION", &session).replace("NAME", &name);
            secure.as_admin(&Vec::from_iter(ending.split(' '))).assert(0, &[]);
            holder.signal(rustix::process::Signal::TERM);
            if code == 143 {
                let is_free = || json(&["who", &name])["holders"].get(0).is_none().then_some(());
                wait_for("the lock is free", is_free);
                waiter.signal(rustix::process::Signal::TERM);
            }
            waiter.assert(code, &[]);
            assert!(!secure.home.path("ran").exists(), "{ending}");
        }
    }
}

#[test]
fn command_receives_its_access_token_in_a_private_file() {
    let secure = Secure::bootstrap();
    let url = secure.url_of(&["ci", "write", "a"]);
    fs::write(secure.home.path("client.toml"), format!("url = {url:?}")).unwrap();
    let script = format!(
        "set -e; env > env; file=${{LOCKKEEPER_URL#file:}}; echo $file > path; cat $file > url; \
         stat -L -c %a $file > mode; {LOCKKEEPER} lock a/nested -- {LOCKKEEPER} try a/inner -- true"
    );
    for source in ["option", "variable", "file"] {
        let mut command = secure.home.command(&["lock", "a"]);
        match source {
            "option" => command.args(["--url", &url]),
            "variable" => command.env("LOCKKEEPER_URL", &url),
            _ => command.env("LOCKKEEPER_CLIENT_CONFIG", "client.toml"),
        };
        Finished::run(command.args(["--", "sh", "-c", &script])).assert(0, &[]);
        let read = |name| secure.home.read(name);
        assert!(!read("env").contains("lk1_"), "{source}");
        assert_eq!([read("url").trim(), read("mode").trim()], [&url, "400"]);
        wait_for("the file is gone", || fs::metadata(read("path").trim()).is_err().then_some(()));
        let late = format!("file:{}", read("path").trim());
        secure.group.run_at(&late, &["ls"]).assert(78, &["to the file's contents"]);
    }
}

#[test]
fn zookeeper_url_keeps_its_lock_when_the_access_token_is_rotated() {
    let secure = Secure::bootstrap();
    let file = secure.home.path("token");
    let issue = |arguments: &[&str]| {
        let url = secure.url_of(arguments);
        let token = url.trim_start_matches("lockkeeper://").split_once('@').unwrap().0;
        fs::write(&file, token).unwrap();
    };
    issue(&["ci", "write", "/deploy"]);
    // The server that issued the token knows it already.
    let host = secure.group.host(2);
    let url = format!("zookeeper://{host}:2481?user=ci&password_file={}", file.display());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let builder = lockkeeper::Client::builder().url(url).ttl(Duration::from_secs(30));
    let client = runtime.block_on(builder.connect()).unwrap();
    let guard = runtime.block_on(client.lock("deploy/prod").acquire()).unwrap();
    issue(&["ci"]);
    // This invalidates the first token, and closes its connections.
    secure.url_of(&["ci", "--end-older"]);
    runtime.block_on(guard.confirm()).unwrap();
    drop(runtime.block_on(client.lock("deploy/test").acquire()).unwrap());
    guard.check().unwrap();
}

#[test]
fn server_that_has_not_joined_does_not_call_a_valid_access_token_invalid() {
    let mut secure = Secure::bootstrap();
    secure.group.start(4, &["--join", "--tls", &secure.file, "--etcd"]);
    secure.group.wait_for_log(4, "serving clients");
    let token = secure.me.split(['/', '@']).find(|part| part.starts_with("lk1_")).unwrap();
    let status = |token: &str, path: &str, more: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["-ks", "-o", "/dev/null", "-w", "%{http_code}"]).args(more);
        curl.args(["-H", &format!("Authorization: Bearer {token}")]);
        let url = format!("https://{}{path}", secure.group.client_address(4));
        Finished::run(curl.arg(url).stdin(Stdio::null())).stdout
    };
    for (path, more) in [
        ("/api/v1/open", &["-d", "{}"][..]),
        ("/api/v1/locks", &[]),
        ("/metrics", &[]),
        ("/v3/kv/range", &["-d", r#"{"key":"YQ=="}"#]),
    ] {
        assert_eq!(status(token, path, more), "503", "{path}");
    }
    assert_eq!(status("lk1_truncated", "/api/v1/locks", &[]), "401");
    assert_eq!(status("lk1_truncated", "/metrics", &[]), "401");
}

#[test]
fn access_token_url_names_a_single_server_by_its_most_specific_address() {
    crate::supervision::require_root();
    let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let cases = [
        ("--listen 0.0.0.0:2379 --cluster 1=10.9.0.1:2380", "10.9.0.1"),
        ("--listen 0.0.0.0:2379 --advertise-peer 10.9.0.1:2380", "10.9.0.1"),
        ("--listen 0.0.0.0:2379 --cluster 1=10.9.0.1:2380 --advertise 10.9.0.2:2379", "10.9.0.2"),
        ("--listen 127.0.0.1:2379 --cluster 1=10.9.0.1:2380", "127.0.0.1"),
        ("--listen 0.0.0.0:2379", &machine),
    ];
    for (flags, host) in cases {
        let home = Home::new();
        Finished::run(&mut home.command(&["cert", "new", "cluster.pem"])).assert(0, &[]);
        // The ports are in a new network namespace, and the admin socket is not.
        let mut server = Command::new("unshare");
        server.args(["--net", LOCKKEEPER, "server"]).args(flags.split(' '));
        server.args("--id 1 --tls cluster.pem --listen-peer 0.0.0.0:2380 --data-dir".split(' '));
        server.arg(home.path("data"));
        fs::create_dir(home.path("data")).unwrap();
        let _server = home.spawn_command(server.current_dir(home.path(".")));
        let socket = home.path("data/admin.sock");
        // The request arrives before the cluster is bootstrapped.
        wait_for("the server listens", || socket.exists().then_some(()));
        let url = format!("unix:{}", socket.display());
        let token = ["--url", &url, "access", "token", "me", "admin"];
        assert_prints(&Finished::run(&mut home.command(&token)), &[&format!("@{host}:2379\n")]);
    }
}
