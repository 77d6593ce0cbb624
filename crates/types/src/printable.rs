//! Escapes text that could control a terminal or disguise a name.

use std::fmt::{self, Write as _};

/// Displays untrusted text safely, by escaping control characters and bidirectional
/// formatting characters.
#[derive(Debug)]
pub struct Printable<'a>(pub &'a str);

impl fmt::Display for Printable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.chars() {
            if is_printable(c) {
                f.write_char(c)?;
            } else {
                write!(f, "{}", c.escape_default())?;
            }
        }
        Ok(())
    }
}

/// Returns whether a character can be printed to a terminal without escaping.
pub fn is_printable(c: char) -> bool {
    let is_bidi_control =
        matches!(c, '\u{200e}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    !c.is_control() && !is_bidi_control
}
