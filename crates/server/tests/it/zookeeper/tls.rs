//! TLS, SASL and required authentication on the ZooKeeper protocol.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use lockkeeper_server::{ClientAuth, Users, ZooKeeperSettings};
use lockkeeper_wire::jute::{
    ConnectResponse, ErrorCode, Frames, Hidden, OpCode, Reply, Request, decode_reply,
    encode_request,
};
use md5::{Digest, Md5};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::client::{Received, Zk, exists, fresh, set_data};
use super::{connect, start_with};
use crate::harness::{Running, TIMEOUT, eventually};

/// Certificate files for a CA, a server and a client.
struct Certificates {
    directory: tempfile::TempDir,
}

impl Certificates {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let authority = CertifiedIssuer::self_signed(params, key).unwrap();
        std::fs::write(directory.path().join("ca.pem"), authority.pem()).unwrap();
        for (name, host) in [("server", "localhost"), ("client", "client")] {
            let mut params = CertificateParams::new(vec![host.to_owned()]).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            params.distinguished_name.push(DnType::OrganizationName, "Keys, Inc.");
            let key = KeyPair::generate().unwrap();
            let certificate = params.signed_by(&key, &authority).unwrap();
            let both = key.serialize_pem() + &certificate.pem();
            std::fs::write(directory.path().join(format!("{name}.pem")), both).unwrap();
        }
        Self { directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Adds a TLS listener to the ZooKeeper settings.
    fn configure(&self, settings: &mut ZooKeeperSettings, client_auth: ClientAuth) {
        settings.tls_listen = Some("127.0.0.1:0".to_owned());
        settings.tls_certificate = Some(self.path("server.pem"));
        settings.tls_authorities = Some(self.path("ca.pem"));
        settings.tls_client_auth = Some(client_auth);
        settings.tls_reload = true;
    }

    fn server(&self, client_auth: ClientAuth) -> Running {
        start_with(|config| self.configure(&mut config.zookeeper, client_auth))
    }
}

/// A ZooKeeper client over TLS, with an optional client certificate.
struct TlsClient {
    stream: StreamOwned<ClientConnection, TcpStream>,
    frames: Frames,
}

impl TlsClient {
    fn new(address: SocketAddr, authority: &Path, client_certificate: Option<&Path>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(authority).unwrap()).unwrap();
        let provider = lockkeeper_tls::provider();
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match client_certificate {
            None => builder.with_no_client_auth(),
            Some(client_certificate) => {
                let chain = vec![CertificateDer::from_pem_file(client_certificate).unwrap()];
                let key = PrivateKeyDer::from_pem_file(client_certificate).unwrap();
                builder.with_client_auth_cert(chain, key).unwrap()
            }
        };
        let name = ServerName::try_from("localhost").unwrap();
        let connection = ClientConnection::new(Arc::new(config), name).unwrap();
        let socket = TcpStream::connect(address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self { stream: StreamOwned::new(connection, socket), frames: Frames::new(1 << 20) }
    }

