//! Reads and writes lists of keys, as editors and spreadsheets save them. A misread key would be
//! recorded in place of the real one, whose job would then repeat.
//!
//! A line has a key, and optionally the columns `token=N` and `result=TEXT`. A bare number would
//! not survive a spreadsheet, which keeps only 15 of a fencing token's 16 digits.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use crate::output::exit::{Failure, Reason};
use crate::output::text::{Printable, decode};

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
    /// The result to store if the key is marked as completed.
    pub(super) result: Option<String>,
}

/// Formats one line of a list.
pub(super) fn format(key: &str, token: u64) -> String {
    match key == trim(key) && !key.contains([',', ';', '"']) {
        true => format!("{key}\ttoken={token}\n"),
        false => format!("\"{}\"\ttoken={token}\n", key.replace('"', "\"\"")),
    }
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
    let text = decode(&bytes).ok_or_else(|| {
        Failure::new(Reason::Usage, format!("{shown} is not a UTF-8 or UTF-16 text file"))
            .advise("Nothing was changed. Save it as CSV in UTF-8.")
    })?;
    let entries = parse(&text).map_err(|line| {
        Failure::new(Reason::Usage, format!("line {line} of {shown} is not a single key")).advise(
            "Nothing was changed. Save one key per line, with only the columns that `once ls \
             --tokens` prints and a last column result=TEXT, separated by a tab, a comma or a \
             semicolon. Put a column that contains a comma or a semicolon in double quotes.",
        )
    })?;
    if entries.len() > KEYS_MAX {
        return Err(too_long());
    }

    let mut results = HashMap::new();
    for Entry { key, result, .. } in &entries {
        if results.insert(key, result).is_some_and(|earlier| earlier != result) {
            let what = format!("{shown} has different results for the key {}", Printable(key));
            return Err(Failure::new(Reason::Usage, what).advise("Nothing was changed."));
        }
    }
    Ok(entries)
}

/// Returns the entries, or the number of the first invalid line.
fn parse(text: &str) -> Result<Vec<Entry>, usize> {
    let lines = text.lines().map(|line| trim(line).trim_end_matches(is_padding)).zip(1..);
    let lines = lines.filter(|(line, _)| !line.is_empty()).take(KEYS_MAX + 1);
    lines.map(|(line, number)| parse_line(line).ok_or(number)).collect()
}

fn is_padding(c: char) -> bool {
    c.is_whitespace() || SEPARATORS.contains(&c)
}

/// Concatenated lists can have a byte order mark on any line.
fn trim(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim()
}

fn parse_line(line: &str) -> Option<Entry> {
    let Some((columns, separator, cell)) = split_result(line) else { return parse_key(line) };
    let cell = match cell.starts_with('"') {
        true => unquote(cell)?,
        // Another column may follow.
        false if cell.contains(separator) || split_token(cell).is_some() => return None,
        false => cell.to_owned(),
    };
    let result = cell.strip_prefix("result=").map(str::to_owned);
    Some(Entry { result, ..parse_key(columns.trim_end_matches(is_padding))? })
}

/// Splits a line that has a `result=` column into the earlier columns, the separator and the rest.
fn split_result(line: &str) -> Option<(&str, char, &str)> {
    let is_quoted = |at: usize| line.starts_with('"') && line[..at].matches('"').count() % 2 == 1;
    let mut separators = line.char_indices().filter(|(_, c)| SEPARATORS.contains(c));
    separators.find_map(|(at, separator)| {
        let rest = line[at + 1..].trim_start_matches(' ');
        let is_result = rest.strip_prefix('"').unwrap_or(rest).starts_with("result=");
        (is_result && !is_quoted(at)).then(|| (&line[..at], separator, rest))
    })
}

fn parse_key(line: &str) -> Option<Entry> {
    let (cell, separators, token) = match split_token(line) {
        // A spreadsheet quotes only the separator that it uses, so a key may contain the others.
        Some((cell, separator, token)) => (cell, &[separator][..], Some(token)),
        None => (line, &SEPARATORS[..], None),
    };
    let last_word = cell.rsplit_once(char::is_whitespace).map_or("", |(_, last)| last);
    let is_column = last_word.starts_with("token=") || cell.contains(" result=");
    let has_lost_its_separator = token.is_none() && is_column;
    let key = match cell.starts_with('"') {
        true => unquote(cell)?,
        false if cell.contains(separators) || cell.ends_with(SEPARATORS) => return None,
        false if has_lost_its_separator => return None,
        false => cell.to_owned(),
    };
    let is_valid = !key.is_empty() && !key.contains(char::is_control);
    is_valid.then_some(Entry { key, token, result: None })
}

