#!/bin/bash
# Builds the client and its conformance agent into target/conformance/go-agent, with the race
# detector. Does nothing if the sources have not changed.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
target=${CARGO_TARGET_DIR:-$here/../../target}
mkdir -p "$target/conformance"
output=$(cd "$target/conformance" && pwd)

# The rename keeps a concurrent test from starting an incomplete file.
build() {
  go build -C ../conformance/go -race -buildvcs=false -o "$output/go-agent.new"
  mv "$output/go-agent.new" "$output/go-agent"
}

cd "$here"
[ -x "$output/go-agent" ] || : > "$output/.go-built"
when_changed "$output/.go-built" . ../conformance/go -- build
