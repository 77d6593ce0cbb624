//! The JSON forms of keys and UUIDs, and request fields, which Consul matches without regard to
//! case.

use std::io::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lockkeeper_core::ConsulEntry;
use serde::Serialize;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::{Map, Value};

/// A key with its value and metadata.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Entry<'a> {
    lock_index: u64,
    key: &'a str,
    flags: u64,
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<String>,
    create_index: u64,
    modify_index: u64,
}

impl<'a> Entry<'a> {
    pub(super) fn new(key: &'a str, entry: &ConsulEntry) -> Self {
        Self {
            lock_index: entry.lock_index,
            key,
            flags: entry.flags,
            value: (!entry.value.is_empty()).then(|| STANDARD.encode(&entry.value)),
            session: entry.holder.map(|holder| format_uuid(holder.uuid)),
            create_index: entry.created,
            modify_index: entry.modified,
        }
    }

    /// Returns an upper estimate of the memory that encoding an entry needs.
    pub(super) fn size_bytes(key: &str, entry: &ConsulEntry) -> usize {
        let escaped = key.bytes().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\')).count();
        key.len() + 5 * escaped + entry.value.len().div_ceil(3) * 4 + 400
    }
}

/// The destination of a response body.
pub(super) struct Output<'a> {
    pub(super) writer: &'a mut dyn Write,
    /// Whether the client asked for indented JSON.
    pub(super) is_pretty: bool,
}

impl Output<'_> {
    /// Encodes a response. A list is encoded item by item if it is wrapped in [`List`].
    pub(super) fn encode(self, value: &impl Serialize) -> io::Result<()> {
        if !self.is_pretty {
            return Ok(serde_json::to_writer(self.writer, value)?);
        }
        let format = PrettyFormatter::with_indent(b"    ");
        value.serialize(&mut Serializer::with_formatter(&mut *self.writer, format))?;
        self.writer.write_all(b"\n")
    }
}

/// A function that writes a response body.
pub(super) trait Encoder: FnOnce(Output<'_>) -> io::Result<()> + Send + 'static {}

impl<F: FnOnce(Output<'_>) -> io::Result<()> + Send + 'static> Encoder for F {}

/// A list whose items are produced while it is encoded.
pub(super) struct List<F>(pub(super) F);

impl<F: Fn() -> I, I: Iterator<Item: Serialize>> Serialize for List<F> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0())
    }
}

pub(super) fn format_uuid(uuid: u128) -> String {
    let hex = format!("{uuid:032x}");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

pub(super) fn parse_uuid(text: &str) -> Option<u128> {
    let is_valid = |(at, byte): (usize, u8)| match at {
        8 | 13 | 18 | 23 => byte == b'-',
        _ => byte.is_ascii_hexdigit(),
    };
    let is_uuid = text.len() == 36 && text.bytes().enumerate().all(is_valid);
    is_uuid.then(|| u128::from_str_radix(&text.replace('-', ""), 16).ok())?
}

/// The fields of a JSON object in a request. A null field counts as absent.
pub(super) struct Fields(Map<String, Value>);

impl Fields {
    pub(super) fn new(value: Value) -> Result<Self, String> {
        match value {
            Value::Object(fields) => Ok(Self(fields)),
            Value::Null => Ok(Self(Map::new())),
            _ => Err("expected a JSON object".to_owned()),
        }
    }

    pub(super) fn take(&mut self, name: &str) -> Option<Value> {
        let (_, value) = self.0.iter_mut().find(|(own, _)| own.eq_ignore_ascii_case(name))?;
        Some(value.take()).filter(|value| !value.is_null())
    }

    /// Takes a field of the given type.
    pub(super) fn get<T: serde::de::DeserializeOwned>(
        &mut self,
        name: &str,
    ) -> Result<Option<T>, String> {
        let value = self.take(name).map(serde_json::from_value).transpose();
        value.map_err(|_| format!("the field {name} has the wrong type"))
    }
}
