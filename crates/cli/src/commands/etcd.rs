//! The `etcd import` command, which creates a new cluster from a running etcd cluster.

use std::fmt::Display;
use std::path::Path;

use lockkeeper_server::{EtcdImport, EtcdImportError, EtcdImported, EtcdSource, KeyProblem};

use crate::args::{EtcdCommand, Global, Output};
use crate::output;
use crate::output::exit::{Failure, Reason};
use crate::output::hints::ShellWord;
use crate::output::text::{Printable, count, decode};

/// The maximum number of leases or keys that an error message lists.
const LISTED_MAX: usize = 20;

pub(crate) async fn run(global: &Global, command: EtcdCommand) -> Result<u8, Failure> {
    let EtcdCommand::Import(flags) = command;
    let mut passwords = flags.passwords.as_deref().map_or(Ok(Vec::new()), read_passwords)?;
    let login = |name: String| match passwords.iter().position(|(listed, _)| *listed == name) {
        Some(at) => Ok(passwords.remove(at)),
        None => Err(Failure::new(Reason::Config, format!("--passwords does not list {name:?}"))),
    };
    let source = EtcdSource {
        endpoints: flags.endpoints,
        authorities: flags.cacert,
        certificate: flags.cert.zip(flags.key),
        user: flags.user.map(login).transpose()?,
    };
    let import = EtcdImport {
        source,
        data_dir: flags.data_dir,
        passwords,
        clients_are_stopped: flags.clients_are_stopped,
        skips_keys: flags.skip_uncopyable_keys,
    };
    let imported = import.run().await.map_err(failure)?;
    match global.output {
        Output::Json => output::document(&json_report(&imported))?,
        Output::Table => {
            report(&imported, &import.data_dir).into_iter().try_for_each(output::line)?
        }
    }
    Ok(0)
}

fn read_passwords(path: &Path) -> Result<Vec<(String, String)>, Failure> {
    let failed = |reason, why| Failure::new(reason, format!("{}: {why}", path.display()));
    let bytes = std::fs::read(path).map_err(|why| failed(Reason::Io, why.to_string()))?;
    let text = decode(&bytes).ok_or_else(|| failed(Reason::Io, "save it as UTF-8".to_owned()))?;
    parse_passwords(&text).map_err(|why| failed(Reason::Config, why))
}

/// Parses `NAME:PASSWORD` lines. Errors never quote a line, because it may contain a password.
fn parse_passwords(text: &str) -> Result<Vec<(String, String)>, String> {
    let mut passwords: Vec<(String, String)> = Vec::new();
    let lines = (1..).zip(text.lines());
    for (number, line) in lines.filter(|(_, line)| !line.trim().is_empty()) {
        let pair = line.split_once(':').filter(|(name, it)| !name.is_empty() && !it.is_empty());
        let (name, password) = pair.ok_or_else(|| format!("line {number} is not NAME:PASSWORD"))?;
        if passwords.iter().any(|(listed, _)| listed == name) {
            return Err(format!("line {number} repeats a user"));
        }
        passwords.push((name.to_owned(), password.to_owned()));
    }
    Ok(passwords)
}

fn json_report(imported: &EtcdImported) -> serde_json::Value {
    let problems = |keys: &[KeyProblem]| keys.iter().map(ToString::to_string).collect::<Vec<_>>();
    serde_json::json!({
        "cluster": imported.cluster.to_string(),
        "source_revision": imported.source_revision,
        "keys": imported.keys,
        "once_records": imported.once_records,
        "leases": imported.leases,
        "users": imported.users,
        "roles": imported.roles,
        "has_auth": imported.has_auth,
        "users_without_password": imported.users_without_password,
        "skipped": problems(&imported.skipped),
        "oversized": problems(&imported.oversized),
    })
}

