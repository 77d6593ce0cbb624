#!/bin/bash
# Packages and verifies the library, the CLI and the crates that they need.
#
#   package.sh OUT_DIR
set -euo pipefail
out=$(mkdir -p "${1:?usage: package.sh OUT_DIR}" && realpath "$1")
cd "$(dirname "$0")/../.."
. packaging/crates/clean-build.sh
packages=(lockkeeper lockkeeper-{jobs,core,wire,types,tls,node,api,server,cli})
cargo package --locked --allow-dirty "${packages[@]/#/--package=}"
cp "$CARGO_TARGET_DIR"/package/*.crate "$out/"
