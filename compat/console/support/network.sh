#!/bin/bash
# Runs a command whose namespace is connected to a bridge in the namespace of the process $SWITCH.
# Tests attach their servers to that bridge. Chromium would abort its requests if an interface of
# its own namespace changed.
set -euo pipefail
exec 3< <(exec unshare --net sh -c 'echo $$ && exec sleep infinity' 2> /dev/null)
read -r SWITCH <&3
export SWITCH
ip link add uplink type veth peer browser netns "$SWITCH"
ip link set uplink addrgenmode none up
ip address add 10.77.0.1/16 dev uplink
nsenter --net --target "$SWITCH" sh -ec 'ip link add switch up type bridge; ip link set browser up master switch'
exec "$@"
