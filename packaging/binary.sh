#!/bin/bash
# Builds a binary with the `dist` profile that runs on glibc 2.17 or later: binary.sh OUTPUT
#
# Zig links against stubs of the old glibc. RUSTFLAGS is passed on to the compiler.
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/common.sh"
output=${1:?usage: binary.sh OUTPUT}

tools=$(python_tools zig "$zigbuild" "$zig")

target=$(uname -m)-unknown-linux-gnu
PATH=$tools:$PATH cargo zigbuild --locked --profile dist --package lockkeeper-cli \
  --target "$target.2.17" --target-dir "$work/build" --manifest-path "$repository/Cargo.toml"
install -D "$work/build/$target/dist/lockkeeper" "$output"
