//! Restricts the imports between the modules of a package. Test modules are exempt, because a unit
//! test may start a complete node or server.

use std::path::Path;

use crate::{files, imports};

/// Each row has a directory in `crates`, some of its modules, and the modules that those must not
/// import. A module includes its submodules. A capitalized name is a type in the crate root.
const RULES: &[(&str, &[&str], &[&str])] = &[
    // The layers in the table in node's `lib.rs`.
    ("node", &["admission"], &["context", "storage", "raft", "commands", "members", "node"]),
    ("node", &["storage"], &["leadership", "raft", "commands", "sessions", "members", "node"]),
    ("node", &["leadership"], &["context", "raft", "commands", "sessions", "members", "node"]),
    ("node", &["raft"], &["commands", "sessions", "members", "node"]),
    ("node", &["commands"], &["sessions", "members", "node"]),
    ("node", &["sessions"], &["members", "node"]),
    ("node", &["members"], &["node"]),
    // Modules that serve every protocol do not depend on the native front end.
    ("server", &["auth", "backups", "config", "frontend", "history", "http", "inspect"], NATIVE),
    ("server", &["lock_stream", "lock_view", "net", "server", "status", "telemetry"], NATIVE),
    ("server", &["boot_id", "refusals", "scans", "start_error"], NATIVE),
    ("server", &["web", "protocols::consul", "protocols::etcd", "protocols::zookeeper"], NATIVE),
    // The backends are below the client's API.
    ("lockkeeper", &["backends"], &["admin", "client", "lock", "once", "session", "settings"]),
];

const NATIVE: &[&str] = &["protocols::native", "Native"];

pub(crate) fn check(violations: &mut Vec<String>) {
    for &(package, importers, forbidden) in RULES {
        let source = Path::new("crates").join(package).join("src");
        let paths = files::find(&source, "rs");
        let modules: Vec<String> = paths.iter().map(|path| module_of(path, &source)).collect();
        for name in
            importers.iter().chain(forbidden).filter(|it| it.starts_with(char::is_lowercase))
        {
            if !modules.iter().any(|module| module == name) {
                violations.push(format!("{}: {package} has no module `{name}`", file!()));
            }
        }
        for (path, module) in paths.iter().zip(&modules) {
            let is_test = module.split("::").any(|name| name.ends_with("tests"));
            if is_test || !is_within(module, importers) {
                continue;
            }
            for import in imports::of(&files::read(path), module) {
                if is_within(&import, forbidden) {
                    violations.push(format!("{}: must not import `{import}`", path.display()));
                }
            }
        }
    }
}

fn module_of(file: &Path, source: &Path) -> String {
    let relative = file.strip_prefix(source).unwrap_or(file).with_extension("");
    relative.to_string_lossy().trim_end_matches("/mod").replace('/', "::")
}

fn is_within(path: &str, modules: &[&str]) -> bool {
    let mut rests = modules.iter().filter_map(|module| path.strip_prefix(module));
    rests.any(|rest| rest.is_empty() || rest.starts_with("::"))
}
