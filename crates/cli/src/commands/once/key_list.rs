//! Reads and writes lists of keys, as editors and spreadsheets save them. A misread key would be
//! recorded in place of the real one, whose job would then repeat.
//!
//! A line has a key, and optionally a second column `token=N`. A bare number would not survive a
//! spreadsheet, which keeps only 15 of a fencing token's 16 digits.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use lockkeeper::views::Once;
use lockkeeper::{Client, Error};

use crate::output::exit::{Failure, Reason};

/// The maximum number of keys that one command changes.
pub(super) const KEYS_MAX: usize = 1_000_000;

const FILE_BYTES_MAX: u64 = 256 << 20;

const SEPARATORS: [char; 3] = ['\t', ',', ';'];

/// A key that an operator has named.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) key: String,
    /// The fencing token that the key's latest attempt had when it was listed.
    pub(super) token: Option<u64>,
    /// The argument from which `key` was trimmed. It takes precedence if it has a record.
    untrimmed: Option<String>,
}

impl Entry {
    /// Returns the key's name and its record.
    pub(super) async fn look_up(&self, client: &Client) -> Result<(String, Option<Once>), Error> {
        for name in self.untrimmed.iter().chain([&self.key]) {
            if let Some(record) = client.admin().get_once(name).await? {
                return Ok((name.clone(), Some(record)));
            }
        }
        Ok((self.key.clone(), None))
    }
}

/// Formats one line of a list.
pub(super) fn format(key: &str, token: u64) -> String {
    match key == trim(key) && !key.contains([',', ';', '"']) {
        true => format!("{key}\ttoken={token}\n"),
        false => format!("\"{}\"\ttoken={token}\n", key.replace('"', "\"\"")),
    }
}

/// Converts command-line arguments, which `xargs` may have taken from the lines of a list.
pub(super) fn of_arguments(arguments: &[String]) -> Vec<Entry> {
    let entry = |argument: &String| {
        let (key, exact) = (trim(argument), argument.trim_end_matches('\r'));
        let bare = || Entry { key: key.to_owned(), token: None, untrimmed: None };
        let entry = parse_line(key).filter(|it| it.token.is_some()).unwrap_or_else(bare);
        let is_other_key = exact != entry.key && !exact.contains(char::is_control);
        Entry { untrimmed: is_other_key.then(|| exact.to_owned()), ..entry }
    };
    arguments.iter().map(entry).filter(|entry| !entry.key.is_empty()).collect()
}

/// Reads a list from a file, or from stdin for `-`.
pub(super) fn read(file: &Path) -> Result<Vec<Entry>, Failure> {
    let (mut bytes, shown) = (Vec::new(), file.display());
    let read = match file.as_os_str() == "-" {
        true => io::stdin().take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes),
        false => {
            File::open(file).and_then(|it| it.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        }
    };
    let too_long = || {
        let what = format!("the list exceeds {KEYS_MAX} keys or {} MiB", FILE_BYTES_MAX >> 20);
        Failure::new(Reason::Limit, what).advise("Nothing was changed. Split the list.")
    };
    if read.map_err(|it| Failure::new(Reason::Io, format!("{shown}: {it}")))? as u64
        > FILE_BYTES_MAX
    {
        return Err(too_long());
    }
    let text = decode(bytes).ok_or_else(|| {
        Failure::new(Reason::Usage, format!("{shown} is not a UTF-8 or UTF-16 text file"))
            .advise("Nothing was changed. Save it as CSV in UTF-8.")
    })?;
    let entries = parse(&text).map_err(|line| {
        Failure::new(Reason::Usage, format!("line {line} of {shown} is not a single key")).advise(
            "Nothing was changed. Save only the columns that `once ls --tokens` prints, and put a \
             key that contains a comma or a semicolon in double quotes.",
        )
    })?;
    if entries.len() > KEYS_MAX { Err(too_long()) } else { Ok(entries) }
}

fn decode(bytes: Vec<u8>) -> Option<String> {
    let unit = match bytes[..] {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8(bytes).ok().filter(|text| !text.contains('\0')),
    };
    let (pairs, []) = bytes.as_chunks() else { return None };
    char::decode_utf16(pairs.iter().copied().map(unit)).map(Result::ok).collect()
}

/// Returns the entries, or the number of the first invalid line.
fn parse(text: &str) -> Result<Vec<Entry>, usize> {
    let lines = text.split(if text.contains('\n') { '\n' } else { '\r' });
    let lines = lines.map(|line| trim(line).trim_end_matches(is_padding)).zip(1..);
    let lines = lines.filter(|(line, _)| !line.is_empty()).take(KEYS_MAX + 1);
    lines.map(|(line, number)| parse_line(line).ok_or(number)).collect()
}

fn is_padding(c: char) -> bool {
    c.is_whitespace() || SEPARATORS.contains(&c)
}

fn trim(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim()
}

