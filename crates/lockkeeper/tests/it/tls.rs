//! TLS connections to genuine servers and to servers that fail verification.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use lockkeeper::{AccessChange, AccessRule, Client, Error, Right};
use lockkeeper_node::Environment;
use lockkeeper_server::{Server, ServerConfig};
use lockkeeper_test_support::faulty_proxy::FaultyProxy;
use lockkeeper_test_support::pki::{CertSpec, Pki, write_private};
use lockkeeper_tls::{Authority, Pin, Token};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::peer::soon;

const SECRET: [u8; 16] = *b"never leaves it!";

/// A TLS server with test certificates and a rule that lets all clients acquire locks.
struct Secure {
    server: Server,
    directory: TempDir,
    url: String,
}

impl Secure {
    /// Starts a server. `write` creates the certificates and returns the value of the `tls`
    /// setting.
    async fn start(write: impl FnOnce(&TempDir) -> PathBuf) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut config = ServerConfig::loopback(1, directory.path().join("data"));
        config.node.free_space_bytes_min = 0;
        config.tls = Some(write(&directory));
        let server = soon("a server", Server::start(config, Environment::system())).await.unwrap();
        let mut secure = Self { server, directory, url: String::new() };
        let (id, name) = ("anyone".to_owned(), "*".to_owned());
        let rule = AccessRule { id, right: Right::Write, name };
        let administrator = secure.administrator().await;
        let changes = [AccessChange::Allow(rule)];
        soon("a rule", administrator.admin().change_access(&changes, None)).await.unwrap();
        secure.url = secure.new_url().await;
        secure
    }

    async fn administrator(&self) -> Client {
        let socket = self.path("data/admin.sock");
        soon("an administrator", Client::connect(format!("unix:{socket}"))).await.unwrap()
    }

    /// Creates a new access token and returns its URL.
    async fn new_url(&self) -> String {
        let administrator = self.administrator().await;
        soon("a token", administrator.admin().new_token("test", false, &[])).await.unwrap()
    }

    async fn of_cluster() -> Self {
        Self::start(|directory| {
            let path = directory.path().join("cluster.pem");
            write_private(&path, &Authority::generate().unwrap().reveal().unwrap());
            path
        })
        .await
    }

    async fn of_pki(pki: &Pki, spec: CertSpec<'_>) -> Self {
        Self::start(|directory| {
            let path = directory.path().join("tls");
            pki.write(&path, spec);
            path
        })
        .await
    }

    fn port(&self) -> u16 {
        self.server.tcp_address().unwrap().port()
    }

    fn url(&self) -> String {
        self.url.clone()
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }
}

async fn assert_lock_works(url: &str) {
    let client = soon("a client", Client::connect(url)).await.unwrap();
    soon("a lock", client.lock("x").acquire()).await.unwrap().release().await.unwrap();
    client.close().await;
}

async fn connect_error(url: &str) -> String {
    let begun = Instant::now();
    let error = soon("a response", Client::connect(url)).await.unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert!(
        begun.elapsed() < Duration::from_secs(9),
        "a permanent error must not be retried: {error}"
    );
    let text = format!("{error} {error:?}");
    let secret = url.split(['/', '@']).find(|part| part.starts_with("lk1_"));
    assert!(!secret.is_some_and(|secret| text.contains(&secret[30..])), "{text}");
    text
}

#[tokio::test]
async fn client_verifies_the_server_by_the_ca_fingerprint_in_its_access_token() {
    let secure = Secure::of_cluster().await;
    assert_lock_works(&secure.url()).await;
    let cluster = secure.path("cluster.pem");
    assert_lock_works(&format!("lockkeeper://127.0.0.1:{}?tls={cluster}", secure.port())).await;
    // Local clients may connect without TLS.
    assert_lock_works(&format!("lockkeeper://127.0.0.1:{}", secure.port())).await;

    let strange = Token::new(Pin([7; 16]), false, SECRET).reveal();
    let error = connect_error(&format!("lockkeeper://{strange}@127.0.0.1:{}", secure.port())).await;
    assert!(error.contains("requires a different CA (0707"), "{error}");
    assert!(error.contains("issued by \\\"CN=Lockkeeper cluster "), "{error}");
}

