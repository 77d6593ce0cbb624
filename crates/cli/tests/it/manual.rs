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
