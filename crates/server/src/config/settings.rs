//! Server settings, as read from a file, environment variables or flags.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockkeeper_node::{Member, NodeId};
use toml::de::{DeTable, DeValue};

use super::consul::ConsulKeys;
use super::etcd::EtcdKeys;
use super::layer::layer;
use super::parse::{
    address, boolean, bytes, duration, duration_range, host, hosts, length, log_format, members,
    network, number, path, prefixes,
};
use super::zookeeper::ZooKeeperKeys;
use super::{ConfigError, log_filter};

layer! {
    "",
    /// One configuration layer: the file, the environment or the flags. A setting that is `None`
    /// falls back to the next layer, and finally to its default.
    pub struct Settings {
        /// This node's ID, at least 1. Default: its entry in `cluster`, or 1 if it is standalone.
        id: NodeId = number;
        /// The data directory. Required, unless `./lockkeeper-ID.data` has data.
        data_dir: PathBuf = path;
        /// The `host:port` to listen on for clients. Default: 127.0.0.1:2379.
        listen: String = address;
        /// The `host:port` advertised to clients, if it differs from `listen`.
        advertise: String = address;
        /// An additional Unix socket to listen on for clients. Default: none.
        listen_unix: PathBuf = path;
        /// The `host:port` to listen on for peers. Default: 127.0.0.1:2380.
        listen_peer: String = address;
        /// The `host:port` advertised to peers, if it differs from `listen_peer`.
        advertise_peer: String = address;
        /// The members that bootstrap the cluster. The list must be identical on all of them.
        cluster: Vec<Member> = members;
        /// Whether to wait to be added to a running cluster. Default: false.
        join: bool = boolean;
        /// The network latency profile, which selects the Raft timers. Default: [`Network::Lan`].
        network: Network = network;
        /// The leader's heartbeat interval. The default depends on `network`.
        heartbeat_interval: Duration = duration;
        /// The minimum and maximum election timeout. The default depends on `network`.
        election_timeout: (Duration, Duration) = duration_range;
        /// This node's leadership priority. The reachable voter with the highest priority becomes
        /// the leader. A voter with priority 0 never becomes the leader. Default: 1.
        leader_priority: u32 = number;
        /// Whether to accept remote connections without encryption or authentication. Default:
        /// false.
        insecure: bool = boolean;
        /// A file created by `lockkeeper cert new`, or a certificate directory. Default: no TLS.
        tls: PathBuf = path;
        /// The name that identifies server certificates when `tls` is a directory.
        tls_peer_name: String = host;
        /// Additional host names and addresses for this server's certificate.
        tls_names: Vec<String> = hosts;
        /// The admin socket path when TLS is enabled. Default: `admin.sock` in the data directory.
        admin_socket: PathBuf = path;
        /// The log output format. Default: [`LogFormat::Text`].
        log_format: LogFormat = log_format;
        /// The log filter. Default: `info`.
        log_level: String = log_filter;
        /// Maximum number of concurrent client connections. Default: 20,000.
        connections_max: usize = number;
        /// Total memory limit for all clients, in bytes. Default: 512 MiB.
        client_bytes_max: usize = length;
        /// Whether to also serve the etcd API on `listen`. Default: false.
        etcd: bool = boolean;
        /// Timeout for a client's protocol handshake. Default: 5 s.
        handshake_timeout: Duration = duration;
        /// Timeout for a connection with no session and no request. Default: 5 min.
        idle_timeout: Duration = duration;
        /// Size of the Raft log that triggers a snapshot, in bytes. Default: 64 MiB.
        snapshot_log_bytes: u64 = bytes;
        /// Disk space to keep free in the data directory, in bytes. Default: 256 MiB.
        free_space_bytes_min: u64 = bytes;
        /// Maximum session TTL that a client may request. Default: 24 h.
        ttl_max: Duration = duration;
        /// Disk space for the lock history, in bytes. 0 turns the history off. Default: 64 MiB.
        history_bytes_max: u64 = bytes;
        /// Prefixes of locks that are meant to be held indefinitely, such as leader elections.
        long_holds_expected: Vec<String> = prefixes;
        /// Further host names under which the console is served without an access token.
        http_names: Vec<String> = hosts;
    }
    sections {
        /// Settings of the ZooKeeper front end.
        zookeeper: ZooKeeperKeys;
        /// Settings of the etcd front end.
        etcd_keys: EtcdKeys;
        /// Settings of the Consul front end.
        consul: ConsulKeys;
    }
}

/// The network latency profile of a cluster, which selects the Raft timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    /// All members are in one data centre.
    Lan,
    /// Members are spread across data centres.
    Wan,
}

/// The log output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Returns the names of all settings, for use in error messages.
pub(super) fn all_keys() -> String {
    Settings::keys().collect::<Vec<_>>().join(", ")
}

