//! Converts etcd's YAML configuration file to flag values.
//!
//! Most keys have the names of flags. The TLS settings are in two sections, and durations are
//! numbers of nanoseconds. As in etcd, unknown keys are not errors.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;

use saphyr::{ScalarStyle, Yaml, YamlLoader};
use saphyr_parser::Parser;

use super::flags::{Flags, find, unknown};

/// The maximum size of a configuration file.
const BYTES_MAX: u64 = 1 << 20;

/// The keys of a TLS section, each with the flag for clients and the flag for peers.
const TLS_KEYS: [(&str, &str, &str); 10] = [
    ("cert-file", "cert-file", "peer-cert-file"),
    ("key-file", "key-file", "peer-key-file"),
    ("client-cert-file", "client-cert-file", "peer-client-cert-file"),
    ("client-key-file", "client-key-file", "peer-client-key-file"),
    ("client-cert-auth", "client-cert-auth", "peer-client-cert-auth"),
    ("trusted-ca-file", "trusted-ca-file", "peer-trusted-ca-file"),
    ("auto-tls", "auto-tls", "peer-auto-tls"),
    ("allowed-cn", "client-cert-allowed-cn", "peer-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname", "peer-cert-allowed-hostname"),
    ("skip-client-san-verification", SKIP_SAN, SKIP_SAN),
];
const SKIP_SAN: &str = "peer-skip-client-san-verification";

const CLIENT_SECTION: &str = "client-transport-security";
const PEER_SECTION: &str = "peer-transport-security";

/// Keys of etcd's file that have no flag of the same name and no effect here.
const IGNORED: &str = "socket-options grpc-additional-server-options discovery-proxy \
    discovery-srv-name experimental-snapshot-catch-up-entries proxy-failure-wait \
    proxy-refresh-interval proxy-dial-timeout proxy-write-timeout proxy-read-timeout";

/// Reads the file at `path`. Adds a warning for each key that is ignored.
pub(super) fn read(path: &str, warnings: &mut Vec<String>) -> Result<Flags, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| error.to_string())? as u64 > BYTES_MAX {
        return Err(format!("the file is larger than {BYTES_MAX} bytes"));
    }
    let mut flags = Flags::default();
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    // The parser would treat a NUL as the end of the file, and drop the settings after it.
    if is_malformed || text.contains('\0') {
        return Err("the file is not UTF-8 text".to_owned());
    }
    let Some(document) = first_document(&text)? else { return Ok(flags) };
    for (key, value) in entries("the file", &document)? {
        let key = key.as_str();
        let mut ignore = |key: &str, why: String| {
            warnings.push(format!("{path}: {} is ignored: {why}", key.escape_debug()));
        };
        match key {
            CLIENT_SECTION | PEER_SECTION => {
                for (inner, value) in entries(key, value)? {
                    match TLS_KEYS.iter().find(|(known, ..)| *known == inner) {
                        Some((_, _, peer)) if key == PEER_SECTION => set(&mut flags, peer, value)?,
                        Some((_, client, _)) => set(&mut flags, client, value)?,
                        None => ignore(&inner, format!("{key} has no such key")),
                    }
                }
            }
            "discovery-config" => {
                for (inner, value) in entries(key, value)? {
                    if ["token", "endpoints"].contains(&&*inner) {
                        set(&mut flags, &format!("discovery-{inner}"), value)?;
                    }
                }
            }
            "config-file" | "help" | "h" | "version" => ignore(key, "it is only a flag".to_owned()),
            _ if IGNORED.split_whitespace().any(|ignored| ignored == key) => {}
            _ if TLS_KEYS.iter().any(|(_, client, peer)| [*client, *peer].contains(&key)) => {
                let why = format!("as in etcd, use {CLIENT_SECTION} or {PEER_SECTION}");
                ignore(key, why);
            }
            _ if find(key).is_none() => ignore(key, unknown(&key.escape_debug().to_string())),
            _ => set(&mut flags, key, value)?,
        }
    }
    Ok(flags)
}

