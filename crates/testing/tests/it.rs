//! Tests that use `TestServer` as an application's tests would.

use std::sync::LazyLock;
use std::time::Duration;

use lockkeeper::{Client, Error};
use lockkeeper_testing::TestServer;

static SHARED: LazyLock<TestServer> = LazyLock::new(TestServer::start);
static CLIENT: LazyLock<Client> =
    LazyLock::new(|| Client::connect_lazy(SHARED.url()).expect("valid URL"));

/// A timeout that is long enough for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Acquires and releases a lock through the shared client, from the calling test's own runtime.
async fn lock_and_release(name: &str) {
    let guard = CLIENT.lock(name).wait_at_most(TIMEOUT).acquire().await.expect("acquire");
    guard.release().await.expect("release");
}

#[test]
fn shared_client_outlives_the_runtime_that_used_it_first() {
    for _ in 0..2 {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(lock_and_release("a"));
    }
}

#[tokio::test]
async fn held_lock_survives_a_server_restart() {
    let mut server = TestServer::start();
    let client = Client::builder().url(server.url()).ttl(TIMEOUT).connect().await.expect("connect");
    let guard = client.lock("a").acquire().await.expect("acquire");
    server.stop();
    let limit = Duration::from_millis(500);
    let refused = Client::builder().url(server.url()).connect_timeout(limit).connect();
    let error = refused.await.expect_err("the server is stopped");
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
    assert!(error.to_string().contains("refused"), "{error}");
    server.start_again();
    guard.confirm().await.expect("the lock is still held");
    guard.release().await.expect("release");
}

#[tokio::test(start_paused = true)]
async fn server_and_client_work_with_a_paused_tokio_clock() {
    let server = TestServer::start();
    let client = Client::connect(server.url()).await.expect("connect");
    let guard = client.lock("a").wait_at_most(TIMEOUT).acquire().await.expect("acquire");
    let busy = client.lock("a").try_acquire().await;
    assert!(matches!(busy, Err(Error::Busy { .. })), "{busy:?}");
    guard.release().await.expect("release");
}