#[tokio::test]
async fn access_token_is_redacted_in_debug_output() {
    let secure = Secure::of_cluster().await;
    let client = soon("a client", Client::connect(secure.url())).await.unwrap();
    let guard = soon("a lock", client.lock("x").acquire()).await.unwrap();
    let builder = Client::builder().url(secure.url());
    let shown = format!("{client:?} {builder:?} {:?} {:?}", client.session(), client.admin());
    assert!(shown.contains("lockkeeper://…@127.0.0.1"), "{shown}");
    assert!(!shown.contains("lk1_"), "{shown}");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn certificate_from_an_external_ca_must_match_the_host() {
    let pki = Pki::new();
    let secure = Secure::of_pki(&pki, CertSpec::SERVER).await;
    let port = secure.port();
    assert_lock_works(&secure.url()).await;
    fs::write(secure.directory.path().join("ca.pem"), pki.pem()).unwrap();
    let authority = secure.path("ca.pem");
    assert_lock_works(&format!("lockkeeper://localhost:{port}?tls={authority}")).await;
    pki.write(&secure.directory.path().join("client"), CertSpec::CLIENT);
    assert_lock_works(&format!("lockkeeper://localhost:{port}?tls={}", secure.path("client")))
        .await;

    for url in [
        format!("lockkeeper://127.0.0.2:{port}?tls={authority}"),
        secure.url().replace("127.0.0.1", "127.0.0.2"),
    ] {
        // The server listens on one address, so relay to it from a second address.
        let relay = FaultyProxy::start_at("127.0.0.2:0", format!("127.0.0.1:{port}")).await;
        let url = url.replace(&format!(":{port}"), &format!(":{}", relay.port));
        let error = connect_error(&url).await;
        for part in ["for localhost, 127.0.0.1, locks.peer", "not for 127.0.0.2"] {
            assert!(error.contains(part), "{error}");
        }
    }
}

#[tokio::test]
async fn invalid_server_certificate_errors_state_the_cause() {
    let pki = Pki::new();
    for (years, parts) in [
        ((2020, 2021), ["expired at 2021-01-01T00:00:00Z", "the current time is 20"]),
        ((3000, 3001), ["valid until 3000-01-01T00:00:00Z", "check the clocks"]),
    ] {
        // The server starts even though its certificate is outside its validity period.
        let secure = Secure::of_pki(&pki, CertSpec { years, ..CertSpec::SERVER }).await;
        let error = connect_error(&secure.url()).await;
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
    }
    let secure = Secure::of_pki(&pki, CertSpec { is_server: false, ..CertSpec::SERVER }).await;
    let error = connect_error(&secure.url()).await;
    assert!(error.contains("wrong extended key usage"), "{error}");

    let (secure, other) = (Secure::of_pki(&pki, CertSpec::SERVER).await, Pki::new());
    fs::write(secure.directory.path().join("other.pem"), other.pem()).unwrap();
    let other = secure.path("other.pem");
    let error =
        connect_error(&format!("lockkeeper://localhost:{}?tls={other}", secure.port())).await;
    assert!(error.contains("by another CA with the same name"), "{error}");
}

#[tokio::test]
async fn rejected_client_certificate_produces_a_descriptive_error() {
    let (pki, other) = (Pki::new(), Pki::new());
    let secure = Secure::of_pki(&pki, CertSpec::SERVER).await;
    let directory = secure.directory.path().join("client");
    let url = format!("lockkeeper://localhost:{}?tls={}", secure.port(), directory.display());
    let wait_for_error = async |part: &str| {
        loop {
            let client = Client::builder().url(&url).connect_timeout(Duration::from_secs(1));
            // On a busy machine, the error may be a timeout instead. Retry in that case.
            if client.connect().await.unwrap_err().to_string().contains(part) {
                return;
            }
        }
    };
    pki.write(&directory, CertSpec { years: (2020, 2021), ..CertSpec::CLIENT });
    soon("an error with the expiry date", wait_for_error("your certificate expired at 2021-01-01"))
        .await;
    other.write(&directory, CertSpec::CLIENT);
    fs::write(directory.join("ca.crt"), pki.pem()).unwrap();
    soon(
        "an error about the untrusted CA",
        wait_for_error("your certificate was not signed by the trusted"),
    )
    .await;
    pki.write(&directory, CertSpec::CLIENT);
    assert_lock_works(&url).await;
}

/// The client sends no secret to a server that responds in plaintext, rejects TLS 1.3, or does not
/// respond.
#[tokio::test]
async fn access_token_is_not_sent_to_an_unverified_server() {
    let plain = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = plain.local_addr().unwrap().port();
    let token = Token::new(Pin([7; 16]), false, SECRET).reveal();
    let url = format!("lockkeeper://{token}@127.0.0.1:{port}");
    // A plaintext handshake, a protocol version alert, and no response.
    let responses: [&[u8]; 3] = [b"\x89LOCKKPR\0\0\0\x01", &[0x15, 3, 3, 0, 2, 2, 70], b""];
    for response in responses {
        let connecting = tokio::spawn(
            Client::builder().url(&url).connect_timeout(Duration::from_millis(200)).connect(),
        );
        let (mut stream, _) = soon("a connection", plain.accept()).await.unwrap();
        let mut received = vec![0; 4_096];
        let length = soon("a first message", stream.read(&mut received)).await.unwrap();
        stream.write_all(response).await.unwrap();
        if response.is_empty() {
            stream.shutdown().await.unwrap();
        }
        received.truncate(length);
        let _ = soon("the rest", stream.read_to_end(&mut received)).await;
        drop(stream);
        let contains = |part: &[u8]| received.windows(part.len()).any(|window| window == part);
        assert!(
            received.starts_with(&[0x16, 3]) && !contains(&SECRET) && !contains(token.as_bytes())
        );
        let error = soon("an error", connecting).await.unwrap().unwrap_err().to_string();
        assert!(!error.contains(&token), "{error}");
    }
}

#[tokio::test]
async fn tls_client_reports_that_the_server_does_not_use_tls() {
    let directory = tempfile::tempdir().unwrap();
    let config = ServerConfig::loopback(1, directory.path().join("data"));
    let server = soon("a server", Server::start(config, Environment::system())).await.unwrap();
    let token = Token::new(Pin([7; 16]), false, SECRET).reveal();
    let error =
        connect_error(&format!("lockkeeper://{token}@{}", server.tcp_address().unwrap())).await;
    assert!(error.contains("is not using TLS; start the server with --tls"), "{error}");
}

/// While a client holds a lock, the test replaces the TLS file with an invalid one and then rotates
/// the CA.
#[tokio::test]
async fn changed_tls_files_are_reloaded() {
    let secure = Secure::of_cluster().await;
    let file = secure.directory.path().join("cluster.pem");
    let old_url = secure.url();
    let holder = soon("a client", Client::connect(&old_url)).await.unwrap();
    let guard = soon("a lock", holder.lock("held").acquire()).await.unwrap();

    let successor = Authority::generate().unwrap();
    let both = fs::read_to_string(&file).unwrap() + &successor.reveal().unwrap();
    fs::write(&file, "half a file").unwrap();
    sleep(Duration::from_millis(1_200)).await;
    assert_lock_works(&old_url).await;
    fs::write(&file, &both).unwrap();
    let changed = Instant::now();
    soon("the new CA is in use", async {
        while secure.server.pin().unwrap().0 != successor.pin() {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert!(changed.elapsed() < Duration::from_secs(20), "{:?}", changed.elapsed());
    let new_url = secure.new_url().await;
    assert_lock_works(&new_url).await;
    assert_lock_works(&old_url).await;

    fs::write(&file, successor.reveal().unwrap()).unwrap();
    soon("the old CA is no longer accepted", async {
        while Client::builder().url(&old_url).connect().await.is_ok() {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_lock_works(&new_url).await;
    // The existing connection is unaffected.
    guard.confirm().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn url_file_is_reread_for_each_connection() {
    let (first, second) = (Secure::of_cluster().await, Secure::of_cluster().await);
    let file = first.directory.path().join("url");
    fs::write(&file, first.url() + "\n").unwrap();
    let url = format!("file:{}", file.display());
    assert_lock_works(&url).await;
    let client = Client::connect_lazy(&url).unwrap();
    fs::write(&file, second.url()).unwrap();
    let cluster = soon("a response", client.admin().cluster()).await.unwrap();
    let other = soon("a client", Client::connect(second.url())).await.unwrap();
    assert_eq!(cluster.cluster_id, other.admin().cluster().await.unwrap().cluster_id);
}
