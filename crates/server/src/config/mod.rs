//! Server configuration, read from a TOML file, `LOCKKEEPER_*` environment variables and flags.
//!
//! Each source is a [`Settings`] layer in which every setting is optional. A setting in a later
//! layer overrides the same setting in earlier layers. [`ServerConfig::load`] merges and validates
//! the layers before startup. Errors give the location of the problem and the expected value.

pub(crate) mod consul;
pub(crate) mod etcd;
pub(crate) mod layer;
pub(crate) mod listeners;
mod log_level;
mod own_id;
pub(crate) mod parse;
mod paths;
mod settings;
mod units;
mod variables;
pub(crate) mod zookeeper;

use std::ffi::OsString;
use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockkeeper_api::text::ShellWord;
use lockkeeper_core::{KeyServer, TTL_MS_MAX, TTL_MS_MIN};
use lockkeeper_node::{Member, NodeConfig, NodeId, Start, Timers};
use lockkeeper_tls::FileError;
use lockkeeper_wire::HostPort;

pub use log_level::log_filter;
pub use settings::{LogFormat, Network, Settings};
pub use units::bytes as parse_size;
pub use variables::misspelt_variable;

use self::consul::ConsulSettings;
use self::etcd::EtcdSettings;
use self::etcd::as_etcd::AsEtcd;
use self::zookeeper::ZooKeeperSettings;
use crate::auth::Enforcement;
use crate::net::limits::{
    CLIENT_BYTES_MAX, CONNECTIONS_MAX, ELECTION_TIMEOUT_MAX, FRAME_TIMEOUT, HANDSHAKE_TIMEOUT,
    HEARTBEAT_INTERVAL_MIN, IDLE_TIMEOUT,
};
use crate::net::tls::{ClusterTls, ClusterTlsSettings};

const LISTEN: &str = "127.0.0.1:2379";
const LISTEN_PEER: &str = "127.0.0.1:2380";
const LOG_LEVEL: &str = "info";
const HISTORY_BYTES: u64 = 64 << 20;
const HISTORY_BYTES_MIN: u64 = 1 << 20;

/// The configuration of a server.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// The configuration of the Raft node.
    pub node: NodeConfig,
    /// Whether a missing data directory is created. A durable server that could bootstrap a cluster
    /// must not create it, because it cannot tell its first start from a missing disk.
    pub creates_data_dir: bool,
    /// The `host:port` to listen on for native protocol clients. If it is `None`, only clients on
    /// this machine are served.
    pub listen: Option<String>,
    /// The `host:port` at which clients reach `listen`, if it differs from that address.
    pub advertise: Option<String>,
    /// The path of an optional Unix socket for native protocol clients.
    pub listen_unix: Option<PathBuf>,
    /// Allows TCP listeners without TLS or client authentication. Plaintext connections are
    /// accepted even if certificates are configured.
    pub insecure: bool,
    /// Allows listeners without TLS on loopback addresses, for development and test servers. Unlike
    /// `insecure`, it opens no other address and does not weaken `tls`.
    pub trusts_local_users: bool,
    /// The certificates for all listeners: a file created by `lockkeeper cert new`, or a directory
    /// containing `tls.crt`, `tls.key` and `ca.crt`. `None` disables TLS.
    pub tls: Option<PathBuf>,
    /// The name that a certificate must contain to be accepted as a server certificate rather than
    /// a client certificate. It applies only if `tls` is a directory.
    pub tls_peer_name: Option<String>,
    /// Host names and addresses to include in the certificate that this server issues for itself.
    pub tls_names: Vec<String>,
    /// The path of the Unix socket that gives local administrators full access when TLS is enabled.
    /// Defaults to `admin.sock` in the data directory.
    pub admin_socket: Option<PathBuf>,
    /// The log output format.
    pub log_format: LogFormat,
    /// The log filter, as returned by [`log_filter`].
    pub log_level: String,
    /// Maximum number of concurrent client connections.
    pub connections_max: usize,
    /// Total memory limit for all clients, in bytes. It covers pending requests, unread responses
    /// and watched paths.
    pub client_bytes_max: usize,
    /// Timeout for a client's protocol handshake.
    pub handshake_timeout: Duration,
    /// Timeout for receiving a frame or an HTTP request, from its first byte to its last.
    pub frame_timeout: Duration,
    /// Timeout after which a connection with no session and no request is closed.
    pub idle_timeout: Duration,
    /// How long the server must go without connections and sessions before it counts as
    /// [idle](crate::Server::idle). If this is `None`, the server never counts as idle.
    pub ends_when_idle_for: Option<Duration>,
    /// Whether to end sessions from a previous boot at startup. This is safe only if all clients
    /// run on the server's machine.
    pub ends_sessions_of_earlier_boots: bool,
    /// Disk space for the lock history, in bytes. 0 turns the history off.
    pub history_bytes_max: u64,
    /// Prefixes of locks for which a long hold is not a problem.
    pub long_holds_expected: Vec<String>,
    /// Further host names under which the console is served without an access token.
    pub http_names: Vec<String>,
    /// The settings of the ZooKeeper front end.
    pub zookeeper: ZooKeeperSettings,
    /// The settings of the etcd front end, or `None` if the etcd API is disabled.
    pub etcd: Option<EtcdSettings>,
    /// The settings of the Consul front end.
    pub consul: ConsulSettings,
    /// Additional configuration from etcd flags, if the server was started as `etcd`.
    pub as_etcd: Option<AsEtcd>,
}

