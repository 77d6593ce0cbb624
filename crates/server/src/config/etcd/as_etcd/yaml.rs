//! Reads a YAML document into a tree of untyped values.

use std::collections::BTreeMap;
use std::rc::Rc;

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};

/// The maximum nesting depth. etcd's settings need three levels.
const DEPTH_MAX: usize = 16;

/// A YAML value. Aliases share the value of their anchor, so clones are cheap.
#[derive(Clone, Debug)]
pub(super) enum Value {
    Null,
    Text(Rc<str>),
    List(Rc<[Self]>),
    /// A mapping with lowercase keys, because etcd matches keys case-insensitively.
    Map(Rc<BTreeMap<String, Self>>),
}

/// Parses the first document of a file. Accepts UTF-8, and UTF-16 with a byte order mark.
pub(super) fn parse(bytes: &[u8]) -> Result<Value, String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (units, rest) = bytes.as_chunks();
        let units: Vec<_> = units.iter().copied().map(unit).collect();
        String::from_utf16(&units).ok().filter(|_| rest.is_empty())
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8(rest.to_vec()).ok(),
    };
    // The parser would treat a NUL as the end of the file, and drop the settings after it.
    let text = text.filter(|text| !text.contains('\0')).ok_or("the file is not UTF-8 text")?;
    let mut reader = Reader { parser: Parser::new_from_str(&text), anchors: BTreeMap::new() };
    Ok(reader.value(0)?.unwrap_or(Value::Null))
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Value>,
}

impl Reader<'_> {
    /// Reads the next value. Returns `None` at the end of the enclosing list, mapping or file.
    fn value(&mut self, depth: usize) -> Result<Option<Value>, String> {
        if depth > DEPTH_MAX {
            return Err("the values are nested too deeply".to_owned());
        }
        let Some(event) = self.parser.next_event() else { return Ok(None) };
        let (event, _) = event.map_err(|error| format!("invalid YAML: {error}"))?;
        let (value, anchor) = match event {
            Event::StreamStart | Event::DocumentStart(_) => return self.value(depth),
            Event::Alias(anchor) => {
                let value = self.anchors.get(&anchor).ok_or("an alias refers to itself")?;
                return Ok(Some(value.clone()));
            }
            Event::Scalar(text, ScalarStyle::Plain, anchor, _)
                if ["", "~", "null", "Null", "NULL"].contains(&&*text) =>
            {
                (Value::Null, anchor)
            }
            Event::Scalar(text, _, anchor, _) => (Value::Text(text.into()), anchor),
            Event::SequenceStart(anchor, _) => {
                let items = std::iter::from_fn(|| self.value(depth + 1).transpose());
                (Value::List(items.collect::<Result<_, _>>()?), anchor)
            }
            Event::MappingStart(anchor, _) => (self.map(depth + 1)?, anchor),
            _ => return Ok(None),
        };
        self.anchors.insert(anchor, value.clone());
        Ok(Some(value))
    }

    /// Reads a mapping. As in etcd, the last value of a repeated key is used.
    fn map(&mut self, depth: usize) -> Result<Value, String> {
        let mut map = BTreeMap::new();
        while let Some(key) = self.value(depth)? {
            let Value::Text(key) = key else { return Err("a key is not a string".to_owned()) };
            match (&*key, self.value(depth)?.unwrap_or(Value::Null)) {
                ("<<", Value::Map(merged)) => map.extend((*merged).clone()),
                ("<<", _) => return Err("`<<` must be followed by one mapping".to_owned()),
                (key, value) => drop(map.insert(key.to_ascii_lowercase(), value)),
            }
        }
        Ok(Value::Map(Rc::new(map)))
    }
}
