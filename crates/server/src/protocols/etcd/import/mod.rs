//! Creates the data directory of a new cluster from a running etcd cluster.
//!
//! # Guarantees
//!
//! - The source is only read, and all keys are read at one revision. The import fails if the keys,
//!   users or roles change meanwhile, or if it sees a lease being granted or renewed.
//! - Nothing is written until the source has been read and checked.
//! - A key that has a lease is copied with that lease, or not at all.
//! - If the source has authentication enabled, so does the new cluster.

mod client;
mod keys;
mod users;

use std::path::PathBuf;
use std::{fmt, fs};

use lockkeeper_core::{ClusterId, KeyImport};
use lockkeeper_node::{Environment, NodeConfig, StartError, import_keys};

use client::Client;
pub use client::EtcdSource;
use users::Users;

/// The parameters of an import from etcd.
#[derive(Clone, Default)]
pub struct EtcdImport {
    /// The cluster to read.
    pub source: EtcdSource,
    /// The data directory to create for server 1 of the new cluster.
    pub data_dir: PathBuf,
    /// The names and passwords of users. The etcd API does not return passwords or their hashes.
    pub passwords: Vec<(String, String)>,
    /// Whether the operator has confirmed that the owners of the remaining leases are stopped.
    pub clients_are_stopped: bool,
    /// Whether keys that cannot be copied are left out, instead of failing the import.
    pub skips_keys: bool,
}

/// The result of an import from etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdImported {
    /// The new cluster's ID.
    pub cluster: ClusterId,
    /// The revision at which the source was read.
    pub source_revision: i64,
    /// The number of keys copied, including run-once records.
    pub keys: usize,
    /// The number of run-once records copied.
    pub once_records: usize,
    /// The number of leases copied.
    pub leases: usize,
    /// The number of users copied.
    pub users: usize,
    /// The number of roles copied.
    pub roles: usize,
    /// Whether authentication is enabled.
    pub has_auth: bool,
    /// The users that cannot log in with a password until one is set.
    pub users_without_password: Vec<String>,
    /// The keys that were not copied.
    pub skipped: Vec<KeyProblem>,
    /// The keys that were copied, but whose values are too large to be written again.
    pub oversized: Vec<KeyProblem>,
}

/// A key that needs the operator's attention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyProblem {
    /// The key.
    pub key: Vec<u8>,
    /// A description of the problem.
    pub reason: String,
}

impl fmt::Display for KeyProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key.escape_ascii(), self.reason)
    }
}

/// The reason why an import from etcd failed.
#[derive(Debug, thiserror::Error)]
pub enum EtcdImportError {
    /// An argument, or a file that it names, is invalid.
    #[error("{0}")]
    Invalid(String),
    /// No member is reachable, or a call failed.
    #[error("cannot read from etcd: {0}")]
    Unreachable(String),
    /// The credentials are missing, wrong or insufficient.
    #[error("etcd denied access: {0}")]
    Denied(String),
    /// The source changed during the import.
    #[error("etcd changed during the import: {0}")]
    Changed(String),
    /// The source has unconfirmed leases. Contains the ID of each lease, and one of its keys.
    #[error("etcd has live leases, so its clients may still be running")]
    LiveLeases(Vec<(u64, Option<Vec<u8>>)>),
    /// Some keys cannot be copied.
    #[error("etcd has keys that cannot be copied")]
    Keys(Vec<KeyProblem>),
    /// The keys exceed this total size in bytes.
    #[error("the keys in etcd exceed Lockkeeper's limit of {0} bytes")]
    TooLarge(u64),
    /// The data directory could not be created.
    #[error(transparent)]
    Directory(#[from] StartError),
}

impl fmt::Debug for EtcdImport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdImport").field("source", &self.source).finish_non_exhaustive()
    }
}

impl EtcdImport {
    /// Reads the source and creates the data directory.
    ///
    /// # Errors
    ///
    /// See [`EtcdImportError`].
    pub async fn run(&self) -> Result<EtcdImported, EtcdImportError> {
        self.check_directory()?;
        let environment = Environment::system();
        let client = &mut Client::connect(&self.source).await?;
        let revision = keys::revision(client).await?;
        let (users, leases_before) = (Users::read(client).await?, keys::leases(client).await?);
        // With authentication disabled, the source has not confirmed that the login user exists.
        let login = self.source.user.iter().filter(|(name, _)| users.users.contains_key(name));
        let hashes = users.hash(client, login.chain(&self.passwords), &*environment.random).await?;
        let all_keys = keys::read(client, revision).await?;

        let leases = keys::leases(client).await?;
        keys::check_leases(&leases_before, &leases)?;
        if Users::read(client).await? != users {
            return Err(EtcdImportError::Changed("its users or roles were modified".to_owned()));
        }
        keys::check_revision(revision, keys::revision(client).await?)?;

        let keys::Selection { keys, leases, live, once_records, skipped, oversized } =
            keys::select(all_keys, &leases);
        if !live.is_empty() && !self.clients_are_stopped {
            return Err(EtcdImportError::LiveLeases(live));
        }
        if !skipped.is_empty() && !self.skips_keys {
            return Err(EtcdImportError::Keys(skipped));
        }
        let secret = [(); 4].map(|()| environment.random.next_u64().to_le_bytes());
        let (key_count, lease_count) = (keys.len(), leases.len());
        let changes = users.changes(&hashes, secret.as_flattened());
        let import = KeyImport { revision, keys, leases, users: changes };
        let config = NodeConfig::new(1, self.data_dir.clone());
        let without_password = users.users.keys().filter(|it| !hashes.contains_key(it.as_str()));
        Ok(EtcdImported {
            cluster: import_keys(import, &config, &environment)?,
            source_revision: revision,
            keys: key_count,
            once_records,
            leases: lease_count,
            users: users.users.len(),
            roles: users.roles.len(),
            has_auth: users.is_enabled,
            users_without_password: without_password.cloned().collect(),
            skipped,
            oversized,
        })
    }

    /// Rejects a directory with etcd or Lockkeeper data before the source is read. Other entries,
    /// such as `lost+found`, are allowed.
    fn check_directory(&self) -> Result<(), EtcdImportError> {
        let has = |part: &&str| fs::symlink_metadata(self.data_dir.join(part)).is_ok();
        match ["member", "identity", "log", "snapshots"].iter().any(has) {
            true => Err(EtcdImportError::Invalid(format!(
                "{} already contains data; import into a new directory",
                self.data_dir.display()
            ))),
            false => Ok(()),
        }
    }
}
