//! Stored `once` output reveals no access token, and cannot control the reader's terminal.

use lockkeeper_test_support::cluster::Cluster;

use crate::home::{Finished, Home, LOCKKEEPER};
use crate::terminal::Terminal;

#[test]
fn access_token_reaches_nested_commands_but_not_the_stored_output() {
    let (home, mut group) = (Home::new(), Cluster::new(LOCKKEEPER));
    Finished::run(&mut home.command(&["cert", "new", "cluster.pem"])).assert(0, &[]);
    let file = home.path("cluster.pem").display().to_string();
    let members = [1, 2, 3].map(|id| group.member(id)).join(",");
    (1..=3).for_each(|id| group.start(id, &["--cluster", &members, "--tls", &file]));
    let created = group.run_at(&group.administrator(1), &["access", "token", "ci", "write", "a"]);
    let url = created.stdout.trim().strip_prefix("LOCKKEEPER_URL=").expect("a URL");

    let script = format!("echo $LOCKKEEPER_URL; {LOCKKEEPER} lock a/nested -- true");
    let line = ["once", "a/job", "--url", url, "--", "sh", "-c", &script];
    let ran = Finished::run(&mut home.command(&line));
    assert_eq!((ran.code, ran.stdout.trim()), (Some(0), url), "{ran:?}");
    let shown = group.run_at(url, &["once", "show", "a/job"]).stdout;
    assert!(shown.contains("lockkeeper://****") && !shown.contains("lk1_"), "{shown}");

    std::fs::write(home.path("url"), format!("# the CI\n{}", created.stdout)).unwrap();
    let line = ["once", "a/file", "--url", "file:url", "--", "cat", "url"];
    Finished::run(&mut home.command(&line)).assert(0, &[]);
    let shown = group.run_at(url, &["once", "show", "a/file"]).stdout;
    assert!(shown.contains("lockkeeper://****") && !shown.contains("lk1_"), "{shown}");
}

#[test]
fn stored_output_is_escaped_only_on_a_terminal() {
    const OUTPUT: &str = "\u{1b}]0;title\u{7}\n";

    let home = Home::new();
    let once =
        || Finished::run(&mut home.command(&["once", "x", "--local", "--", "printf", OUTPUT]));
    assert_eq!([once().stdout, once().stdout], [OUTPUT; 2]);
    for command in ["once show x --local", "once x --local -- true"] {
        let mut terminal = Terminal::open(&home, 80);
        terminal.enter(&format!("$LOCKKEEPER {command}"));
        terminal.wait_for(r"\u{1b}]0;title\u{7}");
    }
}
