//! Tests `lockkeeper once` after a restore. The backup may be missing the records of recent runs.

use crate::home::{Finished, Home};
use crate::restore::Server;

#[test]
fn once_jobs_are_blocked_after_a_restore_until_an_operator_resolves_them() {
    let home = Home::new();
    let old = Server::start(&home, "old");
    old.run(&home, &["once", "known", "--", "true"]).assert(0, &[]);
    old.run(&home, &["once", "yearly", "--every", "400d", "--", "true"]).assert(0, &[]);
    let trust = old.run(&home, &["once", "trust"]);
    trust.assert(0, &[]);
    assert!(trust.stdout.contains("nothing to confirm"), "{trust:?}");
    old.run(&home, &["cluster", "snapshot", "b"]).assert(0, &[]);
    old.stop();
    let restore = ["cluster", "restore", "b", "--data-dir", "new", "--clients-are-stopped"];
    let restored = Finished::run(&mut home.command(&restore));
    restored.assert(0, &[]);
    assert!(restored.stdout.contains("once trust") && restored.stdout.contains("revoked"));

    let server = Server::start(&home, "new");
    let pay = |key| server.run(&home, &["once", key, "--", "echo", "paid"]);
    pay("known").assert(0, &[]);
    for key in ["pay/1", "pay/2"] {
        pay(key).assert(65, &["restored from a backup", "[LK-ONCE-INTERRUPTED]"]);
    }
    let ls = server.run(&home, &["once", "ls", "pay"]);
    let parts = [
        "a backup whose last change was at",
        "`lockkeeper once trust --url ",
        "in the restored cluster",
    ];
    for part in parts {
        assert!(ls.stdout.contains(part), "{part:?} is not in {ls:?}");
    }
    let ls = server.run(&home, &["once", "ls"]);
    assert!(ls.stdout.contains("  400d\n"), "{ls:?}");

    // After `once forget`, a key runs again whether or not the backup contains it.
    server.run(&home, &["once", "forget", "pay/1"]).assert(64, &["Use --yes"]);
    for key in ["pay/1", "known"] {
        server.run(&home, &["once", "forget", key, "--yes"]).assert(0, &[]);
        let paid = pay(key);
        paid.assert(0, &[]);
        assert_eq!(paid.stdout, "paid\n");
    }
    pay("pay/2").assert(65, &[]);
    server.run(&home, &["once", "trust"]).assert(64, &["Use --yes"]);
    pay("pay/2").assert(65, &[]);
    assert!(server.get("/metrics").contains("lockkeeper_once_needs_trust 1"));
    server.run(&home, &["once", "trust", "--yes"]).assert(0, &[]);
    assert!(server.get("/metrics").contains("lockkeeper_once_needs_trust 0"));
    pay("pay/2").assert(0, &[]);
    server
        .run(&home, &["once", "forget", "pay/3", "--yes"])
        .assert(64, &["no record exists for this key"]);
    server.stop();
}
