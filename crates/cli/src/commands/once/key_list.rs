//! Reads a list of keys, as editors and spreadsheets save it. A misread key would be recorded in
//! place of the real one, whose job would then repeat.

use std::path::Path;
use std::{fs, io};

use crate::output::exit::{Failure, Reason};

/// The maximum number of keys that one command changes.
pub(super) const KEYS_MAX: usize = 1_000_000;

/// Reads one key from each non-empty line of a file, or of stdin for `-`.
pub(super) fn read(file: &Path) -> Result<Vec<String>, Failure> {
    let text = match file.as_os_str() == "-" {
        true => io::read_to_string(io::stdin()),
        false => fs::read_to_string(file),
    };
    let text = text.map_err(|it| Failure::new(Reason::Io, format!("{}: {it}", file.display())))?;
    let keys = parse(&text).map_err(|line| {
        let what = format!("line {line} of {} is not a single key", file.display());
        Failure::new(Reason::Usage, what).advise(
            "Nothing was changed. Save one column, and put a key that contains a comma or a \
             semicolon in double quotes.",
        )
    })?;
    if keys.len() > KEYS_MAX {
        return Err(Failure::new(Reason::Limit, format!("the list has more than {KEYS_MAX} keys"))
            .advise("Nothing was changed. Split the list."));
    }
    Ok(keys)
}

/// Returns the keys, or the number of the first invalid line.
fn parse(text: &str) -> Result<Vec<String>, usize> {
    let lines = text.lines().map(|line| line.trim_start_matches('\u{feff}').trim()).zip(1..);
    let lines = lines.filter(|(line, _)| !line.is_empty()).take(KEYS_MAX + 1);
    lines.map(|(line, number)| parse_key(line).ok_or(number)).collect()
}

fn parse_key(line: &str) -> Option<String> {
    if line.contains(char::is_control) {
        return None;
    }
    let Some(quoted) = line.strip_prefix('"') else {
        return (!line.contains([',', ';'])).then(|| line.to_owned());
    };
    let parts: Vec<_> = quoted.strip_suffix('"')?.split("\"\"").collect();
    (parts != [""] && parts.iter().all(|part| !part.contains('"'))).then(|| parts.join("\""))
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn decoration_does_not_become_part_of_a_key() {
        for start in ["", "\u{feff}", " ", "\n"] {
            for quote in ["", "\""] {
                for end in ["\n", "\r\n", " \n", "\t\r\n\r\n", "\u{a0}\n"] {
                    let text = ["a/1", "b 2"].map(|key| [start, quote, key, quote, end].concat());
                    assert_eq!(parse(&text.concat()).unwrap(), ["a/1", "b 2"], "{text:?}");
                }
            }
        }
    }

    #[test]
    fn quotes_preserve_special_characters() {
        assert_eq!(parse(r#"" a,""b""; ""#).unwrap(), [r#" a,"b"; "#]);
    }

    #[test]
    fn second_column_is_rejected_with_its_line_number() {
        for line in ["a,9", "a;9", "a\t9", r#""a","9""#, r#""a",9"#, "\"a", "\"\"", "a\rb"] {
            assert_eq!(parse(&format!("x\n\n{line}\n")), Err(3), "{line}");
        }
    }
}
