//! Reads the SASL users from a JAAS file.

use std::collections::BTreeMap;
use std::fmt;

/// SASL user names and passwords. The `Debug` output omits the passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Users(pub(crate) BTreeMap<String, String>);

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Users {
    /// Reads the `user_NAME` entries in the `Server` section of a JAAS file.
    ///
    /// # Errors
    ///
    /// Returns a description of the problem if the file is malformed or defines no users.
    pub fn from_jaas(text: &str) -> Result<Self, String> {
        let tokens = jaas_tokens(text)?;
        let mut tokens = tokens.iter();
        let mut users = BTreeMap::new();
        let mut has_section = false;
        while let Some(section) = tokens.next() {
            if tokens.next() != Some(&Jaas::Mark('{')) {
                return Err("expected a section, such as `Server { … };`".to_owned());
            }
            let is_ours = *section == Jaas::Text("Server".to_owned());
            has_section |= is_ours;
            while let Some(token) = tokens.next().filter(|token| **token != Jaas::Mark('}')) {
                let Jaas::Text(key) = token else { continue };
                let Some(user) = key.strip_prefix("user_").filter(|_| is_ours) else { continue };
                let (equals, password) = (tokens.next(), tokens.next());
                match (equals, password) {
                    (Some(Jaas::Mark('=')), Some(Jaas::Text(password))) => {
                        users.insert(user.to_owned(), password.clone());
                    }
                    _ => return Err(format!("expected user_{user}=\"password\"")),
                }
            }
            // Skip the semicolon after the section.
            let _ = tokens.next();
        }
        match (has_section, users.is_empty()) {
            (false, _) => Err("the file has no section `Server { … };`".to_owned()),
            (true, true) => Err("the `Server` section has no user_NAME=\"password\"".to_owned()),
            (true, false) => Ok(Self(users)),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Jaas {
    Text(String),
    Mark(char),
}

fn jaas_tokens(text: &str) -> Result<Vec<Jaas>, String> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        if let Some(comment) = rest.strip_prefix("//") {
            rest = comment.find('\n').map_or("", |end| &comment[end..]);
        } else if let Some(comment) = rest.strip_prefix("/*") {
            rest = comment.split_once("*/").map_or("", |(_, behind)| behind);
        } else if let Some(quoted) = rest.strip_prefix('"') {
            let (inside, behind) = quoted.split_once('"').ok_or("unterminated quoted string")?;
            tokens.push(Jaas::Text(inside.to_owned()));
            rest = behind;
        } else if matches!(first, '{' | '}' | ';' | '=') {
            tokens.push(Jaas::Mark(first));
            rest = &rest[first.len_utf8()..];
        } else {
            let end = rest.find(|c: char| c.is_whitespace() || "{};=\"".contains(c));
            let (word, behind) = rest.split_at(end.unwrap_or(rest.len()));
            tokens.push(Jaas::Text(word.to_owned()));
            rest = behind;
        }
        rest = rest.trim_start();
    }
    Ok(tokens)
}
