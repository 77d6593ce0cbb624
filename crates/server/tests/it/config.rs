//! Server settings: accepted values and error messages.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::time::Duration;

use lockkeeper_node::{Member, Start, Timers};
use lockkeeper_server::{ConfigError, LogFormat, Network, ServerConfig, Settings};

#[test]
fn example_configuration_matches_the_defaults() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/lockkeeper.example.toml");
    let refused = ServerConfig::load(Some(&path), no_variables(), Settings::default());
    assert!(matches!(refused, Err(ConfigError::Insecure { .. })), "{refused:?}");

    let example = ServerConfig::load(Some(&path), no_variables(), insecure()).unwrap();
    let flags = Settings { data_dir: Some("/var/lib/lockkeeper".into()), ..insecure() };
    let default = load(None, no_variables(), flags).unwrap();
    assert_eq!(format!("{example:?}"), format!("{default:?}"));
}

#[test]
fn commented_lines_of_the_example_configuration_are_valid_settings() {
    let text = include_str!("../../../../docs/lockkeeper.example.toml");
    let uncommented: String = text
        .lines()
        .filter_map(|line| line.strip_prefix("# "))
        .filter(|line| is_setting(line))
        .fold(String::new(), |text, line| text + line + "\n");
    let settings = Settings::from_toml(&uncommented, "example").unwrap();
    assert_eq!(settings.listen_unix, Some("/run/lockkeeper/lockkeeper.sock".into()));
    assert_eq!(settings.cluster.map(|members| members.len()), Some(3));
    assert!(settings.heartbeat_interval.is_some() && settings.election_timeout.is_some());
    let zookeeper = settings.zookeeper;
    assert_eq!(zookeeper.listen.as_deref(), Some("127.0.0.1:2181"));
    assert_eq!(zookeeper.require_auth, Some(vec!["sasl".to_owned()]));
    assert!(zookeeper.tls_key.is_some() && zookeeper.metrics_prefixes.is_some());
}

fn is_setting(line: &str) -> bool {
    line.split_once(" = ").is_some_and(|(key, _)| !key.contains(' '))
}

#[test]
fn flags_override_environment_variables_which_override_the_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "listen = \"127.0.0.1:1\"\nnetwork = \"wan\"\nlog_format = \"json\"\n";
    std::fs::write(file.path(), text).unwrap();
    let variables = [variable("LOCKKEEPER_LISTEN", "127.0.0.1:2"), variable("PATH", "/bin")];
    let flags = Settings { listen: Some("127.0.0.1:3".to_owned()), ..Settings::default() };

    let config = load(Some(file.path()), variables.clone(), flags).unwrap();
    assert_eq!(config.listen.as_deref(), Some("127.0.0.1:3"));
    assert_eq!(config.node.timers, Timers::WAN);
    assert_eq!(config.log_format, LogFormat::Json);

    let config = load(Some(file.path()), variables, Settings::default()).unwrap();
    assert_eq!(config.listen.as_deref(), Some("127.0.0.1:2"));
}

#[test]
fn client_environment_variables_are_ignored_by_the_server() {
    let variables = [variable("LOCKKEEPER_URL", "lockkeeper://a"), variable("LOCKKEEPER_TTL", "x")];
    load(None, variables, Settings::default()).unwrap();
}

#[test]
fn cluster_setting_parses_into_a_member_list() {
    let variables = [
        variable("LOCKKEEPER_ID", "2"),
        variable("LOCKKEEPER_CLUSTER", "1=127.0.0.1:11,2=127.0.0.1:12"),
    ];
    let config = load(None, variables, Settings::default()).unwrap();
    let member = |id, address: &str| Member { id, peer_address: address.to_owned() };
    let members = vec![member(1, "127.0.0.1:11"), member(2, "127.0.0.1:12")];
    assert_eq!(config.node.start, Start::Together(members));
}

