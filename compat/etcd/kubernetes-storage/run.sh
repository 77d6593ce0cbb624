#!/bin/bash
# Runs the tests of the Kubernetes storage layer and watch cache: run.sh PROGRAM.
#
# The tests normally embed etcd. test_server.go replaces that package, and starts PROGRAM instead.
set -euo pipefail
# shellcheck source=compat/etcd/lib.sh
. "$(dirname "$0")/../lib.sh"
supervise 222 3600 "$@"
prepare kubernetes-storage "${1:-}"

copy_module k8s.io/apiserver@v0.36.8 "$work/source"
cd "$work/source/pkg/storage"
cp "$root/compat/etcd/kubernetes-storage/test_server.go" etcd3/testserver/
go test -c -vet=off -o "$work/bin/" ./etcd3 ./cacher

status=0
for package in etcd3 cacher; do
  (cd $package && run_go_tests "$work/$package.log" "$work/bin/$package.test") || status=$?
done
exit $status