impl ServerConfig {
    /// Returns a configuration that listens on an OS-assigned loopback port, for embedded servers
    /// and tests.
    #[must_use]
    pub fn loopback(id: NodeId, data_dir: PathBuf) -> Self {
        let zookeeper = ZooKeeperSettings::default();
        Self {
            node: NodeConfig { tick: zookeeper.tick_time, ..NodeConfig::new(id, data_dir) },
            creates_data_dir: true,
            listen: Some("127.0.0.1:0".to_owned()),
            advertise: None,
            listen_unix: None,
            insecure: false,
            trusts_local_users: true,
            tls: None,
            tls_peer_name: None,
            tls_names: Vec::new(),
            admin_socket: None,
            log_format: LogFormat::Text,
            log_level: LOG_LEVEL.to_owned(),
            connections_max: CONNECTIONS_MAX,
            client_bytes_max: CLIENT_BYTES_MAX,
            handshake_timeout: HANDSHAKE_TIMEOUT,
            frame_timeout: FRAME_TIMEOUT,
            idle_timeout: IDLE_TIMEOUT,
            ends_when_idle_for: None,
            ends_sessions_of_earlier_boots: false,
            history_bytes_max: HISTORY_BYTES,
            long_holds_expected: Vec::new(),
            http_names: Vec::new(),
            zookeeper,
            etcd: None,
            consul: ConsulSettings::default(),
            as_etcd: None,
        }
    }

    /// Returns the configuration of a per-user embedded node, which listens only on a Unix socket
    /// and exits when idle.
    #[must_use]
    pub fn embedded(data_dir: PathBuf, socket: PathBuf, ends_when_idle_for: Duration) -> Self {
        Self {
            listen: None,
            listen_unix: Some(socket),
            ends_when_idle_for: Some(ends_when_idle_for),
            ends_sessions_of_earlier_boots: true,
            history_bytes_max: 0,
            ..Self::loopback(1, data_dir)
        }
    }

    /// Merges the configuration file, the environment and the flags. Unknown `LOCKKEEPER_*`
    /// variables are ignored, because the client uses the same prefix.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] with the location of the problem and the expected value.
    pub fn load(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>,
        flags: Settings,
    ) -> Result<Self, ConfigError> {
        let of_file = file.map(Settings::from_file).transpose()?.unwrap_or_default();
        let of_environment = Settings::from_environment(environment)?;
        let overrides = with_log_filter(flags)?.or(of_environment);
        // The file outlasts the working directory that it was written for.
        if let Some(path) = of_file.data_dir.as_ref().filter(|_| overrides.data_dir.is_none())
            && path.is_relative()
            && !has_data(path)
        {
            return Err(ConfigError::RelativeDataDir { path: path.clone() });
        }
        let config = Self::from_settings(overrides.or(of_file))?;
        config.check()?;
        Ok(config)
    }

