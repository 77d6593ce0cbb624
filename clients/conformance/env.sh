#!/bin/bash
# Builds the clients and their agents if they have changed, and runs COMMAND with the variables that
# the conformance tests need.
#
#   env.sh COMMAND...
set -euo pipefail
[ $# -gt 0 ] || { echo "usage: $0 COMMAND..." >&2; exit 64; }
root=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/builds.sh
. "$root/scripts/builds.sh"
target=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")
agent=$root/clients/conformance/Agent.java

"$root/clients/python/build.sh"
"$root/clients/java/build.sh"
"$root/clients/go/build.sh"
"$root/clients/typescript/build.sh"
export CONFORMANCE_GO=$target/conformance/go-agent
export CONFORMANCE_TYPESCRIPT=$target/conformance/typescript-agent
export CONFORMANCE_PYTHON=$target/python/venv/bin/python
export CONFORMANCE_CLASSPATH="$target/conformance:$target/java/*:$target/java/lib/*"
when_changed "$target/conformance/.built" "$agent" "$target"/java/*.jar -- \
  quick_javac -Xlint:all,-path -Werror -d "$target/conformance" -cp "$CONFORMANCE_CLASSPATH" "$agent"
exec "$@"
