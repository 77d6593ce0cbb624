#!/bin/bash
# Writes the licence texts of Lockkeeper and of the code in its binary: collect.sh DIRECTORY
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/../common.sh"
mkdir -p "${1:?usage: collect.sh DIRECTORY}"
output=$(realpath "$1")

# An unoptimized build of this tool takes one minute.
tools=$work/tools/cargo-bundle-licenses
cargo install --quiet --locked --debug --root "$tools" cargo-bundle-licenses@5.0.0

cd "$repository/crates/cli"
RUST_LOG=error "$tools/bin/cargo-bundle-licenses" --format json --output "$work/licences.json"
python3 "$repository/packaging/licences/render.py" "$work/licences.json" \
  > "$output/THIRD-PARTY-LICENSES"
install -m 644 "$repository"/LICENSE-{MIT,APACHE} "$output"
install -m 644 "$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html" \
  "$output/RUST-LICENSES.html"
