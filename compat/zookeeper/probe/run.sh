#!/bin/bash
# The same random steps for a real ZooKeeper and for the server under test (probe/src/differential).
#
#   SERVER=zookeeper|lockkeeper      the server under test (lib.sh); zookeeper: against itself
#   DIFFERENTIAL="--cases 200 --seed 1"
. "$(dirname "$0")/../lib.sh"
cases=200
[[ ${DIFFERENTIAL:-} =~ --cases\ +([0-9]+) ]] && cases=${BASH_REMATCH[1]}
expected=$cases
[[ ${DIFFERENTIAL:-} != *--seconds* ]] || expected=1
supervise "$expected" $((900 + 2 * cases))
jars
server_command
export REFERENCE_CMD="$COMPAT/servers/zookeeper.sh"
debug_probe
cd "$COMPAT/probe" && exec "$PROBE" differential ${DIFFERENTIAL:-}
