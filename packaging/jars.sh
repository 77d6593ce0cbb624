#!/bin/bash
# Builds the jars of the Java client and its integrations. Each contains its POM. The libraries also
# have Javadoc and sources jars.
#
#   jars.sh STAGE OUTPUT     STAGE/bin/lockkeeper goes into lockkeeper-binary
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/common.sh"
stage=$(realpath "${1:?usage: jars.sh STAGE OUTPUT}")
output=${2:?usage: jars.sh STAGE OUTPUT}

rm -rf "$work/java"
"$repository/packaging/library-jars.sh" "$work/java"
mvn --batch-mode --quiet --file "$repository/clients/java/binary/pom.xml" \
  "-Dtarget.directory=$work/java" "-Dprogram.directory=$stage/bin" package
find "$work/java" -name 'lockkeeper-*.jar' -exec cp -t "$output" {} +
