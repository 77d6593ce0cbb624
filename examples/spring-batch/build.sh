#!/bin/bash
# Builds target/trucks.jar in this directory, if this example or the client has changed.
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=scripts/builds.sh
. ../../scripts/builds.sh
[ -f target/trucks.jar ] || rm -f target/.built
when_changed target/.built ./*.xml src ../../clients/java/{,*/}{pom.xml,src/main} \
  ../../clients/java/spring-boot-starter/src/boot3 -- \
  quietly mvn -B -q -f reactor.xml -Dmaven.test.skip -Dtarget.directory="$PWD/target/client" package
