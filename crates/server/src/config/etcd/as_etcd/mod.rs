//! Builds the server configuration from etcd's flags, environment variables or configuration file,
//! when the program is started as `etcd`.
//!
//! `LOCKKEEPER_*` variables apply to settings that the etcd flags do not cover. A flag that
//! restricts which clients or peers may connect is never ignored.

use std::path::PathBuf;
use std::time::Duration;

use lockkeeper_core::{KEYS_BYTES_MAX, KeyServer};

use super::url::Url;
use super::{ETCD_VERSION, EtcdKeys, REQUEST_BYTES_MAX};
use crate::config::data_dir_or;
use crate::config::parse::{duration, number};
use crate::config::{ConfigError, LogFormat, ServerConfig, Settings};
use crate::net::tls::{ClientAuth, TlsSettings};

mod config_file;
mod flags;
mod listen;
mod members;
#[cfg(test)]
mod tests;

use flags::Flags;
use listen::{bound, bound_for_peers};

/// The action requested by an etcd command line.
#[derive(Debug)]
pub enum EtcdCommand {
    /// Print the given help or version text.
    Print(String),
    /// Run a server.
    Serve {
        /// The validated server configuration.
        config: Box<ServerConfig>,
        /// Warnings to log about flags that are ignored or adjusted.
        warnings: Vec<String>,
    },
}

/// Configuration from etcd flags that has no equivalent Lockkeeper setting.
#[derive(Clone, Debug)]
pub struct AsEtcd {
    pub(crate) profile: KeyServer,
    /// Whether the common name in a client certificate identifies an etcd user.
    pub(crate) certificates_are_users: bool,
    pub(crate) peer_tls: Option<Certificates>,
    client_tls: Option<Certificates>,
    client_urls: Vec<Url>,
    metrics_urls: Vec<Url>,
}

/// The certificates used for either client connections or peer connections.
#[derive(Clone, Debug)]
pub(crate) enum Certificates {
    Files(TlsSettings),
    /// Self-signed certificates generated at startup, which encrypt but do not authenticate.
    SelfSigned,
}

impl EtcdCommand {
    /// Parses the command-line arguments (without the program name) and the environment.
    ///
    /// # Errors
    ///
    /// Returns a description of the invalid flag and how to fix it.
    pub fn read(arguments: &[String], variables: &[(String, String)]) -> Result<Self, String> {
        let flags = Flags::read(arguments, variables)?;
        if flags.is_on("help")? || flags.is_on("h")? {
            return Ok(Self::Print(help()));
        }
        if flags.is_on("version")? {
            let own = env!("CARGO_PKG_VERSION");
            return Ok(Self::Print(format!(
                "etcd Version: {ETCD_VERSION}\nLockkeeper Version: {own}"
            )));
        }
        let own = Settings::from_environment(variables.iter().cloned());
        let own = own.map_err(|error| error.to_string())?;
        let Some(path) = flags.text("config-file") else {
            return Self::serve(&flags, own, flags::unknown_variables(variables));
        };
        let mut warnings = Vec::new();
        let others: Vec<_> = flags.names().filter(|name| *name != "config-file").collect();
        if !others.is_empty() {
            warnings.push(format!(
                "as in etcd, the configuration file replaces all flags and ETCD_* variables, so \
                 these are ignored: --{}",
                others.join(", --")
            ));
        }
        let of_file = config_file::read(path, &mut warnings);
        let command = of_file.and_then(|flags| Self::serve(&flags, own, warnings));
        command.map_err(|why| format!("{path}: {why}"))
    }

    fn serve(flags: &Flags, own: Settings, mut warnings: Vec<String>) -> Result<Self, String> {
        flags.check_refused()?;
        let config = configure(flags, own, &mut warnings)?;
        config.check().map_err(describe)?;
        let ignored = flags.ignored();
        if !ignored.is_empty() {
            warnings.push(format!("these flags have no effect here: --{}", ignored.join(", --")));
        }
        Ok(Self::Serve { config: Box::new(config), warnings })
    }
}

/// Describes an invalid configuration, with remedies that exist among etcd's flags.
fn describe(error: ConfigError) -> String {
    let ConfigError::Insecure { key, address, .. } = error else { return error.to_string() };
    let remedy = match key {
        "listen" => "Set --listen-client-urls to an https:// URL, or to an http:// URL",
        "listen_peer" => "Set --listen-peer-urls to an https:// URL, or to an http:// URL",
        _ => "Remove that listener, or set LOCKKEEPER_INSECURE=true",
    };
    format!(
        "{key} = {address:?} has no encryption or authentication, so anyone who connects has full \
         access. {remedy} if you trust everyone who can connect"
    )
}