fn first_document(text: &str) -> Result<Option<Yaml<'_>>, String> {
    let invalid = |error: &_| format!("invalid YAML: {error}");
    let mut loader = YamlLoader::default();
    // Keep each value's text, so that `name: 007` stays as it is.
    loader.early_parse(false);
    // As in etcd, the last value of a repeated key is used.
    loader.allow_duplicate_keys(true);
    Parser::new_from_str(text).load(&mut loader, false).map_err(|error| invalid(&error))?;
    match loader.error() {
        Some(error) => Err(invalid(error)),
        None => Ok(loader.into_documents().pop()),
    }
}

/// Returns the text of a scalar, which is empty for null.
fn scalar<'a>(value: &'a Yaml<'_>) -> Option<&'a str> {
    let Yaml::Representation(text, style, _) = value else { return None };
    let is_null = *style == ScalarStyle::Plain && ["~", "null", "Null", "NULL"].contains(&&**text);
    Some(if is_null { "" } else { text.trim() })
}

/// Returns a mapping with lowercase keys, because etcd matches keys case-insensitively.
fn entries<'a, 'y>(
    name: &str,
    value: &'a Yaml<'y>,
) -> Result<BTreeMap<String, &'a Yaml<'y>>, String> {
    let mut all = BTreeMap::new();
    let Yaml::Mapping(mapping) = value else {
        let is_empty = scalar(value) == Some("");
        return is_empty
            .then_some(all)
            .ok_or_else(|| format!("{name} must contain `key: value` lines"));
    };
    for (key, value) in mapping {
        match scalar(key).ok_or("a key is not a string")? {
            "<<" => all.extend(entries("`<<`", value)?),
            key => _ = all.insert(key.to_ascii_lowercase(), value),
        }
    }
    Ok(all)
}

/// The supported settings whose values are integers in etcd's configuration file.
const INTEGERS: [&str; 7] = [
    "auth-token-ttl",
    "election-timeout",
    "heartbeat-interval",
    "max-request-bytes",
    "max-txn-ops",
    "quota-backend-bytes",
    "watch-progress-notify-interval",
];

/// Converts other YAML forms of an integer, such as `2_000` and Helm's `8e+09`, to plain digits.
fn plain_integer(text: &str) -> Option<String> {
    /// Every integer below this value is exact as an `f64`.
    const EXACT_MAX: f64 = 9e15;
    let number: f64 = text.replace('_', "").parse().ok()?;
    (number.fract() == 0.0 && number.abs() < EXACT_MAX).then(|| format!("{number:.0}"))
}

/// Sets a flag to the command-line form of `value`.
fn set(flags: &mut Flags, flag: &str, value: &Yaml<'_>) -> Result<(), String> {
    let (name, is_switch) = find(flag).ok_or_else(|| unknown(flag))?;
    let items = value.as_sequence().map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
    let items: Option<Vec<_>> = items.iter().map(scalar).collect();
    let text = items.ok_or_else(|| format!("{name} cannot have nested values"))?.join(",");
    let text = plain_integer(&text).filter(|_| INTEGERS.contains(&name)).unwrap_or(text);
    let is_number = text.parse::<u64>().is_ok();
    let text = match &*text.to_ascii_lowercase() {
        // etcd reads YAML 1.1, in which these are booleans.
        "yes" | "y" | "on" if is_switch => "true".to_owned(),
        "no" | "n" | "off" if is_switch => "false".to_owned(),
        _ if is_number && name == "watch-progress-notify-interval" => format!("{text}ns"),
        _ => text,
    };
    flags.set(name, text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_are_accepted_in_every_yaml_form() {
        for text in ["8000000000", "8e+09", "8_000_000_000", "8000000000.0"] {
            assert_eq!(plain_integer(text).as_deref(), Some("8000000000"));
        }
        for text in ["1.5", "5s", "inf", "nan", "", "9223372036854775807"] {
            assert_eq!(plain_integer(text), None, "{text}");
        }
    }
}