#[test]
fn timer_defaults_come_from_the_network_profile() {
    let timers = |variables: &[(&str, &str)]| {
        let variables = variables.iter().map(|(name, value)| variable(name, value));
        load(None, variables, Settings::default()).unwrap().node.timers
    };
    let ms = Duration::from_millis;
    assert_eq!(timers(&[]), Timers::LAN);
    let elections = ("LOCKKEEPER_ELECTION_TIMEOUT", "300ms, 600ms");
    let relaxed = Timers { election_min: ms(300), election_max: ms(600), ..Timers::LAN };
    assert_eq!(timers(&[elections]), relaxed);
    let both = [elections, ("LOCKKEEPER_HEARTBEAT_INTERVAL", "60ms")];
    assert_eq!(timers(&both), Timers { heartbeat: ms(60), ..relaxed });
    let text = "network = \"wan\"\nheartbeat_interval = \"250ms\"";
    let settings = Settings::from_toml(text, "lockkeeper.toml").unwrap();
    let config = load(None, no_variables(), settings).unwrap();
    assert_eq!(config.node.timers, Timers { heartbeat: ms(250), ..Timers::WAN });
}

/// Each test case has an invalid configuration, and the location, cause and remedy that the error
/// must mention.
#[test]
fn configuration_errors_report_their_location_and_a_remedy() {
    let table: [(&str, &[&str]); 37] = [
        ("id\u{a0}= 1", &["lockkeeper.toml:1", "U+00A0"]),
        ("id = 1\nlisten_pear = \"x\"", &["lockkeeper.toml:2", "`listen_pear`", "`listen_peer`?"]),
        ("colour = 1", &["lockkeeper.toml:1", "`colour`", "valid settings are id, data_dir"]),
        ("id = ", &["lockkeeper.toml:1"]),
        ("id = 1\nid = 2", &["lockkeeper.toml:2", "duplicate key"]),
        ("id = \"one\"", &["lockkeeper.toml:1", "id = \"one\"", "a whole number"]),
        ("id = -1", &["id = \"-1\"", "a whole number"]),
        ("id = 0", &["1 or more"]),
        ("ttl_max = 10", &["ttl_max = \"10\"", "needs a unit", "\"10s\" or \"10ms\""]),
        ("ttl_max = \"7days\"", &["ttl_max = \"7days\"", "between 200 ms and 24 hours"]),
        ("idle_timeout = \"0s\"", &["idle_timeout must be more than 0"]),
        ("insecure = \"perhaps\"", &["insecure = \"perhaps\"", "true or false"]),
        ("log_level = \"loud\"", &["lockkeeper.toml:1", "\"loud\"", "expected error, warn, info"]),
        ("log_level = \"\"", &["lockkeeper.toml:1", "expected error, warn, info"]),
        ("network = \"moon\"", &["network = \"moon\"", "\"lan\"", "\"wan\""]),
        ("election_timeout = \"300ms\"", &["a minimum and a maximum", "\"600ms\""]),
        ("election_timeout = [\"600ms\", \"300ms\"]", &["[\"600ms\", \"300ms\"]", "greater than"]),
        ("heartbeat_interval = \"600ms\"", &["\"600ms\"", "[\"1s\", \"2s\"]", "twice"]),
        ("heartbeat_interval = \"1ms\"", &["at least 10ms"]),
        ("snapshot_log_bytes = \"64MB\"", &["64MB", "\"64MiB\""]),
        ("listen = \"2379\"", &["listen = \"2379\"", "host:port"]),
        ("listen = \"0.0.0.0:2379\"", &["listen = \"0.0.0.0:2379\"", "`insecure = true`"]),
        ("listen = \"db.example:2379\"", &["listen = \"db.example:2379\"", "`insecure = true`"]),
        ("cluster = [\"10.0.0.1:2380\"]\nid = 1", &["cluster", "\"1=10.0.0.1:2380\""]),
        ("cluster = [\"1=127.0.0.1:1\", \"2=127.0.0.1:2\"]", &["[1, 2] all match", "`id = N`"]),
        ("advertise = \"0.0.0.0:2379\"", &["advertise", "at which clients reach this server"]),
        ("id = 3\ncluster = [\"1=127.0.0.1:1\"]", &["ID 3", "lists only [1]"]),
        (
            "id = 1\njoin = true\ncluster = [\"1=127.0.0.1:1\"]",
            &["`join` and `cluster` cannot be used together"],
        ),
        ("zookeeper_listen = \"0.0.0.0:2181\"", &["zookeeper_listen", "`insecure = true`"]),
        (
            "zookeeper_tls_listen = \"0.0.0.0:2281\"",
            &["`zookeeper_tls_certificate = \"server.pem\"`"],
        ),
        (
            "zookeeper_tls_listen = \"127.0.0.1:1\"\nzookeeper_tls_certificate = \"a.pem\"\n\
             zookeeper_tls_client_auth = \"need\"",
            &["`zookeeper_tls_authorities = \"ca.pem\"`"],
        ),
        ("zookeeper_words_whitelist = [\"rouk\"]", &["\"rouk\"", "ruok, srst"]),
        ("zookeeper_min_session_timeout = \"2m\"", &["from 2m to 40s", "tick time of 2s"]),
        ("zookeeper_max_buffer = \"65MiB\"", &["zookeeper_max_buffer = 68157440", "between 1024"]),
        ("zookeeper_super_digest = \"root:x\"", &["\"super:\" followed by the base64"]),
        ("zookeeper_require_auth = [\"sasl\"]", &["`zookeeper_jaas = \"jaas.conf\"`"]),
        ("zookeeper_jaas = \"/no/such/file\"", &["/no/such/file"]),
    ];
    assert_errors(&table);
}

