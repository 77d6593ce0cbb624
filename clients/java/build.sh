#!/bin/bash
# Builds the jar and the test classes into target/java, and copies the jar's dependencies to
# target/java/lib. Does nothing if the sources have not changed.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
target=${CARGO_TARGET_DIR:-$here/../../target}
mkdir -p "$target/java"
output=$(cd "$target/java" && pwd)

# `install:help` downloads the plugin that quickstart.sh needs. That script runs concurrently with
# the tests, and shares the local repository's files, but not Maven's locks on them.
cd "$here"
[ -n "$(compgen -G "$output/*.jar")" ] || : >"$output/.built"
when_changed "$output/.built" build.sh pom.xml src -- \
    quietly mvn --batch-mode --quiet "-Dtarget.directory=$output" -DskipTests package install:help \
    dependency:copy-dependencies -DincludeScope=runtime "-DoutputDirectory=$output/lib"
