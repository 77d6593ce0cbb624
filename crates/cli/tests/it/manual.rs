//! Tests that the shell examples in the README and the tutorial work, and that the links in the
//! manual are valid.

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
    let [first, _install, _test, usage] = &blocks[..] else { panic!("untested: {blocks:?}") };
    let first = first.replace("cargo run -p lockkeeper-cli --", "lockkeeper");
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

fn pages_in(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let pages = |path: PathBuf| if path.is_dir() { pages_in(&path) } else { vec![path] };
    paths.flat_map(pages).filter(|path| path.extension().is_some_and(|it| it == "md")).collect()
}

fn has_anchor(page: &Path, anchor: &str) -> bool {
    let text = fs::read_to_string(page).unwrap().to_lowercase();
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    headings.any(|heading| {
        let kept = heading.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "");
        kept.trim().replace(' ', "-") == anchor
    })
}

#[test]
fn relative_links_resolve() {
    let mut pages = pages_in(&root().join("docs"));
    let top = ["README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"];
    pages.extend(top.map(|name| root().join(name)));
    let (mut count, mut broken) = (0, Vec::new());
    for page in pages {
        let text = fs::read_to_string(&page).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            count += 1;
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(count > 100 && broken.is_empty(), "{count} links; broken: {broken:#?}");
}
