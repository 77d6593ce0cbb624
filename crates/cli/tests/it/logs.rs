//! Tests a server whose log is not being read.

use std::io;

use futures_util::future::join_all;
use lockkeeper::Client;
use lockkeeper_test_support::wait::soon;
use rustix::process::Signal;

use crate::home::Home;

/// More lines than the log writer's queue and the pipe can hold together.
const LINES: usize = tracing_appender::non_blocking::DEFAULT_BUFFERED_LINES_LIMIT + 10_000;
const WORKERS: usize = 500;

#[tokio::test]
async fn server_drops_log_lines_instead_of_blocking() {
    let home = Home::new();
    let (unread, stderr) = io::pipe().unwrap();
    let socket = home.path("socket").display().to_string();
    let mut command = home.command(&["server", "--listen", "127.0.0.1:0", "--data-dir", "."]);
    command.env("LOCKKEEPER_LISTEN_PEER", "127.0.0.1:0").env("LOCKKEEPER_LISTEN_UNIX", &socket);
    command.arg("--insecure").env("LOCKKEEPER_LOG_LEVEL", "info,lockkeeper::lock=debug");
    let mut server = home.spawn_with_stderr(&mut command, Some(stderr.into()));

    let client = Client::connect_lazy(format!("unix:{socket}")).unwrap();
    let work = async |name: String| {
        // Each pair logs a grant and a release.
        for _ in 0..LINES / WORKERS / 2 {
            let guard = soon("a lock", client.lock(&name).acquire()).await.unwrap();
            soon("a release", guard.release()).await.unwrap();
        }
    };
    join_all((0..WORKERS).map(|worker| work(worker.to_string()))).await;
    server.signal(Signal::TERM);
    server.assert(0, &[]);
    drop(command);
    let log = io::read_to_string(unread).unwrap();
    assert!(log.contains("granted") && log.lines().count() < LINES, "{log}");
}
