//! Tests compatibility with the releases in `compat/released`. A released binary is run only in the
//! rolling upgrade tests, and when `UPDATE=1` is set to record the expected output.

mod data;
mod level1;
mod level2;
mod level3;
mod level4;
mod records;
mod replicas;
mod rolling_upgrade;
mod workloads;
mod znodes;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use lockkeeper_test_support::cluster::Cluster;
use lockkeeper_test_support::wait::wait_for;
use tokio::runtime::Runtime;

use crate::home::{Finished, Home, LOCKKEEPER};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../compat/released");

/// The fixtures stored both streams together, which a replay into a pipe must accept.
const MERGED: &str = "--truncated-exit-code 0";

/// Clock-based revisions are above this value; revisions counted from zero stay below it.
const CLOCK_REVISION_MIN: u64 = 1 << 40;

/// A released version, identified by its commit.
#[derive(Clone, Copy)]
struct Release(&'static str);

const RELEASES: [Release; 6] = [
    Release("d30e6e2"),
    Release("51a58a4"),
    Release("d56ea9f"),
    Release("9ad02a4"),
    Release("24d416c"),
    Release("a791733"),
];

/// The release before the workspace's version. Its programs, options and settings must keep
/// working, and its clusters are upgraded one server at a time.
const PREVIOUS: Release = Release("a791733");

impl Release {
    /// Returns whether this release supports etcd keys, `once` records, access rules and
    /// clock-based revisions.
    fn has_records(self) -> bool {
        self.0 != "d30e6e2"
    }

    /// Returns the highest feature level that this release supports.
    fn feature_level(self) -> u64 {
        match self.0 {
            "d30e6e2" | "51a58a4" => 0,
            "d56ea9f" => 1,
            "9ad02a4" => 2,
            "24d416c" => 3,
            "a791733" => 4,
            other => panic!("add the feature level of {other}"),
        }
    }

    fn file(self, name: &str) -> PathBuf {
        Path::new(FIXTURES).join(self.0).join(name)
    }

    /// Returns the path of this release's binary. The first call builds the binary, which takes
    /// minutes.
    fn binary(self) -> PathBuf {
        let built = Finished::run(Command::new(Path::new(FIXTURES).join("build.sh")).arg(self.0));
        built.assert(0, &[]);
        built.stdout.trim_end().into()
    }

    /// Prepares a server whose data directory is extracted from `archive`.
    fn unpack(self, program: &Path, archive: &str) -> Cluster {
        let server = prepare(program);
        fs::create_dir(server.data_dir(1)).expect("create the data directory");
        let mut tar = Command::new("tar");
        tar.arg("-C").arg(server.data_dir(1)).args(["--strip-components=1", "-xzf"]);
        Finished::run(tar.arg(self.file(archive))).assert(0, &[]);
        server
    }

    /// Prepares a server whose data directory is restored from `backup`.
    fn restore(self, program: &Path, backup: &str) -> Cluster {
        let server = prepare(program);
        let mut restore = Command::new(program);
        restore.args(["cluster", "restore", "--clients-are-stopped"]);
        let has_drill = program == Path::new(LOCKKEEPER) || self.feature_level() >= 4;
        restore.args(has_drill.then_some("--drill")).arg("--data-dir");
        restore.arg(server.data_dir(1)).arg(self.file(backup));

        // The backups name ephemeral ports, on which another test's server may be listening.
        let is_decided = |restored: &Finished| !restored.stderr.contains("is still running");
        let attempt = || Some(Finished::run(&mut restore)).filter(is_decided);
        wait_for("the old servers' ports to be free", attempt).assert(0, &[]);
        server
    }

    /// Calls `describe` with the current binary, and asserts that the result matches the contents
    /// of `file`. With `UPDATE=1`, a missing file is recorded using the released binary, never the
    /// binary under test.
    fn assert_recorded(self, file: &str, describe: impl Fn(&Path) -> Vec<String>) {
        let path = self.file(file);
        if std::env::var_os("UPDATE").is_some() && !path.exists() {
            fs::write(&path, describe(&self.binary()).join("\n") + "\n").expect("record output");
        }
        let expected = fs::read_to_string(&path).expect("read the recorded output");
        let actual = describe(Path::new(LOCKKEEPER));
        for (actual, expected) in actual.iter().zip(expected.lines()) {
            assert_eq!(actual, expected, "{}", path.display());
        }
        assert_eq!(actual.len(), expected.lines().count(), "{}: {actual:#?}", path.display());
    }
}

/// Enables the etcd API. Also enables TLS, because access rules require it.
fn enable_records(servers: &mut Cluster) {
    let file = servers.directory().join("cluster.pem").display().to_string();
    Finished::run(Command::new(&servers.program).args(["cert", "new", &file])).assert(0, &[]);
    servers.variables.extend([("LOCKKEEPER_ETCD", "true".into()), ("LOCKKEEPER_TLS", file)]);
}

/// Prepares servers that run `program` and also serve the ZooKeeper protocol.
fn prepare(program: &Path) -> Cluster {
    let mut servers = Cluster::new(LOCKKEEPER);
    program.clone_into(&mut servers.program);
    servers.serves_zookeeper = true;
    servers
}

fn zookeeper_address(servers: &Cluster, id: u64) -> (String, u16) {
    let address: SocketAddr = servers.zookeeper_address(id).parse().expect("an address");
    (address.ip().to_string(), address.port())
}

/// Runs `program` against `url` with space-separated arguments.
fn cli(program: impl AsRef<Path>, url: &str, arguments: &str) -> Finished {
    let mut command = Command::new(program.as_ref());
    Finished::run(command.env("TZ", "UTC").args(["--url", url]).args(arguments.split(' ')))
}

/// Runs `etcdctl` against `endpoints` with space-separated arguments.
fn etcdctl(endpoints: &str, arguments: &str) -> Finished {
    let mut command = Command::new("etcdctl");
    command.args(["--endpoints", endpoints, "--dial-timeout=30s", "--command-timeout=30s"]);
    Finished::run(command.args(arguments.split(' ')))
}

/// Asserts that a command succeeded, and returns its standard output.
#[track_caller]
fn stdout(finished: &Finished) -> String {
    finished.assert(0, &[]);
    finished.stdout.trim_end().to_owned()
}

fn runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}

