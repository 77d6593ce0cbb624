//! Restricts the imports between the modules of a package. Test modules are exempt, because a unit
//! test may start a complete node or server.

use std::path::Path;

use crate::{files, imports};

/// Each row has a directory in `crates`, some of its modules, and the modules that those must not
/// import. A module includes its submodules.
const RULES: &[(&str, &[&str], &[&str])] = &[
    // The layers in the table in node's `lib.rs`.
    ("node", &["admission"], &["context", "storage", "raft", "commands", "members", "node"]),
    ("node", &["storage"], &["leadership", "raft", "commands", "sessions", "members", "node"]),
    ("node", &["leadership"], &["context", "raft", "commands", "sessions", "members", "node"]),
    ("node", &["raft"], &["commands", "sessions", "members", "node"]),
    ("node", &["commands"], &["sessions", "members", "node"]),
    ("node", &["sessions"], &["members", "node"]),
    ("node", &["members"], &["node"]),
    // The other front ends do not depend on the native one.
    (
        "server",
        &["protocols::consul", "protocols::etcd", "protocols::zookeeper"],
        &["protocols::native"],
    ),
    // The backends are below the client's API.
    ("lockkeeper", &["backends"], &["admin", "client", "lock", "once", "session", "settings"]),
];

/// The start of the line in `ARCHITECTURE.md` that lists the server's modules, lowest first.
const SERVER_LAYERS: &str = "The server's modules, from the lowest:";

pub(crate) fn check(violations: &mut Vec<String>) {
    check_rules(violations);
    check_server(violations);
}

/// A module may import only itself and those before it. That also excludes the crate's re-exports,
/// which would hide their origin.
fn check_server(violations: &mut Vec<String>) {
    let architecture = files::read(Path::new("ARCHITECTURE.md"));
    let line = architecture.lines().find_map(|line| line.strip_prefix(SERVER_LAYERS));
    let layers: Vec<&str> = line.unwrap_or_default().split('`').skip(1).step_by(2).collect();
    let source = Path::new("crates/server/src");
    for path in files::find(source, "rs") {
        let module = module_of(&path, source);
        if is_test(&module) || is_within(&module, &["lib", "fuzzing", "test_node"]) {
            continue;
        }
        let Some(layer) = layers.iter().position(|layer| is_within(&module, &[layer])) else {
            violations.push(format!("{}: add its module to ARCHITECTURE.md", path.display()));
            continue;
        };
        for import in imports::of(&files::read(&path), &module) {
            if !is_within(&import, &layers[..=layer]) {
                violations.push(format!("{}: must not import `{import}`", path.display()));
            }
        }
    }
}

fn check_rules(violations: &mut Vec<String>) {
    for &(package, importers, forbidden) in RULES {
        let source = Path::new("crates").join(package).join("src");
        let paths = files::find(&source, "rs");
        let modules: Vec<String> = paths.iter().map(|path| module_of(path, &source)).collect();
        for name in importers.iter().chain(forbidden) {
            if !modules.iter().any(|module| module == name) {
                violations.push(format!("{}: {package} has no module `{name}`", file!()));
            }
        }
        for (path, module) in paths.iter().zip(&modules) {
            if is_test(module) || !is_within(module, importers) {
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

fn is_test(module: &str) -> bool {
    module.split("::").any(|name| name.ends_with("tests"))
}

fn module_of(file: &Path, source: &Path) -> String {
    let relative = file.strip_prefix(source).unwrap_or(file).with_extension("");
    relative.to_string_lossy().trim_end_matches("/mod").replace('/', "::")
}

fn is_within(path: &str, modules: &[&str]) -> bool {
    let mut rests = modules.iter().filter_map(|module| path.strip_prefix(module));
    rests.any(|rest| rest.is_empty() || rest.starts_with("::"))
}
