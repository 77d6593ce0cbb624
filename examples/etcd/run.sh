#!/bin/bash
# Runs the examples against a server of their own: run.sh PROGRAM, which is lockkeeper or etcd.
set -euo pipefail
. "$(dirname "$0")/../../scripts/checks.sh"
supervise 4 900 "$@"
program=$(realpath "$(command -v "$1")")
cd "$(dirname "$0")"
for tool in go curl python3; do
  command -v $tool > /dev/null || { echo "$tool is missing: install it" >&2; exit 1; }
done
work=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill $server; wait; rm -rf "$work"' EXIT
go test -vet=all -c -o "$work/tests" .
read -r clients peers < <(python3 ../../bench/ports.py 2)
export ENDPOINT=http://127.0.0.1:$clients
mkdir "$work/data"
(exec -a etcd "$program" --data-dir "$work/data" --listen-peer-urls "http://127.0.0.1:$peers" \
  --initial-advertise-peer-urls "http://127.0.0.1:$peers" --initial-cluster "default=http://127.0.0.1:$peers" \
  --listen-client-urls "$ENDPOINT" --advertise-client-urls "$ENDPOINT") 2> "$work/log" &
server=$!
curl --silent --fail --retry 60 --retry-delay 1 --retry-all-errors "$ENDPOINT/health" > /dev/null ||
  { cat "$work/log" >&2; exit 1; }
"$work/tests" -test.v -test.timeout 3m | tee "$work/results"
./lease.sh
echo "PASSED $(($(grep -c '^--- PASS' "$work/results") + 1)) FAILED 0 SKIPPED 0"
