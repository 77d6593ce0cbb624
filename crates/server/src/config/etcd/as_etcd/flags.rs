//! Parses etcd's command line and `ETCD_*` variables, with the syntax of Go's `flag` package.

use std::collections::BTreeMap;

/// The supported etcd flags. A trailing `?` marks a boolean flag, whose value must follow `=`.
pub(super) const USED: &str = "config-file name data-dir listen-client-urls \
    listen-client-http-urls listen-metrics-urls advertise-client-urls listen-peer-urls \
    initial-advertise-peer-urls initial-cluster initial-cluster-state heartbeat-interval \
    election-timeout quota-backend-bytes max-txn-ops max-request-bytes auto-compaction-mode \
    auto-compaction-retention watch-progress-notify-interval auth-token auth-token-ttl cert-file \
    key-file trusted-ca-file client-cert-auth? auto-tls? peer-cert-file peer-key-file \
    peer-trusted-ca-file peer-client-cert-auth? peer-auto-tls? log-level log-format version? help? \
    h?";

/// The etcd flags that are ignored. They configure features that Lockkeeper either does not have or
/// always runs in the safe mode.
const IGNORED: &str = "initial-cluster-token wal-dir snapshot-count snapshot-catchup-entries \
    max-snapshots max-wals memory-mlock? initial-election-tick-advance? pre-vote? \
    strict-reconfig-check? max-learners backend-bbolt-freelist-type backend-batch-interval \
    backend-batch-limit max-concurrent-streams grpc-keepalive-min-time grpc-keepalive-interval \
    grpc-keepalive-timeout socket-reuse-port? socket-reuse-address? enable-grpc-gateway? \
    raft-read-timeout raft-write-timeout feature-gates v2-deprecation bcrypt-cost cors \
    self-signed-cert-validity cipher-suites tls-max-version client-cert-file client-key-file \
    peer-skip-client-san-verification? enable-pprof? metrics logger log-outputs debug? \
    log-package-levels enable-log-rotation? log-rotation-config-json warning-apply-duration \
    warning-unary-request-duration enable-distributed-tracing? distributed-tracing-address \
    distributed-tracing-service-name distributed-tracing-instance-id \
    distributed-tracing-sampling-rate initial-corrupt-check? corrupt-check-time \
    compact-hash-check-enabled? compact-hash-check-time enable-lease-checkpoint? \
    enable-lease-checkpoint-persist? compaction-batch-limit compaction-sleep-interval \
    txn-mode-write-with-shared-buffer? bootstrap-defrag-threshold-megabytes downgrade-check-time \
    stop-grpc-service-on-defrag? unsafe-no-fsync? discovery-fallback";

/// The etcd flags that are rejected because ignoring them would be unsafe. Each is paired with
/// advice for the operator.
const REFUSED: [(&str, &str); 5] = [
    ("discovery discovery-srv discovery-token discovery-endpoints", "use --initial-cluster"),
    ("force-new-cluster?", "see `lockkeeper cluster restore --help`"),
    ("enable-v2? proxy", "only version 3 of the API is served"),
    ("peer-client-cert-file peer-client-key-file", "use one certificate for both directions"),
    (
        "client-crl-file peer-crl-file client-cert-allowed-hostname peer-cert-allowed-cn \
         client-cert-allowed-cn peer-cert-allowed-hostname host-whitelist tls-min-version",
        "ignoring it would weaken access control; remove the flag if that is acceptable",
    ),
];

/// Flag values that have no effect. A flag that is otherwise rejected is accepted with one of these
/// values.
const NEUTRAL: [&str; 5] = ["false", "0", "off", "*", "TLS1.2"];