    /// Returns the configuration of a development server. It ignores configuration files and
    /// environment variables, which are meant for other servers.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if a flag is invalid.
    pub fn development(flags: Settings) -> Result<Self, ConfigError> {
        let config = Self::from_settings(with_log_filter(flags)?)?;
        let config = Self { trusts_local_users: true, ..config };
        config.check()?;
        Ok(config)
    }

    pub(crate) fn from_settings(settings: Settings) -> Result<Self, ConfigError> {
        let id = own_id::of(&settings)?;
        let members = settings.cluster.unwrap_or_default();
        let joins = settings.join.unwrap_or(false);
        let data_dir = data_dir_or(settings.data_dir, format!("lockkeeper-{id}.data"))
            .map_err(|default| ConfigError::MissingDataDir { default })?;
        let defaults = NodeConfig::new(id, data_dir);
        let start = match (members.is_empty(), joins) {
            (true, false) => Start::Single,
            (true, true) => Start::Join,
            (false, false) => Start::Together(members),
            (false, true) => return Err(ConfigError::JoinAndCluster),
        };
        let mut timers = settings.network.unwrap_or(Network::Lan).timers();
        timers.heartbeat = settings.heartbeat_interval.unwrap_or(timers.heartbeat);
        if let Some((shortest, longest)) = settings.election_timeout {
            (timers.election_min, timers.election_max) = (shortest, longest);
        }
        let mut node = NodeConfig {
            listen_peer: Some(settings.listen_peer.unwrap_or_else(|| LISTEN_PEER.to_owned())),
            advertise_peer: settings.advertise_peer,
            start,
            timers,
            snapshot_log_bytes: settings.snapshot_log_bytes.unwrap_or(defaults.snapshot_log_bytes),
            free_space_bytes_min: settings
                .free_space_bytes_min
                .unwrap_or(defaults.free_space_bytes_min),
            ttl_max: settings.ttl_max.unwrap_or(defaults.ttl_max),
            leader_priority: settings.leader_priority.unwrap_or(defaults.leader_priority),
            ..defaults
        };
        let mut zookeeper = settings.zookeeper.resolve();
        zookeeper.load_users()?;
        node.tick = zookeeper.tick_time;
        if zookeeper.listen.is_some() || zookeeper.tls_listen.is_some() {
            node.silence_min = zookeeper.max_session_timeout;
        }
        let consul = settings.consul.resolve();
        node.protection_max = consul.protection_max(node.ttl_max);
        Ok(Self {
            node,
            creates_data_dir: joins,
            listen: Some(settings.listen.unwrap_or_else(|| LISTEN.to_owned())),
            advertise: settings.advertise,
            listen_unix: settings.listen_unix,
            insecure: settings.insecure.unwrap_or(false),
            trusts_local_users: false,
            tls: settings.tls,
            tls_peer_name: settings.tls_peer_name,
            tls_names: settings.tls_names.unwrap_or_default(),
            admin_socket: settings.admin_socket,
            log_format: settings.log_format.unwrap_or(LogFormat::Text),
            log_level: settings.log_level.unwrap_or_else(|| LOG_LEVEL.to_owned()),
            connections_max: settings.connections_max.unwrap_or(CONNECTIONS_MAX),
            client_bytes_max: settings.client_bytes_max.unwrap_or(CLIENT_BYTES_MAX),
            handshake_timeout: settings.handshake_timeout.unwrap_or(HANDSHAKE_TIMEOUT),
            frame_timeout: FRAME_TIMEOUT,
            idle_timeout: settings.idle_timeout.unwrap_or(IDLE_TIMEOUT),
            ends_when_idle_for: None,
            ends_sessions_of_earlier_boots: false,
            history_bytes_max: settings.history_bytes_max.unwrap_or(HISTORY_BYTES),
            long_holds_expected: settings.long_holds_expected.unwrap_or_default(),
            http_names: settings.http_names.unwrap_or_default(),
            zookeeper,
            etcd: settings.etcd.unwrap_or(false).then(|| settings.etcd_keys.resolve()),
            consul,
            as_etcd: None,
        })
    }

