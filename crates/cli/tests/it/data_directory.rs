//! A server that could bootstrap a cluster never creates its data directory.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use lockkeeper_test_support::cluster::Cluster;

use crate::home::{Finished, Home, LOCKKEEPER, wait_for};

/// Builds the command of server `id`. Unlike [`Cluster::command`], it creates no directory.
fn server(home: &Home, group: &Cluster, id: u64, data_dir: impl AsRef<Path>) -> Command {
    let mut command = home.command(&["server", "--insecure", "--id", &id.to_string()]);
    command.args(["--listen", &group.client_address(id), "--listen-peer", &group.peer(id)]);
    command.arg("--data-dir").arg(data_dir.as_ref()).envs(&group.variables);
    command
}

/// Asserts that `command` fails with the remedies for the missing directory `path`.
fn assert_refused(home: &Home, command: &mut Command, path: &Path) {
    let mkdir = format!("`mkdir -p {}`. [LK-CONFIG]", path.display());
    home.spawn_command(command).assert(78, &["is mounted", "working directory", &mkdir]);
    assert!(!path.exists(), "{command:?}");
}

/// Runs a job that prints `word`, and returns the output of the job's only run.
fn run_job(group: &Cluster, word: &str) -> String {
    let job = ["once", "job", "--keep=forever", "--input=job", "--wait=60s", "--", "echo", word];
    group.run(&job).stdout
}

#[test]
fn single_server_refuses_to_start_without_its_disk() {
    let (home, mut group) = (Home::new(), Cluster::new(LOCKKEEPER));
    let (mount, data) = (home.path("mount"), home.path("mount/lockkeeper"));
    fs::create_dir_all(&data).unwrap();
    group.spawn(1, server(&home, &group, 1, &data));
    group.wait_for_leader(1);
    assert_eq!(run_job(&group, "first"), "first\n");
    group.stop(1);

    fs::rename(&mount, home.path("disk")).unwrap();
    fs::create_dir(&mount).unwrap();
    for flags in [&[][..], &["--check"], &["--cluster", &group.member(1)]] {
        assert_refused(&home, server(&home, &group, 1, &data).args(flags), &data);
    }
    let mut etcd = home.command(&["--as", "etcd", "--data-dir"]);
    etcd.arg(&data).arg(format!("--listen-client-urls=http://{}", group.client_address(1)));
    for flag in ["listen-peer-urls", "initial-advertise-peer-urls"] {
        etcd.arg(format!("--{flag}=http://{}", group.peer(1)));
    }
    assert_refused(&home, &mut etcd, &data);

    // The rename succeeds only if the mount point is still empty.
    fs::rename(home.path("disk"), &mount).unwrap();
    group.respawn(1);
    group.wait_for_leader(1);
    assert_eq!(run_job(&group, "second"), "first\n");
}

#[test]
fn members_refuse_to_start_in_another_working_directory() {
    let (home, mut group) = (Home::new(), Cluster::of_three(LOCKKEEPER));
    assert_eq!(run_job(&group, "first"), "first\n");
    (1..=3).for_each(|id| group.kill(id));

    for id in 1..=3 {
        let relative = format!("data-{id}");
        let mut command = server(&home, &group, id, &relative);
        command.args(["--cluster", &group.members()]);
        assert_refused(&home, &mut command, &home.path(".").canonicalize().unwrap().join(relative));

        command.current_dir(group.directory());
        group.spawn(id, command);
    }

    (1..=3).for_each(|id| _ = group.wait_for_leader(id));
    assert_eq!(run_job(&group, "second"), "first\n");
}

#[test]
fn joining_server_creates_its_data_directory() {
    let (home, mut group) = (Home::new(), Cluster::grown_to(LOCKKEEPER, 1));
    let data = home.path("new/data");
    let mut command = server(&home, &group, 2, &data);
    command.arg("--join");
    Finished::run(server(&home, &group, 2, &data).args(["--join", "--check"])).assert(0, &[]);
    assert!(!home.path("new").exists());

    group.spawn(2, command);
    wait_for("server 2 responds", || group.get(2, "/livez"));
    group.run(&["cluster", "add", &group.member(2)]).assert(0, &[]);

    assert_eq!(group.voters(1), [1, 2]);
    assert!(data.join("identity").exists());
}

#[test]
fn dangling_symbolic_link_is_named_as_the_cause() {
    let (home, mut group) = (Home::new(), Cluster::new(LOCKKEEPER));
    let (link, target) = (home.path("link"), home.path("disk"));
    symlink("disk", &link).unwrap();

    let cause =
        format!("\"{}\" is a dangling symbolic link to \"{}\"", link.display(), target.display());
    for path in ["link", "link/", "link/data"] {
        for flags in [&[][..], &["--join"], &["--check"]] {
            let mut command = server(&home, &group, 1, home.path(path));
            home.spawn_command(command.args(flags)).assert(78, &[&cause, "[LK-CONFIG]"]);
        }
    }

    fs::create_dir(&target).expect("the server has created nothing");
    group.spawn(1, server(&home, &group, 1, &link));
    group.wait_for_leader(1);
    assert!(target.join("identity").exists());
}

#[test]
fn suggested_command_creates_a_directory_whose_files_are_private() {
    let (home, mut group) = (Home::new(), Cluster::new(LOCKKEEPER));
    let data = home.path("new disk/it's data");
    let refused = Finished::run(server(&home, &group, 1, &data).arg("--check"));
    let mkdir = refused.stderr.split('`').nth(1).expect(&refused.stderr);
    let script = format!("umask 022; {mkdir}");
    Finished::run(Command::new("sh").args(["-c", &script])).assert(0, &[]);

    group.spawn(1, server(&home, &group, 1, &data));
    group.wait_for_leader(1);
    group.assert_lock_works();
    group.stop(1);

    assert!(data.join("identity").exists());
    assert_files_are_private(&data);
}

/// Asserts that other users can read no file in or below `path`.
fn assert_files_are_private(path: &Path) {
    let metadata = fs::metadata(path).unwrap();
    let mode = metadata.permissions().mode();
    if mode.trailing_zeros() >= 6 {
        return;
    }

    assert!(metadata.is_dir(), "{} has mode {mode:o}", path.display());
    fs::read_dir(path).unwrap().for_each(|entry| assert_files_are_private(&entry.unwrap().path()));
}
