#!/bin/bash
# Tests the Java client and its integrations. The tests start servers from SERVER_BIN.
set -eu

if [ $# -ne 1 ] || [ ! -x "$1" ]; then
    echo "usage: $0 SERVER_BIN (the path of a lockkeeper executable)" >&2
    exit 64
fi
LOCKKEEPER_BIN=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
export LOCKKEEPER_BIN
here=$(cd "$(dirname "$0")" && pwd)

# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
"$here/build.sh"
output=$(cd "${CARGO_TARGET_DIR:-$here/../../target}/java" && pwd)

# Unlike a lifecycle phase, these goals do not rewrite the jar, which other suites may be using.
quietly mvn --batch-mode --quiet --file "$here/pom.xml" "-Dtarget.directory=$output" \
    -DfailIfNoTests surefire:test@default-test
"$here/integrations.sh" test