    /// Validates the configuration without starting the server.
    ///
    /// # Errors
    ///
    /// Returns the first [`ConfigError`] found.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.node.id == 0 {
            return Err(ConfigError::ZeroId);
        }
        self.check_tls()?;
        // Validate these first, because the listener specs depend on them.
        self.zookeeper.tls()?;
        for (_, listener) in listeners::specs(self) {
            if let Some(address) = listener.host_port() {
                check_address(listener.setting, address)?;
            }
        }
        self.zookeeper.check()?;
        self.consul.check(self.node.ttl_max)?;
        self.etcd.iter().try_for_each(EtcdSettings::check)?;
        if let Some(address) = self.tcp_peer_listener() {
            check_address("listen_peer", address)?;
        }
        if let Some(address) = self.node.advertise_peer.clone().filter(|it| !is_specific(it)) {
            return Err(ConfigError::Advertised { address });
        }
        if let Some(value) = self.advertise.clone().filter(|it| !is_specific(it)) {
            let reason = "expected the host:port at which clients reach this server".to_owned();
            return Err(ConfigError::Place { key: "advertise", value, reason });
        }
        if let Start::Together(members) = &self.node.start {
            check_members(self.node.id, members)?;
            // A node with existing data uses the list only to find its peers, so a stale list is
            // allowed.
            if !has_data(&self.node.data_dir) {
                check_reachability(members)?;
            }
        }
        check_timers(self.node.timers)?;
        paths::check(self)?;
        let ttl_max_ms = self.node.ttl_max.as_millis();
        if !(u128::from(TTL_MS_MIN)..=u128::from(TTL_MS_MAX)).contains(&ttl_max_ms) {
            return Err(ConfigError::TtlMax { ttl_max: self.node.ttl_max });
        }
        if self.connections_max == 0 {
            return Err(ConfigError::Zero { key: "connections_max" });
        }
        if self.client_bytes_max == 0 {
            return Err(ConfigError::Zero { key: "client_bytes_max" });
        }
        if (1..HISTORY_BYTES_MIN).contains(&self.history_bytes_max) {
            let value = self.history_bytes_max.to_string();
            let reason = "expected at least \"1MiB\", or 0 to turn the history off".to_owned();
            return Err(ConfigError::Place { key: "history_bytes_max", value, reason });
        }
        for (key, duration) in
            [("handshake_timeout", self.handshake_timeout), ("idle_timeout", self.idle_timeout)]
        {
            if duration.is_zero() {
                return Err(ConfigError::Zero { key });
            }
        }
        self.check_plaintext_listeners()
    }

    /// Checks that the data directory exists or may be created, without changing anything.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] with the directory's absolute path.
    pub fn check_data_dir(&self) -> Result<(), ConfigError> {
        paths::check_data_dir(self)
    }

    /// Rejects a TCP listener without TLS, unless the configuration allows it.
    fn check_plaintext_listeners(&self) -> Result<(), ConfigError> {
        if self.insecure || self.tls.is_some() {
            return Ok(());
        }

        let specs = listeners::specs(self);
        let clients = specs
            .iter()
            .filter(|(_, spec)| spec.tls.is_none() || spec.allows_plaintext)
            .filter_map(|(_, spec)| Some((spec.setting, spec.host_port()?)));
        let has_peer_tls = self.as_etcd.as_ref().is_some_and(|it| it.peer_tls.is_some());
        let peers = self.tcp_peer_listener().filter(|_| !has_peer_tls);
        let (local, remote): (Vec<_>, Vec<_>) = clients
            .chain(peers.map(|address| ("listen_peer", address)))
            .partition(|(_, it)| HostPort::parse(it).is_some_and(|it| is_loopback(it.host)));

        let Some(&(key, address)) = remote.first().or_else(|| local.first()) else { return Ok(()) };
        if remote.is_empty() && self.trusts_local_users {
            return Ok(());
        }
        Err(ConfigError::Insecure { key, address: address.to_owned(), is_local: remote.is_empty() })
    }

    /// Returns the enforcement mode for the access rules.
    pub(crate) fn enforcement(&self) -> Enforcement {
        match (&self.tls, self.insecure) {
            (None, _) => Enforcement::Off,
            (Some(_), true) => Enforcement::Report,
            (Some(_), false) => Enforcement::On,
        }
    }

    /// Returns the host that clients connect to: the host in `listen`, or the machine's host name.
    pub(crate) fn host(&self) -> Option<String> {
        let listen = HostPort::parse(self.listen.as_ref()?)?;
        match listen.is_wildcard() {
            true => Some(rustix::system::uname().nodename().to_string_lossy().into_owned()),
            false => Some(listen.host.to_owned()),
        }
    }

    /// Whether the configuration names an address at which other machines reach this server.
    pub(crate) fn has_client_address(&self) -> bool {
        let listen = self.listen.as_deref().and_then(HostPort::parse);
        self.advertise.is_some()
            || listen.is_some_and(|it| !it.is_wildcard() && !is_loopback(it.host))
    }

    /// Returns this server's name and client URLs, or `None` if it has none to publish. `port` is
    /// the port that `listen` was bound to.
    pub(crate) fn profile(&self, port: Option<u16>) -> Option<KeyServer> {
        if let Some(as_etcd) = &self.as_etcd {
            return Some(as_etcd.profile.clone());
        }
        if self.etcd.is_none() && !self.has_client_address() {
            return None;
        }
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let listen = HostPort { host: &self.host()?, port: port? }.to_string();
        let url = format!("{scheme}://{}", self.advertise.as_ref().unwrap_or(&listen));
        Some(KeyServer { name: format!("server-{}", self.node.id), client_urls: vec![url] })
    }

    /// Returns the path of the admin socket, or `None` if access control is off.
    pub(crate) fn admin_socket(&self) -> Option<PathBuf> {
        self.tls.as_ref()?;
        Some(self.admin_socket.clone().unwrap_or_else(|| self.node.data_dir.join("admin.sock")))
    }

    /// Checks that the certificates can be loaded.
    fn check_tls(&self) -> Result<(), ConfigError> {
        let Some(settings) = self.cluster_tls() else { return Ok(()) };
        let is_alone = matches!(self.node.start, Start::Single);
        let setup = ClusterTls::load(settings)?.now();
        if setup.peers.is_none() && !is_alone { Err(ConfigError::NoPeerName) } else { Ok(()) }
    }

    /// Returns the TLS settings shared by all listeners.
    pub(crate) fn cluster_tls(&self) -> Option<ClusterTlsSettings> {
        let path = self.tls.clone()?;
        let peer_name = self.tls_peer_name.clone();
        let ZooKeeperSettings { listen, advertise, .. } = &self.zookeeper;
        let listeners =
            [&self.listen, &self.advertise, listen, advertise, &self.consul.listen].into_iter();
        let members = match &self.node.start {
            Start::Together(members) => &members[..],
            Start::Single | Start::Join => &[],
        };
        // Access tokens name the servers by the hosts of their peer addresses.
        let listed = members.iter().filter(|it| it.id == self.node.id).map(|it| &it.peer_address);
        let addresses = listeners.flatten().chain(listed).chain(&self.node.advertise_peer);
        let own = addresses.filter_map(|it| HostPort::parse(it)).map(|it| it.host);
        let machine = rustix::system::uname();
        let machine = machine.nodename().to_string_lossy();
        let always = [&*machine, "localhost", "127.0.0.1", "::1"];
        let mut names: Vec<String> = Vec::new();
        for name in self.tls_names.iter().map(String::as_str).chain(own).chain(always) {
            let name = name.trim_start_matches('[').trim_end_matches(']');
            let is_any = name.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
            // The machine's host name may not be valid in a certificate.
            if !is_any && parse::host(name).is_ok() && !names.iter().any(|known| known == name) {
                names.push(name.to_owned());
            }
        }
        let has_http2 = self.etcd.is_some();
        Some(ClusterTlsSettings { path, peer_name, names, has_http2 })
    }

    /// Returns the peer listener's address, unless it is on the demo's simulated network.
    fn tcp_peer_listener(&self) -> Option<&str> {
        self.node.listen_peer.as_deref().filter(|address| address.contains(':'))
    }
}

