//! Parses client URLs: `lockkeeper://[TOKEN@]a,b,c[?tls=PATH]`, `unix:/path`, `embedded:`, and
//! `file:PATH` for a file that contains one of these.

use std::borrow::Cow;
use std::fmt;
use std::path::{Path, PathBuf};

use lockkeeper_wire::HostPort;

use crate::embedded;
use crate::error::Error;
use crate::transport::path::typed_path;
use crate::transport::tls::{self, Credentials};

/// The default port of the native protocol.
pub(crate) const DEFAULT_PORT: u16 = 2379;

/// The maximum number of servers in a URL.
pub(super) const ENDPOINTS_MAX: usize = 64;

pub(crate) const FORMS: &str =
    if cfg!(any(feature = "etcd", feature = "zookeeper", feature = "consul")) {
        "use lockkeeper://host:port[,host:port…], unix:/path/to/socket, file:/path/to/a/url, \
         embedded:, or a backend URL: etcd://host:port[,host:port…], \
         zookeeper://host:port[,host:port…][/path], consul://host:port"
    } else {
        "use lockkeeper://host:port[,host:port…], unix:/path/to/socket, file:/path/to/a/url or \
         embedded:"
    };

/// `lockkeeper lock` passes its command a URL file under `/proc`.
const PRIVATE_FILE_ADVICE: &str = ". Only the running command of `lock` or `once` can read this \
    file. For another user, container or daemon, set LOCKKEEPER_URL to the file's contents";

/// A parsed URL. It has at least one endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// The endpoints, in the order in which they are tried.
    pub(crate) endpoints: Vec<Endpoint>,
    /// Whether the target is the embedded node, which may need to be started.
    pub(crate) is_embedded: bool,
    /// The TLS credentials, or `None` for plaintext connections.
    pub(crate) credentials: Option<Credentials>,
    /// Whether the client may use servers that the cluster lists and the URL does not.
    pub(crate) discovers: bool,
    /// For a `file:` URL, the file that contains the actual URL.
    file: Option<PathBuf>,
}

/// An unparsed URL. `Debug` and `Display` redact its access token.
#[derive(Clone, Default)]
pub(crate) struct Url(String);

impl Url {
    pub(crate) fn new(url: String) -> Self {
        Self(url)
    }

    /// Returns the URL including its access token.
    pub(crate) fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable_url(&self.0))
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", printable_url(&self.0))
    }
}

/// Redacts access tokens and passwords from a URL so that it can be displayed or logged. This also
/// works for malformed URLs.
#[must_use]
pub fn printable_url(url: &str) -> Cow<'_, str> {
    // No URL supports these options, but users try them.
    const SECRET_PREFIXES: [&str; 5] = ["lk1_", "?password=", "&password=", "?token=", "&token="];

    if url.contains(['\n', '\r']) {
        // Multi-line text is probably a file's contents, which may be secret.
        return Cow::Borrowed("…");
    }
    let start = url.find("://").map_or(0, |scheme| scheme + 3);
    let hosts = url[start..].find(['/', '?']).map_or(url.len(), |end| start + end);
    // A password that contains `/` or `?` makes the text before that character an invalid address.
    let is_cut = start > 0
        && url[start..hosts].contains(':')
        && url[start..hosts].split(',').any(|host| parse_tcp(host).is_err());
    let credentials = if is_cut { &url[start..] } else { &url[start..hosts] };
    let url = match credentials.rfind('@') {
        Some(at) => Cow::Owned(format!("{}…{}", &url[..start], &url[start + at..])),
        None => Cow::Borrowed(url),
    };
    let secrets = SECRET_PREFIXES.iter().filter_map(|it| Some(url.find(it)? + it.len()));
    match secrets.min() {
        Some(secret) => Cow::Owned(format!("{}…", &url[..secret])),
        None => url,
    }
}

/// The address of one server's listening socket.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Endpoint {
    /// A host name or address, and a port.
    Tcp(String, u16),
    /// A Unix socket.
    Unix(PathBuf),
}