#[test]
fn every_fixture_directory_belongs_to_a_tested_release() {
    let entries = fs::read_dir(FIXTURES).expect("list the releases").flatten();
    assert_eq!(entries.filter(|entry| entry.path().is_dir()).count(), RELEASES.len());
}

/// Returns the file `name` of the previous release and of each later one.
fn supported_files(name: &str) -> impl Iterator<Item = PathBuf> {
    let supported = RELEASES.into_iter().skip_while(|release| release.0 != PREVIOUS.0);
    supported.map(|release| release.file(name))
}

/// The options that were removed on purpose: the command, the option, and a part of the error's
/// advice. `CHANGELOG.md` has an upgrade step for each.
const REMOVED_OPTIONS: [(&str, &str, &str); 3] = [
    ("lockkeeper once", "--at", "once retry KEY --at TIME"),
    ("lockkeeper once", "--change-schedule", "once set-schedule KEY"),
    ("lockkeeper once set-schedule", "--self-repairing", "to each call of the job"),
];

#[test]
fn options_of_supported_releases_exist_or_name_their_replacement() {
    let home = Home::new();
    let read = |path| fs::read_to_string(path).expect("read the released options");
    let lines: String = supported_files("flags.txt").map(read).collect();
    for line in lines.lines() {
        let is_option = |word: &&str| word.starts_with("--");
        let (options, command): (Vec<_>, Vec<_>) = line.split(' ').partition(is_option);
        let help = Finished::run(home.command(&command[1..]).arg("--help"));
        help.assert(0, &[]);
        let not_in_a_name = |c: char| !c.is_ascii_alphanumeric() && c != '-';
        let known: Vec<_> = help.stdout.split(not_in_a_name).collect();
        // `once` requires a command, with which this option has always conflicted.
        let is_usable = |it: &&str| (command.get(1), *it) != (Some(&"once"), "--until-signal");
        for option in options.into_iter().filter(is_usable) {
            let name = command.join(" ");
            match REMOVED_OPTIONS.iter().find(|it| (it.0, it.1) == (&name, option)) {
                Some((.., advice)) => {
                    Finished::run(home.command(&command[1..]).args(["job", option]))
                        .assert(64, &[advice]);
                }
                None => assert!(known.contains(&option), "{name} no longer has {option}"),
            }
        }
    }
}

#[test]
fn configuration_files_of_supported_releases_are_still_accepted() {
    let home = Home::new();
    for file in supported_files("lockkeeper.example.toml") {
        // The example has no TLS, and its data directory does not exist here.
        let mut check =
            home.command(&["server", "--check", "--insecure", "--data-dir=.", "--config"]);
        Finished::run(check.arg(file)).assert(0, &[]);
    }
}
