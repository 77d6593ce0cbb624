//! Parsers for setting values. Each error describes the expected format.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use lockkeeper_node::Member;
use lockkeeper_wire::HostPort;

pub(crate) use super::units::{bytes, duration};
use super::{LogFormat, Network};

/// Parses a size in bytes, saturating at `usize::MAX`.
pub(crate) fn length(text: &str) -> Result<usize, String> {
    Ok(usize::try_from(bytes(text)?).unwrap_or(usize::MAX))
}

/// Accepts any string.
pub(crate) fn text(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

/// Splits a comma-separated list.
pub(crate) fn list(text: &str) -> Vec<String> {
    text.split(',').map(|item| item.trim().to_owned()).filter(|it| !it.is_empty()).collect()
}

pub(crate) fn number<N: FromStr>(text: &str) -> Result<N, String> {
    text.parse().map_err(|_| "expected a whole number".to_owned())
}

/// Parses a path. The server does not perform shell expansion, so it rejects paths that rely on it.
pub(crate) fn path(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() {
        return Err("expected a path".to_owned());
    }
    if text.starts_with('~') || text.contains("$HOME") || text.contains("${") {
        return Err(
            "shell syntax is not expanded; use a full path, such as \"/home/ann/lockkeeper\" (or \
             \"./~\" for a directory named ~)"
                .to_owned(),
        );
    }
    Ok(text.into())
}

/// Parses a listen address, which must not have a URL scheme.
pub(crate) fn address(text: &str) -> Result<String, String> {
    match text.split_once("://") {
        Some((_, address)) => {
            let address = address.trim_end_matches('/');
            Err(format!("expected host:port without a scheme, such as {address:?}"))
        }
        None => Ok(text.to_owned()),
    }
}

/// Parses a host name or IP address that is valid in a certificate.
pub(crate) fn host(text: &str) -> Result<String, String> {
    let name = text.strip_prefix("*.").unwrap_or(text);
    match rustls::pki_types::ServerName::try_from(name) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => {
            Err("expected a host name or IP address without a port, such as \"db1.example\""
                .to_owned())
        }
    }
}

/// Parses a comma-separated list of hosts.
pub(crate) fn hosts(text: &str) -> Result<Vec<String>, String> {
    list(text).iter().map(|item| host(item)).collect()
}

/// Parses a comma-separated list of lock name prefixes.
pub(crate) fn prefixes(text: &str) -> Result<Vec<String>, String> {
    match text.contains('*') {
        true => Err("expected prefixes without a wildcard, such as \"leader/\"".to_owned()),
        false => Ok(list(text)),
    }
}

pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    text.parse().map_err(|_| "expected true or false".to_owned())
}

pub(crate) fn network(text: &str) -> Result<Network, String> {
    match text {
        "lan" => Ok(Network::Lan),
        "wan" => Ok(Network::Wan),
        _ => Err("expected \"lan\" for one data centre, or \"wan\" for several".to_owned()),
    }
}

pub(crate) fn duration_range(text: &str) -> Result<(Duration, Duration), String> {
    let (shortest, longest) = text.split_once(',').ok_or_else(|| {
        "expected a minimum and a maximum timeout, such as \"300ms\", \"600ms\"".to_owned()
    })?;
    Ok((duration(shortest.trim())?, duration(longest.trim())?))
}

pub(crate) fn log_format(text: &str) -> Result<LogFormat, String> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err("expected \"text\" or \"json\"".to_owned()),
    }
}

pub(crate) fn members(text: &str) -> Result<Vec<Member>, String> {
    let member = |item: &str| {
        let (id, address) = item.trim().split_once('=')?;
        HostPort::parse(address)?;
        Some(Member { id: id.parse().ok()?, peer_address: address.to_owned() })
    };
    text.split(',').map(member).collect::<Option<Vec<_>>>().ok_or_else(|| {
        "expected ID=HOST:PORT with each member's peer address, such as \
         \"1=10.0.0.1:2380\""
            .to_owned()
    })
}
