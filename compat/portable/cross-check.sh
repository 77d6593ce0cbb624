#!/bin/bash
# Checks on Linux that the binary and the clients compile for macOS: `make macos-check`.
# It does not link them, which would need Apple's SDK.
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/../../packaging/common.sh"
cd "$repository"

targets=(aarch64-apple-darwin x86_64-apple-darwin)
# conda-forge lags behind the Rust version that the manifests require. It lacks that version's
# standard library for x86-64 macOS, so Cargo builds the library from source.
rust=$(conda_prefix rust 1.96.0 rust-src=1.96.0)
export RUSTC_BOOTSTRAP=1 CARGO_UNSTABLE_BUILD_STD=std,panic_abort
# Zig compiles the C code of the dependencies.
tools=$(python_tools zig "$zigbuild" "$zig")
export PATH=$tools:$rust/bin:$PATH CARGO_TARGET_DIR=$work/macos RUSTFLAGS="-D warnings"

for target in "${targets[@]}"; do
  cargo-zigbuild check --locked --ignore-rust-version --target "$target" \
    --package lockkeeper-cli --package lockkeeper --package lockkeeper-testing
  cargo-zigbuild check --locked --ignore-rust-version --target "$target" \
    --manifest-path clients/python/Cargo.toml
done