/// The parsed flag values. An empty value is treated as unset.
#[derive(Debug, Default)]
pub(super) struct Flags(BTreeMap<&'static str, String>);

/// Returns each flag name in `list`, and whether the flag is boolean.
fn names(list: &'static str) -> impl Iterator<Item = (&'static str, bool)> {
    list.split_whitespace().map(|name| (name.trim_end_matches('?'), name.ends_with('?')))
}

fn all() -> impl Iterator<Item = (&'static str, bool)> {
    [USED, IGNORED].into_iter().chain(REFUSED.map(|(list, _)| list)).flat_map(names)
}

pub(super) fn find(name: &str) -> Option<(&'static str, bool)> {
    let name = name.strip_prefix("experimental-").unwrap_or(name);
    all().find(|(known, _)| *known == name)
}

fn flag_of(variable: &str) -> Option<String> {
    Some(variable.strip_prefix("ETCD_")?.to_ascii_lowercase().replace('_', "-"))
}

/// Returns a warning for each `ETCD_*` variable that matches no flag. These are not errors, because
/// Kubernetes and container images set such variables.
pub(super) fn unknown_variables(variables: &[(String, String)]) -> Vec<String> {
    let warning = |(variable, _): &(String, String)| {
        let flag = flag_of(variable).filter(|flag| find(flag).is_none())?;
        Some(format!("{variable} is ignored: {}", unknown(&flag)))
    };
    variables.iter().filter_map(warning).collect()
}

impl Flags {
    /// Parses flags and environment variables. Flags override variables. If a flag is repeated, its
    /// last value is used.
    pub(super) fn read(
        arguments: &[String],
        variables: &[(String, String)],
    ) -> Result<Self, String> {
        let mut flags = BTreeMap::new();
        for (variable, value) in variables {
            // Container images set ETCD_VERSION to the etcd version that they contain.
            let found = flag_of(variable).and_then(|it| find(&it)).filter(|it| it.0 != "version");
            flags.extend(found.map(|(name, _)| (name, value.trim().to_owned())));
        }
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let flag = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-'));
            let flag = flag.ok_or_else(|| format!("{argument:?} is not a flag"))?;
            let (name, value) = flag.split_once('=').map_or((flag, None), |it| (it.0, Some(it.1)));
            let (name, is_switch) = find(name).ok_or_else(|| unknown(name))?;
            let value = match value {
                Some(value) => value,
                None if is_switch => "true",
                None => arguments.next().ok_or_else(|| format!("--{name} needs a value"))?,
            };
            flags.insert(name, value.trim().to_owned());
        }
        flags.retain(|_, value| !value.is_empty());
        Ok(Self(flags))
    }

    /// Sets a flag, unless `value` is empty.
    pub(super) fn set(&mut self, name: &'static str, value: String) {
        if !value.is_empty() {
            self.0.insert(name, value);
        }
    }

    /// Iterates over the names of the flags that are set.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.keys().copied()
    }

    /// Fails if a flag is set that cannot be ignored safely.
    pub(super) fn check_refused(&self) -> Result<(), String> {
        for (list, advice) in REFUSED {
            let is_neutral = |value: &str| NEUTRAL.iter().any(|it| it.eq_ignore_ascii_case(value));
            let given = names(list).find(|(name, _)| !self.text(name).is_none_or(is_neutral));
            if let Some((name, _)) = given {
                return Err(format!("Lockkeeper does not support etcd's --{name}: {advice}"));
            }
        }
        Ok(())
    }

    /// Returns the flags that were set but have no effect.
    pub(super) fn ignored(&self) -> Vec<&'static str> {
        names(IGNORED).map(|(name, _)| name).filter(|name| self.0.contains_key(name)).collect()
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        debug_assert!(find(name).is_some(), "{name} is not a known flag");
        self.0.get(name).map(String::as_str)
    }

    /// Parses a flag's value. Errors include the flag name.
    pub(super) fn get<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        let wrong = |text, why| format!("--{name}={text} is invalid: {why}");
        self.text(name).map(|text| parse(text).map_err(|why| wrong(text, why))).transpose()
    }

    pub(super) fn is_on(&self, name: &str) -> Result<bool, String> {
        let switch = |text: &str| match &*text.to_ascii_lowercase() {
            "true" | "t" | "1" => Ok(true),
            "false" | "f" | "0" => Ok(false),
            _ => Err("expected true or false".to_owned()),
        };
        Ok(self.get(name, switch)?.unwrap_or(false))
    }
}

pub(super) fn unknown(name: &str) -> String {
    let distances = all().map(|(known, _)| (strsim::damerau_levenshtein(known, name), known));
    match distances.min().filter(|(distance, _)| *distance <= name.len() / 4) {
        Some((_, nearest)) => format!("unknown flag --{name}; did you mean --{nearest}?"),
        None => format!("unknown flag --{name}; --help lists the supported flags"),
    }
}