    fn frame(&mut self) -> io::Result<Bytes> {
        loop {
            if let Some(frame) = self.frames.next_frame().unwrap() {
                return Ok(frame);
            }
            let mut bytes = [0; 4_096];
            match self.stream.read(&mut bytes) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(read) => self.frames.input().put_slice(&bytes[..read]),
                // A read with a timeout is interrupted when the process is suspended and resumed.
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Opens a session and returns its ID.
    fn handshake(&mut self) -> io::Result<i64> {
        let mut bytes = BytesMut::new();
        fresh().encode(&mut bytes).unwrap();
        self.stream.write_all(&bytes)?;
        let frame = self.frame()?;
        Ok(ConnectResponse::decode(&frame).unwrap().session_id)
    }

    fn who_am_i(&mut self) -> Vec<String> {
        let mut bytes = BytesMut::new();
        encode_request(1, &Request::WhoAmI, &mut bytes).unwrap();
        self.stream.write_all(&bytes).unwrap();
        let frame = self.frame().unwrap();
        let (header, body) = decode_reply(&frame).unwrap();
        let reply = Reply::decode(OpCode::WHO_AM_I, &header, body).unwrap();
        let Reply::ClientInfos(infos) = reply else { panic!("{reply:?}") };
        infos.iter().map(|it| format!("{}:{}", it.scheme.unwrap(), it.user.unwrap())).collect()
    }
}

#[test]
fn a_certificate_authenticates_its_subject() {
    let certificates = Certificates::new();
    let server = certificates.server(ClientAuth::Need);
    let address = server.zookeeper_tls.unwrap();
    let mut zk = TlsClient::new(
        address,
        &certificates.path("ca.pem"),
        Some(&certificates.path("client.pem")),
    );
    assert_ne!(zk.handshake().unwrap(), 0);
    assert_eq!(zk.who_am_i(), ["ip:127.0.0.1", "x509:O=Keys\\, Inc.,CN=client"]);
    // The plaintext listener also serves clients.
    connect(&server).close();
}

#[test]
fn the_super_users_certificate_has_all_permissions() {
    let certificates = Certificates::new();
    for (subject, expected) in [
        (
            "O=Keys\\, Inc.,CN=client",
            &["ip:127.0.0.1", "super:", "x509:O=Keys\\, Inc.,CN=client"][..],
        ),
        ("CN=client", &["ip:127.0.0.1", "x509:O=Keys\\, Inc.,CN=client"]),
    ] {
        let server = start_with(|config| {
            certificates.configure(&mut config.zookeeper, ClientAuth::Need);
            config.zookeeper.x509_super = Some(subject.to_owned());
        });
        let address = server.zookeeper_tls.unwrap();
        let client_certificate = certificates.path("client.pem");
        let mut zk =
            TlsClient::new(address, &certificates.path("ca.pem"), Some(&client_certificate));
        assert_ne!(zk.handshake().unwrap(), 0);
        assert_eq!(zk.who_am_i(), expected);
    }
}

#[test]
fn client_certificate_is_required_in_need_mode_and_optional_in_want_mode() {
    let certificates = Certificates::new();
    let server = certificates.server(ClientAuth::Need);
    let address = server.zookeeper_tls.unwrap();
    let untrusted = Certificates::new();
    for client_certificate in [None, Some(untrusted.path("client.pem"))] {
        let mut zk =
            TlsClient::new(address, &certificates.path("ca.pem"), client_certificate.as_deref());
        zk.handshake().unwrap_err();
    }
    let server = certificates.server(ClientAuth::Want);
    let address = server.zookeeper_tls.unwrap();
    let mut zk = TlsClient::new(address, &certificates.path("ca.pem"), None);
    assert_ne!(zk.handshake().unwrap(), 0);
    assert_eq!(zk.who_am_i(), ["ip:127.0.0.1"]);
}

#[test]
fn tls_listener_drops_plaintext_and_serves_four_letter_words() {
    let certificates = Certificates::new();
    let server = certificates.server(ClientAuth::None);
    let address = server.zookeeper_tls.unwrap();
    let mut plain = Zk::at(address);
    let mut bytes = BytesMut::new();
    fresh().encode(&mut bytes).unwrap();
    plain.write(&bytes);
    let mut rest = Vec::new();
    let _ = plain.stream.read_to_end(&mut rest);
    assert!(rest.first() != Some(&0), "no session without TLS");
    let mut zk = TlsClient::new(address, &certificates.path("ca.pem"), None);
    zk.stream.write_all(b"srvr").unwrap();
    let mut received = String::new();
    zk.stream.read_to_string(&mut received).unwrap();
    assert!(received.contains("\nMode: standalone\n"), "{received}");
}

#[test]
fn a_stopping_server_closes_tls_connections() {
    let certificates = Certificates::new();
    let server = certificates.server(ClientAuth::None);
    let address = server.zookeeper_tls.unwrap();
    let mut zk = TlsClient::new(address, &certificates.path("ca.pem"), None);
    assert_ne!(zk.handshake().unwrap(), 0);
    server.stop();
    assert_eq!(zk.frame().unwrap_err().kind(), ErrorKind::UnexpectedEof);
}

#[test]
fn changed_certificates_are_used_for_new_connections() {
    let certificates = Certificates::new();
    let server = certificates.server(ClientAuth::Need);
    let address = server.zookeeper_tls.unwrap();
    let (authority, client_certificate) =
        (certificates.path("ca.pem"), certificates.path("client.pem"));
    let mut before = TlsClient::new(address, &authority, Some(&client_certificate));
    assert_ne!(before.handshake().unwrap(), 0);
    // An invalid file is ignored. Keep connecting for longer than the reload interval.
    let key = std::fs::read(certificates.path("server.pem")).unwrap();
    std::fs::write(certificates.path("server.pem"), "nothing").unwrap();
    let broken = std::time::Instant::now();
    while broken.elapsed() < std::time::Duration::from_millis(1_200) {
        assert_ne!(
            TlsClient::new(address, &authority, Some(&client_certificate)).handshake().unwrap(),
            0
        );
    }
    std::fs::write(certificates.path("server.pem"), key).unwrap();
    let others = Certificates::new();
    for name in ["server.pem", "ca.pem"] {
        std::fs::copy(others.path(name), certificates.path(name)).unwrap();
    }
    let (authority, client_certificate) = (others.path("ca.pem"), others.path("client.pem"));
    eventually("the new certificates are in use", || {
        TlsClient::new(address, &authority, Some(&client_certificate))
            .handshake()
            .is_ok_and(|session| session != 0)
    });
    assert_eq!(before.who_am_i().len(), 2, "the existing connection must still work");
}

#[test]
fn startup_error_names_the_invalid_certificate_file() {
    let certificates = Certificates::new();
    let mut config = lockkeeper_server::ServerConfig::loopback(1, certificates.path("data"));
    certificates.configure(&mut config.zookeeper, ClientAuth::Need);
    config.zookeeper.tls_key = Some(certificates.path("ca.pem"));
    let error = crate::harness::start_error(config).to_string();
    assert!(error.contains("ca.pem: no private key"), "{error}");
}

// SASL authentication.

fn with_users(schemes: &[&str]) -> Running {
    let users = "Server { DigestLoginModule required user_fred=\"secret\"; };";
    let users = Arc::new(Users::from_jaas(users).unwrap());
    let schemes = schemes.iter().map(|it| (*it).to_owned()).collect();
    Running::start_with(|config| {
        config.zookeeper.listen = Some("127.0.0.1:0".to_owned());
        config.zookeeper.sasl_users = Some(users);
        config.zookeeper.require_auth = schemes;
    })
}

/// Sends a request whose reply bypasses the pipeline and has zxid 0.
fn call_unqueued(zk: &mut Zk, request: &Request<'_>) -> (ErrorCode, Vec<u8>) {
    let xid = zk.send(request);
    match zk.receive() {
        Received::Reply { xid: of, zxid: 0, err, body } if of == xid => (err, body),
        other => panic!("{other:?} instead of the reply to {request:?}"),
    }
}

/// Authenticates with SASL DIGEST-MD5. Returns the error code and the server's SASL token.
fn log_in(zk: &mut Zk, password: &str) -> (ErrorCode, Vec<u8>) {
    let (error, challenge) = call_unqueued(zk, &Request::Sasl(Hidden(Some(b""))));
    assert_eq!(error, ErrorCode::OK);
    let challenge = String::from_utf8(challenge[4..].to_vec()).unwrap();
    let nonce = challenge.split("nonce=\"").nth(1).unwrap().split('"').next().unwrap();
    let md5_hex = |bytes: &[u8]| -> String {
        Md5::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
    };
    let mut key = Md5::digest(format!("fred:zk-sasl-md5:{password}").as_bytes()).to_vec();
    key.extend(format!(":{nonce}:abc").bytes());
    let (key, a2) = (md5_hex(&key), md5_hex(b"AUTHENTICATE:zookeeper/zk-sasl-md5"));
    let proof = md5_hex(format!("{key}:{nonce}:00000001:abc:auth:{a2}").as_bytes());
    let response = format!(
        "username=\"fred\",realm=\"zk-sasl-md5\",nonce=\"{nonce}\",cnonce=\"abc\",nc=00000001,\
         qop=auth,digest-uri=\"zookeeper/zk-sasl-md5\",response={proof},charset=utf-8"
    );
    call_unqueued(zk, &Request::Sasl(Hidden(Some(response.as_bytes()))))
}

#[test]
fn sasl_login_authenticates_the_user() {
    let server = with_users(&["sasl"]);
    let mut zk = connect(&server);
    let (error, received) = log_in(&mut zk, "secret");
    assert_eq!(error, ErrorCode::OK);
    assert!(received[4..].starts_with(b"rspauth="), "{received:?}");
    zk.done(&exists("/", false));
    let received = zk.done(&Request::WhoAmI);
    assert!(received.windows(4).any(|four| four == b"fred"), "{received:?}");
    zk.close();
}

#[test]
fn sasl_super_user_has_all_permissions() {
    for (name, expected) in [("fred", ErrorCode::OK), ("jo", ErrorCode::NO_AUTH)] {
        let users = "Server { DigestLoginModule required user_fred=\"secret\"; };";
        let users = Arc::new(Users::from_jaas(users).unwrap());
        let server = start_with(|config| {
            config.zookeeper.sasl_users = Some(users);
            config.zookeeper.sasl_super = Some(name.to_owned());
        });
        let mut zk = connect(&server);
        let write = set_data("/zookeeper/config", Some(b""), -1);
        assert_eq!(zk.fails(&write), ErrorCode::NO_AUTH);
        assert_eq!(log_in(&mut zk, "secret").0, ErrorCode::OK);
        assert_eq!(zk.call(&write).0, expected);
    }
}

#[test]
fn wrong_sasl_password_closes_the_connection() {
    for (schemes, expected) in [
        (&["sasl"][..], ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH),
        (&[], ErrorCode::AUTH_FAILED),
    ] {
        let server = with_users(schemes);
        let mut zk = connect(&server);
        assert_eq!(log_in(&mut zk, "guess").0, expected);
        zk.assert_closed();
    }
}

#[test]
fn unauthenticated_requests_are_rejected_when_authentication_is_required() {
    let server = with_users(&["sasl", "digest"]);
    for request in [exists("/", false), Request::Ping, Request::WhoAmI] {
        let mut zk = connect(&server);
        let (error, body) = call_unqueued(&mut zk, &request);
        assert_eq!(error, ErrorCode::SESSION_CLOSED_REQUIRE_SASL_AUTH);
        assert!(body.is_empty());
        zk.assert_closed();
    }
    let mut zk = connect(&server);
    assert_eq!(zk.auth("digest", "fred:whatever"), ErrorCode::OK);
    zk.done(&exists("/", false));
    zk.close();
}

#[test]
fn sasl_login_fails_when_no_users_are_configured() {
    let server = start_with(|_| {});
    let mut zk = connect(&server);
    let (error, _) = call_unqueued(&mut zk, &Request::Sasl(Hidden(Some(b""))));
    assert_eq!(error, ErrorCode::AUTH_FAILED);
    zk.assert_closed();
    eventually("other clients are served", || Zk::raw(&server).handshake(&fresh()).is_some());
}
