#!/bin/bash
# Downloads and builds what `all.sh --short` needs. Otherwise, each suite does so when it starts.
set -e
# shellcheck source=/dev/null
. "$(dirname "$0")/lib.sh"
"$ROOT/.ci/zookeeper"
jars "$COMPAT/curator/jars-5.5.txt"
jars "$COMPAT/fence/jars.txt"
go_suite
debug_probe