/// Returns the configured data directory, or else the default if it has data. The default depends
/// on the working directory, so creating it could turn a restart into a second cluster.
///
/// # Errors
///
/// Returns the default's name if neither applies.
pub(crate) fn data_dir_or(configured: Option<PathBuf>, default: String) -> Result<PathBuf, String> {
    match configured {
        Some(directory) => Ok(directory),
        None if has_data(default.as_ref()) => Ok(default.into()),
        None => Err(default),
    }
}

fn has_data(data_dir: &Path) -> bool {
    data_dir.join("identity").exists()
}

/// Parses the `--log` flag. The flag is passed to the server as raw text because other subcommands
/// also use it.
fn with_log_filter(flags: Settings) -> Result<Settings, ConfigError> {
    let parse = |value: String| {
        log_filter(&value).map_err(|reason| {
            let location = "--log or LOCKKEEPER_LOG".to_owned();
            ConfigError::Value { place: location, key: "log_level", value, reason }
        })
    };
    Ok(Settings { log_level: flags.log_level.map(parse).transpose()?, ..flags })
}

impl Network {
    fn timers(self) -> Timers {
        match self {
            Self::Lan => Timers::LAN,
            Self::Wan => Timers::WAN,
        }
    }
}

/// Checks that a listener's address is `host:port`.
fn check_address(key: &'static str, address: &str) -> Result<(), ConfigError> {
    match HostPort::parse(address) {
        Some(_) => Ok(()),
        None => Err(ConfigError::Address { key, address: address.to_owned() }),
    }
}

