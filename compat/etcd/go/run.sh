#!/bin/bash
# Checks a server through etcd's Go client and its recipe packages: run.sh PROGRAM.
# CHECKS, a regular expression such as '^(kv|txn)/', selects the checks to run.
set -euo pipefail
# shellcheck source=compat/etcd/lib.sh
. "$(dirname "$0")/../lib.sh"
supervise "$([ -n "${CHECKS:-}" ] && echo 1 || echo 171)" 1200 "$@"
prepare go "${1:-}"

go build -C "$(dirname "$0")" -o "$work/bin/checks" .
isolated "$work/bin/checks"
