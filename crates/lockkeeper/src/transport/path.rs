//! Resolves the file paths in URLs, which no shell has expanded.

use std::env;
use std::path::Path;

/// Expands a leading `~` or `$HOME` in a URL's path, and removes the `//` of `file:///PATH`.
///
/// # Errors
///
/// Fails if the path names a host, or needs an expansion that only a shell makes.
pub fn typed_path(text: &str) -> Result<String, String> {
    resolve(text, env::home_dir().as_deref())
}

fn resolve(text: &str, home: Option<&Path>) -> Result<String, String> {
    let path = match text.strip_prefix("//") {
        Some(rest) if rest.starts_with(['/', '~', '$']) => rest,
        Some(_) => return Err("write an absolute path with one or three leading slashes".into()),
        None => text,
    };
    let below_home = ["~", "$HOME", "${HOME}"].iter().find_map(|prefix| {
        path.strip_prefix(prefix).filter(|rest| rest.is_empty() || rest.starts_with('/'))
    });
    match (below_home, home.and_then(Path::to_str)) {
        (Some(rest), Some(home)) => Ok(format!("{}{rest}", home.trim_end_matches('/'))),
        (Some(_), None) => Err("the home directory is unknown; use an absolute path".into()),
        (None, _) if path.starts_with(['~', '$']) => {
            Err("only ~ and $HOME are expanded in a path; use an absolute path".into())
        }
        (None, _) => Ok(path.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_forms_of_a_path_name_the_same_file() {
        let file = "/home/ann/my%20 url";
        for start in ["~", "//~", "$HOME", "${HOME}", "/home/ann", "///home/ann"] {
            let text = format!("{start}/my%20 url");
            assert_eq!(resolve(&text, Some("/home/ann/".as_ref())).unwrap(), file);
        }
        for text in ["~ann/url", "$XDG_CONFIG_HOME/url", "~/url", "//etc/url", "//localhost/url"] {
            assert!(resolve(text, None).unwrap_err().contains("absolute path"), "{text}");
        }
    }
}
