//! Tests that the shell examples in the README and the tutorial work.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::home::{Finished, Home, LOCKKEEPER};
use crate::supervision::require_root;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the contents of the code blocks in `page` that are written in `language`.
fn blocks(page: &str, language: &str) -> Vec<String> {
    let text = fs::read_to_string(root().join(page)).unwrap();
    let opening = format!("```{language}\n");
    let rests = text.split(&opening).skip(1);
    rests.map(|rest| rest.split_once("```").unwrap().0.to_owned()).collect()
}

/// Runs a script in new network and PID namespaces. The network namespace lets the examples use
/// fixed ports. The PID namespace ensures that all processes end when the script does.
fn run_isolated(home: &Home, script: &str) -> Finished {
    require_root();
    let isolate = r#"PATH=$1:$PATH exec timeout -s KILL 120 \
        unshare --net --pid --fork --mount-proc --kill-child bash -euc "ip link set lo up; $2""#;
    let mut shell = home.shell();
    shell.args(["-c", isolate, "bash"]).arg(Path::new(LOCKKEEPER).parent().unwrap()).arg(script);
    let finished = Finished::run(&mut shell);
    finished.assert(0, &[]);
    finished
}

#[test]
fn tutorial_runs() {
    let finished = run_isolated(&Home::new(), &blocks("docs/tutorial.md", "sh").concat());
    // Fencing tokens differ between runs.
    let expected = blocks("docs/tutorial.md", "text").concat();
    let expected = expected.replace("1841381717813250", "");
    assert!(expected.lines().count() > 10, "{expected}");
    let mut printed = finished.stdout.lines();
    for line in expected.lines() {
        assert!(printed.any(|it| it.starts_with(line)), "{line:?} is missing: {finished:?}");
    }
}

#[test]
fn readme_commands_run() {
    let blocks = blocks("README.md", "sh");
    let [_install, first, _test, usage] = &blocks[..] else { panic!("untested: {blocks:?}") };
    let twice = run_isolated(&Home::new(), &first.repeat(2));
    let lines: Vec<_> = twice.stdout.lines().collect();
    assert!(lines[0].starts_with("17 trucks assigned, token "), "{twice:?}");
    assert_eq!(lines, [lines[0]; 2], "the second call prints the first call's token");

    let home = Home::new();
    let jobs: Vec<_> = usage.split_whitespace().filter(|word| word.starts_with("./")).collect();
    for job in &jobs {
        fs::write(home.path(job), "#!/bin/sh\necho \"$0\" >> ran\n").unwrap();
        fs::set_permissions(home.path(job), fs::Permissions::from_mode(0o755)).unwrap();
    }
    run_isolated(&home, &format!("export LOCKKEEPER_URL=embedded:\n{usage}"));
    assert!(!jobs.is_empty());
    assert_eq!(home.read("ran").lines().collect::<Vec<_>>(), jobs);
}