/// Splits a line that ends with `token=N` into the text before that cell, the separator and the
/// token.
fn split_token(line: &str) -> Option<(&str, char, u64)> {
    let (at, separator) = line.char_indices().rfind(|(_, c)| SEPARATORS.contains(c))?;
    let cell = line[at + 1..].trim();
    let token = unquote(cell).as_deref().unwrap_or(cell).strip_prefix("token=")?.parse().ok()?;
    Some((line[..at].trim_end(), separator, token))
}

fn unquote(cell: &str) -> Option<String> {
    let parts: Vec<_> = cell.strip_prefix('"')?.strip_suffix('"')?.split("\"\"").collect();
    parts.iter().all(|part| !part.contains('"')).then(|| parts.join("\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str, token: Option<u64>) -> Entry {
        Entry { key: key.to_owned(), token, result: None }
    }

    #[test]
    fn decoration_and_encoding_do_not_change_a_list() {
        let tokens = ["", "\ttoken=7", ",token=7", ";\"token=7\""];
        for (start, quote) in [("", ""), ("\u{feff}", "\""), (" ", ""), ("\r", "\"")] {
            for end in ["\n", "\r\n", " \n", "\t\r\n\r\n", "\u{a0}\n", ";;\r\n;;\r\n"] {
                for token in tokens {
                    let keys = ["ä/1", "b 2"];
                    let text =
                        keys.map(|it| [start, quote, it, quote, token, end].concat()).concat();
                    let expected = keys.map(|key| entry(key, (!token.is_empty()).then_some(7)));
                    let units = || std::iter::once(0xfeff).chain(text.encode_utf16());
                    let little = units().flat_map(u16::to_le_bytes).collect();
                    let big = units().flat_map(u16::to_be_bytes).collect();
                    for bytes in [text.clone().into_bytes(), little, big] {
                        assert_eq!(parse(&decode(&bytes).unwrap()).unwrap(), expected, "{text:?}");
                    }
                }
            }
        }
        assert_eq!(decode(b"caf\xe9"), None);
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
    fn every_printed_key_is_read_back() {
        let parts = ["", "a", " ", ",", ";", "\"", "\u{feff}", "token=1"];
        for number in 1..parts.len().pow(4) {
            let key = [0, 3, 6, 9].map(|shift| parts[number >> shift & 7]).concat();
            let (line, expected) = (format(&key, 7), [entry(&key, Some(7))]);
            assert_eq!(parse(&line).unwrap(), expected);
        }
    }

    #[test]
    fn last_column_can_be_a_result() {
        let json = r#"{"a":1,"b":"x;y"}"#;
        let quoted = format!("\"result={}\"", json.replace('"', "\"\""));
        for (line, key, token, result) in [
            (format!("a\tresult={json}"), "a", None, json),
            (format!("a\ttoken=7\tresult={json}\t\r"), "a", Some(7), json),
            (format!("a,token=7, {quoted},,"), "a", Some(7), json),
            (format!("a;;{quoted}"), "a", None, json),
            ("\"a,result=1\",result=2".to_owned(), "a,result=1", None, "2"),
            ("a,result=".to_owned(), "a", None, ""),
        ] {
            let expected = Entry { result: Some(result.to_owned()), ..entry(key, token) };
            assert_eq!(parse(&line), Ok(vec![expected]), "{line}");
        }
        for line in ["a,result=1,paid", "a,result=1\ttoken=7", "a result=1", "a,\"result=1"] {
            assert_eq!(parse(line), Err(1), "{line}");
        }
    }

    #[test]
    fn other_columns_are_rejected_with_their_line_number() {
        let tokens = [
            "a\ttoken=1.8E+15",
            "a,token=7,paid",
            "a\tpaid\ttoken=7",
            "a   token=7",
            "\"a\ttoken=7\"",
        ];
        let lines = ["a,9", "a;9", "a\t9", r#""a","9""#, r#""a",9"#, "\"a", "\"\"", "a\rb"];
        let columns =
            ["a,paid,token=7", "a; paid; token=7", "a,,token=7", ",a,token=7", "a,\ttoken=7"];
        for line in lines.iter().chain(&tokens).chain(&columns) {
            assert_eq!(parse(&format!("x\n\n{line}\n")), Err(3), "{line}");
        }
    }
}
