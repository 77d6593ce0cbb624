# shellcheck shell=bash
# Makes Cargo build as on a user's machine: without the flags in .cargo/config.toml, and in a new
# directory, `work`, which is deleted on exit.
#
# Cargo assumes that a git or registry package does not change while its version stays the same. In
# an existing target directory, it would reuse the crates of an earlier commit.
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export CARGO_TARGET_DIR=$work/target CARGO_BUILD_BUILD_DIR=$work/target
export RUSTFLAGS='' CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0
