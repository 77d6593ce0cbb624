#!/bin/bash
# Runs Maven on the client, the JUnit extension and the Spring Boot starter, with the output in
# target/java-integrations. Only the tests of the latter two run.
#
# Usage: [LOCKKEEPER_BIN=SERVER_BIN] integrations.sh MAVEN_ARGUMENT...
set -eu

here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
output=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../target}/java-integrations")

quietly mvn --batch-mode --quiet --file "$here/reactor.xml" "-Dtarget.directory=$output" \
    '-Dtest=lockkeeper/junit/*Test,lockkeeper/spring/*Test' -Dsurefire.failIfNoSpecifiedTests=false \
    "$@"
