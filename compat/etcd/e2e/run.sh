#!/bin/bash
# Runs etcd's end-to-end suite tests/common: run.sh PROGRAM. The suite starts clusters of one and
# three members, with and without TLS, and drives them with etcdctl.
set -euo pipefail
# shellcheck source=compat/etcd/lib.sh
. "$(dirname "$0")/../lib.sh"
supervise 74 3600 "$@"
prepare e2e "${1:-}"
version=v3.6.17

copy_module go.etcd.io/etcd/tests/v3@$version "$work/source"
cd "$work/source"
# The module refers to its sibling directories in etcd's repository. Use their releases instead.
for module in api client/pkg client etcdctl etcdutl pkg server; do
  module=go.etcd.io/etcd/$module/v3
  go mod edit -toolchain=none -dropreplace "$module" -require "$module@$version"
done
go build -mod=mod -o "$work/bin/etcdctl" go.etcd.io/etcd/etcdctl/v3
go test -mod=mod -c -vet=off -tags e2e -o "$work/bin/" ./common

# These tests expect etcd to reject membership changes during its first seconds. See the differences
# in docs/reference/etcd-api.md.
excluded='^(TestMemberAdd|TestMemberRemove)$'
cd common
run_go_tests "$work/common.log" "$work/bin/common.test" -test.skip "$excluded" \
  -bin-dir "$work/bin" -cert-dir "$work/source/fixtures"