impl Target {
    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// [`Error::Config`], describing the problem and the supported URL forms.
    pub(crate) fn parse(url: &str) -> Result<Self, Error> {
        let wrong =
            |what: String| Error::Config(format!("URL {:?}: {what}; {FORMS}", printable_url(url)));
        if url == "embedded:" {
            let endpoints = vec![Endpoint::Unix(embedded::socket_path()?)];
            return Ok(Self { is_embedded: true, ..Self::of(endpoints) });
        }
        if let Some(path) = url.strip_prefix("file:") {
            let path = typed_path(path).map_err(wrong)?;
            return Self::read(path.as_ref()).map_err(wrong);
        }
        if let Some(path) = url.strip_prefix("unix:") {
            let path = typed_path(path).map_err(wrong)?;
            if !path.starts_with('/') {
                return Err(wrong("the path of the socket must be absolute".to_owned()));
            }
            return Ok(Self::of(vec![Endpoint::Unix(PathBuf::from(path))]));
        }
        let Some(rest) = url.strip_prefix("lockkeeper://") else {
            return Err(wrong(match url.split_once("://") {
                Some((scheme, _)) => format!("the scheme {scheme:?} is unknown"),
                None if url.is_empty() => "the URL is empty".to_owned(),
                None if url.starts_with(['/', '~', '.']) => {
                    "this is a path; write unix:PATH for a socket, or file:PATH for a file that \
                     contains a URL"
                        .to_owned()
                }
                None => {
                    format!(
                        "the URL has no scheme (did you mean lockkeeper://{} ?)",
                        printable_url(url)
                    )
                }
            }));
        };
        let (rest, query) = match rest.split_once('?') {
            Some((rest, query)) => (rest, Some(query)),
            None => (rest, None),
        };
        let (token, list) = match rest.rsplit_once('@') {
            Some((token, list)) => (Some(tls::token(token).map_err(wrong)?), list),
            None => (None, rest),
        };
        if token.is_none() && list.starts_with("lk1_") {
            let what = "the URL has an access token but no servers; copy the whole URL, \
                        including the part after the @";
            return Err(wrong(what.to_owned()));
        }
        let (files, discovers) = parse_query(query.unwrap_or_default()).map_err(wrong)?;
        if token.is_some() && files.is_some() {
            return Err(wrong("use either an access token or `tls=`, not both".to_owned()));
        }
        let list = list.strip_suffix('/').unwrap_or(list);
        let endpoints =
            list.split(',').map(parse_tcp).collect::<Result<Vec<_>, _>>().map_err(wrong)?;
        if endpoints.len() > ENDPOINTS_MAX {
            return Err(wrong(format!("the URL lists more than {ENDPOINTS_MAX} servers")));
        }
        Ok(Self { credentials: token.or(files), discovers, ..Self::of(endpoints) })
    }

    /// Creates a target without TLS.
    fn of(endpoints: Vec<Endpoint>) -> Self {
        let (credentials, file) = (None, None);
        let (is_embedded, discovers) = (false, false);
        Self { endpoints, is_embedded, credentials, discovers, file }
    }

    /// Reads and parses the URL in a file.
    fn read(path: &Path) -> Result<Self, String> {
        let advice = if path.starts_with("/proc") { PRIVATE_FILE_ADVICE } else { "" };
        let text = std::fs::read_to_string(path)
            .map_err(|error| format!("{}: {error}{advice}", path.display()))?;
        let url = url_in(&text).unwrap_or_default();
        if url.starts_with("file:") {
            return Err(
                "the file contains another file: URL; write the cluster URL into it instead"
                    .to_owned(),
            );
        }
        if ["etcd://", "zookeeper://", "consul://"].iter().any(|scheme| url.starts_with(scheme)) {
            return Err("a URL file cannot contain a backend URL; use that URL directly".to_owned());
        }
        // The file may contain secrets, so the error must not quote it.
        if !url.contains(':') {
            return Err(format!(
                "there is no URL in {}: the file must contain the URL on a single line",
                path.display()
            ));
        }
        // Strip the list of URL forms, which the caller appends again.
        let target = Self::parse(url).map_err(|error| match error {
            Error::Config(what) => what.trim_end_matches(FORMS).trim_end_matches("; ").to_owned(),
            error => error.to_string(),
        })?;
        Ok(Self { file: Some(path.to_owned()), ..target })
    }

    /// Returns the current target. For a `file:` URL, the file is read again. If the file is
    /// invalid, the original target is returned.
    pub(crate) fn now(&self) -> Cow<'_, Self> {
        let Some(file) = &self.file else { return Cow::Borrowed(self) };
        match Self::read(file) {
            Ok(target) => Cow::Owned(target),
            Err(reason) => {
                tracing::warn!(reason, "cannot reload the URL file; using the original URL");
                Cow::Borrowed(self)
            }
        }
    }
}

/// Extracts the URL from the contents of a file. Apart from comments, the file contains one line:
/// either a bare URL or the shell assignment that the `access token` command prints.
fn url_in(text: &str) -> Option<&str> {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let mut lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let line = lines.next().filter(|_| lines.next().is_none())?;
    let line = line.strip_prefix("export ").unwrap_or(line).trim_start();
    let value = line.strip_prefix("LOCKKEEPER_URL=").unwrap_or(line);
    Some(value.trim_matches(['"', '\'']))
}

/// Parses the query string of a URL. Returns its TLS files, and whether discovery is enabled.
fn parse_query(query: &str) -> Result<(Option<Credentials>, bool), String> {
    let (mut found, mut discovers) = (None, true);
    for part in query.split('&').filter(|part| !part.is_empty()) {
        match part.split_once('=') {
            Some(("tls", path)) => found = Some(tls::files(&typed_path(path)?)?),
            Some(("discover", value)) => {
                discovers = value.parse().map_err(|_| "`discover=` must be true or false")?;
            }
            other => {
                // Do not quote the value, which may be a misplaced secret.
                let name = other.map_or(part, |(name, _)| name);
                return Err(format!("unknown URL option {name:?}; use tls=PATH or discover=false"));
            }
        }
    }
    Ok((found, discovers))
}