impl Settings {
    /// Reads settings from a TOML file.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if the file is unreadable or invalid, with the line number if
    /// known.
    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        let bytes = std::fs::read(path)
            .map_err(|reason| ConfigError::File { path: path.to_owned(), reason })?;
        let file = path.display().to_string();
        let text = String::from_utf8(bytes).map_err(|error| {
            let right = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            let line = right.iter().filter(|byte| **byte == b'\n').count() + 1;
            let reason = "this line is not valid UTF-8; save the file as UTF-8".to_owned();
            ConfigError::Syntax { place: format!("{file}:{line}"), reason }
        })?;
        Self::from_toml(&text, &file)
    }

    /// Parses settings from TOML text. `file` is the file name used in errors.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] that includes the line number.
    pub fn from_toml(text: &str, file: &str) -> Result<Self, ConfigError> {
        let location = |offset: usize| {
            let line = text[..offset].matches('\n').count() + 1;
            format!("{file}:{line}")
        };
        let table = DeTable::parse(text).map_err(|error| {
            let start = error.span().map_or(0, |span| span.start);
            let reason = unusual_space(text, start).or_else(|| without_quotes(text, start));
            let reason = reason.unwrap_or_else(|| error.message().to_owned());
            ConfigError::Syntax { place: location(start), reason }
        })?;
        let mut settings = Self::default();
        // Sort by position, so that the first error in the file is reported.
        let mut entries: Vec<_> = table.get_ref().iter().collect();
        entries.sort_by_key(|(key, _)| key.span().start);
        for (key, value) in entries {
            let location = location(key.span().start);
            let name: &str = key.get_ref();
            let Some(known) = Self::keys().find(|known| *known == name) else {
                return Err(unknown_key(location, name));
            };
            let text = plain(value.get_ref());
            settings.set(known, &text).map_err(|reason| ConfigError::Value {
                place: location,
                key: known,
                value: text,
                reason,
            })?;
        }
        Ok(settings)
    }

    /// Reads settings from environment variables, ignoring unrelated variables.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError::Value`] that names the invalid variable.
    pub fn from_environment(
        variables: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>,
    ) -> Result<Self, ConfigError> {
        let mut settings = Self::default();
        for (variable, value) in variables {
            // A variable name that is not UTF-8 cannot be a setting.
            let Ok(variable) = variable.into().into_string() else { continue };
            let Some(name) = variable.strip_prefix("LOCKKEEPER_") else { continue };
            let name = name.to_ascii_lowercase();
            let Some(key) = Self::keys().find(|key| *key == name) else { continue };
            let (value, set) = match value.into().into_string() {
                Ok(value) => {
                    let set = settings.set(key, &value);
                    (value, set)
                }
                Err(value) => {
                    let reason = "the value is not valid UTF-8".to_owned();
                    (value.to_string_lossy().into_owned(), Err(reason))
                }
            };
            set.map_err(|reason| ConfigError::Value { place: variable, key, value, reason })?;
        }
        Ok(settings)
    }

    /// Parses and stores one setting. The syntax is the same for files, variables and flags.
    ///
    /// # Errors
    ///
    /// Returns a message if `key` is unknown or `text` has an invalid format.
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        match self.parse(key, text)? {
            true => Ok(()),
            false => Err(format!("unknown setting; valid settings are {}", all_keys())),
        }
    }
}

fn unknown_key(location: String, key: &str) -> ConfigError {
    ConfigError::UnknownKey { place: location, key: key.to_owned(), suggestion: nearest_key(key) }
}

/// Returns the setting most similar to a misspelt `key`, if there is a close match.
pub(super) fn nearest_key(key: &str) -> Option<&'static str> {
    /// Minimum similarity score for a suggestion. A less similar name would be misleading.
    const SIMILARITY_MIN: f64 = 0.75;

    let key = key.to_ascii_lowercase();
    let similarity = |known: &str| strsim::normalized_damerau_levenshtein(known, &key);
    let nearest = Settings::keys().max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
    nearest.filter(|nearest| similarity(nearest) >= SIMILARITY_MIN)
}

/// Names an invisible character, such as a no-break space, on the line of a TOML error.
fn unusual_space(text: &str, offset: usize) -> Option<String> {
    let start = text[..offset].rfind('\n').map_or(0, |end| end + 1);
    let setting = text[start..].lines().next()?.split('#').next()?;
    let space = setting.chars().find(|c| c.is_whitespace() && !c.is_ascii())?;
    Some(format!("replace the character U+{:04X} with an ordinary space", u32::from(space)))
}

/// Suggests a corrected line if the TOML error at `offset` was caused by a string without quotes.
fn without_quotes(text: &str, offset: usize) -> Option<String> {
    let start = text[..offset].rfind('\n').map_or(0, |end| end + 1);
    let line = text[start..].lines().next()?;
    let (key, value) = line.split_once('=').filter(|_| DeTable::parse(line).is_err())?;
    let (key, value) = (key.trim(), value.split('#').next()?.trim());
    let line = format!("{key} = \"{value}\"");
    let is_bare = !value.is_empty() && !value.starts_with(['"', '\'', '[', '{']);
    (is_bare && DeTable::parse(&line).is_ok())
        .then(|| format!("strings must be quoted: write {line}"))
}

/// Converts a TOML value to the syntax of variables and flags. Lists become comma-separated.
fn plain(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(truth) => truth.to_string(),
        DeValue::Datetime(moment) => moment.to_string(),
        DeValue::Array(items) => {
            items.iter().map(|item| plain(item.get_ref())).collect::<Vec<_>>().join(",")
        }
        DeValue::Table(_) => "a table".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::Settings;

    #[test]
    fn example_config_lists_every_setting() {
        let example = include_str!("../../../../docs/lockkeeper.example.toml");
        for key in Settings::keys() {
            let has_key =
                |line: &str| line.trim_start_matches("# ").starts_with(&format!("{key} = "));
            assert!(example.lines().any(has_key), "{key} is missing");
        }
    }
}
