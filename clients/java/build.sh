#!/bin/sh
# Builds the jar into target/java, and copies its dependencies to target/java/lib.
# Arguments, if any, replace the default Maven goal.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
target=${CARGO_TARGET_DIR:-$here/../../target}
mkdir -p "$target/java"
output=$(cd "$target/java" && pwd)
[ $# -gt 0 ] || set -- -Dmaven.test.skip=true package

log=$(mktemp)
trap 'rm -f "$log"' EXIT
if ! mvn --batch-mode --quiet --file "$here/pom.xml" "-Dtarget.directory=$output" "$@" \
    dependency:copy-dependencies -DincludeScope=runtime "-DoutputDirectory=$output/lib" \
    >"$log" 2>&1; then
    cat "$log" >&2
    exit 1
fi
