#!/bin/bash
# Builds the clients and their agents, and runs the conformance tests whose names start with TEST,
# such as `locks` or `once::inputs`.
#
#   run.sh [TEST...]
set -euo pipefail
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

clients/python/build.sh
clients/java/build.sh
export CONFORMANCE_PYTHON=$target/python/venv/bin/python
export CONFORMANCE_CLASSPATH="$target/conformance:$target/java/*:$target/java/lib/*"
javac -Xlint:all,-path -Werror -d "$target/conformance" -cp "$CONFORMANCE_CLASSPATH" \
  clients/conformance/Agent.java

[ $# -gt 0 ] || set -- ''
cargo test --workspace --locked --quiet --test nemesis -- "${@/#/conformance::}"