fn parse_line(line: &str) -> Option<Entry> {
    // A spreadsheet that did not split the columns quotes the whole line.
    let whole = unquote(line).filter(|whole| whole.contains('\t'));
    let line = whole.as_deref().unwrap_or(line);
    let (cell, separator, token) = match split_token(line) {
        Some((cell, separator, token)) => (cell, separator, Some(token)),
        None => (line, None, None),
    };
    // A spreadsheet quotes only the separator that it uses, so a key may contain the others.
    let has_columns = separator.map_or_else(|| cell.contains(SEPARATORS), |it| cell.contains(it));
    let key = match cell.starts_with('"') {
        true => unquote(cell)?,
        false if has_columns || cell.ends_with(SEPARATORS) => return None,
        false => cell.to_owned(),
    };
    let is_valid = !key.is_empty() && !key.contains(char::is_control);
    is_valid.then_some(Entry { key, token, untrimmed: None })
}

/// Splits a line that ends with `token=N` into the text before that cell, the separator and the
/// token. There is no separator if copying from a terminal has turned the tab into spaces.
fn split_token(line: &str) -> Option<(&str, Option<char>, u64)> {
    let (_, cell) = line.rsplit_once(is_padding)?;
    let token = unquote(cell).as_deref().unwrap_or(cell).strip_prefix("token=")?.parse().ok()?;
    let rest = line.strip_suffix(cell)?.trim_end_matches(|c: char| c.is_whitespace() && c != '\t');
    let separator = rest.chars().next_back().filter(|c| SEPARATORS.contains(c));
    Some((rest.strip_suffix(SEPARATORS).unwrap_or(rest).trim_end(), separator, token))
}

fn unquote(cell: &str) -> Option<String> {
    let parts: Vec<_> = cell.strip_prefix('"')?.strip_suffix('"')?.split("\"\"").collect();
    parts.iter().all(|part| !part.contains('"')).then(|| parts.join("\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str, token: Option<u64>) -> Entry {
        Entry { key: key.to_owned(), token, untrimmed: None }
    }

    #[test]
    fn decoration_and_encoding_do_not_change_a_list() {
        let tokens = ["", "\ttoken=7", ",token=7", ";\"token=7\"", "   token=7"];
        for (start, quote) in [("", ""), ("\u{feff}", "\""), (" ", ""), ("\r", "\"")] {
            for end in ["\n", "\r", "\r\n", " \n", "\t\r\n\r\n", "\u{a0}\n", ";;\r\n;;\r\n"] {
                for token in tokens {
                    let keys = ["ä/1", "b 2"];
                    let text =
                        keys.map(|it| [start, quote, it, quote, token, end].concat()).concat();
                    let expected = keys.map(|key| entry(key, (!token.is_empty()).then_some(7)));
                    let units = || std::iter::once(0xfeff).chain(text.encode_utf16());
                    let little = units().flat_map(u16::to_le_bytes).collect();
                    let big = units().flat_map(u16::to_be_bytes).collect();
                    for bytes in [text.clone().into_bytes(), little, big] {
                        assert_eq!(parse(&decode(bytes).unwrap()).unwrap(), expected, "{text:?}");
                    }
                }
            }
        }
        assert_eq!(decode(b"caf\xe9".to_vec()), None);
    }

    #[test]
    fn spaces_around_the_separator_do_not_change_a_key() {
        let spaces = ["", " ", "  ", "\u{a0}"];
        for (before, after) in spaces.iter().flat_map(|before| spaces.map(|it| (before, it))) {
            for (cell, key) in [("a/1", "a/1"), ("a 1", "a 1"), ("\"a,\"", "a,")] {
                for separator in SEPARATORS {
                    let line = format!("{cell}{before}{separator}{after}token=0");
                    assert_eq!(parse(&line), Ok(vec![entry(key, Some(0))]), "{line:?}");
                }
            }
        }
    }

    #[test]
    fn key_may_contain_a_separator_that_its_line_does_not_use() {
        let expected = ["a,1", "b;2", "c,3"].map(|key| entry(key, Some(7)));
        assert_eq!(parse("a,1;token=7\nb;2, token=7\nc,3\ttoken=7").unwrap(), expected);
    }

    #[test]
    fn every_printed_key_is_read_back_from_a_file_and_from_arguments() {
        let parts = ["", "a", " ", ",", ";", "\"", "\u{feff}", "token=1"];
        for number in 1..parts.len().pow(4) {
            let key = [0, 3, 6, 9].map(|shift| parts[number >> shift & 7]).concat();
            let (line, expected) = (format(&key, 7), [entry(&key, Some(7))]);
            let one_cell = format!("\"{}\"", line.trim_end().replace('"', "\"\""));
            assert_eq!(parse(&line).unwrap(), expected);
            assert_eq!(parse(&one_cell).unwrap(), expected);
            assert_eq!(of_arguments(&[line.replace('\n', "\r")]), expected);
        }
    }

    #[test]
    fn other_columns_are_rejected_with_their_line_number() {
        let tokens = ["a\ttoken=1.8E+15", "a,token=7,paid", "a\tpaid\ttoken=7"];
        let lines = ["a,9", "a;9", "a\t9", r#""a","9""#, r#""a",9"#, "\"a", "\"\"", "a\rb"];
        let columns =
            ["a,paid,token=7", "a; paid; token=7", "a,,token=7", ",a,token=7", "a,\ttoken=7"];
        for line in lines.iter().chain(&tokens).chain(&columns) {
            assert_eq!(parse(&format!("x\n\n{line}\n")), Err(3), "{line}");
        }
    }
}
