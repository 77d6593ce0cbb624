//! Combines a `consul://` URL with Consul's standard environment variables.
//!
//! Settings have the same precedence as in Consul's Go client (`api/api.go`), and the URL takes the
//! place of command-line flags. If any setting requests TLS, no other setting can turn it off.
//! Unlike the Go client, this module rejects an invalid boolean, because reading it as false would
//! disable TLS or certificate verification.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;

use lockkeeper_wire::HostPort;
use rustls::RootCertStore;
use rustls::pki_types::ServerName;

use super::{PORT, unverified};
use crate::backends::address::Address;
use crate::backends::credentials::{Pem, Reloading, read_secret};
use crate::backends::stream::{Tls, add_roots, client_identity};

const ADDRESS: &str = "CONSUL_HTTP_ADDR";
const SSL: &str = "CONSUL_HTTP_SSL";
const SSL_VERIFY: &str = "CONSUL_HTTP_SSL_VERIFY";
const CA_FILE: &str = "CONSUL_CACERT";
const CA_PATH: &str = "CONSUL_CAPATH";
const CLIENT_CERT: &str = "CONSUL_CLIENT_CERT";
const CLIENT_KEY: &str = "CONSUL_CLIENT_KEY";
const SERVER_NAME: &str = "CONSUL_TLS_SERVER_NAME";
const TOKEN: &str = "CONSUL_HTTP_TOKEN";
const TOKEN_FILE: &str = "CONSUL_HTTP_TOKEN_FILE";
const VARIABLES: [&str; 10] = [
    ADDRESS,
    SSL,
    SSL_VERIFY,
    CA_FILE,
    CA_PATH,
    CLIENT_CERT,
    CLIENT_KEY,
    SERVER_NAME,
    TOKEN,
    TOKEN_FILE,
];

/// How to connect to the agents, and how to store locks.
pub(super) struct Config {
    pub(super) servers: Vec<String>,
    pub(super) tls: Option<Reloading<Tls>>,
    pub(super) token: Reloading<Option<String>>,
    /// The catalog node that sessions belong to, instead of the agent's own node.
    pub(super) node: Option<String>,
    /// What to append to a lock's name to get each of its keys.
    pub(super) key_suffixes: &'static [&'static str],
}