fn assert_errors(table: &[(&str, &[&str])]) {
    for (text, expected) in table {
        let message = error_for(text);
        for part in *expected {
            assert!(message.contains(part), "{text:?}\n  message: {message}\n  missing: {part}");
        }
    }
}

/// If the server accepted these typos, it would listen on the wrong address, write to the wrong
/// directory, or delete a file.
#[test]
fn dangerous_configuration_typos_are_rejected() {
    assert_errors(&[
        ("data_dir = \"~/lk\"", &["lockkeeper.toml:1", "use a full path"]),
        ("data_dir = \"/etc/hostname/x\"", &["data_dir = \"/etc/hostname/x\"", "is a file"]),
        ("listen_unix = \"/etc/hostname\"", &["is not a socket"]),
        ("id = 1\nlisten = 127.0.0.1:1", &["lockkeeper.toml:2", "write listen = \"127.0.0.1:1\""]),
        (
            "listen = \"http://localhost:2379\"",
            &["lockkeeper.toml:1", "without a scheme, such as \"localhost:2379\""],
        ),
        (
            "listen = \"127.0.0.1:1\"\nlisten_peer = \"127.0.0.1:1\"",
            &["listen_peer = \"127.0.0.1:1\"", "`listen` has the same address"],
        ),
        ("handshake_timeout = \"500000years\"", &["lockkeeper.toml:1", "more than a year"]),
        (
            "id = 1\ncluster = [\"1=127.0.0.1:1\", \"2=127.0.0.1:1\"]",
            &["nodes 1 and 2 both at 127.0.0.1:1"],
        ),
    ]);
}

#[test]
fn error_names_the_invalid_environment_variable() {
    let error = Settings::from_environment([variable("LOCKKEEPER_JOIN", "maybe")]).unwrap_err();
    assert!(error.to_string().starts_with("LOCKKEEPER_JOIN: join = \"maybe\""), "{error}");
}

#[test]
fn non_utf8_environment_variable_is_an_error_only_for_server_settings() {
    let latin1 = || OsString::from_vec(b"M\xfcller".to_vec());
    let other = [("USER".into(), latin1()), (latin1(), latin1())];
    assert_eq!(Settings::from_environment(other).unwrap(), Settings::default());
    let error = Settings::from_environment([("LOCKKEEPER_DATA_DIR", latin1())]).unwrap_err();
    let error = error.to_string();
    assert!(error.starts_with("LOCKKEEPER_DATA_DIR") && error.contains("UTF-8"), "{error}");
}

