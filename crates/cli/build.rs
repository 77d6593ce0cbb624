//! Sets `VERSION_WITH_COMMIT` to the package version and the commit that is being built, and
//! selects the platform with `cfg(linux)`.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

/// The number of hex digits that `--version` shows.
const COMMIT_DIGITS: usize = 12;

fn main() {
    println!("cargo::rerun-if-env-changed=LOCKKEEPER_COMMIT");
    let commit = env::var("LOCKKEEPER_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = commit.or_else(packaged_commit).or_else(checked_out_commit);
    let commit = commit.unwrap_or_else(|| "unknown".to_owned());
    let commit: String = commit.trim().chars().take(COMMIT_DIGITS).collect();
    println!("cargo::rustc-env=VERSION_WITH_COMMIT={} ({commit})", env!("CARGO_PKG_VERSION"));

    println!("cargo::rustc-check-cfg=cfg(linux)");
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux");
    if is_linux && env::var_os("CARGO_CFG_LOCKKEEPER_PORTABLE").is_none() {
        println!("cargo::rustc-cfg=linux");
    }
}

/// Reads the commit that `cargo package` recorded.
fn packaged_commit() -> Option<String> {
    let info = fs::read_to_string(".cargo_vcs_info.json").ok()?;
    Some(info.split_once("\"sha1\"")?.1.split('"').nth(1)?.to_owned())
}

fn checked_out_commit() -> Option<String> {
    // A copy of the sources may be inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    // Committing changes only the log of HEAD. Cargo always reruns the script for a missing file.
    for name in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