/// Whether a host is a loopback address. Host names other than `localhost` are treated as remote.
pub(crate) fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(address) => address.is_loopback(),
        Err(_) if host.eq_ignore_ascii_case("localhost") => (host, 0)
            .to_socket_addrs()
            .is_ok_and(|mut addresses| addresses.all(|address| address.ip().is_loopback())),
        Err(_) => false,
    }
}

/// Checks that one lost heartbeat doesn't start an election.
fn check_timers(timers: Timers) -> Result<(), ConfigError> {
    let Timers { heartbeat, election_min, election_max } = timers;
    let is_right = heartbeat >= HEARTBEAT_INTERVAL_MIN
        && 2 * heartbeat <= election_min
        && election_min < election_max
        && election_max <= ELECTION_TIMEOUT_MAX;
    if is_right { Ok(()) } else { Err(ConfigError::Timers { timers }) }
}

fn check_members(id: NodeId, members: &[Member]) -> Result<(), ConfigError> {
    for (position, member) in members.iter().enumerate() {
        if member.id == 0 {
            return Err(ConfigError::ZeroId);
        }
        let earlier = &members[..position];
        if let Some(duplicate) = earlier.iter().find(|earlier| earlier.id == member.id) {
            let addresses = [duplicate.peer_address.clone(), member.peer_address.clone()];
            return Err(ConfigError::TwiceInCluster { id: member.id, addresses });
        }
        let is_there = |earlier: &&Member| earlier.peer_address == member.peer_address;
        if let Some(duplicate) = earlier.iter().find(is_there) {
            let (ids, address) = ([duplicate.id, member.id], member.peer_address.clone());
            return Err(ConfigError::SameAddress { ids, address });
        }
    }
    if members.iter().all(|member| member.id != id) {
        let ids = members.iter().map(|member| member.id).collect();
        return Err(ConfigError::NotInCluster { id, ids });
    }
    Ok(())
}

/// Whether an address identifies a single machine and port.
fn is_specific(address: &str) -> bool {
    HostPort::parse(address).is_some_and(|it| it.port > 0 && !it.is_wildcard())
}

/// Checks that a new cluster does not mix loopback and non-loopback member addresses.
fn check_reachability(members: &[Member]) -> Result<(), ConfigError> {
    let is_local = |member: &&Member| {
        HostPort::parse(&member.peer_address).is_some_and(|it| is_loopback(it.host))
    };
    let local = members.iter().find(is_local);
    let other = members.iter().find(|member| !is_local(member));
    match (local, other) {
        (Some(local), Some(other)) => Err(ConfigError::LoopbackInCluster {
            local: local.peer_address.clone(),
            other: other.peer_address.clone(),
        }),
        _ => Ok(()),
    }
}

