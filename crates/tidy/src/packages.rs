//! Checks that each package follows the dependency table and documents its invariant.

use std::collections::BTreeMap;
use std::path::Path;

use crate::files;

const PAGE: &str = "ARCHITECTURE.md";

pub(crate) fn check(violations: &mut Vec<String>) {
    let page = files::read(Path::new(PAGE));
    let table = allowed_dependencies(&page);
    let folders = files::list(Path::new("crates"));
    for folder in folders.iter().filter(|folder| folder.join("Cargo.toml").exists()) {
        let library = folder.join("src/lib.rs");
        let main = if library.exists() { library } else { folder.join("src/main.rs") };
        if !files::read(&main).contains("//! **Invariant.** ") {
            violations.push(format!("{}: add an `**Invariant.**` paragraph", main.display()));
        }

        let manifest = files::read(&folder.join("Cargo.toml"));
        let name = manifest.lines().find_map(|line| line.strip_prefix("name = "));
        let name = name.expect("each package has a name").trim_matches('"');
        let Some(allowed) = table.get(name) else {
            violations.push(format!("{PAGE}: {name} is missing from the dependency table"));
            continue;
        };
        for used in dependencies_of(&manifest) {
            if table.contains_key(used) && !allowed.contains(&used) {
                violations.push(format!("{PAGE}: the table does not allow {name} to use {used}"));
            }
        }
    }
}

/// Parses the `| package | may use |` table into each package's allowed dependencies.
fn allowed_dependencies(page: &str) -> BTreeMap<&str, Vec<&str>> {
    let rows = page.lines().skip_while(|line| !line.starts_with("| package | may use |")).skip(2);
    let rows = rows.take_while(|line| line.starts_with('|'));
    rows.map(|row| {
        let mut names = row.split('`').skip(1).step_by(2);
        (names.next().expect("each row starts with a package name"), names.collect())
    })
    .collect()
}

/// Returns the dependencies in a manifest. Dev-dependencies are left out because they are not
/// restricted.
fn dependencies_of(manifest: &str) -> impl Iterator<Item = &str> {
    let mut is_inside = false;
    manifest.lines().filter_map(move |line| {
        if line.starts_with('[') {
            is_inside = line.ends_with("dependencies]") && !line.contains("dev-dependencies");
            return None;
        }
        let (name, _) = line.split_once(['.', ' ', '='])?;
        (is_inside && !name.starts_with('#')).then_some(name)
    })
}
