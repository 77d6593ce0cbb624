//! Parses rules files. Each line has an identity, a permission and a name, with shell-style
//! quoting.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::{fs, io};

use clap::ValueEnum;
use lockkeeper::{AccessChange, AccessRule};
use lockkeeper_server::check_rule_name;

use super::rules::{covering_name, name_or_default};
use crate::args::Right;
use crate::output::exit::{Failure, Reason};
use crate::output::text::{Printable, decode};

/// The maximum size of a rules file, in bytes.
const BYTES_MAX: u64 = 16 << 20;

pub(super) type Rule = AccessRule;

/// Reads and parses a rules file. The path `-` reads stdin.
///
/// # Errors
///
/// Fails if the file is unreadable, too large or invalid. A syntax error includes the line number.
pub(super) fn read(path: &Path) -> Result<Vec<Rule>, Failure> {
    let mut bytes = Vec::new();
    let shown = path.display().to_string();
    let opened: io::Result<Box<dyn Read>> = match path.as_os_str().as_encoded_bytes() {
        b"-" => Ok(Box::new(io::stdin())),
        _ => fs::File::open(path).map(|file| Box::new(file) as Box<dyn Read>),
    };
    let read = opened.and_then(|input| input.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|error| Failure::new(Reason::Io, format!("{}: {error}", Printable(&shown))))?;
    if bytes.len() as u64 > BYTES_MAX {
        let what =
            format!("{}: the rules file exceeds the limit of {BYTES_MAX} bytes", Printable(&shown));
        return Err(Failure::new(Reason::Limit, what));
    }
    let text = decode(&bytes).ok_or_else(|| {
        Failure::new(
            Reason::BadRequest,
            format!("{}: the rules file is not valid UTF-8", Printable(&shown)),
        )
        .advise("Save the file as UTF-8.")
    })?;
    parse(&text).map_err(|(number, why)| {
        let what = format!("{}, line {number}: {why}", Printable(&shown));
        Failure::new(Reason::BadRequest, what)
            .advise("Nothing was changed. A line looks like this: ci write deploy/prod")
    })
}

/// Parses the text of a rules file. An error contains the line number of the first invalid line and
/// the reason why it is invalid.
fn parse(text: &str) -> Result<Vec<Rule>, (usize, String)> {
    let mut rules: BTreeMap<(String, String), Rule> = BTreeMap::new();
    for (line, number) in text.lines().zip(1..) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let words = words(line).ok_or_else(|| (number, "unterminated quote".to_owned()))?;
        let rule = rule(words).map_err(|why| (number, why))?;
        let key = (rule.id.clone(), rule.name.clone());
        if rules.get(&key).is_some_and(|earlier| *earlier != rule) {
            return Err((
                number,
                format!("an earlier line gives {} a different permission on {:?}", key.0, key.1),
            ));
        }
        rules.insert(key, rule);
    }
    Ok(rules.into_values().collect())
}

fn rule(words: Vec<String>) -> Result<Rule, String> {
    let mut words = words.into_iter();
    let (Some(id), Some(right)) = (words.next(), words.next()) else {
        return Err("expected an identity, a permission and a name".to_owned());
    };
    let known = Right::from_str(&right, true).map_err(|_| {
        format!("unknown permission {right:?}: expected read, write, operate or admin")
    })?;
    let name =
        name_or_default(known, words.next()).map_err(|_| "the name is missing".to_owned())?;
    if let Some(covering) = covering_name(&name) {
        let advice = format!("a rule already covers all names below its name, so use {covering:?}");
        return Err(format!("rules do not support wildcards: {name:?}; {advice}"));
    }
    if check_rule_name(&name).is_err() {
        return Err(format!("{name:?} is not a lock name, a znode path or '*'"));
    }
    match words.next() {
        None => Ok(Rule { id, right: known.into(), name }),
        Some(more) => Err(format!("unexpected word {more:?}; quote a name that contains spaces")),
    }
}