fn report(imported: &EtcdImported, data_dir: &Path) -> Vec<String> {
    let EtcdImported { cluster, source_revision, once_records, .. } = *imported;
    let number = |number: usize, what| count(number as u64, what);
    let mut lines = vec![format!(
        "Copied {}, {}, {} and {} at etcd revision {source_revision}. Earlier versions of the keys \
         were not copied.",
        number(imported.keys, "key"),
        number(imported.leases, "lease"),
        number(imported.users, "user"),
        number(imported.roles, "role"),
    )];
    if once_records > 0 {
        lines.push(format!(
            "The keys include {}. Only clients that keep their etcd:// URL use these records.",
            number(once_records, "run-once record")
        ));
    }
    lines.extend(imported.skipped.iter().map(|key| format!("Not copied: {key}")));
    let oversized = imported.oversized.iter();
    lines.extend(oversized.map(|key| format!("Copied, but too large to write again: {key}")));
    let state = if imported.has_auth { "enabled" } else { "disabled" };
    lines.push(format!("Authentication is {state}, as it is in etcd."));
    lines.extend(imported.users_without_password.iter().map(|user| {
        format!(
            "No password was copied for {}: set one with `etcdctl user passwd`.",
            Printable(user)
        )
    }));
    lines.push(format!(
        "{} now contains the data for the first server of the new cluster {cluster}. Stop etcd \
         permanently. Start one server with `--data-dir {}` and an --initial-cluster that lists \
         only itself. Then add the other servers with `etcdctl member add`.",
        data_dir.display(),
        ShellWord(&data_dir.to_string_lossy()),
    ));
    lines
}

fn failure(error: EtcdImportError) -> Failure {
    let what = Printable(&error.to_string()).to_string();
    match error {
        EtcdImportError::Invalid(_) => Failure::new(Reason::Config, what),
        EtcdImportError::Unreachable(_) => Failure::new(Reason::Unreachable, what)
            .advise("Check the endpoints, and the --cacert, --cert and --key options."),
        EtcdImportError::Denied(_) => Failure::new(Reason::Denied, what).advise(
            "Log in as a user with the root role, with --user and --passwords or with --cert.",
        ),
        EtcdImportError::Changed(_) => Failure::new(Reason::Busy, what)
            .advise("Nothing was written. Stop all etcd clients, and run the command again."),
        EtcdImportError::LiveLeases(leases) => {
            let leases = leases.iter().map(|(id, key)| match key {
                Some(key) => format!("lease {id:x} with key {}", key.escape_ascii()),
                None => format!("lease {id:x} without keys"),
            });
            Failure::new(Reason::Busy, format!("{what}: {}", listed(leases))).advise(
                "Nothing was written. Stop all etcd clients. Then wait for the leases to expire, \
                 or add --clients-are-stopped to copy them.",
            )
        }
        EtcdImportError::Keys(keys) => {
            Failure::new(Reason::Limit, format!("{what}: {}", listed(keys.iter()))).advise(
                "Nothing was written. Change or delete the keys, or add --skip-uncopyable-keys.",
            )
        }
        EtcdImportError::TooLarge(_) => {
            Failure::new(Reason::Limit, what).advise("Nothing was written.")
        }
        EtcdImportError::Directory(error) => error.into(),
    }
}

fn listed(items: impl ExactSizeIterator<Item = impl Display>) -> String {
    let more = items.len().saturating_sub(LISTED_MAX);
    let shown = items.take(LISTED_MAX).map(|item| item.to_string());
    shown.chain((more > 0).then(|| format!("and {more} more"))).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_file_accepts_a_bom_and_crlf_and_errors_do_not_quote_it() {
        let parsed = parse_passwords("root:a:b \r\n\r\nann:c").unwrap();
        assert_eq!(parsed, [("root".into(), "a:b ".into()), ("ann".into(), "c".into())]);
        assert_eq!(parse_passwords("a:b\nsecret").unwrap_err(), "line 2 is not NAME:PASSWORD");
        assert_eq!(parse_passwords("a:b\na:c").unwrap_err(), "line 2 repeats a user");
    }
}
