//! Runs Kazoo, the Python ZooKeeper client.

use std::path::Path;
use std::process::{Command, Stdio};

use lockkeeper_test_support::zookeeper::ZooKeeper;

/// Builds a command that runs `kazoo_client.py` with the subcommand `command`.
pub(crate) fn kazoo(server: &ZooKeeper, command: &str, path: &str) -> Command {
    let folder =
        Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("zookeeper/venv-kazoo-client");
    let python = folder.join("bin/python");
    assert!(python.exists(), "kazoo is missing: make tools");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/common/kazoo_client.py");
    let mut kazoo = Command::new(python);
    kazoo.arg(script).arg(format!("127.0.0.1:{}", server.port())).args([command, path]);
    kazoo.stdin(Stdio::piped()).stdout(Stdio::piped());
    kazoo
}
