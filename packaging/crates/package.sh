#!/bin/bash
# Packages and verifies the library, the CLI and the crates that they need.
#
#   package.sh OUT_DIR
set -euo pipefail
out=$(mkdir -p "${1:?usage: package.sh OUT_DIR}" && realpath "$1")
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")/crates
# Verify as users build: without the flags in .cargo/config.toml.
export RUSTFLAGS='' CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0
packages=(lockkeeper lockkeeper-{core,wire,types,tls,node,api,server,cli})
rm -f "$target"/package/*.crate
cargo package --locked --allow-dirty --target-dir "$target" "${packages[@]/#/--package=}"
cp "$target"/package/*.crate "$out/"