impl Config {
    /// Builds the configuration. `rest` is the part of the URL after `consul://`, and `lookup`
    /// reads an environment variable.
    pub(super) fn resolve(
        rest: &str,
        lookup: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Self, String> {
        let variables = VARIABLES.into_iter().filter_map(|name| Some((name, lookup(name)?)));
        let environment = Environment(variables.collect());
        let (address, is_https) = environment.address(rest)?;
        let uses_tls = address.tls().is_some() || is_https || environment.flag(SSL)? == Some(true);
        if !uses_tls && environment.mentions_https() && environment.flag(SSL)?.is_none() {
            return Err(format!(
                "the https:// in {ADDRESS} applies to an agent that is not in the URL, so requests \
                 and their ACL token would be sent without TLS. Set {SSL}=true to use TLS for all \
                 agents, or {SSL}=false to allow plaintext"
            ));
        }
        let (variables, path) = (environment.clone(), address.tls().map(ToOwned::to_owned));
        let tls =
            uses_tls.then(|| Reloading::new(move || variables.tls(path.as_deref()))).transpose()?;
        if uses_tls && address.tls().is_none() && environment.flag(SSL_VERIFY)? == Some(false) {
            tracing::warn!("{SSL_VERIFY} is false: the Consul agent's certificate is not verified");
        }
        let (variables, path) =
            (environment.clone(), address.option("token_file").map(str::to_owned));
        let token = Reloading::new(move || match &path {
            Some(path) => Ok(Some(read_secret(path)?.trim().to_owned())),
            None => variables.token(),
        })?;
        let key_suffixes: &[&str] = match address.option("keys") {
            None | Some("both") => &["", "/.lock"],
            Some("api") => &[""],
            Some("cli") => &["/.lock"],
            Some(_) => return Err("the URL option keys must be both, api or cli".to_owned()),
        };
        let node = address.option("node").map(str::to_owned);
        Ok(Self { servers: address.servers, tls, token, node, key_suffixes })
    }
}

/// The values that Consul's variables had when the client was created.
#[derive(Clone)]
struct Environment(BTreeMap<&'static str, OsString>);

impl Environment {
    /// Reads an environment variable. An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<OsString> {
        self.0.get(name).filter(|value| !value.is_empty()).cloned()
    }

    fn text(&self, name: &str) -> Result<Option<String>, String> {
        let text = self.get(name).map(OsString::into_string).transpose();
        text.map_err(|_| format!("{name} is not valid UTF-8"))
    }

    /// Reads a boolean environment variable. Accepts the same spellings as Go's
    /// `strconv.ParseBool`.
    fn flag(&self, name: &str) -> Result<Option<bool>, String> {
        match self.text(name)?.as_deref() {
            None => Ok(None),
            Some("1" | "t" | "T" | "true" | "True" | "TRUE") => Ok(Some(true)),
            Some("0" | "f" | "F" | "false" | "False" | "FALSE") => Ok(Some(false)),
            Some(other) => Err(format!("{name} must be true or false, not {other:?}")),
        }
    }

    /// Reads the file whose path is in the environment variable `name`. Error messages omit the
    /// variable's value, because a user may have put a secret there by mistake.
    fn file(&self, name: &str) -> Result<Option<Vec<u8>>, String> {
        let contents = self.get(name).map(fs::read).transpose();
        contents.map_err(|error| format!("cannot read the file named by {name}: {error}"))
    }

    /// Returns the addresses of the agents, and whether `CONSUL_HTTP_ADDR` requests HTTPS for one
    /// of them.
    ///
    /// An invalid `CONSUL_HTTP_ADDR` that may have been intended to request HTTPS is an error, even
    /// if the URL lists the agents itself.
    fn address(&self, rest: &str) -> Result<(Address, bool), String> {
        let default = self.text(ADDRESS)?.unwrap_or_else(|| "127.0.0.1".to_owned());
        let default = default.trim();
        let (scheme, agent) = default.split_once("://").unwrap_or(("http", default));
        let uses_default = rest.is_empty() || rest.starts_with('?');
        let is_https = match &*scheme.to_ascii_lowercase() {
            "https" => true,
            "http" => false,
            "unix" if !uses_default => false,
            _ => {
                return Err(format!(
                    "{ADDRESS}: {scheme}:// is not supported; use http:// or https://"
                ));
            }
        };
        let parse = |text: &str| Address::parse(text, PORT, &["tls", "token_file", "node", "keys"]);
        let address = if uses_default { parse(&format!("{agent}{rest}"))? } else { parse(rest)? };
        if !address.path.is_empty() {
            return Err(format!("a Consul URL cannot have a path; remove {:?}", address.path));
        }
        if uses_default || !is_https {
            return Ok((address, is_https));
        }
        // The parser's error could quote a password.
        let agent = parse(agent).map_err(|_| format!("{ADDRESS} must be https://HOST[:PORT]"))?;
        let is_listed =
            |agent: &String| address.servers.iter().any(|it| it.eq_ignore_ascii_case(agent));
        let is_https = agent.servers.iter().any(is_listed);
        Ok((address, is_https))
    }

    /// Whether `CONSUL_HTTP_ADDR` requests HTTPS, regardless of which agent it refers to.
    fn mentions_https(&self) -> bool {
        let address = self.get(ADDRESS).unwrap_or_default();
        address.to_string_lossy().trim().to_ascii_lowercase().starts_with("https://")
    }

    fn token(&self) -> Result<Option<String>, String> {
        let contents = self.file(TOKEN_FILE)?.unwrap_or_default();
        match str::from_utf8(&contents).map(|text| text.trim_start_matches('\u{feff}').trim()) {
            Ok("") => self.text(TOKEN),
            Ok(token) => Ok(Some(token.to_owned())),
            Err(_) => Err(format!("the file named by {TOKEN_FILE} is not valid UTF-8")),
        }
    }

    /// Builds the TLS settings. `path` comes from the URL's `tls=` option. If it is set, it
    /// overrides the environment variables for certificates.
    fn tls(&self, path: Option<&Path>) -> Result<Tls, String> {
        let mut tls = match path {
            Some(path) => Tls::from_pem(&Pem::read(path)?)?,
            None => self.certificates()?,
        };
        if let Some(name) = self.text(SERVER_NAME)? {
            // Consul ignores a port in the name.
            let host =
                HostPort::parse_or(&name, 0).map_err(|it| format!("{SERVER_NAME}: {it}"))?.host;
            let name = ServerName::try_from(host.to_owned());
            tls.server_name = Some(name.map_err(|error| format!("{SERVER_NAME}: {error}"))?);
        }
        Ok(tls)
    }

    fn certificates(&self) -> Result<Tls, String> {
        let (identity, hint) = match (self.file(CLIENT_CERT)?, self.file(CLIENT_KEY)?) {
            (Some(chain), Some(key)) => {
                (Some(client_identity((CLIENT_CERT, &chain), (CLIENT_KEY, &key))?), "")
            }
            (None, None) => (None, " (no client certificate: CONSUL_CLIENT_CERT is not set)"),
            _ => return Err(format!("{CLIENT_CERT} and {CLIENT_KEY} must be set together")),
        };
        if self.flag(SSL_VERIFY)? != Some(false) {
            return Tls::new(self.roots()?, identity, hint);
        }
        let mut tls = Tls::new(RootCertStore::empty(), identity, hint)?;
        unverified::accept_any_certificate(&mut tls.config);
        Ok(tls)
    }

    fn roots(&self) -> Result<RootCertStore, String> {
        let mut roots = RootCertStore::empty();
        if let Some(pem) = self.file(CA_FILE)? {
            add_roots(&mut roots, CA_FILE, &pem)?;
        } else if let Some(path) = self.get(CA_PATH) {
            add_tree(&mut roots, Path::new(&path)).map_err(|why| format!("{CA_PATH}: {why}"))?;
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        if roots.is_empty() {
            return Err(format!("found no CA certificate; set {CA_FILE} or {CA_PATH}"));
        }
        Ok(roots)
    }
}

/// Adds the certificates in every file at or below `path` to `roots`. Nested symbolic links to
/// directories are skipped, because they could form a cycle.
fn add_tree(roots: &mut RootCertStore, path: &Path) -> Result<(), String> {
    let name = path.display().to_string();
    let unreadable = |error| format!("{name}: {error}");
    if !path.is_dir() {
        return add_roots(roots, &name, &fs::read(path).map_err(unreadable)?);
    }
    for entry in fs::read_dir(path).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        if !(path.is_symlink() && path.is_dir()) {
            add_tree(roots, &path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves a test configuration. The placeholder `DIR` stands for a directory that contains
    /// the files `ca.crt` and `token`.
    fn resolve(rest: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
        let directory = tempfile::tempdir().unwrap();
        let ca = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        fs::write(directory.path().join("ca.crt"), ca).unwrap();
        fs::write(directory.path().join("token"), "from-file\n").unwrap();
        let expand = |text: &str| text.replace("DIR", directory.path().to_str().unwrap());
        Config::resolve(&expand(rest), &|name| {
            variables.iter().find(|(key, _)| *key == name).map(|(_, value)| expand(value).into())
        })
    }

    #[test]
    fn tls_is_enabled_if_any_setting_requests_it() {
        for (rest, address, ssl, expected) in [
            ("", "a", "", false),
            ("", "a", "False", false),
            ("", "a", "T", true),
            ("", "http://a/", "1", true),
            ("", "https://a", "false", true),
            ("?token_file=DIR/token", "HTTPS://a/", "", true),
            ("b", "", "true", true),
            ("b,a:8500", "https://a", "", true),
            ("a", "https://A:8500", "", true),
            ("a", " https://a\r\n", "", true),
            ("b", "https://a", "false", false),
            ("b", "https://a", "true", true),
            ("b?tls=DIR", "https://a", "", true),
            ("b", "unix:///agent", "", false),
            ("b?tls=DIR", "http://b", "false", true),
        ] {
            let config = resolve(rest, &[(ADDRESS, address), (SSL, ssl), (CA_FILE, "DIR/ca.crt")]);
            assert_eq!(config.unwrap().tls.is_some(), expected, "{rest} {address} {ssl}");
        }
    }

    #[test]
    fn plaintext_url_is_rejected_if_the_address_variable_requests_https() {
        for rest in ["b", "a:8500", "b,c?token_file=DIR/token"] {
            for token in ["", "secret"] {
                let result = resolve(rest, &[(ADDRESS, " HTTPS://a:8501"), (TOKEN, token)]);
                let Err(error) = result else { panic!("{rest} was accepted") };
                assert!(error.contains("CONSUL_HTTP_SSL=false"), "{error}");
            }
        }
    }

    #[test]
    fn malformed_consul_address_variable_is_rejected_even_if_the_url_has_a_host() {
        for address in ["htps://a", "https://user:secret@a", "https://a:port"] {
            let Err(error) = resolve("a", &[(ADDRESS, address)]) else { panic!("{address}") };
            assert!(error.contains(ADDRESS) && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn url_options_override_consul_environment_variables() {
        let variables = [TOKEN, TOKEN_FILE, CA_FILE, CLIENT_KEY, SSL_VERIFY].map(|it| (it, "bad"));
        let config = resolve("a?tls=DIR&token_file=DIR/token", &variables).unwrap();
        assert_eq!(config.token.last().as_deref(), Some("from-file"));
    }

    #[test]
    fn error_names_the_invalid_consul_environment_variable() {
        for (name, value) in [
            (SSL, "yes"),
            (SSL_VERIFY, "yes"),
            (ADDRESS, "htps://a"),
            (CA_FILE, "DIR/missing"),
            (CA_FILE, "DIR/token"),
            (CA_PATH, "DIR"),
            (CLIENT_CERT, "DIR/ca.crt"),
            (CLIENT_KEY, "secret"),
            (SERVER_NAME, "not a name"),
            (TOKEN_FILE, "secret"),
        ] {
            let result = resolve("", &[(name, value), (SSL, "true"), (CA_PATH, "DIR/ca.crt")]);
            let Err(error) = result else { panic!("{name}={value} was accepted") };
            assert!(error.contains(name) && !error.contains("secret"), "{error}");
        }
    }
}