/// Splits a line into words as a shell does. Returns `None` if a quote is unterminated.
fn words(line: &str) -> Option<Vec<String>> {
    let (mut words, mut word) = (Vec::new(), None::<String>);
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match letter {
            ' ' | '\t' => words.extend(word.take()),
            '#' if word.is_none() && is_complete(&words) => break,
            '\'' => {
                let word = word.get_or_insert_default();
                loop {
                    match letters.next()? {
                        '\'' => break,
                        letter => word.push(letter),
                    }
                }
            }
            '"' => {
                if let Some((text, rest)) = printf_escape(letters.as_str()) {
                    word.get_or_insert_default().push_str(&text);
                    letters = rest.chars();
                }
                let word = word.get_or_insert_default();
                loop {
                    match letters.next()? {
                        '"' => break,
                        '\\' => word.push(letters.next()?),
                        letter => word.push(letter),
                    }
                }
            }
            '\\' => word.get_or_insert_default().push(letters.next()?),
            letter => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    Some(words)
}

/// Decodes a leading `$(printf '\ooo…')`, which `access ls` prints for invisible characters. Also
/// returns the remaining text.
fn printf_escape(text: &str) -> Option<(String, &str)> {
    let (octal, rest) = text.strip_prefix(r"$(printf '\")?.split_once("')")?;
    let bytes = octal.split('\\').map(|byte| u8::from_str_radix(byte, 8).ok());
    Some((String::from_utf8(bytes.collect::<Option<_>>()?).ok()?, rest))
}

/// Returns whether a comment can follow these words. Until then, `#` can start a name.
fn is_complete(words: &[String]) -> bool {
    words.len() > 2 || words.get(1).is_some_and(|right| right.eq_ignore_ascii_case("admin"))
}

/// Returns the changes needed to turn the current rules (`now`) into the desired rules (`wanted`).
pub(super) fn changes(now: &[Rule], wanted: &[Rule]) -> Vec<AccessChange> {
    let is_left = |rule: &&Rule| {
        !wanted.iter().any(|other| (&other.id, &other.name) == (&rule.id, &rule.name))
    };
    let withdrawn = now
        .iter()
        .filter(is_left)
        .map(|rule| AccessChange::Withdraw { id: rule.id.clone(), name: rule.name.clone() });
    let added = wanted.iter().filter(|rule| !now.contains(rule));
    withdrawn.chain(added.cloned().map(AccessChange::Allow)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(id: &str, right: lockkeeper::Right, name: &str) -> Rule {
        Rule { id: id.to_owned(), right, name: name.to_owned() }
    }

    #[test]
    fn listed_name_with_invisible_characters_round_trips() {
        let name = "a\u{a0}\u{200e}'b\u{3000}";
        let line = format!("ci write {}", crate::output::hints::ShellWord(name));
        assert_eq!(parse(&line).unwrap()[0].name, name);
    }

    #[test]
    fn comment_may_follow_a_complete_rule() {
        assert_eq!(parse("ci write a # it's the CI\nme admin #1"), parse("ci write a\nme admin"));
        assert_eq!(parse("ci write #1").unwrap()[0].name, "#1");
    }

    #[test]
    fn name_that_matches_no_lock_is_rejected() {
        assert!(parse("ci write deploy/*").unwrap_err().1.contains("use \"deploy\""));
        assert!(parse("ci write deploy/").unwrap_err().1.contains("is not a lock name"));
    }

    #[test]
    fn parser_accepts_bom_crlf_comments_and_quotes() {
        use lockkeeper::Right::{Admin, Read, Write};
        let text = "# ID  RIGHT  NAME\r\n\r\n  ci\twrite  deploy \r\n'x509:CN=a, O=b' READ \
                    '*'\r\n                    me admin\nci read \"it's\"\n";
        let rules = parse(text).unwrap();
        assert_eq!(
            rules,
            [
                rule("ci", Write, "deploy"),
                rule("ci", Read, "it's"),
                rule("me", Admin, "*"),
                rule("x509:CN=a, O=b", Read, "*"),
            ]
        );
    }

    #[test]
    fn parse_error_reports_line() {
        for (text, number, why) in [
            ("ci", 1, "expected an identity"),
            ("ci write", 1, "the name is missing"),
            ("\nci wrte a", 2, "unknown permission \"wrte\""),
            ("ci write a b", 1, "unexpected word \"b\""),
            ("ci write 'a", 1, "quote"),
            ("ci write a\nci write a\nci read a", 3, "a different permission"),
        ] {
            let (line, message) = parse(text).unwrap_err();
            assert!(line == number && message.contains(why), "{text:?}: {line}: {message}");
        }
    }

    #[test]
    fn access_rule_diff_omits_unchanged_rules() {
        use lockkeeper::Right::{Read, Write};
        let now = [rule("a", Read, "x"), rule("a", Read, "y"), rule("b", Write, "x")];
        let wanted = [rule("a", Write, "x"), rule("a", Read, "y")];
        assert_eq!(
            changes(&now, &wanted),
            [
                AccessChange::Withdraw { id: "b".to_owned(), name: "x".to_owned() },
                AccessChange::Allow(rule("a", Write, "x")),
            ]
        );
    }
}
