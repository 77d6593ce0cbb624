#!/bin/bash
# Checks a server through Consul's Go client, plain HTTP and the consul command: run.sh PROGRAM.
# PROGRAM is lockkeeper or consul. CHECKS, a pattern such as 'TestKV', selects the tests to run.
set -euo pipefail
# shellcheck source=compat/consul/lib.sh
. "$(dirname "$0")/../lib.sh"
supervise "$([ -n "${CHECKS:-}" ] && echo 1 || echo 221)" 1800 "$@"
prepare_consul go "${1:-}"

"$root/compat/engines/build.sh" "$target/engines"
run_go_package checks CONSUL_BIN="$target/engines/bin/consul"
