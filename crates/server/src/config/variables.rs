//! Detects misspelt environment variables.

use super::Settings;
use super::settings::nearest_key;

/// Environment variables used by other subcommands or by tests.
const OTHERS: [&str; 24] = [
    "ACQUIRED_AT",
    "BIN",
    "CLIENT_CONFIG",
    "COMMIT",
    "CONFIG",
    "CROWD",
    "EMBEDDED_IDLE",
    "HANDLE",
    "HANDLE_FILE",
    "INTERRUPTED",
    "LOCK",
    "LOG",
    "OWNER",
    "PID",
    "PROFILE",
    "PROGRESS",
    "SCHEDULED_AT",
    "SERVER",
    "SESSION",
    "TOKEN",
    "TOKENS",
    "TTL_MS",
    "URL",
    "WAITED_MS",
];

/// Returns an error message if `variable` starts with `LOCKKEEPER_` but is not a known variable.
#[must_use]
pub fn misspelt_variable(variable: &str, value: &str) -> Option<String> {
    let name = variable.strip_prefix("LOCKKEEPER_")?;
    let key = name.to_ascii_lowercase();
    let is_known = OTHERS.contains(&name) || Settings::keys().any(|known| known == key);
    if is_known || is_set_by_kubernetes(name, value) {
        return None;
    }
    let advice = match nearest_key(&key) {
        Some(nearest) => format!("did you mean LOCKKEEPER_{}?", nearest.to_ascii_uppercase()),
        None => "unset it, or see the settings in docs/lockkeeper.example.toml".to_owned(),
    };
    Some(format!("{variable} is not a known setting; {advice}"))
}

/// Whether Kubernetes injected the variable. Kubernetes sets such variables in every container for
/// a service named `lockkeeper` or `lockkeeper-…`.
fn is_set_by_kubernetes(name: &str, value: &str) -> bool {
    let has_port = |name: &str| {
        name.rsplit_once("PORT_")
            .is_some_and(|(_, rest)| rest.starts_with(|c: char| c.is_ascii_digit()))
    };
    name.contains("SERVICE_HOST")
        || name.contains("SERVICE_PORT")
        || name.ends_with("PORT") && value.contains("://")
        || has_port(name)
}

#[cfg(test)]
mod tests {
    use super::misspelt_variable;

    #[test]
    fn misspelt_variables_are_reported() {
        let received = misspelt_variable("LOCKKEEPER_DATA_DRI", "/x").unwrap();
        assert!(received.contains("did you mean LOCKKEEPER_DATA_DIR?"), "{received}");
        for colour in ["LOCKKEEPER_COLOUR", "LOCKKEEPER_ZOOKEEPER_COLOUR"] {
            let received = misspelt_variable(colour, "red").unwrap();
            assert!(received.contains("unset it"), "{received}");
        }
        for (variable, value) in [
            ("HOME", "/root"),
            ("LOCKKEEPER_DATA_DIR", "/x"),
            ("LOCKKEEPER_URL", "lockkeeper://a:1"),
            ("LOCKKEEPER_TOKEN", "3"),
            ("LOCKKEEPER_PORT", "tcp://10.0.0.1:2379"),
            ("LOCKKEEPER_PORT_2379_TCP_ADDR", "10.0.0.1"),
            ("LOCKKEEPER_SERVICE_HOST", "10.0.0.1"),
            ("LOCKKEEPER_SERVICE_PORT_CLIENTS", "2379"),
            ("LOCKKEEPER_ZK_PORT", "tcp://10.0.0.1:2181"),
        ] {
            assert_eq!(misspelt_variable(variable, value), None, "{variable}");
        }
    }
}
