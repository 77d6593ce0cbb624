//! A certificate authority (CA) for tests. Like a company's CA, it also issues certificates to
//! services other than Lockkeeper.

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, SanType, date_time_ymd,
};

/// A self-signed certificate authority.
pub struct Pki(CertifiedIssuer<'static, KeyPair>);

/// The parameters of a certificate to issue.
#[derive(Clone, Copy)]
pub struct CertSpec<'a> {
    /// The subject alternative names: DNS names, IP addresses or URIs. The first is also the common
    /// name.
    pub names: &'a [&'a str],
    /// The years in which the validity period starts and ends. It starts and ends on 1 January.
    pub years: (i32, i32),
    /// Whether the certificate is for server authentication rather than client authentication.
    pub is_server: bool,
}

impl CertSpec<'static> {
    /// A server certificate for the loopback interface. It also contains the peer name
    /// `locks.peer`.
    pub const SERVER: Self = Self {
        names: &["localhost", "127.0.0.1", "locks.peer"],
        years: (2020, 4000),
        is_server: true,
    };
    /// A client certificate with a DNS name and a SPIFFE ID.
    pub const CLIENT: Self = Self {
        names: &["batch.example", "spiffe://acme/batch"],
        years: (2020, 4000),
        is_server: false,
    };
}

impl Default for Pki {
    fn default() -> Self {
        Self::new()
    }
}

impl Pki {
    /// Generates a CA with a new key.
    pub fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "Acme");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(4050, 1, 1);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Returns the CA certificate in PEM format.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate, and returns it with its private key in PEM format.
    pub fn issue(&self, spec: CertSpec<'_>) -> (String, String) {
        self.issue_for(spec, None)
    }

    fn issue_for(&self, spec: CertSpec<'_>, lifetime: Option<Duration>) -> (String, String) {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, spec.names[0]);
        for name in spec.names {
            params.subject_alt_names.push(match name.parse() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) if name.contains("://") => SanType::URI((*name).try_into().unwrap()),
                Err(_) => SanType::DnsName((*name).try_into().unwrap()),
            });
        }
        params.not_before = date_time_ymd(spec.years.0, 1, 1);
        params.not_after = date_time_ymd(spec.years.1, 1, 1);
        if let Some(lifetime) = lifetime {
            params.not_after = (SystemTime::now() + lifetime).into();
        }
        params.extended_key_usages = vec![match spec.is_server {
            true => ExtendedKeyUsagePurpose::ServerAuth,
            false => ExtendedKeyUsagePurpose::ClientAuth,
        }];
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &*self.0).unwrap().pem(), key.serialize_pem())
    }

    /// Issues a certificate and writes `tls.crt`, `tls.key` and `ca.crt` to `directory`, as
    /// cert-manager does.
    pub fn write(&self, directory: &Path, spec: CertSpec<'_>) {
        self.write_files(directory, self.issue(spec));
    }

    /// Like [`Self::write`], but the certificate expires after `lifetime`.
    pub fn write_expiring(&self, directory: &Path, spec: CertSpec<'_>, lifetime: Duration) {
        self.write_files(directory, self.issue_for(spec, Some(lifetime)));
    }

    fn write_files(&self, directory: &Path, (certificate, key): (String, String)) {
        fs::create_dir_all(directory).unwrap();
        fs::write(directory.join("tls.crt"), certificate).unwrap();
        fs::write(directory.join("tls.key"), key).unwrap();
        fs::write(directory.join("ca.crt"), self.pem()).unwrap();
    }
}

/// Creates a file that only its owner can read, as a server requires for its CA key.
pub fn write_private(path: &Path, text: &str) {
    let mut options = fs::File::options();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}
