//! Tests that a cron job and a terminal reach the same servers, and that a job fails promptly if it
//! cannot succeed.

use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::process::Command;

use rustix::process::Signal;

use crate::home::{Finished, Home, LOCKKEEPER, kill, wait_until_dead};
use crate::terminal::Terminal;

/// Runs `once --local` and returns whether the command ran, and stderr.
fn once(home: &Home, has_variable: bool) -> (bool, String) {
    let mut command =
        home.command(&["once", "x", "-q", "--local", "--keep=1d", "--replayed-exit-code=1"]);
    if !has_variable {
        command.env_remove("XDG_STATE_HOME");
    }
    let finished = Finished::run(command.args(["--", "true"]));
    assert!(matches!(finished.code, Some(0 | 1)), "{finished:?}");
    (finished.code == Some(0), finished.stderr)
}

/// Creates the embedded server's directory as a released client with `XDG_STATE_HOME` does.
fn use_as_released_client(home: &Home) {
    let mut command = home.command(&["once", "x", "--keep=forever", "--local", "--", "true"]);
    Finished::run(command.env_remove("HOME")).assert(0, &[]);
}

#[test]
fn embedded_server_is_the_same_with_and_without_xdg_state_home() {
    for first in [true, false] {
        let home = Home::new();
        assert_eq!(
            [once(&home, first), once(&home, !first)],
            [true, false].map(|it| (it, "".into()))
        );
        // A released client uses the path under XDG_STATE_HOME.
        assert!(home.node_directory().unwrap().join("socket").exists());
    }
    let home = Home::new();
    use_as_released_client(&home);
    assert_eq!([once(&home, true), once(&home, false)], [false; 2].map(|it| (it, "".into())));
    // A job still runs after the linked directory was deleted.
    let (node, directory) = (home.node().unwrap(), home.node_directory().unwrap());
    kill(node, Signal::KILL);
    wait_until_dead(node);
    fs::remove_dir_all(directory).unwrap();
    assert!(once(&home, false).0);
}

#[test]
fn embedded_server_works_in_a_long_home_directory() {
    let home = Home::new();
    let long = home.path(&"long".repeat(30));
    fs::create_dir(&long).unwrap();
    let run = |arguments: &[&str]| {
        let mut command = home.command(arguments);
        command.env("HOME", &long).env_remove("XDG_STATE_HOME");
        Finished::run(command.env("LOCKKEEPER_EMBEDDED_IDLE", "1s"))
    };
    let nested = run(&["lock", "x", "--local", "--", LOCKKEEPER, "who", "x", "--local"]);
    assert!(nested.stdout.contains("x is held by"), "{nested:?}");
    let directory = fs::read_dir(long.join(".local/state/lockkeeper")).unwrap().next().unwrap();
    let running = fs::read_to_string(directory.unwrap().path().join("running")).unwrap();
    wait_until_dead(running.split('@').next().unwrap().parse().unwrap());
}

#[test]
fn two_existing_embedded_servers_are_refused() {
    let home = Home::new();
    use_as_released_client(&home);
    let mut first = home.command(&["once", "x", "--keep=forever", "--local", "--", "true"]);
    first.env_remove("XDG_STATE_HOME").env("LOCKKEEPER_EMBEDDED_IDLE", "5s");
    Finished::run(&mut first).assert(0, &[]);
    let other = home.node_directory().unwrap().canonicalize().unwrap().display().to_string();
    for has_variable in [true, false] {
        let mut command = home.command(&["lock", "x", "--local", "--", "true"]);
        if !has_variable {
            command.env_remove("XDG_STATE_HOME");
        }
        let parts = [&other, "/.local/state/lockkeeper/", "symbolic link", "[LK-CONFIG]"];
        Finished::run(&mut command).assert(78, &parts);
    }
}

#[test]
fn terminal_without_a_url_does_not_select_the_embedded_server() {
    let home = Home::new();
    let mut terminal = Terminal::open(&home, 300);
    for (index, command) in [
        "lock x -- touch ran",
        "once x --keep forever -- touch ran",
        "acquire x --ttl 1m --handle-file h",
        "once check --all",
    ]
    .iter()
    .enumerate()
    {
        terminal.enter(&format!("$LOCKKEEPER {command}; echo \"result {index}: $?\""));
        terminal.wait_for(&format!("result {index}: 78"));
    }
    assert!(!home.path("ran").exists() && home.node_directory().is_none());
}

