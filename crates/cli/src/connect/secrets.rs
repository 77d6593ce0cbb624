//! Finds the credentials that a URL refers to, so that stored output can mask them.

use std::fs::File;
use std::io::Read;

/// A longer file is not a URL or password file.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Masking a shorter password would mostly hit unrelated text, and so reveal the password.
const PASSWORD_BYTES_MIN: usize = 6;

/// Returns the credentials in the file of a `file:` URL, or in a URL's `password_file`. The URL
/// that a command receives contains none itself.
pub(crate) fn of_url(url: &str) -> Vec<String> {
    let mut secrets = Vec::new();
    if let Some(path) = url.strip_prefix("file:") {
        let text = read(path);
        secrets.extend(text.lines().map(|line| credentials(line).to_owned()));
    }
    let options = url.split_once('?').map_or("", |(_, options)| options).split('&');
    for path in options.filter_map(|option| option.strip_prefix("password_file=")) {
        let password = read(path).trim_start_matches('\u{feff}').trim().to_owned();
        secrets.extend((password.len() >= PASSWORD_BYTES_MIN).then_some(password));
    }
    secrets.retain(|secret| !secret.is_empty());
    secrets
}

/// Reads a regular file. A pipe was consumed when the client connected, and could block.
fn read(path: &str) -> String {
    let (mut text, path) = (String::new(), &lockkeeper::typed_path(path).unwrap_or_default());
    if std::fs::metadata(path).is_ok_and(|metadata| metadata.is_file()) {
        let _ = File::open(path).and_then(|it| it.take(FILE_BYTES_MAX).read_to_string(&mut text));
    }
    text
}

/// Returns the secret part of a URL: its access token, or its `USER:PASSWORD@`. The result is empty
/// if the URL has neither.
fn credentials(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let hosts = rest.split(['/', '?']).next().unwrap_or_default();
    let Some(at) = hosts.rfind('@') else { return "" };
    match hosts[..at].find("lk1_") {
        Some(token) => &hosts[token..at],
        None if hosts[..at].contains(':') => &hosts[..=at],
        None => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_found_in_a_url() {
        for (url, expected) in [
            ("lockkeeper://lk1_abc@one:2379,two:2379?tls=a@b", "lk1_abc"),
            ("etcd://ci:lk1_abc@host", "lk1_abc"),
            ("etcd://ann:p@ss@host/a", "ann:p@ss@"),
            ("lockkeeper://host:2379", ""),
            ("file:/run/a@b", ""),
        ] {
            assert_eq!(credentials(url), expected);
        }
    }
}