/// Whether a flag asks for plaintext, which implies `insecure`. The default URLs do not.
fn has_explicit_http_url(flags: &Flags) -> Result<bool, String> {
    for name in [
        "listen-client-urls",
        "listen-client-http-urls",
        "listen-metrics-urls",
        "listen-peer-urls",
        "advertise-client-urls",
        "initial-advertise-peer-urls",
    ] {
        if urls(flags, name, "")?.iter().any(|url| !url.has_tls) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn data_dir(flags: &Flags, name: &str) -> Result<PathBuf, String> {
    let configured = flags.text("data-dir").map(PathBuf::from);
    data_dir_or(configured, format!("{name}.etcd")).map_err(|default| {
        format!(
            "no data directory is set, and the working directory has no Lockkeeper data in \
             {default}: set one with --data-dir DIR, ETCD_DATA_DIR or `data-dir` in the \
             configuration file. If this server has run before, use its existing directory"
        )
    })
}

fn help() -> String {
    let names = flags::USED.split_whitespace().filter(|name| *name != "h?");
    let names: String = names.map(|name| format!("  --{}\n", name.trim_end_matches('?'))).collect();
    format!(
        "A Lockkeeper server that accepts these etcd flags and their ETCD_* \
         variables:\n\n{names}\nFlags that only tune etcd are ignored, with a warning in the \
         log.\nSee docs/guides/migrating-from-etcd.md for details."
    )
}

fn configure(
    flags: &Flags,
    own: Settings,
    warnings: &mut Vec<String>,
) -> Result<ServerConfig, String> {
    if own.tls.is_some() {
        return Err(
            "LOCKKEEPER_TLS is for `lockkeeper server --etcd`; use --cert-file instead".into()
        );
    }
    let name = flags.text("name").unwrap_or("default");
    let data_dir = data_dir(flags, name)?;
    let listen_peer = peer_url(flags, "listen-peer-urls")?;
    let advertise_peer = peer_url(flags, "initial-advertise-peer-urls")?;
    let mut client_urls = urls(flags, "listen-client-urls", "http://localhost:2379")?;
    let advertised = advertised(flags, &client_urls)?;
    client_urls.extend(urls(flags, "listen-client-http-urls", "")?);
    let metrics_urls = urls(flags, "listen-metrics-urls", "")?;
    let has_tls = client_urls.iter().chain(&metrics_urls).any(|url| url.has_tls);
    let as_etcd = AsEtcd {
        profile: KeyServer { name: name.to_owned(), client_urls: advertised },
        certificates_are_users: flags.is_on("client-cert-auth")?,
        peer_tls: listen_peer.has_tls.then(|| certificates(flags, "peer-")).transpose()?,
        client_tls: has_tls.then(|| certificates(flags, "")).transpose()?,
        client_urls,
        metrics_urls,
    };
    let millis =
        |name| flags.get(name, |text| Ok(Duration::from_millis(number::<u32>(text)?.into())));
    let members = members::settings(flags, name, &advertise_peer, &data_dir)?;
    let of_flags = Settings {
        data_dir: Some(data_dir),
        listen: Some(bound(as_etcd.client_urls.first().ok_or("--listen-client-urls has no URL")?)),
        listen_peer: Some(bound_for_peers(&listen_peer)),
        advertise_peer: (!advertise_peer.is_any()).then(|| advertise_peer.address.clone()),
        heartbeat_interval: millis("heartbeat-interval")?,
        election_timeout: millis("election-timeout")?.map(|shortest| (shortest, 2 * shortest)),
        insecure: has_explicit_http_url(flags)?.then_some(true),
        log_level: flags.get("log-level", log_level)?,
        log_format: flags.text("log-format").filter(|it| *it == "json").map(|_| LogFormat::Json),
        etcd: Some(true),
        etcd_keys: limits(flags, warnings)?,
        ..members
    };
    let mut settings = of_flags.or(own);
    if settings.network.is_none() {
        // etcd's defaults, on which a cluster across data centres may rely.
        settings.heartbeat_interval.get_or_insert(Duration::from_millis(100));
        settings.election_timeout.get_or_insert((Duration::from_secs(1), Duration::from_secs(2)));
    }
    let mut config = ServerConfig::from_settings(settings).map_err(|error| error.to_string())?;
    config.node.how_to_join = Some(format!(
        "to add this server, run `etcdctl member add {name} --peer-urls {advertise_peer}` against \
         the cluster, and start the server with an empty data directory and \
         --initial-cluster-state existing. If it was a member and has lost its data, \
         run `etcdctl member remove` first. The other members must run Lockkeeper: to \
         replace etcd, see `lockkeeper etcd import --help`"
    ));
    Ok(ServerConfig { as_etcd: Some(as_etcd), ..config })
}

fn urls(flags: &Flags, name: &str, default: &str) -> Result<Vec<Url>, String> {
    let parse =
        |list: &str| list.split(',').filter(|it| !it.trim().is_empty()).map(Url::parse).collect();
    flags.get(name, parse)?.map_or_else(|| parse(default), Ok)
}

/// Returns the URLs advertised to clients.
fn advertised(flags: &Flags, listened: &[Url]) -> Result<Vec<String>, String> {
    let given = urls(flags, "advertise-client-urls", "")?;
    if given.is_empty() && listened.iter().any(Url::is_any) {
        return Err("--advertise-client-urls must list the URLs that clients use".to_owned());
    }
    Ok(if given.is_empty() { listened } else { &given }.iter().map(Url::to_string).collect())
}

fn peer_url(flags: &Flags, name: &str) -> Result<Url, String> {
    let mut all = urls(flags, name, "http://localhost:2380")?;
    all.dedup_by_key(|url| (url.has_tls, bound(url)));
    let one = <[Url; 1]>::try_from(all);
    let [url] = one.map_err(|_| format!("--{name} supports only one URL"))?;
    Ok(url)
}

/// Reads the certificate flags for either clients or peers. `side` is the prefix of the flag names.
fn certificates(flags: &Flags, side: &str) -> Result<Certificates, String> {
    let path = |name| flags.text(&format!("{side}{name}")).map(PathBuf::from);
    let authorities = path("trusted-ca-file");
    let is_checked = flags.is_on(&format!("{side}client-cert-auth"))? || authorities.is_some();
    let Some((certificate, key)) = path("cert-file").zip(path("key-file")) else {
        return match flags.is_on(&format!("{side}auto-tls"))? && !is_checked {
            true => Ok(Certificates::SelfSigned),
            false => {
                Err(format!("an https:// URL requires --{side}cert-file and --{side}key-file"))
            }
        };
    };
    if authorities.is_none() && (is_checked || !side.is_empty()) {
        return Err(format!("verifying certificates requires --{side}trusted-ca-file"));
    }
    let client_auth = if is_checked { ClientAuth::Need } else { ClientAuth::None };
    let (reload, has_http2) = (true, false);
    Ok(Certificates::Files(TlsSettings {
        certificate,
        key,
        authorities,
        client_auth,
        reload,
        has_http2,
    }))
}

fn log_level(level: &str) -> Result<String, String> {
    crate::config::log_filter(if ["panic", "fatal"].contains(&level) { "error" } else { level })
}

/// Reads the retention in revision mode. etcd takes a duration as its number of nanoseconds, so
/// `5m` retains 300 billion revisions.
fn retained_revisions(flags: &Flags, warnings: &mut Vec<String>) -> Result<Option<u32>, String> {
    let parse = |text: &str| text.parse().or_else(|_| duration(text).map(|it| it.as_nanos()));
    let count: u128 = flags.get("auto-compaction-retention", parse)?.unwrap_or(0);
    let retained = u32::try_from(count).ok();
    if retained.is_none() {
        warnings.push(format!(
            "as in etcd, --auto-compaction-retention means {count} revisions in revision mode, so \
             the history is not compacted; to retain a period, use --auto-compaction-mode=periodic"
        ));
    }
    Ok(retained.filter(|count| *count > 0))
}

/// Reads the etcd front-end settings. As in etcd, 0 selects the default.
fn limits(flags: &Flags, warnings: &mut Vec<String>) -> Result<EtcdKeys, String> {
    let mut at_most = |name, max: u64| {
        let requested = flags.get(name, number::<i64>)?.and_then(|it| u64::try_from(it).ok());
        if requested > Some(max) {
            warnings.push(format!(
                "--{name} was reduced to {max}, the maximum that Lockkeeper supports"
            ));
        }
        Ok::<_, String>(requested.filter(|requested| (1..max).contains(requested)))
    };
    let quota_bytes = at_most("quota-backend-bytes", KEYS_BYTES_MAX)?;
    let request_bytes_max = at_most("max-request-bytes", REQUEST_BYTES_MAX as u64)?;
    let by_revision = flags.get("auto-compaction-mode", |mode| match mode {
        "periodic" | "revision" => Ok(mode == "revision"),
        _ => Err("expected periodic or revision".to_owned()),
    })?;
    let time = |name, unit_s: u32| {
        let of_units = |units: u32| Duration::from_secs(units.into()) * unit_s;
        let time =
            flags.get(name, |text| text.parse().map(of_units).or_else(|_| duration(text)))?;
        Ok::<_, String>(time.filter(|time| !time.is_zero()))
    };
    let (retention, retention_revisions) = match by_revision {
        Some(true) => (None, retained_revisions(flags, warnings)?),
        _ => (time("auto-compaction-retention", 3_600)?, None),
    };
    // Auth tokens are opaque to clients and always signed, so `ttl` is the only relevant JWT
    // option.
    let ttl = |options: &str| {
        options.split(',').find_map(|it| it.strip_prefix("ttl=")).map(duration).transpose()
    };
    Ok(EtcdKeys {
        progress_interval: time("watch-progress-notify-interval", 1)?,
        token_ttl: flags.get("auth-token", ttl)?.flatten().or(time("auth-token-ttl", 1)?),
        request_bytes_max: request_bytes_max.and_then(|bytes| usize::try_from(bytes).ok()),
        txn_ops_max: flags.get("max-txn-ops", number)?,
        quota_bytes,
        retention,
        retention_revisions,
        lease_ttl_max: None,
    })
}