#[test]
fn plaintext_listener_needs_the_insecure_setting_on_every_address() {
    for (address, exposed_to) in [
        ("localhost:1", "all users of this machine"),
        ("[::1]:1", "all users of this machine"),
        ("127.8.8.8:1", "all users of this machine"),
        ("0.0.0.0:1", "all machines"),
    ] {
        let settings = || Settings { listen: Some(address.to_owned()), ..Settings::default() };
        let error = ServerConfig::load(None, no_variables(), settings().or(data_dir()));
        let error = error.unwrap_err().to_string();
        assert!([address, exposed_to, "--insecure"].iter().all(|it| error.contains(it)), "{error}");

        ServerConfig::load(None, no_variables(), settings().or(data_dir()).or(insecure())).unwrap();
    }
}

#[test]
fn development_server_allows_plaintext_only_on_loopback_addresses() {
    assert!(!ServerConfig::development(data_dir()).unwrap().insecure);

    for key in ["listen", "listen_peer", "zookeeper_listen", "consul_listen"] {
        let settings = Settings::from_toml(&format!("{key} = \"0.0.0.0:1\""), "flags").unwrap();
        let error = ServerConfig::development(settings.or(data_dir())).unwrap_err().to_string();
        assert!(error.starts_with(&format!("{key} = ")) && error.contains("--tls"), "{error}");
    }
}

#[test]
fn relative_data_directory_in_a_file_does_not_create_a_cluster() {
    for path in ["lk-data", "."] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("data_dir = {path:?}")).unwrap();
        let error = ServerConfig::load(Some(file.path()), no_variables(), Settings::default());
        assert!(matches!(error, Err(ConfigError::RelativeDataDir { .. })), "{error:?}");
        let flags = Settings { data_dir: Some("/lk-data".into()), ..insecure() };
        ServerConfig::load(Some(file.path()), no_variables(), flags).unwrap();
    }
}

#[test]
fn error_names_the_missing_configuration_file() {
    let path = Path::new("/no/such/lockkeeper.toml");
    let error = load(Some(path), no_variables(), Settings::default()).unwrap_err();
    assert!(error.to_string().contains("/no/such/lockkeeper.toml"), "{error}");
}

#[test]
fn configuration_layers_are_merged_per_setting() {
    let above = Settings { network: Some(Network::Wan), ..Settings::default() };
    let below = Settings {
        network: Some(Network::Lan),
        ttl_max: Some(Duration::from_secs(60)),
        ..Settings::default()
    };
    let both = above.or(below);
    assert_eq!(both.network, Some(Network::Wan));
    assert_eq!(both.ttl_max, Some(Duration::from_secs(60)));
}

fn insecure() -> Settings {
    Settings { insecure: Some(true), ..Settings::default() }
}

fn data_dir() -> Settings {
    Settings { data_dir: Some("/data".into()), ..Settings::default() }
}

/// Loads a configuration, with a data directory unless `flags` has one, and with `insecure`.
fn load(
    file: Option<&Path>,
    variables: impl IntoIterator<Item = (String, String)>,
    flags: Settings,
) -> Result<ServerConfig, ConfigError> {
    ServerConfig::load(file, variables, flags.or(data_dir()).or(insecure()))
}

fn error_for(text: &str) -> String {
    let settings = match Settings::from_toml(text, "lockkeeper.toml") {
        Ok(settings) => settings,
        Err(error) => return error.to_string(),
    };
    match ServerConfig::load(None, no_variables(), settings.or(data_dir())) {
        Ok(config) => panic!("{text:?} was accepted: {config:?}"),
        Err(error) => error.to_string(),
    }
}

fn no_variables() -> [(String, String); 0] {
    []
}

fn variable(name: &str, value: &str) -> (String, String) {
    (name.to_owned(), value.to_owned())
}