#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "consul"))]
impl Target {
    /// Creates a single endpoint that represents an external backend. The backend selects among its
    /// own servers.
    pub(crate) fn service(endpoints: &[String]) -> Self {
        let all = endpoints.join(",");
        // The list is not one address, but it is shown unchanged if its last port is split off.
        let (host, port) = all.rsplit_once(':').unwrap_or((&all, ""));
        let endpoint = Endpoint::Tcp(host.to_owned(), port.parse().unwrap_or(DEFAULT_PORT));
        Self::of(vec![endpoint])
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // A backend's server list is stored as one host, with IPv6 addresses already in
            // brackets.
            Self::Tcp(host, port) if host.contains(':') && !host.contains([',', '[']) => {
                write!(f, "[{host}]:{port}")
            }
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// Parses `host`, `host:port`, `[v6]` or `[v6]:port`.
pub(crate) fn parse_tcp(text: &str) -> Result<Endpoint, String> {
    let HostPort { host, port } =
        HostPort::parse_or(text, DEFAULT_PORT).map_err(|it| it.to_string())?;
    Ok(Endpoint::Tcp(host.to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(url: &str) -> String {
        let target = Target::parse(url).unwrap();
        let names: Vec<_> = target.endpoints.iter().map(ToString::to_string).collect();
        names.join(" ")
    }

    fn wrong(url: &str) -> String {
        Target::parse(url).unwrap_err().to_string()
    }

    #[test]
    fn url_parses_with_or_without_a_port() {
        assert_eq!(endpoints("lockkeeper://a,b:1,c"), "a:2379 b:1 c:2379");
        assert_eq!(endpoints("lockkeeper://[::1]:2380,[fe80::1]/"), "[::1]:2380 [fe80::1]:2379");
        assert_eq!(endpoints("unix:/run/lk.sock"), "unix:/run/lk.sock");
        assert_eq!(endpoints("unix:///run/lk.sock"), "unix:/run/lk.sock");
    }

    #[test]
    fn url_file_accepts_a_bare_url_or_a_shell_assignment() {
        let url = "lockkeeper://a:1";
        for text in [
            "lockkeeper://a:1",
            "\u{feff}lockkeeper://a:1\r\n",
            "\u{feff}# the cluster\r\n\r\nlockkeeper://a:1\n  # lockkeeper://old:1\n",
            "LOCKKEEPER_URL=lockkeeper://a:1\n",
            "export LOCKKEEPER_URL='lockkeeper://a:1'\n",
        ] {
            assert_eq!(url_in(text), Some(url), "{text:?}");
        }
    }

    #[test]
    fn url_file_with_a_backend_url_is_rejected_with_the_reason() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "etcd://a:2379\n").unwrap();
        let error = Target::read(file.path()).unwrap_err();
        assert!(error.contains("cannot contain a backend URL"), "{error}");
    }

    #[test]
    fn errors_do_not_quote_misplaced_passwords() {
        for url in [
            "redis://a?password=HIDDEN",
            "lockkeeper://a?tls=ca.pem&token=HIDDEN",
            "lockkeeper://user:HID/DEN@a",
            "etcd://user:HID/DEN@a",
            "etcd://user:HID?DEN@a",
            "etcd://user:x@a?password=HIDDEN",
        ] {
            let message = crate::Client::builder().url(url).connect_lazy().unwrap_err().to_string();
            assert!(!message.contains("HID") && !message.contains("DEN"), "{message}");
        }
        for url in ["etcd://a:1/x@y", "unix:///run/a@b", "lockkeeper://a?tls=/etc/a@b"] {
            assert_eq!(printable_url(url), url);
        }
    }

    #[test]
    fn invalid_url_error_reports_the_problem_and_the_supported_forms() {
        for (url, what) in [
            ("", "the URL is empty"),
            ("localhost:2379", "did you mean lockkeeper://localhost:2379 ?"),
            ("http://a", "the scheme \"http\" is unknown"),
            ("zk://a", "the scheme \"zk\" is unknown"),
            ("unix:run/lk", "must be absolute"),
            ("lockkeeper://", "a host is missing"),
            ("lockkeeper://a,,b", "a host is missing"),
            ("lockkeeper://:1", "a host is missing"),
            ("lockkeeper://a:0", "\"0\" is not a valid port"),
            ("lockkeeper://a:70000", "\"70000\" is not a valid port"),
            ("lockkeeper://::1", "in brackets"),
            ("lockkeeper://[::1", "closing bracket"),
            ("lockkeeper://a/path", "invalid character '/' in the host"),
            ("lockkeeper://lk1_AAcH", "no servers"),
            ("a\nPRIVATE", "URL \"…\""),
            ("lockkeeper://user@a", "token must start with \"lk1_\""),
            ("lockkeeper://a?tls=", "needs the path"),
            ("lockkeeper://a?ttl=1", "unknown URL option \"ttl\"; use tls=PATH or discover=false"),
            ("lockkeeper://a?discover=no", "must be true or false"),
            ("file:/no/such/file", "/no/such/file: No such file"),
        ] {
            let message = wrong(url);
            assert!(message.contains(what), "{url}: {message}");
            assert!(message.contains(FORMS), "{url}: {message}");
        }
    }
}