/// Runs a script in its own network, mount and process namespaces, with a private `/etc`.
fn isolated(home: &Home, script: &str) -> Finished {
    let script = format!(
        "ip link set lo up; cp -a /etc etc; rm -rf etc/lockkeeper; mount --bind etc /etc
         lockkeeper() {{ {LOCKKEEPER} \"$@\"; }}; {script}"
    );
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--mount-proc", "--kill-child"]);
    command.args(["bash", "-euc", &script]).current_dir(home.path("."));
    let path = std::env::var_os("PATH").unwrap();
    Finished::run(command.env_clear().env("PATH", path).env("HOME", home.path(".")))
}

#[test]
fn url_comes_from_flag_variable_user_file_and_system_file_in_that_order() {
    let home = Home::new();
    let script = r#"show() { lockkeeper status "$@" 2>&1 | grep -o 'from-[a-z]*' | head -1; }
        mkdir -p /etc/lockkeeper .config/lockkeeper
        echo 'url = "from-system"' > /etc/lockkeeper/client.toml; show
        echo '# no URL' > .config/lockkeeper/client.toml; show
        echo 'url = "from-user"' > .config/lockkeeper/client.toml; show
        export LOCKKEEPER_URL=from-variable; show
        show --url from-flag"#;
    let finished = isolated(&home, script);
    let expected = "from-system\nfrom-system\nfrom-user\nfrom-variable\nfrom-flag\n";
    assert_eq!(finished.stdout, expected, "{finished:?}");
}

#[test]
fn url_in_a_system_directory_that_cannot_be_searched_is_an_error() {
    // Without its capabilities, root is subject to the directory's mode.
    let script = format!(
        "mkdir -m 600 /etc/lockkeeper; echo 'url = \"a\"' > /etc/lockkeeper/client.toml
         setpriv --bounding-set=-all --inh-caps=-all {LOCKKEEPER} try x -- true"
    );
    isolated(&Home::new(), &script).assert(78, &["no permission to search", "[LK-CONFIG]"]);
}

#[test]
fn invalid_or_misplaced_configuration_file_is_an_error() {
    let home = Home::new();
    let run = |xdg: &str| {
        let mut command = home.command(&["lock", "x", "--", "true"]);
        command.env_remove("LOCKKEEPER_CLIENT_CONFIG").env("XDG_CONFIG_HOME", home.path(xdg));
        Finished::run(&mut command)
    };
    for (directory, cause) in [("xdg", "cron would not find it"), (".config", "line 1")] {
        fs::create_dir_all(home.path(directory).join("lockkeeper")).unwrap();
        fs::write(home.path(directory).join("lockkeeper/client.toml"), "url = a").unwrap();
        run(directory).assert(78, &["client.toml", cause]);
    }
}

#[test]
fn job_without_a_token_fails_on_a_remote_tls_server() {
    let script = format!(
        "ip address add 10.0.1.1/32 dev lo; lockkeeper cert new cluster.pem; mkdir data
         lockkeeper server --data-dir $PWD/data --listen 10.0.1.1:2379 --tls cluster.pem 2> log &
         until lockkeeper --url unix:$PWD/data/admin.sock status 2> error; do sleep 0.1; done
         timeout 60 {LOCKKEEPER} --url lockkeeper://10.0.1.1 -q once x --keep 1d -- true"
    );
    isolated(&Home::new(), &script).assert(77, &["requires TLS", "access token"]);
}

#[test]
fn error_is_one_write_so_that_jobs_can_share_a_log() {
    // Each write is a separate datagram.
    let (log, stderr) = UnixDatagram::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    stderr.set_nonblocking(true).unwrap();
    let home = Home::new();
    let mut command = home.command(&["lock", "--url", "unknown://x", "job", "--", "true"]);
    assert_eq!(command.stderr(OwnedFd::from(stderr)).status().unwrap().code(), Some(78));
    let mut bytes = [0; 4096];
    let count = log.recv(&mut bytes).unwrap();
    let line = String::from_utf8_lossy(&bytes[..count]);
    assert!(line.starts_with("lockkeeper: ") && line.ends_with("[LK-CONFIG]\n"), "{line}");
}
