//! File access. An unreadable file or directory causes a panic, so that no check skips it.

use std::fs;
use std::path::{Path, PathBuf};

pub(crate) fn read(path: &Path) -> String {
    fs::read_to_string(path)
        .unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

/// Returns the sorted entries of `directory`.
pub(crate) fn list(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .unwrap_or_else(|error| panic!("cannot list {}: {error}", directory.display()));
    paths.sort();
    paths
}

/// Returns the files with `extension` in `directory` and its subdirectories.
pub(crate) fn find(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let expand = |path: PathBuf| if path.is_dir() { find(&path, extension) } else { vec![path] };
    let paths = list(directory).into_iter().flat_map(expand);
    paths.filter(|path| path.extension().is_some_and(|it| it == extension)).collect()
}
