//! Tests that the shell examples in the manual work, and print the output that it shows.
//! [`page`] describes how to write an example.

mod output;
mod page;

use std::fs;
use std::path::{Path, PathBuf};

use self::page::Page;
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

/// Runs a script in new namespaces. The network and UTS namespaces let the examples use fixed ports
/// and host names. The PID namespace ensures that all processes end when the script does.
fn run_isolated(home: &Home, script: &str) -> Finished {
    require_root();
    let isolate = r#"PATH=$1:$PATH exec timeout -s KILL 120 unshare --net --pid --uts \
        --fork --mount-proc --kill-child bash -euc "ip link set lo up; $2""#;
    let mut shell = home.shell();
    shell.args(["-c", isolate, "bash"]).arg(Path::new(LOCKKEEPER).parent().unwrap()).arg(script);
    let finished = Finished::run(&mut shell);
    finished.assert(0, &[]);
    finished
}

/// Runs the examples of a page, and compares their output with the page.
fn check_page(path: &str) {
    let text = fs::read_to_string(root().join(path)).unwrap();
    let page = Page::parse(&text).unwrap_or_else(|error| panic!("{path}: {error}"));
    let finished = run_isolated(&Home::new(), &page.script());
    let differences = page.differences(&finished.stdout, &finished.stderr);
    assert!(differences.is_empty(), "{path}:\n{}", differences.join("\n"));
}

#[test]
fn output_matches_readme() {
    check_page("README.md");
}

#[test]
fn output_matches_tutorial() {
    check_page("docs/tutorial.md");
}

#[test]
fn output_matches_once() {
    check_page("docs/concepts/once.md");
}

#[test]
fn output_matches_schedules() {
    check_page("docs/concepts/schedules.md");
}

#[test]
fn output_matches_sessions() {
    check_page("docs/concepts/sessions.md");
}

#[test]
fn output_matches_shell() {
    check_page("docs/guides/shell.md");
}

#[test]
fn output_matches_backup() {
    check_page("docs/operations/backup.md");
}

#[test]
fn output_matches_membership() {
    check_page("docs/operations/membership.md");
}

#[test]
fn output_matches_quotas() {
    check_page("docs/operations/quotas.md");
}

#[test]
fn output_matches_security() {
    check_page("docs/operations/security.md");
}

#[test]
fn output_matches_troubleshooting() {
    check_page("docs/operations/troubleshooting.md");
}

#[test]
fn output_matches_upgrades() {
    check_page("docs/operations/upgrades.md");
}

/// Runs a script beside a server at the CI guide's address, and returns what it prints.
fn run_with_server(home: &Home, script: &str) -> String {
    let start = "lockkeeper dev --listen 127.0.0.1:2379 > server.log 2>&1 &
        export LOCKKEEPER_URL=lockkeeper://127.0.0.1:2379 API=http://127.0.0.1:2379/api/v1
        until lockkeeper health > /dev/null 2>&1; do sleep 0.1; done";
    run_isolated(home, &format!("{start}\n{script}")).stdout
}

#[test]
fn ci_guide_recipes_release_their_lock() {
    let yaml = blocks("docs/guides/ci.md", "yaml");
    let commands = |recipe: &String| {
        let steps = recipe.lines().filter_map(|line| line.trim().strip_prefix("- "));
        let steps = steps.filter(|step| !step.starts_with("uses:"));
        steps
            .map(|it| format!("({}) || exit\n", it.trim_start_matches("run: ")))
            .collect::<String>()
    };
    let recipes =
        yaml.iter().map(commands).chain(blocks("docs/guides/ci.md", "sh").into_iter().take(1));
    // `make http-suites` also runs them with failures, cancellations and timeouts.
    for recipe in recipes {
        let home = Home::new();
        fs::write(home.path("recipe"), &recipe).unwrap();
        let script = "printf '#!/bin/sh\n! lockkeeper try deploy/prod -- true' > migrate.sh
            chmod +x migrate.sh; cp migrate.sh deploy.sh
            LOCKKEEPER_HANDLE_FILE=h CI_JOB_STATUS=success sh recipe
            lockkeeper history deploy/prod | grep released > /dev/null
            lockkeeper try deploy/prod -- echo free";
        assert!(run_with_server(&home, script).ends_with("free\n"), "{recipe}");
    }
}

#[test]
fn http_guide_example_runs() {
    let home = Home::new();
    fs::write(home.path("example.sh"), &blocks("docs/guides/http.md", "sh")[0]).unwrap();
    let script = "sh example.sh; lockkeeper lock deploy/prod -- sh -c '! sh example.sh'
        lockkeeper try deploy/prod -- echo free";
    let printed = run_with_server(&home, script);
    let counts = ["deploying with token 1", "free"].map(|text| printed.matches(text).count());
    assert_eq!(counts, [1, 1], "{printed}");
}
