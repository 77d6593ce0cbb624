#!/bin/bash
# Builds the jars of the Java client and its integrations. Each contains its POM: jars.sh OUTPUT
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/common.sh"
output=${1:?usage: jars.sh OUTPUT}

rm -rf "$work/java"
mvn --batch-mode --quiet --file "$repository/clients/java/reactor.xml" -Dmaven.test.skip \
  "-Dtarget.directory=$work/java" package
find "$work/java" -name 'lockkeeper-*.jar' -exec cp -t "$output" {} +
