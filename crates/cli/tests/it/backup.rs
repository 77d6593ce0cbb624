//! Tests writing backups to files.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use crate::home::{Finished, Home, LOCKKEEPER};

#[test]
fn backup_file_appears_only_when_complete() {
    let home = Home::new();
    // Start the node first, so that it does not inherit the file size limit below.
    home.run(&["ls"]).assert(0, &[]);
    let files = || {
        let entries = fs::read_dir(home.path(".")).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let before = files();
    let no_file_may_grow =
        format!("trap '' XFSZ; ulimit -f 0; exec {LOCKKEEPER} cluster snapshot a.backup --local");
    let failed = Command::new("sh")
        .args(["-c", &no_file_may_grow])
        .env("XDG_STATE_HOME", home.path("."))
        .env("HOME", home.path("."))
        .current_dir(home.path("."))
        .output();
    let failed = String::from_utf8(failed.unwrap().stderr).unwrap();
    assert!(failed.contains("cannot write the backup to a.backup"), "{failed}");
    assert_eq!(files(), before);

    home.run(&["cluster", "snapshot", "a.backup"]).assert(0, &[]);
    let saved = fs::read(home.path("a.backup")).unwrap();
    assert_eq!(fs::metadata(home.path("a.backup")).unwrap().mode() & 0o777, 0o600);
    assert_eq!(files().len(), before.len() + 1);
    let again = home.run(&["cluster", "snapshot", "a.backup"]);
    again.assert(74, &["A backup never overwrites a file"]);
    assert_eq!(fs::read(home.path("a.backup")).unwrap(), saved);

    let mut piped = home.command(&["cluster", "snapshot", "-", "--local"]);
    let piped = piped.output().unwrap();
    assert!(piped.status.success());
    fs::write(home.path("b.backup"), piped.stdout).unwrap();
    let restore = ["cluster", "restore", "--drill", "b.backup", "--data-dir", "restored"];
    Finished::run(&mut home.command(&restore)).assert(0, &[]);
}
