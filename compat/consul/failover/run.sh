#!/bin/bash
# Checks three servers while the leader is killed and the quorum is lost: run.sh PROGRAM.
# PROGRAM is lockkeeper or consul. The tests are in ../go/failover, and CHECKS selects among them.
set -euo pipefail
# shellcheck source=compat/consul/lib.sh
. "$(dirname "$0")/../lib.sh"
supervise "$([ -n "${CHECKS:-}" ] && echo 1 || echo 23)" 600 "$@"
prepare_consul failover "${1:-}"

go test -C "$go_module" ./cluster
run_go_package failover
