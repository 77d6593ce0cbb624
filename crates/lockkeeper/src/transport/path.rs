//! Resolves the file paths in URLs, which no shell has expanded.

use std::env;
use std::path::Path;

use percent_encoding::percent_decode_str;

/// Resolves a path as people type it in a URL: with a leading `~` or `$HOME`, with the `//` or
/// `//localhost` of a file URL, or with percent-encoding. A path that exists as written is kept.
///
/// # Errors
///
/// Fails if the path does not exist as written, and needs an expansion that only a shell makes.
pub fn typed_path(text: &str) -> Result<String, String> {
    resolve(text, env::home_dir().as_deref())
}

fn resolve(text: &str, home: Option<&Path>) -> Result<String, String> {
    let exists = |path: &str| Path::new(path).symlink_metadata().is_ok();
    let path = match text.strip_prefix("//") {
        Some(rest) if exists(rest) || rest.starts_with(['/', '~', '$', '.']) => rest,
        Some(rest) if rest.starts_with("localhost/") => &rest["localhost".len()..],
        // In `file://etc/url`, the second slash also starts the path.
        Some(_) => &text[1..],
        None => text,
    };
    if exists(path) {
        return Ok(path.to_owned());
    }
    let below_home = ["~", "$HOME", "${HOME}"].iter().find_map(|prefix| {
        path.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with('/'))
    });
    let path = match (below_home, home.and_then(Path::to_str)) {
        (Some(rest), Some(home)) => format!("{}{rest}", home.trim_end_matches('/')),
        (Some(_), None) => return Err("the home directory is unknown; use an absolute path".into()),
        (None, _) if path.starts_with(['~', '$']) => {
            return Err("only ~ and $HOME are expanded in a path; use an absolute path".into());
        }
        (None, _) => path.to_owned(),
    };
    let decoded = percent_decode_str(&path).decode_utf8_lossy().trim_end().to_owned();
    Ok(if !exists(&path) && exists(&decoded) { decoded } else { path })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_forms_of_a_path_name_the_same_file() {
        let home = tempfile::tempdir().unwrap();
        let file = format!("{}/my url", home.path().display());
        std::fs::write(&file, "").unwrap();
        let forms = ["~/my url", "//~/my%20url", "$HOME/my url ", "${HOME}/my url"];
        let prefixed = ["", "/", "//", "//localhost"].map(|prefix| format!("{prefix}{file}"));
        for text in forms.into_iter().chain(prefixed.iter().map(String::as_str)) {
            assert_eq!(resolve(text, Some(home.path())).as_ref(), Ok(&file), "{text}");
        }
        assert_eq!(resolve("/missing/a%20b", None).unwrap(), "/missing/a%20b");
        for text in ["~ann/url", "$XDG_CONFIG_HOME/url", "~/url"] {
            assert!(resolve(text, None).unwrap_err().contains("absolute path"), "{text}");
        }
    }
}
