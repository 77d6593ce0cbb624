//! Loads certificates and private keys from PEM files.
//!
//! A path refers either to one combined PEM file, or to a directory in the cert-manager layout:
//! `tls.crt`, `tls.key` and `ca.crt`.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::{self, PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::algorithms::check_key_algorithm;
use crate::certificate::Certificate;
use crate::verifier::{CLUSTER_SUBJECT, provider};

const CHAIN: &str = "tls.crt";
const KEY: &str = "tls.key";
const AUTHORITIES: &str = "ca.crt";

/// The certificates and private keys in one PEM file, in file order.
#[derive(Debug, Default)]
pub struct Pem {
    /// The certificates in the file.
    pub certificates: Vec<CertificateDer<'static>>,
    /// The private keys in the file. They are redacted in `Debug` output.
    pub keys: Vec<PrivateKeyDer<'static>>,
}

/// The trusted CA certificates, and an optional certificate chain with its private key.
#[derive(Debug)]
pub struct Files {
    /// The leaf certificate followed by its intermediates, or empty if there is no certificate.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key of the leaf certificate.
    pub key: Option<PrivateKeyDer<'static>>,
    /// The trusted CA certificates.
    pub authorities: Vec<CertificateDer<'static>>,
}

/// An error that occurs when a certificate or key file is unreadable or invalid.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct FileError {
    /// The path of the file.
    pub path: PathBuf,
    /// A description of the problem and how to fix it.
    pub reason: String,
}

impl FileError {
    /// Creates an error for the file at `path`.
    pub fn new(path: &Path, reason: impl Into<String>) -> Self {
        Self { path: path.to_owned(), reason: reason.into() }
    }
}

impl Pem {
    /// Reads and parses a PEM file.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or is not valid PEM.
    pub fn read(path: &Path) -> Result<Self, FileError> {
        let text = fs::read(path).map_err(|error| FileError::new(path, error.to_string()))?;
        let mut found = Self::default();
        for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(&text) {
            let (kind, der) =
                section.map_err(|error| FileError::new(path, describe_pem_error(&error)))?;
            if let Some(key) = PrivateKeyDer::from_pem(kind, der.clone()) {
                found.keys.push(key);
            } else if kind == SectionKind::Certificate {
                found.certificates.push(der.into());
            }
        }
        Ok(found)
    }
}

/// Describes a PEM error without quoting the file, which may contain a private key.
fn describe_pem_error(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::MissingSectionEnd { .. } => "the PEM file is truncated; copy it again",
        _ => "the file is not valid PEM; copy it again",
    }
}

impl Files {
    /// Loads certificates and keys from a directory or a combined PEM file.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing or invalid, or if the key does not match the certificate.
    pub fn read(path: &Path) -> Result<Self, FileError> {
        /// The maximum number of attempts to read the files. A read is retried because files that
        /// change during the read may be inconsistent.
        const TRIES: usize = 3;

        let mut tries = 0;
        loop {
            let (version, read) = (Stamp::of(path), Self::read_once(path));
            tries += 1;
            if tries == TRIES || Stamp::of(path) == version {
                return read;
            }
        }
    }

    fn read_once(path: &Path) -> Result<Self, FileError> {
        if !path.is_dir() {
            return Self::read_combined_file(path);
        }
        let (chain_path, key_path) = (path.join(CHAIN), path.join(KEY));
        let authorities = certificates(&path.join(AUTHORITIES))?;
        if !chain_path.exists() && !key_path.exists() {
            return Ok(Self { chain: Vec::new(), key: None, authorities });
        }
        let chain = certificates(&chain_path)?;
        check_key_algorithm(&chain[0]).map_err(|why| FileError::new(&chain_path, why))?;
        let key = Pem::read(&key_path)?.keys.pop();
        let key =
            key.ok_or_else(|| FileError::new(&key_path, "the file contains no private key"))?;
        if !is_key_of(&key, &chain[0]) {
            let reason = format!("the key does not match the certificate in {CHAIN}");
            return Err(FileError::new(&key_path, reason));
        }
        Ok(Self { chain, key: Some(key), authorities })
    }

    fn read_combined_file(path: &Path) -> Result<Self, FileError> {
        let Pem { certificates, mut keys } = Pem::read(path)?;
        if certificates.is_empty() {
            return Err(FileError::new(path, "the file contains no certificate"));
        }
        // The key in `cluster.pem` belongs to the CA, so it must not be used as a leaf key.
        let is_leaf = |certificate: &&CertificateDer<'_>, key| {
            !is_of_cluster(certificate) && is_key_of(key, certificate)
        };
        let leaf = keys.iter().enumerate().find_map(|(at, key)| {
            let leaf = certificates.iter().find(|certificate| is_leaf(certificate, key))?;
            Some((at, leaf.clone()))
        });
        let Some((at, leaf)) = leaf else {
            return Ok(Self { chain: Vec::new(), key: None, authorities: certificates });
        };
        let others: Vec<_> = certificates.into_iter().filter(|it| *it != leaf).collect();
        let chain = [leaf].into_iter().chain(others.iter().cloned()).collect();
        Ok(Self { chain, key: Some(keys.swap_remove(at)), authorities: others })
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let found = Pem::read(path)?.certificates;
    match found.is_empty() {
        true => Err(FileError::new(path, "the file contains no certificate")),
        false => Ok(found),
    }
}

/// Returns whether the certificate belongs to a Lockkeeper cluster CA, judging by its subject.
#[must_use]
pub fn is_of_cluster(certificate: &CertificateDer<'_>) -> bool {
    let subject = Certificate::read(certificate).map(|it| it.subject).unwrap_or_default();
    subject.strip_prefix("CN=").is_some_and(|name| name.starts_with(CLUSTER_SUBJECT))
}

fn is_key_of(key: &PrivateKeyDer<'static>, certificate: &CertificateDer<'_>) -> bool {
    let parsed = rustls::server::ParsedCertificate::try_from(certificate);
    let key = provider().key_provider.load_private_key(key.clone_key());
    match (parsed, key.ok().and_then(|key| Some(key.public_key()?.into_owned()))) {
        (Ok(certificate), Some(key)) => certificate.subject_public_key_info() == key,
        _ => false,
    }
}

/// A file's device, inode, modification time (seconds and nanoseconds) and size.
type FileState = (u64, u64, i64, i64, u64, u32);

/// A snapshot of file metadata, used to detect changes without reading the files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamp(Vec<Option<FileState>>);

impl Stamp {
    /// Reads the metadata of a file, or of the TLS files in a directory. Symlinks are followed, so
    /// replacing a symlink's target counts as a change.
    #[must_use]
    pub fn of(path: &Path) -> Self {
        let files = match path.is_dir() {
            true => [CHAIN, KEY, AUTHORITIES].map(|name| path.join(name)).to_vec(),
            false => vec![path.to_owned()],
        };
        let file_state = |path: &PathBuf| -> io::Result<_> {
            let found = fs::metadata(path)?;
            Ok((
                found.dev(),
                found.ino(),
                found.mtime(),
                found.mtime_nsec(),
                found.len(),
                found.mode(),
            ))
        };
        Self(files.iter().map(|path| file_state(path).ok()).collect())
    }
}