/// An invalid configuration. Each message describes the fix.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The configuration file cannot be read.
    #[error("cannot read the configuration file {}: {reason}", path.display())]
    File {
        /// The path of the configuration file.
        path: PathBuf,
        /// The underlying I/O error.
        reason: std::io::Error,
    },
    /// The configuration file is not valid TOML.
    #[error("{place}: {reason}")]
    Syntax {
        /// The file name and line number.
        place: String,
        /// The parser's error.
        reason: String,
    },
    /// The setting doesn't exist.
    #[error("{place}: unknown setting `{key}`{}", suggestion.map_or_else(
        || format!("; valid settings are {}", settings::all_keys()),
        |nearest| format!("; did you mean `{nearest}`?"),
    ))]
    UnknownKey {
        /// The file name and line number.
        place: String,
        /// The unknown name.
        key: String,
        /// The most similar known setting, if there is a close match.
        suggestion: Option<&'static str>,
    },
    /// A setting's value has an invalid format.
    #[error("{place}: {key} = {value:?} is invalid: {reason}")]
    Value {
        /// The file name and line number, or the environment variable.
        place: String,
        /// The name of the setting.
        key: &'static str,
        /// The invalid value.
        value: String,
        /// The expected format, with an example.
        reason: String,
    },
    /// A file, a directory or a port cannot be used.
    #[error("{key} = {value:?} is invalid: {reason}")]
    Place {
        /// The name of the setting.
        key: &'static str,
        /// The unusable value.
        value: String,
        /// The cause and the suggested fix.
        reason: String,
    },
    /// A listener's address is invalid.
    #[error(
        "{key} = {address:?} is not a valid listen address; expected host:port, such as \
             \"127.0.0.1:2379\""
    )]
    Address {
        /// The name of the setting.
        key: &'static str,
        /// The invalid address.
        address: String,
    },
    /// A TCP listener has no TLS, and `insecure` is not set.
    #[error(
        "{key} = {address:?} has no encryption or authentication, so {} can acquire and release \
             any lock, and read and delete job records. To enable TLS, run `lockkeeper cert new \
             cluster.pem` once and start each server with `--tls cluster.pem`. If you trust all \
             of them, you can instead pass --insecure (LOCKKEEPER_INSECURE=true, `insecure = \
             true`). For development, run `lockkeeper dev` on a loopback address",
        if *is_local { "all users of this machine" } else { "all machines that reach it" }
    )]
    Insecure {
        /// The name of the setting.
        key: &'static str,
        /// The listener's address.
        address: String,
        /// Whether the address is a loopback address.
        is_local: bool,
    },
    /// The certificates can't be used.
    #[error("tls: {0}")]
    Tls(#[from] FileError),
    /// `tls_peer_name` is not set. Without it, the server would accept a client certificate as a
    /// peer certificate.
    #[error(
        "`tls` is a certificate directory, and its CA may also issue client certificates: set \
             `tls_peer_name` to a name that only server certificates contain"
    )]
    NoPeerName,
    /// The advertised peer address does not identify a single machine.
    #[error(
        "advertise_peer = {address:?} is not an address that other servers can reach; set it \
             to this server's host:port, such as \"10.0.0.1:2380\""
    )]
    Advertised {
        /// The invalid address.
        address: String,
    },
    /// Some members have loopback addresses, and others don't.
    #[error(
        "`cluster` lists both the loopback address {local} and the remote address {other}: \
             give each server an address that the others can reach"
    )]
    LoopbackInCluster {
        /// A loopback address.
        local: String,
        /// An address of another machine.
        other: String,
    },
    /// A cluster member was started without a node ID.
    #[error(
        "a cluster member needs a unique node ID: set one with --id N, `id = N` or \
             LOCKKEEPER_ID; `lockkeeper cluster status` lists the IDs in use"
    )]
    MissingId,
    /// The server has no data directory, and the default directory has no data.
    #[error(
        "no data directory is set, and the working directory has no data in {default}: set one \
         with --data-dir DIR, `data_dir = \"DIR\"` or LOCKKEEPER_DATA_DIR. If this server has run \
         before, use its existing directory. For a temporary server, run `lockkeeper dev`"
    )]
    MissingDataDir {
        /// The default directory.
        default: String,
    },
    /// The configuration file has a relative data directory, which has no data.
    #[error(
        "the configuration file's data_dir {path:?} is relative, and has no data in this working \
         directory: use an absolute path. If this server has run before, use its existing directory"
    )]
    RelativeDataDir {
        /// The configured path.
        path: PathBuf,
    },
    /// The data directory of a server that could bootstrap a cluster does not exist.
    #[error(
        "the data directory {path:?} does not exist. If this server has run before, check that its \
         disk is mounted and that its working directory has not changed. For a new server, or one \
         that replaces a failed member, create the directory as the server's user: `mkdir -p {}`",
        ShellWord(&path.to_string_lossy())
    )]
    UncreatedDataDir {
        /// The absolute path.
        path: PathBuf,
    },
    /// The data directory or one of its parents is a symbolic link whose target does not exist.
    #[error(
        "the data directory {path:?} does not exist, because {link:?} is a dangling symbolic link \
         to {target:?}. Mount the target's disk, or correct the link. For a new server, create the \
         target"
    )]
    DanglingDataDir {
        /// The absolute path.
        path: PathBuf,
        /// The symbolic link.
        link: PathBuf,
        /// The link's target.
        target: PathBuf,
    },
    /// The server has no ID, and cannot tell which entry of the member list is its own.
    #[error(
        "cannot find this server in `cluster`: {}. Correct the list, or set the ID with --id N, \
             `id = N` or LOCKKEEPER_ID",
        match candidates.is_empty() {
            true => format!("no entry has the host name {host_name:?} or a local address"),
            false => format!("the entries {candidates:?} all match"),
        }
    )]
    OwnEntry {
        /// The machine's host name.
        host_name: String,
        /// The IDs of the entries that match equally well.
        candidates: Vec<NodeId>,
    },
    /// The node ID is 0.
    #[error("the node ID must be 1 or more")]
    ZeroId,
    /// Both `join` and `cluster` are set.
    #[error(
        "`join` and `cluster` cannot be used together: `cluster` bootstraps a new cluster from \
             the listed members, and `join` waits to be added to a running cluster; set only one"
    )]
    JoinAndCluster,
    /// The member list does not include this node.
    #[error(
        "this node has ID {id}, but `cluster` lists only {ids:?}: add this node and its peer \
             address to the list, or correct the ID; all members must use the same list"
    )]
    NotInCluster {
        /// This node's ID.
        id: NodeId,
        /// The node IDs in the member list.
        ids: Vec<NodeId>,
    },
    /// Two members have the same id.
    #[error("`cluster` lists node {id} twice, at {} and {}", addresses[0], addresses[1])]
    TwiceInCluster {
        /// The duplicate node ID.
        id: NodeId,
        /// The addresses of the two members.
        addresses: [String; 2],
    },
    /// Two members have the same address.
    #[error("`cluster` lists nodes {} and {} both at {address}; each needs its own \
             address", ids[0], ids[1])]
    SameAddress {
        /// The IDs of the two members.
        ids: [NodeId; 2],
        /// The duplicate address.
        address: String,
    },
    /// The heartbeat interval and the election timeouts are inconsistent.
    #[error(
        "heartbeat_interval = \"{}\" and election_timeout = [\"{}\", \"{}\"] are incompatible: the \
         heartbeat interval must be at least {HEARTBEAT_INTERVAL_MIN:?}, the minimum election \
         timeout must be at least twice the heartbeat interval, and the maximum must be greater \
         than the minimum and at most {ELECTION_TIMEOUT_MAX:?}. The defaults depend on the \
         `network` setting",
        humantime::format_duration(timers.heartbeat),
        humantime::format_duration(timers.election_min),
        humantime::format_duration(timers.election_max)
    )]
    Timers {
        /// The configured Raft timers.
        timers: Timers,
    },
    /// The maximum session TTL is out of range.
    #[error(
        "ttl_max = \"{}\" is invalid: the maximum session TTL must be between {TTL_MS_MIN} ms and \
         {} hours",
        humantime::format_duration(*ttl_max),
        TTL_MS_MAX / 3_600_000
    )]
    TtlMax {
        /// The configured maximum TTL.
        ttl_max: Duration,
    },
    /// A ZooKeeper setting is invalid, or requires another setting that is missing.
    #[error("{reason}")]
    ZooKeeper {
        /// The problem and the suggested fix.
        reason: String,
    },
    /// A setting that must be positive is 0.
    #[error("{key} must be more than 0")]
    Zero {
        /// The name of the setting.
        key: &'static str,
    },
}
