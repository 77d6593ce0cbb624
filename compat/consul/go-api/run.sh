#!/bin/bash
# Runs the tests of Consul's Go client for locks, semaphores, sessions and keys: run.sh PROGRAM.
set -euo pipefail
# shellcheck source=compat/consul/lib.sh
. "$(dirname "$0")/../lib.sh"
supervise 36 1200 "$@"
prepare_consul go-api "${1:-}"

copy_module github.com/hashicorp/consul/api@v1.34.5 "$work/source"
cd "$work/source"
find . -maxdepth 1 -name '*_test.go' -regextype egrep \
  ! -regex './(lock|semaphore|session|kv|ce)_test.go' -delete
cp "$root/compat/consul/go-api/server_test.go" .
go mod edit -toolchain=none -dropreplace github.com/hashicorp/consul/sdk
go test -mod=mod -c -vet=off -o "$work/api.test" .

# These tests register health checks. See the differences in docs/reference/consul-api.md.
run_go_tests "$work/api.log" "$work/api.test" -test.skip 'Session(Node|Service)Checks'
